//! The conformance suite for each system with a server, and the same with writers in processes of their own.
//!
//! The provider connects through a [`FaultProxy`], which delays all bytes, and cuts all connections while requests are
//! under way.
//!
//! The file of each system tests the settings that its servers have in practice. `own_server.rs` starts such servers.
//!
//! | system | tested with |
//! | --- | --- |
//! | Redis | each eviction policy, passwords, ACLs, TLS 1.2, a Sentinel, and a cluster that moves a lease between two nodes |
//! | PostgreSQL | roles with their own schemas, the statements of release 0.1.0 as a second writer, PgBouncer, each TLS mode, channel binding, a missing standby, a frozen host |
//! | etcd | three members, of which one falls silent or is killed; passwords, TLS, client certificates |
//! | ZooKeeper | a missing chroot, ACLs, and two addresses of one server, of which one falls silent |
//! | DynamoDB | a proxy, `credential_process`, and missing settings and tables |
//!
//! `names.rs` gives each system a name, with a silent name server and a frozen host.
//!
//! DynamoDB is moto, which `.ci/dynamodb_server.py` gives one request at a time. Moto checks no keys, so a small server in the
//! test gives DynamoDB's answers for wrong keys and for throttling. Each client has an endpoint on this machine, and none asks
//! a metadata service.
//!
//! In the test with processes, 8 of them share a lease and write to one file, while they are killed, paused and cut off. No process may
//! write after a later holder while its own guard is valid.

#[cfg(any(feature = "etcd", feature = "postgres"))]
mod certificates;
#[cfg(feature = "dynamodb")]
pub(super) mod dynamodb;
#[cfg(feature = "etcd")]
mod etcd;
#[cfg(target_os = "linux")]
mod names;
#[cfg(any(feature = "etcd", feature = "postgres", feature = "redis"))]
mod own_server;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "postgres")]
mod postgres_slowness;
#[cfg(feature = "postgres")]
mod postgres_tls;
#[cfg(feature = "redis")]
mod redis;
#[cfg(feature = "zookeeper")]
mod zookeeper;

