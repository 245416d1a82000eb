//! Applies log entries to the lease table. Nothing else changes a table.
//!
//! Applying an entry can't fail or panic, whatever the log contains: a faulty member may have written
//! anything, and a replica that stops at an entry stops for ever. A command that isn't possible is
//! [`Outcome::Refused`], by each replica in the same way.
//!
//! # Why `Revoke` doesn't end the lease
//!
//! An operator may expect that a revoked lease ends at once, and that the first waiter gets the name. But the
//! old holder uses its lease until it *learns* of the revocation, and it may be cut off from the cluster. Two
//! agents would hold the name (rule L1). Only the old holder's own clock is certain to stop it. So `Revoke`
//! takes away the right to renew, not the lease:
//!
//! - The lease is marked in the replicated table, so no later leader renews it either.
//! - Its holder learns of this from its replica within one round trip, or from the answer to its next
//!   renewal. It then stops using the lease and releases it.
//! - Otherwise the holder stops at its own deadline, and the leader's `Expire` ends the lease after that.
//!
//! In each case, the lease ends with the revocation as its reason.

use std::sync::Arc;

use super::{
    BATCHES_VERSION, Command, EndReason, Entry, Event, FinalState, LeaseLocation, LeaseRecord, LeaseTable,
    NameState, ORIGIN_VERSION, Outcome, ProgramIndex, Revocation, STRICT_DELAY_VERSION, SWEEP_VERSION,
    TransferTo, Waiter, outcome::CommandError, queue::Ticket, sets::Freed,
};
use crate::{
    runtime::injected_bug::injected,
    types::{AgentName, LeaseId, Mode, Name, NameSet, Token, limits::REASON_BYTES_MAX},
};

/// The entry that is being applied.
pub(super) struct ApplyContext<'a> {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) wall_unix_ms: u64,
    pub(super) events: &'a mut Vec<Event>,
}

impl ApplyContext<'_> {
    /// The lease that a waiter gets.
    pub(super) fn lease_of(&self, waiter: Waiter, token: Token) -> LeaseRecord {
        let Waiter { lease_id, owner, ttl_ms, metadata, mode, options, queued_at_index: _ } = waiter;
        LeaseRecord {
            lease_id,
            owner,
            token,
            ttl_ms,
            metadata,
            granted_at_index: self.index,
            granted_at_unix_ms: self.wall_unix_ms,
            revocation: None,
            last_failed_transfer: 0,
            mode,
            options,
        }
    }
}

impl LeaseTable {
    /// A table before `Bootstrap`.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Applies the entry with this index, which was proposed in this term. Appends what changed to `events`.
    ///
    /// The index must be larger than in the call before. [`skip`](Self::skip) counts entries without a
    /// command.
    pub(crate) fn apply(&mut self, index: u64, term: u64, entry: &Entry, events: &mut Vec<Event>) -> Outcome {
        if index <= self.applied {
            return Outcome::Refused(CommandError::IndexNotAfter { index, applied: self.applied });
        }
        self.applied = index;
        let ctx = &mut ApplyContext { index, term, wall_unix_ms: entry.wall_unix_ms, events };
        let (first_event, had_waiting_sets) = (ctx.events.len(), !self.sets.waiters.is_empty());

        // A set looks at the names below its subtrees, perhaps many times.
        if had_waiting_sets || entry.command.acquire().is_some_and(|acquire| acquire.set.is_some()) {
            self.names.promote();
        }

        let outcome = match &entry.command {
            Command::Bootstrap { tokens_above, has_no_predecessor } => {
                if !has_no_predecessor {
                    self.forget_slots_until(ctx.wall_unix_ms, ctx.wall_unix_ms);
                }
                self.bootstrap(ctx, *tokens_above)
            }
            Command::Acquire(acquire) => self.acquire(ctx, acquire, None),
            Command::JudgedAcquire { acquire, verdict, .. } => self.acquire(ctx, acquire, Some(*verdict)),
            Command::Grant { grants, .. } => self.grant_swept(ctx, grants),
            Command::Release { lease_id, exit_code } => {
                self.release(ctx, *lease_id, EndReason::Released, *exit_code)
            }
            Command::Cancel { lease_id } => self.release(ctx, *lease_id, EndReason::Cancelled, None),
            Command::Expire { term, targets, causes } => self.expire(ctx, *term, targets, causes),
            Command::Transfer { lease_id, to, attempt } => self.transfer(ctx, *lease_id, to, *attempt),
            Command::Revoke { name, token, by, reason, successor } => {
                let revocation =
                    Revocation { by: by.clone(), reason: reason.clone(), successor: successor.clone() };
                self.revoke(ctx, name, *token, revocation)
            }
            Command::SetMemoryBudget { bytes, seen } => self.set_memory_budget(ctx, *bytes, *seen),
            Command::RetireJob { name, token } => self.retire_job(name, *token),
            #[cfg(feature = "test-support")]
            Command::SkipTokens { count } => self.skip_tokens(*count),
        };

        // Without waiting sets, the command itself has granted all that it has made possible.
        let has_waiting_sets = had_waiting_sets || !self.sets.waiters.is_empty();
        if has_waiting_sets && ctx.events[first_event..].iter().any(|event| self.concerns_waiters(event)) {
            self.ask_for_sweep();
        }
        #[cfg(feature = "chaos")]
        self.note_sweep(&entry.command);
        outcome
    }

