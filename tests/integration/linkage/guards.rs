//! A `LeaseGuard` knows only its date of expiry, so it outlives the agent or client that acquired it.
//!
//! Each test has a multi-thread runtime. Otherwise its agents would share one thread with those of all other tests, and on a busy
//! machine a local client would not connect in its time.

use std::{path::Path, time::Duration};

use leasehold::{
    Client, Error,
    errors::AcquireError,
    local::Local,
    write_leases::{LeaseGuard, RaftLease, StoreLease, WriteLeaseProvider as _},
};

use crate::cluster::fixture::{Cluster, start_test_cluster};

const LONG: Duration = Duration::from_secs(3_600);

fn assert_held(acquired: leasehold::Result<LeaseGuard>) {
    assert!(matches!(acquired, Err(Error::Acquire(AcquireError::Held { .. }))), "{acquired:?}");
}

async fn connect_locally(dir: &Path) -> Client {
    crate::open_files::reserve();
    Local::new().directory(dir.join("local")).connect("writer").await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg(target_os = "linux")]
async fn guard_survives_a_restart_of_its_agent_while_a_client_sends_the_heartbeats() {
    let mut cluster = Cluster::start_durable(1).await;
    let client = Client::builder("writer").agents(cluster.addresses.clone()).connect().await.unwrap();
    let writer = RaftLease::new(&client, "orders").unwrap();
    let guard = RaftLease::new(&cluster.agents[0], "orders").unwrap().ttl(LONG).acquire().await.unwrap();
    writer.heartbeat(&guard).await.unwrap();
    cluster.stop_all().await;
    cluster.start_all().await;

    let successor = RaftLease::new(&cluster.agents[0], "orders").unwrap();
    let (refused, renewed) = tokio::join!(successor.acquire(), writer.heartbeat(&guard));
    assert_held(refused);
    renewed.unwrap();
    writer.heartbeat(&guard).await.unwrap();
    writer.release(guard).await.unwrap();
    let _next = successor.acquire().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn guard_survives_the_restart_of_its_killed_agent() {
    let cluster = start_test_cluster(3).await;
    let lease = |name| RaftLease::new(&cluster.agent(0).unwrap(), name).unwrap().ttl(LONG);
    let guard = lease("bare").acquire().await.unwrap();
    let _restarted = cluster.restart(0).await.unwrap();

    assert_held(lease("bare").acquire().await);
    lease("bare").heartbeat(&guard).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg(target_os = "linux")]
async fn guard_survives_the_close_of_its_local_client() {
    let dir = tempfile::tempdir().unwrap();
    let first = connect_locally(dir.path()).await;
    let guard = RaftLease::new(&first, "orders").unwrap().ttl(LONG).acquire().await.unwrap();
    first.close().await;

    let second = connect_locally(dir.path()).await;
    let successor = RaftLease::new(&second, "orders").unwrap();
    successor.heartbeat(&guard).await.unwrap();
    assert_held(successor.acquire().await);
    successor.release(guard).await.unwrap();
    let _next = successor.acquire().await.unwrap();
    second.close().await;
}

#[test]
fn guard_in_a_file_survives_its_provider_and_its_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let acquire = || {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        runtime.unwrap().block_on(StoreLease::file(dir.path().join("lock")).unwrap().ttl(LONG).acquire())
    };
    let _guard = acquire().unwrap();
    let refused = acquire();
    assert!(matches!(refused, Err(Error::Store(leasehold::errors::StoreError::Held { .. }))), "{refused:?}");
}
