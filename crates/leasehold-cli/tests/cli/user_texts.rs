//! Names, paths and reasons stay as they were typed, also if they look like pieces of a message.

use crate::{
    harness::{Cluster, LONG_TTL, NO_EARLIER_CLUSTER, Process, free_addresses, leasehold, wait_for},
    http::get,
};

const TEXT: &str = "a; b | in Client::join (c";

#[test]
fn holder_reads_the_reason_of_a_revocation() {
    let cluster = Cluster::start_one(LONG_TTL);
    for reason in ["hangs in AgentBuilder::listen", r#"5" disk; C:\old"#] {
        let holder = cluster.run("x", &reason.len().to_string(), &[]);
        holder.wait_started();
        assert_eq!(cluster.output(&["revoke", "x", "--reason", reason, "--as", "Client::lan"]).code, 0);
        holder.process.wait().assert(76, &[reason, "Client::lan revoked it"]);
    }
}

#[test]
fn name_or_reason_neither_reverses_nor_breaks_a_line() {
    const ODD: &str = "a\u{202e}b\u{2028}c";
    let cluster = Cluster::start_one(LONG_TTL);
    let holder = cluster.run("x", "holder", &["--as", ODD]);
    holder.wait_started();
    let watch = Process::spawn(&mut cluster.command(&["watch", "x", "--current"]));
    wait_for("the watch", || watch.stdout().find("held"));
    let refusal = cluster.output(&["run", "x", "--no-wait", "--", "true"]).stderr;
    let waiter = cluster.run("x", "waiter", &["--as", &format!("{ODD}2")]);
    wait_for("the waiter's report", || waiter.process.stderr().find("held by"));

    let revocation = cluster.output(&["revoke", "x", "--reason", ODD, "--as", ODD]).stdout;
    let loss = holder.process.wait().stderr;
    wait_for("the next grant", || watch.stdout().find("granted"));
    let history = cluster.output(&["history", "x"]).stdout;
    for text in [refusal, waiter.process.stderr(), revocation, loss, watch.stdout(), history] {
        assert!(text.contains("u{202e}") && !text.contains(['\u{202e}', '\u{2028}']), "{text:?}");
    }
}

#[test]
fn path_is_not_split() {
    let dir = tempfile::tempdir().unwrap();
    let [address] = free_addresses();
    let agent = format!("agent --name a --listen {address} --founder {address}");
    for line in [
        format!("{agent} --secret-file PATH"),
        format!("{agent} --tls-ca PATH --tls-cert PATH --tls-key PATH"),
        format!("{agent} --permissions PATH"),
        "certs issue a --dir PATH".to_owned(),
    ] {
        let args: Vec<_> = line.split(' ').map(|word| word.replace("PATH", TEXT)).collect();
        let output = Process::spawn(leasehold(&args).current_dir(&dir)).wait();
        assert!(
            output.stderr.contains(TEXT) && output.stderr.contains("\nhelp: check the path"),
            "{output:?}"
        );
    }
}

#[test]
fn refusal_from_the_wire_keeps_a_name_and_names_its_setting() {
    let [address] = free_addresses();
    let secret = crate::replicas::new_secret();
    let spawn = |args: &[&str]| Process::spawn(leasehold(args).env("LEASEHOLD_SECRET", &secret));
    let ticket = spawn(&["ticket", TEXT, "--role", "client"]).wait().stdout;

    for format in ["text", "json"] {
        let dir = tempfile::tempdir().unwrap();
        let mut args = vec!["agent", "--name", "Client::lan", "--listen", &address, "--founder", &address];
        args.extend([
            "--allow-client",
            "other",
            "--log-format",
            format,
            "--data-dir",
            dir.path().to_str().unwrap(),
        ]);
        args.extend(NO_EARLIER_CLUSTER);
        let agent = spawn(&args);
        wait_for("the agent", || agent.stdout().find("ready"));

        let mut run = leasehold(&["run", "x", "--no-wait", "--connect", &address, "--", "true"]);
        let refused = Process::spawn(run.env("LEASEHOLD_TICKET", ticket.trim()));
        refused.wait().assert(1, &[TEXT, "to admit it, add the name (`allow_clients`, --allow-client"]);

        wait_for("the refusal in the log", || {
            agent.stderr().find("add the name (`allow_clients`, --allow-client")
        });
        let log = agent.stderr();
        assert!(log.contains(TEXT) && log.contains("Client::lan"), "{log}");
    }
}

#[test]
fn http_repeats_a_wrong_parameter() {
    let [address, http] = free_addresses();
    let args = ["agent", "--name", "a", "--listen", &address, "--founder", &address, "--http", &http];
    let dir = tempfile::tempdir().unwrap();
    let mut agent = leasehold(&args);
    agent.args(NO_EARLIER_CLUSTER).args(["--danger-open-reads", "--data-dir"]).arg(dir.path());
    let agent = Process::spawn(&mut agent);
    wait_for("the agent", || agent.stdout().find("ready"));

    let (status, problem) = get(&http, "/v1/leases?Client::join=1");
    assert!(status == 400 && problem.contains("Client::join"), "{status} {problem}");
}
