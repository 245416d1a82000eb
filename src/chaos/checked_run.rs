//! A run with a nemesis and checkers, for one seed or for many.
//!
//! ```no_run
//! use leasehold::chaos::{FaultPlan, Sim, run_seeds, workload};
//!
//! run_seeds(0..3, |seed| {
//!     Sim::builder().seed(seed).agents(5).faults(FaultPlan::swarm()).workload(workload::leases).run()
//! })
//! .unwrap();
//! ```

use std::{
    collections::BTreeMap,
    fmt,
    future::Future,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use super::{
    builder::SimBuilder,
    check::{self, Violation},
    environment::machine,
    executor::TaskPanic,
    failure::{
        CHECK, Details, Failure, RUN,
        explain::explain,
        replay::{self, Program},
        variation::{self, Variation},
    },
    history::History,
    sim::{Abort, Outcome, Report, Sim, SimErrorKind},
};
use crate::runtime::{self, Either, failpoint::Failpoint, simulation::panic_message};

/// How long a workload may continue after the faults and the calm time.
const WORKLOAD_END_TIMEOUT: Duration = Duration::from_secs(300);

type Check<T> = Box<dyn Fn(&Report<T>) -> Result<(), String>>;

/// A run with a nemesis and checkers. Made by [`SimBuilder::workload`].
///
/// The checkers of all rules always run.
#[must_use = "nothing runs until run() is called"]
pub struct CheckedRun<F, T> {
    builder: SimBuilder,
    script: F,
    checks: Vec<Check<T>>,
}

impl<F, T> fmt::Debug for CheckedRun<F, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckedRun").field("builder", &self.builder).finish_non_exhaustive()
    }
}

impl<F, Fut, T> CheckedRun<F, T>
where
    F: FnOnce(Sim) -> Fut,
    Fut: Future<Output = T>,
{
    pub(super) fn new(builder: SimBuilder, script: F) -> Self {
        Self { builder, script, checks: Vec::new() }
    }

    /// Adds a check of the script's result and of the history. A panic of the check counts as its error.
    pub fn check(mut self, check: impl Fn(&Report<T>) -> Result<(), String> + 'static) -> Self {
        self.checks.push(Box::new(check));
        self
    }

    /// Runs the workload and the nemesis, then the checkers.
    ///
    /// # Errors
    /// [`Failure`] if a checker found a violation, an agent or the workload panicked, the workload used something that
    /// [isn't simulated](SimErrorKind::NotSimulated), or it did not end after all faults were undone. Call this inside of
    /// [`run_seeds`], which explains a failure.
    pub fn run(self) -> Result<Report<T>, Box<Failure>> {
        let Self { mut builder, script, checks } = self;
        let (number, Variation { faults, cut }) =
            variation::of_next_run().map(|(number, variation)| (Some(number), variation)).unwrap_or_default();
        let calm_time = builder.calm_time;
        let has_chosen_faults = faults.is_some();
        let (seed, founders, fault_time) = (builder.seed, builder.cluster.agents, builder.fault_time);
        let mut schedule = builder.faults.clone().unwrap_or_default().schedule(seed, founders, fault_time);
        if let Some(faults) = faults {
            replay::choose(&mut schedule, &faults).map_err(|text| Failure::without_run(seed, text))?;
            builder.faults = builder.faults.map(|plan| plan.only(schedule.iter().map(|(number, _)| *number)));
        }
        let script = |sim: Sim| async move {
            let time_limit = async {
                sim.finished().await;
                runtime::sleep(WORKLOAD_END_TIMEOUT).await;
            };
            match runtime::select2(script(sim.clone()), time_limit).await {
                Either::First(value) => Some(value),
                Either::Second(()) => None,
            }
        };
        // A destructor of the workload may panic after the run.
        let outcome = catch_unwind(AssertUnwindSafe(|| builder.execute(script, cut))).map_err(|payload| {
            let text = format!("the workload panicked while it was dropped: {}", panic_message(&*payload));
            let mut failure = Failure::without_run(seed, text);
            (failure.schedule, failure.details.program) = (schedule.clone(), Some(Program::current()));
            failure
        })?;
        let Outcome {
            report: Report { value, mut trace, mut history, simulated, polls, .. },
            panics,
            cut_at,
        } = outcome;
        let is_void = matches!(value, Err(Abort::NotSimulated(_)));
        // The checkers take what an unfinished run still lacks for a violation.
        let is_finished = cut.is_none() && matches!(value, Ok(_) | Err(Abort::Error(_)));
        let mut violations = if is_finished { check::all(&history) } else { Vec::new() };
        violations.extend(panics.iter().filter(|_| !is_void).map(panic_violation));
        match value {
            Ok(Some(value)) if panics.is_empty() => {
                let report = Report { seed, value, trace, history, simulated, polls };
                violations.extend(checks.iter().filter_map(|check| check_violation(check, &report)));
                if violations.is_empty() {
                    return Ok(report);
                }
                (trace, history) = (report.trace, report.history);
            }
            Ok(Some(_)) => {}
            Ok(None) => {
                let text = format!(
                    "the workload did not end within {WORKLOAD_END_TIMEOUT:?} after all faults were undone"
                );
                violations.push(Violation::new(RUN, simulated, text));
            }
            Err(abort) => violations.push(abort_violation(abort, simulated)),
        }
        violations.sort_by_key(|violation| violation.at);
        let mut failure = Failure::new(seed, violations);
        (failure.history, failure.trace, failure.schedule) = (history, trace, schedule);
        let (ended, program) = (simulated, Some(Program::current()));
        failure.details = Details {
            number,
            is_void,
            has_chosen_faults,
            polls,
            calm_time,
            ended,
            cut_at,
            program,
            ..Details::default()
        };
        Err(failure)
    }
}

