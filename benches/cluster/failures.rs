//! How long the death of a holder or of the leader delays the next grant.

use std::path::Path;

use crate::{
    Options,
    local_cluster::{self, LocalCluster},
    process_cluster::ProcessCluster,
    report::{Report, Samples},
};

/// How long after its ttl the lease of a dead holder is granted to a waiter.
pub(crate) async fn expiry(options: &Options, report: &mut Report) {
    let cluster = LocalCluster::start(3, None).await;
    let samples = local_cluster::expiry_delays_ms(&cluster, options.pick(9, 45)).await;
    let value = format!("{:.0} / {:.0} ms ({} expiries)", samples.p50(), samples.p99(), samples.len());
    report.at_most(
        "delay of an expiry beyond a ttl of 2 s, p50 / p99",
        value,
        samples.p50(),
        100.0,
        "100 ms",
    );
    cluster.stop().await;
}

/// The time from the death of a leader to the next grant.
pub(crate) fn failover(options: &Options, folder: &Path, report: &mut Report) {
    for (timing, is_silent, target_ms) in
        [("default", false, 250.0), ("fast_lan", false, 150.0), ("default", true, 1_000.0)]
    {
        let end = if is_silent { "silence" } else { "death" };
        let folder = folder.join(format!("failover-{timing}-{end}"));
        let mut cluster = ProcessCluster::start(Some(&folder), timing);
        let mut samples = Samples::default();
        for round in 0..options.pick(5, 15) {
            samples.add_ms(cluster.kill_leader(round, is_silent));
        }
        let (min, max) = samples.range();
        let value = format!("{:.0} ms ({min:.0}–{max:.0}, {} kills)", samples.p50(), samples.len());
        let name = format!("from the leader's {end} to the next grant, durable, {timing}, p50");
        report.at_most(&name, value, samples.p50(), target_ms, &format!("{target_ms} ms"));
    }
}
