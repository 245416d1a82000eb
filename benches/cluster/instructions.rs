//! The instructions of an acquire and its release, counted by callgrind. Unlike a time, they hardly depend on the noise of the machine.
//!
//! They don't include the kernel's. The profiles stay in `target/tmp/callgrind/`, for `callgrind_annotate --inclusive=yes`.

use std::{fs, path::Path, process::Command};

use crate::{Options, process_cluster::ProcessCluster, report::Report};

const TASKS: usize = 512;
/// Enough to fill the history and the tombstones, and for several snapshots.
const PAIRS: usize = 40 * 1_024;

pub(crate) fn measure(_: &Options, _: &Path, report: &mut Report) {
    let profiles = Path::new(env!("CARGO_TARGET_TMPDIR")).join("callgrind");
    fs::create_dir_all(&profiles).expect("a folder for the profiles");
    let mut cluster = ProcessCluster::start_under(vec![
        "valgrind".to_owned(),
        "--tool=callgrind".to_owned(),
        "--quiet".to_owned(),
        // Only one thread runs at a time. Otherwise the load could keep the heartbeats from their turn.
        "--fair-sched=yes".to_owned(),
        format!("--callgrind-out-file={}/%p", profiles.display()),
    ]);

    let leader = cluster.leader();
    let load = format!("run-pairs {TASKS} {PAIRS}");
    cluster.call::<usize>(leader, &load);

    control_callgrind(&cluster, "--zero");
    let pairs: f64 = cluster.call(leader, &load);
    control_callgrind(&cluster, "--dump");
    assert_eq!(cluster.leader(), leader, "the leader has changed, so the count includes an election");

    // The first dump of a process has the suffix 1.
    let per_pair = |id: u32| read_total(&profiles.join(format!("{id}.1"))) / pairs;
    let counts = Vec::from_iter(cluster.process_ids().map(per_pair));
    let all: f64 = counts.iter().sum();
    let follower = (all - counts[leader]) / 2.0;
    for (whose, count) in
        [("all three agents", all), ("the leader", counts[leader]), ("a follower", follower)]
    {
        report.add(
            &format!("memory: instructions of {whose} for each pair, {TASKS} tasks"),
            format!("{count:.0}"),
        );
    }
}

fn control_callgrind(cluster: &ProcessCluster, option: &str) {
    let ids = cluster.process_ids().map(|id| id.to_string());
    let output = Command::new("callgrind_control").arg(option).args(ids).output();
    assert!(output.expect("callgrind_control, from valgrind").status.success());
}

fn read_total(profile: &Path) -> f64 {
    let text = fs::read_to_string(profile).expect("a profile");
    let total = text.lines().find_map(|line| line.strip_prefix("totals: ")?.parse().ok());
    total.expect("the total of a profile")
}
