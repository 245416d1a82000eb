//! The invariants of the lease table, which hold after every entry. Code and tests cite their numbers.
//!
//! | number | always | for rule |
//! | --- | --- | --- |
//! | 1 | the holders of a name and their lease ids point at each other, and no lease id holds twice | L1 |
//! | 2 | a waiter and its lease id point at each other, and the counts are right; before format 7, each waiter has a lease, a lock delay or an earlier waiter in its way | L6 |
//! | 3 | no lease id that holds or waits is remembered as ended, or has a lock delay | L7 |
//! | 4 | all tokens are different, later grants have larger tokens, and none is above the last token | L2, L3 |
//! | 5 | the remembered ended ids are within their limit, in order, and not older than the horizon | L7 |
//! | 6 | every ttl, lock delay, metadata, reason, period, queue and count is within its limit, and the memory is counted right | L8 |
//! | 7 | each queue is in the order of the log, and nothing is newer than the last applied entry | L3, L6 |
//! | 8 | the leases that cover a name are compatible, and a name in a lock delay has none | L1 |

use super::{
    LeaseLocation, LeaseTable, Metadata,
    acquire::{LOCK_DELAY_MS_MAX, PERIOD_MS_MAX, TTL_MS_MAX},
    memory_budget::entry_memory,
    rare_options::RareOptions,
    runs::RUN_MEMORY,
};
use crate::types::{
    LeaseId, Mode, NameSet,
    limits::{METADATA_BYTES_MAX, REASON_BYTES_MAX},
};

/// A broken invariant: the program has a bug, or a snapshot was forged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invariant {number} is broken: {detail}")]
pub(crate) struct Violation {
    /// Its number in `invariants.rs`.
    pub number: u8,
    pub detail: String,
}

pub(super) fn require(holds: bool, number: u8, detail: impl FnOnce() -> String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { number, detail: detail() }) }
}

/// Checks invariant 6 for a lease or a waiter.
pub(super) fn check_entry(
    id: LeaseId,
    (ttl_ms, metadata, mode, options): (u64, &Metadata, Mode, &RareOptions),
    set: Option<&NameSet>,
) -> Result<(), Violation> {
    let (RareOptions { lock_delay_ms: delay_ms, period_ms, .. }, metadata) = (options, metadata.len());
    let fits = (1..=TTL_MS_MAX).contains(&ttl_ms) && metadata <= METADATA_BYTES_MAX;
    require(fits, 6, || format!("{id} has a ttl of {ttl_ms} ms, {metadata} bytes of metadata"))?;
    let fits = *delay_ms == 0 || mode == Mode::Exclusive && *delay_ms <= LOCK_DELAY_MS_MAX;
    require(mode.is_valid() && fits, 6, || format!("{id} is {mode}, with a lock delay of {delay_ms} ms"))?;
    let fits = *period_ms == 0 || mode == Mode::Exclusive && *period_ms <= PERIOD_MS_MAX;
    require(fits, 6, || format!("{id} is {mode}, with a period of {period_ms} ms"))?;
    let fits = set.is_none_or(|set| set.check_options(mode, *delay_ms > 0, *period_ms > 0).is_ok());
    require(fits, 6, || format!("{id} has a set, is {mode}, and has {options:?}"))
}

impl LeaseTable {
    /// Checks all invariants, in O(n log n).
    ///
    /// # Errors
    /// The first [`Violation`].
    pub(crate) fn check_invariants(&self) -> Result<(), Violation> {
        self.check_locations()?;
        self.check_tokens()?;
        self.tombstones.check(self.applied).map_err(|detail| Violation { number: 5, detail })?;
        self.check_limits()?;
        self.check_order()?;
        self.check_modes()?;
        self.check_set_holders()?;
        self.check_waiters()
    }