    /// Counts an entry without a command as applied.
    pub(crate) fn skip(&mut self, index: u64) {
        self.applied = self.applied.max(index);
    }

    /// The index of the last applied command.
    pub(crate) fn applied(&self) -> u64 {
        self.applied
    }

    /// The format version that the cluster uses: the newest one that all members know, or knew at some time. A rule, a
    /// command or a field that a later version has must not be used before.
    pub(crate) fn version(&self) -> u8 {
        self.version
    }

    /// All members know this version from the next entry on.
    pub(crate) fn raise_version(&mut self, version: u8) {
        // A search of an older format may have given up.
        if version > self.version {
            self.version = version;
            self.ask_for_sweep();
        }
        if self.version >= SWEEP_VERSION {
            self.programs = ProgramIndex::default();
        }
        if self.version >= BATCHES_VERSION {
            self.tombstones.split_off_retries(self.tombstones.horizon());
        }
    }

    fn bootstrap(&mut self, ctx: &mut ApplyContext<'_>, tokens_above: Token) -> Outcome {
        if self.last_token.is_some() {
            if self.version >= ORIGIN_VERSION {
                self.last_token = self.last_token.max(Some(tokens_above));
            }
            return Outcome::AlreadyBootstrapped;
        }

        self.origin.has_default_limit = self.version >= ORIGIN_VERSION;
        self.last_token = Some(tokens_above);
        ctx.events.push(Event::Bootstrapped { tokens_above });
        Outcome::Bootstrapped
    }

    /// `Release` and `Cancel`.
    pub(super) fn release(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        id: LeaseId,
        reason: EndReason,
        exit_code: Option<i32>,
    ) -> Outcome {
        match self.locations.remove(&id) {
            Some(LeaseLocation::Holder(name, token)) => {
                let chosen = self.end_lease(ctx, &name, token, reason, exit_code);
                self.grant_to_chosen_then_next(ctx, &name, chosen);
                Outcome::Released
            }
            Some(LeaseLocation::Waiter(name, ticket)) => {
                self.remove_waiter(ctx, &name, ticket, FinalState::Cancelled);
                if self.sets.waiters.is_empty() {
                    self.grant_to_first_waiters(ctx, &name);
                } else {
                    self.grant_to_overlapping(ctx, [Freed::plain_after(&name, ticket)]);
                }
                Outcome::LeftQueue
            }
            Some(LeaseLocation::SetHolder(token)) => {
                let freed = self.end_set_lease(ctx, token, reason);
                self.grant_to_overlapping(ctx, freed);
                Outcome::Released
            }
            Some(LeaseLocation::SetWaiter(order)) => {
                let freed = self.remove_set_waiter(ctx, order, FinalState::Cancelled);
                self.grant_to_overlapping(ctx, freed);
                Outcome::LeftQueue
            }
            None => match self.tombstones.get(&id) {
                Some(state) => Outcome::AlreadyEnded { state },
                None => {
                    // Its acquire may still arrive.
                    self.tombstones.insert(ctx.index, id, FinalState::CancelledInAdvance);
                    Outcome::CancelledInAdvance
                }
            },
        }
    }

