//! Quotas, and a client that floods the cluster: it sends every type of request over many connections to three
//! agents, while a hundred other clients hold leases. None of them may lose its lease.
//!
//! These tests have their own binary because they use all processor time. They run longer with
//! `LEASEHOLD_FLOOD_SECONDS=60 cargo test --profile soak --test flood -- --ignored --nocapture`.

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stderr,
    reason = "a test uses the real clock and tokio directly, and fails by panicking"
)]

#[path = "common/addresses.rs"]
mod addresses;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use leasehold::{
    Agent, Client, Lease,
    errors::ConnectError,
    http::HttpApi,
    limits::http::HTTP_CONNECTIONS_MAX,
    settings::{Quotas, Timing},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// Locked during each test: two floods at once would be too much for the machine, not for the cluster.
static MACHINE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
const TIMEOUT: Duration = Duration::from_secs(30);
/// Short, so that a delayed renewal loses the lease.
const TTL: Duration = Duration::from_secs(3);
const HOLDERS: usize = 100;
const CONNECTIONS: usize = 40;
/// Requests that each connection has in flight.
const REQUESTS_PER_CONNECTION: usize = 100;
const HTTP_TOKEN: &str = "0123456789abcdef0123";
/// The connections that flood each agent over HTTP. They are more than an agent accepts.
const HTTP_CONNECTIONS: usize = HTTP_CONNECTIONS_MAX + 44;

fn flood_duration() -> Duration {
    let seconds = std::env::var("LEASEHOLD_FLOOD_SECONDS").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(8))
}

async fn start_agents(quotas: Quotas) -> (Vec<Agent>, Vec<String>) {
    let addresses = addresses::free_addresses(3);
    let starts = addresses.iter().enumerate().map(|(at, address)| {
        Agent::builder(format!("agent-{at}"))
            .listen(address)
            .founders(addresses.clone())
            .timing({
                let mut timing = Timing::default();
                timing.ttl = TTL;
                timing.ttl_max_default = TTL;
                timing
            })
            .quotas(quotas)
            .start_within(TIMEOUT)
            .start()
    });
    (try_join_all(starts).await.unwrap(), addresses)
}

async fn connect(name: &str, addresses: &[String]) -> Result<Client, ConnectError> {
    Client::builder(name).agents(addresses.to_vec()).connect_within(TIMEOUT).connect().await
}