    /// Checks invariants 1, 2 and 3.
    fn check_locations(&self) -> Result<(), Violation> {
        let holders = self.sets.leases.len() + self.check_plain_holders()?;
        let mut waiters = self.sets.waiters.len();
        let mut lock_delays = 0;
        for (name, state) in self.names.iter() {
            for (ticket, waiter) in state.queue.tickets() {
                let id = waiter.lease_id;
                let location = self.locations.get(&id);
                let is_right =
                    matches!(location, Some(LeaseLocation::Waiter(of, at)) if of == name && *at == ticket);
                require(is_right, 2, || format!("{id} waits for {name}, but its location is {location:?}"))?;
                require(!state.exempts(&waiter.owner.agent, self.version), 2, || {
                    format!("{id} waits for {name}, but is exempt from the lock delay")
                })?;
                waiters += 1;
            }
            if let Some(lock_delay) = &state.lock_delay {
                let id = lock_delay.lease_id;
                require(self.lock_delays.get(&id) == Some(name), 1, || {
                    format!("the lock delay of {name} is not listed under {id}")
                })?;
                lock_delays += 1;
            }
        }
        require(self.waiter_count == waiters, 2, || {
            format!("{waiters} waiters, counted as {}", self.waiter_count)
        })?;
        // Each holder and waiter was found at its location, so equal numbers mean that there are no other
        // locations.
        let expected = holders + waiters;
        require(self.locations.len() == expected, 1, || {
            format!("{} locations for {expected} holders and waiters", self.locations.len())
        })?;
        let listed = self.lock_delays.len();
        require(listed == lock_delays, 1, || format!("{lock_delays} lock delays, listed are {listed}"))?;
        let mut ids = self.locations.keys();
        let ended = ids.find(|id| self.tombstones.get(id).is_some() || self.lock_delays.contains_key(id));
        require(ended.is_none(), 3, || format!("{ended:?} holds or waits, and has ended"))
    }

    /// Checks that the id of each holder of a plain name points at it, and returns their number.
    fn check_plain_holders(&self) -> Result<usize, Violation> {
        let mut holders = Vec::with_capacity(self.locations.len());
        for (name, state) in self.names.iter() {
            holders.extend(state.holders.iter().map(|lease| (lease.lease_id, name.as_str(), lease.token)));
        }

        // In the order of the names, each lookup in a large table would miss the processor's caches.
        holders.sort_unstable_by_key(|(id, ..)| *id);
        for &(id, name, token) in &holders {
            let location = self.locations.get(&id);
            let is_right = matches!(location, Some(LeaseLocation::Holder(of, with)) if of.as_str() == name && *with == token);
            require(is_right, 1, || format!("{id} holds {name}, but its location is {location:?}"))?;
        }
        Ok(holders.len())
    }

    /// Checks invariant 4.
    fn check_tokens(&self) -> Result<(), Violation> {
        let mut grants: Vec<_> =
            self.all_leases().map(|lease| (lease.token, lease.granted_at_index)).collect();
        grants.sort_unstable();
        for pair in grants.windows(2) {
            if let [(token, index), (next_token, next_index)] = pair {
                require(token < next_token && index <= next_index, 4, || {
                    format!("token {token} was granted at {index}, token {next_token} at {next_index}")
                })?;
            }
        }
        let mut largest = grants.last().map(|(token, _)| *token);
        for lock_delay in self.all_lock_delays() {
            require(lock_delay.token <= lock_delay.key, 4, || {
                format!("the key {} of a lock delay is below its token {}", lock_delay.key, lock_delay.token)
            })?;
            largest = largest.max(Some(lock_delay.key));
        }
        require(largest <= self.last_token, 4, || {
            format!("token {largest:?} is above the last one, {:?}", self.last_token)
        })
    }

