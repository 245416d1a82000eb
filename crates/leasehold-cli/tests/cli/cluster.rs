//! Agents are killed and stopped while one process holds a lease and another one waits for it.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    harness::{
        Cluster, LONG_TTL, NO_EARLIER_CLUSTER, Process, free_addresses, is_alive, leasehold, pause,
        token_after, wait_for,
    },
    single_agent::SingleAgent,
};

#[test]
fn leases_and_queues_survive_a_restart_of_all_agents() {
    let mut cluster = Cluster::start(LONG_TTL);
    let holder = cluster.run("orders", "first", &["--ttl", "30s"]);
    let (pid, token) = holder.wait_started();
    let waiter = cluster.run("orders", "second", &["--ttl", "30s"]);
    cluster.wait_for_waiters("orders", 1);
    let output = cluster.output(&["run", "other", "--", "true"]);
    assert_eq!(output.code, 0, "{output:?}");
    let reports = |cluster: &Cluster| {
        let mut reports = serde_json::json!([cluster.holder("orders"), cluster.json(&["leases"])]);
        remove_time_left(&mut reports);
        reports
    };
    let before = reports(&cluster);

    cluster.kill_all();
    cluster.start_all();

    assert_eq!(reports(&cluster), before);
    assert!(is_alive(pid) && waiter.started().is_none());
    // Tokens continue without a gap.
    let output = cluster.output(&["run", "other", "--", "sh", "-c", "echo $LEASEHOLD_TOKEN"]);
    let third_token: u64 = output.stdout.trim().parse().unwrap();
    assert_eq!(third_token, token_after(token_after(token)));
    holder.process.signal(Signal::INT);
    let (_, next_token) = waiter.wait_started();
    assert_eq!(next_token, token_after(third_token));
}

pub(crate) fn remove_time_left(report: &mut serde_json::Value) {
    if let Some(fields) = report.as_object_mut() {
        fields.remove("expires_in_ms");
        fields.values_mut().for_each(remove_time_left);
    } else if let Some(items) = report.as_array_mut() {
        items.iter_mut().for_each(remove_time_left);
    }
}

#[test]
fn status_reports_agents_that_were_stopped_by_a_signal() {
    let mut cluster = Cluster::start(LONG_TTL);
    let agents = cluster.json(&["status"]);
    assert_eq!(agents.len(), 3);
    assert!(agents.iter().all(|agent| agent["reachable"] == true && agent["durable"] == true), "{agents:?}");
    assert_eq!(agents.iter().filter(|agent| agent["role"] == "leader").count(), 1);

    let run = cluster.run("orders", "file", &[]);
    let (_, token) = run.wait_started();
    for signal in [Signal::TERM, Signal::INT] {
        let leader = cluster.leader();
        let agent = cluster.take(leader);
        agent.signal(signal);
        let output = agent.wait();
        assert_eq!(output.code, 0, "{}", output.stderr);
        assert_eq!(output.stdout.lines().count(), 1, "only the ready line: {}", output.stdout);
        let agents = cluster.statuses();
        assert_eq!(agents.iter().filter(|agent| agent["reachable"] == false).count(), 1);
        cluster.restart(leader);
    }
    assert_eq!(cluster.holder("orders")["token"], token.to_string());
}

#[test]
fn commands_report_that_there_is_no_majority() {
    let mut cluster = Cluster::start("60s");
    let holder = cluster.run("x", "file", &[]);
    holder.wait_started();
    let waiter = cluster.run("x", "other", &[]);
    wait_for("the queue", || waiter.process.stderr().contains("position 1").then_some(()));
    let watch = Process::spawn(&mut cluster.command(&["watch"]));
    let leader = cluster.leader();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    // One answers no more, although its port is open.
    cluster.kill(others[0]);
    assert_eq!(cluster.output(&["status"]).code, 0);
    cluster.signal(others[1], Signal::STOP);
    let output = wait_for("the leader to notice", || {
        Some(cluster.output(&["status"])).filter(|output| output.code != 0)
    });
    assert!(output.code == 1 && output.stderr.contains("no majority of the voters"), "{output:?}");
    assert!(output.stdout.contains("no majority") && !output.stdout.contains("leader"), "{output:?}");
    let output = cluster.output(&["members"]);
    assert!(output.code == 1 && output.stderr.contains("the last known members"), "{output:?}");
    assert!((0..3).all(|index| output.stdout.contains(&format!("agent-{index}"))), "{output:?}");
    for wait in ["--no-wait", "--wait=3s"] {
        let output = cluster.output(&["run", "y", wait, "--", "true"]);
        assert!(output.code == 69 && output.stderr.contains("`leasehold status`"), "{output:?}");
    }
    for process in [&waiter.process, &watch] {
        wait_for("a report", || process.stderr().contains("no majority of the voters").then_some(()));
        assert!(!process.stderr().contains("answers again"), "{}", process.stderr());
    }

    cluster.signal(others[1], Signal::CONT);
    wait_for("the majority", || (cluster.output(&["status"]).code == 0).then_some(()));
    for process in [&waiter.process, &watch] {
        wait_for("its end", || process.stderr().contains("the cluster answers again").then_some(()));
        assert_eq!(process.stderr().matches("no majority").count(), 1, "{}", process.stderr());
    }
    // Only the agents in --connect count.
    let dead = &cluster.addresses()[others[0]];
    assert_eq!(cluster.output(&["status", "--connect", dead]).code, 1);
}

