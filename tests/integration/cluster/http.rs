//! Leases, queries and health checks over HTTP, with real sockets (feature `http`).

use std::{net::SocketAddr, time::Duration};

use axum::{
    body::{self, Body},
    http::Request,
};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use leasehold::{
    Agent, Token,
    http::{HttpApi, HttpError},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    task::JoinHandle,
    time::Instant,
};

use super::fixture::{Cluster, ask_until, simulate_time, wait_until, with_timeout};

pub(super) const TOKEN: &str = "0123456789abcdef0123";
pub(super) const LEASE_IDS: [&str; 3] = [
    "8c9e6679-7425-40de-944b-e07fc1f90ae7",
    "3f2504e0-4f89-41d3-9a0c-0305e82c3301",
    "6ba7b810-9dad-11d1-80b4-00c04fd430c8",
];

/// The HTTP interfaces of the agents of a cluster. They end with this.
pub(super) struct Listeners(Vec<(SocketAddr, JoinHandle<()>)>);

impl Drop for Listeners {
    fn drop(&mut self) {
        self.0.iter().for_each(|(_, task)| task.abort());
    }
}

impl Listeners {
    pub(super) async fn open(cluster: &Cluster) -> Self {
        let mut listeners = Vec::new();
        for agent in &cluster.agents {
            let listener =
                HttpApi::new(agent).token(TOKEN).danger_open_reads().listen("127.0.0.1:0").await.unwrap();
            let address = listener.address();
            listeners.push((address, tokio::spawn(async { match listener.run().await {} })));
        }
        Self(listeners)
    }

    pub(super) fn address(&self, n: usize) -> SocketAddr {
        self.0[n].0
    }