    /// Checks invariant 6.
    fn check_limits(&self) -> Result<(), Violation> {
        let count = self.total_count();
        require(count <= self.limits.leases, 6, || format!("{count} leases, waiters and lock delays"))?;
        let mut runs = self.runs.len();
        for (name, run) in &self.runs {
            let is_valid = (1..=PERIOD_MS_MAX).contains(&run.period_ms) && run.duration_ms.is_some();
            require(is_valid, 6, || format!("the last run of {name} is {run:?}"))?;
        }
        let running = self
            .names
            .iter()
            .filter(|(_, state)| state.holders.iter().any(|lease| lease.options.period_ms > 0));
        require(running.map(|(name, _)| name).eq(self.running_jobs.keys()), 6, || {
            format!("the running jobs are listed as {:?}", self.running_jobs.keys())
        })?;
        let mut memory = self.check_sets()?;
        for (name, state) in self.names.iter() {
            let leases = state.holders.iter().map(|lease| (&lease.owner.agent, lease.extra_bytes()));
            let waiters = state.queue.iter().map(|waiter| (&waiter.owner.agent, waiter.extra_bytes()));
            let lock_delay = state.lock_delay.iter().map(|lock_delay| (&lock_delay.owner.agent, 0));
            let entries = leases.chain(waiters).chain(lock_delay);
            memory += entries.map(|(agent, metadata)| entry_memory(name, agent, metadata)).sum::<u64>();
            let waiters = state.queue.len();
            require(waiters <= self.limits.waiters_per_name, 6, || format!("{name} has {waiters} waiters"))?;
            let holders =
                state.holders.iter().map(|l| (l.lease_id, (l.ttl_ms, &l.metadata, l.mode, &*l.options)));
            let queue =
                state.queue.iter().map(|w| (w.lease_id, (w.ttl_ms, &w.metadata, w.mode, &*w.options)));
            for (id, entry @ (.., options)) in holders.chain(queue) {
                check_entry(id, entry, None)?;
                runs += usize::from(options.period_ms > 0);
            }
            let delay_ms = state.lock_delay.as_ref().map_or(1, |lock_delay| lock_delay.delay_ms);
            require((1..=LOCK_DELAY_MS_MAX).contains(&delay_ms), 6, || {
                format!("{name} has a lock delay of {delay_ms} ms")
            })?;
        }
        let revocations = self.all_leases().filter_map(|lease| lease.revocation.as_ref());
        let of_lock_delays = self.all_lock_delays().filter_map(|delay| delay.revocation.as_ref());
        for reason in revocations.chain(of_lock_delays).map(|revocation| &revocation.reason) {
            let fits = reason.len() <= REASON_BYTES_MAX && !reason.chars().any(char::is_control);
            require(fits, 6, || format!("a reason of {} bytes: {reason:?}", reason.len()))?;
        }
        require(self.usage.runs == runs, 6, || format!("{runs} runs, counted as {}", self.usage.runs))?;
        memory += runs as u64 * RUN_MEMORY;
        let counted = self.usage.memory;
        require(counted == memory, 6, || format!("{memory} bytes of memory, counted as {counted}"))
    }

    /// Checks invariant 7.
    fn check_order(&self) -> Result<(), Violation> {
        for (name, state) in self.names.iter() {
            let granted = state.holders.iter().map(|lease| lease.granted_at_index);
            let delayed = state.lock_delay.iter().map(|lock_delay| lock_delay.started_at_index);
            for index in granted.chain(delayed) {
                require(index <= self.applied, 7, || {
                    format!("{name} changed at {index}, but the last applied index is {}", self.applied)
                })?;
            }
            let mut last = 0;
            for waiter in state.queue.iter() {
                let index = waiter.queued_at_index;
                require((last..=self.applied).contains(&index), 7, || {
                    format!(
                        "{} queued at {index}, behind a waiter that queued at {last}; the last applied index is {}",
                        waiter.lease_id, self.applied
                    )
                })?;
                last = index;
            }
        }
        Ok(())
    }

    /// Checks invariant 8.
    fn check_modes(&self) -> Result<(), Violation> {
        for (name, state) in self.names.iter() {
            let count = state.holders.len();
            let has_delay = state.lock_delay.is_some();
            require(!state.is_unused() && (count == 0 || !has_delay), 8, || {
                format!("{name} has {count} holders, and {} lock delay", if has_delay { "a" } else { "no" })
            })?;
            for lease in state.holders.iter() {
                let other = state.holders.iter().find(|other| other.token != lease.token);
                let is_compatible = other.is_none_or(|other| lease.mode.is_compatible(other.mode, count - 1));
                require(is_compatible, 8, || {
                    format!("{name} has {count} holders, one of them is {}", lease.mode)
                })?;
            }
        }
        Ok(())
    }
}
