//! The subcommands of `chaos` that need its feature. They run simulated clusters under injected faults, replay a seed, and find the
//! faults that break it.

use std::{fmt, path::PathBuf, str::FromStr, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use leasehold::{
    chaos::{Failure, FaultPlan, Report, Seeds, Summary, shrink, timeline, workload},
    time::{Clock as _, SystemClock},
};

use crate::{
    error::{CliError, print_error},
    output::{self, Table},
};

/// How often to report progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The value of `--only` for no faults at all.
const NO_FAULTS: &str = "none";
/// An error lists at most this many violations.
const VIOLATIONS_SHOWN_MAX: usize = 5;

#[derive(Subcommand)]
pub(super) enum SimulationCommand {
    /// Run many seeds, and stop at the first that breaks a rule
    Run(RunArgs),
    /// Run one seed again, exactly as before, and print its faults
    Replay(ReplayArgs),
    /// Run one seed again, and draw it in an HTML file
    Report(ReportArgs),
    /// Find the faults that make a seed fail
    Shrink(SeedArgs),
}

#[derive(Args)]
struct ClusterArgs {
    /// The number of agents in each cluster
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=9), value_name = "N")]
    agents: u8,
    /// The kinds of faults
    #[arg(long, value_enum, default_value_t = FaultKind::Swarm)]
    faults: FaultKind,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FaultKind {
    /// Every fault that leasehold is designed for
    Swarm,
    /// Also clocks that are wrong by more than allowed; then only fencing is checked
    BeyondDrift,
    /// No faults
    None,
}

#[derive(Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// One seed, or a range without its end
    #[arg(long, default_value = "0..100", value_parser = Seeds::from_str, value_name = "SEEDS")]
    seeds: Seeds,
    /// Run for this many minutes, beginning with the first seed and ignoring the last
    #[arg(long, value_name = "MINUTES")]
    minutes: Option<u64>,
}

#[derive(Args)]
pub(super) struct SeedArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The seed
    seed: u64,
}

#[derive(Args)]
pub(super) struct ReportArgs {
    #[command(flatten)]
    seed: SeedArgs,
    /// Inject only the faults with these numbers, or "none"
    #[arg(long, value_name = "NUMBER,…")]
    only: Option<FaultNumbers>,
    /// The file to write
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

#[derive(Args)]
pub(super) struct ReplayArgs {
    #[command(flatten)]
    seed: SeedArgs,
    /// Inject only the faults with these numbers, or "none"
    #[arg(long, value_name = "NUMBER,…")]
    only: Option<FaultNumbers>,
    /// Print every event
    #[arg(long)]
    trace: bool,
}

/// The numbers of some faults in a seed's schedule.
#[derive(Clone)]
struct FaultNumbers(Vec<usize>);

impl FromStr for FaultNumbers {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == NO_FAULTS {
            return Ok(Self(Vec::new()));
        }
        let parse = |number: &str| {
            let error = |_| format!("{number:?} is not a number; write 3,17 or {NO_FAULTS:?}");
            number.trim().parse().map_err(error)
        };
        text.split(',').map(parse).collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for FaultNumbers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str(NO_FAULTS);
        }
        let numbers: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&numbers.join(","))
    }
}

impl ClusterArgs {
    fn faults(&self, only: Option<&FaultNumbers>) -> FaultPlan {
        let faults = match self.faults {
            FaultKind::Swarm => FaultPlan::swarm(),
            FaultKind::BeyondDrift => FaultPlan::swarm_beyond_drift_bound(),
            FaultKind::None => FaultPlan::none(),
        };
        match only {
            Some(FaultNumbers(numbers)) => faults.only(numbers.iter().copied()),
            None => faults,
        }
    }

    fn run(&self, seed: u64, only: Option<&FaultNumbers>) -> Result<Report<()>, Box<Failure>> {
        workload::cluster(seed, self.agents.into(), self.faults(only)).workload(workload::leases).run()
    }

    /// The command that runs a seed again.
    fn replay_command(&self, seed: u64, only: Option<&FaultNumbers>) -> String {
        let faults = match self.faults {
            FaultKind::Swarm => "",
            FaultKind::BeyondDrift => " --faults beyond-drift",
            FaultKind::None => " --faults none",
        };
        let only = only.map(|only| format!(" --only {only}")).unwrap_or_default();
        format!("leasehold chaos replay {seed} --agents {}{faults}{only}", self.agents)
    }

    fn error(&self, failure: &Failure, only: Option<&FaultNumbers>) -> CliError {
        let violations: Vec<String> =
            failure.violations.iter().take(VIOLATIONS_SHOWN_MAX).map(ToString::to_string).collect();
        CliError::new(format!(
            "seed {} fails:\n  {}\nto replay it: {}",
            failure.seed,
            violations.join("\n  "),
            self.replay_command(failure.seed, only)
        ))
    }
}

