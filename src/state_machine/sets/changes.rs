//! How a set enters and leaves the table. All of its names change in one step, so no part of it is ever visible alone.
//!
//! | from | to | function |
//! | --- | --- | --- |
//! | a request | a waiter or a lease | `acquire_set` |
//! | a waiter | a lease | `take_set_waiter`, then `grant_set`; `turns.rs` and `grants.rs` decide when |
//! | a waiter | its end | `remove_set_waiter` |
//! | a lease | its end | `end_set_lease` |
//!
//! A set counts in `usage` from its request to its end. A snapshot is restored with the two `insert` functions, so they only fill the
//! indexes, and report no event.

use std::sync::Arc;

use super::{Demand, Freed, SETS_VERSION, SetLease, SetWaiter};
use crate::{
    state_machine::{
        Acquire, CommandError, EndReason, FinalState, LeaseLocation, LeaseTable, Outcome, Revocation,
        Verdict, acquire::Placement, apply::ApplyContext,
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
        verdict: Option<Verdict>,
    ) -> Result<Outcome, Outcome> {
        if self.version() < SETS_VERSION {
            return Err(Outcome::Refused(CommandError::NoSetsYet));
        }

        let demand = Demand::of_new(acquire);
        if let Some([first, ..]) = self.choice_of_new(&demand, verdict) {
            let request = self.accept_set(ctx, acquire, set, Placement::Grant)?;
            self.grant_set(ctx, request, &first.name, false);
            return Ok(self.answer_to_accepted(acquire));
        }
        if !acquire.wait {
            return self.refuse(acquire, verdict);
        }

        let ahead = self.most_sets_waiting_for_a_member(set);
        let request = self.accept_set(ctx, acquire, set, Placement::Queue { ahead })?;
        self.insert_set_waiter(request);
        ctx.events.push(acquire.queued_event(set.first().clone()));

        self.give_old_turns_on_circle(ctx, &acquire.lease_id);
        Ok(self.answer_to_accepted(acquire))
    }

    /// A set waits in one line for each of its members, and the limit of a queue applies to the longest.
    fn most_sets_waiting_for_a_member(&self, set: &NameSet) -> usize {
        let lanes =
            set.members().iter().filter_map(|one| self.sets.wanted.lane(one.name.as_str(), one.is_subtree));
        lanes.map(|lane| lane.len()).max().unwrap_or(0)
    }

    /// Counts a request against the limits, or refuses it. The caller has to grant or queue the result.
    fn accept_set(
        &mut self,
        ctx: &ApplyContext<'_>,
        acquire: &Acquire,
        set: &NameSet,
        placement: Placement,
    ) -> Result<SetWaiter, Outcome> {
        self.check_room(acquire, set.len(), placement).map_err(Outcome::Refused)?;
        let owner = self.usage.add_set(set, &acquire.owner, acquire.extra_bytes());
        Ok(SetWaiter { set: set.clone(), waiter: self.waiter_for(ctx, acquire, owner) })
    }

    /// Grants a request that is in no line, with the next token. If any one of its names will do, it gets `first_free`.
    pub(super) fn grant_set(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        request: SetWaiter,
        first_free: &Name,
        from_queue: bool,
    ) {
        if request.set.is_any() {
            self.grant_one_name(ctx, request, first_free, from_queue);
        } else {
            self.grant_all_names(ctx, request, from_queue);
        }
    }

    fn grant_one_name(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        request: SetWaiter,
        name: &Name,
        from_queue: bool,
    ) {
        let SetWaiter { set, mut waiter } = request;

        // The request becomes a plain lease, so its other names stop counting.
        self.usage.remove_set(&set, &waiter.owner, waiter.extra_bytes());
        waiter.owner = self.usage.add(name, &waiter.owner, waiter.extra_bytes());

        // Only a waiter was visible at the other names, so only its event lists them.
        let waited_for = if from_queue { Some(set) } else { None };
        self.grant(ctx, name, waiter, from_queue, waited_for);
    }

    fn grant_all_names(&mut self, ctx: &mut ApplyContext<'_>, request: SetWaiter, from_queue: bool) {
        let SetWaiter { set, waiter } = request;
        let asked_at_index = waiter.queued_at_index;
        if let Some(lease) = self.new_lease(ctx, set.first(), waiter, from_queue, Some(set.clone())) {
            self.insert_set_lease(SetLease { set, asked_at_index, lease });
        }
    }

    /// Adds a lease whose token is larger than those of all other sets.
    pub(in crate::state_machine) fn insert_set_lease(&mut self, held: SetLease) {
        let token = held.lease.token;
        self.index_program(|index| index.add_lease(&held.lease));
        self.by_ttl.insert(held.lease.ttl_ms, held.lease.lease_id);
        self.locations.insert(held.lease.lease_id, LeaseLocation::SetHolder(token));
        self.sets.held.insert(&held.set, held.lease.mode, token.get());
        self.sets.leases.insert(token.get(), Arc::new(held));
    }

    /// Adds a waiter that is later than all other waiting sets.
    pub(in crate::state_machine) fn insert_set_waiter(&mut self, waiter: SetWaiter) {
        let order = waiter.waiter.queued_at_index;
        self.waiter_count += 1;
        self.index_program(|index| index.add_waiter(&waiter.waiter));
        self.by_ttl.insert(waiter.waiter.ttl_ms, waiter.waiter.lease_id);
        self.locations.insert(waiter.waiter.lease_id, LeaseLocation::SetWaiter(order));
        self.sets.wanted.insert(&waiter.set, waiter.waiter.mode, order);
        self.sets.waiters.insert(order, Arc::new(waiter));
    }

    /// Takes a waiter out of all its lines. Its lease id stays in `locations` and `by_ttl`, until the caller grants or ends it.
    pub(super) fn take_set_waiter(&mut self, order: u64) -> Option<SetWaiter> {
        let waiter = Arc::unwrap_or_clone(self.sets.waiters.remove(&order)?);
        self.waiter_count = self.waiter_count.saturating_sub(1);
        self.index_program(|index| index.remove_waiter(&waiter.waiter));
        self.sets.wanted.remove(&waiter.set, order);
        Some(waiter)
    }

    /// Removes a waiter without a grant. The caller has to [give a turn](Self::grant_to_overlapping) to those behind it.
    pub(in crate::state_machine) fn remove_set_waiter(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        order: u64,
        reason: FinalState,
    ) -> Vec<Freed> {
        let Some(SetWaiter { set, waiter }) = self.take_set_waiter(order) else { return Vec::new() };
        self.usage.remove_set(&set, &waiter.owner, waiter.extra_bytes());
        self.note_left_queue(ctx, set.first(), &waiter, reason, Some(set.clone()));
        Freed::of_set(set.members(), waiter.mode, order)
    }

    /// Ends a lease whose location the caller has removed. In the same step, that has to [give a turn](Self::grant_to_overlapping) to
    /// the waiters.
    pub(in crate::state_machine) fn end_set_lease(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        token: Token,
        reason: EndReason,
    ) -> Vec<Freed> {
        let Some(held) = self.sets.leases.remove(&token.get()) else { return Vec::new() };
        let SetLease { set, lease, .. } = &*held;
        self.sets.held.remove(set, token.get());
        self.usage.remove_set(set, &lease.owner, lease.extra_bytes());
        self.note_ended(ctx, set.first(), lease, (reason, None), Some(set.clone()));
        Freed::of_set(set.members(), lease.mode, 0)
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

        // A set can't be transferred, so no waiter can be its successor.
        if revocation.successor.is_some() {
            return Some(Outcome::NoSuchWaiter);
        }

        let SetLease { set, lease, .. } = Arc::make_mut(held);
        ctx.events.push(lease.revoke(set.first(), revocation.clone(), Some(set.clone())));
        Some(Outcome::Revoked)
    }
}
