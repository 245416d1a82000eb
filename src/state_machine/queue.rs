//! The queue of a name, and the order in which its waiters get the name.
//!
//! - Waiters get the name in the order in which they joined the queue.
//! - If the first waiter is compatible with the present holders, it holds the name together with them. So do
//!   the waiters behind it, up to the first one that is not compatible. A waiter never overtakes another one
//!   that excludes it.
//! - One waiter can go before all others: the waiter that the holder chose in a `Transfer`, or the successor
//!   that a `Revoke` named. Before format 7, so does the last holder if its lease expired and has a lock delay.
//!
//! [`grant_to_chosen_then_next`](LeaseTable::grant_to_chosen_then_next) applies these rules. It runs in the step that frees the
//! name. So a handover costs one commit (rule L6). If sets wait, too, `sets/turns.rs` and the leader's sweep decide the order
//! among them and the first waiters.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    BoxedOptions, Event, FinalState, LeaseLocation, LeaseTable, NewHolder, Owner, TransferTo,
    apply::ApplyContext, metadata::Metadata, sets::Freed,
};
use crate::{
    runtime::injected_bug::injected,
    types::{LeaseId, Mode, Name, NameSet, block_map::BlockMap},
};

/// An agent that waits for a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Waiter {
    pub lease_id: LeaseId,
    /// All leases and waiters of an agent share one value.
    pub owner: Arc<Owner>,
    /// How long it stays in the queue without a renewal, and then the ttl of its lease.
    pub ttl_ms: u64,
    pub metadata: Metadata,
    /// The index of the log entry that queued it.
    pub queued_at_index: u64,
    pub mode: Mode,
    pub options: BoxedOptions,
}

impl Waiter {
    /// The bytes that it counts besides its names and the name of its agent.
    pub(super) fn extra_bytes(&self) -> usize {
        self.metadata.len() + self.options.text_len()
    }
}

/// Identifies a waiter in its queue: the index of the log entry that queued it.
pub(super) type Ticket = u64;

/// The waiters for one name.
///
/// Waiters ask for their position often. [`BlockMap`] finds the position of the last of 100,000 waiters in
/// microseconds. Snapshots contain the order, not the tickets.
#[derive(Debug, Clone, Default)]
pub(super) struct WaitQueue {
    /// `None` when the queue is empty: then it takes one word. Most names have no waiters.
    waiters: Option<Box<BlockMap<Ticket, Waiter>>>,
}

impl WaitQueue {
    pub(super) fn len(&self) -> usize {
        self.waiters.as_ref().map_or(0, |waiters| waiters.len())
    }

    /// Adds a waiter at the end.
    pub(super) fn push(&mut self, waiter: Waiter) -> Ticket {
        let waiters = self.waiters.get_or_insert_default();
        // Each waiter has a log index of its own, except in a forged snapshot.
        let ticket = waiters.last().map_or(0, |(last, _)| last.saturating_add(1)).max(waiter.queued_at_index);
        waiters.insert(ticket, waiter);
        ticket
    }

    pub(super) fn first(&self) -> Option<&Waiter> {
        self.iter().next()
    }

    pub(super) fn last(&self) -> Option<&Waiter> {
        self.waiters.as_ref()?.last().map(|(_, waiter)| waiter)
    }

    /// Removes the first waiter.
    pub(super) fn pop(&mut self) -> Option<Waiter> {
        let waiters = self.waiters.as_deref()?;
        let next = waiters.first();
        injected!(LastInFirstOut => let next = waiters.last());
        let ticket = *next?.0;
        self.remove(ticket)
    }

    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<Waiter> {
        let waiters = self.waiters.as_deref_mut()?;
        let removed = waiters.remove(&ticket);
        if waiters.is_empty() {
            self.waiters = None;
        }
        removed
    }

    pub(super) fn get(&self, ticket: Ticket) -> Option<&Waiter> {
        self.waiters.as_ref()?.get(&ticket)
    }

    /// The number of waiters that queued before this log index.
    pub(super) fn count_before(&self, index: u64) -> usize {
        self.waiters.as_ref().map_or(0, |waiters| waiters.count_below(&index))
    }

    /// The waiters that queued at this log index or later.
    pub(super) fn iter_from(&self, index: u64) -> impl Iterator<Item = &Waiter> + '_ {
        self.waiters.iter().flat_map(move |waiters| waiters.iter_from(index)).map(|(_, waiter)| waiter)
    }

    /// The waiter that a holder chose. For an agent's name, this searches the queue.
    pub(super) fn find(&self, to: &TransferTo) -> Option<Ticket> {
        let mut waiters = self.tickets();
        let found = match to {
            TransferTo::First => waiters.next(),
            TransferTo::Agent(agent) => waiters.find(|(_, waiter)| waiter.owner.agent == *agent),
        };
        found.map(|(ticket, _)| ticket)
    }

    /// All waiters, the next one first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Waiter> + '_ {
        self.tickets().map(|(_, waiter)| waiter)
    }

    /// All waiters with their tickets, the next one first.
    pub(super) fn tickets(&self) -> impl Iterator<Item = (Ticket, &Waiter)> + '_ {
        let waiters = self.waiters.iter().flat_map(|waiters| waiters.iter());
        waiters.map(|(ticket, waiter)| (*ticket, waiter))
    }
}

