//! `run --cron`: of all hosts that try, one runs the job.

use std::fs;

use crate::{
    harness::{
        Cluster, LONG_TTL, Output, Process, SHORT_TTL, free_addresses, json_lines, leasehold, wait_for,
    },
    schedule::daily_from_now,
};

/// Appends a line to a file, and exits with this code.
fn job(cluster: &Cluster, exit_code: i32, options: &[&str]) -> Process {
    run(cluster, &format!("exit {exit_code}"), options)
}

/// Appends a line to a file, and runs this script.
fn run(cluster: &Cluster, script: &str, options: &[&str]) -> Process {
    let script = format!("echo ran >> \"$FILE\"; {script}");
    let mut command = cluster.command(&["run", "nightly", "--cron", "@yearly"]);
    command.args(options).args(["--", "sh", "-c", &script]).env("FILE", cluster.path("runs"));
    Process::spawn(&mut command)
}

fn runs(cluster: &Cluster) -> usize {
    fs::read_to_string(cluster.path("runs")).unwrap_or_default().lines().count()
}

#[track_caller]
fn assert_silent(output: &Output) {
    // cron sends a mail if there is any output.
    assert_eq!((output.code, output.stdout.as_str(), output.stderr.as_str()), (0, "", ""));
}

#[test]
fn one_of_five_hosts_runs_the_job_also_after_restarts_of_all_agents() {
    let mut cluster = Cluster::start(LONG_TTL);
    let hosts: Vec<Process> = (0..5).map(|_| job(&cluster, 0, &[])).collect();
    hosts.into_iter().for_each(|host| assert_silent(&host.wait()));
    assert_eq!(runs(&cluster), 1);
    let report = cluster.holder("nightly");
    let last = &report["last_run"];
    assert_eq!((report["held"].as_bool(), last["exit_code"].as_i64()), (Some(false), Some(0)), "{report}");
    assert!(last["slot"].as_str().unwrap().contains("-01-01T00:00:00"), "{last}");
    assert!(last["duration_ms"].is_u64() && last["agent"].as_str().unwrap().contains('/'), "{last}");

    // Another leader.
    let leader = cluster.leader();
    cluster.kill(leader);
    assert_silent(&job(&cluster, 0, &[]).wait());
    cluster.restart(leader);
    cluster.kill_all();
    cluster.start_all();
    let late = job(&cluster, 0, &["--json"]).wait();
    assert_eq!(late.code, 0, "{late:?}");
    let events = json_lines(&late.stderr);
    let ran = events.iter().find(|event| event["event"] == "already_ran").unwrap();
    assert_eq!(ran["last_run"]["token"], last["token"]);
    assert_eq!(runs(&cluster), 1);
    let text = cluster.output(&["holder", "nightly"]).stdout;
    assert!(text.contains("ran on") && text.contains("in the slot from"), "{text}");
}

#[test]
fn failed_run_is_repeated_if_wanted() {
    let cluster = Cluster::start_one(LONG_TTL);
    assert_eq!(job(&cluster, 3, &[]).wait().code, 3);
    assert_eq!(cluster.holder("nightly")["last_run"]["exit_code"], 3);
    job(&cluster, 0, &[]).wait().assert(79, &["has failed", "exit code 3", "--retry-failed"]);
    let events = json_lines(&job(&cluster, 0, &["--json"]).wait().stderr);
    assert_eq!((&events[0]["last_run"]["failed"], &events[1]["event"]), (&true.into(), &"failed".into()));
    assert_eq!(runs(&cluster), 1, "without --retry-failed");
    assert_silent(&job(&cluster, 0, &["--retry-failed"]).wait());
    assert_silent(&job(&cluster, 0, &["--retry-failed"]).wait());
    assert_eq!(runs(&cluster), 2);
}

#[test]
fn host_that_waits_for_the_result_of_another_one_prints_nothing() {
    let cluster = Cluster::start_one(LONG_TTL);
    // Without `--cron`, `run` would report the queue after a second.
    let hosts = [(); 2].map(|()| run(&cluster, "sleep 2", &["--retry-failed"]));
    hosts.into_iter().for_each(|host| assert_silent(&host.wait()));
    assert_eq!(runs(&cluster), 1);
}

#[test]
fn another_host_repeats_the_run_of_a_host_that_dies() {
    let cluster = Cluster::start_one(LONG_TTL);
    let options = ["--cron", "@yearly", "--retry-failed", "--ttl", SHORT_TTL];
    let dying = cluster.run("nightly", "first", &options);
    let (_, token) = dying.wait_started();
    let next = cluster.run("nightly", "second", &options);
    cluster.wait_for_waiters("nightly", 1);
    // This one doesn't wait for the result.
    assert_silent(&job(&cluster, 0, &[]).wait());
    dying.process.kill();
    assert!(next.wait_started().1 > token);
    wait_for("the second run", || {
        cluster.holder("nightly")["last_run"]["duration_ms"].is_null().then_some(())
    });
    assert_eq!(runs(&cluster), 0);
}

#[test]
fn slot_that_ends_during_the_wait_is_missed() {
    let cluster = Cluster::start_one(LONG_TTL);
    let by_hand = cluster.run("nightly", "first", &[]);
    by_hand.wait_started();
    let output = cluster.output(&["run", "nightly", "--cron", "* * * * * *", "--", "echo", "ran"]);
    output.assert(79, &["has missed the slot from", "ended"]);
    assert_eq!(output.stdout, "");
}

