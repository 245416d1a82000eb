//! [`Failures`]: which shards fail in the program of this worker, and when it tries them again. Pure: time is a parameter.
//!
//! After its first two failures in a row, the worker takes a shard again by itself. After the third, it *reports* the shard, so that
//! another worker gets it. When a pause has passed, it withdraws the report, and the assignment may bring the shard back. Each
//! failure doubles the pause.
//!
//! A shard that is revoked, or whose work is stuck, is reported at once.
//!
//! A program may also end each shard after a batch, and must then get it again after a second. So an end without a clear error counts
//! as a failure only if another worker is there to take the shard, and seems to do better.
//!
//! A worker whose whole share has gone to others in this way is *failing*. It takes only one shard after each pause, its *trial*,
//! because each attempt interrupts a worker at which the shard works. When a trial lasts, it withdraws all reports.

use std::{collections::BTreeMap, time::Duration};

use super::status::FailureReport;
use crate::types::{Moment, Token};

/// The pause before a shard is acquired again that ended without a recall. A program that fails at once would fill the log.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// The failure in a row with which a shard is reported.
const REPORTED_FROM: u32 = 3;
/// The longest pause of a shard that no other worker has.
const UNSERVED_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The longest pause of a shard that another worker has.
const SERVED_PAUSE_MAX: Duration = Duration::from_secs(5 * 60);
/// The longest wait of a worker before it takes a shard that has failed at several others.
const SUBSTITUTE_PAUSE_MAX: Duration = Duration::from_secs(8);
/// A shard that fails after so long has worked, and begins a new row. It is longer than the usual timeouts of connections.
const WORKED_AFTER: Duration = Duration::from_secs(3 * 60);
/// A trial has succeeded when it has lasted this much longer than twice the last attempt.
const TRIAL_MARGIN: Duration = Duration::from_secs(2);

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Failures {
    report: FailureReport,
    rows: BTreeMap<u32, Row>,
    /// The last lease on each shard, if the program has ended it without a recall and without a clear error.
    released: BTreeMap<u32, Token>,
    /// When the program got the trial.
    trial_began: Option<Moment>,
}

/// The failures of one shard in a row.
#[derive(Clone, Copy)]
struct Row {
    count: u32,
    /// The end and the length of the last attempt.
    ended: Moment,
    lasted: Duration,
}

/// How the program's work on a shard has ended.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    /// The shard was recalled or lost, or the program never got it.
    Interrupted,
    /// The program has released the lease with this token.
    Released(Token),
    /// The program has dropped it, which may mean an error.
    Dropped(Token),
    /// The program has released it with an error, or has panicked.
    Failed,
    /// An operator or `hold_at_most` has taken it away. The cluster may keep the lease until this time.
    Stuck(Moment),
}

/// What a worker needs to know of the others.
pub(super) trait Surroundings {
    /// Whether another worker holds the shard.
    fn is_served(&self, shard: u32) -> bool;
    /// How many other workers report the shard, without the failing ones.
    fn failures_of_others(&self, shard: u32) -> usize;
    /// Whether there is another worker that isn't failing, and all workers read reports.
    fn has_substitute(&self) -> bool;
    /// Whether this worker has a shard with a smaller token than this.
    fn keeps_a_shard_since(&self, token: Token) -> bool;
    /// Whether another worker has one.
    fn others_keep_a_shard_since(&self, token: Token) -> bool;
    /// Whether there are more workers than shards.
    fn has_spare_worker(&self) -> bool;
}

/// The pause after this number of failures in a row.
fn doubled_pause(count: u32) -> Duration {
    FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(count.saturating_sub(1)))
}

/// How long a worker waits before it acquires a shard that this many others report. Otherwise a shard that fails everywhere would
/// race through a large group.
pub(super) fn substitute_pause(reports: usize) -> Duration {
    if reports < 2 { Duration::ZERO } else { doubled_pause(reports as u32 - 1).min(SUBSTITUTE_PAUSE_MAX) }
}

impl Row {
    fn pause_left(&self, is_served: bool, now: Moment) -> Duration {
        let pause = doubled_pause(self.count);
        // A slow failure must not keep a shard from its substitute for most of the time. Without one, it counts as a pause itself.
        let pause = if is_served {
            pause.max(4 * self.lasted).min(SERVED_PAUSE_MAX)
        } else {
            pause.min(UNSERVED_PAUSE_MAX).saturating_sub(self.lasted).max(doubled_pause(REPORTED_FROM))
        };
        pause.saturating_sub(now.since(self.ended))
    }
}

impl Failures {
    pub(super) fn report(&self) -> &FailureReport {
        &self.report
    }

    /// Whether the worker may acquire the shard. The view may not have its latest report yet.
    pub(super) fn accepts(&self, shard: u32) -> bool {
        self.report.trial == Some(shard) || !self.report.failed.contains(&shard)
    }

    pub(super) fn handle_start(&mut self, shard: u32, now: Moment) {
        if self.report.trial == Some(shard) {
            self.trial_began = Some(now);
        }
    }