/// Blocks the thread: a simulation uses one core, and never waits.
pub(super) fn simulate(command: &SimulationCommand) -> Result<(), CliError> {
    match command {
        SimulationCommand::Run(args) => run(args),
        SimulationCommand::Replay(args) => replay(args),
        SimulationCommand::Report(args) => report(args),
        SimulationCommand::Shrink(args) => shrink_seed(args),
    }
}

fn run(args: &RunArgs) -> Result<(), CliError> {
    let Seeds(seeds) = args.seeds.clone();
    let start = SystemClock.now();
    let mut last_progress = start;
    let time_limit = args.minutes.map(|minutes| Duration::from_secs(minutes.saturating_mul(60)));
    let end = if time_limit.is_some() { u64::MAX } else { seeds.end };
    let mut summary = Summary::default();
    for seed in seeds.start..end {
        let report = args.cluster.run(seed, None).map_err(|failure| args.cluster.error(&failure, None))?;
        summary.add(&report.history, report.simulated);
        let now = SystemClock.now();
        if time_limit.is_some_and(|limit| now.since(start) >= limit) {
            break;
        }
        if now.since(last_progress) >= PROGRESS_INTERVAL {
            last_progress = now;
            print_error(&format!("{} seeds so far, up to {seed}; no rule was broken", summary.seeds));
        }
    }
    let simulated = summary.simulated.as_secs_f64();
    let speed = simulated / SystemClock.now().since(start).as_secs_f64().max(0.001);
    output::print_line(&format!(
        "{} seeds, {simulated:.0} simulated seconds ({speed:.0} per second), {} client operations: no rule was broken",
        summary.seeds, summary.calls
    ))?;
    let mut table = Table::new(&["FAULT", "TIMES"]);
    summary.faults.iter().for_each(|(fault, count)| table.add_row([(*fault).to_owned(), count.to_string()]));
    table.print()?;
    let mut table = Table::new(&["FAILPOINT", "REACHED", "FAULTS"]);
    for (failpoint, reached) in &summary.failpoints_reached {
        let faults = summary.failpoint_hits.get(failpoint).copied().unwrap_or_default();
        table.add_row([failpoint.to_string(), reached.to_string(), faults.to_string()]);
    }
    table.print()?;
    let mut table = Table::new(&["COVERAGE GOAL", "SEEDS"]);
    summary.goals.iter().for_each(|(goal, count)| table.add_row([(*goal).to_owned(), count.to_string()]));
    table.print()?;
    summary
        .missed_goals()
        .into_iter()
        .try_for_each(|goal| output::print_line(&format!("never reached: {goal}")))
}

fn replay(args: &ReplayArgs) -> Result<(), CliError> {
    let (SeedArgs { cluster, seed }, only) = (&args.seed, args.only.as_ref());
    let result = cluster.run(*seed, only);
    let (history, trace) = match &result {
        Ok(report) => (&report.history, &report.trace),
        Err(failure) => (&failure.history, &failure.trace),
    };
    if args.trace {
        output::print_line(&trace.to_string())?;
    }
    for fault in &history.faults {
        output::print_line(&fault.to_string())?;
    }
    for hit in &history.failpoint_hits {
        output::print_line(&hit.to_string())?;
    }
    output::print_line(&format!("{} events, hash {:016x}", trace.count, trace.hash))?;
    result.map_err(|failure| cluster.error(&failure, only))?;
    output::print_line("no rule was broken")
}

fn report(args: &ReportArgs) -> Result<(), CliError> {
    let (SeedArgs { cluster, seed }, only) = (&args.seed, args.only.as_ref());
    let command = cluster.replay_command(*seed, only);
    let page = match cluster.run(*seed, only) {
        Ok(report) => timeline(&report.history, &[], &command),
        Err(failure) => timeline(&failure.history, &failure.violations, &command),
    };
    let path = args.out.display();
    std::fs::write(&args.out, page).map_err(|error| CliError::new(format!("can't write {path}: {error}")))?;
    output::print_line(&format!("wrote {path}"))
}

fn shrink_seed(args: &SeedArgs) -> Result<(), CliError> {
    let SeedArgs { cluster, seed } = args;
    let Err(failure) = cluster.run(*seed, None) else {
        return output::print_line(&format!("seed {seed} breaks no rule, so there is nothing to shrink"));
    };
    let mut runs = 0;
    let needed = shrink(&failure, |only| {
        runs += 1;
        cluster.run(*seed, Some(&FaultNumbers(only.to_vec()))).map(drop)
    });
    output::print_line(&format!(
        "{} of {} faults are enough (found in {runs} runs):",
        needed.len(),
        failure.schedule.len()
    ))?;
    for (number, fault) in failure.schedule.iter().filter(|(number, _)| needed.contains(number)) {
        output::print_line(&format!("#{number:<3} {fault}"))?;
    }
    let command = cluster.replay_command(*seed, Some(&FaultNumbers(needed)));
    output::print_line(&format!("to replay it: {command}"))
}
