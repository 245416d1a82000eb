//! `status` says how safe the cluster is, and `status --wait` waits until it is.

use std::{fs, net::SocketAddrV4};

use serde_json::{Value, json};

use crate::{
    harness::{
        Cluster, LONG_TTL, NO_EARLIER_CLUSTER, Output, Process, default_secret, free_addresses, json_lines,
        leasehold, wait_for,
    },
    http::{get, metric},
    replicas::{Replicas, stop},
};

const WAIT: [&str; 3] = ["status", "--wait", "35s"];

#[track_caller]
fn assert_prints(output: &Output, code: i32, text: &str) {
    assert!(output.code == code && output.stdout.contains(text), "no {text:?} in {output:?}");
}

#[test]
fn fleet_with_fewer_voters_than_expected_gets_a_warning_and_is_not_ready() {
    let [addresses @ .., http] = free_addresses::<4>();
    let replicas = Replicas::at(&addresses);
    let start = |n: usize, flags: &[&str]| {
        let args = ["agent", "--expect", "3", "--ttl-max", "2s", "--listen", &addresses[n]];
        Process::spawn(replicas.command(&args).args(flags))
    };
    let waiting = replicas.spawn(&WAIT);
    let [_first, _second, third] =
        [start(0, &["--name", "a", "--http", &http, "--danger-open-reads"]), start(1, &[]), start(2, &[])];
    assert_prints(
        &waiting.wait(),
        0,
        "\nthe cluster grants, and survives 1 more failure (3 of 3 voters up)\ncluster ",
    );
    let gauges =
        || ["", "expected_"].map(|kind| metric(&http, &format!("{kind}failure_tolerance{{agent=\"a\"}}")));
    wait_for("the metrics", || (gauges() == [Some(1.0), Some(1.0)]).then_some(()));

    stop([third]);
    let survivors = addresses[..2].join(",");
    let status = |flags: &[&str]| replicas.output(&[&["status", "--connect", &survivors], flags].concat());
    assert_prints(&status(&[]), 0, "\n! the cluster survives 0 failures instead of 1");
    status(&["--wait", "1s"]).assert(1, &["not ready within 1s", "1 of the 3 voters"]);
    wait_for("the metrics", || (gauges() == [Some(0.0), Some(1.0)]).then_some(()));
    let figures =
        |it: &Value| json!([it["grants"], it["failure_tolerance"], it["expected_failure_tolerance"]]);
    wait_for("the same figures in JSON", || {
        let mut agents = json_lines(&status(&["--json"]).stdout);
        agents.push(serde_json::from_str(&get(&http, "/v1/status").1).unwrap());
        (agents.iter().map(figures).collect::<Vec<_>>() == vec![json!([true, 0, 1]); 3]).then_some(())
    });

    let _third = start(2, &[]);
    let complete = status(&WAIT[1..]);
    assert_prints(&complete, 0, "3 of 3 voters");
    assert!(!complete.stdout.contains("power cut"), "{complete:?}");
}

#[test]
fn voters_that_must_return_are_named_and_told_from_learners() {
    let mut cluster = Cluster::start(LONG_TTL);
    let [address] = free_addresses();
    let first = cluster.addresses()[0].clone();
    let args = ["agent", "--name", "spare", "--learner-only", "--listen", &address, "--join", &first];
    let learner = Process::spawn(
        leasehold(&args).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(cluster.path("spare")),
    );
    let both = format!("{first},{address}");
    assert_prints(&cluster.output(&[&WAIT[..], &["--connect", &both]].concat()), 0, "spare");

    learner.kill();
    cluster.output(&WAIT).assert(0, &[]);
    cluster.output(&["status", "--wait", "1s", "--connect", &both]).assert(1, &["not ready within"]);
    cluster.kill(1);
    cluster.output(&["status", "--wait", "1s", "--connect", &first]).assert(1, &["not ready within"]);
    cluster.kill(2);
    let output =
        wait_for("the loss of the majority", || Some(cluster.output(&["status"])).filter(|it| it.code == 1));
    assert_prints(&output, 1, "the agents that answer grant nothing");
    let line = |text: &str| output.stdout.lines().find(|line| line.contains(text)).unwrap_or_default();
    let needed = line("1 of these voters must return");
    assert_eq!(
        ["agent-0", "agent-1", "agent-2", "spare"].map(|name| needed.contains(name)),
        [false, true, true, false]
    );
    assert!(
        line("agent-1").contains("voter, no answer") && line("spare").contains("learner, no answer"),
        "{output:?}"
    );
    let agents = cluster.statuses();
    assert_eq!(agents.iter().filter(|agent| agent["member"]["voter"] == true).count(), 2);
    assert!(agents.iter().all(|agent| agent["failure_tolerance"].is_null()), "{agents:?}");

    cluster.kill(0);
    cluster.spawn_agent(0);
    let voters = wait_for("the agent that starts alone to name them", || {
        Some(cluster.output(&["status"]).stdout.split_once("voters must run: ")?.1.to_owned())
    });
    assert_eq!(["agent-1", "agent-2", "spare"].map(|name| voters.contains(name)), [true, true, false]);
}

