//! Waiters over HTTP whose machine dies, and so closes no connection.

use std::fs;

use crate::{
    harness::{
        NO_EARLIER_CLUSTER, Process, command, has_tool, json_lines, leasehold, report_skipped, wait_for,
    },
    network::{Network, address},
};

const TEST: &str = "dead waiters over HTTP";
const TOKEN: &str = "a-long-random-bearer-token-for-a-test";
/// In the network of the agent's host.
const AGENT: &str = "127.0.0.1:7101";

#[test]
fn dead_waiters_leave_the_queue_while_an_earlier_request_is_still_open() {
    if !has_tool(TEST, "curl") {
        return;
    }
    let network = match Network::create("waiters", 2) {
        Ok(network) => network,
        Err(reason) => return report_skipped(TEST, &format!("needs root and ip from iproute2: {reason}")),
    };
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("token"), TOKEN).unwrap();
    let http = format!("{}:7180", address(0));
    let mut agent =
        leasehold(&["agent", "--name", "a", "--listen", AGENT, "--founder", AGENT, "--http", &http]);
    agent.args(NO_EARLIER_CLUSTER).arg("--danger-plaintext").arg("--data-dir").arg(dir.path().join("data"));
    agent.arg("--http-token-file").arg(dir.path().join("token"));
    let agent = Process::spawn(&mut network.on_host(0, &agent));
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));

    let post = |host: usize, path: &str, body: &str| {
        let mut curl = command("curl");
        curl.args([
            "-sS",
            "--noproxy",
            "*",
            "--oauth2-bearer",
            TOKEN,
            "-d",
            body,
            &format!("http://{http}/v1/{path}"),
        ]);
        Process::spawn(&mut network.on_host(host, &curl))
    };
    let wait_for_waiters = |count: u64| {
        wait_for(format!("{count} waiters"), || {
            let query = leasehold(&["holder", "orders", "--connect", AGENT, "--danger-plaintext", "--json"]);
            let report = json_lines(&Process::spawn(&mut network.on_host(0, &query)).wait().stdout).remove(0);
            (report["held"] == true && report["waiters"] == count).then_some(())
        });
    };
    let lease_id = |number: u64| format!(r#""lease_id": "0123456789abcdef0123456789abcde{number}""#);
    let acquire = |host: usize, number: u64, ttl_ms: u64| {
        let options = format!(r#""agent": "worker-{number}", "wait_ms": 30000, "ttl_ms": {ttl_ms}"#);
        let request =
            post(host, "acquire", &format!(r#"{{"name": "orders", {options}, {}}}"#, lease_id(number)));
        wait_for_waiters(number);
        request
    };
    let _holder = acquire(0, 0, 600_000);
    let living = acquire(0, 1, 600_000);
    let _dead = [acquire(1, 2, 3_000), acquire(1, 3, 3_000)];

    // Without a keepalive, the agent renews the dead waiters for longer than the living one waits.
    network.isolate(1).unwrap();
    wait_for_waiters(1);
    post(0, "release", &format!("{{{}}}", lease_id(0))).wait();
    let answer = living.wait().stdout;
    assert!(answer.contains(r#""state":"held""#), "{answer}");
}
