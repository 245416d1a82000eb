//! Jobs that run once per period, however many agents try.
//!
//! Such a run is a lease whose acquire names a period. The lease keeps other agents out while the job runs. When it
//! ends, the table remembers the run, and refuses each acquire that comes too early for the next one.
//!
//! # Only the leader's wall clock decides
//!
//! Each log entry contains it, so all replicas agree, and a change of leader changes nothing. The next run can start
//! after 90 % of the period. With 100 %, an agent whose clock is slightly ahead would skip its turn.
//!
//! So a wrong wall clock does no harm if it is wrong by less than a tenth of the period. Otherwise the harm is bounded:
//!
//! - If the clock jumps forward, each job may run once too early.
//! - If it jumps back, the last run seems to lie in the future. Then it counts as if it started at the next
//!   acquire. So each job is skipped for one period at most.
//!
//! # Runs that fail
//!
//! A run succeeds if its holder releases the lease with exit code 0. Otherwise it has failed, also if its holder died.
//! An acquire with `retry_failed` may repeat a failed run in the same period. That doesn't start a new period, or the
//! regular run after it would come too early. A cancelled lease was never used, so it is no run.
//!
//! # Memory
//!
//! A run counts [`RUN_MEMORY`] from its acquire on, so its end never needs more. The table forgets a run after
//! [`RUN_PERIODS_KEPT`] periods.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    FinalState, LeaseRecord, LeaseTable, Owner, RunInfo, apply::ApplyContext, name_report::time_of,
    queue::Ticket,
};
use crate::types::{
    Name, Token,
    limits::{AGENT_NAME_BYTES_MAX, NAME_BYTES_MAX, RUN_PERIODS_KEPT},
};

/// The bytes that a run counts: more than it takes, also with the longest names.
pub(super) const RUN_MEMORY: u64 = 1_024 + (NAME_BYTES_MAX + AGENT_NAME_BYTES_MAX) as u64;

/// A run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(super) owner: Owner,
    pub(super) token: Token,
    pub(super) period_ms: u64,
    /// The start of this run, or of the failed run in the same period that it repeats.
    pub(super) period_start_unix_ms: u64,
    pub(super) started_unix_ms: u64,
    /// `None` while it runs.
    pub(super) duration_ms: Option<u64>,
    /// `None` while it runs, and if its holder reported none, for example because it died.
    pub(super) exit_code: Option<i32>,
}

impl Run {
    /// When the next run can start, with this period.
    fn next_unix_ms(&self, period_ms: u64) -> u64 {
        self.period_start_unix_ms.saturating_add(period_ms - period_ms / 10)
    }

    fn info(&self) -> RunInfo {
        RunInfo {
            agent: self.owner.agent.clone(),
            node: self.owner.node,
            token: self.token,
            started: time_of(self.started_unix_ms),
            duration: self.duration_ms.map(Duration::from_millis),
            exit_code: self.exit_code,
            period: Duration::from_millis(self.period_ms),
            next: time_of(self.next_unix_ms(self.period_ms)),
        }
    }
}

impl LeaseTable {
    /// The present run of a job, or else its last one.
    pub(crate) fn last_run(&self, name: &Name) -> Option<RunInfo> {
        self.latest_run(name).map(|run| run.info())
    }

    fn latest_run(&self, name: &Name) -> Option<Run> {
        let lease = self.holder(name).map(|view| view.lease).filter(|lease| lease.options.period_ms > 0);
        lease.map(|lease| self.run_of(name, lease)).or_else(|| self.runs.get(name).cloned())
    }

    /// The run of a lease that has not ended.
    fn run_of(&self, name: &Name, lease: &LeaseRecord) -> Run {
        let (period_ms, started_unix_ms) = (lease.options.period_ms, lease.granted_at_unix_ms);
        // Only a repeated run starts before the next period.
        let repeated = self.runs.get(name).filter(|last| started_unix_ms < last.next_unix_ms(period_ms));
        Run {
            owner: lease.owner.as_ref().clone(),
            token: lease.token,
            period_ms,
            period_start_unix_ms: repeated.map_or(started_unix_ms, |last| last.period_start_unix_ms),
            started_unix_ms,
            duration_ms: None,
            exit_code: None,
        }
    }

    /// The run because of which another one can't start now, with the time at which one with this period can.
    pub(super) fn run_in_the_way(
        &self,
        now_unix_ms: u64,
        name: &Name,
        period_ms: u64,
        retry_failed: bool,
    ) -> Option<RunInfo> {
        let last = if period_ms > 0 { self.latest_run(name) } else { None }?;
        let is_due = now_unix_ms >= last.next_unix_ms(period_ms);
        let can_run = is_due || retry_failed && last.exit_code != Some(0);
        (!can_run).then(|| RunInfo { next: time_of(last.next_unix_ms(period_ms)), ..last.info() })
    }

    /// Forgets old runs, and corrects those that lie in the future, because a wall clock was wrong.
    pub(super) fn update_runs(&mut self, now_unix_ms: u64) {
        let count = self.runs.len();
        self.runs.retain(|_, run| {
            run.period_start_unix_ms = run.period_start_unix_ms.min(now_unix_ms);
            now_unix_ms - run.period_start_unix_ms < run.period_ms.saturating_mul(RUN_PERIODS_KEPT)
        });
        (self.runs.len()..count).for_each(|_| self.usage.remove_run());
    }

    /// Remembers a run whose lease has just ended.
    ///
    /// The waiters that can't run now leave the queue. Their next acquire gets the reason.
    pub(super) fn end_run(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        lease: &LeaseRecord,
        exit_code: Option<i32>,
    ) {
        let now = ctx.wall_unix_ms;
        let duration_ms = Some(now.saturating_sub(lease.granted_at_unix_ms));
        let run = Run { duration_ms, exit_code, ..self.run_of(name, lease) };
        if self.runs.insert(name.clone(), run).is_some() {
            self.usage.remove_run();
        }
        let Some(state) = self.names.get(name) else { return };
        let can_not_run = |(ticket, waiter): (Ticket, &super::Waiter)| {
            self.run_in_the_way(now, name, waiter.options.period_ms, waiter.options.retry_failed)
                .map(|_| ticket)
        };
        let removed: Vec<Ticket> = state.queue.tickets().filter_map(can_not_run).collect();
        for ticket in removed {
            self.remove_waiter(ctx, name, ticket, FinalState::Refused);
        }
    }
}
