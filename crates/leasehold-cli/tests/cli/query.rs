//! `leases` and `holder` for people; other tests read their JSON.

use crate::{
    harness::{Cluster, LONG_TTL, Process, json_lines, leasehold, wait_for},
    single_agent::SingleAgent,
};

#[test]
fn leases_prints_an_aligned_table_without_colours() {
    let agent = SingleAgent::start(LONG_TTL);
    let run = agent.hold("orders", "holder", &[]);
    let token = run.stdout().trim().split(' ').nth(1).unwrap().to_owned();
    let table = agent.output(&["leases"]).stdout;
    let lines: Vec<_> = table.lines().collect();
    assert!(lines.len() == 2 && lines[0].starts_with("NAME") && lines[1].starts_with("orders"), "{table}");
    assert_eq!(lines[0].find("TOKEN"), lines[1].find(&token), "{table}");
    assert!(!table.contains('\x1b'), "colours are for terminals");
    let free = agent.output(&["holder", "other"]);
    assert_eq!((free.code, free.stdout.as_str()), (0, "\"other\" is free\n"));
}

#[test]
fn tables_fit_80_columns() {
    let agent = SingleAgent::start(LONG_TTL);
    let _run = agent.hold("orders/eu-west", "backup-host-1", &[]);
    for args in [&["status"][..], &["members"], &["leases"], &["holder", "orders/eu-west"]] {
        let table = agent.output(args).stdout;
        assert!(table.lines().all(|line| line.chars().count() <= 80), "{args:?}:\n{table}");
    }
}

#[test]
fn holder_shows_the_metadata_of_each_holder() {
    let agent = SingleAgent::start("20s");
    let _runs = [("one", "pid 42"), ("two", "a\nb\x1b[2J"), ("three", "")]
        .map(|(holder, metadata)| agent.hold("x", holder, &["--shared", "--metadata", metadata]));
    let text = agent.output(&["holder", "x"]).stdout;
    let lines: Vec<_> = text.lines().filter(|line| line.starts_with("metadata")).collect();
    assert_eq!(lines, ["metadata of one: pid 42", r#"metadata of two: "a\nb\u{1b}[2J""#], "{text}");
}

#[test]
fn every_agent_shows_that_the_lease_of_a_dead_holder_runs_out() {
    let cluster = Cluster::start(LONG_TTL);
    let dead = cluster.run("orders", "dead", &["--ttl", "10m"]);
    dead.wait_started();
    dead.process.kill();

    let mut before = 607_000;
    for address in cluster.addresses() {
        for query in ["holder", "leases"] {
            let expires_in_ms = || {
                let output =
                    Process::spawn(&mut leasehold(&[query, "orders", "--connect", address, "--json"])).wait();
                json_lines(&output.stdout)[0]["expires_in_ms"].as_u64().unwrap()
            };
            before = wait_for("a shorter time", || Some(expires_in_ms()).filter(|now| *now < before));
        }
    }
    assert!(before > 0);

    let text = cluster.output(&["holder", "orders"]).stdout;
    let watchdog = if cfg!(target_os = "linux") { "a" } else { "no" };
    assert!(text.contains(&format!("s unless renewed (ttl 600s); has {watchdog} watchdog")), "{text}");
}

#[test]
fn leases_says_that_a_holder_has_missed_its_renewal() {
    let agent = SingleAgent::start(LONG_TTL);
    let _living = agent.hold("living", "one", &["--ttl", "10m"]);
    agent.hold("dead", "two", &["--ttl", "20s"]).kill();
    let table = wait_for("the silence", || {
        Some(agent.output(&["leases"]).stdout).filter(|table| table.contains("silent for"))
    });
    assert_eq!(
        Vec::from_iter(table.lines().map(|line| line.contains("silent for"))),
        [false, true, false],
        "{table}"
    );
}
