//! The interface for write leases: [`WriteLeaseProvider`], [`WriteLease`] and [`LeaseGuard`].
//!
//! Other projects implement and call this interface, so it must not change. `third_party` is such an implementation:
//! if it no longer compiles, the interface has changed.
//!
//! Every provider must pass the suite of `leasehold::conformance`. The providers for other systems are tested in
//! `stores/`.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use leasehold::{
    Error, Result,
    conformance::Conformance,
    settings::Timing,
    write_leases::{Access, LeaseGuard, LocalLease, RaftLease, WriteLease, WriteLeaseProvider},
};

use crate::cluster::fixture::{Cluster, simulate_time};

pub(crate) const TTL: Duration = Duration::from_secs(2);
/// The lock table's dates differ from the library's by the real time between the starts of their clocks. This is far more.
const TABLE_TTL: Duration = Duration::from_secs(200);

/// For each test with a `LocalLease`. All of them expire by one clock, but each test in simulated time has its own.
pub(crate) static LOCAL_LEASES: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// A provider as another project would write it. It uses nothing but the interface for write leases.
mod third_party {
    use std::{
        sync::{Arc, Mutex},
        time::Duration,
    };

    use async_trait::async_trait;
    use chrono::{DateTime, Utc};
    use leasehold::{
        Error, Result, Token,
        write_leases::{LeaseGuard, WriteLeaseProvider},
    };
    use tokio::time::Instant;

    /// A wall clock that advances with tokio's time.
    #[derive(Clone, Copy)]
    pub(crate) struct WallClock(DateTime<Utc>, Instant);

    impl WallClock {
        pub(crate) fn start() -> Self {
            Self(Utc::now(), Instant::now())
        }

        fn now(self) -> DateTime<Utc> {
            self.0 + self.1.elapsed()
        }
    }

    /// A lock table in memory: the lease, and the number of grants.
    pub(crate) type LockTable = Mutex<(Option<LeaseGuard>, u64)>;

    #[derive(Clone)]
    pub(crate) struct LockTableLease {
        pub(crate) table: Arc<LockTable>,
        pub(crate) ttl: Duration,
        pub(crate) clock: WallClock,
    }

    /// The number of the grant is in the lease id.
    pub(crate) fn token(guard: &LeaseGuard) -> Option<Token> {
        guard.lease_id.strip_prefix("grant-")?.parse().ok().map(Token::new)
    }

    #[async_trait]
    impl WriteLeaseProvider for LockTableLease {
        async fn acquire(&self) -> Result<LeaseGuard> {
            let mut table = self.table.lock().unwrap();
            if let Some(other) = table.0.as_ref().filter(|other| other.expires_at > self.clock.now()) {
                return Err(Error::provider(format!("{} is writing", other.lease_id)));
            }
            table.1 += 1;
            let lease_id = format!("grant-{}", table.1);
            let expires_at = self.clock.now() + self.ttl;
            table.0 = Some(LeaseGuard { lease_id: lease_id.clone(), expires_at });
            Ok(LeaseGuard { lease_id, expires_at })
        }

        async fn heartbeat(&self, guard: &LeaseGuard) -> Result<()> {
            match self.table.lock().unwrap().0.as_mut() {
                Some(lease) if lease.lease_id == guard.lease_id && lease.expires_at > self.clock.now() => {
                    lease.expires_at = self.clock.now() + self.ttl;
                    Ok(())
                }
                _ => Err(Error::provider("the lease has ended")),
            }
        }

        async fn release(&self, guard: LeaseGuard) -> Result<()> {
            let lease = &mut self.table.lock().unwrap().0;
            if lease.as_ref().is_some_and(|lease| lease.lease_id == guard.lease_id) {
                *lease = None;
            }
            Ok(())
        }
    }
}

/// The writers of one process share a registry, so a new `LocalLease` stands for another writer.
#[tokio::test]
async fn local_lease_conforms() {
    let _alone = LOCAL_LEASES.lock().await;
    simulate_time();
    let connect = |resource: &str| WriteLease::Custom(Box::new(LocalLease::new(resource).unwrap().ttl(TTL)));
    Conformance::new(TTL, connect).run().await.unwrap();
}

