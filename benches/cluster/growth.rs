//! How time and memory grow with ten times the leases, waiters and watchers.
//!
//! Each measurement has a new cluster with data directories, because a process keeps memory that it has once used. The sizes
//! take turns, so that a slow minute of the machine hits all of them.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use leasehold::settings::Timing;

use crate::{
    Options,
    agent_commands::{Queueing, Watched, held_name},
    local_cluster::ClientLatency,
    meter::{Cost, Meter},
    process_cluster::ProcessCluster,
    report::{Report, Samples, in_turn},
};

/// What was measured, its value and its unit.
type Figure = (&'static str, f64, &'static str);

/// Measures each size in each round. The last size needs `--long`.
fn compare_sizes(
    options: &Options,
    folder: &Path,
    report: &mut Report,
    (things, sizes): (&str, &[usize]),
    measure: impl Fn(&mut ProcessCluster, usize) -> Vec<Figure>,
) {
    let sizes = &sizes[..sizes.len() - usize::from(!options.long)];
    let mut runs: Vec<(usize, Figure)> = Vec::new();
    for at in in_turn(sizes.len(), options.pick(1, 3)) {
        let folder = tempfile::tempdir_in(folder).expect("a folder");
        let mut cluster = ProcessCluster::start(Some(folder.path()), "default");
        let leader = cluster.leader();
        let term: u64 = cluster.call(leader, "term");
        let mut figures = measure(&mut cluster, sizes[at]);
        figures.push(("elections", (cluster.call::<u64>(leader, "term") - term) as f64, ""));
        runs.extend(figures.into_iter().map(|figure| (sizes[at], figure)));
    }
    while let Some(&(_, (what, _, unit))) = runs.first() {
        let mut smaller: Option<(usize, f64)> = None;
        for &size in sizes {
            let is_it = |run: &mut (usize, Figure)| run.0 == size && run.1.0 == what;
            let samples: Samples = runs.extract_if(.., is_it).map(|(_, (_, value, _))| value).collect();
            if samples.is_empty() {
                continue;
            }
            let mut value = samples.median_and_range(unit);
            if let Some((size, median)) = smaller.filter(|(size, median)| *size > 0 && *median > 0.0) {
                value += &format!(", {:.1} × that of {size}", samples.p50() / median);
            }
            report.add(&format!("{size} {things}: {what}"), value);
            smaller = Some((size, samples.p50()));
        }
    }
}

fn added_memory(agents: &[Cost]) -> [Figure; 2] {
    let added = |at: usize| agents[at].added_mib;
    [("added memory, the leader", added(0), "MiB"), ("added memory, a follower", added(1), "MiB")]
}

fn latency(cluster: &mut ProcessCluster) -> [Figure; 2] {
    let leader = cluster.leader();
    let acquire = cluster.call::<ClientLatency>(leader, "latency 400").acquire_ms;
    [("another acquire, p50", acquire.p50(), "ms"), ("another acquire, p99", acquire.p99(), "ms")]
}

/// Kills the leader, starts it again, and waits until so many of its leases have expired. That should be the only election of the run.
fn failover(cluster: &mut ProcessCluster, expiring: usize) -> [Figure; 2] {
    let leader = cluster.leader();
    let next_grant = cluster.fail_over(leader, 0, false);
    // A new leader that stalls after its first grant is deposed in this time.
    std::thread::sleep(Duration::from_secs(4));

    let start = Instant::now();
    cluster.restart(leader);
    let restart = start.elapsed();

    if let Some(last) = expiring.checked_sub(1) {
        cluster.acquire_and_release(leader, &held_name(format!("agent-{leader}"), last));
    }
    [
        ("from the leader's death to the next grant", next_grant.as_secs_f64() * 1e3, "ms"),
        ("restart of that agent", restart.as_secs_f64(), "s"),
    ]
}

/// Each agent holds a third of the leases.
pub(crate) fn leases(options: &Options, folder: &Path, report: &mut Report) {
    // A cluster holds a million at most, and the leader counts acquires twice for a moment.
    let sizes = [0, 10_000, 100_000, 999_000];
    compare_sizes(options, folder, report, ("leases", &sizes), |cluster, count| {
        // With the default ttl, a million leases need more renewals than two cores can do.
        let is_renewed = count <= 100_000;
        let ttl = Timing::default().ttl * if is_renewed { 1 } else { 360 };
        assert!(cluster.call::<bool>(0, "memory-budget 2000000000"));
        let (meter, start) = (Meter::start(cluster), Instant::now());
        cluster.acquire_leases(count, ttl, true);
        let mut figures = vec![("time to acquire all", start.elapsed().as_secs_f64(), "s")];
        if is_renewed {
            // Each lease is renewed once in this time.
            let period = ttl / 3;
            std::thread::sleep(period / 10);
            let agents = Meter::at_rest(cluster, period);
            figures.push(("CPU for renewals, the leader", agents[0].cpu_percent, "%"));
            figures.push(("CPU for renewals, a follower", agents[1].cpu_percent, "%"));
        }
        figures.extend(added_memory(&meter.read(cluster)));
        figures.extend(latency(cluster));
        figures.push(("lost", (count / 3 * 3 - cluster.count_valid_leases()) as f64, ""));
        figures.extend(failover(cluster, if is_renewed { count / 3 } else { 0 }));
        figures
    });
}

/// The leader holds a name, and all waiters ask a follower for it at the same time.
pub(crate) fn waiters(options: &Options, folder: &Path, report: &mut Report) {
    compare_sizes(options, folder, report, ("waiters", &[1_000, 10_000, 100_000]), |cluster, count| {
        let (leader, meter) = (cluster.leader(), Meter::start(cluster));
        let follower = (leader + 1) % 3;
        cluster.call::<()>(leader, "hold-queue");
        cluster.send(leader, &format!("observe-queueing {count}"));
        cluster.call::<()>(follower, &format!("wait {count}"));
        let queueing: Queueing = cluster.receive(leader);
        let mut figures = vec![
            ("time until all are queued", queueing.seconds, "s"),
            ("longest other acquire meanwhile", queueing.longest_acquire_ms, "ms"),
        ];
        figures.extend(added_memory(&meter.read(cluster)));
        figures.extend(latency(cluster));
        cluster.call::<()>(leader, "release-all");
        figures.push(("one handover", cluster.call(follower, "handover-ms 200"), "ms"));
        figures.push(("time until the others have given up", cluster.call(follower, "stop-waiting"), "s"));
        figures
    });
}

/// The watchers run in the leader's process, where they take the most time from other requests.
pub(crate) fn watchers(options: &Options, folder: &Path, report: &mut Report) {
    let kinds: [(_, _, &[usize]); 2] = [
        ("watchers of other names", "others", &[0, 100, 1_000, 10_000]),
        ("watchers of every change", "all", &[100, 1_000, 10_000]),
    ];
    for (things, kind, sizes) in kinds {
        compare_sizes(options, folder, report, (things, sizes), |cluster, count| {
            let (leader, meter) = (cluster.leader(), Meter::start(cluster));
            let watched: Watched = cluster.call(leader, &format!("watched-pairs {kind} {count}"));
            let agents = meter.read(cluster);
            let mut figures = vec![
                ("time for each pair", watched.seconds * 1e6 / watched.pairs as f64, "µs"),
                (
                    "CPU time of the leader for each pair",
                    agents[0].cpu_seconds * 1e6 / watched.pairs as f64,
                    "µs",
                ),
                added_memory(&agents)[0],
            ];
            figures.extend((kind == "all").then_some(("have missed changes", watched.lagged as f64, "")));
            figures
        });
    }
}
