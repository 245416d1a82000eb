//! `watch`: prints every change at once and without a gap, and ends when nobody reads.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Stdio},
};

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    harness::{Cluster, LONG_TTL, Process, json_lines, wait_for},
    single_agent::SingleAgent,
};

/// Waits until this many changes are printed, and returns all.
#[track_caller]
fn changes(watch: &Process, count: usize) -> Vec<Value> {
    wait_for(format!("{count} changes"), || {
        Some(json_lines(&watch.stdout())).filter(|changes| changes.len() >= count)
    })
}

fn events(changes: &[Value]) -> Vec<&str> {
    changes.iter().map(|change| change["event"].as_str().unwrap()).collect()
}

#[test]
fn watch_prints_all_fields_of_each_change() {
    let agent = SingleAgent::start(LONG_TTL);
    let watch = agent.spawn(&["watch", "--prefix", "orders/", "--current", "--json"]);
    let other_watch = agent.spawn(&["watch", "invoices"]);
    let text_watch = agent.spawn(&["watch", "orders/eu", "--current"]);
    // A watch that is still connecting would miss the first change.
    wait_for("the current leases", || text_watch.stdout().contains('\n').then_some(()));
    let current = &changes(&watch, 1)[0];
    assert_eq!(
        (&current["event"], &current["leases"]),
        (&"current_leases".into(), &Value::Array(Vec::new()))
    );
    assert_eq!((&current["complete"], &current["lagged"]), (&true.into(), &false.into()));

    let first = agent.hold("orders/eu", "one", &["--metadata", "host-1"]);
    let token = first.stdout().trim().split(' ').nth(1).unwrap().to_owned();
    let granted = &changes(&watch, 2)[1];
    assert_eq!((&granted["event"], &granted["name"]), (&"granted".into(), &"orders/eu".into()));
    assert_eq!((&granted["agent"], &granted["metadata"]), (&"one".into(), &"host-1".into()));
    assert_eq!((&granted["ttl_ms"], &granted["token"]), (&60_000.into(), &token.into()));
    assert!(granted["time"].as_str().unwrap().ends_with('Z') && granted["index"].is_u64(), "{granted}");

    let waiter = agent.queue("orders/eu", "two", &["--wait", "3s"]);
    assert_eq!(waiter.wait().code, 75);
    assert_eq!(events(&changes(&watch, 4)[2..]), ["queued", "left_queue"]);
    let second = agent.queue("orders/eu", "three", &[]);
    assert_eq!(agent.output(&["revoke", "orders/eu", "--reason", "a test", "--as", "ops"]).code, 0);
    let all = changes(&watch, 8);
    assert_eq!(events(&all[4..8]), ["queued", "revoked", "ended", "granted"]);
    let (revoked, ended) = (&all[5], &all[6]);
    assert_eq!(
        (&revoked["by"], &revoked["reason"], &revoked["successor"]),
        (&"ops".into(), &"a test".into(), &Value::Null)
    );
    assert_eq!(
        (&ended["how"], &ended["by"], &ended["token"]),
        (&"revoked".into(), &"ops".into(), &granted["token"])
    );
    assert_eq!(all[7]["agent"], "three");
    assert!(all.is_sorted_by_key(|change| change["index"].as_u64()), "{all:?}");

    let since = agent.spawn(&["watch", "orders/eu", "--json", "--since", &all[4]["index"].to_string()]);
    assert_eq!(events(&changes(&since, 3)), ["revoked", "ended", "granted"]);

    wait_for("its command", || second.stdout().contains("started").then_some(()));
    second.signal(Signal::TERM);
    assert_eq!(second.wait().code, 128 + 15);
    let text = wait_for("the release", || Some(text_watch.stdout()).filter(|text| text.contains("released")));
    assert!(text.lines().nth(1).unwrap().contains("orders/eu  granted  one  token "), "{text}");
    assert!(text.contains("being revoked by ops (a test)  one"), "{text}");
    assert!(!text.contains('\x1b'), "colours are for terminals");
    assert_eq!(other_watch.stdout(), "", "another name");

    for (watch, signal) in [(watch, Signal::TERM), (other_watch, Signal::INT)] {
        watch.signal(signal);
        let output = watch.wait();
        assert_eq!((output.code, output.stderr.as_str()), (0, ""));
    }
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn watch_ends_when_its_output_is_closed() {
    let agent = SingleAgent::start(LONG_TTL);
    let mut watch =
        KillOnDrop(agent.command(&["watch", "--current"]).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(watch.0.stdout.take().unwrap()).lines();
    // After the current leases, the watch misses no change.
    lines.next().unwrap().unwrap();
    assert_eq!(agent.output(&["run", "x", "--", "true"]).code, 0);
    for change in ["x  granted", "x  released"] {
        assert!(lines.next().unwrap().unwrap().contains(change));
    }
    // From now on nothing changes, so no write fails.
    drop(lines);
    let status = wait_for("the end of the watch", || watch.0.try_wait().unwrap());
    assert_eq!(status.code(), Some(0));
}

#[test]
fn watch_continues_at_another_agent_without_a_gap() {
    let mut cluster = Cluster::start(LONG_TTL);
    // The watch connects to the first agent.
    let watch = Process::spawn(&mut cluster.command(&["watch", "--json", "--current"]));
    changes(&watch, 1);
    let rounds = 4;
    for round in 0..rounds {
        if round == 1 {
            cluster.kill(0);
        }
        let output = cluster.output(&["run", "x", "--", "true"]);
        assert_eq!(output.code, 0, "{output:?}");
    }
    let all = changes(&watch, 1 + 2 * rounds);
    assert_eq!(events(&all[1..]), ["granted", "ended"].repeat(rounds));
    watch.signal(Signal::INT);
    assert_eq!(watch.wait().code, 0);
}

#[test]
fn watch_reports_that_old_changes_are_missing() {
    let mut cluster = Cluster::start_one(LONG_TTL);
    let run = cluster.run("x", "file", &[]);
    run.wait_started();
    // A restarted agent remembers only the changes at the end of its log.
    cluster.kill_all();
    cluster.start_all();
    let watch = Process::spawn(&mut cluster.command(&["watch", "--since", "0", "--json"]));
    let first = changes(&watch, 1).remove(0);
    if first["event"] == "current_leases" {
        assert_eq!((&first["lagged"], &first["leases"][0]["name"]), (&true.into(), &"x".into()), "{first}");
    } else {
        assert_eq!((&first["event"], &first["name"]), (&"granted".into(), &"x".into()), "{first}");
    }
}

#[test]
fn watch_reports_when_no_agent_answers() {
    let mut cluster = Cluster::start_one(LONG_TTL);
    let watch = Process::spawn(&mut cluster.command(&["watch", "--json", "--current"]));
    changes(&watch, 1);
    cluster.kill_all();
    wait_for("the loss of contact", || watch.stderr().contains("no agent answers").then_some(()));
    assert!(!watch.stderr().contains("answers again"), "{}", watch.stderr());
    cluster.start_all();
    wait_for("the return", || watch.stderr().contains("the cluster answers again").then_some(()));
    let before = changes(&watch, 1).len();
    assert_eq!(cluster.output(&["run", "x", "--", "true"]).code, 0);
    assert!(events(&changes(&watch, before + 2)).ends_with(&["granted", "ended"]));
    watch.signal(Signal::TERM);
    assert_eq!(watch.wait().code, 0);
}
