//! The commands that an agent's process executes for the benchmark.

use std::{
    cell::Cell,
    fmt::Display,
    time::{Duration, Instant, SystemTime},
};

use leasehold::{Agent, Lease, events::ChangeKind, limits::events::WATCH_BACKLOG_MAX, members::MemberRole};
use serde_json::json;
use tokio::task::JoinSet;

use crate::{local_cluster, process_cluster::Usage};

/// The name for which the waiters queue.
const QUEUE: &str = "bench/queue";

/// The name of one of the leases that the command `hold` acquires.
pub(crate) fn held_name(agent: impl Display, number: usize) -> String {
    format!("bench/{agent}/{number:07}")
}

/// What another task has seen while a queue was filled.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Queueing {
    pub(crate) seconds: f64,
    pub(crate) longest_acquire_ms: f64,
}

/// Acquires and releases beside watchers.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Watched {
    pub(crate) pairs: usize,
    /// Until the watchers have got all their changes.
    pub(crate) seconds: f64,
    /// The number of watchers that have missed changes.
    pub(crate) lagged: usize,
}

/// An election, as one agent has seen it.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Election {
    /// More than one after a split vote.
    pub(crate) terms: u64,
    pub(crate) ended: SystemTime,
}

/// An agent, and what earlier commands have left for later ones.
pub(crate) struct AgentCommands {
    agent: Agent,
    leases: Vec<Lease>,
    /// Waiters, or watchers.
    tasks: JoinSet<()>,
}

impl AgentCommands {
    pub(crate) fn new(agent: Agent) -> Self {
        Self { agent, leases: Vec::new(), tasks: JoinSet::new() }
    }

    /// Executes a command, and returns the response.
    pub(crate) async fn execute(&mut self, command: &str) -> String {
        let agent = &self.agent;
        let words: Vec<&str> = command.split(' ').collect();
        let number = |word: &str| word.parse::<usize>().expect("a number");
        let millis = |word: &str| Duration::from_millis(number(word) as u64);
        match words.as_slice() {
            ["latency", ms] => {
                // In a task, as most programs would. The main thread would wake another one for each request.
                let (agent, duration) = (agent.clone(), millis(ms));
                let task =
                    tokio::spawn(async move { local_cluster::measure_latency(&agent, duration).await });
                json!(task.await.expect("a task of the benchmark")).to_string()
            }
            ["pairs", tasks, ms] => {
                local_cluster::pairs_per_second(agent, number(tasks), millis(ms)).await.to_string()
            }
            ["unconfirmed-pairs", tasks, ms] => {
                local_cluster::unconfirmed_pairs_per_second(agent, number(tasks), millis(ms))
                    .await
                    .to_string()
            }
            ["run-pairs", tasks, pairs] => {
                local_cluster::run_pairs(agent, number(tasks), number(pairs)).await.to_string()
            }
            ["handovers", tasks, ms] => {
                local_cluster::handovers_per_second(agent, number(tasks), millis(ms)).await.to_string()
            }
            ["renewals", tasks, ms] => {
                json!(local_cluster::renewals_per_second(agent, number(tasks), millis(ms)).await).to_string()
            }
            ["check", threads] => local_cluster::check_ns(agent, number(threads)).await.to_string(),
            ["memory-budget", bytes] => {
                json!(agent.set_memory_budget(number(bytes) as u64).await.is_ok()).to_string()
            }
            ["is-leader"] => (agent.status().role == MemberRole::Leader).to_string(),
            ["is-voter"] => (agent.status().role != MemberRole::Learner).to_string(),
            ["term"] => agent.status().term.to_string(),
            ["await-next-leader"] => json!(await_next_leader(agent).await).to_string(),
            ["usage"] => json!(Usage::of_this_process()).to_string(),
            ["acquire-and-release", name] => {
                let lease = agent.acquire(name).await.expect("a lease");
                tokio::spawn(lease.release());
                "done".to_owned()
            }
            ["hold", count, ttl_ms] => {
                self.hold(number(count), millis(ttl_ms)).await;
                "done".to_owned()
            }
            ["count-valid"] => self.leases.iter().filter(|lease| lease.check().is_ok()).count().to_string(),
            ["release-all"] => {
                let releases = self.leases.drain(..).map(Lease::release);
                futures_util::future::try_join_all(releases).await.expect("releases");
                json!(()).to_string()
            }
            ["hold-queue"] => {
                self.leases.push(agent.acquire(QUEUE).await.expect("a free name"));
                json!(()).to_string()
            }
            ["wait", count] => {
                self.tasks = local_cluster::add_waiters(agent, QUEUE, number(count));
                json!(()).to_string()
            }
            ["observe-queueing", count] => json!(observe_queueing(agent, number(count)).await).to_string(),
            ["handover-ms", count] => self.handover_ms(number(count)).await.to_string(),
            ["stop-waiting"] => {
                let start = Instant::now();
                self.tasks.shutdown().await;
                local_cluster::wait_for_queue(agent, QUEUE, |waiters| waiters == 0).await;
                start.elapsed().as_secs_f64().to_string()
            }
            ["watched-pairs", kind, count] => {
                json!(self.watched_pairs(*kind == "all", number(count)).await).to_string()
            }
            other => panic!("unknown command {other:?}"),
        }
    }