#[tokio::test]
async fn third_party_provider_conforms() {
    lock_table_suite(|lease| Box::new(lease)).run().await.unwrap();
}

/// The suite in simulated time, for a provider that is built on the lock table.
fn lock_table_suite(provider: fn(third_party::LockTableLease) -> Box<dyn WriteLeaseProvider>) -> Conformance {
    simulate_time();
    let clock = third_party::WallClock::start();
    let tables = Mutex::new(BTreeMap::<String, Arc<third_party::LockTable>>::new());
    let connect = move |resource: &str| {
        let table = tables.lock().unwrap().entry(resource.to_owned()).or_default().clone();
        WriteLease::Custom(provider(third_party::LockTableLease { table, ttl: TABLE_TTL, clock }))
    };
    Conformance::new(TABLE_TTL, connect).contention(TABLE_TTL * 5).tokens_from(third_party::token)
}

/// A cluster of three agents in simulated time, and the write leases of the first two for the same resource.
pub(crate) async fn start_two_writers() -> (Cluster, WriteLease, WriteLease) {
    let cluster = start_cluster(3).await;
    let [a, b] =
        [0, 1].map(|n| WriteLease::Raft(RaftLease::new(&cluster.agents[n], "graph.db").unwrap().ttl(TTL)));
    (cluster, a, b)
}

/// Its ttl is not [`TTL`], so the tests notice a write lease that ignores its own.
async fn start_cluster(size: usize) -> Cluster {
    let mut cluster = Cluster::new_in_process(size).with_ttl(Timing::default().ttl);
    cluster.start_all().await;
    cluster
}

#[tokio::test]
async fn raft_lease_conforms() {
    simulate_time();
    let cluster = start_cluster(3).await;
    let (agents, next) = (cluster.agents.clone(), AtomicUsize::new(0));
    let connect = move |resource: &str| {
        let agent = &agents[next.fetch_add(1, Ordering::Relaxed) % agents.len()];
        WriteLease::Raft(RaftLease::new(agent, resource).unwrap().ttl(TTL))
    };
    Conformance::new(TTL, connect).run().await.unwrap();
}

#[tokio::test]
async fn raft_lease_of_a_client_conforms() {
    simulate_time();
    let cluster = start_cluster(1).await;
    let (clients, next) = ([cluster.connect("one").await, cluster.connect("two").await], AtomicUsize::new(0));
    let connect = move |resource: &str| {
        let client = &clients[next.fetch_add(1, Ordering::Relaxed) % clients.len()];
        WriteLease::Raft(RaftLease::new(client, resource).unwrap().ttl(TTL))
    };
    Conformance::new(TTL, connect).run().await.unwrap();
}

#[tokio::test]
async fn reader_finds_the_metadata_of_a_writer_that_is_only_a_client() {
    simulate_time();
    let cluster = start_cluster(1).await;
    // Only the lease keeps this client running.
    let lease = RaftLease::new(&Arc::new(cluster.connect("writer").await), "orders").unwrap().ttl(TTL);
    let reader = cluster.connect("reader").await;
    let writer = async || {
        reader.holder("orders").await.unwrap().map(|writer| (writer.agent.to_string(), writer.metadata))
    };

    let guard = lease.clone().metadata("first:80").acquire().await.unwrap();
    assert_eq!(writer().await, Some(("writer".to_owned(), "first:80".into())));
    lease.release(guard).await.unwrap();
    let error = lease.clone().metadata(vec![0; 4097]).acquire().await.unwrap_err();
    assert!(matches!(error, Error::Acquire(leasehold::errors::AcquireError::Metadata { .. })), "{error}");

    let guard = Access::read_write(WriteLease::Raft(lease.metadata("second:80")))
        .danger_unfenced()
        .write()
        .await
        .unwrap();
    guard.guard(tokio::time::sleep(TTL * 2)).await.unwrap();
    assert_eq!(writer().await, Some(("writer".to_owned(), "second:80".into())));
}

