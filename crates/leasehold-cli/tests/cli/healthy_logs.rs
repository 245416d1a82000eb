//! A healthy start, run, rolling restart and stop logs no warning, and nothing about causes that it doesn't have.

use rustix::process::Signal;

use crate::{
    harness::{Process, free_addresses, leasehold, wait_for},
    replicas::{Replicas, first_line, output, wait_for_members},
};

/// The modules that warn of slow disks, links and starts, which a busy machine does have.
const SLOWNESS: [&str; 3] = ["agent::slowdowns:", "agent::lessor:", "agent::progress_log:"];
/// The limit for a ttl, and so the wait of a new cluster.
const SHORT_WAIT: [&str; 4] = ["--ttl", "4s", "--ttl-max", "4s"];

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Expect,
    Init,
    Founders,
}

#[track_caller]
fn assert_quiet(log: &str) {
    for line in log.lines() {
        let is_warning = ["WARN", "ERROR", "warning"].iter().any(|level| line.contains(level));
        let is_expected =
            SLOWNESS.iter().any(|module| line.contains(module)) || line.contains("takes the majority away");
        let has_other_cause = ["NAT", "older release", "disaster"].iter().any(|cause| line.contains(cause));
        assert!((!is_warning || is_expected) && !has_other_cause, "{line}\nin:\n{log}");
    }
}

fn start_run_and_stop(mode: Mode, has_directories: bool) {
    let addresses = free_addresses::<3>();
    let replicas = Replicas::at(&addresses);
    let dir = tempfile::tempdir().unwrap();
    let start = |(index, address): (usize, &String)| {
        let mut command = replicas.command(&["agent", "--listen", address]);
        match mode {
            Mode::Expect => command.args(["--expect", "3"]),
            Mode::Init => &mut command,
            Mode::Founders => {
                command.env_remove("LEASEHOLD_DISCOVER").args(["--founder", &addresses.join(",")])
            }
        };
        if has_directories {
            command.arg("--data-dir").arg(dir.path().join(index.to_string()));
        }
        Process::spawn(command.args(SHORT_WAIT))
    };
    let mut agents: Vec<Process> = addresses.iter().enumerate().map(start).collect();
    if mode == Mode::Init {
        let is_wait = |line: &&str| line.contains("waiting for a cluster to join");
        let wait =
            wait_for("the wait in the log", || agents[0].stderr().lines().find(is_wait).map(str::to_owned));
        assert!(wait.contains("INFO"), "{wait}");
        assert_quiet(&replicas.output(&["init"]).stderr);
    }
    agents.iter_mut().for_each(|agent| drop(first_line(agent)));
    replicas.output(&["status", "--wait", "30s"]).assert(0, &[]);
    let run = replicas.output(&["run", "job", "--", "true"]);
    run.assert(0, &[]);
    assert_quiet(&run.stderr);

    for (index, address) in addresses.iter().enumerate() {
        let old = agents.remove(index);
        old.signal(Signal::TERM);
        assert_quiet(&old.wait().stderr);

        agents.insert(index, start((index, address)));
        first_line(&mut agents[index]);
        wait_for_members(3, replicas.command(&["members", "--json"]));
    }

    for (index, agent) in agents.into_iter().enumerate() {
        agent.signal(Signal::TERM);
        let log = agent.wait().stderr;
        assert_quiet(&log);
        let may_cost_quorum = has_directories && index > 0;
        assert!(may_cost_quorum || !log.contains("takes the majority away"), "{log}");
    }
}

#[test]
fn discovery_in_memory() {
    start_run_and_stop(Mode::Expect, false);
}

#[test]
fn discovery_with_directories() {
    start_run_and_stop(Mode::Expect, true);
}

#[test]
fn init_in_memory() {
    start_run_and_stop(Mode::Init, false);
}

#[test]
fn init_with_directories() {
    start_run_and_stop(Mode::Init, true);
}

#[test]
fn founders_in_memory() {
    start_run_and_stop(Mode::Founders, false);
}

#[test]
fn founders_with_directories() {
    start_run_and_stop(Mode::Founders, true);
}

#[test]
fn error_at_the_end_of_a_json_log_is_one_line() {
    let failed = output(&mut leasehold(&["agent", "--log-format", "json"]));
    failed.assert(2, &["--discover"]);
    assert_eq!(failed.stderr.lines().count(), 1, "{failed:?}");
}
