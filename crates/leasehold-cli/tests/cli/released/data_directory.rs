//! The data directories that released programs wrote before they were killed. `.ci/record_data.py` describes their content.

use std::path::Path;

use leasehold::Client;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    assert_keys,
    http::{HttpAgent, new_lease_id},
    recording,
};
use crate::harness::{Process, json_lines, leasehold};

const RELEASES: [&str; 11] =
    ["0.1.0", "0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.1.5", "0.1.6", "0.1.7", "0.1.8", "0.2.0", "0.3.0"];

fn unpack(release: &str) -> (TempDir, Value) {
    recording::unpack(release, "data", &["data"])
}

#[track_caller]
fn disaster_recovery(dir: &Path, args: &[&str]) -> String {
    let mut command = leasehold(&["disaster-recovery"]);
    let output = Process::spawn(command.args(args).args(["--data-dir", "data"]).current_dir(dir)).wait();
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

#[track_caller]
pub(super) fn query(agent: &HttpAgent, args: &[&str]) -> Vec<Value> {
    let output = Process::spawn(leasehold(args).args(["--json", "--connect", &agent.address])).wait();
    assert_eq!(output.code, 0, "{args:?}: {output:?}");
    json_lines(&output.stdout)
}

/// Whether a value is the same as the recorded one, except for additional keys.
pub(crate) fn contains(value: &Value, recorded: &Value) -> bool {
    match (value, recorded) {
        (Value::Object(value), Value::Object(recorded)) => recorded
            .iter()
            .all(|(key, recorded)| value.get(key).is_some_and(|value| contains(value, recorded))),
        (Value::Array(values), Value::Array(recorded)) => {
            values.len() == recorded.len() && values.iter().zip(recorded).all(|(a, b)| contains(a, b))
        }
        _ => value == recorded,
    }
}

pub(super) fn token(lease: &Value) -> u64 {
    lease["token"].as_str().unwrap().parse().unwrap()
}

#[test]
fn leases_queues_runs_and_history_survive() {
    RELEASES.into_iter().for_each(check_content);
}

fn check_content(release: &str) {
    let (dir, recorded) = unpack(release);
    // The second start reads what the first one has added.
    for _ in 0..2 {
        let agent = HttpAgent::start(dir.path());
        let status = &query(&agent, &["status"])[0];
        for key in ["cluster", "node", "leases", "waiters", "memory_budget"] {
            assert_eq!(status[key], recorded["status"][key], "{key}");
        }
        for name in recorded["names"].as_array().unwrap() {
            let found = &query(&agent, &["holder", name["name"].as_str().unwrap()])[0];
            assert!(contains(found, name), "found {found}\nrecorded {name}");
        }
        let history = query(&agent, &["history", "snapshot/job", "--since", "36500d"]).into();
        assert!(contains(&history, &recorded["history"]), "{history}");
        agent.kill();
    }
}

#[test]
fn holders_continue_and_waiters_get_larger_tokens() {
    RELEASES.into_iter().for_each(check_holders_and_waiters);
}

fn check_holders_and_waiters(release: &str) {
    let (dir, recorded) = unpack(release);
    let agent = HttpAgent::start(dir.path());
    let names = recorded["names"].as_array().unwrap();
    let last_token =
        names.iter().filter(|name| name["lock_delay"].is_object()).map(|name| token(&name["lock_delay"]));
    let last_token = last_token.max().unwrap();
    for prefix in ["snapshot", "log"] {
        let lease = |name_and_agent| json!({ "lease_id": recorded["lease_ids"][format!("{prefix}/{name_and_agent}")] });
        agent.post("/v1/renew", &lease("held anna"), 200);
        agent.post("/v1/release", &lease("held anna"), 204);
        assert!(token(&agent.post("/v1/renew", &lease("held bert"), 200)) > last_token);
        agent.post("/v1/renew", &lease("held cleo"), 423);
        agent.post("/v1/renew", &lease("revoked anna"), 410);
        let delayed =
            json!({ "name": format!("{prefix}/delayed"), "agent": "bert", "lease_id": new_lease_id() });
        agent.post("/v1/acquire", &delayed, 409);
    }
}

#[test]
fn waiters_get_the_names_of_recorded_sets() {
    ["0.1.1", "0.3.0"].into_iter().for_each(check_sets);
}

fn check_sets(release: &str) {
    let (dir, recorded) = unpack(release);
    let agent = HttpAgent::start(dir.path());
    for prefix in ["snapshot", "log"] {
        let lease = |name_and_agent| json!({ "lease_id": recorded["lease_ids"][format!("{prefix}/{name_and_agent}")] });
        for (holder, waiters) in
            [("set-a anna", &["tree/file bert", "set-b cleo"][..]), ("any bert", &["any cleo"])]
        {
            let held = agent.post("/v1/renew", &lease(holder), 200);
            waiters.iter().for_each(|waiter| drop(agent.post("/v1/renew", &lease(waiter), 423)));
            agent.post("/v1/release", &lease(holder), 204);
            for waiter in waiters {
                assert!(token(&agent.post("/v1/renew", &lease(waiter), 200)) > token(&held));
            }
        }
    }
}

#[tokio::test]
async fn new_worker_joins_the_recorded_shard_group() {
    let (dir, _) = unpack("0.1.1");
    let agent = HttpAgent::start(dir.path());
    let client = Client::builder("cleo").agents([&agent.address]).connect().await.unwrap();
    for group in ["snapshot/group", "log/group"] {
        assert!(client.shards(group, 3).join().await.is_err(), "the group has two shards");
        let worker = client.shards(group, 2).join().await.unwrap();
        let addresses = [0, 1].map(|shard| worker.owner(shard).unwrap().address.unwrap());
        assert_eq!(addresses, ["anna:80", "bert:80"]);
        // The shard of a key is a part of the format.
        assert_eq!(["123456789", "a"].map(|key| worker.shard_of(key)), [0, 1]);
    }
    client.close().await;
}

#[test]
fn directory_is_surveyed_and_recovered() {
    RELEASES.into_iter().for_each(check_recovery);
}

fn check_recovery(release: &str) {
    let (dir, recorded) = unpack(release);
    let survey = &json_lines(&disaster_recovery(dir.path(), &["survey", "--json"]))[0];
    assert_keys(
        survey,
        "cluster generation# agent=released node term# last_term# last_index# committed_index# last_token leases# \
         waiters# longest_ttl_ms# members[]",
    );
    assert_keys(&survey["members"][0], "agent node address voter?");
    assert_eq!(survey["last_index"], recorded["status"]["applied"]);

    let cluster = recorded["status"]["cluster"].as_str().unwrap();
    // With a token, the result doesn't depend on the clock of this machine.
    let above = (survey["last_token"].as_str().unwrap().parse::<u64>().unwrap() + 1).to_string();
    let args =
        ["recover", "--json", "--holders-gone", "--yes", "--cluster", cluster, "--tokens-above", &above];
    let recovered = &json_lines(&disaster_recovery(dir.path(), &args))[0];
    assert_keys(
        recovered,
        &format!("recovered={cluster} cluster generation# tokens_above address old_content"),
    );
}
