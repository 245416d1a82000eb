//! `run --once-per`: of all hosts that try, one runs the job.

use std::{fs, time::Duration};

use chrono::{DateTime, TimeDelta};
use leasehold::Client;

use crate::harness::{
    Cluster, LONG_TTL, Output, Process, SHORT_TTL, free_addresses, json_lines, leasehold, wait_for,
};

/// Appends a line to a file, and exits with this code.
fn job(cluster: &Cluster, exit_code: i32, options: &[&str]) -> Process {
    run(cluster, &format!("exit {exit_code}"), options)
}

/// Appends a line to a file, and runs this script.
fn run(cluster: &Cluster, script: &str, options: &[&str]) -> Process {
    let script = format!("echo ran >> \"$FILE\"; {script}");
    let mut command = cluster.command(&["run", "nightly", "--once-per", "1h"]);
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
    assert_eq!(last["period_ms"], 3_600_000);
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
    assert!(text.contains("ran on") && text.contains("the next run can start at"), "{text}");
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
    // Without `--once-per`, `run` would report the queue after a second.
    let hosts = [(); 2].map(|()| run(&cluster, "sleep 2", &["--retry-failed"]));
    hosts.into_iter().for_each(|host| assert_silent(&host.wait()));
    assert_eq!(runs(&cluster), 1);
}

#[test]
fn another_host_repeats_the_run_of_a_host_that_dies() {
    let cluster = Cluster::start_one(LONG_TTL);
    let options = ["--once-per", "1h", "--retry-failed", "--ttl", SHORT_TTL];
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
fn run_that_waited_for_the_cluster_counts_for_its_tick() {
    let mut cluster = Cluster::start_one(LONG_TTL);
    wait_for("the newest format", || {
        // An agent that doesn't answer in time has no version.
        cluster.statuses().iter().any(|it| it["format_version"].as_u64() > Some(1)).then_some(())
    });
    cluster.kill_all();
    let late = job(&cluster, 0, &[]);
    wait_for("the report of the outage", || late.stderr().contains("waiting for the cluster").then_some(()));
    cluster.start_all();
    assert_eq!((late.wait().code, runs(&cluster)), (0, 1));
    let report = cluster.holder("nightly");
    let time = |key: &str| DateTime::parse_from_rfc3339(report["last_run"][key].as_str().unwrap()).unwrap();
    // `run` reports an outage after 2 s at the earliest. Without one, the next run can start after 54 minutes.
    assert!(time("next") - time("started") < TimeDelta::minutes(54) - TimeDelta::seconds(1), "{report}");
}

/// The first run counts for a tick five hours ago, so the next start is like the tick after the start of summer time.
#[test]
fn start_that_costs_the_job_a_run_says_so() {
    const HOUR: Duration = Duration::from_secs(3600);
    let cluster = Cluster::start_one(LONG_TTL);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = Client::builder("earlier")
            .agents(cluster.addresses())
            .connect_within(HOUR)
            .connect()
            .await
            .unwrap();
        for (name, hours_ago) in [("same-tick", 2), ("half", 3), ("summer", 5)] {
            let run =
                client.lease(name).once_per(6 * HOUR).late_by(hours_ago * HOUR).acquire().await.unwrap();
            run.release().await.unwrap();
        }
        client.close().await;
    });
    let start = |name| cluster.output(&["run", name, "--once-per", "6h", "--", "echo", "ran"]);
    assert_silent(&start("same-tick"));
    for output in ["half", "summer"].map(start) {
        output.assert(0, &["this run is skipped", "summer time"]);
        assert_eq!(output.stdout, "");
    }
}

#[test]
fn job_is_refused_unless_most_voters_are_durable_or_it_accepts_repeats() {
    for (durable, count) in [(0, 1), (3, 3)] {
        let dir = tempfile::tempdir().unwrap();
        let addresses = &free_addresses::<3>()[..count];
        let founders = addresses.join(",");
        let start = |(index, address): (usize, &String)| {
            let name = format!("agent-{index}");
            let mut agent =
                leasehold(&["agent", "--name", &name, "--listen", address, "--founder", &founders]);
            if index < durable {
                agent.arg("--data-dir").arg(dir.path().join(name));
            }
            Process::spawn(agent.args(["--ttl-max", "4s", "--ttl", "4s"]))
        };
        let agents = Vec::from_iter(addresses.iter().enumerate().map(start));
        wait_for("the agents", || {
            agents.iter().all(|agent| agent.stdout().starts_with("ready ")).then_some(())
        });

        let job = |flags: &[&str]| {
            let run = ["run", "nightly", "--once-per", "1h", "--connect", &founders];
            Process::spawn(leasehold(&run).args(flags).args(["--", "echo", "ran"])).wait()
        };
        let mut output = job(&[]);
        if 2 * durable <= count {
            output.assert(1, &["twice", "--data-dir", "--accept-repeats"]);
            assert_eq!(output.stdout, "");
            output = job(&["--accept-repeats"]);
        }
        assert_eq!((output.code, output.stdout.as_str()), (0, "ran\n"), "{durable} of {count}: {output:?}");
    }
}
