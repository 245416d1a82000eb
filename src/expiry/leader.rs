//! The leader's deadlines: when the leader expires a lease.
//!
//! [`LeaderExpiry`] has a deadline for each lease, each waiter and each lock delay. A renewal moves the
//! deadline. When it has passed, [`take_expired`](LeaderExpiry::take_expired) returns the lease id, and
//! `src/agent/lessor/timer.rs` proposes `Expire`. `src/state_machine/expire.rs` applies that entry, and
//! `src/state_machine/queue.rs` decides which waiter gets the name next.
//!
//! # Why a name never has two holders
//!
//! If a holder loses every connection, no message can tell it to stop. It stops by its own clock
//! ([`HolderExpiry`](crate::expiry::holder::HolderExpiry)). Before the leader gives the name to another
//! agent, it has to wait until the holder has certainly stopped. But the two clocks show different times, and
//! one can be slightly faster than the other.
//!
//! ```text
//! holder's clock   sends a renewal ───────────────────── stops after ttl × (1 − drift)
//! leader's clock        receives it ──────────────────────────── expires the lease after ttl × (1 + drift)
//! ```
//!
//! - The leader starts to count later than the holder, because a message arrives after it was sent.
//! - The leader counts longer than the holder, even if the holder's clock is as slow and the leader's clock
//!   as fast as `drift` allows.
//!
//! So the holder always stops first. This holds only if the leader never expires a lease too early. That is
//! why this file follows these rules:
//!
//! - **A deadline only moves to a later time.** In case of doubt (the leader was stalled, its clock went
//!   back, its leadership is uncertain, a number is rounded), the later time counts. The exception is
//!   [`expire_now`](LeaderExpiry::expire_now), for a holder whose process has certainly ended.
//! - **A lease that is being expired can't be renewed.** This starts when
//!   [`take_expired`](LeaderExpiry::take_expired) returns the lease, and lasts even if the proposal fails,
//!   because an entry with an unknown result may still be committed.
//! - **`Expire` belongs to one grant.** It names the token of that grant, and the lease table ignores it if the
//!   lease id has another token by now. Reporting the same grant again changes nothing. Otherwise a retried
//!   request could make a lease renewable that is being expired.
//! - **A new leader starts every deadline again**, because it doesn't know the last renewals. It enters them step by
//!   step (`leader/inheritance.rs`).
//!
//! # Why a grant gives a waiter no new time
//!
//! A waiter that gets the name keeps its deadline. Otherwise a waiter that has died just before its turn would block the name
//! for a whole ttl more. This is safe, because no holder counts from its grant. A holder counts from before it sent its request
//! or a renewal (`src/lease/acquisition/grant.rs`), and the waiter's deadline counts from after the arrival of each of these.
//!
//! # How long a dead holder can block a name
//!
//! With one leader, a lease or waiter expires `ttl × (1 + drift)` after its last renewal. The time in which
//! the leader was stalled or uncertain comes on top, and at most [`STALL_TOLERANCE`] for a late timer. Each
//! new leader starts again. So the name is free when one leader has stayed for `ttl × (1 + drift)` (rule L6).
//!
//! Only the time *after* the renewal comes on top. When an outage ends, grants and renewals reach this code before the timer
//! has noticed the end. So each of them first extends the existing deadlines by the outage so far, and the timer adds the rest.
//! The existing deadlines get the whole outage, and the new one gets the part that follows it.
//!
//! # Rejected alternatives
//!
//! - *Deadlines in the replicated lease table*: each renewal would cost a log entry and an fsync.
//! - *The end of a lock delay in that table*: it would be a time in replicated state. Instead, the leader treats the closed
//!   name like a lease with a deadline.
//! - *Changing every deadline after a stall*: this would be 100,000 changes at the moment when the leader is
//!   late anyway. Instead, deadlines are stored without a common `offset`, and a larger offset moves all of
//!   them at once.
//! - *Following a clock that goes back*: two tasks can read the clock and call this code in the opposite
//!   order, which looks the same. Time that is counted twice makes deadlines too early. So the latest reading
//!   counts. If the clock really went back, leases expire late, and [`TimerStatus::ClockWentBack`] tells the
//!   leader to transfer its leadership.

mod inheritance;

use std::{mem, time::Duration};

