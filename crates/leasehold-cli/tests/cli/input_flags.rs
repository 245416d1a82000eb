//! Flags and variables as people type them: lists, durations and paths. Errors name the real cause.

use std::fs;

use crate::{
    harness::{NO_EARLIER_CLUSTER, Output, Process, free_addresses, leasehold, program_path, wait_for},
    single_agent::SingleAgent,
};

fn output(args: &[&str]) -> Output {
    Process::spawn(&mut leasehold(args)).wait()
}

fn wait_ready(agent: &Process) {
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
}

#[test]
fn addresses_may_have_spaces_and_empty_items() {
    let agent = SingleAgent::start("20s");
    let ([dead], live) = (free_addresses(), &agent.address);
    for list in [
        format!("{dead}, {live}"),
        format!(" {live} ,, {dead},"),
        format!("{dead} {live}"),
        format!("{dead};{live}\r"),
        format!("\u{feff}{live}\u{a0}"),
    ] {
        Process::spawn(leasehold(&["status"]).env("LEASEHOLD_CONNECT", &list)).wait().assert(0, &[]);
    }
    let mut unset = agent.command(&["holder", "x"]);
    Process::spawn(unset.env("LEASEHOLD_CONFIG", "\r").env("LEASEHOLD_TLS_CA", " ")).wait().assert(0, &[]);
}

#[test]
fn founders_with_and_without_spaces_form_one_cluster() {
    let [a, b] = free_addresses();
    let agents = [("a", format!("{a} "), format!("{a}, {b}")), ("b", b.clone(), format!("{a},{b}"))].map(
        |(name, listen, founders)| {
            let args = [
                "agent",
                "--name",
                name,
                "--listen",
                &listen,
                "--founder",
                &founders,
                "--profile",
                "Default",
            ];
            let mut agent = leasehold(&args);
            agent
                .args(["--quota", "leases = 10, requests=100,", "--data-dir", "data"])
                .args(NO_EARLIER_CLUSTER);
            let dir = tempfile::tempdir().unwrap();
            (Process::spawn(agent.current_dir(dir.path()).env("RUST_LOG", "info, leasehold=loud")), dir)
        },
    );
    for (agent, _) in &agents {
        wait_ready(agent);
        assert!(agent.stderr().contains("RUST_LOG is ignored"), "{}", agent.stderr());
    }
}

#[test]
fn empty_item_is_refused_where_it_could_form_two_clusters_or_admit_everyone() {
    let [own] = free_addresses();
    let agent = ["agent", "--name", "a", "--listen", &own, "--founder"];
    output(&[&agent[..], &[&format!("{own},")]].concat())
        .assert(2, &["founder", "is empty", "unset variable"]);
    output(&[&agent[..], &[&own, "--allow-client", " ,"]].concat())
        .assert(2, &["--allow-client", "it is empty"]);
}

#[test]
fn allowed_names_may_have_spaces_and_empty_items() {
    let ([own], dir) = (free_addresses(), tempfile::tempdir().unwrap());
    let start = |args: &[&str]| Process::spawn(leasehold(args).current_dir(dir.path()));
    start(&["certs", "init", "--dir", "."]).wait().assert(0, &[]);
    start(&["certs", "issue", "a", "--dir", "."]).wait().assert(0, &[]);
    start(&["certs", "issue", "job", "other", "--role", "client", "--dir", "."]).wait().assert(0, &[]);
    let start_as = |name: &str, args: &[&str]| {
        let (cert, key) = (format!("{name}.crt"), format!("{name}.key"));
        start(&[args, &["--tls-ca", "ca.crt", "--tls-cert", &cert, "--tls-key", &key]].concat())
    };
    let args = ["agent", "--name", "a", "--listen", &own, "--founder", &own, "--allow-client", "web, job,"];
    let agent = start_as("a", &[&args[..], &NO_EARLIER_CLUSTER, &["--data-dir", "data"]].concat());
    wait_ready(&agent);
    start_as("job", &["holder", "x", "--connect", &own]).wait().assert(0, &[]);
    start_as("other", &["holder", "x", "--connect", &own]).wait().assert(1, &["allowed"]);
}