    /// The mean time from one waiter's grant to that of the next.
    async fn handover_ms(&mut self, count: usize) -> f64 {
        while self.tasks.try_join_next().is_some() {}
        self.tasks.join_next().await;
        let start = Instant::now();
        for _ in 0..count {
            self.tasks.join_next().await.expect("enough waiters").expect("a task of the benchmark");
        }
        start.elapsed().as_secs_f64() * 1e3 / count as f64
    }

    /// Runs pairs beside watchers that get all of their changes, or none.
    async fn watched_pairs(&mut self, get_all: bool, watchers: usize) -> Watched {
        const TASKS: usize = 64;
        // An agent remembers all their changes, so even a slow watcher misses none.
        const PAIRS: usize = WATCH_BACKLOG_MAX / 4;
        let mut readers = JoinSet::new();
        for at in 0..watchers {
            if get_all {
                let mut watch = self.agent.watch_prefix(local_cluster::PAIRS_PREFIX).await.expect("a watch");
                readers.spawn(async move {
                    for _ in 0..2 * PAIRS {
                        let change = watch.next().await.expect("the agent runs");
                        if matches!(change.kind, ChangeKind::CurrentLeases { .. }) {
                            return false;
                        }
                    }
                    true
                });
            } else {
                let mut watch = self.agent.watch(&format!("bench/other/{at}")).await.expect("a watch");
                self.tasks.spawn(async move { while watch.next().await.is_some() {} });
            }
        }
        let start = Instant::now();
        let pairs = local_cluster::run_pairs(&self.agent, TASKS, PAIRS).await;
        assert_eq!(pairs, PAIRS, "the watchers wait for this number");
        let lagged = readers.join_all().await.into_iter().filter(|has_all| !has_all).count();
        Watched { pairs, seconds: start.elapsed().as_secs_f64(), lagged }
    }

    /// Acquires more leases, and keeps them.
    async fn hold(&mut self, count: usize, ttl: Duration) {
        const CONCURRENT: usize = 256;
        let (agent, first) = (&self.agent, self.leases.len());
        self.leases.reserve(count);
        let mut names = (first..first + count).map(|n| held_name(agent.name(), n));
        loop {
            let next: Vec<String> = names.by_ref().take(CONCURRENT).collect();
            if next.is_empty() {
                return;
            }
            let acquires = next.iter().map(|name| agent.lease(name).ttl(ttl).acquire());
            self.leases.extend(futures_util::future::try_join_all(acquires).await.expect("free names"));
        }
    }
}

/// Waits until the agent knows the leader of a later term.
async fn await_next_leader(agent: &Agent) -> Election {
    let first_term = agent.status().term;
    loop {
        let status = agent.status();
        if status.term > first_term && status.leader.is_some() {
            return Election { terms: status.term - first_term, ended: SystemTime::now() };
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Acquires another name again and again, until the queue has this number of waiters.
async fn observe_queueing(agent: &Agent, count: usize) -> Queueing {
    let (start, is_full) = (Instant::now(), Cell::new(false));
    let other = async {
        let mut longest = Duration::ZERO;
        while !is_full.get() {
            let start = Instant::now();
            let lease = agent.acquire("bench/latency").await.expect("a free name");
            longest = longest.max(start.elapsed());
            lease.release().await.expect("a release");
        }
        longest.as_secs_f64() * 1e3
    };
    let (longest_acquire_ms, seconds) = tokio::join!(other, async {
        local_cluster::wait_for_queue(agent, QUEUE, |waiters| waiters >= count).await;
        is_full.set(true);
        start.elapsed().as_secs_f64()
    });
    Queueing { seconds, longest_acquire_ms }
}
