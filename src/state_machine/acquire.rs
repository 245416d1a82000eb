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
    Acquire, FinalState, LeaseLocation, LeaseTable, Outcome, Owner, Waiter, apply::ApplyContext,
    outcome::CommandError, rare_options::RareOptions, sets::Demand,
};
use crate::types::{
    Mode, NameSet,
    limits::{LOCK_DELAY_MAX, METADATA_BYTES_MAX, PERIOD_MAX, TTL_MAX},
};

/// [`TTL_MAX`] in milliseconds.
pub(super) const TTL_MS_MAX: u64 = TTL_MAX.as_secs() * 1_000;
/// [`LOCK_DELAY_MAX`] in milliseconds.
pub(super) const LOCK_DELAY_MS_MAX: u64 = LOCK_DELAY_MAX.as_secs() * 1_000;
/// [`PERIOD_MAX`] in milliseconds.
pub(super) const PERIOD_MS_MAX: u64 = PERIOD_MAX.as_secs() * 1_000;

impl LeaseTable {
    pub(super) fn acquire(&mut self, ctx: &mut ApplyContext<'_>, acquire: &Acquire) -> Outcome {
        if let Some(error) = permanent_error(acquire) {
            return Outcome::Refused(error);
        }
        if let Some(outcome) = self.answer_to_duplicate(ctx, acquire) {
            return outcome;
        }
        let horizon = self.tombstones.horizon_for(&acquire.lease_id);
        if acquire.seen < horizon {
            return Outcome::TooOld { horizon };
        }
        // This is the first copy of the request; `tombstones.rs` has the proof.
        match self.acquire_first_copy(ctx, acquire) {
            Ok(outcome) => outcome,
            Err(refusal) => {
                self.tombstones.insert(ctx.index, acquire.lease_id, FinalState::Refused);
                refusal
            }
        }
    }

    /// The answer if the lease id is known already.
    fn answer_to_duplicate(&self, ctx: &ApplyContext<'_>, acquire: &Acquire) -> Option<Outcome> {
        if let Some(outcome) = self.answer_to_live(acquire) {
            return Some(outcome);
        }
        let id = acquire.lease_id;
        // The lease id that started a lock delay has expired, and is remembered as long as the delay lasts.
        let expired = self.lock_delays.contains_key(&id).then_some(FinalState::Expired);
        let state = self.tombstones.get(&id).or(expired)?;
        // A retry of an acquire that didn't wait learns who holds the name now.
        let obstacle = if state == FinalState::Refused {
            self.too_early(ctx.wall_unix_ms, acquire)
                .or_else(|| self.obstacle(&Demand::of_acquire(acquire, ctx.index)))
        } else {
            None
        };
        Some(obstacle.unwrap_or(Outcome::AlreadyEnded { state }))
    }

