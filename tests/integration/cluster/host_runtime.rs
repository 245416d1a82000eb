//! Programs whose runtime is busy, hangs or is dropped.

use std::{
    net::TcpListener,
    sync::{Arc, Barrier},
    thread,
    time::Duration,
};

use futures_util::future::{join_all, select, try_join_all};
use leasehold::{
    AgentBuilder, Lease,
    errors::LossReason,
    local::Local,
    write_leases::{Access, RaftLease, WriteLease},
};
use tokio::runtime::{Builder, Runtime};

use super::fixture::{Cluster, wait_until, with_timeout};

const THREADS: usize = 2;
const HUNG_AFTER: Duration = Duration::from_millis(500);
/// Tests wait for this time, and a stall of the machine for two thirds of it would end a lease.
const TTL: Duration = Duration::from_secs(4);
const LONG: Duration = Duration::from_secs(3_600);

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(THREADS).enable_all().build().unwrap()
}

/// Blocks all threads of a runtime until it is dropped.
struct Blocked(Arc<Barrier>);

impl Blocked {
    fn new(runtime: &Runtime) -> Self {
        let barrier = Arc::new(Barrier::new(THREADS + 1));
        for barrier in [(); THREADS].map(|()| barrier.clone()) {
            runtime.spawn(async move { [barrier.wait(), barrier.wait()] });
        }
        barrier.wait();
        Self(barrier)
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        self.0.wait();
    }
}

fn start(host: &Runtime, size: usize, configure: impl Fn(AgentBuilder) -> AgentBuilder) -> Cluster {
    host.block_on(Cluster::new_durable(size).with_ttl(TTL).start_with(|_, builder| configure(builder)))
}

/// Waits without the lease's own runtime.
fn loss(lease: &Lease) -> LossReason {
    runtime().block_on(with_timeout("the loss", lease.lost())).reason
}

#[test]
fn blocked_runtime_stops_neither_renewals_nor_votes() {
    let (host, elsewhere) = (runtime(), runtime());
    let cluster = start(&host, 3, |agent| agent);
    let own = host.block_on(cluster.client("own").connect()).unwrap();
    let access = Access::read_write(WriteLease::Raft(RaftLease::new(&cluster.agents[0], "guard").unwrap()))
        .danger_unfenced();
    let guard = host.block_on(access.write()).unwrap();
    let handles = cluster.agents.iter().map(|agent| &**agent).chain([&*own]);
    let mut leases =
        host.block_on(try_join_all(handles.map(|handle| handle.acquire(handle.name().as_str())))).unwrap();

    let _blocked = Blocked::new(&host);
    let other = elsewhere.block_on(cluster.client("other").connect()).unwrap();
    leases.push(elsewhere.block_on(other.acquire("other")).unwrap());
    thread::sleep(TTL * 5 / 4);
    leases.iter().for_each(|lease| lease.check().unwrap());
    guard.check().unwrap();
}

#[test]
fn agents_and_clients_that_share_a_blocked_runtime_lose_their_leases() {
    let (host, elsewhere) = (runtime(), runtime());
    let (embedded, remote) =
        (start(&host, 1, |agent| agent.share_runtime(true)), start(&elsewhere, 1, |it| it));
    let own = host.block_on(remote.client("own").share_runtime(true).connect()).unwrap();
    let leases = host.block_on(try_join_all([embedded.agents[0].acquire("a"), own.acquire("a")])).unwrap();
    let _blocked = Blocked::new(&host);
    for lease in &leases {
        assert_eq!(loss(lease), LossReason::RenewalTimeout { ttl: TTL });
    }
}

#[test]
fn acquires_that_are_dropped_together_give_the_runtime_one_task() {
    let host = runtime();
    let cluster = start(&host, 1, |agent| agent.share_runtime(true));
    let agent = &cluster.agents[0];
    let _held = host.block_on(agent.acquire("a")).unwrap();
    let mut waiters = Box::pin(join_all((0..100).map(|_| agent.acquire("a"))));
    let all_wait = Box::pin(wait_until("all to wait", || agent.status().waiters == 100));
    host.block_on(select(&mut waiters, all_wait));

    let blocked = Blocked::new(&host);
    let tasks = host.metrics().num_alive_tasks();
    drop(waiters);
    assert_eq!(host.metrics().num_alive_tasks(), tasks + 1);

    drop(blocked);
    host.block_on(wait_until("all to leave", || agent.status().waiters == 0));
}

