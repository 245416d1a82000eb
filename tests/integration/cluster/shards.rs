//! The interface of shards, and shards over real sockets. `tests/chaos/shards.rs` has the moves, the faults and the times.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use leasehold::{
    Agent, AgentBuilder, Client,
    errors::ShardError,
    limits::events::WATCH_LEASES_MAX,
    security::{LeasePermissions, Permissions, Role, Secret},
    settings::Quotas,
    shards::{Shard, ShardRequest, ShardWorker},
};

use super::fixture::{Cluster, ask_until, simulate_time, wait_until, with_timeout};

#[path = "../../../examples/partitioned_table.rs"]
mod partitioned_table;

/// No lease ends by itself, even on a busy machine.
const LONG: Duration = Duration::from_secs(600);

async fn start_over_tcp(configure: impl Fn(AgentBuilder) -> AgentBuilder) -> (Cluster, Agent) {
    start(Cluster::new_durable(1), configure).await
}

async fn start_in_process(configure: impl Fn(AgentBuilder) -> AgentBuilder) -> (Cluster, Agent) {
    start(Cluster::new_in_process(1), configure).await
}

async fn start(mut cluster: Cluster, configure: impl Fn(AgentBuilder) -> AgentBuilder) -> (Cluster, Agent) {
    cluster.timing.ttl = LONG;
    let agent = configure(cluster.builder(0)).start().await.unwrap();
    cluster.agents.push(agent.clone());
    (cluster, agent)
}

/// A worker whose tasks keep each shard until it is recalled.
#[derive(Clone)]
struct Worker {
    handle: Arc<ShardWorker>,
    shards: Arc<Mutex<BTreeSet<u32>>>,
}

impl Worker {
    async fn join(request: ShardRequest) -> Self {
        Self::run(with_timeout("the join", request.join()).await.unwrap(), Vec::new())
    }

    /// Continues with the shards that were taken already.
    fn run(handle: ShardWorker, taken: Vec<Shard>) -> Self {
        let worker = Self { handle: Arc::new(handle), shards: Arc::default() };
        taken.into_iter().for_each(|shard| worker.keep(shard));
        let program = worker.clone();
        tokio::spawn(async move {
            while let Ok(Some(shard)) = program.handle.next().await {
                program.keep(shard);
            }
        });
        worker
    }

    fn keep(&self, shard: Shard) {
        let shards = self.shards.clone();
        shards.lock().unwrap().insert(shard.index());
        tokio::spawn(async move {
            shard.recalled().await;
            shards.lock().unwrap().remove(&shard.index());
        });
    }

