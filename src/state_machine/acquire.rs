//! Whether an `Acquire` is granted, queued or refused.
//!
//! # Why a refusal uses up the lease id
//!
//! An acquire that doesn't wait is refused if the name is held, and its caller gives up. If a late duplicate
//! of it then found the name free, it would get a lease that no caller uses, and the name would be blocked
//! until this lease expires. So the first response counts for all copies (rule L7): after a refusal for a
//! temporary reason, the table remembers the lease id as ended. A permanent reason, such as a ttl of 0, needs
//! no memory, because each copy is refused anyway.

use std::sync::Arc;

use super::{
    Acquire, AcquireParams, FinalState, LeaseLocation, LeaseTable, Outcome, Owner, Verdict, Waiter,
    apply::ApplyContext,
    outcome::{CommandError, FIRST_GRANT_VERSION},
    rare_options::RareOptions,
    sets::Demand,
};
use crate::types::{
    Mode, Name, NameSet,
    limits::{LOCK_DELAY_MAX, METADATA_BYTES_MAX, PERIOD_MAX, TTL_MAX},
};

/// [`TTL_MAX`] in milliseconds.
pub(super) const TTL_MS_MAX: u64 = TTL_MAX.as_secs() * 1_000;
/// [`LOCK_DELAY_MAX`] in milliseconds.
pub(super) const LOCK_DELAY_MS_MAX: u64 = LOCK_DELAY_MAX.as_secs() * 1_000;
/// [`PERIOD_MAX`] in milliseconds.
pub(super) const PERIOD_MS_MAX: u64 = PERIOD_MAX.as_secs() * 1_000;

/// Where a new request goes, if the table has room for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    Grant,
    /// The last holder returns, which ends its lock delay. Only before [`STRICT_DELAY_VERSION`](super::STRICT_DELAY_VERSION).
    GrantInLockDelay,
    Queue {
        ahead: usize,
    },
}

/// What a request finds at a plain name. The default is a name that nobody uses.
#[derive(Debug, Clone, Copy, Default)]
struct NameUse {
    /// Whether the holders or the lock delay exclude the request.
    excludes_request: bool,
    has_lock_delay: bool,
    waiters: usize,
}

impl NameUse {
    /// The first rule that applies decides. The sets are asked last, because that takes longest.
    fn place(self, sets_allow: impl FnOnce() -> bool) -> Placement {
        let queue = Placement::Queue { ahead: self.waiters };
        if self.excludes_request {
            return queue;
        }

        // A request that a lock delay admits is exempt from it, and goes before all waiters.
        if self.has_lock_delay {
            return Placement::GrantInLockDelay;
        }

        // A request that is compatible with the holders still overtakes no waiter (rule L6).
        if self.waiters == 0 && sets_allow() { Placement::Grant } else { queue }
    }
}

impl LeaseTable {
    /// Only a `JudgedAcquire` has a verdict.
    pub(super) fn acquire(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        acquire: &Acquire,
        verdict: Option<Verdict>,
    ) -> Outcome {
        if let Some(error) = permanent_error(acquire) {
            return Outcome::Refused(error);
        }
        if let Some(outcome) = self.answer_to_duplicate(ctx, acquire, verdict) {
            return outcome;
        }
        let horizon = self.tombstones.horizon_for(&acquire.lease_id);
        if acquire.seen < horizon {
            return Outcome::TooOld { horizon };
        }
        // This answer is not final, so it leaves the lease id free for a later copy.
        if let Some(outcome) = acquire.answer_before_slot(ctx.wall_unix_ms) {
            return outcome;
        }
        // This is the first copy of the request; `tombstones.rs` has the proof.
        match self.acquire_first_copy(ctx, acquire, verdict) {
            Ok(outcome) if self.version >= FIRST_GRANT_VERSION => outcome.of_first_copy(),
            Ok(outcome) => outcome,
            Err(refusal) => {
                self.tombstones.insert(ctx.index, acquire.lease_id, FinalState::Refused);
                refusal
            }
        }
    }

