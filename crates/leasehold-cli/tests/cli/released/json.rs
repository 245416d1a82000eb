//! The keys and types of what `--json` prints.

use rustix::process::Signal;
use serde_json::Value;

use super::{LEASE, MEMBER, NAME, PAST_EVENT, SET, STATUS, WAITER, assert_keys};
use crate::{
    harness::{Cluster, Process, free_addresses, json_lines, leasehold, wait_for},
    single_agent::SingleAgent,
};

/// The first of these events that has this name.
#[track_caller]
fn event<'a>(events: &'a [Value], name: &str) -> &'a Value {
    events.iter().find(|event| event["event"] == name).unwrap_or_else(|| panic!("no {name} in {events:?}"))
}

#[test]
fn queries_print_their_keys() {
    let agent = SingleAgent::start("10s");
    let _processes = (agent.hold("orders", "anna", &[]), agent.queue("orders", "bert", &[]));
    assert_keys(
        &agent.json(&["status"]),
        &format!("{STATUS} role=leader reachable? certificate_expires- slowdowns[]"),
    );
    assert_keys(&agent.json(&["members"]), &format!("{MEMBER} role=leader"));
    assert_keys(&agent.json(&["leases"]), &format!("{LEASE} mode=exclusive"));
    assert_keys(&agent.json(&["holder", "free"]), NAME);
    let name = agent.json(&["holder", "orders"]);
    assert_keys(&name, &format!("{NAME} {LEASE}"));
    assert_keys(&name["held_by"][0], LEASE);
    assert_keys(&name["queue"][0], WAITER);
    let token = name["token"].as_str().unwrap();
    assert_keys(&agent.json(&["is-current", "orders", token]), "name token current?");
    let _set = agent.hold("stock", "cleo", &["--subtree", "src"]);
    assert_keys(&agent.json(&["holder", "src/a"])["set"], &format!("{SET} subtree=src"));
    assert_keys(&agent.json(&["memory-budget", "512"]), "memory_budget#");
}

#[test]
fn events_print_their_keys() {
    let agent = SingleAgent::start("10s");
    let watch = agent.spawn(&["watch", "--current", "--json"]);
    wait_for("the watch", || watch.stdout().contains('\n').then_some(()));

    let anna = agent.hold("orders", "anna", &["--json"]);
    let bert = agent.queue("orders", "bert", &["--json", "--lock-delay", "1s"]);
    wait_for("the place in the queue", || bert.stderr().contains("queued").then_some(()));
    let cleo = agent.queue("orders", "cleo", &[]);
    cleo.signal(Signal::TERM);
    agent.wait_for_waiters("orders", 1);
    let refused = agent.output(&["run", "orders", "--json", "--no-wait", "--", "true"]);
    assert_keys(event(&json_lines(&refused.stderr), "not_acquired"), "name detail");
    let transfer = agent.json(&["transfer", "orders", "--to", "bert", "--wait", "30s"]);
    assert_keys(&transfer, "name revoked[] next[]");
    assert_keys(&transfer["revoked"][0], LEASE);
    assert_keys(&transfer["next"][0], LEASE);
    let anna = json_lines(&anna.wait().stderr);
    assert_keys(event(&anna, "acquired"), "name agent token ttl_ms# names[] subtrees[]");
    assert_keys(event(&anna, "lost"), "name reason");
    assert_keys(event(&json_lines(&bert.stderr()), "queued"), "name position# waiters# waiting_for");

    // Its lease expires, which starts the lock delay.
    bert.kill();
    wait_for("the end of the lock delay", || watch.stdout().contains("lock_delay_ended").then_some(()));
    watch.signal(Signal::TERM);
    let changes = json_lines(&watch.wait().stdout);
    assert_keys(event(&changes, "current_leases"), "time index# leases[] complete? lagged?");
    for (name, keys) in [
        ("granted", "agent token ttl_ms# metadata"),
        ("queued", "agent"),
        ("left_queue", "agent"),
        ("revoked", "agent token by reason successor=bert"),
        ("ended", "agent token how=revoked by reason"),
        ("lock_delay_started", "agent token delay_ms#"),
        ("lock_delay_ended", ""),
    ] {
        assert_keys(event(&changes, name), &format!("time index# name set- {keys}"));
    }

    let history = json_lines(&agent.output(&["history", "orders", "--json"]).stdout);
    for (name, keys) in [
        ("granted", "token"),
        ("queued", ""),
        ("left_queue", "how=gave_up"),
        ("revoked", "by reason"),
        ("ended", "token how by- reason- exit_code-"),
        ("lock_delay_started", "delay_ms#"),
    ] {
        assert_keys(event(&history, name), &format!("{PAST_EVENT} {keys}"));
    }
}

#[test]
fn job_prints_its_last_run() {
    let agent = SingleAgent::start("10s");
    let cron = crate::schedule::daily_from_now();
    let run = |name, program| {
        json_lines(&agent.output(&["run", name, "--json", "--cron", &cron, "--", program]).stderr)
    };
    assert_keys(event(&run("job", "true"), "released"), "name");
    let keys = "agent node token started duration_ms# exit_code# period_ms# next slot failed?";
    assert_keys(&event(&run("job", "true"), "already_ran")["last_run"], keys);
    assert_keys(&agent.json(&["holder", "job"])["last_run"], keys);
    assert_keys(event(&run("other", "/missing/program"), "failed"), "name detail");
}

#[test]
fn changes_of_members_print_their_keys() {
    let cluster = Cluster::start("10s");
    let follower = format!("agent-{}", (cluster.leader() + 1) % 3);
    assert_keys(&cluster.json(&["leave", &follower, "--yes"])[0], "done=left agent node");
    let silent = wait_for("the agent to stop", || {
        cluster.statuses().into_iter().find(|status| status["reachable"] == false)
    });
    assert_keys(&silent, "address detail");
}

#[test]
fn init_prints_its_keys() {
    let [address] = free_addresses();
    let _agent = Process::spawn(&mut leasehold(&["agent", "--listen", &address, "--discover", &address]));
    let init = Process::spawn(&mut leasehold(&["init", "--json", "--connect", &address])).wait();
    assert_keys(&json_lines(&init.stdout)[0], "cluster");
}

#[test]
fn certificates_print_their_keys() {
    let dir = tempfile::tempdir().unwrap();
    let certs =
        |args: &[&str]| Process::spawn(leasehold(&["certs"]).args(args).current_dir(dir.path())).wait();
    certs(&["init", "--dir", "."]);
    certs(&["issue", "a", "--dir", "."]);
    assert!(["ca.crt", "ca.key", "a.crt", "a.key"].iter().all(|file| dir.path().join(file).exists()));
    let shown = json_lines(&certs(&["show", "a.crt", "--json"]).stdout);
    assert_keys(&shown[0], "file role=member name=a expires days_left# fingerprint");
}
