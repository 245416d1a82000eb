//! Mistakes are answered with a message that says what to do, and with the right exit code.
//!
//! Most messages come from the library. These tests look for the facts in them (the address, the limit, the flag), not
//! for whole sentences.

use std::{fs, net::TcpListener};

use crate::{
    harness::{Cluster, LONG_TTL, NO_EARLIER_CLUSTER, Process, free_addresses, leasehold, wait_for},
    single_agent::SingleAgent,
};

#[track_caller]
fn fail(args: &[&str], code: i32, expected: &[&str]) {
    let output = Process::spawn(&mut leasehold(args)).wait();
    assert_eq!(output.code, code, "{args:?}: {output:?}");
    assert_eq!(output.stdout, "", "errors belong on standard error");
    for text in expected {
        assert!(output.stderr.contains(text), "{text:?} is missing in {}", output.stderr);
    }
    assert!(!output.stderr.contains("panicked"), "{}", output.stderr);
}

#[test]
fn agent_explains_why_it_does_not_start() {
    let [address, other] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let agent = |more: &[&str], code, expected: &[&str]| {
        let args = [&["agent", "--name", "a", "--listen", &address, "--founder", &address], more].concat();
        fail(&args, code, expected);
    };

    let listener = TcpListener::bind(&address).unwrap();
    agent(&[], 1, &["listen on", &address, "port"]);
    drop(listener);

    let foreign_dir = dir.path().join("foreign");
    fs::create_dir(&foreign_dir).unwrap();
    fs::write(foreign_dir.join("letters.txt"), "Dear Ada").unwrap();
    agent(&["--data-dir", foreign_dir.to_str().unwrap()], 1, &["foreign", "letters.txt", "empty directory"]);
    assert_eq!(fs::read_dir(&foreign_dir).unwrap().count(), 1, "a foreign directory must not be changed");
    let below_a_file = foreign_dir.join("letters.txt").join("data");
    agent(&["--data-dir", below_a_file.to_str().unwrap()], 1, &["letters.txt"]);

    agent(&["--ttl", "0s"], 2, &["ttl", "0"]);
    agent(&["--ttl", "10"], 2, &["no unit", "10s"]);
    agent(&["--quota", "lease=5"], 2, &["unknown quota \"lease\"", "leases_per_agent"]);
    agent(&["--quota", "leases=many"], 2, &["\"many\" is not a number"]);
    agent(&["--quota", "leases=5,connections=0"], 2, &["connections", "0", "--quota"]);
    agent(&["--founder", &address], 2, &[&address, "twice"]);
    agent(&["--voters-max", "0"], 2, &["voters is 0", "--voters-max"]);
    agent(&["--zone", &"z".repeat(256)], 2, &["more than 255 bytes", "--zone"]);
    agent(&["--voters-min", "0"], 2, &["voters is 0", "--voters-min"]);
    agent(&["--voters-min", "5", "--voters-max", "3"], 2, &["voters is 5", "which is 3", "--voters-min"]);
    agent(&["--dead-after", "1s"], 2, &["1s", "5.5s", "--dead-after"]);
    agent(&["--ttl", "1h"], 2, &["3600s", "--ttl-max"]);
    agent(&["--memory-ttl-max", "1m"], 2, &["is gone", "--ttl-max"]);
    agent(&["--danger-holders-gone"], 2, &["in memory", "--ttl-max"]);
    fail(
        &["agent", "--name", "", "--listen", "nowhere", "--founder", &other],
        2,
        &["the agent's name is empty", "nowhere", "host:port"],
    );
    fail(
        &["agent", "--name", "a", "--listen", &address, "--founder", &other],
        2,
        &["its list lacks", &address, "--learner-only"],
    );
    let (_, port) = address.split_once(':').unwrap();
    let everywhere =
        ["agent", "--listen", &format!("0.0.0.0:{port}"), "--join", &other, "--danger-plaintext"];
    let unlisted = Process::spawn(&mut leasehold(&everywhere));
    wait_for("the remedy", || unlisted.stderr().contains("--advertise").then_some(()));
    unlisted.kill();
    fail(&["agent", "--name", "a", "--listen", &address], 2, &["--discover", "--founder"]);
    let (host, _) = address.split_once(':').unwrap();
    let args = ["agent", "--name", "a", "--listen", host, "--founder", &address];
    let output = Process::spawn(&mut leasehold(&args)).wait();
    let is_only_error = output.stderr.contains("host:port") && !output.stderr.contains("list lacks");
    assert!(output.code == 2 && is_only_error, "{output:?}");
}

#[test]
fn founder_says_which_list_lacks_it() {
    let [one, other] = free_addresses();
    let start = |address: &str, founders: &str| {
        let args = ["agent", "--listen", address, "--founder", founders, "--ttl-max", "2s"];
        Process::spawn(&mut leasehold(&args))
    };
    let first = start(&one, &one);
    crate::harness::wait_for("the first agent", || first.stdout().starts_with("ready ").then_some(()));

    let second = start(&other, &format!("{one},{other}"));
    let reason = format!("lacks {other}");
    crate::harness::wait_for("the reason", || second.stderr().contains(&reason).then_some(()));
    assert_eq!(second.stdout(), "");
}

