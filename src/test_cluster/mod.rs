//! A cluster for the tests of your program: it starts at once, and you can break it.
//!
//! [The guide](crate::guide::testing_your_program) has examples.

// # Why it needs no wait
//
// The agents have new data directories, which live as long as the cluster. So no earlier cluster has granted a lease, and no
// kill or restart forms a second one.

mod error;
mod faults;
mod faulty_journal;
mod open_files;
mod resources;

use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::{join_all, try_join_all};

pub use self::error::TestClusterError;
use self::{
    faults::{Faults, Process, agent_name},
    faulty_journal::FaultyJournal,
    resources::Resources,
};
use crate::{
    agent::Agent,
    client::Client,
    config::ConfigFault,
    environment::fleet_ttl_max,
    error::{ConnectError, StartError},
    lease::Watchdogs,
    rpc::MemberRole,
    runtime::{self, BoxFuture, lock},
    types::{Diagnostic, limits::FOUNDERS_MAX},
};

/// How long a start or an election may take. Only a machine that is very busy needs more than a second or two.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two searches for the leader.
const LEADER_PAUSE: Duration = Duration::from_millis(10);

/// Agents in this process, on free ports of the loopback interface. The other processes of this user connect to their
/// [`addresses`](Self::addresses) without credentials, and need no home directory. With the feature `tls`, no other user can connect.
///
/// The agents are named `agent-0`, `agent-1` and so on. All of them vote. They have the default [`Timing`](crate::settings::Timing) of
/// elections and leases. As a fleet does, they refuse a ttl above 10 s, or above `LEASEHOLD_TTL_MAX`. Their data is in a temporary directory. So the leases of clients survive
/// a restart of all agents, and every guarantee holds as in production.
///
/// A fault of a link or a disk stays until you heal it, also after a restart of the agent.
///
/// The agents need open files. So a start raises the soft limit of this process to 1,024, if it is lower. For more
/// agents than that allows, raise `ulimit -n`.
///
/// Dropping the cluster kills the agents and deletes the directory. [`shutdown`](Self::shutdown) also waits for their end.
/// Both disarm the [watchdogs](crate::leases::LeaseRequest::watchdog) of its agents and of its [clients](Self::client), so a lease that a failed
/// test has left behind doesn't kill the other tests. [`kill`](Self::kill) and [`restart`](Self::restart) disarm nothing.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// use leasehold::test_cluster::TestCluster;
///
/// let cluster = TestCluster::start(3).await?;
/// let client = cluster.client("worker").await?;
/// let lease = client.acquire("orders.db").await?;
/// cluster.kill(cluster.leader().await?).await?;
/// cluster.leader().await?;
/// assert!(lease.check().is_ok());
/// # client.close().await; cluster.shutdown().await; Ok(()) }
/// ```
#[must_use = "dropping the cluster kills its agents"]
pub struct TestCluster {
    /// The latest start of each agent. It may have been killed.
    agents: Mutex<Vec<Started>>,
    /// Locked during a restart or a shutdown. True from the shutdown on.
    is_shut_down: tokio::sync::Mutex<bool>,
    faults: Arc<Faults>,
    resources: Resources,
    shares_runtime: bool,
    ttl_max: Duration,
    watchdogs: Arc<Watchdogs>,
}

// Otherwise it would depend on tokio's feature `parking_lot`.
impl std::panic::UnwindSafe for TestCluster {}

/// One start of an agent.
#[derive(Clone)]
struct Started {
    agent: Agent,
    process: Arc<Process>,
}

impl Started {
    /// From here on, the agent sends and answers nothing.
    fn kill(&self) {
        self.process.kill();
        self.agent.abandon();
    }
}

impl TestCluster {
    /// Starts a cluster of 1 to 9 agents, and returns when each of them can acquire leases.
    ///
    /// # Errors
    /// [`TestClusterError`] if the size is wrong, or if there are no ports, too few open files or no temporary directory.
    pub async fn start(size: usize) -> Result<Self, TestClusterError> {
        Self::start_boxed(size, false, None).await
    }

