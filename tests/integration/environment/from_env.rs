//! `leasehold::from_env`, and the limits that stand in for those of a fleet.

use std::time::Duration;

use leasehold::{
    Agent, ClusterHandle, Error,
    environment::values::{Choice, choose},
    errors::AcquireError,
    local::Local,
    security::Secret,
    test_cluster::TestCluster,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{Variables, run_with};
use crate::cluster::fixture::{free_addresses, with_timeout};

async fn accepts_ttl(cluster: &ClusterHandle, seconds: u64) -> bool {
    match cluster.lease("ttl").ttl(Duration::from_secs(seconds)).acquire().await {
        Ok(_) => true,
        Err(AcquireError::Refused { detail, .. }) if detail.contains("is too long") => false,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn environment_chooses_a_client_a_member_or_this_machine() {
    let cases: [(Variables<'_>, _); 10] = [
        (&[("CONNECT", "a:1"), ("DISCOVER", "a:1")], Choice::Client),
        (&[("TICKET_FILE", "ticket"), ("DISCOVER", "a:1")], Choice::Client),
        (&[("LAN", "true")], Choice::Client),
        (&[("LAN", "true"), ("DATA_DIR", "data")], Choice::LanMember),
        (&[("DISCOVER", "a:1"), ("CONNECT", " ")], Choice::Member),
        (&[("FOUNDER", "a:1"), ("LOCAL", "false")], Choice::Member),
        (&[("JOIN", "a:1"), ("LAN", "off")], Choice::Member),
        (&[("LOCAL", "true")], Choice::Local),
        (&[("LOCAL", "true"), ("TTL_MAX", "1m"), ("LAN", "false")], Choice::Local),
        (&[("LOCAL", "true"), ("NAME", "the lease of an outer `run`")], Choice::Local),
    ];
    let Some(case) = run_with(&cases.map(|(variables, _)| variables)) else { return };
    assert_eq!(choose().unwrap(), cases[case].1);
}

#[tokio::test]
async fn empty_or_contradictory_environment_is_refused_with_the_three_choices() {
    let cases: [Variables<'_>; 8] = [
        &[],
        &[("EXPECT", "3")],
        &[("LOCAL", "false")],
        &[("LOCAL", "true"), ("DISCOVER", "a:1")],
        &[("LOCAL", "true"), ("FOUNDER", "a:1")],
        &[("LOCAL", "true"), ("SECRET_FILE", "secret")],
        &[("LOCAL", "true"), ("LAN", "true")],
        &[("LOCAL", "true"), ("CONECT", "a:1")],
    ];
    let Some(_) = run_with(&cases) else { return };
    let Err(Error::Config(error)) = leasehold::from_env().await else { panic!("it was not refused") };
    for choice in ["LEASEHOLD_LOCAL=true", "LEASEHOLD_DISCOVER", "LEASEHOLD_CONNECT"] {
        assert!(error.to_string().contains(choice), "{error}");
    }
}

#[tokio::test]
async fn new_path_that_cant_be_expanded_is_refused() {
    let cases: [Variables<'_>; 4] = [
        &[("DISCOVER", "127.0.0.1:1"), ("DATA_DIR", "/dev/shm/${UNSET}/data")],
        &[("DISCOVER", "127.0.0.1:1"), ("DATA_DIR", "~root/data")],
        &[("CONNECT", "127.0.0.1:1"), ("WILL_DIR", "/dev/shm/wills-$LEASEHOLD_CONNECT")],
        &[("LOCAL", "true"), ("LOCAL_DIR", "/dev/shm/$LEASEHOLD_LOCAL")],
    ];
    let Some(case) = run_with(&cases) else { return };
    let error = leasehold::from_env().await.unwrap_err().to_string();
    assert!(error.contains(cases[case][1].0) && error.contains("write the whole path"), "{error}");
}

#[tokio::test]
async fn error_for_a_path_quotes_no_variable_in_it() {
    let variables = [("CONNECT", "127.0.0.1:1"), ("SECRET_FILE", "$LEASEHOLD_NAME"), ("NAME", "hidden\n")];
    let Some(_) = run_with(&[&variables]) else { return };
    let error = leasehold::from_env().await.unwrap_err().to_string();
    assert!(error.contains("line end") && !error.contains("hidden"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn member_runs_as_long_as_its_handle_and_frees_its_port_at_a_close() {
    let (address, dir) = (free_addresses(1).remove(0), tempfile::tempdir().unwrap());
    let variables =
        [("FOUNDER", &*address), ("DATA_DIR", dir.path().to_str().unwrap()), ("DANGER_HOLDERS_GONE", "true")];
    let Some(_) = run_with(&[&variables]) else { return };

    let cluster = leasehold::from_env().await.unwrap().clone();
    with_timeout("a grant", cluster.acquire("orders")).await.unwrap().release().await.unwrap();

    let (waited, ()) = with_timeout("the end", async { tokio::join!(cluster.wait(), cluster.close()) }).await;
    waited.unwrap();
    assert!(cluster.acquire("orders").await.is_err());
    std::net::TcpListener::bind(std::env::var("LEASEHOLD_FOUNDER").unwrap()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn client_may_start_before_its_cluster() {
    let Some(_) = run_with(&[&[("CONNECT", &free_addresses(1)[0])]]) else { return };
    let (address, dir) = (std::env::var("LEASEHOLD_CONNECT").unwrap(), tempfile::tempdir().unwrap());

    let cluster = leasehold::from_env().await.unwrap();
    let agent = Agent::builder("late").founders([address]).data_dir(dir.path()).danger_holders_gone();
    let agent = agent.ttl_max(Duration::from_secs(8));
    let (lease, agent) =
        with_timeout("a grant", async { tokio::join!(cluster.acquire("orders"), agent.start()) }).await;

    let (lease, agent) = (lease.unwrap(), agent.unwrap());
    assert_eq!(agent.holder("orders").await.unwrap().unwrap().token, lease.token());
    assert_eq!(lease.ttl(), Duration::from_secs(8));
    drop(lease);
    cluster.close().await;
    agent.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_with_a_wrong_secret_ends_its_wait_when_its_cluster_starts() {
    let variables = [("CONNECT", &*free_addresses(1)[0]), ("SECRET", &*Secret::generate().reveal())];
    let Some(_) = run_with(&[&variables]) else { return };
    let cluster = leasehold::from_env().await.unwrap();
    cluster.lease("relay").singleton(async |_| {}).unwrap();

    let agent = Agent::builder("late").founders([std::env::var("LEASEHOLD_CONNECT").unwrap()]);
    let agent = agent.secret(Secret::generate()).start_in_background().await.unwrap();
    let error = with_timeout("the end", cluster.wait()).await.unwrap_err();
    assert!(error.to_string().contains("secret"), "{error}");
    agent.shutdown().await;
}

/// The status of the answer. `None` if the port is closed.
async fn get(path: &str, token: &str) -> Option<u16> {
    let mut stream = TcpStream::connect(std::env::var("LEASEHOLD_HTTP").unwrap()).await.ok()?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.ok()?;
    answer.split(' ').nth(1)?.parse().ok()
}

async fn wait_for_status(path: &str, token: &str, status: Option<u16>) {
    let answered = async {
        while get(path, token).await != status {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    with_timeout(path, answered).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_serves_http_with_the_bearer_tokens_in_its_files() {
    const TOKENS: [&str; 2] = ["the-first-bearer-token", "the-second-bearer-token"];
    let (addresses, file) = (free_addresses(2), tempfile::NamedTempFile::new().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let variables = [
        ("FOUNDER", &*addresses[0]),
        ("DATA_DIR", dir.path().to_str().unwrap()),
        ("DANGER_HOLDERS_GONE", "true"),
        ("HTTP", &*addresses[1]),
        ("HTTP_READER_TOKEN_FILE", file.path().to_str().unwrap()),
    ];
    let Some(_) = run_with(&[&variables]) else { return };
    let path = std::env::var("LEASEHOLD_HTTP_READER_TOKEN_FILE").unwrap();

    let error = leasehold::from_env().await.unwrap_err().to_string();
    assert!(error.contains("LEASEHOLD_HTTP_READER_TOKEN_FILE") && error.contains("is empty"), "{error}");

    // As PowerShell saves it.
    std::fs::write(&path, format!("\u{feff}{}\r\n", TOKENS[0])).unwrap();
    let cluster = leasehold::from_env().await.unwrap();
    wait_for_status("/readyz?rollout", TOKENS[0], Some(200)).await;
    wait_for_status("/v1/status", TOKENS[0], Some(200)).await;
    assert!(cluster.allows_rollout());
    assert_eq!(get("/v1/status", TOKENS[1]).await, Some(401));

    std::fs::write(&path, TOKENS[1]).unwrap();
    wait_for_status("/v1/status", TOKENS[1], Some(200)).await;
    assert_eq!(get("/v1/status", TOKENS[0]).await, Some(401));

    drop(cluster);
    wait_for_status("/livez", TOKENS[1], None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn laptop_and_test_cluster_refuse_the_ttls_that_a_fleet_would() {
    let dir = tempfile::tempdir().unwrap();
    let local = [("LOCAL", "true"), ("LOCAL_DIR", dir.path().to_str().unwrap())];
    let cases = ["", "1m", "5s"].map(|ttl_max| [local[0], local[1], ("TTL_MAX", ttl_max)]);
    let Some(case) = run_with(&cases.each_ref().map(|variables| &variables[..])) else { return };
    let longest = [10, 60, 5][case];

    let (laptop, test) = (leasehold::from_env().await.unwrap(), TestCluster::start(1).await.unwrap());
    for cluster in [&laptop, &*test.agent(0).unwrap()] {
        assert!(accepts_ttl(cluster, longest).await && !accepts_ttl(cluster, longest + 1).await);
        cluster.acquire("default").await.unwrap().release().await.unwrap();
    }

    // A program that states its choice has no fleet to mind.
    let stated = Local::new().connect("stated").await.unwrap();
    assert!(accepts_ttl(&stated, 3_600).await);
    stated.close().await;
    laptop.close().await;
    test.shutdown().await;
}
