//! The checkers. Each is a function of the [`History`] that checks one rule, and doesn't depend on how the agents work.
//!
//! | checker | rule |
//! | --- | --- |
//! | [`l1`] | a name has one holder at a time, or as many as its mode allows |
//! | [`l2`] | tokens increase in the order of the log, and in the order in which clients get them |
//! | [`l3`] | every granted lease is in the log with all of its names, and reads are linearizable |
//! | [`l4`] | no lease ends while its holder still holds it, none expires before its ttl, and only its expiry ends a lease that the program keeps |
//! | [`l5`] | no lease is granted while another client still holds one that excludes it |
//! | [`l6`] | waiters are granted in order and within a bound, and as soon as nothing is in their way |
//! | [`l7`] | a lease is queued once, granted once, and never after its end |
//! | [`l8`] | all agents compute the same changes and the same table from the same entry |
//! | [`l9`] | everything acknowledged is in the log, and every running agent has it in the end |
//! | [`l10`] | holders get one reason for a loss, and it is true; watchers get every change in order |
//! | [`l11`] | while faults last and a majority works, leases stay, names are granted, and the leader stays |
//! | [`l12`] | no cluster makes its first grant while an earlier one runs, has a valid lease, or will grant again |
//! | [`l13`] | no slot of a scheduled job runs twice, and the record of each run is true |
//! | [`l14`] | while the cluster grants, each singleton works, is queued, or pauses for a stated time |
//! | [`fence`] | the tokens of admitted writes never decrease |
//! | [`members`] | the membership changes one step at a time and recovers, and no empty disk gets an old id |
//!
//! The rules hold for every name that a lease covers, also through a set or a subtree.
//!
//! A user's workload records no calls, and perhaps only a part of its tenures, losses and releases. No checker takes a missing record
//! of such a workload for a violation.
//!
//! If clocks did not keep the drift bound ([`History::keeps_drift_bound`]), the rules `l1`, `l4` and `l5` do not apply.

mod coverage;
mod fairness;
mod log;
mod loops;
mod membership;
mod mutual_exclusion;
mod notifications;
mod progress;
mod queues;
mod replicas;
mod set_coverage;
mod slots;
mod succession;
mod sweeps;
mod takeover;
mod tokens;
mod watches;

#[cfg(test)]
#[path = "tests/sample_history.rs"]
pub(crate) mod sample_history;

use std::{fmt, time::Duration};

pub use self::{
    coverage::{COVERAGE_GOALS, Goal, reached_goals},
    fairness::l6,
    log::{l3, l7},
    loops::l14,
    membership::{members, wrong_members},
    mutual_exclusion::{l1, l4, l5},
    notifications::l10,
    progress::l11,
    replicas::{l8, l9},
    set_coverage::SET_COVERAGE_GOALS,
    slots::l13,
    succession::l12,
    tokens::{fence, l2},
};
use super::history::History;

/// A violation of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Violation {
    /// The [rule](crate::chaos::check): `L1` to `L14`, `fence`, `members`, or a check that was added to the run.
    pub rule: &'static str,
    /// The time.
    pub at: Duration,
    /// A description.
    pub text: String,
}

impl Violation {
    pub(crate) fn new(rule: &'static str, at: Duration, text: impl Into<String>) -> Self {
        Self { rule, at, text: text.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {:.6} s: {}", self.rule, self.at.as_secs_f64(), self.text)
    }
}

/// A checker.
pub type Checker = fn(&History) -> Vec<Violation>;

/// All checkers.
pub const ALL: &[Checker] = &[l1, l2, l3, l4, l5, l6, l7, l8, l9, l10, fence, members, l11, l12, l13, l14];

/// The violations that all checkers find, sorted by time.
#[must_use]
pub fn all(history: &History) -> Vec<Violation> {
    let mut found: Vec<Violation> = ALL.iter().flat_map(|check| check(history)).collect();
    found.sort_by_key(|violation| violation.at);
    found
}
