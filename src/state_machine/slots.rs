//! Scheduled jobs: each slot runs at most once (rule L13).
//!
//! A *slot* lasts from one time of a schedule to the next. The caller names it (`src/lease/job/`). The table knows neither
//! schedules nor time zones, and only compares times. It grants a slot if all of these hold:
//!
//! - **The slot is later than that of the name's last run.** Only a failed run can be repeated: on request, or by the caller that
//!   never saw its grant (`runs.rs`).
//! - **It has begun by the leader's clock.** Otherwise one caller whose clock is ahead would spend the slots until then.
//! - **It began after the [horizon](super::Origin::slot_horizon_unix_ms).** The table may have forgotten the runs of earlier slots.
//!
//! # The horizon
//!
//! Three events make a table forget runs, and each of them moves the horizon:
//!
//! | event | new horizon |
//! | --- | --- |
//! | the bootstrap, unless the cluster can't have a predecessor | its time, which is after the bootstrap wait |
//! | a disaster recovery | its time |
//! | a full table drops its oldest run whose slot is over | the start of that slot |
//!
//! A cluster that was formed in an older format has the horizon 0. It has had a member of an older release, so it follows no
//! cluster with slots, unless the operator has gone back to that release.
//!
//! # Wrong clocks
//!
//! No time is ever lowered to the clock of a new leader, because that would free a slot that has run. But a time that lies more
//! than [`AHEAD_MS_MAX`] in the future has come from a wrong clock, and would block jobs for as long. So it doesn't count.
//!
//! # Ticks
//!
//! Old logs name a period and a tick instead (`runs.rs`). One job can have runs of both kinds: the run of a slot
//! counts as a tick at its start, and a tick spends the slot that is current a tenth of a period later.

use std::{cmp::Reverse, collections::BinaryHeap, fmt};

use chrono::{DateTime, SecondsFormat, Utc};
use serde::{Deserialize, Serialize};

use super::{
    Acquire, JOBS_VERSION, LeaseTable, Outcome, RunInfo, acquire::PERIOD_MS_MAX, name_report::time_of,
    rare_options::RareOptions, runs::Run, unix_ms,
};
use crate::{
    runtime::injected_bug::injected,
    types::{LeaseId, Name},
};

/// The format version from which a job can name a slot.
pub(crate) const SLOTS_VERSION: u8 = 7;

/// One day. See the module's documentation.
pub(crate) const AHEAD_MS_MAX: u64 = 24 * 60 * 60 * 1_000;

/// The time from one start of a [scheduled job](crate::operations::run#a-job-on-one-of-many-hosts) to the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    pub(crate) start_unix_ms: u64,
    pub(crate) end_unix_ms: u64,
    /// A hash of the expression and the zone.
    pub(crate) schedule: u32,
}

impl Slot {
    /// The time of the schedule.
    #[must_use]
    pub fn start(&self) -> DateTime<Utc> {
        time_of(self.start_unix_ms)
    }

    /// The next time of the schedule.
    #[must_use]
    pub fn end(&self) -> DateTime<Utc> {
        time_of(self.end_unix_ms)
    }

    pub(crate) fn length_ms(&self) -> u64 {
        self.end_unix_ms.saturating_sub(self.start_unix_ms)
    }

    /// The period of the tick that its run counts as.
    pub(crate) fn period_ms(&self) -> u64 {
        self.length_ms().min(PERIOD_MS_MAX)
    }

    fn has_times_of(&self, other: &Self) -> bool {
        (self.start_unix_ms, self.end_unix_ms) == (other.start_unix_ms, other.end_unix_ms)
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [start, end] =
            [self.start(), self.end()].map(|time| time.to_rfc3339_opts(SecondsFormat::Secs, true));
        write!(f, "the slot from {start} to {end}")
    }
}

/// What the acquire of a scheduled job asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotRequest {
    pub slot: Slot,
    /// For a loop that began after its slot. It catches up after a restart, but not at the job's first deployment.
    pub needs_earlier_run: bool,
}

/// Why a slot of a scheduled job was not granted, and never will be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MissReason {
    /// The slot ended while the caller waited for the name or for the cluster.
    Ended,
    /// The slot began before the cluster was formed or recovered, so an earlier cluster may have run it.
    BeforeCluster {
        /// The cluster grants the slots that begin after this time.
        #[serde(with = "unix_ms")]
        horizon: DateTime<Utc>,
    },
    /// Another schedule has run under the same name: in a slot that began no earlier, or for a new loop, in one that overlaps this slot.
    OtherSchedule(Box<RunInfo>),
    /// The loop began after the slot's time, and the job has never run before.
    FirstDeployment,
    /// The job has run in a later slot, as after a clock was set back. The caller finds this reason, so it is never sent.
    #[serde(skip)]
    LaterSlot(Box<RunInfo>),
}

/// How a slot relates to the last run of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Relation {
    Later,
    /// The run is that of this very slot.
    Same,
    /// The same schedule has got further.
    Passed,
    /// The run belongs to another schedule.
    Hidden,
}

impl Run {
    /// A time in the latest slot that this run has spent, for slots of this length.
    fn spent_unix_ms(&self, slot_ms: u64) -> u64 {
        if let Some(slot) = self.slot {
            return slot.start_unix_ms;
        }

        // The scheduler of a tick may have fired early.
        let tick_unix_ms = self.tick_unix_ms.max(self.period_start_unix_ms);
        tick_unix_ms.saturating_add(self.period_ms.min(slot_ms) / 10)
    }

