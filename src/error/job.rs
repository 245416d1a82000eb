//! Errors of scheduled jobs.

use chrono::SecondsFormat;

use super::AcquireError;
use crate::{
    state_machine::{MissReason, RunInfo, Slot},
    types::{Diagnose, Diagnostic, Mode, Name, text, user},
};

/// The longest cron expression. One that lists every value of every field has about 600 bytes.
pub(crate) const EXPRESSION_BYTES_MAX: usize = 1_024;
/// The longest name of a time zone, twice that of any real one.
pub(crate) const ZONE_BYTES_MAX: usize = 64;

/// Why a job can't have its schedule.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum ScheduleError {
    /// The cron expression can't be read.
    #[non_exhaustive]
    Expression {
        /// The expression.
        expression: String,
        /// What is wrong with it.
        detail: String,
    },
    /// The expression is longer than any schedule needs.
    #[non_exhaustive]
    ExpressionTooLong {
        /// Its length.
        bytes: usize,
    },
    /// The dialects of cron read the expression differently, because it restricts both the day and the weekday.
    #[non_exhaustive]
    DayAndWeekday {
        /// The expression.
        expression: String,
    },
    /// The dialects of cron read its weekday differently: a number beside `?`, or a step such as `1/2`.
    #[non_exhaustive]
    Weekday {
        /// The expression.
        expression: String,
    },
    /// The expression matches no time, as with 30 February.
    #[non_exhaustive]
    NoTime {
        /// The expression.
        expression: String,
    },
    /// No time zone has this name.
    #[non_exhaustive]
    Zone {
        /// The name.
        zone: String,
    },
    /// The name of the zone is longer than that of any time zone.
    #[non_exhaustive]
    ZoneTooLong {
        /// Its length.
        bytes: usize,
    },
    /// A single start has no time zone, and this host is not in UTC. So its scheduler may mean other times than the expression.
    #[non_exhaustive]
    ZoneNeeded {
        /// The expression.
        expression: String,
        /// The name of the host's zone, if it is known.
        host_zone: Option<String>,
    },
    /// There is a time zone, but no expression.
    ZoneWithoutSchedule,
    /// The lease is not exclusive.
    #[non_exhaustive]
    Mode {
        /// The mode of the lease.
        mode: Mode,
    },
}

impl Diagnose for ScheduleError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Expression { expression, detail } => text!["{expression:?} is no cron expression"]
                .because(user(detail))
                .help("write the minute, hour, day, month and weekday, as in \"30 2 * * *\", or six fields with the second first"),
            Self::ExpressionTooLong { bytes } => {
                text!["the cron expression has {bytes} bytes, and the limit is {EXPRESSION_BYTES_MAX}"]
                    .help("write only the schedule, as in \"30 2 * * *\"")
            }
            Self::DayAndWeekday { expression } => text!["the schedule {expression:?} restricts both the day and the weekday"]
                .because("some dialects of cron need both to match, and others only one")
                .help("for the first Monday, write * as the day and MON#1 as the weekday; if both must match, put + before the weekday, as in +MON; if one is enough, use two jobs"),
            Self::Weekday { expression } => text!["the weekday of the schedule {expression:?} is ambiguous"]
                .because("the dialects of cron begin the week on different days, and with different numbers")
                .help("write the names of the days, as in MON-FRI, MON,WED,FRI or FRI#3"),
            Self::NoTime { expression } => {
                text!["the schedule {expression:?} matches no time"].help("check its day and its month")
            }
            Self::Zone { zone } => {
                text!["{zone:?} is no time zone"].help("write an IANA name, such as \"Europe/Berlin\" or \"UTC\"")
            }
            Self::ZoneTooLong { bytes } => text!["the time zone has {bytes} bytes, and the limit is {ZONE_BYTES_MAX}"]
                .help("write an IANA name, such as \"Europe/Berlin\" or \"UTC\""),
            Self::ZoneNeeded { expression, host_zone } => {
                let zone = host_zone.as_deref().unwrap_or("ZONE");
                text!["the schedule {expression:?} needs a time zone"]
                    .because("this host is not in UTC, so its scheduler may start the job at other times")
                    .help(text!["name the scheduler's zone (`timezone`, --timezone {zone}), or UTC to keep the slots of a job that has run without one"])
            }
            Self::ZoneWithoutSchedule => {
                text!["a time zone needs a schedule"].help("add a cron expression, or leave the zone out")
            }
            Self::Mode { mode } => {
                text!["a schedule is not possible in mode {mode}"].help("leave it out, or use an exclusive lease")
            }
        }
    }
}

impl AcquireError {
    /// The error for a slot that the cluster has refused because of this run. A caller may ignore `AlreadyRan`, so only the run of that
    /// very slot counts. The cluster has compared a run without a slot already.
    pub(crate) fn behind_run(name: Name, slot: Slot, run: Box<RunInfo>) -> Self {
        if run.slot.is_none() || run.is_for(&slot) {
            return Self::AlreadyRan { name, run };
        }
        Self::SlotMissed { name, slot, reason: MissReason::LaterSlot(run) }
    }
}

impl Diagnose for MissReason {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Ended => text!["the slot ended while this process waited for the name or for the cluster"]
                .detail("it knows of no run, but another process may have run the slot")
                .help("check for an outage, a cluster that has just started, or a run that takes longer than a slot"),
            Self::BeforeCluster { horizon } => {
                let horizon = horizon.to_rfc3339_opts(SecondsFormat::Secs, true);
                text!["the cluster knows no runs from before {horizon}, so an earlier cluster may have run the slot"]
                    .help("wait for the next slot, or run the job by hand, without its schedule")
            }
            Self::OtherSchedule(run) => text!["another schedule has the same name"]
                .detail(text!["its job {run}"])
                .detail("this slot has not run since, but may have run before")
                .help("give each schedule a name of its own, or wait for the next slot after a change of the schedule"),
            Self::FirstDeployment => text!["the job has never run, and its loop began after the slot's time"]
                .help("wait for the next slot, or run the job by hand, without its schedule"),
            Self::LaterSlot(run) => text!["the job has run in a later slot, so this machine's clock is behind, or a clock was ahead"]
                .detail(text!["it {run}"])
                .detail("this slot may have run before that")
                .help("synchronise the clocks; until that later slot is over, run the job by hand, without its schedule"),
        }
    }
}
