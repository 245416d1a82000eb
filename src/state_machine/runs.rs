//! The runs of jobs, and the rule for ticks.
//!
//! A run is a lease whose acquire names a period. The lease keeps other agents out while the job runs. When it
//! ends, the table remembers the run, and refuses each acquire that comes too early for the next one.
//!
//! If the acquire also names a slot, `slots.rs` decides what is too early. The next two sections are for the other acquires:
//! those in old logs. Never change a result of theirs.
//!
//! # Ticks decide, not the starts of runs
//!
//! A *tick* is the moment at which a host's scheduler wanted to run the job. The run may start much later: after an outage,
//! or behind a long run. If that start counted, the hosts that wait for one tick would run one after the other, and the
//! next tick would come too early. So an acquire says how late it is, as a duration on the host's own clock. Its tick is
//! the leader's wall clock in the log entry, less this duration. All replicas agree on it, a change of leader changes
//! nothing, and the wall clocks of hosts don't matter.
//!
//! A tick is due if both of these hold:
//!
//! - 90 % of the period of the last run have passed. With 100 %, a host whose clock is slightly ahead would skip its turn.
//! - Half a period has passed since the tick of the last run. Hosts that try within less belong to one tick.
//!
//! A period begins with its tick, with one exception for a host that doesn't know that it is late, because its scheduler was:
//! if a tick comes less than half a period after the end of the last period, its period begins at that end. Then the next
//! tick is due at its usual time. A tick that comes one period after the last one shows that the schedule has moved, and
//! begins its period again. No period begins after its tick, so a tick is always due 90 % of the period after the last one.
//!
//! Before [`TICKS_VERSION`], nothing has a tick: a period begins with its run, and the time of each decision counts.
//!
//! # Wrong clocks
//!
//! A leader's wall clock does no harm if it is wrong by less than a tenth of the period. Otherwise the harm is bounded:
//!
//! - If the clock jumps forward, each job may run once too early.
//! - If it jumps back, the last run seems to lie in the future. Then it counts as if it started at the next
//!   acquire. So each job is skipped for one period at most.
//!
//! # Runs that fail
//!
//! A run succeeds if its holder releases the lease with exit code 0. Otherwise it has failed, also if its holder died.
//! An acquire with `retry_failed` may repeat a failed run in the same slot or period. That doesn't start a new period, or the
//! regular run after it would come too early. A cancelled lease was never used, so it is no run.
//!
//! # Grants that nobody saw
//!
//! A waiter may be cut off when its turn comes. Its lease then expires, and looks like the run of a holder that has died
//! during the job. The table can't tell them apart, and must not run a job twice. So it counts a failed run.
//!
//! But the waiter knows that it has never used that lease id. If it asks again and names the id, its new id takes the
//! place of the old one in the record of the run, and may repeat it. The next attempt names that id in turn. All other
//! requests still find a failed run, and the next run that ends replaces the record. So the job runs at most once.
//!
//! Rejected: deleting the record. The run before it is gone, so a host with that older tick would run the job again.
//!
//! # Memory
//!
//! A run counts [`RUN_MEMORY`] from its acquire on, so its end never needs more. The table forgets the run of a tick
//! [`RUN_PERIODS_KEPT`] periods after its end, and that of a slot only when it is full.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    Acquire, FinalState, JOBS_VERSION, LeaseRecord, LeaseTable, Outcome, Owner, RunInfo, SLOTS_VERSION, Slot,
    apply::ApplyContext, name_report::time_of, queue::Ticket, rare_options::RareOptions,
};
use crate::{
    codec::Since,
    types::{
        LeaseId, Name, Token,
        limits::{AGENT_NAME_BYTES_MAX, NAME_BYTES_MAX, RUN_PERIODS_KEPT},
    },
};

/// The format version from which runs have ticks.
pub(super) const TICKS_VERSION: u8 = 4;

/// The format version from which a job can refuse a cluster in memory, and can repeat a grant that it never saw.
pub(super) const EXACT_RUNS_VERSION: u8 = 6;

/// The bytes that a run counts: more than it takes, also with the longest names.
pub(super) const RUN_MEMORY: u64 = 1_024 + (NAME_BYTES_MAX + AGENT_NAME_BYTES_MAX) as u64;