    /// The same as [`start`](Self::start), for a program whose fleet has this [`ttl_max`](crate::AgentBuilder::ttl_max).
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub async fn start_with_ttl_max(size: usize, ttl_max: Duration) -> Result<Self, TestClusterError> {
        Self::start_boxed(size, false, Some(ttl_max)).await
    }

    /// The same as [`start`](Self::start), with agents and [clients](Self::client) that
    /// [share your runtime](crate::AgentBuilder::share_runtime).
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub async fn start_sharing_runtime(size: usize) -> Result<Self, TestClusterError> {
        Self::start_boxed(size, true, None).await
    }

    /// Public only for the Python package.
    #[doc(hidden)]
    pub fn start_boxed(
        size: usize,
        shares_runtime: bool,
        ttl_max: Option<Duration>,
    ) -> BoxFuture<'static, Result<Self, TestClusterError>> {
        Box::pin(async move {
            if !(1..=FOUNDERS_MAX).contains(&size) {
                return Err(TestClusterError::Size { size });
            }
            let ttl_max = ttl_max.map_or_else(fleet_ttl_max, Ok).map_err(StartError::Config)?;

            open_files::raise_limit();
            let resources = Resources::new(size).map_err(|error| {
                let cause = Diagnostic::of(error);
                let detail = match open_files::shortage() {
                    Some(shortage) => shortage.detail(cause),
                    None => cause,
                };
                TestClusterError::Setup { detail: detail.to_string() }
            })?;
            let cluster = Self {
                agents: Mutex::default(),
                is_shut_down: tokio::sync::Mutex::new(false),
                faults: Faults::new(resources.addresses().to_vec()),
                resources,
                shares_runtime,
                ttl_max,
                watchdogs: Watchdogs::new(),
            };
            let agents = try_join_all((0..size).map(|index| cluster.start_agent(index))).await?;
            lock(&cluster.agents).clone_from(&agents);
            try_join_all(agents.iter().map(wait_until_ready)).await?;
            if let Some(shortage) = open_files::shortage() {
                tracing::warn!("a test cluster may refuse clients or lose agents: {shortage}");
            }
            Ok(cluster)
        })
    }

    async fn start_agent(&self, index: usize) -> Result<Started, TestClusterError> {
        let addresses = self.resources.addresses();
        let process = Process::new(self.faults.clone(), index);
        let (with_network, with_disk) = (process.clone(), process.clone());
        let mut builder = Agent::builder(agent_name(index))
            .listen(&addresses[index])
            .founders(addresses)
            .voters_max(addresses.len())
            .data_dir(self.resources.data_dir(index))
            .danger_holders_gone()
            .ttl_max(self.ttl_max)
            .share_runtime(self.shares_runtime)
            .wrap_transport(Arc::new(move |transport| with_network.wrap(transport)))
            .wrap_journal(Arc::new(move |journal| FaultyJournal::wrap(with_disk.clone(), journal)));
        builder.allows_even_voters = true;
        let agent = builder.start_in_background().await.map_err(explain)?;
        agent.list_watchdogs_in(&self.watchdogs);
        Ok(Started { agent, process })
    }

    fn started(&self, index: usize) -> Result<Started, TestClusterError> {
        let agents = lock(&self.agents);
        agents.get(index).cloned().ok_or(TestClusterError::NoSuchAgent { index, size: agents.len() })
    }

    /// The agent with this index, from 0. A killed agent fails all calls, and stays so: after a
    /// [`restart`](Self::restart), ask for the new one.
    ///
    /// # Errors
    /// [`TestClusterError::NoSuchAgent`].
    pub fn agent(&self, index: usize) -> Result<Agent, TestClusterError> {
        Ok(self.started(index)?.agent)
    }

    /// The addresses of the agents, by their index. A restart doesn't change them.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.resources.addresses().to_vec()
    }

    /// Connects a client with this name to all agents.
    ///
    /// # Errors
    /// [`TestClusterError::Connect`] if the name is invalid, or no agent answers. [`TestClusterError::Setup`] if it can't
    /// connect while the process is short of files.
    pub async fn client(&self, name: impl Into<String>) -> Result<Client, TestClusterError> {
        let builder = Client::builder(name).agents(self.addresses()).share_runtime(self.shares_runtime);
        let client = builder.connect().await.map_err(explain)?;
        client.list_watchdogs_in(&self.watchdogs);
        Ok(client)
    }

    /// Whether one of its agents or clients has a lease whose watchdog is armed. Only for the Python package.
    #[doc(hidden)]
    #[must_use]
    pub fn has_armed_watchdog(&self) -> bool {
        self.watchdogs.has_armed()
    }

    /// Waits until an agent leads that reaches a majority, and returns its index. It is never an agent that was killed, or
    /// is cut off from the majority. Cancel-safe.
    ///
    /// # Errors
    /// [`TestClusterError::NoLeader`], at once if kills, partitions and cut links have left no majority.
    pub async fn leader(&self) -> Result<usize, TestClusterError> {
        let search = async {
            loop {
                let majority = self.majority();
                if majority.is_empty() {
                    let detail = "no majority of the agents runs and is connected; restart agents, or heal the network";
                    return Err(TestClusterError::NoLeader { detail: detail.to_owned() });
                }
                let statuses = majority.iter().map(|(index, agent)| (*index, agent.status()));
                let term = statuses.clone().map(|(_, status)| status.term).max();
                let mut leaders = statuses.filter(|(_, status)| status.role == MemberRole::Leader);
                match leaders.find(|(_, status)| status.has_quorum && Some(status.term) == term) {
                    Some((index, _)) => return Ok(index),
                    None => runtime::sleep(LEADER_PAUSE).await,
                }
            }
        };
        runtime::timeout(TIMEOUT, search).await.unwrap_or_else(|runtime::TimedOut| {
            let advice =
                open_files::shortage().unwrap_or_else(|| Diagnostic::of("see the log of the agents"));
            let detail = format!("none was elected within {TIMEOUT:?}; {advice}");
            Err(TestClusterError::NoLeader { detail })
        })
    }

    /// The agents that run and reach each other, if they are more than half of all.
    fn majority(&self) -> Vec<(usize, Agent)> {
        let agents = lock(&self.agents);
        let running = || agents.iter().enumerate().filter(|(_, started)| !started.process.is_killed());
        let reached_by = |from| running().filter(move |(to, _)| self.faults.are_connected(from, *to));
        running()
            .filter(|(index, _)| reached_by(*index).count() * 2 > agents.len())
            .map(|(index, started)| (index, started.agent.clone()))
            .collect()
    }

    /// Cuts these agents off from all others, until [`heal`](Self::heal). They still reach each other, and clients still
    /// reach them. Messages get no answer, as in a broken network. Earlier partitions stay for the other agents.
    ///
    /// # Errors
    /// [`TestClusterError::NoSuchAgent`]. Then nothing has changed.
    pub fn partition(&self, agents: &[usize]) -> Result<(), TestClusterError> {
        agents.iter().try_for_each(|index| self.started(*index).map(drop))?;
        self.faults.partition(agents);
        Ok(())
    }

    /// Cuts the clients with this name off from all agents, until [`heal`](Self::heal). They may be in other processes, and
    /// may connect later.
    pub fn partition_client(&self, name: &str) {
        self.faults.partition_client(name);
    }

    /// Cuts the link between two agents, until [`heal_link`](Self::heal_link). Both still reach all other agents.
    ///
    /// # Errors
    /// [`TestClusterError::NoSuchAgent`], or [`TestClusterError::NoSuchLink`] if both are the same.
    pub fn cut_link(&self, one: usize, other: usize) -> Result<(), TestClusterError> {
        self.cut_link_one_way(one, other)?;
        self.cut_link_one_way(other, one)
    }

    /// Holds back the messages from one agent to another, until [`heal_link`](Self::heal_link). Requests in the other
    /// direction arrive, but their answers don't.
    ///
    /// # Errors
    /// As [`cut_link`](Self::cut_link).
    pub fn cut_link_one_way(&self, from: usize, to: usize) -> Result<(), TestClusterError> {
        self.check_link(from, to)?;
        self.faults.cut_link(from, to);
        Ok(())
    }

    /// Delays each message between two agents, until [`heal_link`](Self::heal_link). A round trip takes twice this delay.
    /// It replaces an earlier delay. The delay applies to requests and answers, but not to the opening of a connection,
    /// and not to clients.
    ///
    /// # Errors
    /// As [`cut_link`](Self::cut_link).
    pub fn delay_link(&self, one: usize, other: usize, delay: Duration) -> Result<(), TestClusterError> {
        self.check_link(one, other)?;
        self.faults.delay_link(one, other, delay);
        self.faults.delay_link(other, one, delay);
        Ok(())
    }

    /// Ends the cuts and the delay of the link between two agents. The messages that have waited go on. A
    /// [`partition`](Self::partition) stays.
    ///
    /// # Errors
    /// As [`cut_link`](Self::cut_link).
    pub fn heal_link(&self, one: usize, other: usize) -> Result<(), TestClusterError> {
        self.check_link(one, other)?;
        self.faults.heal_link(one, other);
        self.faults.heal_link(other, one);
        Ok(())
    }

    fn check_link(&self, one: usize, other: usize) -> Result<(), TestClusterError> {
        self.started(one)?;
        self.started(other)?;
        if one == other { Err(TestClusterError::NoSuchLink { index: one }) } else { Ok(()) }
    }

    /// Makes each write to an agent's disk take this much longer, until [`heal_disk`](Self::heal_disk). Concurrent writes
    /// wait side by side, as they do for one sync. It replaces an earlier delay or stall, and stays after a restart.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
    /// use std::time::{Duration, Instant};
    ///
    /// use leasehold::test_cluster::TestCluster;
    ///
    /// let cluster = TestCluster::start(1).await?;
    /// cluster.slow_disk(0, Duration::from_millis(300))?;
    /// let begin = Instant::now();
    /// let lease = cluster.agent(0)?.acquire("orders.db").await?;
    /// assert!(begin.elapsed() >= Duration::from_millis(300));
    ///
    /// cluster.heal_disk(0)?;
    /// cluster.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`TestClusterError::NoSuchAgent`].
    pub fn slow_disk(&self, index: usize, delay: Duration) -> Result<(), TestClusterError> {
        self.started(index).map(|_| self.faults.slow_disk(index, delay))
    }

    /// Lets no write to an agent's disk finish, until [`heal_disk`](Self::heal_disk). The stall stays after a restart.
    /// [`kill`](Self::kill) and [`shutdown`](Self::shutdown) don't wait for the disk, but [`Agent::shutdown`] may.
    ///
    /// # Errors
    /// [`TestClusterError::NoSuchAgent`].
    pub fn stall_disk(&self, index: usize) -> Result<(), TestClusterError> {
        self.started(index).map(|_| self.faults.stall_disk(index))
    }

    /// Ends the delay or the stall of an agent's disk. The writes that have waited finish at once.
    ///
    /// # Errors
    /// [`TestClusterError::NoSuchAgent`].
    pub fn heal_disk(&self, index: usize) -> Result<(), TestClusterError> {
        self.slow_disk(index, Duration::ZERO)
    }

    /// Ends all partitions, and all faults of links and disks. Killed agents stay dead.
    pub fn heal(&self) {
        self.faults.heal();
    }

    /// Ends an agent as `kill -9` would: its connections close, and it neither releases its leases nor hands its leadership
    /// over. Its leases are lost at once for your code, and expire in the cluster. Does nothing if it was killed already.
    ///
    /// # Errors
    /// [`TestClusterError::NoSuchAgent`].
    pub async fn kill(&self, index: usize) -> Result<(), TestClusterError> {
        let started = self.started(index)?;
        started.kill();
        started.process.close_connections().await;
        Ok(())
    }

    /// Starts an agent again with its data, and returns the new one. If it still runs, it is killed first. The leases of the
    /// killed agent last for their ttl.
    ///
    /// Waits until the agent is ready, if it reaches a majority and no disk is stalled. Otherwise it returns the agent while
    /// that is starting, so you can restart all agents one after the other.
    ///
    /// # Errors
    /// [`TestClusterError`] if there is no such agent, it doesn't start, or the cluster was shut down.
    pub async fn restart(&self, index: usize) -> Result<Agent, TestClusterError> {
        self.restart_boxed(index).await
    }

    fn restart_boxed(&self, index: usize) -> BoxFuture<'_, Result<Agent, TestClusterError>> {
        Box::pin(async move {
            let is_shut_down = self.is_shut_down.lock().await;
            if *is_shut_down {
                return Err(TestClusterError::ShutDown);
            }
            self.kill(index).await?;
            self.agent(index)?.shutdown().await;
            let started = self.start_agent(index).await?;
            lock(&self.agents)[index] = started.clone();
            drop(is_shut_down);
            if self.majority().iter().any(|(member, _)| *member == index) && !self.faults.has_stalled_disk() {
                wait_until_ready(&started).await?;
            }
            Ok(started.agent)
        })
    }

    /// Kills all agents, waits for their end, and deletes their data. May be called more than once. Close your clients
    /// first, or they try for a while to release their leases.
    pub async fn shutdown(&self) {
        let mut is_shut_down = self.is_shut_down.lock().await;
        *is_shut_down = true;
        let agents = lock(&self.agents).clone();
        self.end(&agents);
        join_all(agents.iter().map(|started| started.agent.shutdown())).await;
        self.resources.delete_data();
    }

    fn end(&self, agents: &[Started]) {
        agents.iter().for_each(Started::kill);

        // Only now, because an agent that still ran could give a lease to the next holder.
        self.watchdogs.disarm_all();
    }
}

