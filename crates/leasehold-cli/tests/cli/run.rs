//! `run`: exit codes, environment, signals, queueing and reports.

use std::{
    fs,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::Value;

#[cfg(target_os = "linux")]
use crate::harness::command;
use crate::{
    harness::{
        Cluster, LONG_TTL, Output, Process, SHORT_TTL, free_addresses, is_alive, json_lines, leasehold,
        pause, program_path, wait_for,
    },
    single_agent::SingleAgent,
};

#[test]
fn run_exits_like_its_command() {
    let agent = SingleAgent::start(LONG_TTL);
    let code = |script: &str| agent.output(&["run", "x", "--", "sh", "-c", script]).code;
    assert_eq!((code("exit 0"), code("exit 7"), code("exit 255"), code("kill -9 $$")), (0, 7, 255, 137));
    let missing = agent.output(&["run", "x", "--", "/no/such/command"]);
    assert!(missing.code == 127 && missing.stderr.contains("/no/such/command"), "{missing:?}");
    assert_eq!(agent.output(&["run", "x", "--", "/"]).code, 126);
    assert_eq!(agent.json(&["holder", "x"])["held"], false);
}

#[test]
fn the_command_gets_the_lease_in_its_environment() {
    let agent = SingleAgent::start(LONG_TTL);
    let script = "echo $LEASEHOLD_NAME $LEASEHOLD_TOKEN $LEASEHOLD_LEASE_ID";
    let output = agent.output(&["run", "x", "--", "sh", "-c", script]);
    let words: Vec<_> = output.stdout.split_whitespace().collect();
    let [name, token, id] = words[..] else { panic!("{output:?}") };
    assert_eq!(name, "x");
    assert!(token.parse::<u64>().unwrap() > 0);
    assert!(id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()), "{id}");
}

#[test]
fn processes_left_behind_get_sigterm_first() {
    let agent = SingleAgent::start(LONG_TTL);
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let script = "(trap 'echo terminated >> $LOG; exit' TERM; echo $(exec sh -c 'echo $PPID') > $LOG; sleep 600 & wait) & \
                  while ! test -s $LOG; do sleep 0.01; done; exit 3";
    let output =
        Process::spawn(agent.command(&["run", "x", "--", "sh", "-c", script]).env("LOG", &log)).wait();
    assert_eq!(output.code, 3, "{output:?}");
    let log = fs::read_to_string(log).unwrap();
    let (pid, terminated) = log.trim().split_once('\n').unwrap_or_else(|| panic!("{log:?}"));
    assert!(!is_alive(pid.parse().unwrap()));
    assert_eq!(terminated, "terminated");
}

#[test]
fn signals_are_passed_on_to_the_command() {
    let agent = SingleAgent::start(LONG_TTL);
    // Signals that end the command.
    let script = "trap 'kill $!; exit 9' TERM; trap 'kill $!; exit 10' HUP; echo started; sleep 600 & wait";
    for (signal, code) in [(Signal::TERM, 9), (Signal::HUP, 10), (Signal::INT, 130), (Signal::QUIT, 131)] {
        let run = agent.spawn(&["run", "x", "--", "sh", "-c", script]);
        wait_for("the command to start", || run.stdout().contains("started").then_some(()));
        run.signal(signal);
        assert_eq!(run.wait().code, code, "{signal:?}");
    }
    // Signals that don't.
    let script = "trap 'echo usr1' USR1; trap 'echo usr2' USR2; trap 'echo winch' WINCH; trap 'echo cont' CONT; \
                  echo started; while :; do sleep 0.02; done";
    let run = agent.spawn(&["run", "x", "--", "sh", "-c", script]);
    wait_for("the command to start", || run.stdout().contains("started\n").then_some(()));
    let signals =
        [(Signal::USR1, "usr1"), (Signal::USR2, "usr2"), (Signal::WINCH, "winch"), (Signal::CONT, "cont")];
    for (signal, name) in signals {
        run.signal(signal);
        wait_for(name, || run.stdout().contains(name).then_some(()));
    }
    run.signal(Signal::TERM);
    assert_eq!(run.wait().code, 128 + 15);
}

#[test]
fn a_held_lease_is_not_acquired_in_time() {
    let agent = SingleAgent::start(LONG_TTL);
    let first = agent.hold("x", "the-first", &[]);
    let token = first.stdout().trim().split(' ').nth(1).unwrap().to_owned();
    for flags in [&["--no-wait"][..], &["--wait", "0"]] {
        let output = agent.output(&[&["run", "x"], flags, &["--", "true"]].concat());
        assert_eq!(output.code, 75, "{output:?}");
        assert!(output.stderr.contains("the-first") && output.stderr.contains(&token), "{output:?}");
    }
    let free = agent.output(&["run", "free", "--wait", "0", "--", "true"]);
    assert_eq!(free.code, 0, "{free:?}");
    let late = agent.output(&["run", "x", "--wait", "3s", "--", "true"]);
    assert!(late.code == 75 && late.stderr.contains("3s"), "{late:?}");
    // A waiter that gives up leaves the queue.
    agent.wait_for_waiters("x", 0);
    let waiter = agent.queue("x", "second", &[]);
    agent.wait_for_waiters("x", 1);
    waiter.signal(Signal::INT);
    assert_eq!(waiter.wait().signal, Some(Signal::INT.as_raw()));
    agent.wait_for_waiters("x", 0);
}

