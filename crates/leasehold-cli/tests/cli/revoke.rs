//! `revoke` and `transfer`: the next holder starts only after the old one has ended.

use std::fs;

use leasehold::{
    Client,
    write_leases::{RaftLease, WriteLeaseProvider as _},
};
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    harness::{Cluster, LONG_TTL, Process, is_alive, wait_for},
    single_agent::SingleAgent,
};

#[test]
fn a_revoked_command_ends_gracefully_before_the_next_one_starts() {
    let cluster = Cluster::start_one(LONG_TTL);
    let log = cluster.path("log");
    // It takes a while to end.
    let script = "trap 'echo terminated >> $LOG; sleep 0.4; echo ended >> $LOG; exit' TERM; \
                  echo started >> $LOG; echo $$; while :; do sleep 0.05; done";
    let first = ["run", "x", "--as", "one", "--ttl", "20s", "--", "sh", "-c", script];
    let first = Process::spawn(cluster.command(&first).env("LOG", &log));
    let pid: i32 = wait_for("the command to start", || first.stdout().trim().parse().ok());
    let second = ["run", "x", "--as", "two", "--", "sh", "-c", "echo next >> $LOG"];
    let second = Process::spawn(cluster.command(&second).env("LOG", &log));
    cluster.wait_for_waiters("x", 1);

    let revoke = ["revoke", "x", "--reason", "host maintenance", "--as", "ops", "--wait", "20s"];
    let output = cluster.output(&revoke);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("revoked: x, held by one with token "), "{}", output.stdout);
    assert!(!is_alive(pid), "the lease must not end before the command");
    let output = first.wait();
    assert_eq!(output.code, 76, "{output:?}");
    for expected in ["\"x\"", "ops", "host maintenance"] {
        assert!(output.stderr.contains(expected), "{expected} is missing in {}", output.stderr);
    }
    assert_eq!(second.wait().code, 0);
    assert_eq!(fs::read_to_string(log).unwrap(), "started\nterminated\nended\nnext\n");
}

/// Renewals alone would tell the holder up to a third of the ttl later.
#[test]
fn a_revocation_is_noticed_at_once() {
    let agent = SingleAgent::start("60s");
    let run = agent.hold("x", "holder", &[]);
    let revoke = agent.output(&["revoke", "x", "--reason", "a test", "--wait", "10s"]);
    assert_eq!(revoke.code, 0, "{revoke:?}");
    assert_eq!(run.wait().code, 76);
}

#[test]
fn transfer_gives_the_lease_to_the_chosen_waiter() {
    let agent = SingleAgent::start(LONG_TTL);
    let holder = agent.hold("x", "holder", &[]);
    let first = agent.queue("x", "first", &[]);
    let chosen = agent.queue("x", "chosen", &[]);

    let output = agent.output(&["transfer", "x", "--to", "stranger"]);
    assert!(output.code == 1 && output.stderr.contains("stranger"), "{output:?}");
    let output = agent.output(&["transfer", "x", "--to", "holder"]);
    assert!(output.code == 1 && output.stderr.contains("holder already holds \"x\""), "{output:?}");
    assert_eq!(agent.json(&["holder", "x"])["agent"], "holder");

    let answer = agent.json(&["transfer", "x", "--to", "chosen", "--reason", "its turn", "--wait", "20s"]);
    assert_eq!(
        (&answer["name"], &answer["revoked"][0]["agent"]),
        (&"x".into(), &"holder".into()),
        "{answer}"
    );
    assert_eq!(answer["next"][0]["agent"], "chosen", "{answer}");
    let output = holder.wait();
    assert_eq!(output.code, 76);
    assert!(output.stderr.contains("chosen") && output.stderr.contains("its turn"), "{output:?}");
    wait_for("the chosen one", || chosen.stdout().contains("started").then_some(()));
    assert_eq!(first.stdout(), "");
    let queue = &agent.json(&["holder", "x"])["queue"];
    assert_eq!((&queue[0]["agent"], &queue[0]["position"]), (&"first".into(), &1.into()));
}