fn check_violation<T>(check: &Check<T>, report: &Report<T>) -> Option<Violation> {
    let text = match catch_unwind(AssertUnwindSafe(|| check(report))) {
        Ok(result) => result.err()?,
        Err(payload) => panic_message(&*payload).to_owned(),
    };
    Some(Violation::new(CHECK, report.simulated, text))
}

fn panic_violation(panic: &TaskPanic) -> Violation {
    let agent = panic.machine.checked_sub(machine(0)).map(|agent| format!(", on agent {agent}"));
    let location = panic.location.as_ref().map(|location| format!(", at {location}"));
    let (agent, location) = (agent.unwrap_or_default(), location.unwrap_or_default());
    Violation::new(RUN, panic.at, format!("a task panicked: {}{agent}{location}", panic.message))
}

fn abort_violation(abort: Abort, end: Duration) -> Violation {
    match abort {
        Abort::NotSimulated(finding) => {
            Violation::new(RUN, finding.at, SimErrorKind::NotSimulated(finding.text).to_string())
        }
        Abort::Panic(payload, location) => {
            let location = location.map(|location| format!(", at {location}")).unwrap_or_default();
            Violation::new(RUN, end, format!("the workload panicked: {}{location}", panic_message(&*payload)))
        }
        Abort::Error(kind) => Violation::new(RUN, end, kind.to_string()),
    }
}

/// The summary of many runs.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Summary {
    /// The number of seeds.
    pub seeds: u64,
    /// The simulated time.
    pub simulated: Duration,
    /// The number of calls of the clients.
    pub calls: u64,
    /// For each [coverage goal](check::COVERAGE_GOALS), the number of seeds that reached it.
    pub goals: BTreeMap<&'static str, u64>,
    /// For each kind of fault, how often it was injected.
    pub faults: BTreeMap<&'static str, u64>,
    /// How often each failpoint was reached.
    #[doc(hidden)]
    pub failpoints_reached: BTreeMap<Failpoint, u64>,
    /// How often a fault happened at each failpoint.
    #[doc(hidden)]
    pub failpoint_hits: BTreeMap<Failpoint, u64>,
}

/// Some seeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seeds(pub Range<u64>);

impl From<Range<u64>> for Seeds {
    fn from(range: Range<u64>) -> Self {
        Self(range)
    }
}