    /// The answer if the lease id is known already.
    fn answer_to_duplicate(
        &self,
        ctx: &ApplyContext<'_>,
        acquire: &Acquire,
        verdict: Option<Verdict>,
    ) -> Option<Outcome> {
        if let Some(outcome) = self.answer_to_live(acquire) {
            return Some(outcome);
        }
        let id = acquire.lease_id;
        // The lease id that started a lock delay has expired, and is remembered as long as the delay lasts.
        let expired = self.lock_delays.contains_key(&id).then_some(FinalState::Expired);
        let state = self.tombstones.get(&id).or(expired)?;
        // A retry of an acquire that didn't wait learns who holds the name now.
        let obstacle = if state == FinalState::Refused {
            self.job_refusal(ctx.wall_unix_ms, acquire).or_else(|| self.refuse_again(acquire, verdict))
        } else {
            None
        };
        Some(obstacle.unwrap_or(Outcome::AlreadyEnded { state }))
    }

    /// The answer if the lease id holds or waits.
    fn answer_to_live(&self, acquire: &Acquire) -> Option<Outcome> {
        let (id, set) = (&acquire.lease_id, acquire.set.as_ref());
        let queued = || Some(Outcome::Queued { position: self.position(id)? });
        let (owner, has_same_names, outcome) = match self.locations.get(id)? {
            &LeaseLocation::Holder(ref name, token) => {
                let lease = self.names.get(name)?.holders.get(token)?;
                if lease.options.is_any {
                    let is_listed = set.is_some_and(|set| set.is_any() && set.covers(name.as_str()));
                    (
                        &lease.owner,
                        is_listed,
                        Outcome::GrantedAny { name: name.clone(), token, is_first: false },
                    )
                } else {
                    (
                        &lease.owner,
                        set.is_none() && *name == acquire.name,
                        Outcome::Granted { token, is_first: false },
                    )
                }
            }
            LeaseLocation::Waiter(name, _) => {
                (&self.waiter(id)?.owner, set.is_none() && *name == acquire.name, queued()?)
            }
            &LeaseLocation::SetHolder(token) => {
                let held = self.sets.leases.get(&token.get())?;
                (&held.lease.owner, set == Some(&held.set), Outcome::Granted { token, is_first: false })
            }
            LeaseLocation::SetWaiter(order) => {
                let waiting = self.sets.waiters.get(order)?;
                (&waiting.waiter.owner, set == Some(&waiting.set), queued()?)
            }
        };
        // Another agent must not get this answer, or two would use the lease. The node may differ: a
        // client can retry through another member.
        let is_same_request = has_same_names && owner.agent == acquire.owner.agent;
        Some(if is_same_request { outcome } else { Outcome::Refused(CommandError::LeaseIdTaken) })
    }

    /// The answer if the job can't run for this request.
    fn job_refusal(&self, now_unix_ms: u64, acquire: &Acquire) -> Option<Outcome> {
        let options = self.rare_options(now_unix_ms, acquire);
        self.run_refusal(now_unix_ms, &acquire.name, acquire.lease_id, &options)
            .or_else(|| self.first_deployment_refusal(acquire))
    }

    fn rare_options(&self, now_unix_ms: u64, acquire: &Acquire) -> RareOptions {
        RareOptions {
            lock_delay_ms: acquire.lock_delay_ms,
            period_ms: acquire.period_ms,
            retry_failed: acquire.retry_failed,
            tick_unix_ms: self.tick_of(now_unix_ms, acquire),
            program: acquire.program.clone(),
            is_any: acquire.set.as_ref().is_some_and(NameSet::is_any),
            watchdog: acquire.watchdog,
            slot: acquire.slot.as_ref().map(|request| request.slot),
        }
    }

