//! Large clusters: many learners, and a member that catches up from a large snapshot.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use crate::{
    Options,
    local_cluster::{self, LocalCluster},
    report::{Report, format_ms},
};

const VOTERS: usize = 5;
/// After 20,000 entries, the agents take a snapshot and purge their logs. Each pair of acquire and release has two
/// entries.
const PAIRS_BEYOND_THE_PURGE: usize = 24_000;

/// The latency of an acquire with five voters, without and with many learners.
pub(crate) async fn learners(options: &Options, folder: &Path, report: &mut Report) {
    let count = options.pick(10, 50);
    let duration = options.duration();
    for durable in [true, false] {
        let kind = if durable { "durable" } else { "memory" };
        let folder = folder.join(format!("learners-{kind}"));
        std::fs::create_dir_all(&folder).expect("a folder");
        let mut cluster = LocalCluster::start(VOTERS, durable.then_some(folder.as_path())).await;
        let leader = cluster.leader().await;
        let before = local_cluster::measure_latency(&leader, duration).await.acquire_ms;
        cluster.add_learners(count).await;
        let leader = cluster.leader().await;
        let after = local_cluster::measure_latency(&leader, duration).await.acquire_ms;
        report.add(&format!("{kind}: acquire with {VOTERS} voters, p50 / p99"), format_ms(&before));
        report.add(&format!("{kind}: the same with {count} learners"), format_ms(&after));
        cluster.stop().await;
    }
}

/// The latency of an acquire with many leases and waiters: while a member is down, and while it catches up from a
/// snapshot.
pub(crate) async fn snapshot(options: &Options, folder: &Path, report: &mut Report) {
    let count = options.pick(5_000, 100_000);
    let folder = folder.join("snapshot");
    std::fs::create_dir_all(&folder).expect("a folder");
    let mut cluster = LocalCluster::start(3, Some(&folder)).await;
    let leader = cluster.leader().await;
    let (_leases, mut waiters) = local_cluster::add_leases_and_waiters(&leader, count).await;
    let normal = local_cluster::measure_latency(&leader, options.duration() * 2).await.acquire_ms;
    report.add(&format!("acquire with {count} leases and {count} waiters, p50 / p99"), format_ms(&normal));

    let stopped = cluster.follower().await;
    let at = cluster.agents.iter().position(|agent| agent.status().node == stopped.status().node);
    let at = at.expect("it is a member");
    stopped.shutdown().await;
    drop(cluster.agents.remove(at));
    // The other tasks write enough entries for a snapshot and a purge.
    let done = AtomicBool::new(false);
    let (under_load, ()) = tokio::join!(
        local_cluster::measure_latency_while(&leader, || !done.load(Ordering::Relaxed)),
        async {
            local_cluster::run_pairs(&leader, 64, PAIRS_BEYOND_THE_PURGE).await;
            done.store(true, Ordering::Relaxed);
        }
    );
    report.add(
        "the same with 64 other tasks and one member down, p50 / p99",
        format_ms(&under_load.acquire_ms),
    );

    let start = Instant::now();
    let duration_min = options.duration() * 2;
    done.store(false, Ordering::Relaxed);
    let is_running = || !done.load(Ordering::Relaxed) || start.elapsed() < duration_min;
    let (meanwhile, (restarted, catch_up)) =
        tokio::join!(local_cluster::measure_latency_while(&leader, is_running), async {
            let restarted = cluster.restart(at).await;
            let target = leader.status().applied;
            while restarted.status().applied < target {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            done.store(true, Ordering::Relaxed);
            (restarted, start.elapsed())
        });
    let meanwhile = meanwhile.acquire_ms;
    report.add(
        "restart of the member until it has caught up from a snapshot",
        format!("{:.2} s", catch_up.as_secs_f64()),
    );
    let target = 5.0 * normal.p99();
    report.at_most(
        "acquire meanwhile, p50 / p99",
        format_ms(&meanwhile),
        meanwhile.p99(),
        target,
        &format!("5 × its normal p99 = {target:.3} ms"),
    );
    waiters.shutdown().await;
    cluster.agents.push(restarted);
    cluster.stop().await;
}