/// A run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(super) owner: Owner,
    pub(super) token: Token,
    pub(super) period_ms: u64,
    /// The start of the period that this run belongs to.
    pub(super) period_start_unix_ms: u64,
    pub(super) started_unix_ms: u64,
    /// `None` while it runs.
    pub(super) duration_ms: Option<u64>,
    /// `None` while it runs, and if its holder reported none, for example because it died.
    pub(super) exit_code: Option<i32>,
    /// The tick of this run, or of the failed run that it repeats. 0 if it has none.
    #[serde(with = "Since::<TICKS_VERSION>")]
    pub(super) tick_unix_ms: u64,
    /// Only if its lease has expired: that lease id, or that of the later attempt which may repeat the run.
    #[serde(with = "Since::<EXACT_RUNS_VERSION>")]
    pub(super) heir: Option<LeaseId>,
    #[serde(with = "Since::<SLOTS_VERSION>")]
    pub(super) slot: Option<Slot>,
    /// Only hides the job from the list (`jobs.rs`).
    #[serde(with = "Since::<JOBS_VERSION>")]
    pub(super) is_retired: bool,
}

impl Run {
    /// The end of its slot, or else of its period.
    pub(super) fn end_of_slot_unix_ms(&self) -> u64 {
        self.slot.map_or(self.period_start_unix_ms.saturating_add(self.period_ms), |slot| slot.end_unix_ms)
    }

    /// The earliest tick that is due after this run, with this period.
    fn next_unix_ms(&self, period_ms: u64) -> u64 {
        let next_period = self.period_start_unix_ms.saturating_add(period_ms - period_ms / 10);
        next_period.max(self.tick_unix_ms.saturating_add(period_ms / 2))
    }

    /// The start of the period of a tick that is due after this run.
    fn later_period_start(&self, tick_unix_ms: u64) -> u64 {
        let end = self.period_start_unix_ms.saturating_add(self.period_ms);
        let is_late = tick_unix_ms.checked_sub(end).is_some_and(|late_ms| late_ms < self.period_ms / 2);
        let is_regular =
            tick_unix_ms.abs_diff(self.tick_unix_ms.saturating_add(self.period_ms)) <= self.period_ms / 50;
        if is_late && !is_regular { end } else { tick_unix_ms }
    }

    /// Whether a request with this lease id and these options may run the same slot or period again.
    pub(super) fn may_be_repeated(&self, lease_id: LeaseId, options: &RareOptions) -> bool {
        options.retry_failed && self.exit_code != Some(0) || self.heir == Some(lease_id)
    }

    pub(super) fn info(&self) -> RunInfo {
        RunInfo {
            agent: self.owner.agent.clone(),
            node: self.owner.node,
            token: self.token,
            started: time_of(self.started_unix_ms),
            duration: self.duration_ms.map(Duration::from_millis),
            exit_code: self.exit_code,
            period: Duration::from_millis(self.slot.map_or(self.period_ms, |slot| slot.length_ms())),
            next: time_of(self.slot.map_or(self.next_unix_ms(self.period_ms), |slot| slot.end_unix_ms)),
            slot: self.slot,
        }
    }
}

impl RareOptions {
    /// The tick, or else this time.
    fn tick_or(&self, unix_ms: u64) -> u64 {
        if self.tick_unix_ms > 0 { self.tick_unix_ms } else { unix_ms }
    }
}

impl LeaseTable {
    /// The present run of a job, or else its last one.
    pub(crate) fn last_run(&self, name: &Name) -> Option<RunInfo> {
        self.latest_run(name).map(|run| run.info())
    }

    pub(super) fn latest_run(&self, name: &Name) -> Option<Run> {
        let lease = self.holder(name).map(|view| view.lease).filter(|lease| lease.options.period_ms > 0);
        lease.map(|lease| self.run_of(name, lease)).or_else(|| self.runs.get(name).cloned())
    }

    /// The latest run, unless a wrong clock has named its slot.
    pub(super) fn run_that_counts(&self, now_unix_ms: u64, name: &Name) -> Option<Run> {
        self.latest_run(name).filter(|run| !run.has_slot_far_ahead(now_unix_ms))
    }

    /// The run of a lease that has not ended.
    fn run_of(&self, name: &Name, lease: &LeaseRecord) -> Run {
        let RareOptions { period_ms, tick_unix_ms, slot, .. } = *lease.options;
        let time = lease.options.tick_or(lease.granted_at_unix_ms);
        let (period_start_unix_ms, tick_unix_ms) = match self.runs.get(name) {
            _ if slot.is_some() => (tick_unix_ms, tick_unix_ms),
            // Only a repeated run is not due.
            Some(last) if time < last.next_unix_ms(period_ms) => {
                (last.period_start_unix_ms, last.tick_unix_ms)
            }
            Some(last) if tick_unix_ms > 0 && last.period_ms == period_ms => {
                (last.later_period_start(tick_unix_ms), tick_unix_ms)
            }
            _ => (time, tick_unix_ms),
        };
        Run {
            owner: lease.owner.as_ref().clone(),
            token: lease.token,
            period_ms,
            period_start_unix_ms,
            started_unix_ms: lease.granted_at_unix_ms,
            duration_ms: None,
            exit_code: None,
            tick_unix_ms,
            heir: None,
            slot,
            is_retired: false,
        }
    }