    /// Also for a request that is granted at once: a grant takes a waiter.
    pub(super) fn waiter_for(&self, ctx: &ApplyContext<'_>, acquire: &Acquire, owner: Arc<Owner>) -> Waiter {
        Waiter {
            lease_id: acquire.lease_id,
            owner,
            ttl_ms: acquire.ttl_ms,
            metadata: (&acquire.metadata).into(),
            queued_at_index: ctx.index,
            mode: acquire.mode,
            options: self.rare_options(ctx.wall_unix_ms, acquire).into(),
        }
    }

    /// Checks that there is room for a request with this many names. The first limit that is reached gives the error.
    pub(super) fn check_room(
        &self,
        acquire: &Acquire,
        names: usize,
        placement: Placement,
    ) -> Result<(), CommandError> {
        if self.total_count() + names > self.limits.leases {
            return Err(CommandError::TableFull { max: self.limits.leases as u64 });
        }

        if let Placement::Queue { ahead } = placement {
            if ahead >= self.limits.waiters_per_name {
                return Err(CommandError::QueueFull { max: self.limits.waiters_per_name as u64 });
            }
        } else if !self.has_next_token() {
            return Err(CommandError::OutOfTokens);
        }

        let is_new_job = acquire.period_ms > 0 && !self.runs.contains_key(&acquire.name);
        if is_new_job && self.usage.runs >= self.limits.runs {
            return Err(CommandError::RunsFull { max: self.limits.runs as u64 });
        }
        self.check_memory(acquire)
    }

    /// Grants or queues. `Err` is a refusal that uses up the lease id.
    fn acquire_first_copy(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        acquire: &Acquire,
        verdict: Option<Verdict>,
    ) -> Result<Outcome, Outcome> {
        let refuse = |error| Err(Outcome::Refused(error));
        let index = ctx.index;
        if acquire.seen >= index {
            return refuse(CommandError::SeenAhead { seen: acquire.seen, index });
        }
        if self.last_token.is_none() {
            return refuse(CommandError::NotBootstrapped);
        }

        match &acquire.set {
            Some(set) => self.acquire_set(ctx, acquire, set, verdict),
            None => self.acquire_plain(ctx, acquire, verdict),
        }
    }

    /// The same for a request without a set.
    fn acquire_plain(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        acquire: &Acquire,
        verdict: Option<Verdict>,
    ) -> Result<Outcome, Outcome> {
        let is_run = acquire.period_ms > 0;
        if is_run {
            if acquire.has_tick() {
                self.update_runs(ctx.wall_unix_ms, &acquire.name);
            }
            self.inherit_unused_run(acquire);
            if let Some(outcome) = self.job_refusal(ctx.wall_unix_ms, acquire) {
                return Err(outcome);
            }
        }

        let (name, name_use) = self.look_up(acquire);
        let placement = name_use.place(|| {
            self.sets.is_empty() || self.choice_of_new(&Demand::of_new(acquire), verdict).is_some()
        });
        if matches!(placement, Placement::Queue { .. }) && !acquire.wait {
            return self.refuse(acquire, verdict);
        }
        if acquire.slot.is_some() {
            self.make_room_for_job(ctx.wall_unix_ms, &name);
        }
        self.check_room(acquire, 1, placement).map_err(Outcome::Refused)?;

        // The request is accepted, and counts against the limits from here on.
        let owner = self.usage.add(&name, &acquire.owner, acquire.extra_bytes());
        let waiter = self.waiter_for(ctx, acquire, owner);
        if is_run {
            self.usage.add_run();
        }

        let token = match placement {
            Placement::Queue { ahead } => return Ok(self.queue_plain(ctx, acquire, name, waiter, ahead)),
            Placement::Grant => self.grant(ctx, &name, waiter, false, None),
            Placement::GrantInLockDelay => {
                self.end_lock_delay(ctx, &name);
                let token = self.grant(ctx, &name, waiter, false, None);
                // The returning holder may be compatible with the first waiters.
                self.grant_to_next_waiters(ctx, &name);
                token
            }
        };
        token
            .map(|token| Outcome::Granted { token, is_first: false })
            .ok_or(Outcome::Refused(CommandError::OutOfTokens))
    }

