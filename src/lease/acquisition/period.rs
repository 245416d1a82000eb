//! What an acquire does differently for a job that runs once per period. Pure: the times are parameters.
//!
//! # Why a run counts for its own tick
//!
//! A *tick* is the moment at which a host's scheduler wanted to run the job. The request says how long ago that was, and the leader
//! subtracts this lateness from its own clock (`src/state_machine/runs.rs`). `src/lease/attempts.rs` adds the time that has passed
//! to each copy of the request. But nobody adds the time that a copy spends on its way.
//!
//! For example, a job runs every minute. Agent a asks for the tick of 12:00, and its request lies in a socket for 55 s. The leader
//! takes it for a tick at 12:00:55. If a ran the job on that grant, agent b would be told at 12:01 that the job has already run.
//!
//! The delay of a request is at most the time until its answer. So an acquisition uses an answer only if it came within the
//! [`TickTolerance`]. Otherwise it cancels the lease id, which then counts as no run, and asks again with the present lateness.

use std::time::Duration;

use crate::{state_machine::Outcome, types::floor_ms};

/// The tolerance for short periods.
const TOLERANCE_MIN: Duration = Duration::from_millis(100);

/// The options of a job that runs once per period.
pub(in crate::lease) struct JobOptions {
    /// 0 for an ordinary lease.
    pub(in crate::lease) period_ms: u64,
    pub(in crate::lease) retry_failed: bool,
    pub(in crate::lease) accepts_repeats: bool,
    /// How long before the start of the acquisition the job's tick was.
    pub(in crate::lease) late_by: Duration,
}

impl JobOptions {
    pub(super) fn has_period(&self) -> bool {
        self.period_ms > 0
    }

    /// The lateness for a request that is sent `elapsed` after the start of the acquisition.
    pub(super) fn late_ms(&self, elapsed: Duration) -> u64 {
        if self.has_period() { floor_ms(self.late_by.saturating_add(elapsed)) } else { 0 }
    }

    /// The tolerance for the first attempt. `None` for an ordinary lease, whose answer may take any time.
    pub(super) fn tick_tolerance(&self) -> Option<TickTolerance> {
        // Well within the tenth of a period by which a tick may be off.
        let tolerance = Duration::from_millis(self.period_ms / 20).max(TOLERANCE_MIN);
        self.has_period().then_some(TickTolerance(tolerance))
    }
}

/// The longest time for an answer that counts for the job's tick.
pub(super) struct TickTolerance(Duration);

impl TickTolerance {
    /// Whether an outcome that came `answer_time` after its request may be for a later tick. Each such outcome doubles the
    /// tolerance, because a cluster that is always this slow must run the job, too.
    pub(super) fn rejects(&mut self, outcome: &Outcome, answer_time: Duration) -> bool {
        let depends_on_tick =
            matches!(outcome, Outcome::Granted { .. } | Outcome::Queued { .. } | Outcome::AlreadyRan(_));
        let is_rejected = depends_on_tick && answer_time > self.0;
        if is_rejected {
            self.0 = self.0.saturating_mul(2);
        }
        is_rejected
    }
}
