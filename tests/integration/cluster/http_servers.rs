//! The routes in an application's own server, which speaks HTTP/2 (feature `http`).

use std::net::SocketAddr;

use axum::{
    Router,
    body::{self, Body},
    extract::ConnectInfo,
    http::{Request, Response},
};
use hyper::{
    body::Incoming,
    client::conn::http2::{self as client, SendRequest},
    server::conn::http2 as server,
    service::Service as _,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    service::TowerToHyperService,
};
use leasehold::{
    Agent,
    http::HttpApi,
    security::{LeasePermissions, Permissions},
};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use super::fixture::{Cluster, simulate_time, with_timeout};

const TOKEN: &str = "0123456789abcdef0123";

/// A connection to a server that has the routes below `/leasehold`. Both end with the test's runtime.
struct Connection(SendRequest<Body>);

impl Connection {
    async fn open(agent: &Agent) -> Self {
        let routes =
            HttpApi::new(agent).token(TOKEN).danger_open_reads().allow_host("agents.example").router();
        let application = TowerToHyperService::new(Router::new().nest("/leasehold", routes));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        tokio::spawn(
            server::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(accepted), application),
        );
        let (sender, connection) =
            client::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Self(sender)
    }

    async fn send(&mut self, request: Request<Body>) -> Response<Incoming> {
        with_timeout("an answer", self.0.send_request(request)).await.unwrap()
    }

    async fn get(&mut self, path: &str) -> Response<Incoming> {
        self.send(Request::get(format!("http://localhost/leasehold{path}")).body(Body::empty()).unwrap())
            .await
    }

    async fn post(&mut self, path: &str, content: &str) -> Response<Incoming> {
        let request = Request::post(format!("http://localhost/leasehold{path}"));
        let request =
            request.header("authorization", format!("Bearer {TOKEN}")).header("origin", "http://localhost");
        self.send(request.body(Body::from(content.to_owned())).unwrap()).await
    }

    /// The first block of a watch, without the empty line after it.
    async fn first_block(&mut self, request: Request<Body>) -> String {
        use futures_util::StreamExt as _;
        let answer = self.send(request).await;
        assert_eq!(answer.headers()["x-accel-buffering"], "no");
        let (mut chunks, mut text) = (Body::new(answer.into_body()).into_data_stream(), String::new());
        while !text.contains("\n\n") {
            text += str::from_utf8(&with_timeout("an event", chunks.next()).await.unwrap().unwrap()).unwrap();
        }
        text.split_once("\n\n").unwrap().0.to_owned()
    }
}

