//! The caller's half of a scheduled job: it names a slot, and asks for it between the slot's start and its end.
//!
//! | file | job |
//! | --- | --- |
//! | this one | the options, and the acquire of one slot |
//! | `schedule.rs` | finds the slots of a cron expression |
//! | `dialects.rs` | refuses the expressions that other schedulers read differently |
//! | `host_zone.rs` | finds the time zone of this host, only to refuse a schedule that lacks one |
//! | `list.rs` | lists the jobs of the cluster, and retires one |
//! | `slot_loop.rs` | takes one slot after the other, for a singleton |
//! | `src/state_machine/slots.rs` | decides whether a slot is granted |
//!
//! The caller's clock decides when a slot ends. No safety depends on that: it only keeps a late run from delaying the next one.

#[cfg(feature = "cron")]
mod dialects;
#[cfg(feature = "cron")]
mod host_zone;
mod list;
#[cfg(feature = "cron")]
mod schedule;
#[cfg(feature = "cron")]
mod slot_loop;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use chrono::SecondsFormat;

#[cfg(feature = "cron")]
pub use self::schedule::Schedule;
#[cfg(feature = "cron")]
pub(super) use self::slot_loop::SlotLoop;
use super::{Lease, LeaseRequest};
#[cfg(feature = "cron")]
use crate::error::ScheduleError;
use crate::{
    error::AcquireError,
    runtime::{self, Either, clock},
    state_machine::{MissReason, Slot, SlotRequest, time_of},
};

/// A wait reads the wall clock this often, because that may be set, or the machine may be suspended.
const CLOCK_POLL: Duration = Duration::from_secs(5);

/// The options of a [`LeaseRequest`] for a scheduled job.
#[derive(Clone, Default)]
pub(super) struct JobOptions {
    #[cfg(feature = "cron")]
    expression: Option<String>,
    #[cfg(feature = "cron")]
    zone: Option<String>,
    /// `None` until the slot is chosen, and for an ordinary lease.
    pub(super) slot: Option<SlotRequest>,
    pub(super) retry_failed: bool,
}

impl JobOptions {
    pub(super) fn is_scheduled(&self) -> bool {
        #[cfg(feature = "cron")]
        if self.expression.is_some() || self.zone.is_some() {
            return true;
        }
        self.slot.is_some()
    }

    /// Refuses a schedule that could never run.
    #[cfg(feature = "cron")]
    pub(super) fn check(&self) -> Result<(), ScheduleError> {
        self.schedule()?.map_or(Ok(()), |schedule| schedule.due_slot().map(drop))
    }

    #[cfg(feature = "cron")]
    fn schedule(&self) -> Result<Option<Schedule>, ScheduleError> {
        match (&self.expression, &self.zone) {
            (Some(expression), zone) => Schedule::new(expression, zone.as_deref()).map(Some),
            (None, Some(_)) => Err(ScheduleError::ZoneWithoutSchedule),
            (None, None) => Ok(None),
        }
    }
}

