//! Jobs that run once per period.

use std::time::Duration;

use chrono::{DateTime, Utc};

use super::{super::*, ModelLease, ReferenceModel};

/// A run of a job that runs once per period.
#[derive(Debug, Clone)]
pub(super) struct ModelRun {
    pub(super) name: Name,
    pub(super) owner: Owner,
    pub(super) token: Token,
    pub(super) period_ms: u64,
    pub(super) period_start: u64,
    pub(super) start: u64,
    pub(super) duration: Option<u64>,
    pub(super) exit_code: Option<i32>,
}

/// When the next run can start.
fn next_run(period_start: u64, period_ms: u64) -> u64 {
    period_start.saturating_add((period_ms * 9).div_ceil(10))
}

pub(super) fn time(unix_ms: u64) -> DateTime<Utc> {
    i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default()
}

impl ReferenceModel {
    /// The runs, and the leases and waiters that will become one.
    pub(super) fn run_count(&self) -> usize {
        self.runs.len() + self.leases.iter().filter(|lease| lease.period_ms > 0).count()
    }

    /// The run of a lease that has not ended.
    pub(super) fn run_of(&self, lease: &ModelLease) -> ModelRun {
        let (name, start, period_ms) = (lease.name.clone(), lease.since, lease.period_ms);
        let last = self.runs.iter().find(|run| run.name == name);
        // A run before the next period repeats a failed one.
        let period_start =
            last.map(|last| last.period_start).filter(|last| start < next_run(*last, period_ms));
        let (owner, token) = (lease.owner.clone(), lease.token.unwrap());
        let period_start = period_start.unwrap_or(start);
        ModelRun { name, owner, token, period_ms, period_start, start, duration: None, exit_code: None }
    }

    /// The present run of a job, or its last one.
    fn latest_run(&self, name: &Name) -> Option<ModelRun> {
        let holder = self.holders(name).into_iter().next().filter(|lease| lease.period_ms > 0);
        holder.map(|lease| self.run_of(lease)).or_else(|| self.runs.iter().find(|r| r.name == *name).cloned())
    }

    /// The last run, with the time at which one with this period can start.
    pub(super) fn run_in_the_way(&self, name: &Name, period_ms: u64) -> Option<RunInfo> {
        let next = time(next_run(self.latest_run(name)?.period_start, period_ms));
        Some(RunInfo { next, ..self.last_run(name)? })
    }

    pub(in crate::state_machine) fn last_run(&self, name: &Name) -> Option<RunInfo> {
        let run = self.latest_run(name)?;
        Some(RunInfo {
            agent: run.owner.agent,
            node: run.owner.node,
            token: run.token,
            started: time(run.start),
            duration: run.duration.map(Duration::from_millis),
            exit_code: run.exit_code,
            period: Duration::from_millis(run.period_ms),
            next: time(next_run(run.period_start, run.period_ms)),
        })
    }

    pub(super) fn can_run(&self, name: &Name, period_ms: u64, retry_failed: bool, wall: u64) -> bool {
        let Some(last) = self.latest_run(name).filter(|_| period_ms > 0) else { return true };
        next_run(last.period_start, period_ms) <= wall || (retry_failed && last.exit_code != Some(0))
    }
}