impl LeaseTable {
    /// Grants a name that may have become free: to the chosen waiter if possible, then to the next waiters in
    /// the queue.
    ///
    /// Returns the chosen waiter if it got the name.
    pub(super) fn grant_to_chosen_then_next(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        chosen: Option<Ticket>,
    ) -> Option<NewHolder> {
        let new_holder = self.grant_to_chosen(ctx, name, chosen);
        self.grant_to_next_waiters(ctx, name);
        new_holder
    }

    /// Grants a name to the chosen waiter before all others, if no lease excludes it.
    pub(super) fn grant_to_chosen(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        chosen: Option<Ticket>,
    ) -> Option<NewHolder> {
        let (ticket, state) = (chosen?, self.names.get(name)?);
        injected!(WrongHeir => let ticket = state.queue.tickets().last().map_or(ticket, |(last, _)| last));
        let mode = state.queue.get(ticket)?.mode;
        if !state.can_grant(mode) || self.is_blocked_by_set(name, mode) {
            return None;
        }
        let waiter = self.take_from(name, |state| state.queue.remove(ticket))?;
        self.grant_to_waiter(ctx, name, waiter)
    }

    /// Grants a name that may have become free.
    pub(super) fn grant_to_next_waiters(&mut self, ctx: &mut ApplyContext<'_>, name: &Name) {
        if self.sets.waiters.is_empty() {
            self.grant_to_first_waiters(ctx, name);
        } else {
            self.grant_to_overlapping(ctx, [Freed::plain(name)]);
        }
    }

    /// The same if no set waits for the name. The first waiters get it, as long as they are compatible with its holders.
    pub(super) fn grant_to_first_waiters(&mut self, ctx: &mut ApplyContext<'_>, name: &Name) {
        while let Some(state) = self.queued_names.get(name).and_then(|()| self.names.get(name))
            && let Some(&Waiter { mode, .. }) = state.queue.first()
        {
            injected!(FreePermitsWithheld => if state.holders.len() > 0 { return });
            if !state.can_grant(mode) || self.is_blocked_by_set(name, mode) {
                return;
            }
            self.grant_to_first_waiter(ctx, name);
        }
    }

    pub(super) fn grant_to_first_waiter(&mut self, ctx: &mut ApplyContext<'_>, name: &Name) {
        if let Some(waiter) = self.take_from(name, |state| state.queue.pop()) {
            self.grant_to_waiter(ctx, name, waiter);
        }
    }

    /// Grants a name to a waiter that was removed from the queue. Without a next token, the waiter gets
    /// nothing.
    fn grant_to_waiter(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        waiter: Waiter,
    ) -> Option<NewHolder> {
        if !self.has_next_token() {
            self.forget_waiter(ctx, name, waiter, FinalState::OutOfTokens);
            return None;
        }
        self.uncount_waiter(name, &waiter);
        let agent = waiter.owner.agent.clone();
        self.grant(ctx, name, waiter, true, None).map(|token| NewHolder { agent, token })
    }

    /// Removes a waiter that gave up or expired. The caller has to grant the name to the [next
    /// waiters](Self::grant_to_next_waiters), because the removed one may have blocked them.
    pub(super) fn remove_waiter(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        ticket: Ticket,
        reason: FinalState,
    ) {
        if let Some(waiter) = self.take_from(name, |state| state.queue.remove(ticket)) {
            self.forget_waiter(ctx, name, waiter, reason);
        }
    }

    /// Updates everything else after a waiter was removed from the queue without a grant.
    fn forget_waiter(&mut self, ctx: &mut ApplyContext<'_>, name: &Name, waiter: Waiter, reason: FinalState) {
        self.usage.remove(name, &waiter.owner, waiter.extra_bytes());
        if waiter.options.period_ms > 0 {
            self.usage.remove_run();
        }
        self.uncount_waiter(name, &waiter);
        self.note_left_queue(ctx, name, &waiter, reason, None);
    }

    /// Adds a waiter at the end of a queue. False if its lease id was in the table before.
    pub(super) fn enqueue(&mut self, name: Name, waiter: Waiter) -> bool {
        let id = waiter.lease_id;
        self.waiter_count += 1;
        self.by_ttl.insert(waiter.ttl_ms, id);
        self.index_program(|index| index.add_waiter(&waiter));
        let queue = &mut self.enter_name(&name).queue;
        let ticket = queue.push(waiter);
        if queue.len() == 1 {
            self.queued_names.insert(name.clone(), ());
        }
        self.locations.insert(id, LeaseLocation::Waiter(name, ticket)).is_none()
    }

    /// A waiter was removed from its queue.
    fn uncount_waiter(&mut self, name: &Name, waiter: &Waiter) {
        self.waiter_count = self.waiter_count.saturating_sub(1);
        self.index_program(|index| index.remove_waiter(waiter));
        if self.names.get(name).is_none_or(|state| state.queue.len() == 0) {
            self.queued_names.remove(name);
        }
    }

    /// Ends the lease id of a waiter, and reports that.
    pub(super) fn note_left_queue(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        waiter: &Waiter,
        reason: FinalState,
        set: Option<NameSet>,
    ) {
        let (lease_id, owner) = (waiter.lease_id, waiter.owner.as_ref().clone());
        self.by_ttl.remove(waiter.ttl_ms, lease_id);
        self.locations.remove(&lease_id);
        self.tombstones.insert(ctx.index, lease_id, reason);
        ctx.events.push(Event::LeftQueue { name: name.clone(), lease_id, owner, reason, set, cause: None });
    }
}