    fn transfer(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        id: LeaseId,
        to: &TransferTo,
        attempt: u64,
    ) -> Outcome {
        let (name, token) = match self.locations.get(&id).cloned() {
            Some(LeaseLocation::Holder(name, token)) => (name, token),
            // No attempt can ever transfer a set, so none has to be closed.
            Some(LeaseLocation::SetHolder(_)) => return Outcome::NoSuchWaiter,
            Some(LeaseLocation::Waiter(..) | LeaseLocation::SetWaiter(_)) => return Outcome::NotHolder,
            None => {
                let state = self.tombstones.get(&id);
                return state.map_or(Outcome::NotHolder, |state| Outcome::AlreadyEnded { state });
            }
        };
        let out_of_tokens = !self.has_next_token();
        let chosen = self.names.get(&name).and_then(|state| state.transfer_target(to, token));
        let chosen =
            chosen.filter(|(_, mode)| !self.is_blocked_by_set(&name, *mode)).map(|(ticket, _)| ticket);
        let state = self.names.get_mut(&name).map(Arc::make_mut);
        let Some(lease) = state.and_then(|state| state.holders.get_mut(token)) else {
            return Outcome::NotHolder; // Unreachable: invariant 1.
        };
        if attempt <= lease.last_failed_transfer {
            return Outcome::NoSuchWaiter;
        }
        if chosen.is_none() {
            lease.last_failed_transfer = attempt;
            return Outcome::NoSuchWaiter;
        }
        if out_of_tokens {
            return Outcome::Refused(CommandError::OutOfTokens);
        }
        self.locations.remove(&id);
        self.end_lease(ctx, &name, token, EndReason::Transferred, None);
        match self.grant_to_chosen_then_next(ctx, &name, chosen) {
            Some(to) => Outcome::Transferred { to },
            None => Outcome::Refused(CommandError::OutOfTokens), // Unreachable: there is a waiter and a token.
        }
    }

    fn revoke(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        token: Token,
        revocation: Revocation,
    ) -> Outcome {
        let reason = &revocation.reason;
        if reason.len() > REASON_BYTES_MAX || reason.chars().any(char::is_control) {
            return Outcome::Refused(CommandError::Reason { bytes: reason.len() as u64 });
        }
        if let Some(outcome) = self.revoke_set(ctx, name, token, &revocation) {
            return outcome;
        }
        let Some(state) = self.names.get_mut(name).map(Arc::make_mut) else {
            return Outcome::NotHeld;
        };
        let successor_waits =
            revocation.successor.as_ref().is_none_or(|agent| state.waiter_of(agent).is_some());
        let Some(lease) = state.holders.get_mut(token) else {
            return Outcome::NotHeld;
        };
        if lease.revocation.is_some() {
            return Outcome::AlreadyRevoked;
        }
        if !successor_waits {
            return Outcome::NoSuchWaiter;
        }
        ctx.events.push(lease.revoke(name, revocation, None));
        injected!(RevokeEndsAtOnce => { let id = lease.lease_id; self.release(ctx, id, EndReason::Released, None) });
        Outcome::Revoked
    }

