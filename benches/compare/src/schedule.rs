//! What is measured, and in which order.
//!
//! The speed of a shared machine changes from one minute to the next. So all clusters run from the start, and each figure
//! is measured for one peer after the other before the next figure. Only one cluster has load at a time.

use std::{
    collections::BTreeMap,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use harness::{
    Result, Samples,
    load::Latency,
    usage::{CpuMeter, resident_mib},
};

use crate::{
    cluster::Cluster,
    options::Options,
    peers::{Storage, System},
    results::{At, Figure, Results},
    worker::Command,
};

/// The number of tasks that pass one name among them.
pub(crate) const HANDOVER_TASKS: usize = 8;

/// Measures all figures. A peer that fails is stopped, and keeps the figures that it has.
pub(crate) fn measure(options: &Options, folder: &Path) -> Vec<Results> {
    let duration = options.duration;
    let mut runs = Runs::start(options, folder);
    runs.each("start", |cluster, results| {
        cluster.wait_for_workers()?;
        let leader = cluster.leader()?;
        results.version = cluster.call(leader, &Command::Version)?;
        Ok(())
    });
    idle(&mut runs, duration * 5);
    runs.each("warm-up", |cluster, results| {
        // Java compiles while it runs.
        let factor = if results.peer.system == System::ZooKeeper { 8 } else { 1 };
        warm_up(cluster, duration * factor)
    });
    for round in 1..=options.rounds {
        let step = |name: &str| format!("round {round} of {}: {name}", options.rounds);
        for at in [At::Leader, At::Follower] {
            runs.each(&step("latency"), |cluster, results| latency(cluster, results, at, duration / 2));
        }
        for (at, tasks) in [(At::Leader, 64), (At::Leader, 512), (At::Follower, 64)] {
            runs.each(&step("pairs"), |cluster, results| pairs(cluster, results, at, tasks, duration));
        }
        runs.each(&step("handovers"), |cluster, results| handovers(cluster, results, duration / 2));
    }
    runs.each("memory", |cluster, results| memory(cluster, results, Figure::MemoryAfterLoad));
    for round in 1..=options.rounds {
        runs.each(&format!("failover {round} of {}", options.rounds), |cluster, results| {
            failover(cluster, results, round, round == options.rounds)
        });
    }
    runs.0.into_iter().map(|(_, results)| results).collect()
}

/// The results of each peer, and its cluster until it fails.
struct Runs(Vec<(Option<Cluster>, Results)>);

impl Runs {
    fn start(options: &Options, folder: &Path) -> Self {
        let start = |peer| {
            let mut results = Results::new(peer);
            let cluster = Cluster::start(peer, folder).map_err(|error| results.fail("start", &error));
            (cluster.ok(), results)
        };
        Self(options.peers.iter().copied().map(start).collect())
    }

    /// Runs a step for one peer after the other.
    fn each(&mut self, name: &str, mut step: impl FnMut(&mut Cluster, &mut Results) -> Result<()>) {
        eprintln!("{name}");
        for (running, results) in &mut self.0 {
            let Some(cluster) = running else { continue };
            if let Err(error) = step(cluster, results) {
                results.fail(name, &error);
                eprint!("{}", cluster.last_output());
                *running = None;
            }
        }
    }
}

/// Waits up to 2 s until a cluster has done the work that a load has left, which would slow the next peer down.
fn settle(cluster: &mut Cluster) -> Result<()> {
    const BUSY_PERCENT: f64 = 25.0;
    let end = Instant::now() + Duration::from_secs(2);
    loop {
        let meter = CpuMeter::start(cluster.process_ids())?;
        thread::sleep(Duration::from_millis(30));
        if meter.percent()? < BUSY_PERCENT || Instant::now() > end {
            return Ok(());
        }
    }
}

/// The node with this role. A single server has no follower.
fn find_node(cluster: &mut Cluster, at: At) -> Result<Option<usize>> {
    let leader = cluster.leader()?;
    Ok(match at {
        At::Leader => Some(leader),
        At::Follower => (cluster.nodes() > 1).then(|| (leader + 1) % cluster.nodes()),
    })
}

/// Measures all peers at the same time, before their first load.
fn idle(runs: &mut Runs, duration: Duration) {
    thread::sleep(duration / 2);
    let mut meters = BTreeMap::new();
    runs.each("idle", |cluster, results| {
        meters.insert(results.peer.name, CpuMeter::start(cluster.process_ids())?);
        Ok(())
    });
    thread::sleep(duration);
    runs.each("idle: results", |cluster, results| {
        results.add(Figure::IdleCpu, meters[results.peer.name].percent()?);
        memory(cluster, results, Figure::IdleMemory)
    });
}

fn memory(cluster: &mut Cluster, results: &mut Results, figure: Figure) -> Result<()> {
    results.add(figure, cluster.process_ids().into_iter().map(resident_mib).sum::<Result<f64>>()?);
    Ok(())
}

fn warm_up(cluster: &mut Cluster, duration: Duration) -> Result<()> {
    let leader = cluster.leader()?;
    cluster.call::<f64>(leader, &Command::Pairs { tasks: 512, duration })?;
    settle(cluster)
}

fn latency(cluster: &mut Cluster, results: &mut Results, at: At, duration: Duration) -> Result<()> {
    let Some(node) = find_node(cluster, at)? else { return Ok(()) };
    let Latency { acquire_ms, .. } = cluster.call(node, &Command::Latency { duration })?;
    // A stall can take the whole time.
    if !acquire_ms.is_empty() {
        results.add(Figure::AcquireP50(at), acquire_ms.p50());
        results.add(Figure::AcquireP99(at), acquire_ms.p99());
    }
    settle(cluster)
}

fn pairs(
    cluster: &mut Cluster,
    results: &mut Results,
    at: At,
    tasks: usize,
    duration: Duration,
) -> Result<()> {
    let Some(node) = find_node(cluster, at)? else { return Ok(()) };
    let meters = cluster.process_ids().into_iter().map(|id| CpuMeter::start(vec![id]));
    let meters = meters.collect::<Result<Vec<_>>>()?;
    results.add(Figure::Pairs(at, tasks), cluster.call(node, &Command::Pairs { tasks, duration })?);

    let mut shares = Samples::default();
    for meter in &meters {
        shares.add(meter.percent()?);
    }
    if shares.len() > 1 {
        let (least, most) = shares.range();
        results.add(Figure::LeastBusyNode(at, tasks), least / most * 100.0);
    }
    settle(cluster)
}

/// The tasks are spread over all nodes.
fn handovers(cluster: &mut Cluster, results: &mut Results, duration: Duration) -> Result<()> {
    let nodes = cluster.nodes();
    for at in 0..nodes {
        cluster.send(at, &Command::Handovers { tasks: (HANDOVER_TASKS + at) / nodes, duration })?;
    }
    results.add(Figure::Handovers, (0..nodes).map(|at| cluster.receive::<f64>(at)).sum::<Result<f64>>()?);
    settle(cluster)
}

/// The time from SIGKILL for the leader to the next grant at a follower. Only for peers that sync each write, whose
/// node can come back with all its data for the next round.
fn failover(cluster: &mut Cluster, results: &mut Results, round: usize, is_last: bool) -> Result<()> {
    if results.peer.storage != Storage::Synced || cluster.nodes() == 1 {
        return Ok(());
    }
    let leader = cluster.leader()?;
    let survivor = (leader + 1 + round % 2) % cluster.nodes();
    // Makes the survivor connect to the leader. Each round kills the leader at another time between two heartbeats.
    cluster.call::<Latency>(survivor, &Command::Latency { duration: Duration::from_millis(100) })?;
    thread::sleep(Duration::from_millis(200 + round as u64 * 137 % 500));
    let start = Instant::now();
    cluster.kill(leader);
    cluster.call::<()>(survivor, &Command::FirstGrant { round })?;
    results.add(Figure::Failover, start.elapsed().as_secs_f64() * 1e3);
    if !is_last {
        cluster.restart(leader)?;
        cluster.leader()?;
        settle(cluster)?;
    }
    Ok(())
}