/// One task of the flood. It sends one request after the other, and ignores errors.
async fn send_requests(client: Client, number: u64, request_count: Arc<AtomicU64>, stop: Arc<AtomicBool>) {
    let own_name = format!("flood.{number}");
    let (mut leases, mut round) = (Vec::new(), 0_u64);
    while !stop.load(Ordering::Relaxed) {
        match number % 5 {
            0 => drop(client.leases("", None, 1_000).await),
            1 => drop(client.holder("held.7").await),
            2 => {
                // These leases are not released before the end of the flood.
                round += 1;
                let name = format!("{own_name}.{round}");
                let metadata = Bytes::from(vec![7; 4_000]);
                let lease = client.lease(&name).ttl(TTL).metadata(metadata).try_acquire().await;
                leases.extend(lease.ok());
            }
            3 => drop(client.lease("held.3").wait_at_most(Duration::from_millis(50)).acquire().await),
            _ => {
                if let Ok(lease) = client.try_acquire(&own_name).await {
                    drop(lease.release().await);
                }
            }
        }
        request_count.fetch_add(1, Ordering::Relaxed);
        // A request that is refused at once must not block the other tasks on this thread.
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs optimisation and a quiet machine; .ci/full runs it"]
async fn flood_from_one_client_costs_no_other_client_its_lease() {
    let _machine = MACHINE.lock().await;
    let (agents, addresses) = start_agents(Quotas::default()).await;
    let holders: Vec<(Client, Lease)> = join_all((0..HOLDERS).map(|n| {
        let addresses = addresses.clone();
        async move {
            // The clients connect to different agents.
            let mut addresses = addresses;
            addresses.rotate_left(n % 3);
            let client = connect(&format!("holder-{n}"), &addresses).await.unwrap();
            let lease = client.acquire(&format!("held.{n}")).await.unwrap();
            (client, lease)
        }
    }))
    .await;

    let (request_count, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    // The flood has its own thread, as if it came from another process.
    let flood_runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let connected = flood_runtime.spawn(async move {
        let clients = (0..CONNECTIONS).map(|_| connect("flooder", &addresses));
        try_join_all(clients).await.unwrap()
    });
    for (connection, client) in connected.await.unwrap().into_iter().enumerate() {
        for task in 0..REQUESTS_PER_CONNECTION {
            let number = (connection * REQUESTS_PER_CONNECTION + task) as u64;
            flood_runtime.spawn(send_requests(client.clone(), number, request_count.clone(), stop.clone()));
        }
    }
    tokio::time::sleep(flood_duration()).await;
    let lost: Vec<String> =
        holders.iter().filter_map(|(_, lease)| lease.check().err()).map(|lost| lost.to_string()).collect();
    stop.store(true, Ordering::Relaxed);
    let shortest = holders.iter().map(|(_, lease)| lease.remaining()).min().unwrap_or_default();
    eprintln!(
        "{} requests in {:?}, {} of {HOLDERS} leases lost, shortest remaining time {shortest:?} of {TTL:?}",
        request_count.load(Ordering::Relaxed),
        flood_duration(),
        lost.len(),
    );
    assert!(lost.is_empty(), "{lost:?}");
    flood_runtime.shutdown_background();
    for (client, lease) in holders {
        lease.release().await.unwrap();
        client.close().await;
    }
    join_all(agents.iter().map(Agent::shutdown)).await;
}

/// The flood over HTTP: nothing, a part of a header, no HTTP at all, expensive queries, and refused changes.
const HTTP_FLOOD: [&str; 7] = [
    "",
    "GET /v1/status HTTP/1.1\r\nHost: localhost\r\n",
    "\u{1}\u{2}\u{3} this is not HTTP\r\n\r\n",
    "GET /v1/leases HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "GET /v1/watch?current=true HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer wrong\r\nContent-Length: 9999999\r\n\r\n{",
    "POST /v1/release HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
];

/// Opens connections again and again, and keeps each one until the agent closes it or a second has passed.
async fn flood_http(address: SocketAddr, number: usize, request_count: Arc<AtomicU64>) {
    for round in number..usize::MAX {
        let Ok(mut stream) = TcpStream::connect(address).await else { continue };
        let _ = stream.write_all(HTTP_FLOOD[round % HTTP_FLOOD.len()].as_bytes()).await;
        request_count.fetch_add(1, Ordering::Relaxed);
        let mut answer = Vec::new();
        let _ = tokio::time::timeout(Duration::from_secs(1), stream.read_to_end(&mut answer)).await;
    }
}

/// Sends a request with the token, and returns the status.
async fn post(address: SocketAddr, path: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\nAuthorization: Bearer {HTTP_TOKEN}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer).await;
    answer.lines().next().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs optimisation and a quiet machine; .ci/full runs it"]
async fn flood_over_http_costs_nobody_a_lease() {
    let _machine = MACHINE.lock().await;
    let (agents, addresses) = start_agents(Quotas::default()).await;
    let mut http = Vec::new();
    for agent in &agents {
        let listener =
            HttpApi::new(agent).token(HTTP_TOKEN).danger_open_reads().listen("127.0.0.1:0").await.unwrap();
        http.push(listener.address());
        tokio::spawn(listener.run());
    }
    let client = connect("holder", &addresses).await.unwrap();
    let names: Vec<String> = (0..HOLDERS).map(|n| format!("held.{n}")).collect();
    let leases: Vec<Lease> = try_join_all(names.iter().map(|name| client.acquire(name))).await.unwrap();

    let request_count = Arc::new(AtomicU64::new(0));
    let flood_runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    for number in 0..HTTP_CONNECTIONS * http.len() {
        let address = http[number % http.len()];
        flood_runtime.spawn(flood_http(address, number, request_count.clone()));
    }
    // A process that holds a lease over HTTP, too.
    let id = r#""lease_id": "0123456789abcdef0123456789abcdef""#;
    let acquired =
        post(http[0], "/v1/acquire", &format!(r#"{{"name": "shell", "agent": "shell", {id}}}"#)).await;
    assert!(acquired.contains("200"), "{acquired}");
    let (start, mut slowest) = (Instant::now(), Duration::ZERO);
    while start.elapsed() < flood_duration() {
        tokio::time::sleep(TTL / 3).await;
        let sent = Instant::now();
        let renewed = post(http[1], "/v1/renew", &format!("{{{id}}}")).await;
        slowest = slowest.max(sent.elapsed());
        assert!(renewed.contains("200"), "{renewed} after {:?}", sent.elapsed());
    }
    let lost: Vec<_> = leases.iter().filter_map(|lease| lease.check().err()).collect();
    let shortest = leases.iter().map(Lease::remaining).min().unwrap_or_default();
    eprintln!(
        "{} requests over HTTP in {:?}, shortest remaining time {shortest:?} of {TTL:?}, slowest renewal over HTTP {slowest:?}",
        request_count.load(Ordering::Relaxed),
        flood_duration(),
    );
    assert!(lost.is_empty(), "{lost:?}");
    flood_runtime.shutdown_background();
    drop(leases);
    client.close().await;
    join_all(agents.iter().map(Agent::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs optimisation and a quiet machine; .ci/full runs it"]
async fn request_beyond_a_quota_is_refused_and_other_clients_are_not() {
    let _machine = MACHINE.lock().await;
    let mut quotas = Quotas::default();
    quotas.leases_per_agent = 2;
    quotas.metadata_bytes = 10;
    let (agents, addresses) = start_agents(quotas).await;
    let greedy = connect("greedy", &addresses).await.unwrap();
    let first = greedy.acquire("one").await.unwrap();
    let _second = greedy.acquire("two").await.unwrap();
    let refused = greedy.acquire("three").await.unwrap_err().to_string();
    assert!(refused.contains("leases_per_agent") && refused.contains("greedy"), "{refused}");
    let other = connect("other", &addresses).await.unwrap();
    let third = other.acquire("three").await.unwrap();
    let refused =
        other.lease("four").metadata(Bytes::from_static(b"0123456789a")).acquire().await.unwrap_err();
    assert!(refused.to_string().contains("metadata_bytes"), "{refused}");
    // A released lease no longer counts.
    first.release().await.unwrap();
    third.release().await.unwrap();
    let third = greedy.acquire("three").await.unwrap();
    // The quota applies to agents too.
    let mut leases = Vec::new();
    for name in ["four", "five"] {
        leases.push(agents[0].acquire(name).await.unwrap());
    }
    let refused = agents[0].try_acquire("six").await.unwrap_err().to_string();
    assert!(refused.contains("leases_per_agent") && refused.contains("agent-0"), "{refused}");
    drop((leases, third));
    join_all(agents.iter().map(Agent::shutdown)).await;
}
