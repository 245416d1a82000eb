//! How a set enters and leaves the table. All of its names change in one step, so no part of it is ever visible alone.

use std::sync::Arc;

use super::{Demand, SETS_VERSION, SetLease, SetWaiter, passing::LastSearch};
use crate::{
    state_machine::{
        Acquire, CommandError, EndReason, FinalState, LeaseLocation, LeaseTable, Outcome, Revocation,
        apply::ApplyContext,
    },
    types::{Name, NameSet, Token},
};

impl LeaseTable {
    /// Grants or queues the first copy of an acquire with a set. `Err` is a refusal that uses up the lease id.
    pub(in crate::state_machine) fn acquire_set(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        acquire: &Acquire,
        set: &NameSet,
    ) -> Result<Outcome, Outcome> {
        let refuse = |error| Err(Outcome::Refused(error));
        if self.version() < SETS_VERSION {
            return refuse(CommandError::NoSetsYet);
        }
        let demand = Demand::of_acquire(acquire, ctx.index);
        let free = self.grantable(&demand, &mut LastSearch::default()).and_then(<[_]>::first);
        if free.is_none() && !acquire.wait {
            return Err(self.obstacle(&demand).unwrap_or(Outcome::NotHeld));
        }
        let lanes =
            set.members().iter().filter_map(|one| self.sets.wanted.lane(one.name.as_str(), one.is_subtree));
        let waiters = lanes.map(|lane| lane.len()).max().unwrap_or(0);
        self.check_room(set.len(), free.is_none().then_some(waiters)).map_err(Outcome::Refused)?;
        self.check_memory(acquire).map_err(Outcome::Refused)?;
        let owner = self.usage.add_set(set, &acquire.owner, acquire.extra_bytes());
        let waiter = SetWaiter { set: set.clone(), waiter: self.waiter_for(ctx, acquire, owner) };
        if let Some(member) = free {
            self.grant_set(ctx, waiter, &member.name, false);
        } else {
            self.insert_set_waiter(waiter);
            ctx.events.push(acquire.queued_event(set.first().clone()));
            self.grant_to_held_back(ctx, &acquire.lease_id);
        }
        Ok(self.answer_to_live(acquire).unwrap_or(Outcome::Refused(CommandError::OutOfTokens)))
    }

    /// Grants a set with the next token, or this one name if any will do.
    pub(super) fn grant_set(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        SetWaiter { set, mut waiter }: SetWaiter,
        name: &Name,
        from_queue: bool,
    ) {
        if set.is_any() {
            self.usage.remove_set(&set, &waiter.owner, waiter.extra_bytes());
            waiter.owner = self.usage.add(name, &waiter.owner, waiter.extra_bytes());
            self.grant(ctx, name, waiter, from_queue, from_queue.then_some(set));
            return;
        }
        let asked_at_index = waiter.queued_at_index;
        if let Some(lease) = self.new_lease(ctx, set.first(), waiter, from_queue, Some(set.clone())) {
            self.insert_set_lease(SetLease { set, asked_at_index, lease });
        }
    }

    /// Adds a lease whose token is larger than those of all other sets.
    pub(in crate::state_machine) fn insert_set_lease(&mut self, held: SetLease) {
        let token = held.lease.token;
        self.programs.add_lease(&held.lease);
        self.by_ttl.insert(held.lease.ttl_ms, held.lease.lease_id);
        self.locations.insert(held.lease.lease_id, LeaseLocation::SetHolder(token));
        self.sets.held.insert(&held.set, token.get());
        self.sets.leases.insert(token.get(), Arc::new(held));
    }

    /// Adds a waiter that is later than all other waiting sets.
    pub(in crate::state_machine) fn insert_set_waiter(&mut self, waiter: SetWaiter) {
        let order = waiter.waiter.queued_at_index;
        self.waiter_count += 1;
        self.programs.add_waiter(&waiter.waiter);
        self.by_ttl.insert(waiter.waiter.ttl_ms, waiter.waiter.lease_id);
        self.locations.insert(waiter.waiter.lease_id, LeaseLocation::SetWaiter(order));
        self.sets.wanted.insert(&waiter.set, order);
        self.sets.waiters.insert(order, Arc::new(waiter));
    }

    /// Takes a waiter out of all its lines. The caller grants it, or forgets it.
    pub(super) fn take_set_waiter(&mut self, order: u64) -> Option<SetWaiter> {
        let waiter = Arc::unwrap_or_clone(self.sets.waiters.remove(&order)?);
        self.waiter_count = self.waiter_count.saturating_sub(1);
        self.programs.remove_waiter(&waiter.waiter);
        self.sets.wanted.remove(&waiter.set, order);
        self.sets.held_back_sets.remove(&order);
        Some(waiter)
    }

    /// Removes a waiter without a grant. The caller has to [give a turn](Self::grant_to_overlapping) to those behind it.
    pub(in crate::state_machine) fn remove_set_waiter(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        order: u64,
        reason: FinalState,
    ) -> Option<NameSet> {
        let SetWaiter { set, waiter } = self.take_set_waiter(order)?;
        self.usage.remove_set(&set, &waiter.owner, waiter.extra_bytes());
        self.note_left_queue(ctx, set.first(), &waiter, reason, Some(set.clone()));
        Some(set)
    }

    /// Ends a lease. In the same step, the caller has to [give a turn](Self::grant_to_overlapping) to the waiters.
    pub(in crate::state_machine) fn end_set_lease(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        token: Token,
        reason: EndReason,
    ) -> Option<NameSet> {
        let held = self.sets.leases.remove(&token.get())?;
        let SetLease { set, lease, .. } = &*held;
        self.sets.held.remove(set, token.get());
        self.usage.remove_set(set, &lease.owner, lease.extra_bytes());
        self.note_ended(ctx, set.first(), lease, (reason, None), Some(set.clone()));
        Some(set.clone())
    }

    /// Revokes the set with this token. `None` if no such set covers the name.
    pub(in crate::state_machine) fn revoke_set(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        token: Token,
        revocation: &Revocation,
    ) -> Option<Outcome> {
        let held = self.sets.leases.get_mut(&token.get()).filter(|held| held.set.covers(name.as_str()))?;
        if held.lease.revocation.is_some() {
            return Some(Outcome::AlreadyRevoked);
        }
        if revocation.successor.is_some() {
            return Some(Outcome::NoSuchWaiter);
        }
        let SetLease { set, lease, .. } = Arc::make_mut(held);
        ctx.events.push(lease.revoke(set.first(), revocation.clone(), Some(set.clone())));
        Some(Outcome::Revoked)
    }
}
