//! The last entries of logs. A log doesn't say who was granted or forgotten, so they must replay by the rules of their release.

use futures_util::{StreamExt as _, stream};
use leasehold::Client;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    data_directory::{contains, query, token},
    http::{HttpAgent, new_lease_id},
    recording::unpack,
};
use crate::schedule::daily_from_now;

const RELEASES: [&str; 2] = ["0.2.0", "0.3.0"];

struct Replayed {
    agent: HttpAgent,
    recorded: Value,
    _dir: TempDir,
}

impl Replayed {
    /// Checks the recorded names after two starts. The second one replays the log across the change of the format.
    fn start(release: &str, recording: &str) -> Self {
        let (dir, recorded) = unpack(release, recording, &["data"]);
        let start = || {
            let agent = HttpAgent::start(dir.path());
            for name in recorded["names"].as_array().unwrap() {
                let found = &query(&agent, &["holder", name["name"].as_str().unwrap()])[0];
                assert!(contains(found, name), "found {found}\nrecorded {name}");
            }
            agent
        };

        start().kill();
        Self { agent: start(), recorded, _dir: dir }
    }

    fn lease(&self, name_and_agent: &str) -> Value {
        json!({ "lease_id": self.recorded["lease_ids"][name_and_agent] })
    }

    #[track_caller]
    fn renew(&self, name_and_agent: &str, status: u16) -> Value {
        self.agent.post("/v1/renew", &self.lease(name_and_agent), status)
    }

    #[track_caller]
    fn release(&self, name_and_agent: &str) {
        self.agent.post("/v1/release", &self.lease(name_and_agent), 204);
    }
}

#[test]
fn waiting_sets_keep_their_order() {
    RELEASES.into_iter().for_each(check_waiting_sets);
}

fn check_waiting_sets(release: &str) {
    let log = Replayed::start(release, "last-sets");
    let passed = log.renew("b anna", 200);
    log.release("a anna");
    log.renew("a bert", 423);

    log.release("b anna");
    let first = log.renew("a bert", 200);
    log.renew("c cleo", 423);

    log.release("a bert");
    let second = log.renew("c cleo", 200);
    assert!(token(&passed) < token(&first) && token(&first) < token(&second));
}

#[test]
fn running_job_keeps_its_lease_and_records_its_end() {
    RELEASES.into_iter().for_each(check_running_job);
}

fn check_running_job(release: &str) {
    let log = Replayed::start(release, "last-run");
    log.renew("running anna", 200);

    let mut release = log.lease("running anna");
    release["exit_code"] = 3.into();
    log.agent.post("/v1/release", &release, 204);
    assert_eq!(query(&log.agent, &["holder", "running"])[0]["last_run"]["exit_code"], 3);
}

#[test]
fn lock_delay_goes_on() {
    for release in RELEASES {
        let request = json!({ "name": "delayed", "agent": "bert", "lease_id": new_lease_id() });
        Replayed::start(release, "last-delay").agent.post("/v1/acquire", &request, 409);
    }
}

#[test]
fn lease_from_within_a_lock_delay_goes_on() {
    Replayed::start("0.2.0", "last-delay").renew("resumed anna", 200);
}

#[tokio::test]
async fn full_table_keeps_each_run_and_makes_room_for_a_new_job() {
    let log = Replayed::start("0.3.0", "full-runs");
    let client = Client::builder("bert").agents([&log.agent.address]).connect().await.unwrap();
    let last_run = async |name: String| client.inspect(&name).await.unwrap().last_run;

    // The slot of `over/1` is the oldest one, and it is over.
    assert!(last_run("over/1".into()).await.is_some());
    let lease_id = new_lease_id();
    let job = json!({ "name": "new", "agent": "bert", "lease_id": lease_id, "cron": daily_from_now() });
    log.agent.post("/v1/acquire", &job, 200);
    log.agent.post("/v1/release", &json!({ "lease_id": lease_id, "exit_code": 0 }), 204);
    assert!(last_run("over/1".into()).await.is_none());

    let check = async |number: i32| {
        let run =
            last_run(format!("job/{number}")).await.unwrap_or_else(|| panic!("job/{number} has no run"));
        assert_eq!(run.exit_code, Some((number % 3 == 0).into()), "job/{number}");
    };
    stream::iter(0..9_999).for_each_concurrent(64, check).await;
    client.close().await;
}
