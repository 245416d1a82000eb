//! `run --watchdog`: the command is dead before the next grant, even if `run` and its guard are stopped with it.

#![cfg(target_os = "linux")]

use std::time::Duration;

use rustix::process::Signal;

use crate::{
    harness::{LONG_TTL, Orphan, SHORT_TTL, is_alive, parent_of, pause, send_signal, wait_for},
    single_agent::SingleAgent,
};

#[test]
fn command_is_killed_before_the_next_grant_although_all_processes_are_stopped() {
    let agent = SingleAgent::start(SHORT_TTL);
    let mut run = agent.spawn(&["run", "x", "--watchdog", "--", "sh", "-c", "echo $$; exec sleep 600"]);
    let command: i32 = wait_for("the command", || run.stdout().trim().parse().ok());
    let _cleanup = Orphan(command);

    // Renewals postpone the kill.
    pause(Duration::from_secs(5));
    assert!(is_alive(command) && run.is_running());

    for process in [run.pid(), parent_of(command), command] {
        send_signal(process, Signal::STOP);
    }
    let state = format!("grep -s State /proc/{command}/status; exit 0");
    let next = agent.output(&["run", "x", "--", "sh", "-c", &state]);
    assert!(next.code == 0 && !next.stdout.contains("stopped"), "{next:?}");
    wait_for("the end of the command", || (!is_alive(command)).then_some(()));

    run.signal(Signal::CONT);
    assert_eq!(run.wait().code, 76);
}

#[test]
fn command_has_its_streams_and_exit_code_and_a_failed_start_its_cause() {
    let agent = SingleAgent::start(LONG_TTL);
    let run = |command: &[&str]| agent.output(&[&["run", "x", "--watchdog", "--"], command].concat());

    let output = run(&["sh", "-c", "echo out; echo error >&2; ls /proc/$$/fd; exit 7"]);
    let plain =
        agent.output(&["run", "x", "--", "sh", "-c", "echo out; echo error >&2; ls /proc/$$/fd; exit 7"]);
    assert_eq!((output.code, &output.stdout, &output.stderr), (7, &plain.stdout, &plain.stderr));

    run(&["no-such-program"]).assert(127, &["can't run", "no-such-program"]);
    run(&["/dev/null"]).assert(126, &["can't run"]);
}