impl LeaseRequest {
    /// Makes the lease the run of a scheduled job: **each slot of the schedule runs at most once in the fleet,** also if the agents
    /// are in memory and all restart. Needs the feature `cron`, and an exclusive lease on one name.
    ///
    /// The expression has the five fields of a crontab, or six with the second first. A *slot* lasts from one of its times to the
    /// next, and [`Lease::slot`] tells which one a lease is for. Give each schedule a name of its own.
    /// [`jobs`](crate::ClusterHandle::jobs) lists the last run of each job.
    ///
    /// What the dialects of cron read differently is refused: a restricted day beside a restricted weekday, a weekday as a number
    /// beside `?`, and a step from one weekday. Write `MON#1` for the first Monday, `+MON` if the day must match as well, and names.
    ///
    /// A [`singleton`](Self::singleton) waits for each slot, and logs those that are missed or have failed. After an outage or a long
    /// run, only the latest slot runs late. So does the slot in which the loop begins, if it began after the last run's
    /// slot was over. So a new job, or a changed expression or zone, first runs at its next time.
    ///
    /// A single acquire asks for the slot under way. In the last 5 s of that slot, or its last tenth if that is shorter, the acquire first
    /// waits for the next one, because a scheduler may fire early. The first caller gets the lease. It waits for an earlier run,
    /// so runs never overlap.
    ///
    /// | error | meaning |
    /// | --- | --- |
    /// | [`AcquireError::AlreadyRan`] | another caller runs this very slot, or has run it; that run may have failed |
    /// | [`AcquireError::SlotMissed`] | the slot has ended during the wait, began before the cluster, or is behind the run of another schedule or a later slot |
    /// | [`AcquireError::InvalidSchedule`] | the expression or the zone is wrong, or the zone is missing |
    ///
    /// End the run with [`Lease::release`], or with [`Lease::release_with_exit_code`] if it failed. A run also fails if its
    /// lease is dropped or lost, or if it ends without an exit code after it has learnt of its [recall](Lease::is_recalled).
    /// A failed run spends its slot, unless a request has [`retry_failed`](Self::retry_failed).
    ///
    /// ```no_run
    /// # async fn example(agent: leasehold::Agent) -> leasehold::Result<()> {
    /// # async fn send_invoices() -> leasehold::Result<()> { Ok(()) }
    /// use leasehold::errors::AcquireError;
    ///
    /// match agent.lease("invoices").cron("0 2 * * *").timezone("Europe/Berlin").acquire().await {
    ///     Ok(lease) => {
    ///         send_invoices().await?; // on an error, the lease is dropped, and the run counts as failed
    ///         lease.release().await?;
    ///     }
    ///     Err(AcquireError::AlreadyRan { run, .. }) if !run.has_failed() => println!("the next run is at {}", run.next),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "cron")]
    pub fn cron(mut self, expression: &str) -> Self {
        self.job.expression = Some(expression.to_owned());
        self
    }

    /// The time zone of [`cron`](Self::cron), by its IANA name. The default is UTC, never the host's zone. The rules of the zones are
    /// part of the program.
    ///
    /// A single acquire follows another scheduler, which probably goes by the host's zone. So on a host that is not in UTC, it needs
    /// this option, unless its schedule has every hour of every day, and each start gets a slot of its own. A
    /// [`singleton`](Self::singleton) never does.
    ///
    /// A fixed time such as `30 2 * * *` runs once on the days when the clocks change: after the missing hour, or in the first of the
    /// two. A time with `*` or `/` in its hour or minute goes on by the clock.
    #[cfg(feature = "cron")]
    pub fn timezone(mut self, zone: &str) -> Self {
        self.job.zone = Some(zone.to_owned());
        self
    }

    /// For a scheduled job: if the run of the slot has failed, the job can run again in that slot. While it runs, the request waits
    /// for the result.
    pub fn retry_failed(mut self) -> Self {
        self.job.retry_failed = true;
        self
    }

    /// Asks for this slot of the schedule. It is for `leasehold run`, whose slot is that of its start, however long it connects.
    #[doc(hidden)]
    pub fn for_slot(mut self, slot: Slot) -> Self {
        self.job.slot = Some(SlotRequest { slot, needs_earlier_run: false });
        self
    }

    /// A single acquire of a scheduled job, for the chosen slot or else the one that is due.
    pub(super) async fn acquire_job(self, wait: bool) -> Result<Lease, AcquireError> {
        #[cfg(feature = "cron")]
        if let Some(schedule) = self.job.schedule()? {
            schedule.check_single_start()?;
            let slot = self.job.slot.map_or_else(|| schedule.due_slot(), |request| Ok(request.slot))?;
            return Ok(self.for_slot(slot).acquire_slot(wait).await?.in_slot(&schedule, slot));
        }
        self.acquire_slot(wait).await
    }