#[test]
fn the_next_command_starts_after_the_command_of_a_stopped_run_has_ended() {
    let cluster = Cluster::start_one(SHORT_TTL);
    let run = cluster.run("x", "first", &[]);
    let (pid, token) = run.wait_started();
    let next = cluster.run("x", "second", &[]);
    cluster.wait_for_waiters("x", 1);
    run.process.signal(Signal::STOP);
    wait_for("the command to end", || {
        // In this order: the next command may start right after the first one was seen alive.
        let (has_next_started, is_alive) = (next.started().is_some(), is_alive(pid));
        assert!(!(has_next_started && is_alive), "two commands at once");
        (!is_alive).then_some(())
    });
    assert!(next.wait_started().1 > token);
    let resumed = Instant::now();
    run.process.signal(Signal::CONT);
    let output = run.process.wait();
    assert_eq!(output.code, 76, "{output:?}");
    assert!(resumed.elapsed() < Duration::from_secs(4), "it has waited for another ttl");
}

#[test]
fn the_command_is_killed_before_the_deadline_if_no_agent_answers() {
    // With a longer ttl, SIGKILL comes earlier before the deadline, so the test has time to notice it.
    let cluster = Cluster::start("8s");
    let file = cluster.path("terminated");
    // It ignores SIGTERM, so SIGKILL has to come.
    let script = "trap 'echo > $FILE' TERM; echo $$; while :; do sleep 0.05; done";
    let run = Process::spawn(cluster.command(&["run", "x", "--", "sh", "-c", script]).env("FILE", &file));
    let pid: i32 = wait_for("the command to start", || run.stdout().trim().parse().ok());
    cluster.signal_all(Signal::STOP);
    let silent = Instant::now();
    wait_for("the command to end", || (!is_alive(pid)).then_some(()));
    // The last renewal was before the silence, so the deadline is at most one ttl after its begin.
    assert!(silent.elapsed() < Duration::from_secs(8), "{:?}", silent.elapsed());
    assert!(file.exists(), "SIGTERM comes first");
    cluster.signal_all(Signal::CONT);
    let output = run.wait();
    assert_eq!(output.code, 76, "{output:?}");
    assert!(output.stderr.contains("not renewed in time"), "{}", output.stderr);
}

#[test]
fn the_command_of_a_killed_run_gets_the_grace_period() {
    // The ttl is longer than the test may take, and gives the longest default.
    let agent = SingleAgent::start("10m");
    let script = "trap 'echo terminated' TERM; echo $$; while :; do sleep 0.05; done";
    let run = agent.spawn(&["run", "x", "--", "sh", "-c", script]);
    let pid: i32 = wait_for("the command to start", || run.stdout().trim().parse().ok());
    let killed = Instant::now();
    run.signal(Signal::KILL);
    wait_for("the command to end", || (!is_alive(pid)).then_some(()));
    let elapsed = killed.elapsed();
    assert!(elapsed > Duration::from_millis(4_500), "{elapsed:?}");
    assert!(run.stdout().contains("terminated"), "{}", run.stdout());
}