/// The suite must notice a provider that breaks the rules.
#[tokio::test]
async fn conformance_suite_finds_a_heartbeat_that_acquires_the_lease_again() {
    let error = lock_table_suite(|lease| Box::new(ReacquiringLease(lease))).run().await.unwrap_err();
    let failed: Vec<_> = error.names().collect();
    assert!(failed.contains(&"expired_lease_is_not_renewed"), "{error}");
    assert!(failed.contains(&"released_lease_is_not_renewed"), "{error}");
    assert!(!failed.contains(&"second_acquire_is_refused"), "{error}");
}

/// A provider with the usual mistake: it acquires an expired lease again.
struct ReacquiringLease(third_party::LockTableLease);

#[async_trait::async_trait]
impl WriteLeaseProvider for ReacquiringLease {
    async fn acquire(&self) -> Result<LeaseGuard> {
        self.0.acquire().await
    }

    async fn heartbeat(&self, guard: &LeaseGuard) -> Result<()> {
        match self.0.heartbeat(guard).await {
            Ok(()) => Ok(()),
            Err(_) => self.0.acquire().await.map(drop),
        }
    }

    async fn release(&self, guard: LeaseGuard) -> Result<()> {
        self.0.release(guard).await
    }
}

/// [`LeaseGuard`] has no field for a token, so the provider finds the token by the lease id.
#[tokio::test]
async fn tokens_of_raft_guards_are_found_by_lease_id_and_increase() {
    simulate_time();
    let (cluster, a, _) = start_two_writers().await;
    let WriteLease::Raft(lease) = &a else { panic!("{a:?}") };
    assert_eq!(format!("{a:?}"), "WriteLease::Raft { name: graph.db }");
    let guard = a.acquire().await.unwrap();
    let first = lease.token(&guard).unwrap();
    let by_id = LeaseGuard { lease_id: guard.lease_id.clone(), expires_at: guard.expires_at };
    assert_eq!(lease.token(&by_id), Some(first));
    // A second provider for the same name, as after a restart, can renew and release the lease by its id alone.
    let other = RaftLease::new(&cluster.agents[2], "graph.db").unwrap();
    other.heartbeat(&by_id).await.unwrap();
    assert_eq!(other.token(&by_id), Some(first));
    let elsewhere = RaftLease::new(&cluster.agents[2], "another.db").unwrap();
    elsewhere.heartbeat(&by_id).await.unwrap_err();
    assert_eq!(elsewhere.token(&by_id), None);
    other.release(guard).await.unwrap();
    other.heartbeat(&by_id).await.unwrap_err();
    let second = a.acquire().await.unwrap();
    assert!(lease.token(&second).unwrap() > first);
}

/// A client has no replica in which it could find the name of a lease id.
#[tokio::test]
async fn client_renews_and_releases_a_guard_from_elsewhere_only_on_its_own_name() {
    simulate_time();
    let (cluster, a, b) = start_two_writers().await;
    let client = cluster.connect("successor").await;
    let guard = a.acquire().await.unwrap();
    let token = a.token(&guard);

    let elsewhere = RaftLease::new(&client, "another.db").unwrap();
    let _held = elsewhere.acquire().await.unwrap();
    assert!(matches!(elsewhere.heartbeat(&guard).await, Err(Error::ForeignGuard { .. })));
    elsewhere.release(guard.clone()).await.unwrap();
    assert_eq!(elsewhere.token(&guard), None);

    let lease = RaftLease::new(&client, "graph.db").unwrap();
    for _ in 0..4 {
        tokio::time::sleep(TTL / 2).await;
        lease.heartbeat(&guard).await.unwrap();
    }
    assert!(token.is_some() && lease.token(&guard) == token);
    b.acquire().await.unwrap_err();
    lease.release(guard.clone()).await.unwrap();
    assert_eq!(lease.token(&guard), None);
    let _next = b.acquire().await.unwrap();
    lease.heartbeat(&guard).await.unwrap_err();
}