    /// Sends a request to an agent, and returns the status and the body.
    async fn send(&self, n: usize, head: &str, body: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.0[n].0).await.unwrap();
        let length = body.len();
        let request = format!(
            "{head} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}",
            self.0[n].0
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        with_timeout(head, stream.read_to_string(&mut answer)).await.unwrap();
        let (header, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{head}: {answer:?}"));
        (header.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    pub(super) async fn get(&self, n: usize, path: &str) -> (u16, String) {
        self.send(n, &format!("GET {path}"), "").await
    }

    /// Sends a request with the token. The answer is null if it has no body.
    pub(super) async fn post(&self, n: usize, path: &str, body: &Value) -> (u16, Value) {
        self.send_json(n, &format!("POST {path}"), TOKEN, &body.to_string()).await
    }

    /// The same, with any method, token and body.
    pub(super) async fn send_json(&self, n: usize, head: &str, token: &str, body: &str) -> (u16, Value) {
        let mut stream = TcpStream::connect(self.0[n].0).await.unwrap();
        stream.write_all(request_with_token(self.0[n].0, head, token, body).as_bytes()).await.unwrap();
        let mut answer = String::new();
        with_timeout(head, stream.read_to_string(&mut answer)).await.unwrap();
        let (header, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{head}: {answer:?}"));
        let body = if body.is_empty() { Value::Null } else { serde_json::from_str(body).unwrap() };
        (header.split(' ').nth(1).unwrap().parse().unwrap(), body)
    }
}

pub(super) fn post_request(host: SocketAddr, path: &str, body: &Value) -> String {
    request_with_token(host, &format!("POST {path}"), TOKEN, &body.to_string())
}

fn request_with_token(host: SocketAddr, head: &str, token: &str, body: &str) -> String {
    format!(
        "{head} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nAuthorization: Bearer {token}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

pub(super) fn acquire_body(lease_id: &str) -> Value {
    json!({ "name": "orders", "agent": "shell", "lease_id": lease_id })
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_over_http_is_the_same_at_every_agent_until_it_is_released() {
    let mut cluster = Cluster::start_in_real_time(3).await;
    let http = Listeners::open(&cluster).await;
    let acquire = acquire_body(LEASE_IDS[0]);
    let (status, lease) = http.post(0, "/v1/acquire", &acquire).await;
    assert_eq!((status, &lease["state"]), (200, &json!("held")), "{lease}");
    let ttl = u64::try_from(cluster.timing.ttl.as_millis()).unwrap();
    assert!(lease["valid_for_ms"].as_u64().unwrap() < ttl, "{lease}");
    // A copy of the request has the same effect, also at another agent.
    let (status, copy) = http.post(1, "/v1/acquire", &acquire).await;
    assert_eq!((status, &copy["token"]), (200, &lease["token"]));

    let error = cluster.agents[2].try_acquire("orders").await.unwrap_err();
    assert!(error.to_string().contains("held by shell"), "{error}");
    let (status, problem) = http.post(2, "/v1/acquire", &acquire_body(LEASE_IDS[1])).await;
    assert_eq!((status, &problem["effect"]), (409, &json!("none")), "{problem}");
    assert_eq!(problem["holder"]["token"], lease["token"]);

    let id = json!({ "lease_id": LEASE_IDS[0] });
    let (status, renewed) = http.post(2, "/v1/renew", &id).await;
    assert_eq!((status, &renewed["token"]), (200, &lease["token"]), "{renewed}");
    for agent in [1, 0] {
        assert_eq!(http.post(agent, "/v1/release", &id).await, (204, Value::Null));
    }
    for (path, body) in [("/v1/renew", &id), ("/v1/acquire", &acquire)] {
        let (status, problem) = http.post(0, path, body).await;
        assert_eq!(status, 410, "{problem}");
        assert!(problem["detail"].as_str().unwrap().contains("released"), "{problem}");
    }
    let _ = cluster.agents[2].try_acquire("orders").await.unwrap();
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_over_http_runs_once_in_its_slot() {
    let mut cluster = Cluster::start_in_real_time(3).await;
    let http = Listeners::open(&cluster).await;
    let mut acquire = acquire_body(LEASE_IDS[0]);
    acquire["cron"] = crate::schedule::daily_from_now().into();
    assert_eq!(http.post(0, "/v1/acquire", &acquire).await.0, 200);
    let failed = json!({ "lease_id": LEASE_IDS[0], "exit_code": 3 });
    assert_eq!(http.post(0, "/v1/release", &failed).await.0, 204);
    acquire["lease_id"] = LEASE_IDS[1].into();
    let (status, problem) = http.post(1, "/v1/acquire", &acquire).await;
    assert!(status == 409 && problem["type"].as_str().unwrap().ends_with("#already-ran"), "{problem}");
    assert!(problem["detail"].as_str().unwrap().contains("exit code 3"), "{problem}");
    assert_eq!(problem["last_run"]["failed"], true);
    acquire["lease_id"] = LEASE_IDS[2].into();
    acquire["retry_failed"] = true.into();
    assert_eq!(http.post(2, "/v1/acquire", &acquire).await.0, 200);
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_over_http_has_failed_without_an_exit_code_and_hides_no_other_schedule() {
    let mut cluster = Cluster::start_in_real_time(1).await;
    let http = Listeners::open(&cluster).await;
    let mut acquire = acquire_body(LEASE_IDS[0]);
    acquire["cron"] = crate::schedule::daily_from_now().into();
    let (status, lease) = http.post(0, "/v1/acquire", &acquire).await;
    assert!(status == 200 && lease["slot"].is_string(), "{lease}");
    assert_eq!(http.post(0, "/v1/release", &json!({ "lease_id": LEASE_IDS[0] })).await.0, 204);

    acquire["lease_id"] = LEASE_IDS[1].into();
    let run = &http.post(0, "/v1/acquire", &acquire).await.1["last_run"];
    assert!(run["failed"] == true && run["exit_code"].is_null() && run["slot"] == lease["slot"], "{run}");

    (acquire["lease_id"], acquire["cron"]) = (LEASE_IDS[2].into(), "@yearly".into());
    let (status, problem) = http.post(0, "/v1/acquire", &acquire).await;
    assert!(status == 409 && problem["type"].as_str().unwrap().ends_with("#missed"), "{problem}");
    assert!(problem["detail"].as_str().unwrap().contains("another schedule"), "{problem}");
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_over_http_whose_slot_ends_in_the_queue_is_missed() {
    let mut cluster = Cluster::start_in_real_time(1).await;
    let http = Listeners::open(&cluster).await;
    let mut acquire = acquire_body(LEASE_IDS[0]);
    (acquire["cron"], acquire["wait_ms"]) = ("* * * * * *".into(), 30_000.into());
    let name = acquire["name"].as_str().unwrap();
    let long_run = cluster.agents[0].acquire(name).await.unwrap();

    let release = async {
        cluster.wait_for_waiters(0, name, 1).await;
        tokio::time::sleep(std::time::Duration::from_millis(1_100)).await;
        long_run.release().await.unwrap();
    };
    let ((status, problem), ()) = tokio::join!(http.post(0, "/v1/acquire", &acquire), release);
    assert!(status == 409 && problem["type"].as_str().unwrap().ends_with("#missed"), "{problem}");
    assert_eq!(cluster.agents[0].holder(name).await.unwrap(), None);
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_over_http_names_the_grant_that_it_never_saw() {
    let mut cluster = Cluster::start_in_real_time(1).await;
    let http = Listeners::open(&cluster).await;
    let mut acquire = acquire_body(LEASE_IDS[0]);
    acquire["cron"] = crate::schedule::daily_from_now().into();

    // The answer is lost, and the lease expires.
    acquire["ttl_ms"] = 2_000.into();
    assert_eq!(http.post(0, "/v1/acquire", &acquire).await.0, 200);
    let name = acquire["name"].as_str().unwrap().to_owned();
    ask_until("the expiry", async || cluster.agents[0].holder(&name).await.unwrap().is_none()).await;

    acquire["lease_id"] = LEASE_IDS[1].into();
    assert_eq!(http.post(0, "/v1/acquire", &acquire).await.0, 409);
    acquire["lease_id"] = LEASE_IDS[2].into();
    acquire["unused_lease_id"] = "none".into();
    assert_eq!(http.post(0, "/v1/acquire", &acquire).await.0, 400);
    acquire["unused_lease_id"] = LEASE_IDS[0].into();
    assert_eq!(http.post(0, "/v1/acquire", &acquire).await.0, 200);
    drop(http);
    cluster.stop_all().await;
}

/// Calls the route without a socket, so that the time can be simulated. The request must get its lease.
pub(super) async fn acquire_at(agent: &Agent, body: &Value) -> Value {
    let routes = TowerToHyperService::new(HttpApi::new(agent).token(TOKEN).router());
    let request = Request::post("/v1/acquire").header("authorization", format!("Bearer {TOKEN}"));
    let answer = routes.call(request.body(Body::from(body.to_string())).unwrap()).await.unwrap();
    let (status, bytes) = (answer.status(), body::to_bytes(answer.into_body(), usize::MAX).await.unwrap());
    let lease: Value = serde_json::from_slice(&bytes).unwrap();
    assert_eq!(status, 200, "{lease}");
    lease
}

#[tokio::test]
async fn first_grant_over_http_takes_one_round_to_a_quorum_and_says_the_same_as_its_copy() {
    const ROUND_TRIP: Duration = Duration::from_millis(40);
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let leader = &cluster.agents[cluster.leader().await];
    cluster.delay_all(&[], ROUND_TRIP / 2);

    let requests = [
        json!({ "name": "a" }),
        json!({ "names": ["c"], "subtrees": ["b"] }),
        json!({ "any_of": ["a", "d"] }),
    ];
    for (mut body, lease_id) in requests.into_iter().zip(LEASE_IDS) {
        (body["agent"], body["lease_id"]) = ("shell".into(), lease_id.into());
        let sent = Instant::now();
        let first = acquire_at(leader, &body).await;
        assert!(sent.elapsed() < 2 * ROUND_TRIP && first["waited_ms"] == 0, "{:?}: {first}", sent.elapsed());

        // A copy counts from a renewal, which is sent after the round of its acquire.
        let mut copy = acquire_at(leader, &body).await;
        assert!(std::mem::replace(&mut copy["waited_ms"], 0.into()).as_u64() > Some(0), "{copy}");
        assert_eq!(first, copy);
    }
    cluster.stop_all().await;
}

/// Rule L1 for the first grant, and for a later copy of its request.
#[tokio::test]
async fn lease_over_http_is_valid_from_each_request_that_has_got_it() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    for (copies, lease_id) in (0..2).zip(LEASE_IDS) {
        let body = acquire_body(lease_id);
        for _ in 0..copies {
            acquire_at(&cluster.agents[0], &body).await;
            tokio::time::sleep(cluster.timing.ttl / 2).await;
        }

        let sent = Instant::now();
        let lease = acquire_at(&cluster.agents[1], &body).await;
        let next = cluster.agents[2].acquire("orders").await.unwrap();
        assert!(sent.elapsed() >= valid_for(&lease), "granted again after {:?}: {lease}", sent.elapsed());
        next.release().await.unwrap();
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn slow_first_grant_over_http_is_renewed() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let leader = &cluster.agents[cluster.leader().await];
    let mut body = acquire_body(LEASE_IDS[0]);
    let ttl = cluster.timing.ttl_min();
    body["ttl_ms"] = json!(ttl.as_millis());
    cluster.delay_all(&[], ttl / 5);

    let lease = acquire_at(leader, &body).await;
    assert!(valid_for(&lease) > ttl, "{lease}");
    cluster.stop_all().await;
}

/// For how long after its request the caller may use the lease.
fn valid_for(lease: &Value) -> Duration {
    Duration::from_millis(lease["waited_ms"].as_u64().unwrap() + lease["valid_for_ms"].as_u64().unwrap())
}

/// Rule L1 for a caller that counts from before its request.
#[tokio::test]
async fn lease_over_http_expires_only_after_its_caller_has_stopped() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let first = cluster.agents[0].acquire("orders").await.unwrap();
    let mut body = acquire_body(LEASE_IDS[0]);
    body["wait_ms"] = 30_000.into();
    let waiter = async { (Instant::now(), acquire_at(&cluster.agents[1], &body).await) };
    let release = async {
        cluster.wait_for_waiters(0, "orders", 1).await;
        // The wait is longer than the ttl, so the place in the queue must be renewed.
        tokio::time::sleep(cluster.timing.ttl * 3 / 2).await;
        first.release().await.unwrap();
    };
    let ((sent, lease), ()) = tokio::join!(waiter, release);
    assert!(u128::from(lease["waited_ms"].as_u64().unwrap()) > cluster.timing.ttl.as_millis(), "{lease}");
    let next = cluster.agents[2].acquire("orders").await.unwrap();
    assert!(sent.elapsed() >= valid_for(&lease), "granted again after {:?}: {lease}", sent.elapsed());
    assert!(next.token() > serde_json::from_value::<Token>(lease["token"].clone()).unwrap());
    drop(next);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_over_http_keeps_its_place_when_its_connection_is_lost() {
    let mut cluster = Cluster::start_in_real_time(3).await;
    let http = Listeners::open(&cluster).await;
    let first = cluster.agents[0].acquire("orders").await.unwrap();
    let mut body = acquire_body(LEASE_IDS[0]);
    body["wait_ms"] = 30_000.into();
    let mut stream = TcpStream::connect(http.0[1].0).await.unwrap();
    stream.write_all(post_request(http.0[1].0, "/v1/acquire", &body).as_bytes()).await.unwrap();
    cluster.wait_for_waiters(0, "orders", 1).await;
    drop(stream);
    let mut later = acquire_body(LEASE_IDS[1]);
    later["wait_ms"] = 1.into();
    for (path, request) in [("/v1/acquire", later), ("/v1/renew", json!({ "lease_id": LEASE_IDS[1] }))] {
        let (status, waiting) = http.post(2, path, &request).await;
        let fields = ["state", "position", "effect"].map(|field| &waiting[field]);
        assert_eq!((status, json!(fields)), (423, json!(["waiting", 2, "unknown"])), "{path}");
        assert!(waiting["type"].as_str().unwrap().ends_with("#waiting"), "{waiting}");
    }
    let (_, (status, lease)) = tokio::join!(first.release(), http.post(2, "/v1/acquire", &body));
    assert_eq!((status, &lease["state"]), (200, &json!("held")), "{lease}");
    drop(http);
    cluster.stop_all().await;
}

/// The process that holds the lease is not the agent's. So it still runs when the agent is started again.
#[tokio::test(flavor = "multi_thread")]
async fn lease_over_http_survives_a_restart_of_its_agent() {
    let mut cluster = Cluster::new_durable(1);
    cluster.timing.ttl = std::time::Duration::from_secs(60);
    cluster.start_all().await;
    let http = Listeners::open(&cluster).await;
    let (status, lease) = http.post(0, "/v1/acquire", &acquire_body(LEASE_IDS[0])).await;
    assert_eq!(status, 200, "{lease}");
    drop(http);
    cluster.stop_all().await;
    cluster.start_all().await;
    let http = Listeners::open(&cluster).await;
    let (status, renewed) = http.post(0, "/v1/renew", &json!({ "lease_id": LEASE_IDS[0] })).await;
    assert_eq!((status, &renewed["token"]), (200, &lease["token"]), "{renewed}");
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_is_ready_only_with_a_majority() {
    let mut cluster = Cluster::start_in_real_time(3).await;
    let http = Listeners::open(&cluster).await;
    for path in ["/livez", "/readyz"] {
        ask_until(path, async || http.get(0, path).await == (200, "ok\n".to_owned())).await;
    }
    cluster.isolate(0);
    wait_until("the loss of the majority", || !cluster.agents[0].has_quorum()).await;
    let (status, reason) = http.get(0, "/readyz").await;
    assert!(status == 503 && reason.contains("no majority"), "{status} {reason}");
    assert_eq!(http.get(0, "/livez").await.0, 200);
    cluster.rejoin(0);
    cluster.agents[0].shutdown().await;
    let (status, reason) = http.get(0, "/livez").await;
    assert!(status == 503 && reason.contains("stopped"), "{status} {reason}");
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_over_http_continues_after_the_last_event() {
    let mut cluster = Cluster::start_in_real_time(1).await;
    let http = Listeners::open(&cluster).await;
    let watch = async |last_event: &str| {
        let mut stream = TcpStream::connect(http.0[0].0).await.unwrap();
        let request = format!("GET /v1/watch?prefix=orders HTTP/1.1\r\nHost: localhost\r\n{last_event}\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut lines = BufReader::new(stream).lines();
        let status = lines.next_line().await.unwrap().unwrap();
        assert!(status.contains("200"), "{status}");
        while !lines.next_line().await.unwrap().unwrap().is_empty() {}
        lines
    };
    let mut lines = watch("").await;
    let lease = cluster.agents[0].acquire("orders").await.unwrap();
    let (mut event, mut id) = (Value::Null, String::new());
    while event.is_null() || id.is_empty() {
        let line = with_timeout("an event", lines.next_line()).await.unwrap().unwrap();
        if let Some(data) = line.strip_prefix("data: ") {
            event = serde_json::from_str(data).unwrap();
        }
        id = line.strip_prefix("id: ").map_or(id, str::to_owned);
    }
    assert_eq!((&event["event"], &event["name"]), (&json!("granted"), &json!("orders")));
    assert_eq!(
        (event["token"].as_str().unwrap(), event["index"].to_string()),
        (&*lease.token().to_string(), id)
    );
    drop(lines);
    lease.release().await.unwrap();
    let mut lines = watch(&format!("Last-Event-ID: {}\r\n", event["index"])).await;
    loop {
        let line = with_timeout("the next event", lines.next_line()).await.unwrap().unwrap();
        if let Some(data) = line.strip_prefix("data: ") {
            assert!(data.contains("\"ended\"") && data.contains("\"released\""), "{data}");
            break;
        }
    }
    drop((lines, http));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_have_pages_and_mistakes_are_explained() {
    let mut cluster = Cluster::start_in_real_time(1).await;
    let http = Listeners::open(&cluster).await;
    let held = [
        cluster.agents[0].acquire("orders/eu").await.unwrap(),
        cluster.agents[0].acquire("orders/us").await.unwrap(),
        cluster.agents[0].acquire("other").await.unwrap(),
    ];
    let (mut names, mut after) = (Vec::new(), String::new());
    loop {
        let (status, page) = http.get(0, &format!("/v1/leases?prefix=orders/&limit=1{after}")).await;
        let page: Value = serde_json::from_str(&page).unwrap();
        assert_eq!(status, 200, "{page}");
        names.extend(page["leases"].as_array().unwrap().iter().map(|lease| lease["name"].clone()));
        let Some(next) = page["next"].as_str() else { break };
        after = format!("&after={next}");
    }
    assert_eq!(names, ["orders/eu", "orders/us"]);

    for (head, body, status, expected) in [
        ("GET /v1/holder", "", 400, "name"),
        ("GET /v1/leases?after=x", "", 400, "next"),
        ("GET /v1/lease", "", 404, "openapi.json"),
        ("PUT /v1/leases", "", 405, "openapi.json"),
        ("POST /v1/acquire", "{}", 401, "Bearer"),
    ] {
        let (found, problem) = http.send(0, head, body).await;
        assert!(found == status && problem.contains(expected), "{head}: {found} {problem}");
    }
    let with = |field: &str, value: Value| {
        let mut body = acquire_body(LEASE_IDS[0]);
        body[field] = value;
        body
    };
    for (body, status, expected) in [
        (json!([]), 400, "body"),
        (with("leaseid", "".into()), 400, "leaseid"),
        (with("lease_id", "1".into()), 400, "random"),
        (with("name", "".into()), 400, "name"),
        (with("ttl_ms", 1.into()), 400, "ttl"),
        (with("permits", 3.into()), 400, "permits"),
        (with("metadata", "m".repeat(5_000).into()), 422, "4096"),
    ] {
        let (found, problem) = http.post(0, "/v1/acquire", &body).await;
        assert_eq!(found, status, "{problem}");
        assert!(problem["detail"].as_str().unwrap().contains(expected), "{expected}: {problem}");
    }
    let mut stream = TcpStream::connect(http.0[0].0).await.unwrap();
    let request = post_request(http.0[0].0, "/v1/acquire", &json!("b".repeat(600_000)));
    // The announced length is enough for a refusal.
    stream.write_all(request.split_inclusive("\r\n\r\n").next().unwrap().as_bytes()).await.unwrap();
    let mut answer = String::new();
    with_timeout("a refusal", stream.read_to_string(&mut answer)).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 413") && answer.contains("524288"), "{answer}");
    let (status, _) = http.get(0, &format!("/v1/leases?prefix={}", "p".repeat(20_000))).await;
    assert!([414, 431].contains(&status), "a request with a long header: {status}");
    drop((http, held));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_machines_need_a_token_even_for_queries() {
    let mut cluster = Cluster::start_in_real_time(1).await;
    let api = || HttpApi::new(&cluster.agents[0]);
    let refused = api().token(TOKEN).listen("0.0.0.0:0").await.unwrap_err();
    assert!(matches!(refused, HttpError::Plaintext { .. }), "{refused}");
    let refused = api().danger_plaintext().listen("0.0.0.0:0").await.unwrap_err();
    assert!(matches!(refused, HttpError::NoToken { .. }), "{refused}");
    let listener =
        api().danger_plaintext().danger_open_reads().token(TOKEN).listen("0.0.0.0:0").await.unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], listener.address().port()));
    let http = Listeners(vec![(address, tokio::spawn(async { match listener.run().await {} }))]);
    assert_eq!(http.get(0, "/readyz").await.0, 200);
    assert_eq!(http.get(0, "/v1/status").await.0, 401);
    drop(http);
    cluster.stop_all().await;
}
