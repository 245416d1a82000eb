//! The routes of `agent --http`, their parameters and their answers.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    path::Path,
};

use serde_json::{Value, json};

use super::{LEASE, MEMBER, NAME, PAST_EVENT, SET, STATUS, WAITER, assert_keys};
use crate::harness::{NO_EARLIER_CLUSTER, Process, TIMEOUT, free_addresses, leasehold, wait_for};

const TOKEN: &str = "a-token-that-is-long-enough-0123456789";

/// The only agent of a cluster, with a port for HTTP. Killed when dropped.
pub(super) struct HttpAgent {
    pub(super) address: String,
    http: String,
    process: Process,
}

impl HttpAgent {
    /// Starts an agent on `data` in this folder, and waits until it is ready.
    pub(super) fn start(dir: &Path) -> Self {
        let [address, http] = free_addresses();
        fs::write(dir.join("token"), TOKEN).unwrap();
        let mut agent =
            leasehold(&["agent", "--name", "released", "--listen", &address, "--founder", &address]);
        agent.args(["--data-dir", "data", "--http", &http, "--http-token-file", "token"]);
        let mut process = Process::spawn(agent.args(NO_EARLIER_CLUSTER).current_dir(dir));
        wait_for("the agent", || {
            assert!(process.is_running(), "{}", process.stderr());
            process.stdout().starts_with("ready ").then_some(())
        });
        Self { address, http, process }
    }

    pub(super) fn kill(self) {
        self.process.kill();
    }

    /// With HTTP/1.0, the body of the answer has no chunks.
    fn send(&self, method_and_path: &str, token: &str, body: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.http).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = format!(
            "{method_and_path} HTTP/1.0\r\nHost: {}\r\nAuthorization: Bearer {token}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.http,
            body.len()
        );
        stream.write_all(request.as_bytes()).unwrap();
        stream
    }

    /// The status and the body. A body that is not JSON becomes a string.
    fn ask(&self, method_and_path: &str, token: &str, body: &str) -> (u16, Value) {
        let mut answer = String::new();
        self.send(method_and_path, token, body).read_to_string(&mut answer).unwrap();
        let (header, body) = answer.split_once("\r\n\r\n").unwrap();
        (header.split(' ').nth(1).unwrap().parse().unwrap(), body.parse().unwrap_or_else(|_| body.into()))
    }

    #[track_caller]
    fn get(&self, path: &str) -> Value {
        let (status, body) = self.ask(&format!("GET {path}"), TOKEN, "");
        assert_eq!(status, 200, "{path}: {body}");
        body
    }

    #[track_caller]
    pub(super) fn post(&self, path: &str, body: &Value, expected_status: u16) -> Value {
        let (status, answer) = self.ask(&format!("POST {path}"), TOKEN, &body.to_string());
        assert_eq!(status, expected_status, "{path} {body}: {answer}");
        answer
    }
}

pub(super) fn new_lease_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

#[track_caller]
fn assert_problem(problem: &Value, kind: &str) {
    assert_keys(problem, "type title status# detail effect=none");
    assert!(problem["type"].as_str().unwrap().ends_with(&format!("#{kind}")), "{problem}");
}

#[test]
fn leases_are_acquired_renewed_and_released() {
    let dir = tempfile::tempdir().unwrap();
    let agent = HttpAgent::start(dir.path());
    let held = "state=held name agent token ttl_ms# valid_for_ms# waited_ms# set-";
    let id = new_lease_id();
    let anna = json!({
        "name": "orders", "lease_id": id, "agent": "anna", "ttl_ms": 600_000, "metadata": "row 7",
        "mode": "exclusive", "lock_delay_ms": 1_000, "seen": agent.get("/v1/status")["applied"],
    });
    assert_keys(&agent.post("/v1/acquire", &anna, 200), held);
    assert_keys(&agent.post("/v1/renew", &json!({ "lease_id": id }), 200), held);

    let mut bert =
        json!({ "name": "orders", "lease_id": new_lease_id(), "agent": "bert", "ttl_ms": 600_000 });
    let refusal = agent.post("/v1/acquire", &bert, 409);
    assert_problem(&refusal, "held");
    assert_keys(&refusal["holder"], LEASE);
    (bert["lease_id"], bert["wait_ms"]) = (new_lease_id().into(), 1.into());
    assert_keys(&agent.post("/v1/acquire", &bert, 423), "state=waiting position#");
    let name = agent.get("/v1/holder?name=orders");
    assert_keys(&name, &format!("{NAME} {LEASE} metadata"));
    assert_keys(&name["queue"][0], WAITER);

    agent.post("/v1/release", &json!({ "lease_id": id }), 204);
    assert_problem(&agent.post("/v1/renew", &json!({ "lease_id": id }), 410), "ended");

    let cron = crate::schedule::daily_from_now();
    let job = |id: &str| json!({ "name": "job", "lease_id": id, "agent": "anna", "cron": cron, "timezone": "UTC", "retry_failed": true });
    for exit_code in [1, 0] {
        let id = new_lease_id();
        assert_keys(&agent.post("/v1/acquire", &job(&id), 200), "slot");
        agent.post("/v1/release", &json!({ "lease_id": id, "exit_code": exit_code }), 204);
    }
    assert_problem(&agent.post("/v1/acquire", &job(&new_lease_id()), 409), "already-ran");
}

