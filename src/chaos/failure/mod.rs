//! A run that failed, and its report.
//!
//! | file | contents |
//! | --- | --- |
//! | `explain.rs` | repeats the run, to find the moment of the violation and the faults that it needs |
//! | `variation.rs` | tells a run inside of the user's function how to differ |
//! | `context.rs` | the holders and the events around the violation, as text |
//! | `named_leases.rs` | the stories of the leases that the message of a failure names |
//! | `replay.rs` | the variables and the command that replay a run |

mod context;
pub(super) mod explain;
mod named_leases;
pub(super) mod replay;
pub(super) mod variation;

use std::{fmt, path::PathBuf, time::Duration};

pub(super) use self::context::one_line;
use self::replay::Program;
use super::{check::Violation, faults::ScheduledFault, history::History, trace::Trace};

/// The rule of a violation of a [check](super::CheckedRun::check).
pub(super) const CHECK: &str = "check";
/// The rule of a panic, and of a run that can't begin or end.
pub(super) const RUN: &str = "run";
/// The maximum number of violations in the text.
const VIOLATIONS_SHOWN: usize = 5;
/// Nothing shows that a program has read the real clock, so the report [goes by the symptoms](Failure::may_be_of_real_clock).
const REAL_CLOCK_HINT: &str =
    "`std::time::Instant` isn't simulated. If the program takes deadlines from it, use tokio's `Instant`.";

/// A run that failed. `{}` and `{:?}` print the same report, so `unwrap()` in a test shows it: the violations, the faults, who held
/// what, the [notes](super::Sim::note) around that moment, and the command that replays the run.
///
/// [`run_seeds`](super::run_seeds) fills in the last three fields. The report then describes the [shrunk](Self::shrunk) run.
/// A run outside of `run_seeds` isn't repeated: its report has only the violations, and the faults, holders and events before them.
///
/// # Reading the report
///
/// - **The time** is when the rule was broken, or when an `assert!` in the workload failed. For a [check](super::CheckedRun::check), it
///   is the first time at which the check fails on the workload's result so far. That needs a workload that returns when
///   [`finished`](super::Sim::finished) resolves. A check for progress has no such time.
/// - **The faults** are those that the failure needs. The rest of the report describes the run without all other faults.
/// - **The holders** have the leases that the cluster had granted then. A paused client may still act on an older lease.
/// - **The events** are faults, grants, ends of leases, and each note and [request](super::Remote) with its line. The last ones before
///   the violation lead to the faulty line. If its time isn't certain, the mark `^^^` says what is known.
/// - **The stories** follow the leases whose tokens are in the message of the check or the `assert!`, or else those whose names are. So put
///   them there.
/// - **The replay** says whether the seed made the same run again. If not, [look for the cause](super::Sim#when-a-replay-differs).
/// - **The timeline** is an HTML page with the faults, the holders and the notes of the whole run. It is beside the test's binary, in
///   cargo's target directory.
/// - **The command** runs only this test, this seed and these faults, once. After a change of your code, set its two variables for
///   `cargo test`.
#[non_exhaustive]
pub struct Failure {
    /// The seed of the run.
    pub seed: u64,
    /// The violations, sorted by time. At least one.
    pub violations: Vec<Violation>,
    /// The history of the run.
    #[doc(hidden)]
    pub history: Box<History>,
    /// The trace of the run.
    pub trace: Trace,
    /// The faults that were scheduled.
    pub schedule: Vec<(usize, ScheduledFault)>,
    /// Whether replays of the seed were the same run. `None` if it wasn't replayed.
    pub is_repeatable: Option<bool>,
    /// The same seed with only the faults that the failure needs. They are its `schedule`.
    pub shrunk: Option<Box<Failure>>,
    /// The HTML file with the [timeline](super::timeline()) of the run that the report describes.
    pub timeline: Option<PathBuf>,
    pub(super) details: Details,
}

/// What the report and its explanation need to know about a run.
#[derive(Default)]
pub(super) struct Details {
    /// The number of the run within one call of the function of `run_seeds`. `None` outside of it.
    pub(super) number: Option<usize>,
    /// Whether the run has left the simulation, or has not begun. Then its history explains nothing.
    pub(super) is_void: bool,
    /// Whether faults of the plan were left out.
    pub(super) has_chosen_faults: bool,
    pub(super) polls: u64,
    pub(super) calm_time: Duration,
    pub(super) ended: Duration,
    pub(super) cut_at: Option<Duration>,
    /// If a check has got a moment: the end of the run that was cut there.
    pub(super) located_until: Option<Duration>,
    /// Whether shrinking has stopped at its limit, or may have been misled by runs that differ.
    pub(super) may_need_fewer: bool,
    pub(super) timeline_error: Option<String>,
    /// `None` if there is nothing to replay.
    pub(super) program: Option<Program>,
}

impl Failure {
    /// A failure without a history.
    pub(super) fn new(seed: u64, violations: Vec<Violation>) -> Box<Self> {
        Box::new(Self {
            seed,
            violations,
            history: Box::default(),
            trace: Trace::default(),
            schedule: Vec::new(),
            is_repeatable: None,
            shrunk: None,
            timeline: None,
            details: Details { is_void: true, ..Details::default() },
        })
    }

    /// The failure of a run that has not begun, or whose history is lost.
    pub(super) fn without_run(seed: u64, text: String) -> Box<Self> {
        Self::new(seed, vec![Violation::new(RUN, Duration::ZERO, text)])
    }

    /// The run that the report describes.
    fn shown(&self) -> &Self {
        self.shrunk.as_deref().unwrap_or(self)
    }