#[test]
fn wrong_address_is_explained() {
    for (address, cause) in [
        ("http://127.0.0.1:7101", "it is a URL"),
        ("127.0.0.1", "no port"),
        ("[::1]", "no port"),
        (":7101", "no host"),
        ("7101", "no host"),
        ("127.0.0.1: 7101", "a space"),
        ("\"127.0.0.1:7101\"", "quotes"),
        ("127.0.0.1:$PORT", "a variable"),
        ("127.0.0.1:7101/", "a path"),
        ("127.0.0.1:71010", "1 to 65535"),
        ("::1:7101", "needs brackets"),
        (" , ", "no agent to connect to"),
    ] {
        output(&["status", "--connect", address]).assert(2, &[cause]);
    }
}

#[test]
fn durations_of_go_and_systemd_reach_the_cluster() {
    let agent = SingleAgent::start("20s");
    let program = program_path();
    for (ttl, ms) in [("1h30m", 5_400_000), ("0.5m", 30_000), ("2min 5 s", 125_000)] {
        let run = agent.output(&[
            "run", "x", "--ttl", ttl, "--wait", "infinity", "--", program, "holder", "x", "--json",
        ]);
        assert!(run.stdout.contains(&format!("\"ttl_ms\":{ms},")), "{ttl}: {run:?}");
    }
    agent.output(&["history", "--since", "infinity"]).assert(0, &[]);
}

#[test]
fn refused_option_names_the_cause_that_applies() {
    let agent = SingleAgent::start("20s");
    let run = |flags: &[&str]| agent.output(&[&["run", "x"], flags, &["--", "true"]].concat());
    let revoke = |reason: &str| agent.output(&["revoke", "x", "--reason", reason]);
    for (output, cause, other_cause) in [
        (run(&["--lock-delay", "25h"]), "too long", "mode"),
        (run(&["--lock-delay", "1s", "--shared"]), "mode shared", "at most"),
        (revoke("disk full\nsee ticket"), "line break", "bytes"),
        (revoke(&"x".repeat(513)), "513 bytes", "control"),
    ] {
        output.assert(2, &[cause]);
        assert!(!output.stderr.contains(other_cause), "{output:?}");
    }
}

#[test]
fn paths_are_expanded_where_no_shell_has_done_it() {
    let (home, work) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let output = |args: &[&str]| {
        let mut command = leasehold(args);
        command.current_dir(work.path()).env("HOME", home.path()).env_remove("UNSET");
        command.env("NAME", "certs").env("EMPTY", "");
        Process::spawn(&mut command).wait()
    };
    output(&["certs", "init", "--dir=~/certs"]).assert(0, &[]);
    assert!(home.path().join("certs/ca.key").exists());
    for path in ["$HOME/certs", "${HOME}/certs/", "~/$NAME/ca.crt"] {
        output(&["certs", "show", path]).assert(0, &[]);
    }

    // Each of these is meant to be the existing directory, and must not become a new one.
    let url = format!("file://{}/certs", home.path().display());
    for (path, cause) in [
        ("$UNSET/certs", "UNSET is not set"),
        ("certs/$UNSET", "UNSET is not set"),
        ("$EMPTY./certs", "EMPTY is not set"),
        ("~root/certs", "own home directory"),
        ("./~/certs", "own home directory"),
        ("\"~/certs\"", "quotes"),
        ("'certs'", "quotes"),
        (" certs", "space"),
        ("~/certs\r", "line end"),
        ("\u{feff}certs", "byte order mark"),
        ("$HOME\\certs", "backslash"),
        (&url, "URL"),
    ] {
        output(&["certs", "init", "--dir", path]).assert(2, &[cause]);
    }
    assert_eq!(fs::read_dir(work.path()).unwrap().count(), 0);
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1);

    // A directory with the literal name may have an agent's data.
    fs::create_dir_all(work.path().join("~/old")).unwrap();
    output(&["certs", "init", "--dir", "~/old"]).assert(0, &[]);
    assert!(work.path().join("~/old/ca.key").exists() && !home.path().join("old").exists());
    fs::create_dir(home.path().join("$NAME")).unwrap();
    output(&["certs", "init", "--dir", "~/$NAME"]).assert(0, &[]);
    assert!(home.path().join("$NAME/ca.key").exists());
}