#[test]
fn sets_are_acquired_and_waiters_are_listed() {
    let dir = tempfile::tempdir().unwrap();
    let agent = HttpAgent::start(dir.path());
    let acquire = |mut request: Value, status| {
        (request["lease_id"], request["agent"]) = (new_lease_id().into(), "anna".into());
        (request["ttl_ms"], request["wait_ms"]) = (600_000.into(), 1.into());
        agent.post("/v1/acquire", &request, status)
    };
    let set = acquire(json!({ "names": ["a", "b"], "subtrees": ["src"], "program": "build" }), 200);
    assert_keys(&set["set"], SET);
    assert_keys(&acquire(json!({ "any_of": ["a", "c"] }), 200), "name=c");
    let token = set["token"].as_str().unwrap();
    assert_eq!(agent.get(&format!("/v1/is-current?name=src/a&token={token}"))["current"], true);

    for name in ["src/1", "src/2"] {
        acquire(json!({ "name": name }), 423);
    }
    let page = agent.get("/v1/waiters?prefix=src/&limit=1");
    assert_keys(&page["waiters"][0], &format!("{WAITER} name=src/1"));
    let page = agent.get(&format!("/v1/waiters?after={}", page["next"].as_str().unwrap()));
    assert_keys(&page["waiters"][0], "name=src/2");
}

#[test]
fn queries_are_answered() {
    let dir = tempfile::tempdir().unwrap();
    let agent = HttpAgent::start(dir.path());
    for lease in [
        json!({ "name": "a/1", "mode": "shared" }),
        json!({ "name": "a/2", "mode": "permits", "permits": 2 }),
    ] {
        let mut lease = lease;
        (lease["lease_id"], lease["agent"], lease["ttl_ms"]) =
            (new_lease_id().into(), "anna".into(), 600_000.into());
        agent.post("/v1/acquire", &lease, 200);
    }
    for path in ["/", "/livez", "/readyz"] {
        agent.get(path);
    }
    assert!(agent.get("/metrics").as_str().unwrap().contains("leasehold_leases{"));
    assert_keys(&agent.get("/v1/openapi.json"), "openapi paths-");
    assert_keys(&agent.get("/v1/status"), STATUS);
    assert_keys(&agent.get("/v1/members")["members"][0], MEMBER);

    let page = agent.get("/v1/leases?prefix=a/&limit=1");
    assert_keys(&page["leases"][0], &format!("{LEASE} name=a/1 mode=shared expires_in_ms#"));
    let page = agent.get(&format!("/v1/leases?after={}", page["next"].as_str().unwrap()));
    assert_keys(&page["leases"][0], "name=a/2 mode=permits permits#");

    for query in ["name=a/1", "prefix=a/&within_ms=600000&limit=5"] {
        let history = agent.get(&format!("/v1/history?{query}"));
        assert_keys(&history, "events[] complete? silent[]");
        assert_keys(&history["events"][0], PAST_EVENT);
    }
    for (query, keys) in
        [("name=a/2&since=1", "event=granted name=a/2"), ("prefix=a/&current=true", "leases[]")]
    {
        let mut lines = BufReader::new(agent.send(&format!("GET /v1/watch?{query}"), TOKEN, "")).lines();
        let change = lines.find_map(|line| line.unwrap().strip_prefix("data: ")?.parse().ok()).unwrap();
        assert_keys(&change, keys);
    }

    for (request, token, status, kind) in [
        ("GET /v1/holder", TOKEN, 400, "invalid"),
        ("POST /v1/release", "another-token", 401, "unauthorized"),
        ("GET /v1/missing", TOKEN, 404, "not-found"),
        ("GET /v1/acquire", TOKEN, 405, "invalid"),
    ] {
        let (found, problem) = agent.ask(request, token, "");
        assert_eq!(found, status, "{request}: {problem}");
        assert_problem(&problem, kind);
    }
}