use self::inheritance::{Inheritance, STEP_PAUSE};
use crate::{
    runtime::injected_bug::injected,
    state_machine::ExpiryCause,
    types::{
        Drift, LeaseId, Moment, Token, ceil_ms,
        generational_map::GenerationalMap,
        limits::{EXPIRE_RETRY_PAUSE, STALL_TICK, STALL_TOLERANCE, TTL_MAX},
    },
};

/// Whether the leader's timer woke up on time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimerStatus {
    OnTime,
    /// The leader was stalled for this time. Every deadline was extended by it.
    Stalled(Duration),
    /// The clock is behind an earlier reading by this time. Nothing expires until it has caught up.
    ClockWentBack(Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeadlineState {
    Renewable,
    /// Revoked, or in a lock delay, or its expiry failed and will be proposed again.
    NotRenewable,
    /// Its expiry is being proposed, so `by_time` doesn't contain it.
    Expiring,
}

/// The deadline of one lease id. It takes 24 bytes; an `Option<Token>` alone would take 16.
#[derive(Debug, Clone, Copy)]
struct Deadline {
    /// In nanoseconds, without the offset.
    at: u64,
    /// 0 for a waiter.
    token: u64,
    /// `ttl × (1 + drift)` in milliseconds, rounded up.
    span_ms: u32,
    has_token: bool,
    is_renewed: bool,
    process_has_ended: bool,
    state: DeadlineState,
}

// `ttl × (1 + drift)` fits into 32 bits, because the drift is below 1.
const _: () = assert!(TTL_MAX.as_millis() * 2 < u32::MAX as u128);

impl Deadline {
    fn new(at: u64, token: Option<Token>, span_ms: u32) -> Self {
        Self {
            at,
            span_ms,
            token: token.map_or(0, Token::get),
            has_token: token.is_some(),
            is_renewed: false,
            process_has_ended: false,
            state: DeadlineState::Renewable,
        }
    }

    fn token(&self) -> Option<Token> {
        self.has_token.then(|| Token::new(self.token))
    }

    fn span(&self) -> Duration {
        Duration::from_millis(self.span_ms.into())
    }
}

/// A deadline and its lease id, ordered by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct DeadlineKey {
    at: u64,
    id: LeaseId,
}

/// The deadlines of a leader for all holders, waiters and lock delays, in one term.
///
/// Each call takes O(log n) and at most one look at the young keys, each deadline about 75 bytes.
/// The leader's timer runs this loop: sleep until
/// [`next_wake`](Self::next_wake), call [`handle_wake`](Self::handle_wake) and [`inherit_next`](Self::inherit_next), then
/// propose to expire what [`take_expired`](Self::take_expired) returns.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct LeaderExpiry {
    term: u64,
    drift: Drift,
    stall_tick: Duration,
    stall_tolerance: Duration,
    deadlines: GenerationalMap<LeaseId, Deadline>,
    /// The same deadlines in the order in which they expire, without those that are being expired.
    by_time: GenerationalMap<DeadlineKey, ()>,
    /// `Some` while the lease table may have lease ids from earlier terms that `deadlines` lacks.
    inheritance: Option<Inheritance>,
    /// Added to every stored deadline, in nanoseconds. It never decreases.
    offset: u64,
    /// The latest reading of the clock so far.
    latest: Moment,
    /// When the timer last woke up, or the last pause ended. `offset` contains all delays before it, so that
    /// a stall and a pause at the same time count once.
    last_wake: Moment,
    paused_since: Option<Moment>,
    /// The part of the present stall or pause that `offset` contains already.
    counted_delay: Duration,
}

impl LeaderExpiry {
    /// The deadlines of a term that begins now, before any of them is inherited.
    fn begin(term: u64, drift: Drift, now: Moment) -> Self {
        injected!(StaleDeadlines => let now = now - Duration::from_secs(2));
        Self {
            term,
            drift,
            stall_tick: STALL_TICK,
            stall_tolerance: STALL_TOLERANCE,
            deadlines: GenerationalMap::default(),
            by_time: GenerationalMap::default(),
            inheritance: Some(Inheritance::since(now)),
            offset: 0,
            latest: now,
            last_wake: now,
            paused_since: None,
            counted_delay: Duration::ZERO,
        }
    }

    /// Replaces [`STALL_TICK`] and [`STALL_TOLERANCE`].
    #[cfg(test)]
    pub(crate) fn with_stall_detection(mut self, tick: Duration, tolerance: Duration) -> Self {
        self.stall_tick = tick;
        self.stall_tolerance = tolerance;
        self
    }