#[test]
fn job_behind_the_run_of_another_schedule_fails_and_names_both_slots() {
    let cluster = Cluster::start_one(LONG_TTL);
    cluster.output(&["run", "nightly", "--cron", &daily_from_now(), "--", "true"]).assert(0, &[]);
    let output = job(&cluster, 0, &[]).wait();
    output.assert(79, &["another schedule", "-01-01T00:00:00Z"]);
    assert_eq!((output.stderr.matches("the slot from").count(), runs(&cluster)), (2, 0), "{output:?}");
}

#[test]
fn command_gets_its_slot_in_the_zone_of_the_schedule() {
    let cluster = Cluster::start_one(LONG_TTL);
    let flags = ["run", "nightly", "--cron", "@yearly", "--timezone", "Asia/Kolkata"];
    let output = cluster.output(&[&flags[..], &["--", "sh", "-c", "echo $LEASEHOLD_SLOT"]].concat());
    assert!(output.stdout.ends_with("-01-01T00:00:00+05:30\n"), "{output:?}");
}

#[test]
fn wrong_schedule_and_old_flags_are_refused_without_a_cluster() {
    for (flags, expected) in [
        (&["--cron", "0 25 * * *"][..], "no cron expression"),
        (&["--cron", "0 0 30 2 *"], "matches no time"),
        (&["--cron", "0 3 1-7 * MON"], "MON#1"),
        (&["--cron", "0 0 9 ? * 2-6"], "MON-FRI"),
        (&["--cron", "0 2 * * \x1b[8m"], "'\\u{1b}'"),
        (&["--cron", "@daily", "--timezone", "Berlin"], "no time zone"),
        (&["--timezone", "UTC"], "--cron"),
        (&["--once-per", "24h"], "--cron '0 2 * * *'"),
        (&["--accept-repeats"], "--cron '0 2 * * *'"),
    ] {
        Process::spawn(leasehold(&["run", "nightly"]).args(flags).args(["--", "true"]))
            .wait()
            .assert(2, &[expected]);
    }
}

#[test]
fn single_start_on_a_host_outside_utc_needs_a_zone_unless_it_has_every_hour() {
    let cluster = Cluster::start_one(LONG_TTL);
    let start = |host_zone, name, flags: &[&str]| {
        let mut command = cluster.command(&["run", name]);
        Process::spawn(command.args(flags).args(["--", "echo", "ran"]).env("TZ", host_zone))
    };

    // These rules of New York and London need no files of the host.
    for host_zone in ["EST5EDT,M3.2.0,M11.1.0", "GMT0BST,M3.5.0/1,M10.5.0"] {
        let refused = start(host_zone, "a", &["--cron", "0 9-17 * * *"]).wait();
        refused.assert(2, &["needs a time zone", "--timezone ZONE"]);
    }
    start("EST5EDT", "a", &["--cron", "@daily"]).wait().assert(2, &["--timezone EST5EDT"]);

    assert_eq!(start("EST5", "b", &["--cron", "@yearly", "--timezone", "UTC"]).wait().stdout, "ran\n");
    assert_eq!(start("EST5", "c", &["--cron", "0/15 * * * *"]).wait().stdout, "ran\n");
    let repeating = start("EST5", "d", &["--cron", "@yearly", "--loop"]);
    wait_for("the loop", || repeating.stderr().contains("-01-01T00:00:00Z").then_some(()));
}

#[test]
fn cluster_in_memory_runs_a_slot_once_across_its_restart() {
    let [address] = free_addresses();
    let start = || {
        let flags = ["agent", "--listen", &address, "--founder", &address, "--ttl-max", "2s", "--ttl", "2s"];
        let agent = Process::spawn(&mut leasehold(&flags));
        Process::spawn(&mut leasehold(&["run", "probe", "--connect", &address, "--", "true"]))
            .wait()
            .assert(0, &[]);
        agent
    };
    let first = start();
    let flags = ["run", "nightly", "--cron", &daily_from_now(), "--connect", &address, "--", "echo", "ran"];
    assert_eq!(Process::spawn(&mut leasehold(&flags)).wait().stdout, "ran\n");

    first.kill();
    let _second = start();
    let output = Process::spawn(&mut leasehold(&flags)).wait();
    output.assert(79, &["has missed", "an earlier cluster"]);
    assert_eq!(output.stdout, "");
}

#[test]
fn loop_runs_each_slot_and_reports_a_failure_and_the_slots_before_its_restart() {
    let cluster = Cluster::start_one(LONG_TTL);
    let start = |script| {
        Process::spawn(&mut cluster.command(&[
            "run",
            "report",
            "--loop",
            "--cron",
            "* * * * * *",
            "--",
            "sh",
            "-c",
            script,
        ]))
    };
    let first = start("echo $LEASEHOLD_SLOT; exit 3");
    wait_for("two runs", || {
        (first.stderr().matches("exit code 3; waiting for the next slot").count() >= 2).then_some(())
    });
    first.signal(rustix::process::Signal::TERM);
    let output = first.wait();
    assert!(output.stdout.lines().is_sorted_by(|one, next| one < next), "{output:?}");
    assert!(output.stderr.contains("the job has never run"), "{output:?}");

    // Each of these waits for the next second, so a whole slot passes.
    for _ in 0..3 {
        let _ = cluster.output(&["run", "clock", "--cron", &daily_from_now(), "--", "true"]);
    }
    let second = start("true");
    wait_for("the report", || second.stderr().contains("has missed the slots from").then_some(()));
}