#[test]
fn hung_program_gives_its_leases_up_and_goes_on_voting() {
    let (host, elsewhere) = (runtime(), runtime());
    let cluster = start(&host, 3, |agent| agent.hung_after(HUNG_AFTER));
    let own = host.block_on(cluster.client("own").hung_after(HUNG_AFTER).connect()).unwrap();
    let other = elsewhere.block_on(cluster.client("other").connect()).unwrap();
    let agent = &cluster.agents[0];
    let leases = host.block_on(try_join_all([agent.acquire("agent"), own.acquire("client")])).unwrap();
    let long = host.block_on(agent.lease("long").ttl(LONG).acquire()).unwrap();

    let blocked = Blocked::new(&host);
    for lease in &leases {
        let next =
            elsewhere.block_on(with_timeout("the grant", other.acquire(lease.name().as_str()))).unwrap();
        assert_eq!(lease.check().unwrap_err().reason, LossReason::RuntimeHung);
        assert!(next.token() > lease.token());
    }
    // No lease ends before its deadline.
    long.check().unwrap();
    assert!(elsewhere.block_on(other.is_current("long", long.token())).unwrap());

    drop(blocked);
    let again = host.block_on(try_join_all([agent.acquire("agent"), own.acquire("client")])).unwrap();
    thread::sleep(TTL);
    again.iter().for_each(|lease| lease.check().unwrap());
}

#[test]
fn runtime_that_is_only_busy_is_not_hung() {
    let host = runtime();
    let cluster = start(&host, 1, |agent| agent.hung_after(HUNG_AFTER));
    let lease = host.block_on(cluster.agents[0].acquire("a")).unwrap();
    // One round of these tasks takes longer than the ttl.
    for _ in 0..500 {
        host.spawn(async {
            loop {
                thread::sleep(Duration::from_millis(20));
                tokio::task::yield_now().await;
            }
        });
    }
    thread::sleep(TTL * 5 / 4);
    lease.check().unwrap();
}

#[test]
fn hung_worker_stays_out_of_its_group_until_it_runs_again() {
    let (host, elsewhere) = (runtime(), runtime());
    let cluster = start(&elsewhere, 1, |agent| agent);
    let own = host.block_on(cluster.client("own").hung_after(HUNG_AFTER).connect()).unwrap();
    let hung = host.block_on(own.shards("orders", 1).join()).unwrap();
    let shard = host.block_on(hung.next()).unwrap().unwrap();
    let spare = elsewhere.block_on(cluster.agents[0].shards("orders", 1).join()).unwrap();

    let blocked = Blocked::new(&host);
    let moved = elsewhere.block_on(with_timeout("the shard", spare.next())).unwrap().unwrap();
    assert_eq!(shard.lease().check().unwrap_err().reason, LossReason::RuntimeHung);
    elsewhere.block_on(wait_until("the end of its presence", || spare.workers().len() == 1));
    let applied = cluster.agents[0].status().applied;
    thread::sleep(TTL);
    assert_eq!((cluster.agents[0].status().applied, moved.is_recalled()), (applied, false));

    drop(blocked);
    elsewhere.block_on(wait_until("its return", || spare.workers().len() == 2));
}

#[cfg(unix)]
#[test]
fn local_cluster_has_the_same_settings() {
    let (host, dir) = (runtime(), tempfile::tempdir().unwrap());
    let acquire = |name: &str, local: Local| {
        let client = host.block_on(local.directory(dir.path().join(name)).connect(name)).unwrap();
        (host.block_on(client.lease(name).ttl(TTL).acquire()).unwrap(), client)
    };
    let kept = acquire("kept", Local::new());
    let shared = acquire("shared", Local::new().share_runtime(true));
    let hung = acquire("hung", Local::new().hung_after(HUNG_AFTER));
    let _blocked = Blocked::new(&host);
    assert_eq!(
        [loss(&shared.0), loss(&hung.0)],
        [LossReason::RenewalTimeout { ttl: TTL }, LossReason::RuntimeHung]
    );
    kept.0.check().unwrap();
}

#[test]
fn dropped_runtime_ends_its_agent_and_frees_the_port() {
    let host = runtime();
    let cluster = start(&host, 1, |agent| agent);
    let lease = host.block_on(cluster.agents[0].acquire("a")).unwrap();
    drop(host);
    TcpListener::bind(&cluster.addresses[0]).unwrap();
    assert_eq!(loss(&lease), LossReason::RenewalTimeout { ttl: TTL });
}