#[test]
fn a_data_directory_has_one_agent_and_must_be_intact() {
    let [address, other] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let start = |listen: &str| {
        let args = ["agent", "--name", "a", "--listen", listen, "--founder", listen, "--data-dir"];
        Process::spawn(leasehold(&args).arg(dir.path()).args(NO_EARLIER_CLUSTER))
    };
    let first = start(&address);
    wait_for("the agent", || first.stdout().starts_with("ready ").then_some(()));
    let output = start(&other).wait();
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains("another agent"), "{}", output.stderr);
    first.kill();
    fs::write(dir.path().join("identity"), "not an identity").unwrap();
    let output = start(&address).wait();
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains("identity") && output.stderr.contains("damaged"), "{}", output.stderr);
}

#[test]
fn every_command_reports_that_no_agent_answers() {
    let [address] = free_addresses();
    let expected: &[&str] = &["no agent answered", &address];
    let commands: [&[&str]; 7] = [
        &["holder", "x"],
        &["status"],
        &["leases"],
        &["watch"],
        &["revoke", "x", "--reason", "r"],
        &["transfer", "x", "--to", "y"],
        &["run", "x", "--no-wait"],
    ];
    // All at once, because each looks for an agent for some seconds.
    let processes = commands.map(|args| {
        let mut command = leasehold(args);
        command.args(["--connect", &address]);
        if args[0] == "run" {
            command.args(["--", "true"]);
        }
        (args, Process::spawn(&mut command))
    });
    for (args, process) in processes {
        let output = process.wait();
        let code = if args[0] == "run" { 69 } else { 1 };
        assert_eq!((output.code, output.stdout.as_str()), (code, ""), "{args:?}: {output:?}");
        for text in expected {
            assert!(output.stderr.contains(text), "{text:?} is missing in {}", output.stderr);
        }
    }
    fail(&["holder", "x", "--connect", "nowhere"], 2, &["nowhere", "host:port"]);
    fail(&["holder", "x"], 2, &["--connect"]);
    // Certificates would not help.
    fail(&["holder", "x", "--connect", "nosuch.invalid:7101"], 1, &["can't resolve nosuch.invalid:7101"]);
    // A listener that is not an agent.
    let _silent = TcpListener::bind(&address).unwrap();
    fail(&["holder", "x", "--connect", &address], 1, expected);
}

#[test]
fn arguments_out_of_range_are_usage_errors() {
    let agent = SingleAgent::start(LONG_TTL);
    let fail = |args: &[&str], expected: &[&str]| {
        let output = agent.output(args);
        assert_eq!((output.code, output.stdout.as_str()), (2, ""), "{output:?}");
        for text in expected {
            assert!(output.stderr.contains(text), "{text:?} is missing in {}", output.stderr);
        }
    };
    let fail_run = |flags: &[&str], expected: &[&str]| {
        fail(&[&["run", "x"], flags, &["--", "echo", "started"]].concat(), expected);
    };
    let long = "x".repeat(513);
    let too_long = "the lease's name has 513 bytes, the limit is 512";
    fail(&["run", &long, "--", "echo", "started"], &[too_long]);
    fail(&["run", "", "--", "echo", "started"], &["the lease's name is empty"]);
    fail(&["run", "x"], &["COMMAND"]);
    fail(&["holder", &long], &[too_long]);
    fail(&["watch", &long], &[too_long]);
    fail(&["watch", "--prefix", &long], &[too_long]);
    fail(&["watch", "x", "--prefix", "x"], &["cannot be used with"]);
    fail(&["watch", "--since", "1", "--current"], &["cannot be used with"]);
    fail(&["watch", "--since=-1"], &["--since", "invalid digit"]);
    fail_run(&["--ttl", "0"], &["a ttl of 0"]);
    fail_run(&["--ttl", "1ms"], &["1ms", "1.1s"]);
    fail_run(&["--ttl", "25h"], &["90000s", "86400s"]);
    fail_run(&["--wait", "soon"], &["not a duration"]);
    fail_run(&["--wait", "1s", "--no-wait"], &["cannot be used with"]);
    fail_run(&["--grace", "1"], &["no unit"]);
    fail_run(&["--permits", "0"], &["number of permits", "100000"]);
    fail_run(&["--permits", "2", "--shared"], &["cannot be used with"]);
    fail_run(&["--lock-delay", "25h"], &["lock delay", "90000s"]);
    fail_run(&["--metadata", &"m".repeat(4097)], &["4097 bytes", "4096"]);
    fail_run(&["--as", ""], &["the agent's name is empty"]);
    // The longest name is accepted.
    let output = agent.output(&["run", &long[1..], "--", "echo", "started"]);
    assert_eq!((output.code, output.stdout.as_str()), (0, "started\n"), "{}", output.stderr);
}

#[test]
fn a_query_without_a_majority_points_to_the_status_command() {
    let mut cluster = Cluster::start(LONG_TTL);
    (0..2).for_each(|index| cluster.kill(index));
    let output = cluster.output(&["holder", "x"]);
    assert_eq!(output.code, 1, "{output:?}");
    assert!(
        output.stderr.contains("`leasehold status`") && !output.stderr.contains("recovery"),
        "{output:?}"
    );
    assert_eq!(output.stderr.matches("check that a majority").count(), 1, "{}", output.stderr);
}

#[test]
fn former_limit_fails_the_start_as_a_key_and_as_a_variable() {
    let [address] = free_addresses();
    let args = ["agent", "--name", "a", "--listen", &address, "--founder", &address];
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("agent.toml");
    fs::write(&config, "memory-ttl-max = \"1m\"\n").unwrap();

    Process::spawn(leasehold(&args).arg("--config").arg(config)).wait().assert(2, &["is gone", "--ttl-max"]);
    Process::spawn(leasehold(&args).env("LEASEHOLD_MEMORY_TTL_MAX", "1m"))
        .wait()
        .assert(2, &["is gone", "--ttl-max"]);
}
