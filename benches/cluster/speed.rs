//! Latency and throughput of acquires, handovers and renewals.

use std::path::Path;

use crate::{
    Options, baseline,
    local_cluster::ClientLatency,
    process_cluster::ProcessCluster,
    report::{Report, Samples, format_ms},
};

pub(crate) fn latency_and_throughput(options: &Options, folder: &Path, durable: bool, report: &mut Report) {
    let kind = if durable { "durable" } else { "memory" };
    let folder = folder.join(kind);
    std::fs::create_dir_all(&folder).expect("a folder");
    let mut cluster = ProcessCluster::start(durable.then_some(folder.as_path()), "default");
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let (duration, rounds) = (options.duration(), options.pick(1, 3));
    let ms = duration.as_millis();

    // The disk is measured before each latency, so that both are measured under the same conditions.
    let mut sync = Samples::default();
    let (mut at_leader, mut at_follower) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        for (agent, latencies) in [(leader, &mut at_leader), (follower, &mut at_follower)] {
            if durable {
                baseline::append_and_sync(&folder, duration / 3, &mut sync);
            }
            latencies.push(cluster.call(agent, &format!("latency {ms}")));
        }
    }
    let latency = MedianLatency::of(&at_leader);
    if durable {
        let value = format!("{} (p10 {:.3})", format_ms(&sync), sync.quantile(0.1));
        report.add("512-byte append + fdatasync, p50 / p99", value);
    }
    report.add(&format!("{kind}: acquire at the leader, p50 / p99"), latency.acquire());
    report.add(&format!("{kind}: acquire + release at the leader, p50 / p99"), latency.pair());
    let follower_latency = MedianLatency::of(&at_follower);
    report.add(&format!("{kind}: acquire at a follower, p50 / p99"), follower_latency.acquire());
    report.add(&format!("{kind}: acquire + release at a follower, p50 / p99"), follower_latency.pair());

    let (mut pairs_64, mut pairs_512, mut pairs_at_follower) = <(Samples, Samples, Samples)>::default();
    let (mut handovers, mut renewals, mut renewals_at_follower) = <(Samples, Samples, Samples)>::default();
    let mut log_entries = 0;
    for _ in 0..rounds {
        pairs_64.add(cluster.call(leader, &format!("pairs 64 {ms}")));
        pairs_512.add(cluster.call(leader, &format!("pairs 512 {ms}")));
        pairs_at_follower.add(cluster.call(follower, &format!("pairs 64 {ms}")));
        handovers.add(cluster.handovers_per_second(8, duration));
        let (rate, entries) = cluster.call::<(f64, u64)>(leader, &format!("renewals 64 {ms}"));
        renewals.add(rate);
        log_entries += entries;
        renewals_at_follower.add(cluster.call::<(f64, u64)>(follower, &format!("renewals 64 {ms}")).0);
    }
    for (what, rates) in [
        ("acquire + release, 64 tasks at the leader", pairs_64),
        ("acquire + release, 512 tasks at the leader", pairs_512),
        ("acquire + release, 64 tasks at a follower", pairs_at_follower),
        ("one lease passed among 8 tasks at all agents", handovers),
        ("renewals, 64 tasks at the leader", renewals),
        ("renewals, 64 tasks at a follower", renewals_at_follower),
    ] {
        report.add(&format!("{kind}: {what}"), rates.median_and_range("/s"));
    }
    let name = format!("{kind}: log entries of the renewals at the leader");
    report.at_most(&name, log_entries.to_string(), log_entries as f64, 0.0, "0");
    if !durable {
        let one_thread = cluster.call::<f64>(leader, "check 1");
        let two_threads = cluster.call::<f64>(leader, "check 2");
        report.at_most("check(), 1 thread", format!("{one_thread:.0} ns"), one_thread, 100.0, "100 ns");
        report.add("check(), 2 threads with 2 leases, the slower one", format!("{two_threads:.0} ns"));
    }
}

/// The medians of several measurements with one client, in ms.
struct MedianLatency {
    acquire_p10: f64,
    acquire_p50: f64,
    acquire_p99: f64,
    pair_p50: f64,
    pair_p99: f64,
}

impl MedianLatency {
    fn of(measurements: &[ClientLatency]) -> Self {
        let median = |value_of: &dyn Fn(&ClientLatency) -> f64| {
            measurements.iter().map(value_of).collect::<Samples>().p50()
        };
        Self {
            acquire_p10: median(&|latency| latency.acquire_ms.quantile(0.1)),
            acquire_p50: median(&|latency| latency.acquire_ms.p50()),
            acquire_p99: median(&|latency| latency.acquire_ms.p99()),
            pair_p50: median(&|latency| latency.pair_ms.p50()),
            pair_p99: median(&|latency| latency.pair_ms.p99()),
        }
    }

    /// The tenth percentile shows roughly what an otherwise idle machine would reach.
    fn acquire(&self) -> String {
        format!("{:.3} / {:.3} ms (p10 {:.3})", self.acquire_p50, self.acquire_p99, self.acquire_p10)
    }

    fn pair(&self) -> String {
        format!("{:.3} / {:.3} ms", self.pair_p50, self.pair_p99)
    }
}
