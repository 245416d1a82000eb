//! Large clusters: many leases, many learners, many waiters, and a member that catches up from a large snapshot.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use crate::{
    Options, baseline, format_ms,
    local_cluster::{self, ClientLatency, LocalCluster},
    process_cluster::ProcessCluster,
    report::{Report, Samples},
};

const VOTERS: usize = 5;
/// After 20,000 entries, the agents take a snapshot and purge their logs. Each pair of acquire and release has two
/// entries.
const PAIRS_BEYOND_THE_PURGE: usize = 24_000;

/// The latency of an acquire while more and more leases are held. Their ttl is so long that none is renewed meanwhile.
///
/// The speed of a disk changes during a run, so each latency has the time of a sync beside it.
pub(crate) fn held(options: &Options, folder: &Path, report: &mut Report) {
    let mut cluster = ProcessCluster::start(Some(&folder.join("held")), "default");
    assert!(cluster.call::<bool>(0, "memory-budget 2000000000"));
    // A new cluster still creates its log files. Without this, only the first row would pay for that.
    let leader = cluster.leader();
    cluster.call::<f64>(leader, &format!("pairs 64 {}", 2 * options.duration().as_millis()));
    let mut held = 0;
    // A cluster holds a million at most, and the leader counts acquires twice for a moment.
    for count in [10, 10_000, options.pick(50_000, 999_000)] {
        cluster.acquire_leases(count - held, Duration::from_secs(3_600), false);
        held = count;
        let mut sync = Samples::default();
        baseline::append_and_sync(folder, options.duration() / 3, &mut sync);
        let leader = cluster.leader();
        let latency: ClientLatency =
            cluster.call(leader, &format!("latency {}", 3 * options.duration().as_millis()));
        report.add(
            &format!("durable: acquire with {count} leases held, p50 / p99"),
            format!("{} (fdatasync {:.3})", format_ms(&latency.acquire_ms), sync.p50()),
        );
    }
}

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
        let mut sync = Samples::default();
        tokio::task::block_in_place(|| baseline::append_and_sync(&folder, duration / 3, &mut sync));
        let after = local_cluster::measure_latency(&leader, duration).await.acquire_ms;
        report.add(&format!("{kind}: acquire with {VOTERS} voters, p50 / p99"), format_ms(&before));
        let (target, text) = if durable {
            (3.0 * sync.p50(), format!("3 × fdatasync = {:.3} ms", 3.0 * sync.p50()))
        } else {
            (0.25, "0.25 ms".to_owned())
        };
        let name = format!("{kind}: the same with {count} learners");
        report.at_most(&name, format_ms(&after), after.p50(), target, &text);
        cluster.stop().await;
    }
}

/// The latency of an acquire at the leader, while many concurrent requests at a follower join the queue of one name.
pub(crate) async fn waiters(options: &Options, folder: &Path, report: &mut Report) {
    let count = options.pick(5_000, 100_000);
    let folder = folder.join("waiters");
    std::fs::create_dir_all(&folder).expect("a folder");
    let cluster = LocalCluster::start(3, Some(&folder)).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let normal = local_cluster::measure_latency(&leader, options.duration()).await.acquire_ms;
    report.add("acquire, p50 / p99", format_ms(&normal));
    let held = leader.acquire("bench/held").await.expect("a free name");
    let (term, done, start) = (leader.status().term, AtomicBool::new(false), Instant::now());
    let (meanwhile, mut waiters) = tokio::join!(
        local_cluster::measure_latency_while(&leader, || !done.load(Ordering::Relaxed)),
        async {
            let waiters = local_cluster::add_waiters(&follower, "bench/held", count).await;
            done.store(true, Ordering::Relaxed);
            waiters
        }
    );
    let seconds = start.elapsed().as_secs_f64();
    report.add(
        &format!("{count} concurrent requests at a follower: time until all are queued"),
        format!("{seconds:.2} s"),
    );
    report.add("acquire meanwhile, p50 / p99", format_ms(&meanwhile.acquire_ms));
    report.add("leader changes meanwhile", format!("{}", leader.status().term - term));
    waiters.shutdown().await;
    drop(held);
    cluster.stop().await;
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
    cluster.agents.remove(at);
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