use std::{
    fmt::Display,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use leasehold::{
    Error,
    chaos::{FaultProxy, ProxyRule},
    conformance::Conformance,
    errors::StoreError,
    write_leases::{Access, LeaseGuard, StoreLease, WriteLeaseProvider as _},
};
use tokio::sync::{Mutex, MutexGuard};

use super::{connect, contention, processes, ttl};

/// After this time, a test stops waiting and fails.
const PATIENCE: Duration = Duration::from_secs(120);

/// The value that `.ci/with-stores` has set for `LEASEHOLD_<name>`, such as the address of a server.
fn variable(name: &str) -> String {
    std::env::var(format!("LEASEHOLD_{name}")).unwrap_or_else(|_| {
        panic!("LEASEHOLD_{name} is not set; run the tests with .ci/with-stores and this system")
    })
}

/// Repeats an attempt until it succeeds.
async fn eventually<T, E: Display>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let started = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(started.elapsed() < PATIENCE, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The first answer to an acquire that says more than that the server is starting or busy.
async fn answer(lease: &StoreLease) -> leasehold::Result<LeaseGuard> {
    eventually(async || match lease.acquire().await {
        Err(error @ Error::Store(StoreError::Failed { .. })) => Err(error),
        answer => Ok(answer),
    })
    .await
}

/// Acquires the lease as soon as it is free. An attempt without an answer may have occupied it for a ttl.
async fn acquire(lease: &StoreLease) -> LeaseGuard {
    eventually(async || {
        let acquired = lease.acquire().await;
        acquired.inspect_err(|error| assert!(error.is_retryable(), "{error}"))
    })
    .await
}

/// Acquires, renews and releases the lease. Returns its token.
async fn use_once(lease: &StoreLease) -> u64 {
    let guard = acquire(lease).await;
    let token = lease.token(&guard).unwrap().get();
    lease.heartbeat(&guard).await.unwrap();
    lease.release(guard).await.unwrap();
    token
}

async fn assert_held(lease: &StoreLease) {
    let answer = answer(lease).await;
    assert!(matches!(answer, Err(Error::Store(StoreError::Held { .. }))), "{answer:?}");
}

/// Checks that an acquire fails for good, with this cause. Returns the message.
async fn assert_refused(lease: &StoreLease, cause: &str) -> String {
    let error = answer(lease).await.unwrap_err();
    assert!(!error.is_retryable() && error.to_string().contains(cause), "expected {cause:?}: {error}");
    error.to_string()
}

/// One test at a time: each one needs the whole machine, because its writers must answer within the ttl.
static ALONE: Mutex<()> = Mutex::const_new(());

/// A server with a proxy in front of it.
struct Server {
    proxy: Arc<FaultProxy>,
    address: String,
    _alone: MutexGuard<'static, ()>,
}

impl Server {
    async fn find(system: &str) -> Self {
        let server = variable(system);
        let _alone = ALONE.lock().await;
        let proxy = Arc::new(FaultProxy::new(1));
        let address = proxy.add_agent("server", &server).await.unwrap();
        let delay = (Duration::ZERO, Duration::from_millis(5));
        for (from, to) in [("", "server"), ("server", "")] {
            proxy.set(from, to, ProxyRule { delay, ..ProxyRule::default() });
        }
        Self { proxy, address, _alone }
    }
}

async fn check_conformance(system: &'static str) {
    let server = Server::find(system).await;
    let (proxy, address) = (server.proxy.clone(), server.address.clone());
    let suite = Conformance::new(ttl(system), move |resource| connect(system, &address, resource));
    suite.contention(contention()).cut_connections(move || proxy.reset_all()).run().await.unwrap();
}

async fn check_processes(system: &'static str) {
    let server = Server::find(system).await;
    processes::check(system, &server.address, || server.proxy.reset_all()).await;
}

/// Kills the server while a writer holds the lease. `.ci/with-stores` starts it again.
async fn check_restart(system: &'static str) {
    let server = Server::find(system).await;
    let access = || Access::read_write(connect(system, &server.address, "restart")).danger_unfenced();
    let (first, second) = (access(), access());
    let started = Instant::now();
    let write = async |access: &Access| loop {
        match access.write().await {
            Ok(guard) => break guard,
            Err(error) => assert!(started.elapsed() < ttl(system) * 15, "{error}"),
        }
        tokio::time::sleep(ttl(system) / 20).await;
    };
    let guard = write(&first).await;
    let folder = variable("SERVERS");
    let server_id = std::fs::read_to_string(format!("{folder}/{}.pid", system.to_lowercase())).unwrap();
    let killed = Command::new("kill").args(["-KILL", server_id.trim()]).status().unwrap();
    assert!(killed.success());
    let kill_time = Instant::now();
    let mut next = None;
    while next.is_none() && kill_time.elapsed() < ttl(system) * 2 {
        next = second.write().await.ok();
        assert!(next.is_none() || guard.check().is_err(), "the server has forgotten the lease");
        tokio::time::sleep(ttl(system) / 20).await;
    }
    let token = guard.token();
    drop(guard);
    let next = match next {
        Some(next) => next,
        None => write(&second).await,
    };
    assert!(next.token() > token, "{:?} follows {token:?}", next.token());
}

macro_rules! test_systems {
    ($($feature:literal, $system:literal, $conforms:ident, $processes:ident, $restart:ident;)*) => {$(
        #[cfg(feature = $feature)]
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $conforms() {
            check_conformance($system).await;
        }

        #[cfg(feature = $feature)]
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $processes() {
            check_processes($system).await;
        }

        #[cfg(feature = $feature)]
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $restart() {
            check_restart($system).await;
        }
    )*};
}

test_systems! {
    "dynamodb", "DYNAMODB", dynamodb_lease_conforms, processes_share_a_dynamodb_lease,
        dynamodb_lease_survives_a_restart;
    "etcd", "ETCD", etcd_lease_conforms, processes_share_an_etcd_lease,
        etcd_lease_survives_a_restart;
    "postgres", "POSTGRES", postgres_lease_conforms, processes_share_a_postgres_lease,
        postgres_lease_survives_a_restart;
    "redis", "REDIS", redis_lease_conforms, processes_share_a_redis_lease,
        redis_lease_survives_a_restart;
    "zookeeper", "ZOOKEEPER", zookeeper_lease_conforms, processes_share_a_zookeeper_lease,
        zookeeper_lease_survives_a_restart;
}

/// A child process trusts the certificate of `.ci/with-stores`. This process doesn't.
#[cfg(any(feature = "postgres", feature = "redis"))]
#[tokio::test]
async fn connections_with_tls_need_a_trusted_certificate() {
    // Another test restarts the server.
    let _alone = ALONE.lock().await;
    for system in ["POSTGRES_TLS", "REDIS_TLS"] {
        let feature = system.trim_end_matches("_TLS").to_lowercase();
        if (feature == "redis" && !cfg!(feature = "redis"))
            || (feature == "postgres" && !cfg!(feature = "postgres"))
        {
            continue;
        }
        let address = variable(system);
        let leasehold::write_leases::WriteLease::Store(lease) = connect(system, &address, "tls") else {
            unreachable!()
        };
        assert_refused(&lease, "invalid peer certificate").await;
        let folder = tempfile::tempdir().unwrap();
        let certificate = variable("CERTIFICATE");
        let mut writer = processes::Writer::start_trusting(system, &address, folder.path(), &certificate);
        writer.wait_for("granted ");
    }
}