    /// Returns the pause before the worker may acquire the shard again, unless it is reported.
    pub(super) fn handle_end(
        &mut self,
        shard: u32,
        outcome: Outcome,
        lasted: Duration,
        others: &impl Surroundings,
        now: Moment,
    ) -> Duration {
        let is_trial = self.report.trial == Some(shard);
        self.trial_began.take_if(|_| is_trial);
        let has_failed = match outcome {
            Outcome::Interrupted => false,
            Outcome::Failed => true,
            Outcome::Stuck(_) => others.has_substitute(),
            Outcome::Released(token) | Outcome::Dropped(token) => {
                let last = self.released.insert(shard, token).filter(|_| others.has_substitute());
                last.is_some_and(|last| {
                    let others_keep = others.others_keep_a_shard_since(last);
                    // If only this worker keeps no shard, it catches an error that the others don't have.
                    let ends_all = others_keep && !others.keeps_a_shard_since(last);
                    // A substitute that drops the shard, too, goes on with it. So it always has a worker.
                    let is_suspect = matches!(outcome, Outcome::Dropped(_))
                        && (others_keep || others.has_spare_worker())
                        && others.failures_of_others(shard) == 0;
                    ends_all || is_suspect
                })
            }
        };
        if !has_failed || lasted >= WORKED_AFTER {
            if matches!(outcome, Outcome::Released(_) | Outcome::Dropped(_)) || lasted >= WORKED_AFTER {
                self.rows.remove(&shard);
                if is_trial {
                    self.report = FailureReport::default();
                }
            }
            if !has_failed {
                return FIRST_PAUSE;
            }
        }
        // The pauses go on growing from trial to trial, and from worker to worker.
        let before = if is_trial { self.latest() } else { self.rows.get(&shard) };
        let reports = others.failures_of_others(shard) as u32;
        let least = if reports > 0 { REPORTED_FROM + reports - 1 } else { 1 };
        let count = before.map_or(1, |row| row.count.saturating_add(1)).max(least);

        // Work sticks after any time, so a row of three would never come. The report must last until another worker can get the name.
        let row = match outcome {
            Outcome::Stuck(expiry) => {
                Row { count: count.max(REPORTED_FROM), ended: expiry.max(now), lasted: Duration::ZERO }
            }
            _ => Row { count, ended: now, lasted },
        };
        self.rows.insert(shard, row);
        self.report.trial.take_if(|_| is_trial);
        if row.count < REPORTED_FROM {
            return doubled_pause(row.count);
        }
        self.report.failed.insert(shard);
        Duration::ZERO
    }

    /// Updates the report. Returns when to call it again, unless the group changes before. `is_idle`: the worker is assigned no shard.
    pub(super) fn poll(
        &mut self,
        is_idle: bool,
        others: &impl Surroundings,
        now: Moment,
    ) -> Option<Duration> {
        let fails_only_here = |shard: &u32| others.failures_of_others(*shard) == 0;
        if self.report.is_failing
            && !(others.has_substitute() && self.report.failed.iter().any(fails_only_here))
        {
            (self.report.is_failing, self.report.trial, self.trial_began) = (false, None, None);
        }
        if !self.report.is_failing {
            let rows = &self.rows;
            let left = |shard: &u32| {
                rows.get(shard).map_or(Duration::ZERO, |row| row.pause_left(others.is_served(*shard), now))
            };
            let works_elsewhere = |shard: &u32| others.is_served(*shard) && fails_only_here(shard);
            // By the end of its first pause, a shard that fails everywhere has failed at its substitute, too.
            let until_verdict = |shard: &u32| {
                rows.get(shard).map_or(Duration::ZERO, |row| {
                    let first_pause = doubled_pause(REPORTED_FROM) + row.lasted;
                    first_pause.saturating_sub(now.since(row.ended)).min(left(shard))
                })
            };
            let suspects = self.report.failed.iter().filter(|shard| is_idle && works_elsewhere(shard));
            let verdict_in = suspects.map(until_verdict).min().filter(|_| others.has_substitute());
            if verdict_in != Some(Duration::ZERO) {
                self.report.failed.retain(|shard| !left(shard).is_zero());
                return self.report.failed.iter().map(left).chain(verdict_in).min();
            }
            self.report.is_failing = true;
        }
        self.poll_trial(fails_only_here, now)
    }

    fn poll_trial(&mut self, is_suitable: impl Fn(&u32) -> bool, now: Moment) -> Option<Duration> {
        let latest = *self.latest()?;
        let left = match (self.report.trial, self.trial_began) {
            (None, _) => latest.pause_left(true, now),
            (Some(_), None) => return None,
            (Some(_), Some(began)) => (2 * latest.lasted + TRIAL_MARGIN).saturating_sub(now.since(began)),
        };
        if !left.is_zero() {
            return Some(left);
        }
        if self.trial_began.take().is_some() {
            self.report = FailureReport::default();
        } else {
            let ended = |shard: &u32| self.rows.get(shard).map(|row| row.ended);
            self.report.trial = self.report.failed.iter().copied().filter(is_suitable).min_by_key(ended);
        }
        None
    }

    /// The last failure of any shard.
    fn latest(&self) -> Option<&Row> {
        self.rows.values().max_by_key(|row| row.ended)
    }
}

#[cfg(test)]
#[path = "tests/failures.rs"]
mod tests;
