//! The figures that are compared with the last release. The group is short, because `against-release` repeats it often.

use std::{path::Path, thread, time::Duration};

use crate::{
    Options,
    agent_commands::Watched,
    baseline, block_on,
    local_cluster::ClientLatency,
    meter::Meter,
    overload,
    process_cluster::ProcessCluster,
    report::{Report, Samples},
};

const TASKS: usize = 512;
/// Enough to fill every bounded buffer: the tombstones, the recent changes, the history and the cache of the log.
pub(crate) const PAIRS_TO_FILL: usize = 100_000;
const REST: Duration = Duration::from_millis(500);

pub(crate) fn measure(options: &Options, folder: &Path, report: &mut Report) {
    // Each new cluster waits for 10 s, so both start at once.
    let mut in_memory = thread::scope(|scope| {
        scope.spawn(|| {
            let mut cluster = ProcessCluster::start(Some(&folder.join("headline")), "default");
            idle_and_load(options, &mut cluster, "durable", report);
            latency(&mut cluster, folder, report);
            clients(options, &cluster, report);
            watchers(&mut cluster, report);
        });
        ProcessCluster::start(None, "default")
    });
    idle_and_load(options, &mut in_memory, "memory", report);
}

fn idle_and_load(options: &Options, cluster: &mut ProcessCluster, kind: &str, report: &mut Report) {
    thread::sleep(REST);
    let agents = Meter::at_rest(cluster, Duration::from_secs(options.pick(1, 2)));
    let percent: f64 = agents.iter().map(|agent| agent.cpu_percent).sum();
    let name = format!("{kind}: idle CPU of all three agents");
    report.add(&name, format!("{percent:.2} %"));

    let (leader, meter) = (cluster.leader(), Meter::start(cluster));
    cluster.call::<usize>(leader, &format!("run-pairs {TASKS} {PAIRS_TO_FILL}"));
    thread::sleep(REST);
    let agents = meter.read(cluster);
    let added = |at: usize| agents[at].added_mib;
    let name = |whose: &str| format!("{kind}: memory that {PAIRS_TO_FILL} pairs add and keep, {whose}");
    report.add(&name("the leader"), format!("{:.1} MiB", added(0)));
    report.add(&name("a follower"), format!("{:.1} MiB", (added(1) + added(2)) / 2.0));
    let sum: f64 = (0..3).map(added).sum();
    report.add(&name("all three"), format!("{sum:.1} MiB"));

    let meter = Meter::start(cluster);
    let rate: f64 = cluster.call(leader, &format!("pairs {TASKS} {}", options.pick(1_000, 2_000)));
    let agents = meter.read(cluster);
    let name = format!("{kind}: pairs, {TASKS} tasks at the leader");
    report.add(&name, format!("{rate:.0} /s"));
    let cores = agents.iter().map(|agent| agent.cpu_percent / 100.0).sum::<f64>();
    let name = format!("{kind}: CPU time of all three agents for each pair");
    report.add(&name, format!("{:.1} µs", cores / rate * 1e6));

    for (command, tasks, how) in [
        ("pairs", 64, ""),
        ("unconfirmed-pairs", 64, ", without waiting for the release"),
        ("unconfirmed-pairs", TASKS, ", without waiting for the release"),
    ] {
        let rate: f64 = cluster.call(leader, &format!("{command} {tasks} 1000"));
        report.add(&format!("{kind}: pairs, {tasks} tasks at the leader{how}"), format!("{rate:.0} /s"));
    }
    let rate = cluster.handovers_per_second(8, Duration::from_secs(1));
    report.add(&format!("{kind}: a handover among 8 tasks at all agents"), format!("{:.3} ms", 1e3 / rate));
}

fn clients(options: &Options, cluster: &ProcessCluster, report: &mut Report) {
    let rate = block_on(async {
        let clients = overload::connect(cluster.addresses(), "client", 3).await;
        overload::pairs_per_second(&clients, 64, REST, Duration::from_secs(options.pick(2, 4))).await
    });
    report.add("durable: pairs, three clients with 64 tasks each", format!("{rate:.0} /s"));
}

/// The watchers stay, so this uses a cluster for the last time.
fn watchers(cluster: &mut ProcessCluster, report: &mut Report) {
    for count in [0, 1_000] {
        let (leader, meter) = (cluster.leader(), Meter::start(cluster));
        let watched: Watched = cluster.call(leader, &format!("watched-pairs others {count}"));
        let micros = meter.read(cluster)[0].cpu_seconds * 1e6 / watched.pairs as f64;
        let name = format!("durable: CPU time of the leader for each pair, {count} watchers of other names");
        report.add(&name, format!("{micros:.1} µs"));
    }
}

/// The floor is measured before and after the latency, because the speed of the disk changes.
fn latency(cluster: &mut ProcessCluster, folder: &Path, report: &mut Report) {
    const SLICE: Duration = Duration::from_millis(200);
    let (leader, mut syncs) = (cluster.leader(), Samples::default());
    thread::sleep(SLICE);
    baseline::concurrent_syncs(folder, 3, SLICE, &mut syncs);
    let acquire = cluster.call::<ClientLatency>(leader, "latency 1000").acquire_ms.p50();
    baseline::concurrent_syncs(folder, 3, SLICE, &mut syncs);
    let floor = baseline::tcp_round_trip(SLICE / 2).p50() + syncs.p50();
    let name = "durable: acquire of one task at the leader, p50";
    report.add(name, format!("{acquire:.3} ms"));
    report.add("durable: its floor, a round trip and three syncs at once", format!("{floor:.3} ms"));
    report.add("durable: the acquire as a multiple of its floor", format!("{:.2} ×", acquire / floor));
}
