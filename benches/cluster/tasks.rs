//! How the throughput depends on the number of tasks.

use std::path::Path;

use crate::{
    Options,
    headline::PAIRS_TO_FILL,
    process_cluster::ProcessCluster,
    report::{Report, Samples, in_turn},
};

/// They are dense around 64, because batches of requests and the acquires without a task have that limit.
const TASKS: [usize; 11] = [16, 32, 48, 63, 64, 65, 80, 128, 256, 512, 2_048];

pub(crate) fn measure(options: &Options, folder: &Path, report: &mut Report) {
    throughput(options, ProcessCluster::start(None, "default"), "memory", report);
    if options.long {
        throughput(options, ProcessCluster::start(Some(&folder.join("tasks")), "default"), "durable", report);
    }
}

fn throughput(options: &Options, mut cluster: ProcessCluster, kind: &str, report: &mut Report) {
    let leader = cluster.leader();
    cluster.call::<usize>(leader, &format!("run-pairs 512 {PAIRS_TO_FILL}"));
    for (place, agent) in [("the leader", leader), ("a follower", (leader + 1) % 3)] {
        let mut rates = TASKS.map(|_| Samples::default());
        for at in in_turn(TASKS.len(), options.pick(1, 5)) {
            // The tasks finish their pairs in waves, and each measurement needs several of them.
            let ms = 250.max(TASKS[at] / 3);
            rates[at].add(cluster.call(agent, &format!("pairs {} {ms}", TASKS[at])));
        }
        for (tasks, rates) in TASKS.iter().zip(rates) {
            report.add(&format!("{kind}: pairs of {tasks} tasks at {place}"), rates.median_and_range("/s"));
        }
    }
}