    /// Ends a lease whose location the caller has removed. In the same step, that has to
    /// [grant the name](Self::grant_to_chosen_then_next) to the next waiters, the returned one first.
    pub(super) fn end_lease(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        token: Token,
        reason: EndReason,
        exit_code: Option<i32>,
    ) -> Option<Ticket> {
        let lease = self.take_from(name, |state| state.holders.remove(token))?;
        let has_expired = matches!(reason, EndReason::Expired);
        let has_lock_delay = has_expired && lease.options.lock_delay_ms > 0;
        let was_used = !matches!(reason, EndReason::Cancelled);
        let exit_code = exit_code.filter(|_| lease.options.period_ms > 0);
        self.usage.remove(name, &lease.owner, lease.extra_bytes());
        self.note_ended(ctx, name, &lease, (reason, exit_code), None);
        if lease.options.period_ms > 0 {
            self.running_jobs.remove(name);
            if was_used {
                self.end_run(ctx, name, &lease, exit_code, has_expired);
            } else {
                self.cancel_run(ctx, name);
            }
        }
        if lease.revocation.is_none() && !has_lock_delay {
            return None;
        }
        let waiter_of = |agent| self.names.get(name)?.waiter_of(agent);
        let chosen = match &lease.revocation {
            Some(revocation) => revocation.successor.as_ref().and_then(waiter_of),
            None if self.version >= STRICT_DELAY_VERSION => None,
            // In older formats, the last holder is exempt from its lock delay. It may wait again already.
            None => waiter_of(&lease.owner.agent),
        };
        if has_lock_delay && (lease.revocation.is_some() || chosen.is_none()) {
            self.start_lock_delay(ctx, name, lease);
        }
        chosen
    }

    /// Ends the lease id of a lease that was taken out of the table, and reports that.
    pub(super) fn note_ended(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        lease: &LeaseRecord,
        (reason, exit_code): (EndReason, Option<i32>),
        set: Option<NameSet>,
    ) {
        let reason = match &lease.revocation {
            // The retry of a transfer has to learn that the transfer succeeded.
            Some(revocation) if reason != EndReason::Transferred => {
                EndReason::Revoked((**revocation).clone())
            }
            _ => reason,
        };
        let (lease_id, token, owner) = (lease.lease_id, lease.token, lease.owner.as_ref().clone());
        self.index_program(|index| index.remove_lease(lease));
        self.by_ttl.remove(lease.ttl_ms, lease_id);
        self.tombstones.insert(ctx.index, lease_id, reason.final_state());
        ctx.events.push(Event::Ended {
            name: name.clone(),
            lease_id,
            token,
            owner,
            reason,
            exit_code,
            set,
            cause: None,
        });
    }
}

impl LeaseRecord {
    /// Forbids renewals, and returns the event that says so.
    pub(super) fn revoke(&mut self, name: &Name, revocation: Revocation, set: Option<NameSet>) -> Event {
        self.revocation = Some(Box::new(revocation.clone()));
        let (lease_id, token, owner) = (self.lease_id, self.token, self.owner.as_ref().clone());
        Event::Revoked { name: name.clone(), lease_id, token, owner, revocation, set }
    }
}

impl NameState {
    /// The first waiter of this agent.
    pub(super) fn waiter_of(&self, agent: &AgentName) -> Option<Ticket> {
        self.queue.find(&TransferTo::Agent(agent.clone()))
    }

    /// The waiter that the holder with this token can transfer its lease to, and its mode. It must be compatible with the
    /// other holders.
    fn transfer_target(&self, to: &TransferTo, token: Token) -> Option<(Ticket, Mode)> {
        let ticket = self.queue.find(to)?;
        let waiter = self.queue.get(ticket)?;
        // A run can't be continued by another agent.
        let is_run = self.holders.get(token)?.options.period_ms > 0 && waiter.options.period_ms > 0;
        let mode = waiter.mode;
        let mut others = self.holders.iter().filter(|lease| lease.token != token);
        let is_compatible =
            others.next().is_none_or(|first| mode.is_compatible(first.mode, 1 + others.count()));
        (is_compatible && !is_run).then_some((ticket, mode))
    }
}
