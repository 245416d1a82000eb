//! `run --loop` keeps a command running on one of the hosts.

use rustix::process::Signal;

use crate::{
    harness::{LONG_TTL, Process, wait_for},
    single_agent::SingleAgent,
};

const SERVICE: &str = "trap 'echo ended; exit 0' TERM; echo $LEASEHOLD_TOKEN; while :; do sleep 0.1; done";

fn start(agent: &SingleAgent, command: &[&str]) -> Process {
    agent.spawn(&[&["run", "relay", "--loop", "--"], command].concat())
}

fn wait_for_lines(process: &Process, count: usize) {
    wait_for("the command", || (process.stdout().lines().count() >= count).then_some(()));
}

#[test]
fn loop_queues_again_after_a_success_and_reports_each_failure() {
    let agent = SingleAgent::start(LONG_TTL);
    let succeeding = start(&agent, &["echo", "ran"]);
    let failing = start(&agent, &["sh", "-c", "exit 3"]);

    wait_for_lines(&succeeding, 2);
    wait_for("the second pause", || {
        failing.stderr().contains("exit code 3; queuing again in 2s").then_some(())
    });
    assert!(!succeeding.stderr().contains("queuing again"), "{}", succeeding.stderr());
}

#[test]
fn loop_goes_on_after_a_loss_and_hands_over_at_sigterm() {
    let agent = SingleAgent::start(LONG_TTL);
    let first = start(&agent, &["sh", "-c", SERVICE]);
    wait_for_lines(&first, 1);
    assert_eq!(agent.output(&["revoke", "relay", "--reason", "a test"]).code, 0);
    wait_for_lines(&first, 3);

    let second = start(&agent, &["sh", "-c", SERVICE]);
    agent.wait_for_waiters("relay", 1);
    first.signal(Signal::TERM);
    let output = first.wait();
    assert_eq!((output.code, output.stdout.matches("ended").count()), (0, 2), "{output:?}");
    wait_for_lines(&second, 1);
}

#[test]
fn loop_ends_if_its_command_is_missing() {
    let agent = SingleAgent::start(LONG_TTL);
    start(&agent, &["/no/such/command"]).wait().assert(127, &["/no/such/command"]);
}

#[test]
fn command_beyond_its_limit_gets_sigterm_and_keeps_its_exit_code() {
    let agent = SingleAgent::start(LONG_TTL);
    let output = agent.output(&["run", "relay", "--hold-at-most", "300ms", "--", "sleep", "1000"]);
    assert_eq!(output.code, 143, "{output:?}");
    assert!(output.stderr.contains("--hold-at-most"), "{output:?}");

    let refused = agent.output(&["run", "relay", "--hold-at-most", "0s", "--", "true"]);
    assert!(refused.code == 2 && refused.stderr.contains("give a longer time"), "{refused:?}");
}

#[test]
fn stuck_command_is_killed_and_another_host_goes_on() {
    let agent = SingleAgent::start(LONG_TTL);
    let flags = ["run", "relay", "--loop", "--hold-at-most", "3s", "--grace", "1s", "--"];
    let stuck = agent.spawn(&[&flags[..], &["sh", "-c", "trap '' TERM; echo begun; sleep 1000"]].concat());
    wait_for_lines(&stuck, 1);

    let healthy = start(&agent, &["sh", "-c", SERVICE]);
    wait_for_lines(&healthy, 1);
    wait_for("the reason", || stuck.stderr().contains("showed no progress for 3s").then_some(()));
    agent.wait_for_waiters("relay", 1);
}
