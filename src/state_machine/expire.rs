//! Applies `Expire`: ends leases, waiters and lock delays whose time is over.
//!
//! The table has no clock. The leader keeps the deadlines (`src/expiry/leader.rs`, which explains why that is
//! safe), and proposes `Expire` for everything that was not renewed in time. `queue.rs` decides which waiter
//! gets the name next.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    EndReason, Event, ExpiryCause, FinalState, LeaseLocation, LeaseRecord, LeaseTable, LockDelay, Outcome,
    apply::ApplyContext, memory_budget::entry_memory, outcome::CommandError, queue::Ticket, sets::Freed,
};
use crate::{
    runtime::injected_bug::injected,
    types::{LeaseId, Name, Token, limits::EXPIRE_MAX},
};

impl LeaseTable {
    pub(super) fn expire(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        term: u64,
        targets: &[(LeaseId, Option<Token>)],
        causes: &[ExpiryCause],
    ) -> Outcome {
        injected!(ExpiryInAnyTerm => let term = ctx.term);
        if term != ctx.term {
            return Outcome::WrongTerm { entry_term: ctx.term };
        }
        if targets.len() > EXPIRE_MAX {
            return Outcome::Refused(CommandError::ExpireTooLong { count: targets.len() as u64 });
        }
        let (mut count, first_event) = (0, ctx.events.len());
        // Everything ends before anything is granted. Otherwise a lease could go to a waiter that the same
        // entry expires. This map has each affected name, and the waiter that gets it first if one was
        // chosen.
        let mut affected: BTreeMap<Name, Option<Ticket>> = BTreeMap::new();
        let mut sets: BTreeSet<Freed> = BTreeSet::new();
        // Waiters before holders: an expired waiter must not pass for a holder that has come back.
        for (id, _) in targets.iter().filter(|(_, token)| token.is_none()) {
            match self.locations.get(id).cloned() {
                Some(LeaseLocation::Waiter(name, ticket)) => {
                    self.remove_waiter(ctx, &name, ticket, FinalState::Expired);
                    affected.entry(name).or_default();
                }
                Some(LeaseLocation::SetWaiter(order)) => {
                    sets.extend(self.remove_set_waiter(ctx, order, FinalState::Expired));
                }
                _ => continue,
            }
            count += 1;
        }
        for (id, token) in targets.iter().filter_map(|(id, token)| Some((id, (*token)?))) {
            let (name, chosen) = match self.locations.get(id).cloned() {
                Some(LeaseLocation::Holder(name, current)) if current == token => {
                    self.locations.remove(id);
                    let chosen = self.end_lease(ctx, &name, token, EndReason::Expired, None);
                    (name, chosen)
                }
                Some(LeaseLocation::SetHolder(current)) if current == token => {
                    self.locations.remove(id);
                    sets.extend(self.end_set_lease(ctx, token, EndReason::Expired));
                    count += 1;
                    continue;
                }
                None => {
                    let Some(name) = self.lock_delay_with_key(id, token) else { continue };
                    let chosen = self.end_lock_delay(ctx, &name);
                    (name, chosen)
                }
                _ => continue,
            };
            let entry = affected.entry(name).or_default();
            *entry = chosen.or(*entry);
            count += 1;
        }
        add_causes(&mut ctx.events[first_event..], targets, causes);
        self.grant_after_expiry(ctx, affected, sets);
        Outcome::Expired { count }
    }

    fn grant_after_expiry(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        names: BTreeMap<Name, Option<Ticket>>,
        sets: BTreeSet<Freed>,
    ) {
        if sets.is_empty() && self.sets.waiters.is_empty() {
            for (name, chosen) in names {
                self.grant_to_chosen_then_next(ctx, &name, chosen);
            }
            return;
        }
        // All chosen waiters come first. Otherwise a set that waits for two of the names could take one from them.
        for (name, chosen) in &names {
            self.grant_to_chosen(ctx, name, *chosen);
        }
        self.grant_to_overlapping(ctx, names.keys().map(Freed::plain).chain(sets));
    }

    /// The lease id whose expiry has started the lock delay of this name.
    pub(crate) fn lock_delay_id(&self, name: &Name) -> Option<LeaseId> {
        Some(self.names.get(name)?.lock_delay.as_ref()?.lease_id)
    }

    /// The name whose lock delay has this key and was started by this lease id.
    fn lock_delay_with_key(&self, id: &LeaseId, key: Token) -> Option<Name> {
        let name = self.lock_delays.get(id)?;
        let lock_delay = self.names.get(name)?.lock_delay.as_ref()?;
        (lock_delay.key == key).then(|| name.clone())
    }

    /// Starts the lock delay of a lease that has just expired.
    pub(super) fn start_lock_delay(&mut self, ctx: &mut ApplyContext<'_>, name: &Name, lease: LeaseRecord) {
        // Without a next token, no agent can get the name again, so the key doesn't matter.
        let key = self.next_token().unwrap_or(lease.token);
        let LeaseRecord { lease_id, owner, token, revocation, options, .. } = lease;
        let delay_ms = options.lock_delay_ms;
        let owner = owner.as_ref().clone();
        self.last_token = self.last_token.max(Some(key));
        self.usage.memory += entry_memory(name, &owner.agent, 0);
        self.by_ttl.insert(delay_ms, lease_id);
        self.lock_delays.insert(lease_id, name.clone());
        ctx.events.push(Event::LockDelayStarted {
            name: name.clone(),
            lease_id,
            token,
            key,
            owner: owner.clone(),
            delay_ms,
        });
        let started_at_index = ctx.index;
        self.enter_name(name).lock_delay =
            Some(Box::new(LockDelay { lease_id, owner, token, delay_ms, started_at_index, key, revocation }));
    }

    /// Ends the lock delay of this name, if it is in one. Returns the waiter that gets the name first: the
    /// successor that a revocation named.
    pub(super) fn end_lock_delay(&mut self, ctx: &mut ApplyContext<'_>, name: &Name) -> Option<Ticket> {
        let lock_delay = self.take_from(name, |state| state.lock_delay.take())?;
        self.usage.memory -= entry_memory(name, &lock_delay.owner.agent, 0);
        self.by_ttl.remove(lock_delay.delay_ms, lock_delay.lease_id);
        self.lock_delays.remove(&lock_delay.lease_id);
        ctx.events.push(Event::LockDelayEnded { name: name.clone(), lease_id: lock_delay.lease_id });
        self.names.get(name)?.waiter_of(&lock_delay.revocation?.successor?)
    }
}

/// Writes the cause of each target into the event of its end.
fn add_causes(events: &mut [Event], targets: &[(LeaseId, Option<Token>)], causes: &[ExpiryCause]) {
    let causes: BTreeMap<_, _> = targets.iter().map(|(id, _)| id).zip(causes).collect();
    for event in events {
        if let Event::Ended { lease_id, cause, .. }
        | Event::LeftQueue { lease_id, cause, reason: FinalState::Expired, .. } = event
        {
            *cause = causes.get(&*lease_id).map(|cause| **cause);
        }
    }
}