    /// The answer if the lease id holds or waits.
    pub(super) fn answer_to_live(&self, acquire: &Acquire) -> Option<Outcome> {
        let (id, set) = (&acquire.lease_id, acquire.set.as_ref());
        let queued = || Some(Outcome::Queued { position: self.position(id)? });
        let (owner, has_same_names, outcome) = match self.locations.get(id)? {
            &LeaseLocation::Holder(ref name, token) => {
                let lease = self.names.get(name)?.holders.get(token)?;
                if lease.options.is_any {
                    let is_listed = set.is_some_and(|set| set.is_any() && set.covers(name.as_str()));
                    (&lease.owner, is_listed, Outcome::GrantedAny { name: name.clone(), token })
                } else {
                    (&lease.owner, set.is_none() && *name == acquire.name, Outcome::Granted { token })
                }
            }
            LeaseLocation::Waiter(name, _) => {
                (&self.waiter(id)?.owner, set.is_none() && *name == acquire.name, queued()?)
            }
            &LeaseLocation::SetHolder(token) => {
                let held = self.sets.leases.get(&token.get())?;
                (&held.lease.owner, set == Some(&held.set), Outcome::Granted { token })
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

    /// The answer if the job has run in this period, or runs now.
    fn too_early(&self, now_unix_ms: u64, acquire: &Acquire) -> Option<Outcome> {
        let run =
            self.run_in_the_way(now_unix_ms, &acquire.name, &self.rare_options(now_unix_ms, acquire))?;
        Some(Outcome::AlreadyRan(Box::new(run)))
    }

    fn rare_options(&self, now_unix_ms: u64, acquire: &Acquire) -> RareOptions {
        RareOptions {
            lock_delay_ms: acquire.lock_delay_ms,
            period_ms: acquire.period_ms,
            retry_failed: acquire.retry_failed,
            tick_unix_ms: self.tick_of(now_unix_ms, acquire),
            program: acquire.program.clone(),
            is_any: acquire.set.as_ref().is_some_and(NameSet::is_any),
        }
    }

    /// Also for a request that is granted at once: a grant takes a waiter.
    pub(super) fn waiter_for(&self, ctx: &ApplyContext<'_>, acquire: &Acquire, owner: Arc<Owner>) -> Waiter {
        Waiter {
            lease_id: acquire.lease_id,
            owner,
            ttl_ms: acquire.ttl_ms,
            metadata: acquire.metadata.clone().into(),
            queued_at_index: ctx.index,
            mode: acquire.mode,
            options: self.rare_options(ctx.wall_unix_ms, acquire).into(),
        }
    }

    /// Checks that there is room for a request with this many names. If it has to wait, `ahead` is the length of its queue.
    pub(super) fn check_room(&self, names: usize, ahead: Option<usize>) -> Result<(), CommandError> {
        match ahead {
            _ if self.total_count() + names > self.limits.leases => {
                Err(CommandError::TableFull { max: self.limits.leases as u64 })
            }
            None if !self.has_next_token() => Err(CommandError::OutOfTokens),
            Some(ahead) if ahead >= self.limits.waiters_per_name => {
                Err(CommandError::QueueFull { max: self.limits.waiters_per_name as u64 })
            }
            _ => Ok(()),
        }
    }

    /// Grants or queues. `Err` is a refusal that uses up the lease id.
    fn acquire_first_copy(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        acquire: &Acquire,
    ) -> Result<Outcome, Outcome> {
        let refuse = |error| Err(Outcome::Refused(error));
        let index = ctx.index;
        if acquire.seen >= index {
            return refuse(CommandError::SeenAhead { seen: acquire.seen, index });
        }
        if self.last_token.is_none() {
            return refuse(CommandError::NotBootstrapped);
        }
        if let Some(set) = &acquire.set {
            return self.acquire_set(ctx, acquire, set);
        }
        let is_run = acquire.period_ms > 0;
        if is_run {
            self.update_runs(ctx.wall_unix_ms, &acquire.name);
            if let Some(outcome) = self.too_early(ctx.wall_unix_ms, acquire) {
                return Err(outcome);
            }
        }
        let known = self.names.get_key_value(&acquire.name);
        let has_lock_delay = known.is_some_and(|(_, state)| state.lock_delay.is_some());
        let ahead = known.map_or(0, |(_, state)| state.queue.len());
        let demand = || Demand::of_acquire(acquire, index);
        // The last holder goes before all waiters during its own lock delay.
        let free = known.is_none_or(|(_, state)| state.can_grant(acquire.mode, Some(&acquire.owner.agent)))
            && (has_lock_delay || ahead == 0 && (self.sets.is_empty() || self.sets_allow(&demand())));
        if !free && !acquire.wait {
            return Err(self.obstacle(&demand()).unwrap_or(Outcome::NotHeld));
        }
        self.check_room(1, (!free).then_some(ahead)).map_err(Outcome::Refused)?;
        if is_run && !self.runs.contains_key(&acquire.name) && self.usage.runs >= self.limits.runs {
            return refuse(CommandError::RunsFull { max: self.limits.runs as u64 });
        }
        if let Err(error) = self.check_memory(acquire) {
            return refuse(error);
        }
        // Clones of the table's own name share its text.
        let name = known.map_or(&acquire.name, |(name, _)| name).clone();
        let owner = self.usage.add(&name, &acquire.owner, acquire.extra_bytes());
        let waiter = self.waiter_for(ctx, acquire, owner);
        if is_run {
            self.usage.add_run();
        }
        if free {
            if has_lock_delay {
                self.end_lock_delay(ctx, &name);
            }
            let token = self.grant(ctx, &name, waiter, false, None);
            if has_lock_delay {
                // A holder that returns during its lock delay may be compatible with the first waiters.
                self.grant_to_next_waiters(ctx, &name);
            }
            return token
                .map(|token| Outcome::Granted { token })
                .ok_or(Outcome::Refused(CommandError::OutOfTokens));
        }
        self.enqueue(name.clone(), waiter);
        ctx.events.push(acquire.queued_event(name));
        if self.sets.waiters.is_empty() {
            return Ok(Outcome::Queued { position: ahead as u64 + 1 });
        }
        self.grant_to_held_back(ctx, &acquire.lease_id);
        Ok(self.answer_to_live(acquire).unwrap_or(Outcome::Refused(CommandError::OutOfTokens)))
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
    let Acquire { mode, lock_delay_ms, period_ms, .. } = *acquire;
    if let Mode::Permits { of } = mode
        && !mode.is_valid()
    {
        return Some(CommandError::Permits { of });
    }
    if lock_delay_ms > LOCK_DELAY_MS_MAX || lock_delay_ms > 0 && mode != Mode::Exclusive {
        return Some(CommandError::LockDelay { lock_delay_ms, mode });
    }
    if period_ms > PERIOD_MS_MAX || period_ms > 0 && mode != Mode::Exclusive {
        return Some(CommandError::Period { period_ms, mode });
    }
    let error = acquire.set.as_ref()?.check_options(mode, lock_delay_ms > 0, period_ms > 0).err()?;
    Some(CommandError::InvalidSet(error.to_string()))
}