    /// The tick of an acquire that the leader proposed at this time. 0 if it has none.
    pub(super) fn tick_of(&self, now_unix_ms: u64, acquire: &Acquire) -> u64 {
        if let Some(request) = &acquire.slot {
            return request.slot.start_unix_ms;
        }
        let has_tick = acquire.period_ms > 0 && self.version() >= TICKS_VERSION;
        if has_tick { now_unix_ms.saturating_sub(acquire.late_ms).max(1) } else { 0 }
    }

    /// Lets the acquire repeat the last run, if its caller has never used that run's lease.
    pub(super) fn inherit_unused_run(&mut self, acquire: &Acquire) {
        if let Some(run) = self.runs.get_mut(&acquire.name)
            && acquire.unused_lease_id.is_some()
            && run.heir == acquire.unused_lease_id
            && run.owner.agent == acquire.owner.agent
        {
            run.heir = Some(acquire.lease_id);
        }
    }

    /// The answer if a run with this lease id and these options can't start.
    pub(super) fn run_refusal(
        &self,
        now_unix_ms: u64,
        name: &Name,
        lease_id: LeaseId,
        options: &RareOptions,
    ) -> Option<Outcome> {
        if options.slot.is_some() {
            return self.slot_refusal(now_unix_ms, name, lease_id, options);
        }

        let last = if options.period_ms > 0 { self.run_that_counts(now_unix_ms, name) } else { None }?;
        let next_unix_ms = last.next_unix_ms(options.period_ms);
        let is_due = options.tick_or(now_unix_ms) >= next_unix_ms;
        let can_run = is_due || last.may_be_repeated(lease_id, options);
        (!can_run)
            .then(|| Outcome::AlreadyRan(Box::new(RunInfo { next: time_of(next_unix_ms), ..last.info() })))
    }

    /// Forgets the old runs of ticks, and corrects those that lie in the future, because a wall clock was wrong. The job `asked` keeps
    /// its run: its acquire may be as old.
    pub(super) fn update_runs(&mut self, now_unix_ms: u64, asked: &Name) {
        let count = self.runs.len();
        self.runs.retain(|name, run| {
            if run.slot.is_some() {
                return true;
            }
            run.period_start_unix_ms = run.period_start_unix_ms.min(now_unix_ms);
            run.tick_unix_ms = run.tick_unix_ms.min(now_unix_ms);
            let is_recent =
                |time: u64| now_unix_ms.abs_diff(time) < run.period_ms.saturating_mul(RUN_PERIODS_KEPT);
            let end = run.started_unix_ms.saturating_add(run.duration_ms.unwrap_or(0));
            is_recent(run.period_start_unix_ms) || run.tick_unix_ms > 0 && (name == asked || is_recent(end))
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
        has_expired: bool,
    ) {
        let now = ctx.wall_unix_ms;
        let duration_ms = Some(now.saturating_sub(lease.granted_at_unix_ms));
        let heir = (has_expired && self.version() >= EXACT_RUNS_VERSION).then_some(lease.lease_id);
        let run = Run { duration_ms, exit_code, heir, ..self.run_of(name, lease) };
        if self.runs.insert(name.clone(), run).is_some() {
            self.usage.remove_run();
        }
        self.refuse_waiters(ctx, name, |_| true);
    }

    /// Forgets a run whose lease was cancelled. A waiter with an older tick may have waited for its result, and must not
    /// repeat the run before it instead.
    pub(super) fn cancel_run(&mut self, ctx: &mut ApplyContext<'_>, name: &Name) {
        self.usage.remove_run();
        self.refuse_waiters(ctx, name, |options| options.tick_unix_ms > 0);
    }

    /// Removes those of the selected waiters that can't run after the last run.
    fn refuse_waiters(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        is_selected: fn(&RareOptions) -> bool,
    ) {
        let Some(state) = self.names.get(name) else { return };
        let can_not_run = |(ticket, waiter): (Ticket, &super::Waiter)| {
            let is_refused = is_selected(&waiter.options)
                && self.run_refusal(ctx.wall_unix_ms, name, waiter.lease_id, &waiter.options).is_some();
            is_refused.then_some(ticket)
        };
        let removed: Vec<Ticket> = state.queue.tickets().filter_map(can_not_run).collect();
        for ticket in removed {
            self.remove_waiter(ctx, name, ticket, FinalState::Refused);
        }
    }
}