    fn relation_of(&self, slot: &Slot) -> Relation {
        let spent_unix_ms = self.spent_unix_ms(slot.length_ms());
        match self.slot {
            Some(last) if last.has_times_of(slot) => Relation::Same,
            // Two builds may have different data for the zone, and so name one time of the schedule differently.
            Some(last) if last.schedule == slot.schedule && slot.start_unix_ms < last.end_unix_ms => {
                Relation::Passed
            }
            _ if slot.start_unix_ms > spent_unix_ms => Relation::Later,
            None if spent_unix_ms < slot.end_unix_ms => Relation::Same,
            _ => Relation::Hidden,
        }
    }

    /// Whether its slot comes from a wrong clock.
    pub(super) fn has_slot_far_ahead(&self, now_unix_ms: u64) -> bool {
        self.slot.is_some_and(|slot| is_far_ahead(slot.start_unix_ms, now_unix_ms))
    }
}

pub(crate) fn is_far_ahead(unix_ms: u64, now_unix_ms: u64) -> bool {
    unix_ms.saturating_sub(now_unix_ms) > AHEAD_MS_MAX
}

impl RunInfo {
    /// Whether this is the run of that slot.
    pub(crate) fn is_for(&self, slot: &Slot) -> bool {
        let Some(own) = self.slot else { return false };

        // With other data for the zone, a build names the same time of the schedule a little earlier or later.
        let shift_ms = own.start_unix_ms.abs_diff(slot.start_unix_ms);
        let is_shifted =
            own.schedule == slot.schedule && shift_ms < own.length_ms().min(slot.length_ms()) / 2;
        own.has_times_of(slot) || is_shifted
    }
}

impl Acquire {
    /// The answer if its slot has not begun by the leader's clock.
    pub(super) fn answer_before_slot(&self, now_unix_ms: u64) -> Option<Outcome> {
        let is_early = self.slot.as_ref()?.slot.start_unix_ms > now_unix_ms;
        is_early.then_some(Outcome::SlotNotBegun { leader_unix_ms: now_unix_ms })
    }
}

impl LeaseTable {
    /// The answer if the lease id can never run the slot in its options.
    pub(super) fn slot_refusal(
        &self,
        now_unix_ms: u64,
        name: &Name,
        lease_id: LeaseId,
        options: &RareOptions,
    ) -> Option<Outcome> {
        let slot = options.slot.as_ref()?;
        if let Some(last) = self.run_that_counts(now_unix_ms, name) {
            match last.relation_of(slot) {
                Relation::Later => {}
                Relation::Same if last.may_be_repeated(lease_id, options) => {}
                Relation::Same | Relation::Passed => return Some(Outcome::AlreadyRan(Box::new(last.info()))),
                Relation::Hidden => {
                    return Some(Outcome::SlotMissed(MissReason::OtherSchedule(Box::new(last.info()))));
                }
            }
        }

        injected!(SlotHorizonIgnored => return None);
        let horizon = self.origin.slot_horizon_unix_ms;
        let may_be_forgotten = slot.start_unix_ms <= horizon && !is_far_ahead(horizon, now_unix_ms);
        may_be_forgotten.then(|| Outcome::SlotMissed(MissReason::BeforeCluster { horizon: time_of(horizon) }))
    }

    /// The answer if the acquire would catch up with a job that has never run.
    pub(super) fn first_deployment_refusal(&self, acquire: &Acquire) -> Option<Outcome> {
        let is_refused = acquire.slot.as_ref()?.needs_earlier_run && self.last_run(&acquire.name).is_none();
        is_refused.then_some(Outcome::SlotMissed(MissReason::FirstDeployment))
    }

    /// The table may lack the runs of the slots that began up to this time.
    pub(super) fn forget_slots_until(&mut self, unix_ms: u64, now_unix_ms: u64) {
        if self.version < SLOTS_VERSION {
            return;
        }
        let horizon = &mut self.origin.slot_horizon_unix_ms;
        *horizon = if is_far_ahead(*horizon, now_unix_ms) { unix_ms } else { unix_ms.max(*horizon) };
    }

    /// Makes room for a new job in a full table, by forgetting the oldest runs whose slot or period is over.
    pub(super) fn make_room_for_job(&mut self, now_unix_ms: u64, name: &Name) {
        if self.usage.runs < self.limits.runs || self.runs.contains_key(name) {
            return;
        }

        // The leases and waiters of known jobs count beside their records, so the table can be over its limit. Older formats forget one
        // run all the same.
        let needed = if self.version < JOBS_VERSION { 1 } else { self.usage.runs - self.limits.runs + 1 };
        let over = self.runs.iter().filter(|(_, run)| run.end_of_slot_unix_ms() <= now_unix_ms);
        let mut by_age: BinaryHeap<_> =
            over.map(|(name, run)| Reverse((run.spent_unix_ms(run.period_ms), name))).collect();
        let oldest = std::iter::from_fn(|| by_age.pop()).take(needed);
        let oldest: Vec<(u64, Name)> = oldest.map(|Reverse((time, name))| (time, name.clone())).collect();

        for (spent_unix_ms, name) in oldest {
            self.runs.remove(&name);
            self.usage.remove_run();
            self.forget_slots_until(spent_unix_ms, now_unix_ms);
        }
    }
}
