//! `run` waits for the processes that a successful command leaves behind, and never succeeds if it has cut them short.

#![cfg(target_os = "linux")]

use std::{fs, time::Duration};

use rustix::process::Signal;

use crate::{
    harness::{
        LONG_TTL, Orphan, Process, SHORT_TTL, command, is_alive, parent_of, pause, program_path,
        report_skipped, send_signal, wait_for,
    },
    single_agent::SingleAgent,
};

const LEAVES_SLEEP: &str = "sleep 600 & echo $!";
const CLOSES_PIPE: &str = "exec 30>&-";

/// The script prints the process id of its leftover.
fn start(agent: &SingleAgent, flags: &[&str], script: &str) -> (Process, Orphan) {
    let run = agent.spawn(&[&["run", "x"], flags, &["--", "sh", "-c", script]].concat());
    let leftover = Orphan(wait_for("the leftover", || run.stdout().strip_suffix('\n')?.parse().ok()));
    (run, leftover)
}

fn wait_for_note(run: &Process) {
    wait_for("the note", || run.stderr().contains("keeps the lease and waits").then_some(()));
}

#[test]
fn lease_is_kept_beyond_its_ttl_until_the_leftover_has_finished() {
    let agent = SingleAgent::start(SHORT_TTL);
    let (go, done) = (agent.path("go"), agent.path("done"));
    let script = format!("(until test -e {go:?}; do sleep 0.05; done; echo > {done:?}) & echo $!");
    let (run, leftover) = start(&agent, &[], &script);
    wait_for_note(&run);
    assert!(run.stderr().contains(&format!("\"sh\" ({})", leftover.0)), "{}", run.stderr());

    pause(Duration::from_secs(5));
    assert_eq!(agent.json(&["holder", "x"])["held"], true);
    fs::write(go, "").unwrap();
    assert_eq!(run.wait().code, 0);
    assert!(done.exists());
}

#[test]
fn leftover_with_the_pipe_or_in_the_session_is_awaited() {
    let agent = SingleAgent::start(LONG_TTL);
    let work = "sh -c 'sleep 1; echo done' &";
    let without_pipe = format!("{CLOSES_PIPE}; set -m; {work}");
    let other_session = format!("exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-; setsid {work}");
    for command in [
        &["bash", "-c", &without_pipe][..],
        &["setsid", "bash", "-c", &without_pipe],
        &["sh", "-c", &other_session],
    ] {
        let output = agent.output(&[&["run", "x", "--"], command].concat());
        assert_eq!((output.code, output.stdout.as_str()), (0, "done\n"), "{output:?}");
    }
}

#[test]
fn process_outside_the_job_is_named_and_lives_on() {
    let agent = SingleAgent::start(LONG_TTL);
    let script = format!("{CLOSES_PIPE}; setsid sleep 600 >/dev/null 2>&1 & echo $!");
    let output = agent.output(&["run", "x", "--", "bash", "-c", &script]);
    let service = Orphan(output.stdout.trim().parse().unwrap());

    output.assert(0, &[&format!("({}) running without the lease", service.0)]);
    assert_eq!(agent.json(&["holder", "x"])["held"], false);
    assert!(is_alive(service.0));
}

#[test]
fn leftover_that_outlasts_the_limit_is_ended_and_fails_the_run() {
    let agent = SingleAgent::start(LONG_TTL);
    let (run, leftover) =
        start(&agent, &["--linger", "500ms", "--cron", &crate::schedule::daily_from_now()], LEAVES_SLEEP);
    run.wait().assert(1, &[&format!("\"sleep\" ({})", leftover.0), "--linger"]);
    assert!(!is_alive(leftover.0));

    let report = agent.json(&["holder", "x"]);
    assert_eq!((&report["held"], &report["last_run"]["exit_code"]), (&false.into(), &1.into()));
}

#[test]
fn nothing_is_awaited_with_zero_or_after_a_failure() {
    let agent = SingleAgent::start(LONG_TTL);
    for (linger, script, code) in [("0", LEAVES_SLEEP, 0), ("1h", "sleep 600 & echo $!; exit 3", 3)] {
        let (run, leftover) = start(&agent, &["--linger", linger], script);
        run.wait().assert(code, &["they are ended"]);
        assert!(!is_alive(leftover.0));
    }
}

#[test]
fn interrupted_wait_is_no_success() {
    let agent = SingleAgent::start(LONG_TTL);
    let waiting = |target: &str| {
        let (run, leftover) = start(&agent, &["--linger", "1h", "--forward-signals", target], LEAVES_SLEEP);
        wait_for_note(&run);
        (run, leftover)
    };

    // The background job of a script ignores SIGINT.
    for (target, signal, code) in
        [("group", Signal::TERM, 143), ("group", Signal::INT, 130), ("command", Signal::TERM, 143)]
    {
        let (run, leftover) = waiting(target);
        run.signal(signal);
        run.wait().assert(code, &["has ended them"]);
        assert!(!is_alive(leftover.0));
    }

    let (run, leftover) = waiting("group");
    send_signal(parent_of(leftover.0), Signal::KILL);
    run.wait().assert(1, &["guard process was killed"]);

    let (run, leftover) = waiting("group");
    agent.output(&["revoke", "x", "--reason", "a test"]).assert(0, &[]);
    assert_eq!(run.wait().code, 76);
    assert!(!is_alive(leftover.0));
}

#[test]
fn service_that_is_stopped_waits_only_for_the_grace_period() {
    let agent = SingleAgent::start(LONG_TTL);
    let flags = ["--linger", "1h", "--grace", "300ms", "--forward-signals", "command"];
    let (run, leftover) = start(&agent, &flags, "trap 'exit 0' TERM; sleep 600 & echo $!; wait");
    run.signal(Signal::TERM);
    run.wait().assert(143, &[&format!("({})", leftover.0)]);
}

/// As on macOS.
#[test]
fn leftover_is_awaited_where_processes_can_not_be_listed() {
    let without_proc = |words: &[&str]| {
        let script =
            r#"mount -t tmpfs none /proc && mkdir /proc/self && ln -s "$0" /proc/self/exe && exec "$@""#;
        let mut shell = command("unshare");
        shell.args(["-m", "sh", "-c", script, program_path()]).args(words);
        shell
    };
    if !without_proc(&["true"]).output().is_ok_and(|output| output.status.success()) {
        return report_skipped("`run` without /proc", "needs root and unshare");
    }

    let agent = SingleAgent::start(LONG_TTL);
    let run = |linger: &str, script: &str| {
        let run = [program_path(), "run", "x", "--connect", &agent.address, "--linger", linger];
        Process::spawn(without_proc(&run).args(["--", "sh", "-c", script])).wait()
    };
    let output = run("1h", "(sleep 1; echo done) &");
    assert_eq!((output.code, output.stdout.as_str()), (0, "done\n"), "{output:?}");
    assert_eq!(run("1h", "setsid sh -c 'sleep 1; echo done' &").stdout, "done\n");
    run("300ms", "sleep 600 &").assert(1, &["processes of the group"]);
}