    fn shards(&self) -> BTreeSet<u32> {
        self.shards.lock().unwrap().clone()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_worker_gets_half_of_more_shards_than_a_watch_reports_at_once() {
    const HALF: usize = WATCH_LEASES_MAX / 2 + 20;
    let (mut cluster, agent) = start_over_tcp(|builder| builder).await;
    let count = 2 * HALF as u32;
    let first = agent.shards("orders", count).address("first:80").grace_period(LONG).join().await.unwrap();
    let mut taken = Vec::new();
    for _ in 0..count {
        taken.push(with_timeout("a shard", first.next()).await.unwrap().unwrap());
    }

    let client = Client::builder("client").agents(&cluster.addresses).connect().await.unwrap();
    let second = Worker::join(client.shards("orders", count).grace_period(LONG)).await;
    let address = |shard| second.handle.owner(shard).and_then(|owner| owner.address);
    assert!((0..count).all(|shard| address(shard).as_deref() == Some("first:80")));
    assert!(second.shards().is_empty());
    let first = Worker::run(first, taken);
    wait_until("half of the shards", || second.shards().len() == HALF).await;
    assert!(first.shards().len() == HALF && first.shards().is_disjoint(&second.shards()));
    for key in ["a", "b", "c", "d"] {
        let owner = if first.shards().contains(&second.handle.shard_of(key)) { &first } else { &second };
        assert_eq!(second.handle.owner_of(key).unwrap().id, owner.handle.id());
    }

    with_timeout("the leave", second.handle.leave()).await;
    assert!(second.shards().is_empty());
    wait_until("all shards again", || first.shards().len() == 2 * HALF).await;
    client.close().await;
    cluster.stop_all().await;
    assert!(matches!(first.handle.next().await, Err(ShardError::Stopped { .. })));
}

#[tokio::test]
async fn invalid_options_are_errors() {
    simulate_time();
    let (mut cluster, agent) = start_in_process(|builder| builder).await;
    let valid = || agent.shards("orders", 4);
    for (request, message) in [
        (agent.shards("", 4), "is empty"),
        (agent.shards("orders", 0), "from 1 to 16384"),
        (valid().ttl(Duration::ZERO), "ttl"),
        (valid().grace_period(Duration::MAX), "grace period"),
        (valid().address("a\nb"), "control characters"),
        (valid().address(&"a".repeat(260)), "at most 259 bytes"),
    ] {
        let error = request.join().await.unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
    assert!(agent.leases("", None, 10).await.unwrap().0.is_empty());
    cluster.stop_all().await;
}

#[tokio::test]
async fn worker_beyond_a_quota_fails_and_leaves_nothing_behind() {
    simulate_time();
    let mut quotas = Quotas::default();
    quotas.leases_per_agent = 3;
    let (mut cluster, agent) = start_in_process(|builder| builder.quotas(quotas)).await;
    let work = async || -> Result<(), ShardError> {
        let worker = agent.shards("orders", 8).grace_period(Duration::ZERO).join().await?;
        let mut shards = Vec::new();
        while let Ok(shard) = worker.next().await {
            shards.push(shard);
        }
        worker.leave().await;
        worker.next().await.map(drop)
    };
    let error = with_timeout("the refusal", work()).await.unwrap_err();
    assert!(matches!(&error, ShardError::Refused { detail, .. } if detail.contains("quota")), "{error}");
    ask_until("the end of its leases", async || agent.leases("", None, 10).await.unwrap().0.is_empty()).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn worker_at_its_quota_joins_again_after_it_has_lost_its_presence() {
    simulate_time();
    let mut quotas = Quotas::default();
    quotas.leases_per_agent = 2;
    let (mut cluster, agent) = start_in_process(|builder| builder.quotas(quotas)).await;
    let clock = Arc::new(leasehold::time::ManualClock::default());
    let client = Client::builder("worker").agents(cluster.addresses.clone()).clock(clock.clone());
    let client = client.network(cluster.network()).connect().await.unwrap();
    let worker = client.shards("orders", 1).join().await.unwrap();
    let _shard = worker.next().await.unwrap().unwrap();
    let presence = async || agent.holder("orders/shards/workers").await.unwrap().map(|holder| holder.token);
    let first = presence().await;
    // Its leases are lost, but the cluster keeps them.
    clock.advance(LONG);
    ask_until("a new presence", async || presence().await > first).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn worker_at_its_quota_answers_a_new_worker_and_keeps_its_share() {
    simulate_time();
    let mut quotas = Quotas::default();
    quotas.leases_per_agent = 3;
    let (mut cluster, agent) = start_in_process(|builder| builder.quotas(quotas)).await;
    let first = agent.shards("orders", 2).join().await.unwrap();
    let shards = [first.next().await.unwrap().unwrap(), first.next().await.unwrap().unwrap()];
    let client = Client::builder("client")
        .agents(&cluster.addresses)
        .network(cluster.network())
        .connect()
        .await
        .unwrap();
    let second = client.shards("orders", 2).join().await.unwrap();
    wait_until("a recall", || shards.iter().any(|shard| shard.is_recalled())).await;
    shards.iter().find(|shard| shard.is_recalled()).unwrap().release().await.unwrap();
    let moved = with_timeout("a shard", second.next()).await.unwrap().unwrap();
    assert!(shards.iter().all(|shard| shard.is_recalled() == (shard.index() == moved.index())));
    client.close().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn shard_whose_task_keeps_panicking_is_reported_also_by_a_single_worker() {
    simulate_time();
    let (mut cluster, agent) = start_in_process(|builder| builder).await;
    let worker = agent.shards("orders", 1).join().await.unwrap();
    for _ in 0..3 {
        let shard = with_timeout("the shard", worker.next()).await.unwrap().unwrap();
        tokio::spawn(async move { panic!("no database for {shard:?}") }).await.unwrap_err();
    }
    wait_until("the report", || {
        let presence = agent.holder_local("orders/shards/workers").unwrap().unwrap();
        String::from_utf8_lossy(&presence.metadata).contains(r#""failed":"0""#)
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn request_of_a_workers_program_passes_a_subtree_that_waits_for_the_worker() {
    simulate_time();
    let (mut cluster, agent) = start_in_process(|builder| builder).await;
    let _worker = agent.shards("orders", 1).program("job").join().await.unwrap();
    let subtree = tokio::spawn(agent.lease_subtree("orders").acquire());
    ask_until("the waiter", async || agent.inspect("orders").await.unwrap().waiter_count > 0).await;
    let _ = agent.lease("orders/row/7").program("job").try_acquire().await.unwrap();
    subtree.abort();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_needs_the_permission_for_all_names_of_its_group() {
    let acquire = ["orders/shards/*", "mail/shards/workers"].map(|names| names.parse().unwrap()).to_vec();
    let leases = LeasePermissions { acquire, ..LeasePermissions::default() };
    let permissions = Permissions::default().certificate(Role::Client, "worker".parse().unwrap(), leases);
    let secret = Secret::generate();
    let (mut cluster, _) =
        start_over_tcp(|builder| builder.secret(secret.clone()).permissions(permissions.clone())).await;
    let ticket = secret.ticket("worker", Role::Client, &cluster.addresses, LONG).unwrap();
    let client = Client::from_ticket(ticket).connect_within(LONG).connect().await.unwrap();

    // It may not be present in the first group, and may not watch the second one.
    for group in ["jobs", "mail"] {
        let error = with_timeout("the refusal", client.shards(group, 2).join()).await.unwrap_err();
        assert!(
            matches!(&error, ShardError::Refused { detail, .. } if detail.contains("may not")),
            "{error}"
        );
    }
    let worker = Worker::join(client.shards("orders", 2)).await;
    wait_until("both shards", || worker.shards().len() == 2).await;
    client.close().await;
    cluster.stop_all().await;
}

#[test]
fn the_partitioned_table_example_works() {
    partitioned_table::main().unwrap();
}
