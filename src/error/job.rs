//! Errors of scheduled jobs.

use chrono::SecondsFormat;

use crate::{
    state_machine::MissReason,
    types::{Diagnose, Diagnostic, Mode, text},
};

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
                .because(detail)
                .help("write the minute, hour, day, month and weekday, as in \"30 2 * * *\", or six fields with the second first"),
            Self::NoTime { expression } => {
                text!["the schedule {expression:?} matches no time"].help("check its day and its month")
            }
            Self::Zone { zone } => {
                text!["{zone:?} is no time zone"].help("write an IANA name, such as \"Europe/Berlin\" or \"UTC\"")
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

impl Diagnose for MissReason {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Ended => text!["the slot ended while this process waited for the name or for the cluster, and it knows of no run"]
                .help("check for an outage, a cluster that has just started, or a run that takes longer than a slot"),
            Self::BeforeCluster { horizon } => {
                let horizon = horizon.to_rfc3339_opts(SecondsFormat::Secs, true);
                text!["the cluster knows no runs from before {horizon}, so an earlier cluster may have run the slot"]
                    .help("wait for the next slot, or run the job by hand, without its schedule")
            }
            Self::OtherSchedule(run) => text!["another schedule has the same name"]
                .detail(text!["its job {run}"])
                .help("give each schedule a name of its own, or wait for the next slot after a change of the schedule"),
            Self::FirstDeployment => text!["the job has never run, and its loop began after the slot's time"]
                .help("wait for the next slot, or run the job by hand, without its schedule"),
        }
    }
}