    /// The time of the first violation.
    fn moment(&self) -> Duration {
        self.violations.first().map_or(Duration::ZERO, |violation| violation.at)
    }

    fn is_of_check(&self) -> bool {
        self.violations.first().is_some_and(|violation| violation.rule == CHECK)
    }

    fn fault_numbers(&self) -> Vec<usize> {
        self.schedule.iter().map(|(number, _)| *number).collect()
    }

    fn replay_command(&self) -> Option<String> {
        // A command that names the faults makes one run. But they apply to all runs of a test, and an earlier one may need its own.
        let has_no_faults = self.schedule.is_empty() && self.details.number == Some(0);
        let faults = (self.details.has_chosen_faults || has_no_faults).then(|| self.fault_numbers());
        Some(self.details.program.as_ref()?.command(self.seed, faults.as_deref()))
    }

    /// Whether the workload or its check has failed, and not a rule of the library.
    fn is_of_program(&self) -> bool {
        self.violations.first().is_some_and(|violation| [CHECK, RUN].contains(&violation.rule))
    }

    /// A deadline from the real clock passes at once, never, or at another step in each replay. So the program then fails without any
    /// fault, makes no progress, or doesn't repeat its run.
    fn may_be_of_real_clock(&self) -> bool {
        let shown = self.shown();
        let needs_no_fault = shown.schedule.is_empty();
        let may_hang =
            self.is_repeatable.is_some() && shown.is_of_check() && shown.details.located_until.is_none();
        shown.is_of_program() && (needs_no_fault || may_hang || self.is_repeatable == Some(false))
    }

    /// What is known about the moment among the events.
    fn mark(&self) -> &'static str {
        let shown = self.shown();
        match shown.details.located_until {
            Some(_) if self.is_repeatable == Some(false) => "replays fail from here on; this run may differ",
            Some(until) if until > shown.moment() => "the workload is told to end; the cause may come later",
            Some(_) if !shown.details.calm_time.is_zero() => {
                "the check fails from here on, for damage or for unfinished work"
            }
            None if shown.is_of_program() && shown.moment() == shown.details.ended => {
                "the run ends; the cause may be any earlier step"
            }
            Some(_) | None => "the violation",
        }
    }

    /// Says what the time of a check means.
    fn write_moment(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.details.located_until {
            _ if !self.is_of_check() => Ok(()),
            Some(until) if until > self.moment() => writeln!(
                f,
                "The check fails if the workload is told to end at this time, and not before. It went on until {:.3} s.",
                until.as_secs_f64()
            ),
            Some(_) => writeln!(f, "The check fails if the workload ends at this time, and not before."),
            None => writeln!(
                f,
                "This time is the end of the run. For the time of the cause, use `assert!` in the workload."
            ),
        }
    }

    fn write_faults(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.schedule.len();
        let Some(shrunk) = &self.shrunk else {
            return match all {
                0 => Ok(()),
                _ => context::write_faults(f, "faults until then:", &self.history, self.moment()),
            };
        };
        let remark = if self.details.may_need_fewer { ", perhaps fewer" } else { "" };
        let heading = match shrunk.schedule.len() {
            0 => return writeln!(f, "it needs no fault of the plan, which has {all}"),
            needed => format!("faults that it needs ({needed} of {all}{remark}):"),
        };
        context::write_faults(f, &heading, &shrunk.history, Duration::MAX)
    }

    fn write_repeatability(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self.is_repeatable {
            Some(true) => "A replay of the seed was the same run.",
            Some(false) => {
                "A replay of the seed DIFFERS, so the command below may not repeat the failure. The workload depends on more \
                 than the seed. tokio's `select!` and `watch` choose at random: begin each `select!` with `biased;`, or build with \
                 RUSTFLAGS=\"--cfg tokio_unstable\" and use a `#[test]` without a runtime. Also look for the order of a `HashMap`, \
                 real clocks, random numbers, and state that outlives a run."
            }
            None if self.details.has_chosen_faults => {
                "The seed has run once. Without LEASEHOLD_FAULTS, `run_seeds` also finds the moment of a failure and its faults."
            }
            None => {
                "`run_seeds` also replays a failure, finds its moment and its faults, and writes a timeline."
            }
        };
        writeln!(f, "{text}")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.shown();
        writeln!(f, "seed {} fails:", self.seed)?;
        for violation in shown.violations.iter().take(VIOLATIONS_SHOWN) {
            writeln!(f, "  {violation}")?;
        }
        if shown.violations.len() > VIOLATIONS_SHOWN {
            writeln!(f, "  and {} more", shown.violations.len() - VIOLATIONS_SHOWN)?;
        }
        if !self.details.is_void {
            // A moment from runs that differ is no certain one, as its mark says.
            if self.is_repeatable != Some(false) || shown.details.located_until.is_none() {
                shown.write_moment(f)?;
            }
            self.write_faults(f)?;
            context::write_holders(f, &shown.history, shown.moment())?;
            context::write_events(f, shown, self.mark())?;
            named_leases::write(f, shown)?;
            self.write_repeatability(f)?;
            if self.may_be_of_real_clock() {
                writeln!(f, "{REAL_CLOCK_HINT}")?;
            }
        }
        if let Some(path) = &self.timeline {
            writeln!(f, "timeline: {}", path.display())?;
        }
        if let Some(error) = &self.details.timeline_error {
            writeln!(f, "no timeline: {error}")?;
        }
        match shown.replay_command() {
            Some(command) => write!(f, "replay it alone: {command}"),
            None => write!(f, "no seed has run"),
        }
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}