    /// The name of a plain request, and its use. A known name is a clone of the table's own, so the two share their text.
    fn look_up(&self, acquire: &Acquire) -> (Name, NameUse) {
        let Some((name, state)) = self.names.get_key_value(&acquire.name) else {
            return (acquire.name.clone(), NameUse::default());
        };
        let name_use = NameUse {
            excludes_request: !state.can_grant(acquire.mode)
                && !state.exempts(&acquire.owner.agent, self.version),
            has_lock_delay: state.lock_delay.is_some(),
            waiters: state.queue.len(),
        };
        (name.clone(), name_use)
    }

    fn queue_plain(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        acquire: &Acquire,
        name: Name,
        waiter: Waiter,
        ahead: usize,
    ) -> Outcome {
        self.enqueue(name.clone(), waiter);
        ctx.events.push(acquire.queued_event(name));
        if self.sets.waiters.is_empty() {
            return Outcome::Queued { position: ahead as u64 + 1 };
        }

        self.give_old_turns_on_circle(ctx, &acquire.lease_id);
        self.answer_to_accepted(acquire)
    }

    /// The answer to a request that has just entered the table. It can only have left again because the tokens are used up.
    pub(super) fn answer_to_accepted(&self, acquire: &Acquire) -> Outcome {
        self.answer_to_live(acquire).unwrap_or(Outcome::Refused(CommandError::OutOfTokens))
    }
}

/// An error in the request itself, which every table refuses at any time.
fn permanent_error(acquire: &Acquire) -> Option<CommandError> {
    if !(1..=TTL_MS_MAX).contains(&acquire.ttl_ms) {
        return Some(CommandError::Ttl { ttl_ms: acquire.ttl_ms });
    }
    if acquire.metadata.len() > METADATA_BYTES_MAX {
        return Some(CommandError::Metadata { bytes: acquire.metadata.len() as u64 });
    }
    let AcquireParams { mode, lock_delay_ms, period_ms, .. } = *acquire.params;
    if let Mode::Permits { of } = mode
        && !mode.is_valid()
    {
        return Some(CommandError::Permits { of });
    }
    if lock_delay_ms > LOCK_DELAY_MS_MAX || lock_delay_ms > 0 && mode != Mode::Exclusive {
        return Some(CommandError::LockDelay { lock_delay_ms, mode });
    }
    let has_empty_slot =
        acquire.slot.as_ref().is_some_and(|request| period_ms.min(request.slot.length_ms()) == 0);
    if has_empty_slot || period_ms > PERIOD_MS_MAX || period_ms > 0 && mode != Mode::Exclusive {
        return Some(CommandError::Period { period_ms, mode });
    }
    let error = acquire.set.as_ref()?.check_options(mode, lock_delay_ms > 0, period_ms > 0).err()?;
    Some(CommandError::InvalidSet(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::{Placement::*, *};

    #[test]
    fn only_the_last_holder_in_its_lock_delay_overtakes_waiters() {
        let open = NameUse::default();
        let own_delay = NameUse { has_lock_delay: true, waiters: 2, ..open };

        for (name_use, sets_allow, expected) in [
            (open, true, Grant),
            (open, false, Queue { ahead: 0 }),
            (NameUse { excludes_request: true, ..open }, true, Queue { ahead: 0 }),
            (NameUse { waiters: 2, ..open }, true, Queue { ahead: 2 }),
            (own_delay, false, GrantInLockDelay),
            (NameUse { excludes_request: true, ..own_delay }, true, Queue { ahead: 2 }),
        ] {
            assert_eq!(name_use.place(|| sets_allow), expected, "{name_use:?}, {sets_allow}");
        }
    }
}
