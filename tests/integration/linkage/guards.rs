//! A `LeaseGuard` knows only its date of expiry, so it outlives the agent or client that acquired it.
//!
//! Each test has a multi-thread runtime. Otherwise its agents would share one thread with those of all other tests, and on a busy
//! machine a local client would not connect in its time.

use std::{path::Path, time::Duration};

use leasehold::{
    Client, Error,
    errors::AcquireError,
    local::Local,
    write_leases::{Access, LeaseGuard, RaftLease, StoreLease, WriteLease, WriteLeaseProvider as _},
};

use crate::cluster::fixture::{Cluster, ask_until, start_test_cluster, wait_until};

const LONG: Duration = Duration::from_secs(3_600);

fn assert_held(acquired: leasehold::Result<LeaseGuard>) {
    assert!(matches!(acquired, Err(Error::Acquire(AcquireError::Held { .. }))), "{acquired:?}");
}

async fn connect_locally(dir: &Path) -> Client {
    crate::open_files::reserve();
    Local::new().directory(dir.join("local")).connect("writer").await.unwrap()
}

async fn wait_until_date(date: chrono::DateTime<chrono::Utc>) {
    wait_until("the date", || chrono::Utc::now() > date).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg(target_os = "linux")]
async fn guard_survives_a_restart_of_its_agent_while_a_client_sends_the_heartbeats() {
    let mut cluster = Cluster::start_durable(1).await;
    let client = Client::builder("writer").agents(cluster.addresses.clone()).connect().await.unwrap();
    let writer = RaftLease::new(&client, "orders").unwrap();
    let guard = RaftLease::new(&cluster.agents[0], "orders").unwrap().ttl(LONG).acquire().await.unwrap();
    writer.heartbeat(&guard).await.unwrap();
    // Only the lock of a watchdog ends with a drop after the stop, as any lock does at the end of a process.
    let ordinary = cluster.agents[0].lease("other").ttl(LONG).watchdog().acquire().await.unwrap();
    cluster.stop_all().await;
    drop(ordinary);
    cluster.start_all().await;

    // The start has expired what it takes for ended.
    ask_until("the end of the ordinary lease", async || client.holder("other").await.unwrap().is_none())
        .await;
    let successor = RaftLease::new(&cluster.agents[0], "orders").unwrap();
    assert_held(successor.acquire().await);
    writer.heartbeat(&guard).await.unwrap();
    writer.release(guard).await.unwrap();
    let _next = successor.acquire().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn restart_of_a_killed_agent_frees_the_lease_of_access_but_no_bare_guard() {
    let cluster = start_test_cluster(3).await;
    let lease = |name| RaftLease::new(&cluster.agent(0).unwrap(), name).unwrap().ttl(LONG);
    let access = || Access::read_write(WriteLease::Raft(lease("access"))).danger_unfenced();
    let guard = lease("bare").acquire().await.unwrap();
    let lost = access().write().await.unwrap();
    let _restarted = cluster.restart(0).await.unwrap();

    let next = access().write_within(LONG / 60).await.unwrap();
    assert!(lost.check().is_err() && next.token() > lost.token());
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
    let ordinary = first.lease("other").ttl(LONG).watchdog().acquire().await.unwrap();
    first.close().await;
    drop(ordinary);

    let second = connect_locally(dir.path()).await;
    ask_until("the end of the ordinary lease", async || second.holder("other").await.unwrap().is_none())
        .await;
    let successor = RaftLease::new(&second, "orders").unwrap();
    assert_held(successor.acquire().await);
    successor.heartbeat(&guard).await.unwrap();
    successor.release(guard).await.unwrap();
    let _next = successor.acquire().await.unwrap();
    second.close().await;
}

/// No agent runs here for a whole ttl after the heartbeat, so only the record of the heartbeats can end the guard.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn local_guard_ends_one_ttl_after_its_last_heartbeat_although_no_agent_runs() {
    const TTL: Duration = Duration::from_secs(10);
    let expire = async |is_adopted: bool| {
        let dir = tempfile::tempdir().unwrap();
        let first = connect_locally(dir.path()).await;
        let lease = |client: &Client| RaftLease::new(client, "orders").unwrap().ttl(TTL);
        let granting = lease(&first);
        let guard = granting.acquire().await.unwrap();
        let granted = chrono::Utc::now();
        wait_until_date(granted + TTL / 3).await;
        let renewing = if is_adopted { lease(&first) } else { granting };
        let sent = chrono::Utc::now();
        renewing.heartbeat(&guard).await.unwrap();
        let answered = chrono::Utc::now();
        first.close().await;

        for date in [granted + TTL, answered + TTL + Duration::from_millis(1)] {
            wait_until_date(date).await;
            let next = connect_locally(dir.path()).await;
            match lease(&next).acquire().await {
                Ok(_) => {
                    assert!(chrono::Utc::now() > sent + TTL, "the guard has ended early");
                    return next.close().await;
                }
                refused => assert_held(refused),
            }
            next.close().await;
        }
        panic!("the guard has not expired");
    };
    tokio::join!(expire(false), expire(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn local_guard_is_not_granted_if_its_heartbeats_cannot_be_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let client = connect_locally(dir.path()).await;
    std::fs::create_dir(dir.path().join("local/heartbeats")).unwrap();
    let error = RaftLease::new(&client, "orders").unwrap().ttl(LONG).acquire().await.unwrap_err();
    assert!(error.to_string().contains("can't record the heartbeat"), "{error}");
    assert!(error.is_retryable());
    assert!(client.holder("orders").await.unwrap().is_none());
    client.close().await;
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