async fn json_of(answer: Response<Incoming>) -> Value {
    serde_json::from_slice(&body::to_bytes(Body::new(answer.into_body()), 1 << 20).await.unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn authority_takes_the_place_of_the_host() {
    let mut cluster = Cluster::start_in_real_time(1).await;
    let mut connection = Connection::open(&cluster.agents[0]).await;
    for (authority, origin, status) in [
        ("127.0.0.1:7180", None, 200),
        ("[::1]:7180", None, 200),
        ("localhost", None, 200),
        ("agents.example", None, 200),
        ("agents.example:8443", Some("https://agents.example:8443"), 200),
        ("other.example", None, 403),
        ("other.example", Some("https://other.example"), 403),
        ("agents.example", Some("https://other.example"), 403),
    ] {
        let mut request = Request::get(format!("https://{authority}/leasehold/v1/leases"));
        if let Some(origin) = origin {
            request = request.header("origin", origin);
        }
        let answer = connection.send(request.body(Body::empty()).unwrap()).await;
        assert_eq!(answer.status(), status, "{authority} {origin:?}");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_begins_with_the_id_after_which_it_continues() {
    let mut cluster = Cluster::start_in_real_time(1).await;
    let mut connection = Connection::open(&cluster.agents[0]).await;
    let watch = |query: &str| Request::get(format!("http://localhost/leasehold/v1/watch?name=orders{query}"));
    let empty = |request: axum::http::request::Builder| request.body(Body::empty()).unwrap();
    let first = connection.first_block(empty(watch(""))).await;
    let id = first.strip_prefix("id: ").unwrap();
    // This happens while nobody watches.
    let lease = cluster.agents[0].acquire("orders").await.unwrap();
    assert_eq!(connection.first_block(empty(watch("").header("last-event-id", id))).await, first);
    assert_eq!(connection.first_block(empty(watch(&format!("&since={id}")))).await, first);
    let current = connection.first_block(empty(watch("&current=true"))).await;
    assert!(current.starts_with("id: ") && current.contains(&lease.token().to_string()), "{current}");
    drop(lease);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn integers_are_those_of_json_schema() {
    let mut cluster = Cluster::start_in_real_time(1).await;
    let mut connection = Connection::open(&cluster.agents[0]).await;
    let id = r#""lease_id": "8c9e6679-7425-40de-944b-e07fc1f90ae7""#;
    let acquire = |fields: &str| format!(r#"{{"name": "orders", "agent": "a", {id}, {fields}}}"#);
    for wrong in [r#""ttl_ms": 2000.5"#, r#""wait_ms": -1"#, r#""wait_ms": "1""#, r#""ttl_ms": 1e30"#] {
        assert_eq!(connection.post("/v1/acquire", &acquire(wrong)).await.status(), 400, "{wrong}");
    }
    let cron = crate::schedule::daily_from_now();
    let fields =
        &format!(r#""ttl_ms": 2.0e5, "wait_ms": 1e30, "lock_delay_ms": -0, "cron": "{cron}", "seen": null"#);
    assert_eq!(json_of(connection.post("/v1/acquire", &acquire(fields)).await).await["ttl_ms"], 200_000);
    for (exit_code, status) in [("2147483648", 400), ("-3.0", 204)] {
        let answer = connection.post("/v1/release", &format!(r#"{{{id}, "exit_code": {exit_code}}}"#)).await;
        assert_eq!(answer.status(), status, "{exit_code}");
    }
    let run = &json_of(connection.get("/v1/holder?name=orders").await).await["last_run"];
    assert_eq!((&run["exit_code"], &run["period_ms"]), (&json!(-3), &json!(86_400_000)));
    for (query, status) in
        [("1001", 200), ("99999999999999999999999", 200), ("99999999999999999999999x", 400), ("-1", 400)]
    {
        for path in ["/v1/leases?limit=", "/v1/history?limit=", "/v1/history?within_ms="] {
            assert_eq!(connection.get(&format!("{path}{query}")).await.status(), status, "{path}{query}");
        }
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn openapi_document_has_the_limits_of_the_library_and_of_the_cluster() {
    use leasehold::limits::leases::*;
    let mut cluster = Cluster::start_in_real_time(1).await;
    let document = json_of(Connection::open(&cluster.agents[0]).await.get("/v1/openapi.json").await).await;
    let fields = &document["paths"]["/v1/acquire"]["post"]["requestBody"]["content"]["application/json"]["schema"]
        ["properties"];
    for (found, limit) in [
        (&fields["ttl_ms"]["minimum"], cluster.timing.ttl_min().as_millis()),
        (&fields["ttl_ms"]["maximum"], TTL_MAX.as_millis()),
        (&fields["lock_delay_ms"]["maximum"], LOCK_DELAY_MAX.as_millis()),
        (&fields["permits"]["maximum"], PERMITS_MAX.into()),
        (&fields["metadata"]["maxLength"], METADATA_BYTES_MAX as u128),
        (&fields["agent"]["maxLength"], AGENT_NAME_BYTES_MAX as u128),
        (&document["components"]["schemas"]["LeaseName"]["maxLength"], NAME_BYTES_MAX as u128),
    ] {
        assert_eq!(found.to_string(), limit.to_string());
    }
    cluster.stop_all().await;
}

/// The status of a read, without a socket. The server tells the router the caller's address, if there is one.
async fn status_of_read(router: &Router, path: &str, caller: Option<&str>, has_token: bool) -> u16 {
    let mut request = Request::get(path).header("host", "localhost").header("x-forwarded-for", "127.0.0.1");
    if let Some(ip) = caller {
        request = request.extension(ConnectInfo(SocketAddr::new(ip.parse().unwrap(), 50_000)));
    }
    if has_token {
        request = request.header("authorization", format!("Bearer {TOKEN}"));
    }
    let answer = TowerToHyperService::new(router.clone()).call(request.body(Body::empty()).unwrap());
    answer.await.unwrap().status().as_u16()
}

#[tokio::test]
async fn mounted_router_lets_strangers_read_only_on_request() {
    simulate_time();
    let cluster = Cluster::start_in_process(1).await;
    let api = || HttpApi::new(&cluster.agents[0]).metrics(String::new);
    for (api, caller, status, metrics_status) in [
        (api().token(TOKEN), Some("192.0.2.1"), 401, 401),
        (api().token(TOKEN), Some("2001:db8::1"), 401, 401),
        (api().token(TOKEN), Some("127.0.0.1"), 401, 200),
        (api().token(TOKEN), Some("::ffff:127.0.0.1"), 401, 200),
        (api().token(TOKEN), None, 401, 401),
        (api().token(TOKEN).protect_reads(), Some("127.0.0.1"), 401, 401),
        (api().token(TOKEN).danger_open_reads(), Some("192.0.2.1"), 200, 200),
        (api(), Some("192.0.2.1"), 401, 401),
        (api(), Some("127.0.0.1"), 401, 200),
        (api(), None, 401, 401),
    ] {
        let router = Router::new().nest("/leasehold", api.router());
        for (path, status) in [
            ("/leasehold/v1/leases", status),
            ("/leasehold", status),
            ("/leasehold/metrics", metrics_status),
            ("/leasehold/livez", 200),
            ("/leasehold/v1/openapi.json", 200),
        ] {
            assert_eq!(status_of_read(&router, path, caller, false).await, status, "{caller:?} {path}");
        }
    }

    // A bearer token in the permissions counts, too.
    let router = api().router();
    let _ = cluster.agents[0].set_permissions(Permissions::default().token(
        "deploy",
        TOKEN,
        LeasePermissions::all(),
    ));
    assert_eq!(status_of_read(&router, "/v1/leases", Some("127.0.0.1"), false).await, 401);
    assert_eq!(status_of_read(&router, "/v1/leases", Some("192.0.2.1"), true).await, 200);
}