/// Parses `7`, or `0..1000` without the last.
impl std::str::FromStr for Seeds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is neither a seed like 7 nor a range like 0..1000");
        let number = |text: &str| text.trim().parse::<u64>().map_err(|_| wrong());
        match text.split_once("..") {
            Some((first, end)) => Ok(Self(number(first)?..number(end)?)),
            None => {
                let seed = number(text)?;
                Ok(Self(seed..seed.saturating_add(1)))
            }
        }
    }
}

/// Runs each seed, and stops at the first that fails. For tests. With `LEASEHOLD_SEEDS=17` or
/// `LEASEHOLD_SEEDS=0..10000` in the environment, it runs these seeds instead. With `LEASEHOLD_FAULTS=3,17` or
/// `LEASEHOLD_FAULTS=none`, it injects only the faults with these numbers, and runs each seed once.
///
/// To explain a [`Failure`], it calls `run` with that seed many more times: to replay it, with fewer faults, and with an
/// earlier [end](Sim::finished). So `run` must build all of its state anew. It reports its progress on standard error.
/// The timeline is written to the folder
/// `leasehold-timelines` beside the running program.
///
/// Without `--release`, these lines in your workspace's `Cargo.toml` halve the time of a seed:
///
/// ```toml
/// [profile.dev.package.validit]
/// debug-assertions = false
/// ```
///
/// # Errors
/// The first [`Failure`], or one without a run if a variable is invalid.
pub fn run_seeds<T>(
    seeds: impl Into<Seeds>,
    mut run: impl FnMut(u64) -> Result<Report<T>, Box<Failure>>,
) -> Result<Summary, Box<Failure>> {
    let seeds = seeds.into();
    let first = seeds.0.start;
    let invalid = |text: String| Failure::without_run(first, text);
    let Seeds(range) = replay::chosen_seeds().map_err(invalid)?.unwrap_or(seeds);
    let usual = Variation { faults: replay::chosen_faults().map_err(invalid)?, cut: None };
    let mut summary = Summary::default();
    for seed in range {
        match variation::with(&usual, None, || run(seed)) {
            Ok(report) => summary.add(&report.history, report.simulated),
            Err(mut failure) => {
                explain(&mut failure, &usual, &mut || run(seed).err());
                return Err(failure);
            }
        }
    }
    Ok(summary)
}

impl Summary {
    /// Adds a run.
    #[doc(hidden)]
    pub fn add(&mut self, history: &History, simulated: Duration) {
        self.seeds += 1;
        self.simulated += simulated;
        self.calls += history.calls.len() as u64;
        for goal in check::reached_goals(history) {
            *self.goals.entry(goal).or_default() += 1;
        }
        for fault in &history.faults {
            *self.faults.entry(fault.label).or_default() += 1;
        }
        for (failpoint, count) in &history.failpoints_reached {
            *self.failpoints_reached.entry(*failpoint).or_default() += count;
        }
        for hit in &history.failpoint_hits {
            *self.failpoint_hits.entry(hit.failpoint).or_default() += 1;
        }
    }

    /// Adds the runs of another summary.
    pub fn merge(&mut self, other: &Self) {
        self.seeds += other.seeds;
        self.simulated += other.simulated;
        self.calls += other.calls;
        for (to, from) in [(&mut self.goals, &other.goals), (&mut self.faults, &other.faults)] {
            from.iter().for_each(|(name, count)| *to.entry(name).or_default() += count);
        }
        for (to, from) in [
            (&mut self.failpoints_reached, &other.failpoints_reached),
            (&mut self.failpoint_hits, &other.failpoint_hits),
        ] {
            from.iter().for_each(|(failpoint, count)| *to.entry(*failpoint).or_default() += count);
        }
    }

    /// The [coverage goals](check::COVERAGE_GOALS) that no seed reached.
    #[must_use]
    pub fn missed_goals(&self) -> Vec<&'static str> {
        check::COVERAGE_GOALS
            .iter()
            .map(|(name, _)| *name)
            .filter(|name| !self.goals.contains_key(name))
            .collect()
    }
}
