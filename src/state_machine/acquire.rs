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
    Acquire, Event, FinalState, LeaseLocation, LeaseTable, Outcome, Waiter, apply::ApplyContext,
    outcome::CommandError, rare_options::RareOptions,
};
use crate::types::{
    Mode, Name, Token,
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
        if let Some(outcome) = self.answer_to_duplicate(ctx.wall_unix_ms, acquire) {
            return outcome;
        }
        if acquire.seen < self.tombstones.horizon() {
            return Outcome::TooOld { horizon: self.tombstones.horizon() };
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
    fn answer_to_duplicate(&self, now_unix_ms: u64, acquire: &Acquire) -> Option<Outcome> {
        let id = acquire.lease_id;
        if let Some(location) = self.locations.get(&id) {
            let (LeaseLocation::Holder(name, _) | LeaseLocation::Waiter(name, _)) = location;
            let state = self.names.get(name)?;
            let (owner, outcome) = match location {
                LeaseLocation::Holder(_, token) => {
                    (&state.holders.get(*token)?.owner, Outcome::Granted { token: *token })
                }
                LeaseLocation::Waiter(_, ticket) => (
                    &state.queue.get(*ticket)?.owner,
                    Outcome::Queued { position: state.queue.position(*ticket)? },
                ),
            };
            // Another agent must not get this answer, or two would use the lease. The node may differ: a
            // client can retry through another member.
            let is_same_request = *name == acquire.name && owner.agent == acquire.owner.agent;
            return Some(if is_same_request {
                outcome
            } else {
                Outcome::Refused(CommandError::LeaseIdTaken)
            });
        }
        // The lease id that started a lock delay has expired, and is remembered as long as the delay lasts.
        let expired = self.lock_delays.contains_key(&id).then_some(FinalState::Expired);
        let state = self.tombstones.get(&id).or(expired)?;
        // A retry of an acquire that didn't wait learns who holds the name now.
        let obstacle = if state == FinalState::Refused {
            self.too_early(now_unix_ms, acquire).or_else(|| self.obstacle(&acquire.name))
        } else {
            None
        };
        Some(obstacle.unwrap_or(Outcome::AlreadyEnded { state }))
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
        }
    }

    /// The holder or the lock delay that keeps other agents from getting this name.
    fn obstacle(&self, name: &Name) -> Option<Outcome> {
        let held = self.holder(name).map(|view| Outcome::Held(Box::new(view.info())));
        held.or_else(|| self.lock_delay(name).map(Outcome::InLockDelay))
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
        let is_run = acquire.period_ms > 0;
        if is_run {
            self.update_runs(ctx.wall_unix_ms, &acquire.name);
            if let Some(outcome) = self.too_early(ctx.wall_unix_ms, acquire) {
                return Err(outcome);
            }
        }
        let known = self.names.get_key_value(&acquire.name);
        // No agent overtakes a waiter, except the last holder during its own lock delay.
        let free = known.is_none_or(|(_, state)| {
            state.can_grant(acquire.mode, Some(&acquire.owner.agent))
                && (state.queue.len() == 0 || state.lock_delay.is_some())
        });
        if !free && !acquire.wait {
            // A name that isn't free has a holder or a lock delay.
            return Err(self.obstacle(&acquire.name).unwrap_or(Outcome::NotHeld));
        }
        if self.total_count() >= self.limits.leases {
            return refuse(CommandError::TableFull { max: self.limits.leases as u64 });
        }
        if free && self.last_token.and_then(Token::next).is_none() {
            return refuse(CommandError::OutOfTokens);
        }
        if !free && known.is_some_and(|(_, state)| state.queue.len() >= self.limits.waiters_per_name) {
            return refuse(CommandError::QueueFull { max: self.limits.waiters_per_name as u64 });
        }
        if is_run && !self.runs.contains_key(&acquire.name) && self.usage.runs >= self.limits.runs {
            return refuse(CommandError::RunsFull { max: self.limits.runs as u64 });
        }
        if let Err(error) = self.check_memory(acquire) {
            return refuse(error);
        }
        // Also if the name is free: `grant` takes a waiter. Clones of the table's own name share its text.
        let name = known.map_or(&acquire.name, |(name, _)| name).clone();
        let waiter = Waiter {
            lease_id: acquire.lease_id,
            owner: self.usage.add(&name, &acquire.owner, acquire.metadata.len()),
            ttl_ms: acquire.ttl_ms,
            metadata: acquire.metadata.clone().into(),
            queued_at_index: index,
            mode: acquire.mode,
            options: self.rare_options(ctx.wall_unix_ms, acquire).into(),
        };
        if is_run {
            self.usage.add_run();
        }
        if free {
            self.end_lock_delay(ctx, &name);
            let token = self.grant(ctx, &name, waiter, false);
            // A holder that returns during its lock delay may be compatible with the first waiters.
            self.grant_to_next_waiters(ctx, &name);
            return token
                .map(|token| Outcome::Granted { token })
                .ok_or(Outcome::Refused(CommandError::OutOfTokens));
        }
        let queue = &mut Arc::make_mut(self.names.entry(name.clone()).or_default()).queue;
        let ticket = queue.push(waiter);
        let position = queue.len() as u64;
        let (lease_id, owner, ttl_ms) = (acquire.lease_id, acquire.owner.clone(), acquire.ttl_ms);
        self.waiter_count += 1;
        self.locations.insert(lease_id, LeaseLocation::Waiter(name.clone(), ticket));
        ctx.events.push(Event::Queued { name, lease_id, owner, ttl_ms });
        Ok(Outcome::Queued { position })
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
    None
}