#[test]
fn promotion_to_an_even_number_of_voters_needs_a_confirmation() {
    let cluster = SingleAgent::start_open(LONG_TTL);
    let _voters = ["b", "c"].map(|name| cluster.join(name, name));
    wait_for("three voters", || cluster.output(&["status"]).stdout.contains("3 of 3 voters").then_some(()));
    let fourth = cluster.join("d", "d");
    let voter = cluster.output(&["promote", "single"]);
    assert!(voter.code == 0 && voter.stdout.contains("already votes: single"), "{voter:?}");
    let promoted = cluster.output(&["promote", "d"]);
    assert!(promoted.code == 1 && promoted.stderr.contains("has 4 voters"), "{promoted:?}");
    wait_for("the promotion", || (cluster.output(&["promote", "d", "--yes"]).code == 0).then_some(()));
    // With three voters, the cluster survives as many failures as with four.
    assert_eq!(cluster.output(&["leave", "d"]).code, 0);
    assert_eq!(fourth.wait().code, 0);
}

/// It has answered a moment ago. If the change began, the leader would need its vote.
#[test]
fn learner_that_has_just_stopped_is_not_promoted() {
    let first = SingleAgent::start_open(LONG_TTL);
    let second = first.join("b", "b");
    wait_for("contact", || (first.output(&["members"]).stdout.matches(" ms ago").count() == 2).then_some(()));
    second.signal(Signal::STOP);
    let promoted = first.output(&["promote", "b", "--yes"]);
    let members = first.output(&["members"]);
    assert!(
        promoted.code != 0 && members.code == 0 && members.stdout.contains("learner"),
        "{promoted:?} {members:?}"
    );

    second.signal(Signal::CONT);
    wait_for("the promotion", || (first.output(&["promote", "b", "--yes"]).code == 0).then_some(()));
    wait_for("the new voter", || first.output(&["members"]).stdout.contains("follower").then_some(()));
}

/// A dead member misses ten heartbeats a second. That must not fill the log.
#[test]
fn a_dead_member_is_logged_once_and_so_is_its_return() {
    let mut cluster = Cluster::start("4s");
    let dead = (cluster.leader() + 1) % 3;
    let others = [(dead + 1) % 3, (dead + 2) % 3];
    let logs = |cluster: &Cluster| others.map(|index| cluster.log(index)).concat();
    let before = logs(&cluster).lines().count();
    cluster.kill(dead);
    wait_for("a line about it", || logs(&cluster).contains("a member is unreachable").then_some(()));
    pause(Duration::from_secs(10));
    cluster.restart(dead);
    wait_for("a line about its return", || {
        logs(&cluster).contains("a member is reachable again").then_some(())
    });
    let log = logs(&cluster);
    // Usually two. On a busy machine, there may also be an election.
    assert!(log.lines().count() - before < 10, "{log}");
}

#[test]
fn an_agent_logs_json_on_request() {
    let [address] = free_addresses();
    let args = ["agent", "--name", "a", "--listen", &address, "--founder", &address, "--log-format", "json"];
    let dir = tempfile::tempdir().unwrap();
    let agent = Process::spawn(leasehold(&args).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(dir.path()));
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    agent.signal(Signal::TERM);
    let output = agent.wait();
    let lines: Vec<Value> = output.stderr.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let ready = lines.iter().find(|line| line["fields"]["message"] == "the agent is ready").unwrap();
    assert_eq!((&ready["level"], &ready["fields"]["agent"]), (&"INFO".into(), &"a".into()));
}