#[test]
fn only_a_holder_with_a_watchdog_gets_a_warning() {
    let agent = SingleAgent::start(LONG_TTL);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::builder("library").agents([&agent.address]).connect()).unwrap();
    let _plain = runtime.block_on(client.acquire("plain")).unwrap();
    assert_eq!(agent.json(&["holder", "plain"])["watchdog"], false);
    let output = agent.output(&["revoke", "plain", "--reason", "r"]);
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{output:?}");

    // The user of a guard can have a watchdog of which the cluster knows nothing.
    let provider = RaftLease::new(&client, "guard").unwrap();
    let _guard = runtime.block_on(provider.acquire()).unwrap();
    assert_eq!(agent.json(&["holder", "guard"])["watchdog"], Value::Null);
    agent.output(&["revoke", "guard", "--reason", "r"]).assert(0, &["warning: library may have a watchdog"]);

    if cfg!(target_os = "linux") {
        let holder = agent.hold("x", "runner", &[]);
        assert_eq!(agent.json(&["holder", "x"])["watchdog"], true);
        agent
            .output(&["revoke", "x", "--reason", "r"])
            .assert(0, &["warning: runner has a watchdog, which kills it"]);
        assert_eq!(holder.wait().code, 76);
    }
}

#[test]
fn a_free_name_cannot_be_revoked() {
    let agent = SingleAgent::start(LONG_TTL);
    for args in [&["revoke", "x", "--reason", "r"][..], &["transfer", "x", "--to", "y"]] {
        let output = agent.output(args);
        assert_eq!((output.code, output.stdout.as_str()), (1, ""), "{output:?}");
        assert!(output.stderr.contains("\"x\" has no holder"), "{}", output.stderr);
    }
}

#[test]
fn revoke_ends_all_holders_of_a_shared_lease_and_transfer_refuses() {
    let agent = SingleAgent::start(LONG_TTL);
    let readers = [agent.hold("x", "one", &["--shared"]), agent.hold("x", "two", &["--shared"])];
    let _writer = agent.queue("x", "writer", &[]);
    let output = agent.output(&["transfer", "x", "--to", "writer"]);
    assert_eq!(output.code, 1, "{output:?}");
    let answer = agent.json(&["revoke", "x", "--reason", "r", "--wait", "20s"]);
    let revoked: Vec<&Value> =
        answer["revoked"].as_array().unwrap().iter().map(|holder| &holder["agent"]).collect();
    assert_eq!(
        (revoked, &answer["next"][0]["agent"]),
        (vec![&"one".into(), &"two".into()], &"writer".into())
    );
    for reader in readers {
        assert_eq!(reader.wait().code, 76);
    }
}

#[test]
fn revoke_reports_a_holder_that_does_not_stop_in_time() {
    let agent = SingleAgent::start(LONG_TTL);
    let holder = agent.hold("x", "holder", &[]);
    holder.signal(Signal::STOP);
    let output = agent.output(&["revoke", "x", "--reason", "r", "--wait", "100ms"]);
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stdout.contains("revoked: x"), "{}", output.stdout);
    assert!(output.stderr.contains("100ms") && output.stderr.contains(LONG_TTL), "{}", output.stderr);
    // JSON says both: what was revoked, and that the next holder is unknown.
    let output = agent.output(&["revoke", "x", "--reason", "r", "--wait", "100ms", "--json"]);
    assert_eq!(output.code, 1, "{output:?}");
    let answer: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!((&answer["revoked"][0]["agent"], answer.get("next")), (&"holder".into(), Some(&Value::Null)));
    holder.signal(Signal::CONT);
    assert_eq!(holder.wait().code, 76);
}

#[test]
fn wrong_arguments_of_revoke_and_transfer_are_usage_errors() {
    let agent = SingleAgent::start(LONG_TTL);
    let long = "x".repeat(513);
    for (args, expected) in [
        (&["revoke", &long, "--reason", "r"][..], "513 bytes"),
        (&["transfer", &long, "--to", "y"], "513 bytes"),
        (&["revoke", "x", "--reason", &long], "513 bytes"),
        (&["revoke", "x"], "--reason"),
        (&["transfer", "x"], "--to"),
        (&["transfer", "x", "--to", ""], "empty"),
        (&["revoke", "x", "--reason", "r", "--wait", "soon"], "not a duration"),
    ] {
        let output = agent.output(args);
        assert_eq!(output.code, 2, "{output:?}");
        assert!(output.stderr.contains(expected), "{expected:?} is missing in {}", output.stderr);
    }
}
