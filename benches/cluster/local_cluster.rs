//! A cluster in this process, over loopback TCP and on one runtime, and the measurements that run beside an agent.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

pub(crate) use harness::load::Latency as ClientLatency;
use harness::load::{self, Locks};
use leasehold::{
    Agent, Lease,
    limits::leases::LEASES_MAX,
    members::MemberRole,
    settings::{Quotas, Timing},
};
use tokio::task::JoinSet;

use crate::report::Samples;

/// Loopback addresses that are not in use.
pub(crate) fn free_addresses(count: usize) -> Vec<String> {
    harness::free_addresses(count).expect("loopback ports").iter().map(ToString::to_string).collect()
}

/// The builder of one agent. Without a folder, it keeps its state in memory.
pub(crate) fn agent_builder(
    at: usize,
    addresses: &[String],
    folder: Option<&Path>,
    timing: Timing,
) -> leasehold::AgentBuilder {
    let mut quotas = Quotas::default();
    quotas.leases_per_agent = LEASES_MAX;
    let builder = Agent::builder(format!("agent-{at}"))
        .danger_plaintext()
        .listen(&addresses[at])
        .timing(timing)
        .quotas(quotas)
        .discover(addresses)
        .expect(addresses.len())
        .voters_max(5)
        .start_within(Duration::from_secs(60));
    match folder {
        Some(folder) => builder.data_dir(folder.join(format!("agent-{at}"))).danger_holders_gone(),
        None => builder,
    }
}

pub(crate) struct LocalCluster {
    pub(crate) agents: Vec<Agent>,
    pub(crate) addresses: Vec<String>,
    folder: Option<PathBuf>,
}

impl LocalCluster {
    /// Starts this number of agents. Without a folder, they keep their state in memory.
    pub(crate) async fn start(count: usize, folder: Option<&Path>) -> Self {
        let addresses = free_addresses(count);
        let starts = (0..count).map(|at| agent_builder(at, &addresses, folder, Timing::default()).start());
        let agents = futures_util::future::try_join_all(starts).await.expect("agents on loopback");
        Self { agents, addresses, folder: folder.map(Path::to_owned) }
    }

    /// Adds learners. They keep their state in memory, because on one disk they would delay each other's syncs.
    pub(crate) async fn add_learners(&mut self, count: usize) {
        let starts = free_addresses(count).into_iter().enumerate().map(|(at, address)| {
            let learner = Agent::builder(format!("learner-{at}")).listen(address).join(&self.addresses);
            learner.danger_plaintext().learner_only(true).start_within(Duration::from_secs(60)).start()
        });
        let learners = futures_util::future::try_join_all(starts).await.expect("learners on loopback");
        self.agents.extend(learners);
    }

    /// Starts a stopped founder again with its data directory.
    pub(crate) async fn restart(&self, at: usize) -> Agent {
        let builder = agent_builder(at, &self.addresses, self.folder.as_deref(), Timing::default());
        builder.start().await.expect("an agent with its data directory")
    }