    /// Acquires the chosen slot, between its start and its end.
    async fn acquire_slot(mut self, wait: bool) -> Result<Lease, AcquireError> {
        let on_wait = self.on_wait.take();
        let mut acquisition = self.validate(wait)?;
        let Some(slot) = acquisition.slot() else { return Arc::new(acquisition).run(on_wait).await };

        // The time limit is for the wait behind others.
        sleep_until(slot.start_unix_ms).await;
        acquisition.started_at = acquisition.context.requester.clock().now();

        let acquisition = Arc::new(acquisition);
        let first = runtime::select2(sleep_until(slot.end_unix_ms), acquisition.clone().run(on_wait)).await;
        match first {
            Either::First(())
            | Either::Second(Err(AcquireError::SlotMissed { reason: MissReason::Ended, .. })) => {
                Err(acquisition.error_after_slot(slot).await)
            }
            Either::Second(result) => result,
        }
    }
}

/// What the lease of a scheduled job knows of its run.
pub(super) struct Run {
    #[cfg(feature = "cron")]
    start: jiff::ZonedDateTime,
    slot: Slot,
    has_outlasted_slot: AtomicBool,
    /// Whether the program has learnt that the lease is recalled.
    pub(super) has_seen_recall: AtomicBool,
}

#[cfg(feature = "cron")]
impl Lease {
    /// For a [scheduled job](LeaseRequest::cron): the time of the schedule that this run is for, in the schedule's zone. A run that
    /// begins late has the same one. `None` for any other lease.
    #[must_use]
    pub fn slot(&self) -> Option<&jiff::ZonedDateTime> {
        self.run.as_ref().map(|run| &run.start)
    }

    fn in_slot(mut self, schedule: &Schedule, slot: Slot) -> Self {
        self.follow_run(Arc::new(Run {
            start: schedule.in_zone(slot.start_unix_ms),
            slot,
            has_outlasted_slot: AtomicBool::new(false),
            has_seen_recall: AtomicBool::new(false),
        }));
        self
    }
}

impl Lease {
    /// Makes this the lease of the run. Logs it once if the run outlasts its slot: nothing else would, if only this process has the job.
    pub(super) fn follow_run(&mut self, run: Arc<Run>) {
        self.run = Some(run.clone());

        let (name, state) = (self.name().clone(), self.state().clone());
        self.context.requester.spawn_abortable(Box::pin(async move {
            let slot = run.slot;
            if let Either::Second(()) = runtime::select2(state.lost(), sleep_until(slot.end_unix_ms)).await
                && !run.has_outlasted_slot.swap(true, Ordering::Relaxed)
            {
                tracing::warn!("the run of {name:?} has outlasted {slot}; no later slot runs until it ends");
            }
        }));
    }
}

/// Waits until this machine's wall clock shows the time.
async fn sleep_until(unix_ms: u64) {
    while let left_ms @ 1.. = unix_ms.saturating_sub(clock::wall_unix_ms()) {
        runtime::sleep(Duration::from_millis(left_ms).min(CLOCK_POLL)).await;
    }
}

/// A request has come before its slot, by the leader's clock.
pub(crate) struct EarlyRequest {
    pub(crate) slot: Slot,
    pub(crate) leader_unix_ms: u64,
}

impl EarlyRequest {
    /// How long to wait before the request is sent again. Another leader may have a better clock by then.
    pub(crate) fn pause(&self) -> Duration {
        Duration::from_millis(self.slot.start_unix_ms.saturating_sub(self.leader_unix_ms))
            .min(Duration::from_secs(1))
    }

    /// Names both clocks.
    pub(crate) fn describe(&self) -> String {
        let [leader, own] = [self.leader_unix_ms, clock::wall_unix_ms()]
            .map(|unix_ms| time_of(unix_ms).to_rfc3339_opts(SecondsFormat::Millis, true));
        format!(
            "{} has not begun by the leader's clock, which shows {leader}, while this machine's shows {own}; synchronise the clocks",
            self.slot
        )
    }
}
