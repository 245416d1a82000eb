//! The performance of a whole cluster, compared with targets and with the speed of the machine.
//!
//! `cargo bench -p benchmarks --bench cluster` measures everything and prints one table. Options:
//!
//! - `-- --quick` takes less time and is less exact.
//! - `-- NAME…` measures only the groups in [`GROUPS`] whose name contains one of these.
//! - `-- --long` adds what takes minutes: the largest sizes of `growth`, `tasks` with data directories, and a million
//!   acquires and releases in `disk`.
//! - `-- clients --clients=10000,dead` measures one case of that group. With `--features tls`, the group also measures TLS.
//! - `-- agents --agents=3,50` measures fleets of these sizes. With `--features tls`, they use TLS.
//! - `-- --json` prints the table as one line of JSON. `benches/against-release` reads it, to compare two commits.
//!
//! The groups `allocations`, `expiry`, `disk`, `learners`, `snapshot`, `schedules` and `shards` have all their agents in this process. In the others,
//! each agent is a process. In `hosts` and `packets` they talk over TLS between network namespaces, otherwise over loopback TCP.

#![allow(
    clippy::disallowed_methods,
    clippy::expect_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a benchmark measures real time, prints its results, and panics at the first error"
)]

mod agent_commands;
mod agents;
#[cfg(feature = "allocations")]
mod allocations;
mod baseline;
mod clients;
mod disk;
mod failures;
mod growth;
mod headline;
#[cfg(feature = "tls")]
mod hosts;
mod idle;
#[cfg(feature = "instructions")]
mod instructions;
mod local_cluster;
mod meter;
mod overload;
mod process_cluster;
mod report;
mod scale;
#[cfg(feature = "cron")]
mod schedules;
mod shards;
mod speed;
mod tasks;

use std::{path::Path, time::Duration};

use report::{Report, format_ms};

type Measure = fn(&Options, &Path, &mut Report);

/// The groups of measurements, in the order in which they run.
const GROUPS: &[(&str, Measure)] = &[
    ("headline", headline::measure),
    #[cfg(feature = "tls")]
    ("hosts", hosts::measure),
    #[cfg(feature = "tls")]
    ("packets", hosts::cost_of_small_packets),
    #[cfg(feature = "allocations")]
    ("allocations", |_, folder, report| block_on(allocations::measure(folder, report))),
    #[cfg(feature = "instructions")]
    ("instructions", instructions::measure),
    ("durable", |options, folder, report| speed::latency_and_throughput(options, folder, true, report)),
    ("memory", |options, folder, report| speed::latency_and_throughput(options, folder, false, report)),
    ("tasks", tasks::measure),
    ("expiry", |options, _, report| block_on(failures::expiry(options, report))),
    ("failover", failures::failover),
    ("idle", idle::three_agents),
    ("agents", agents::measure),
    ("silent-leader", agents::check_silent_leader),
    ("clients", clients::measure),
    ("overload", overload::measure),
    ("growth-leases", growth::leases),
    ("growth-waiters", growth::waiters),
    ("growth-watchers", growth::watchers),
    ("disk", |options, folder, report| block_on(disk::measure(options, folder, report))),
    ("learners", |options, folder, report| block_on(scale::learners(options, folder, report))),
    ("snapshot", |options, folder, report| block_on(scale::snapshot(options, folder, report))),
    #[cfg(feature = "cron")]
    ("schedules", |options, folder, report| block_on(schedules::measure(options, folder, report))),
    ("shards", |options, folder, report| block_on(shards::rebalancing(options, folder, report))),
];

struct Options {
    quick: bool,
    long: bool,
    /// The groups to measure. All if it is empty.
    names: Vec<String>,
}

impl Options {
    fn includes(&self, group: &str) -> bool {
        self.names.is_empty() || self.names.iter().any(|name| group.contains(name.as_str()))
    }

    fn pick<T>(&self, quick: T, full: T) -> T {
        if self.quick { quick } else { full }
    }

    /// How long to measure one rate or latency.
    fn duration(&self) -> Duration {
        self.pick(Duration::from_secs(1), Duration::from_secs(3))
    }
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.first().is_some_and(|first| first == process_cluster::AGENT_ARG) {
        return process_cluster::run_agent(&args[1..]);
    }
    if args.first().is_some_and(|first| first == clients::CLIENTS_ARG) {
        return clients::run_clients(&args[1..]);
    }
    let options = Options {
        quick: args.iter().any(|arg| arg == "--quick"),
        long: args.iter().any(|arg| arg == "--long"),
        names: args.iter().filter(|arg| !arg.starts_with("--")).cloned().collect(),
    };
    let groups: Vec<&str> = GROUPS.iter().map(|(group, _)| *group).collect();
    if let Some(unknown) =
        options.names.iter().find(|name| !groups.iter().any(|group| group.contains(name.as_str())))
    {
        eprintln!("there is no group {unknown}; the groups are {}", groups.join(", "));
        std::process::exit(2);
    }
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder on this disk");
    let mut report = Report::default();
    println!("cores: {}, {}", std::thread::available_parallelism().map_or(0, usize::from), load_average());

    let round_trip = baseline::tcp_round_trip(options.duration() / 10);
    report.add("loopback TCP round trip, p50 / p99", format_ms(&round_trip));
    for (_, measure) in GROUPS.iter().filter(|(group, _)| options.includes(group)) {
        measure(&options, folder.path(), &mut report);
    }
    println!("at the end: {}", load_average());
    if args.iter().any(|arg| arg == "--json") { report.print_json() } else { report.print() }
}

fn block_on<T>(group: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime").block_on(group)
}

fn load_average() -> String {
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    format!("load average {}", load.split(' ').take(3).collect::<Vec<_>>().join(" "))
}