async fn wait_until_ready(started: &Started) -> Result<(), TestClusterError> {
    let ready = runtime::timeout(TIMEOUT, started.agent.ready()).await.unwrap_or_else(|runtime::TimedOut| {
        Err(StartError::NotReady { within: TIMEOUT, waiting_for: "waiting for the other agents".to_owned() })
    });
    ready.map_err(explain)
}

/// Without files, an agent or client fails in many ways, and few of its errors name the limit.
fn explain(error: impl Into<TestClusterError>) -> TestClusterError {
    let error = error.into();

    // More files don't make a name valid.
    if let TestClusterError::Connect(ConnectError::Config(config)) = &error
        && !matches!(config.faults[..], [ConfigFault::NoDefaultSecret { .. }])
    {
        return error;
    }

    match open_files::shortage() {
        Some(shortage) => TestClusterError::Setup { detail: shortage.detail(error).to_string() },
        None => error,
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        let agents = lock(&self.agents);
        agents.iter().for_each(|started| started.process.kill());

        // An agent would take its deleted directory for a failed disk. The directory can't wait for the end of the agents, because
        // the process may end first, and they may need this thread.
        for started in agents.iter() {
            let journal = lock(&started.process.journal).upgrade();
            if let Some(journal) = journal {
                journal.detach();
            }
        }
        self.end(&agents);
        self.resources.delete_data();
    }
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCluster").field("addresses", &self.resources.addresses()).finish_non_exhaustive()
    }
}