#[test]
fn wait_of_a_new_cluster_is_shown_and_is_no_disaster() {
    let replicas = Replicas::at(&free_addresses::<1>());
    let _agent = replicas.spawn(&["agent", "--expect", "1", "--ttl-max", "150m"]);
    let status = wait_for("a leader", || Some(replicas.output(&["status"])).filter(|it| it.code == 0));
    assert_prints(&status, 0, "the cluster grants nothing for 2h");
    replicas.output(&["status", "--wait", "1s"]).assert(1, &["leases of an older one", "2h"]);
    let refusal = replicas.output(&["run", "orders", "--wait", "3s", "--", "true"]);
    refusal.assert(69, &["leases of an older one"]);
    assert!(!refusal.stderr.contains("disaster"), "{refusal:?}");

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("leasehold.toml");
    for (text, code) in [("wait = '1s'", 0), ("[status]\nwait = '1s'", 1)] {
        fs::write(&file, text).unwrap();
        replicas.output(&["status", "--config", file.to_str().unwrap()]).assert(code, &[]);
    }
}

#[test]
fn wait_for_the_long_lease_of_an_older_cluster_is_shown_and_is_no_disaster() {
    let mut cluster = Cluster::start_one(LONG_TTL);
    let holder = cluster.run("orders", "file", &["--ttl", "150m"]);
    holder.wait_started();
    cluster.kill(0);
    cluster.wipe(0);
    cluster.spawn_agent(0);
    let status = wait_for("the holder to tell the new cluster", || {
        cluster.statuses().pop().filter(|it| it["grants_in_ms"].as_u64() > Some(7_200_000))
    });
    assert_eq!(status["grants"], false, "{status}");
    assert_prints(
        &cluster.output(&["status"]),
        0,
        "\n! the cluster waits until the leases of an older one have ended",
    );
    for wait in ["--no-wait", "--wait=3s"] {
        let refusal = cluster.output(&["run", "other", wait, "--", "true"]);
        refusal.assert(69, &["leases of an older one"]);
        assert!(!refusal.stderr.contains("majority"), "{refusal:?}");
    }
}

#[test]
fn agent_that_is_joining_is_not_called_cut_off() {
    let cluster = Cluster::start_one(LONG_TTL);
    let member = &cluster.addresses()[0];
    // Nobody answers at the advertised address, so the agent stays in the middle of its join.
    let [listen, advertise] = free_addresses();
    let args = [
        "agent",
        "--name",
        "new",
        "--listen",
        &listen,
        "--advertise",
        &advertise,
        "--join",
        member,
        "--learner-only",
    ];
    let _agent =
        Process::spawn(leasehold(&args).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(cluster.path("new")));
    let status = wait_for("both agents", || {
        let status = cluster.output(&["status", "--connect", &format!("{member},{listen}")]);
        (status.stdout.contains("\nnew ") && status.code == 0).then_some(status)
    });
    assert_prints(&status, 0, &format!("! new at {advertise} is joining the cluster"));
    assert!(!status.stdout.contains("network") && !status.stdout.contains("GENERATION"), "{status:?}");
}

#[test]
fn agent_in_memory_says_why_it_does_not_vote_beside_data_directories() {
    let addresses = free_addresses::<3>();
    let founders = addresses.join(",");
    let dir = tempfile::tempdir().unwrap();
    let start = |n: usize, flags: &[&str]| {
        let args = ["agent", "--name", ["a", "b", "c"][n], "--ttl-max", "2s", "--listen", &addresses[n]];
        Process::spawn(leasehold(&args).args(["--founder", &founders]).args(flags).current_dir(&dir))
    };
    let status = |args: &[&str]| Process::spawn(leasehold(args).args(["--connect", &founders])).wait();
    let [_a, _b, c] = [start(0, &["--data-dir", "a"]), start(1, &["--data-dir", "b"]), start(2, &[])];
    wait_for("the reason", || status(&["status"]).stderr.contains("have data directories").then_some(()));

    c.kill();
    let _c = start(2, &["--data-dir", "c"]);
    wait_for("three voters", || status(&WAIT).stdout.contains("3 of 3 voters").then_some(()));
}

#[test]
fn dead_agent_has_one_row_although_it_is_given_by_its_host_name() {
    let mut cluster = Cluster::start(LONG_TTL);
    let [stranger] = free_addresses();
    // These loopback addresses have no names, but the system's resolver also takes a number. The program can't see that it is loopback.
    let name = |address: &String| {
        let socket: SocketAddrV4 = address.parse().unwrap();
        format!("{:#x}:{}", socket.ip().to_bits(), socket.port())
    };
    let names = Vec::from_iter(cluster.addresses().iter().chain([&stranger]).map(name)).join(",");
    cluster.kill(2);

    let output = wait_for("a leader", || {
        let mut status = leasehold(&["status", "--json", "--connect", &names]);
        let output = Process::spawn(status.env("LEASEHOLD_SECRET", default_secret())).wait();
        (output.code == 0).then_some(output)
    });
    let rows = json_lines(&output.stdout);
    let silent = rows.iter().filter(|row| row["reachable"] == false);
    let mut members: Vec<_> = silent.map(|row| row["member"]["agent"].as_str()).collect();
    members.sort_unstable();
    assert_eq!(members, [None, Some("agent-2")], "{output:?}");
    assert_eq!(rows.len(), 4, "{output:?}");
}