#[test]
fn json_reports_every_step() {
    let agent = SingleAgent::start(LONG_TTL);
    let holder = agent.hold("x", "holder", &[]);
    let first = agent.queue("x", "first", &[]);
    let script = "echo not JSON >&2; exit 3";
    let run = agent.spawn(&["run", "x", "--json", "--as", "me", "--ttl", "30s", "--", "sh", "-c", script]);
    wait_for("position 2", || run.stderr().contains("\"position\":2").then_some(()));
    first.signal(Signal::TERM);
    wait_for("position 1", || run.stderr().contains("\"position\":1").then_some(()));
    holder.signal(Signal::TERM);
    let output = run.wait();
    assert_eq!(output.code, 3, "{output:?}");
    let events = json_lines(&output.stderr.replace("not JSON\n", ""));
    let kinds: Vec<_> = events.iter().map(|event| event["event"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["queued", "queued", "acquired", "released"], "{events:?}");
    assert!(events.iter().all(|event| event["name"] == "x"), "{events:?}");
    assert_eq!((&events[0]["position"], &events[0]["waiters"]), (&2.into(), &2.into()));
    assert_eq!((&events[2]["agent"], &events[2]["ttl_ms"]), (&"me".into(), &30_000.into()));
    assert!(events[2]["token"].as_str().unwrap().parse::<u64>().is_ok());
}

#[test]
fn json_reports_failures_and_losses() {
    let agent = SingleAgent::start(LONG_TTL);
    let last_event = |output: &Output| -> Value { json_lines(&output.stderr).pop().unwrap() };
    let holder = agent.hold("x", "holder", &["--json"]);
    let output = agent.output(&["run", "x", "--json", "--no-wait", "--", "true"]);
    let event = last_event(&output);
    assert_eq!((output.code, &event["event"]), (75, &"not_acquired".into()), "{output:?}");
    assert!(event["detail"].as_str().unwrap().contains("holder"), "{output:?}");
    let output = agent.output(&["run", "y", "--json", "--", "/no/such/command"]);
    assert_eq!((output.code, last_event(&output)["name"].as_str()), (127, Some("y")));
    assert!(output.stderr.contains("\"failed\"") && output.stderr.contains("/no/such/command"), "{output:?}");

    assert_eq!(agent.output(&["revoke", "x", "--reason", "a test"]).code, 0);
    let output = holder.wait();
    let event = last_event(&output);
    assert_eq!((output.code, &event["event"]), (76, &"lost".into()), "{output:?}");
    assert!(event["reason"].as_str().unwrap().contains("a test"), "{output:?}");
}

#[test]
fn leases_can_be_shared_or_have_permits() {
    let agent = SingleAgent::start(LONG_TTL);
    let _readers = [agent.hold("r", "one", &["--shared"]), agent.hold("r", "two", &["--shared"])];
    let _permits = [agent.hold("p", "one", &["--permits", "2"]), agent.hold("p", "two", &["--permits", "2"])];
    let full = agent.output(&["run", "p", "--permits", "2", "--no-wait", "--", "true"]);
    assert_eq!(full.code, 75, "{full:?}");
    let _waiter = agent.queue("p", "three", &["--permits", "2"]);
    let report = agent.json(&["holder", "p"]);
    assert_eq!(
        (&report["holders"], &report["waiters"], &report["permits"]),
        (&2.into(), &1.into(), &2.into())
    );
    assert_eq!(report["held_by"].as_array().unwrap().len(), 2, "{report}");
    let waiter = &report["queue"][0];
    assert_eq!((&waiter["agent"], &waiter["mode"]), (&"three".into(), &"permits".into()));
    let table = agent.output(&["holder", "p"]).stdout;
    assert!(table.contains("2 of 2") && table.contains("POSITION") && table.contains("three"), "{table}");
    let table = agent.output(&["leases"]).stdout;
    assert!(table.contains("shared"), "{table}");
}

#[test]
fn a_lock_delay_keeps_others_out_after_the_holder_died() {
    let agent = SingleAgent::start(LONG_TTL);
    let flags = ["--lock-delay", "1m", "--ttl", SHORT_TTL, "--metadata", "disk 7"];
    let holder = agent.hold("x", "holder", &flags);
    assert_eq!(agent.json(&["holder", "x"])["metadata"], "disk 7");
    holder.kill();
    wait_for("the expiry", || (agent.json(&["holder", "x"])["held"] == false).then_some(()));
    let closed = &agent.json(&["holder", "x"])["lock_delay"];
    assert_eq!((&closed["agent"], &closed["delay_ms"]), (&"holder".into(), &60_000.into()));
    let text = agent.output(&["holder", "x"]).stdout;
    assert!(text.contains("holder") && text.contains("lock delay"), "{text}");
    let output = agent.output(&["run", "x", "--no-wait", "--", "true"]);
    assert_eq!(output.code, 75, "{output:?}");
    assert!(output.stderr.contains("lock delay of 60s") && output.stderr.contains("--no-wait"), "{output:?}");
}

/// An upgrade replaces the program's file while `run` waits for its lease.
#[test]
#[cfg(target_os = "linux")]
fn run_works_after_its_program_file_was_replaced() {
    let agent = SingleAgent::start(LONG_TTL);
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("leasehold");
    fs::copy(program_path(), &program).unwrap();
    let first = agent.hold("x", "first", &[]);
    let mut standby = command(&program);
    standby.args(["run", "x", "--connect", &agent.address, "--", "sh", "-c", "echo started"]);
    let standby = Process::spawn(&mut standby);
    agent.wait_for_waiters("x", 1);
    fs::remove_file(&program).unwrap();
    fs::write(&program, "#!/bin/sh\nexit 99\n").unwrap();
    first.signal(Signal::TERM);
    let output = standby.wait();
    assert_eq!((output.code, output.stdout.as_str()), (0, "started\n"), "{output:?}");
}

/// No agent runs for longer than a client usually looks for one.
#[test]
fn run_waits_for_the_cluster_as_long_as_for_the_lease() {
    let [address] = free_addresses();
    let run = |options: &[&str]| {
        let command = [&["run", "x", "--connect", &address], options, &["--", "true"]].concat();
        Process::spawn(&mut leasehold(&command))
    };
    let (limited, patient) = (run(&["--wait", "3s"]), [run(&[]), run(&["--wait", "60s"])]);
    let output = limited.wait();
    assert!(output.code == 69 && output.stderr.contains("no agent answered"), "{output:?}");
    pause(Duration::from_secs(4));
    for run in &patient {
        assert!(run.stderr().contains("waiting for the cluster"), "{}", run.stderr());
    }
    let _agent = SingleAgent::start_at(address.clone(), LONG_TTL);
    for run in patient {
        let output = run.wait();
        assert_eq!(output.code, 0, "{output:?}");
    }
}