#[tokio::test]
async fn write_lease_can_be_used_as_a_custom_provider() {
    let nested = WriteLease::Custom(Box::new(WriteLease::Custom(Box::new(lock_table_lease()))));
    let guard = nested.provider().unwrap().acquire().await.unwrap();
    nested.release(guard).await.unwrap();
}

fn lock_table_lease() -> third_party::LockTableLease {
    third_party::LockTableLease { table: Arc::default(), ttl: TTL, clock: third_party::WallClock::start() }
}

#[cfg(not(feature = "dynamodb"))]
#[tokio::test]
async fn missing_provider_is_an_error_that_names_the_cargo_feature() {
    let lease = WriteLease::DynamoDB { table: "locks".into() };
    let error = lease.acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }));
    let text = error.to_string();
    assert!(text.starts_with("WriteLease::DynamoDB (table \"locks\") is not available"), "{text}");
    assert!(text.contains("cargo feature `dynamodb`"), "{text}");
}

#[tokio::test]
async fn debug_output_names_the_provider_and_shortens_lease_ids() {
    assert_eq!(format!("{:?}", WriteLease::Local), "WriteLease::Local");
    let table = WriteLease::DynamoDB { table: "t".to_string() };
    assert_eq!(format!("{table:?}"), "WriteLease::DynamoDB { table: t }");
    assert_eq!(format!("{table:#?}"), "WriteLease::DynamoDB { table: t }");
    let custom = WriteLease::Custom(Box::new(lock_table_lease()));
    assert_eq!(format!("{custom:?}"), "WriteLease::Custom(...)");
    let guard = LeaseGuard { lease_id: "0123456789".into(), expires_at: chrono::DateTime::default() };
    assert_eq!(
        format!("{guard:?}"),
        r#"LeaseGuard { lease_id: "01234567…", expires_at: 1970-01-01T00:00:00Z }"#
    );
}

/// A provider can return its own error, a boxed error or a message.
#[test]
fn errors_of_providers_keep_their_text() {
    fn io() -> Result<()> {
        std::fs::read("/no/such/file").map(|_| ()).map_err(Error::provider)
    }
    fn boxed() -> Result<()> {
        let parsed: Result<u8, Box<dyn std::error::Error + Send + Sync>> =
            "x".parse::<u8>().map_err(Into::into);
        parsed?;
        Ok(())
    }
    fn number(bytes: &[u8]) -> Result<u8> {
        std::io::Read::read_exact(&mut &*bytes, &mut [0])?;
        let text = std::str::from_utf8(bytes)?.strip_prefix('#').ok_or("no number")?;
        Ok(u8::try_from(text.parse::<u64>()?)?)
    }
    let not_utf8 = vec![0xff];
    for (bytes, text) in [
        (&b""[..], std::io::Read::read_exact(&mut &b""[..], &mut [0]).unwrap_err().to_string()),
        (&not_utf8, std::str::from_utf8(&not_utf8).unwrap_err().to_string()),
        (b"7", "no number".to_owned()),
        (b"#x", "x".parse::<u64>().unwrap_err().to_string()),
        (b"#256", u8::try_from(256_u64).unwrap_err().to_string()),
    ] {
        let error = number(bytes).unwrap_err();
        assert!(matches!(error, Error::Provider(_)) && error.to_string() == text, "{error}");
    }
    assert!(matches!(number(b""), Err(Error::Provider(error)) if error.is::<std::io::Error>()));
    assert!(io().unwrap_err().to_string().starts_with("No such file"));
    assert_eq!(boxed().unwrap_err().to_string(), "x".parse::<u8>().unwrap_err().to_string());
    assert_eq!(Error::provider("held").to_string(), "held");
}

#[test]
fn public_types_are_send_and_sync() {
    fn assert_send_and_sync<T: Send + Sync + 'static>() {}
    assert_send_and_sync::<WriteLease>();
    assert_send_and_sync::<LeaseGuard>();
    assert_send_and_sync::<Error>();
    assert_send_and_sync::<Box<dyn WriteLeaseProvider>>();
    assert_send_and_sync::<leasehold::Fence>();
    assert_send_and_sync::<leasehold::errors::LeaseLost>();
}
