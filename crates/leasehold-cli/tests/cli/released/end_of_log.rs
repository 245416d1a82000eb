//! Logs without a snapshot. A log doesn't say who was granted, so their last entries must replay by the rules of their release.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    data_directory::{contains, query, token},
    http::{HttpAgent, new_lease_id},
    recording::unpack,
};

struct Replayed {
    agent: HttpAgent,
    recorded: Value,
    _dir: TempDir,
}

impl Replayed {
    /// Checks the recorded names after two starts. The second one replays the log across the change of the format.
    fn start(recording: &str) -> Self {
        let (dir, recorded) = unpack("0.2.0", recording, &["data"]);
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
    let log = Replayed::start("last-sets");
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
    let log = Replayed::start("last-run");
    log.renew("running anna", 200);

    let mut release = log.lease("running anna");
    release["exit_code"] = 3.into();
    log.agent.post("/v1/release", &release, 204);
    assert_eq!(query(&log.agent, &["holder", "running"])[0]["last_run"]["exit_code"], 3);
}

#[test]
fn lock_delay_goes_on_and_so_does_a_lease_from_within_one() {
    let log = Replayed::start("last-delay");
    log.renew("resumed anna", 200);

    let request = json!({ "name": "delayed", "agent": "bert", "lease_id": new_lease_id() });
    log.agent.post("/v1/acquire", &request, 409);
}
