//! Jobs with ticks.

use std::time::Duration;

use chrono::{DateTime, Utc};

use super::{super::*, ModelLease, ReferenceModel};

/// A run of a job.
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
    pub(super) tick: Option<u64>,
    /// If its lease has expired: that id, and then each id whose acquire has named the one before it.
    pub(super) attempts: Vec<LeaseId>,
}

/// The earliest tick after this run.
fn next_run(run: &ModelRun, period_ms: u64) -> u64 {
    let next_period = run.period_start.saturating_add((period_ms * 9).div_ceil(10));
    next_period.max(run.tick.map_or(0, |tick| tick.saturating_add(period_ms / 2)))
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
        let (mut period_start, mut tick) = (lease.tick.unwrap_or(start), lease.tick);
        match (last, lease.tick) {
            // A run before the next period repeats a failed one.
            (Some(last), _) if period_start < next_run(last, period_ms) => {
                (period_start, tick) = (last.period_start, last.tick);
            }
            (Some(last), Some(tick)) if last.period_ms == period_ms => {
                let (since_start, since_tick) = (tick - last.period_start, tick - last.tick.unwrap_or(0));
                let is_late = (period_ms..period_ms + period_ms / 2).contains(&since_start);
                if is_late && since_tick.abs_diff(period_ms) > period_ms / 50 {
                    period_start = last.period_start + period_ms;
                }
            }
            _ => {}
        }
        let (owner, token) = (lease.owner.clone(), lease.token.unwrap());
        ModelRun {
            name,
            owner,
            token,
            period_ms,
            period_start,
            start,
            duration: None,
            exit_code: None,
            tick,
            attempts: vec![],
        }
    }

    /// Corrects runs that lie in the future, and forgets old ones.
    pub(super) fn update_runs(&mut self, wall: u64, asked: &Name) {
        for run in &mut self.runs {
            run.period_start = run.period_start.min(wall);
            run.tick = run.tick.map(|tick| tick.min(wall)).filter(|tick| *tick > 0);
        }
        self.runs.retain(|run| {
            let ended_recently =
                wall.abs_diff(run.start.saturating_add(run.duration.unwrap())) < run.period_ms * 10;
            wall - run.period_start < run.period_ms * 10
                || run.tick.is_some() && (ended_recently || run.name == *asked)
        });
    }

    /// The present run of a job, or its last one.
    fn latest_run(&self, name: &Name) -> Option<ModelRun> {
        let holder = self.holders(name).into_iter().next().filter(|lease| lease.period_ms > 0);
        holder.map(|lease| self.run_of(lease)).or_else(|| self.runs.iter().find(|r| r.name == *name).cloned())
    }

    /// The last run, with the time at which one with this period can start.
    pub(super) fn run_in_the_way(&self, name: &Name, period_ms: u64) -> Option<RunInfo> {
        let next = time(next_run(&self.latest_run(name)?, period_ms));
        Some(RunInfo { next, ..self.last_run(name)? })
    }

    pub(in crate::state_machine) fn last_run(&self, name: &Name) -> Option<RunInfo> {
        let run = self.latest_run(name)?;
        let next = time(next_run(&run, run.period_ms));
        Some(RunInfo {
            agent: run.owner.agent,
            node: run.owner.node,
            token: run.token,
            started: time(run.start),
            duration: run.duration.map(Duration::from_millis),
            exit_code: run.exit_code,
            period: Duration::from_millis(run.period_ms),
            slot: None,
            next,
        })
    }

    pub(super) fn note_attempt(&mut self, a: &Acquire) {
        for run in self.runs.iter_mut().filter(|run| run.name == a.name && run.owner.agent == a.owner.agent) {
            if a.unused_lease_id.is_some_and(|unused| run.attempts.ends_with(&[unused])) {
                run.attempts.push(a.lease_id);
            }
        }
    }

    pub(super) fn can_run(
        &self,
        name: &Name,
        id: LeaseId,
        period_ms: u64,
        retry_failed: bool,
        tick: u64,
    ) -> bool {
        let Some(last) = self.latest_run(name).filter(|_| period_ms > 0) else { return true };
        next_run(&last, period_ms) <= tick
            || (retry_failed && last.exit_code != Some(0))
            || last.attempts.ends_with(&[id])
    }
}