    /// The term of these deadlines. A renewal counts only if the leadership was confirmed in this term, and
    /// `Expire` is proposed only in this term.
    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.deadlines.len()
    }

    /// The deadline of this lease id. While it is being expired, the deadline is in the past.
    pub(crate) fn deadline(&self, id: &LeaseId) -> Option<Moment> {
        self.deadlines.get(id).map(|deadline| self.moment(deadline.at))
    }

    /// The same, unless the lease id was renewed in this term.
    pub(crate) fn first_deadline(&self, id: &LeaseId) -> Option<Moment> {
        let deadline = self.deadlines.get(id)?;
        if deadline.is_renewed { None } else { Some(self.moment(deadline.at)) }
    }

    /// The time until the first lease expires, if it is not renewed. Looks only at the first deadlines, because many waiters
    /// and lock delays can come before that lease.
    #[cfg(feature = "http")]
    pub(crate) fn shortest_remaining(&self, now: Moment) -> Option<Duration> {
        const DEADLINES_MAX: usize = 1_000;
        let first = self.by_time.iter().take(DEADLINES_MAX);
        let mut first = first.filter_map(|(key, ())| self.deadlines.get(&key.id));
        let lease =
            first.find(|deadline| deadline.has_token && deadline.state == DeadlineState::Renewable)?;
        Some(self.moment(lease.at).since(now))
    }

    /// Starts a deadline: after a grant with its token, after joining a queue with `None`.
    ///
    /// A waiter that becomes the holder keeps its deadline. Reporting the same grant again changes nothing.
    pub(crate) fn start(&mut self, id: LeaseId, token: Option<Token>, ttl: Duration, now: Moment) {
        if self.is_idle() {
            // The timer didn't run, because there was nothing to expire. That was no stall.
            self.last_wake = now;
        }

        if let Some(&old) = self.deadlines.get(&id) {
            // Not a newer grant: later grants have larger tokens, and `None < Some(_)`.
            if token <= old.token() {
                return;
            }
            let is_waiter = !old.has_token;
            injected!(GrantRestartsDeadline => let is_waiter = false);
            if is_waiter {
                return self.grant_to_waiter(id, old, token, now);
            }
            self.remove(&id);
        }

        let span_ms = whole_ms(self.drift.lengthen(ttl));
        let from = self.count_delay_until(now);
        let at = self.stored(from, Duration::from_millis(span_ms.into()));
        self.by_time.insert(DeadlineKey { at, id }, ());
        self.deadlines.insert(id, Deadline::new(at, token, span_ms));
    }

    fn grant_to_waiter(&mut self, id: LeaseId, waiter: Deadline, token: Option<Token>, now: Moment) {
        let Deadline { state, process_has_ended, .. } = waiter;
        let mut holder =
            Deadline { state, process_has_ended, ..Deadline::new(waiter.at, token, waiter.span_ms) };
        let mut at = waiter.at;
        injected!(GrantShortensDeadline => at -= nanos(waiter.span() / 2).min(at));

        // The `Expire` that is under way names no token, so it can't end the lease. The timer must propose another one, and is
        // asked for that now: a time in the past would look like a stall.
        if waiter.state == DeadlineState::Expiring {
            let from = self.count_delay_until(now);
            holder.state = DeadlineState::NotRenewable;
            at = at.max(self.stored(from, Duration::ZERO));
        }
        self.reschedule(id, holder, at);
    }

    /// Removes the deadline of a lease, a waiter or a lock delay that has ended in the lease table.
    pub(crate) fn remove(&mut self, id: &LeaseId) {
        if let Some(deadline) = self.deadlines.remove(id) {
            self.by_time.remove(&DeadlineKey { at: deadline.at, id: *id });
        }
    }

    /// Renews a lease or a waiter: its deadline is now at least `ttl × (1 + drift)` after the renewal
    /// arrived. Returns false if it can't be renewed any more; then the answer must not confirm the lease.
    ///
    /// The caller must have confirmed its leadership in the [term](Self::term) of these deadlines for a time
    /// *after* the renewal was sent. `arrived` is the leader's clock when it arrived.
    ///
    /// A renewal can arrive after the deadline. It still counts, unless [`take_expired`](Self::take_expired)
    /// was faster.
    #[must_use]
    pub(crate) fn renew(&mut self, id: &LeaseId, arrived: Moment) -> bool {
        let from = self.count_delay_until(arrived);
        injected!(RenewalAfterExpiry => self.deadlines.get_mut(id).map(|entry| entry.state = DeadlineState::Renewable));
        let Some(&deadline) = self.deadlines.get(id).filter(|entry| entry.state == DeadlineState::Renewable)
        else {
            return false;
        };
        let at = self.stored(from, deadline.span()).max(deadline.at);
        self.reschedule(*id, Deadline { is_renewed: true, ..deadline }, at);
        true
    }

    /// From now on, this lease can't be renewed. It expires at its present deadline.
    pub(crate) fn forbid_renewal(&mut self, id: &LeaseId) {
        let deadline = self.deadlines.get_mut(id);
        if let Some(deadline) = deadline.filter(|deadline| deadline.state == DeadlineState::Renewable) {
            deadline.state = DeadlineState::NotRenewable;
        }
    }

    /// The process that had this lease or waiter has ended. It can't be renewed any more, and its deadline is now.
    /// Ignores lock delays, and what could not be renewed before.
    pub(crate) fn expire_now(&mut self, id: &LeaseId, now: Moment) {
        self.count_delay_until(now);
        let deadline = self.deadlines.get(id).filter(|deadline| deadline.state == DeadlineState::Renewable);
        if let Some(&deadline) = deadline {
            let at = self.stored(now, Duration::ZERO).min(deadline.at);
            self.reschedule(
                *id,
                Deadline { state: DeadlineState::NotRenewable, process_has_ended: true, ..deadline },
                at,
            );
        }
    }

    /// Why this lease id expires, when its deadline has passed.
    pub(crate) fn cause(&self, id: &LeaseId) -> ExpiryCause {
        match self.deadlines.get(id) {
            Some(Deadline { process_has_ended: true, .. }) => ExpiryCause::ProcessEnded,
            _ => ExpiryCause::Silent,
        }
    }

    /// When the timer has to wake up: at the first deadline, for the [next step](Self::inherit_next) of a new leader, and at
    /// least every [`STALL_TICK`] to notice stalls. This can be in the past. `None` if there are no deadlines.
    pub(crate) fn next_wake(&self) -> Option<Moment> {
        if self.is_idle() {
            return None;
        }
        let tick = self.last_wake + if self.inheritance.is_some() { STEP_PAUSE } else { self.stall_tick };
        match self.by_time.first_if(|key| self.moment(key.at) < tick) {
            Some(key) if self.paused_since.is_none() => Some(self.moment(key.at)),
            _ => Some(tick),
        }
    }

    /// Call this after *every* sleep of the timer, before [`take_expired`](Self::take_expired). `requested`
    /// is the moment until which it wanted to sleep.
    ///
    /// If the timer is late by more than the tolerance, the leader itself was stopped (SIGSTOP, a suspended
    /// machine, overload). Renewals may be waiting in its sockets. So every deadline is extended by the
    /// delay.
    pub(crate) fn handle_wake(&mut self, requested: Moment, now: Moment) -> TimerStatus {
        let behind = self.latest_reading(now).since(now);
        // `resume` adds the time after the start of a pause.
        let until = self.paused_since.map_or(now, |since| since.min(now));
        let delay = until.since(requested.max(self.last_wake));
        self.last_wake = now;
        injected!(NoStallCompensation => let delay = Duration::ZERO);
        let counted = if self.is_paused() { Duration::ZERO } else { mem::take(&mut self.counted_delay) };
        if delay > self.stall_tolerance {
            self.extend_all(delay.saturating_sub(counted));
            TimerStatus::Stalled(delay)
        } else if behind > self.stall_tolerance {
            TimerStatus::ClockWentBack(behind)
        } else {
            // A small difference only means that another task read the clock later and called first.
            TimerStatus::OnTime
        }
    }

    /// The leadership is uncertain: openraft says so, or the last answer of a majority is too old. Nothing
    /// expires until [`resume`](Self::resume).
    pub(crate) fn pause(&mut self, now: Moment) {
        let now = self.latest_reading(now);
        if !self.is_paused() {
            (self.paused_since, self.counted_delay) = (Some(now), Duration::ZERO);
        }
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.paused_since.is_some()
    }

    /// The leadership is certain again, in the same term. Extends every deadline by the length of the pause.
    pub(crate) fn resume(&mut self, now: Moment) {
        let until = self.latest_reading(now);
        if let Some(since) = self.paused_since.take() {
            let counted = mem::take(&mut self.counted_delay);
            self.extend_all(until.since(since).saturating_sub(counted));
            self.last_wake = now;
        }
    }

    /// Returns up to `max` lease ids whose deadline has passed, the earliest first, with the tokens that
    /// `Expire` has to name. From now on they can't be renewed.
    pub(crate) fn take_expired(&mut self, now: Moment, max: usize) -> Vec<(LeaseId, Option<Token>)> {
        // Compared with `now` and not with the latest reading: if the clock went back, nothing expires before
        // it has caught up.
        self.latest = self.latest.max(now);
        let mut expired = Vec::new();
        if self.paused_since.is_some() {
            return expired;
        }
        while expired.len() < max
            && let Some(key) = self.by_time.pop_first_if(|key| moment(key.at, self.offset) <= now)
        {
            if let Some(deadline) = self.deadlines.get_mut(&key.id) {
                deadline.state = DeadlineState::Expiring;
                expired.push((key.id, deadline.token()));
            }
        }
        expired
    }

    /// The `Expire` for these lease ids failed, or its result is unknown. They expire again after
    /// [`EXPIRE_RETRY_PAUSE`]. They still can't be renewed, because the entry may be committed later.
    ///
    /// Ignores lease ids that have ended in the meantime, or that wait for their next `Expire` already.
    pub(crate) fn retry_expiry(&mut self, ids: &[LeaseId], now: Moment) {
        let from = self.count_delay_until(now);
        for id in ids {
            let deadline = self.deadlines.get(id);
            let Some(&deadline) = deadline.filter(|deadline| deadline.state == DeadlineState::Expiring)
            else {
                continue;
            };
            let at = self.stored(from, EXPIRE_RETRY_PAUSE).max(deadline.at);
            self.reschedule(*id, Deadline { state: DeadlineState::NotRenewable, ..deadline }, at);
        }
    }

    /// Whether nothing can expire, so that the timer doesn't run.
    fn is_idle(&self) -> bool {
        self.deadlines.is_empty() && self.inheritance.is_none()
    }

    /// Replaces a deadline, and moves it to this time. It has lasted until now, so it will probably stay.
    fn reschedule(&mut self, id: LeaseId, deadline: Deadline, at: u64) {
        self.by_time.remove(&DeadlineKey { at: deadline.at, id });
        self.by_time.promote().insert(DeadlineKey { at, id }, ());
        self.deadlines.insert(id, Deadline { at, ..deadline });
    }

    /// Takes a reading of the clock into account, and returns the latest one so far.
    fn latest_reading(&mut self, now: Moment) -> Moment {
        self.latest = self.latest.max(now);
        self.latest
    }

    /// Extends every deadline by the pause so far, or by the time for which the timer is certainly late. Call this before
    /// a deadline is set. Returns the latest reading of the clock.
    fn count_delay_until(&mut self, now: Moment) -> Moment {
        let latest = self.latest_reading(now);
        let delay = match self.paused_since {
            Some(since) => latest.since(since),
            None => now.since(self.last_wake + self.stall_tick + self.stall_tolerance),
        };
        self.extend_all(delay.saturating_sub(self.counted_delay));
        self.counted_delay = self.counted_delay.max(delay);
        latest
    }

    fn extend_all(&mut self, by: Duration) {
        self.offset = self.offset.saturating_add(nanos(by));
    }

    /// The stored form of a deadline. It saturates at zero, which makes the deadline later.
    fn stored(&self, from: Moment, span: Duration) -> u64 {
        (from + span).as_nanos().saturating_sub(self.offset)
    }

    /// The moment of a stored deadline.
    fn moment(&self, at: u64) -> Moment {
        moment(at, self.offset)
    }
}

fn moment(at: u64, offset: u64) -> Moment {
    Moment::from_nanos(at.saturating_add(offset))
}

fn whole_ms(span: Duration) -> u32 {
    u32::try_from(ceil_ms(span)).unwrap_or(u32::MAX)
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
#[path = "tests/leader_reference_model.rs"]
mod reference_model;
#[cfg(test)]
#[path = "tests/leader.rs"]
mod tests;
#[cfg(test)]
#[path = "tests/leader_view.rs"]
pub(crate) mod view;