    /// Waits until all agents agree on a leader, and returns it.
    pub(crate) async fn leader(&self) -> Agent {
        loop {
            let statuses: Vec<_> = self.agents.iter().map(Agent::status).collect();
            let leader = statuses.iter().position(|s| s.role == MemberRole::Leader);
            let all_agree = statuses.iter().all(|s| s.leader.is_some() && s.leader == statuses[0].leader);
            if let Some(at) = leader.filter(|_| all_agree) {
                return self.agents[at].clone();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn follower(&self) -> Agent {
        let leader = self.leader().await.status().node;
        self.agents.iter().find(|agent| agent.status().node != leader).cloned().expect("two followers")
    }

    pub(crate) async fn stop(self) {
        futures_util::future::join_all(self.agents.iter().map(Agent::shutdown)).await;
    }
}

/// An agent, for the load of the harness.
struct AgentLocks(Agent);

impl Locks for AgentLocks {
    type Lock = Lease;

    async fn acquire(&self, name: &str) -> harness::Result<Lease> {
        Ok(self.0.acquire(name).await?)
    }

    async fn release(&self, lease: Lease) -> harness::Result<()> {
        lease.release().await?;
        Ok(())
    }
}

/// Acquires and releases a lease again and again for this time, with one task.
pub(crate) async fn measure_latency(agent: &Agent, duration: Duration) -> ClientLatency {
    let end = Instant::now() + duration;
    measure_latency_while(agent, || Instant::now() < end).await
}

/// Like [`measure_latency`], but as long as the condition is true.
pub(crate) async fn measure_latency_while(agent: &Agent, condition: impl Fn() -> bool) -> ClientLatency {
    load::latency_while(&AgentLocks(agent.clone()), condition).await.expect("free names")
}

/// [`load::calls_per_second`], after a warm-up.
async fn calls_per_second<F, Fut>(tasks: usize, duration: Duration, call: F) -> f64
where
    F: Fn(usize, usize) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = harness::Result<bool>> + Send,
{
    load::calls_per_second(tasks, duration / 5, call.clone()).await.expect("a task of the benchmark");
    load::calls_per_second(tasks, duration, call).await.expect("a task of the benchmark")
}

/// The start of the names that [`pair`] acquires.
pub(crate) const PAIRS_PREFIX: &str = "bench/pairs/";

/// Acquires a name that this process has never used, and releases it.
async fn pair(agent: &Agent) {
    acquire_new_name(agent).await.release().await.expect("a release");
}

async fn acquire_new_name(agent: &Agent) -> Lease {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let name = format!("{PAIRS_PREFIX}{}/{}", agent.name(), NEXT.fetch_add(1, Ordering::Relaxed));
    agent.acquire(&name).await.expect("a free name")
}

/// Acquires and releases leases with this number of tasks. `pairs` is rounded down to a multiple of `tasks`, and
/// returned.
pub(crate) async fn run_pairs(agent: &Agent, tasks: usize, pairs: usize) -> usize {
    let running: Vec<_> = (0..tasks)
        .map(|_| {
            let agent = agent.clone();
            tokio::spawn(async move {
                for _ in 0..pairs / tasks {
                    pair(&agent).await;
                }
            })
        })
        .collect();
    for task in running {
        task.await.expect("a task of the benchmark");
    }
    pairs / tasks * tasks
}

const TTL: Duration = Duration::from_secs(60);

/// Acquires `count` leases, and adds `count` waiters for one of them. All end when the returned values are dropped.
pub(crate) async fn add_leases_and_waiters(agent: &Agent, count: usize) -> (Vec<Lease>, JoinSet<()>) {
    const CONCURRENT: usize = 512;
    let mut leases = Vec::with_capacity(count);
    for from in (0..count).step_by(CONCURRENT) {
        let acquires = (from..count.min(from + CONCURRENT)).map(|at| {
            let agent = agent.clone();
            async move { agent.lease(&format!("bench/leases/{at}")).ttl(TTL).acquire().await }
        });
        leases.extend(futures_util::future::try_join_all(acquires).await.expect("free names"));
    }
    let waiters = add_waiters(agent, "bench/leases/0", count);
    wait_for_queue(agent, "bench/leases/0", |waiters| waiters >= count).await;
    (leases, waiters)
}

/// Sends `count` concurrent requests for a lease that is held. Each releases it at once.
pub(crate) fn add_waiters(agent: &Agent, name: &'static str, count: usize) -> JoinSet<()> {
    let mut waiters = JoinSet::new();
    for _ in 0..count {
        let agent = agent.clone();
        waiters.spawn(async move {
            drop(agent.lease(name).ttl(TTL).acquire().await);
        });
    }
    waiters
}

/// Returns when the number of waiters for the name meets the condition.
pub(crate) async fn wait_for_queue(agent: &Agent, name: &str, condition: impl Fn(usize) -> bool) {
    while !agent.inspect(name).await.is_ok_and(|report| condition(report.waiter_count as usize)) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Acquires and releases per second.
pub(crate) async fn pairs_per_second(agent: &Agent, tasks: usize, duration: Duration) -> f64 {
    let agent = agent.clone();
    let call = move |_, _| {
        let agent = agent.clone();
        async move {
            pair(&agent).await;
            Ok(true)
        }
    };
    calls_per_second(tasks, duration, call).await
}

/// The same, but no task waits for its release.
pub(crate) async fn unconfirmed_pairs_per_second(agent: &Agent, tasks: usize, duration: Duration) -> f64 {
    let agent = agent.clone();
    let call = move |_, _| {
        let agent = agent.clone();
        async move {
            drop(acquire_new_name(&agent).await);
            Ok(true)
        }
    };
    calls_per_second(tasks, duration, call).await
}

/// Grants per second of one name. All tasks wait for it.
pub(crate) async fn handovers_per_second(agent: &Agent, tasks: usize, duration: Duration) -> f64 {
    load::handovers_per_second(Arc::new(AgentLocks(agent.clone())), tasks, duration).await.expect("grants")
}

/// Renewals per second, and the number of log entries that they added. Each task has its own lease.
pub(crate) async fn renewals_per_second(agent: &Agent, tasks: usize, duration: Duration) -> (f64, u64) {
    let mut leases = Vec::new();
    for task in 0..tasks {
        leases.push(agent.acquire(&format!("bench/renew/{task}")).await.expect("a free name"));
    }
    let leases = Arc::new(leases);
    let before = agent.status().applied;
    let shared = leases.clone();
    let call = move |task: usize, _| {
        let leases = shared.clone();
        async move {
            leases[task].renew().await?;
            Ok(true)
        }
    };
    let rate = calls_per_second(tasks, duration, call).await;
    let log_entries = agent.status().applied - before;
    for lease in Arc::into_inner(leases).expect("all tasks have ended") {
        lease.release().await.expect("a release");
    }
    (rate, log_entries)
}

/// The time of one `check()` in nanoseconds, in the slowest of this number of threads. Each thread has its own lease.
pub(crate) async fn check_ns(agent: &Agent, threads: usize) -> f64 {
    const CHECKS: u32 = 3_000_000;
    let mut running = Vec::new();
    for thread in 0..threads {
        let lease = agent.acquire(&format!("bench/check/{thread}")).await.expect("a free name");
        running.push(tokio::task::spawn_blocking(move || {
            let start = Instant::now();
            for _ in 0..CHECKS {
                std::hint::black_box(lease.check()).expect("a lease that is renewed");
            }
            start.elapsed().as_secs_f64() * 1e9 / f64::from(CHECKS)
        }));
    }
    let mut slowest: f64 = 0.0;
    for thread in running {
        slowest = slowest.max(thread.await.expect("a thread of the benchmark"));
    }
    slowest
}

/// The time from the end of a dead holder's ttl to the grant for a waiter at another agent.
pub(crate) async fn expiry_delays_ms(cluster: &LocalCluster, rounds: usize) -> Samples {
    const TTL: Duration = Duration::from_secs(2);
    let mut waiters = Vec::new();
    for round in 0..rounds {
        let holder = cluster.agents[round % 3].clone();
        let waiter = cluster.agents[(round + 1) % 3].clone();
        waiters.push(tokio::spawn(async move {
            let name = format!("bench/expiry/{round}");
            let lease = holder.lease(&name).ttl(TTL).without_renewal().acquire().await.expect("a free name");
            let granted_at = Instant::now();
            // A dead holder neither renews nor releases its lease.
            std::mem::forget(lease);
            let next = waiter.lease(&name).ttl(TTL).acquire().await.expect("a grant");
            let waited = granted_at.elapsed();
            next.release().await.expect("a release");
            waited.saturating_sub(TTL)
        }));
        // The leases must not expire at the same time.
        tokio::time::sleep(Duration::from_millis(97)).await;
    }
    let mut samples = Samples::default();
    for waiter in waiters {
        samples.add_ms(waiter.await.expect("a task of the benchmark"));
    }
    samples
}
