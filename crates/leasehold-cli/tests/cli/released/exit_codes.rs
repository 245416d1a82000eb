//! Exit codes. `full_disk.rs` tests 74, which needs a disk that fails.

use rustix::process::Signal;

use crate::{
    harness::{NO_EARLIER_CLUSTER, Process, free_addresses, leasehold, wait_for},
    single_agent::SingleAgent,
};

#[test]
fn each_outcome_has_its_exit_code() {
    let agent = SingleAgent::start("10s");
    let holder = agent.hold("held", "anna", &[]);
    let token = agent.json(&["holder", "held"])["token"].take();
    let cron = crate::schedule::daily_from_now();
    for (args, code) in [
        (&["holder", "free"][..], 0),
        (&["run", "job", "--cron", &cron, "--", "true"], 0),
        (&["run", "failing", "--cron", &cron, "--timezone", "UTC", "--", "false"], 1),
        (&["run", "failing", "--cron", &cron, "--timezone", "UTC", "--", "true"], 79),
        (&["run", "a", "b", "--subtree", "c", "--", "true"], 0),
        (&["run", "held", "free", "--any", "--no-wait", "--", "true"], 0),
        (&["run", "held", "free", "--no-wait", "--", "true"], 75),
        (&["is-current", "held", token.as_str().unwrap()], 0),
        (&["is-current", "held", "1"], 76),
        (&["is-current", "held"], 2),
        (&["remove", "nobody"], 1),
        (&["holder"], 2),
        (&["holder", ""], 2),
        (&["run", "free", "--ttl", "25h", "--", "true"], 2),
        (&["run", "free", "--", "sh", "-c", "exit 7"], 7),
        (&["run", "held", "--no-wait", "--", "true"], 75),
        (&["run", "free", "--", "/"], 126),
        (&["run", "free", "--", "/missing/program"], 127),
        (&["run", "free", "--", "sh", "-c", "kill -9 $$"], 128 + 9),
        (&["revoke", "held", "--reason", "maintenance"], 0),
    ] {
        let output = agent.output(args);
        assert_eq!(output.code, code, "{args:?}: {output:?}");
    }
    assert_eq!(holder.wait().code, 76);
}

#[test]
fn unreachable_cluster_has_its_exit_codes() {
    let [address] = free_addresses();
    let spawn = |args: &[&str]| Process::spawn(leasehold(args).env("LEASEHOLD_CONNECT", &address));
    let (query, run) = (spawn(&["leases"]), spawn(&["run", "orders", "--no-wait", "--", "true"]));
    let is_current = spawn(&["is-current", "orders", "1"]);
    assert_eq!((query.wait().code, run.wait().code, is_current.wait().code), (1, 69, 69));
}

#[test]
fn agent_prints_that_it_is_ready_and_ends_with_0_after_sigterm() {
    let [address] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let args = ["agent", "--name", "a", "--listen", &address, "--founder", &address, "--data-dir", "data"];
    let agent = Process::spawn(leasehold(&args).args(NO_EARLIER_CLUSTER).current_dir(dir.path()));
    let line = wait_for("the agent", || Some(agent.stdout().split_once('\n')?.0.to_owned()));
    let keys: Vec<&str> = line.split(' ').map(|word| word.split('=').next().unwrap()).take(6).collect();
    assert_eq!(keys, ["ready", "agent", "address", "node", "cluster", "storage"]);
    agent.signal(Signal::TERM);
    assert_eq!(agent.wait().code, 0);
}
