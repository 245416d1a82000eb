//! Clusters for tests: in memory, with an in-process network that injects faults, or over TCP with data directories.
//!
//! A test that needs no socket, disk or second thread begins with [`simulate_time`]. The others must bear a busy machine: they
//! have the default timing, and wait for events.

use std::{future::Future, path::PathBuf, time::Duration};

use futures_util::future::try_join_all;
use leasehold::{
    Agent, AgentBuilder, Client, ClientBuilder, Lease,
    members::MemberRole,
    settings::{InProcessNetwork, Timing},
    test_cluster::TestCluster,
};

use crate::{addresses, open_files};

/// Long enough for each step of a test, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// From here on, the time of this test passes only while all its tasks wait, and then at once. `SystemClock` and tokio's `Instant`
/// show it. The test must be a plain `#[tokio::test]`, with agents in memory and an in-process network.
///
/// `LEASEHOLD_TEST_SEED` chooses other node ids and election timeouts.
pub fn simulate_time() {
    let seed = std::env::var("LEASEHOLD_TEST_SEED").map_or(0, |seed| seed.parse().unwrap());
    tokio::time::pause();
    leasehold::testing::follow_paused_clock(seed);
}

/// Addresses that no other test uses. Also makes room for the files of their agents.
pub(crate) fn free_addresses(count: usize) -> Vec<String> {
    open_files::reserve();
    addresses::free_addresses(count)
}

/// Awaits the future. Fails the test if this takes too long.
pub async fn with_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .unwrap_or_else(|_| panic!("timed out after {TIMEOUT:?} while waiting for {what}"))
}

/// Polls until the condition is true. Fails the test if this takes too long.
pub async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    with_timeout(what, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// Like [`wait_until`], for a condition that sends requests.
pub async fn ask_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    with_timeout(what, async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Waits until a renewal has extended the lease. Fails the test if the lease is lost.
pub async fn wait_for_renewal(lease: &Lease) {
    let mut remaining = lease.remaining();
    wait_until("a renewal", || {
        lease.check().unwrap();
        std::mem::replace(&mut remaining, lease.remaining()) < remaining
    })
    .await;
}

/// The default timing, for a first cluster: its leases needn't wait for the end of older ones.
pub fn first_cluster_timing() -> Timing {
    let mut timing = Timing::default();
    timing.ttl_max_default = Duration::ZERO;
    timing
}

fn numbered_names(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("agent-{n}")).collect()
}

/// Agents that bootstrap a cluster together. They are identified by their position in `agents`.
pub struct Cluster {
    pub network: Option<InProcessNetwork>,
    pub addresses: Vec<String>,
    pub agents: Vec<Agent>,
    pub timing: Timing,
    names: Vec<String>,
    folder: Option<tempfile::TempDir>,
    /// The agents have no `expect`, so their lists may lack agents that join with a vote.
    is_open: bool,
}

impl Cluster {
    /// Starts a cluster in memory, with an in-process network. Its timeouts are short, so call [`simulate_time`] first.
    pub async fn start_in_process(count: usize) -> Self {
        let mut cluster = Self::new_in_process(count);
        cluster.start_all().await;
        cluster
    }

    /// Like [`start_in_process`](Self::start_in_process), but doesn't start the agents.
    pub fn new_in_process(count: usize) -> Self {
        // For the listeners of HTTP.
        open_files::raise_limit();
        Self {
            network: Some(InProcessNetwork::new(7)),
            addresses: (0..count).map(|n| format!("agent-{n}:7101")).collect(),
            agents: Vec::new(),
            timing: {
                let mut timing = Timing::fast_lan();
                timing.ttl = Duration::from_secs(2);
                timing
            },
            names: numbered_names(count),
            folder: None,
            is_open: false,
        }
    }

    /// Like [`start_in_process`](Self::start_in_process), with the default timing: for tests that have sockets or threads.
    pub async fn start_in_real_time(count: usize) -> Self {
        let mut cluster = Self { timing: Timing::default(), ..Self::new_in_process(count) };
        cluster.start_all().await;
        cluster
    }

    /// Starts a cluster over TCP, with data directories.
    pub async fn start_durable(count: usize) -> Self {
        let mut cluster = Self::new_durable(count);
        cluster.start_all().await;
        cluster
    }

    /// Like [`start_durable`](Self::start_durable), but doesn't start the agents.
    pub fn new_durable(count: usize) -> Self {
        Self {
            network: None,
            addresses: free_addresses(count),
            agents: Vec::new(),
            timing: first_cluster_timing(),
            names: numbered_names(count),
            folder: Some(tempfile::tempdir().unwrap()),
            is_open: false,
        }
    }

    /// Gives the agents these names instead of numbered ones.
    pub fn named(self, names: &[&str]) -> Self {
        Self { names: names.iter().map(|name| (*name).to_owned()).collect(), ..self }
    }

    /// Lets further agents join with a vote, which need only to [list themselves](Self::list_with). The cluster forms by `init`.
    pub fn open(self) -> Self {
        Self { is_open: true, ..self }
    }

    /// The addresses of all agents, and this one.
    pub fn list_with(&self, address: &str) -> Vec<String> {
        [&self.addresses[..], &[address.to_owned()]].concat()
    }

    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.timing.ttl = ttl;
        self
    }

    /// Starts all agents. `configure` gets the number and the builder of each.
    pub async fn start_with(mut self, configure: impl Fn(usize, AgentBuilder) -> AgentBuilder) -> Self {
        self.start_all_with(configure).await;
        self
    }

    pub fn data_dir(&self, n: usize) -> Option<PathBuf> {
        self.folder.as_ref().map(|folder| folder.path().join(format!("agent-{n}")))
    }

    pub fn builder(&self, n: usize) -> AgentBuilder {
        let mut builder = Agent::builder(self.names[n].as_str())
            .listen(&self.addresses[n])
            .timing(self.timing)
            .start_within(TIMEOUT);
        builder =
            if self.is_open { builder.discover(&self.addresses) } else { builder.founders(&self.addresses) };
        if let Some(network) = &self.network {
            builder = builder.network(network);
        }
        if let Some(dir) = self.data_dir(n) {
            builder = builder.data_dir(dir);
        }
        builder
    }

    pub async fn start_all(&mut self) {
        self.start_all_with(|_, builder| builder).await;
    }

    async fn start_all_with(&mut self, configure: impl Fn(usize, AgentBuilder) -> AgentBuilder) {
        let builders = (0..self.addresses.len()).map(|n| configure(n, self.builder(n)));
        if !self.is_open {
            self.agents = try_join_all(builders.map(AgentBuilder::start)).await.unwrap();
            return;
        }

        self.agents = try_join_all(builders.map(AgentBuilder::start_in_background)).await.unwrap();
        ask_until("the bootstrap", async || self.agents[0].init_holders_gone().await.is_ok()).await;
        with_timeout("the start", try_join_all(self.agents.iter().map(Agent::ready))).await.unwrap();
        let voters = || self.agents[0].status().members.iter().filter(|member| member.voter).count();
        wait_until("the votes", || voters() == self.agents.len()).await;
    }

    pub async fn stop_all(&mut self) {
        let agents = std::mem::take(&mut self.agents);
        let shutdowns = agents.iter().map(Agent::shutdown);
        with_timeout("the shutdown of all agents", futures_util::future::join_all(shutdowns)).await;
    }

    /// Stops all agents, and removes their data directories.
    pub async fn stop(mut self) {
        self.stop_all().await;
    }

    /// The builder of a client that has the addresses of all agents.
    pub fn client(&self, name: &str) -> ClientBuilder {
        let builder = Client::builder(name).agents(&self.addresses);
        match &self.network {
            Some(network) => builder.network(network),
            None => builder,
        }
    }

    pub async fn connect(&self, name: &str) -> Client {
        self.client(name).connect_within(TIMEOUT).connect().await.unwrap()
    }

    /// Waits until an agent leads, and returns its number.
    pub async fn leader(&self) -> usize {
        self.leader_among(&(0..self.agents.len()).collect::<Vec<_>>()).await
    }

    /// Like [`leader`](Self::leader), but considers only these agents.
    pub async fn leader_among(&self, agents: &[usize]) -> usize {
        let mut leader = None;
        wait_until("a leader", || {
            let statuses = agents.iter().map(|n| (self.agents[*n].status(), *n));
            // An isolated agent may still report that it leads. The real leader has the largest term.
            leader = statuses
                .filter(|(status, _)| status.role == MemberRole::Leader)
                .max_by_key(|(status, _)| status.term)
                .map(|(_, n)| n);
            leader.is_some()
        })
        .await;
        leader.unwrap()
    }

    /// The numbers of all agents except the leader.
    pub async fn followers(&self) -> Vec<usize> {
        let leader = self.leader().await;
        (0..self.agents.len()).filter(|n| *n != leader).collect()
    }

    pub fn network(&self) -> &InProcessNetwork {
        self.network.as_ref().unwrap()
    }

    /// Delays all messages among the agents and these clients.
    pub fn delay_all(&self, clients: &[&str], delay: Duration) {
        let ends = self.addresses.iter().map(String::as_str).chain(clients.iter().copied());
        for from in ends.clone() {
            ends.clone().filter(|to| *to != from).for_each(|to| self.network().delay(from, to, delay));
        }
    }

    /// Cuts all connections of an agent.
    pub fn isolate(&self, n: usize) {
        self.network().isolate(&self.addresses[n]);
    }

    pub fn rejoin(&self, n: usize) {
        self.network().rejoin(&self.addresses[n]);
    }

    /// Waits until this agent's replica has this number of waiters for the name.
    pub async fn wait_for_waiters(&self, n: usize, name: &str, waiters: u64) {
        wait_until("the waiters", || {
            self.agents[n].holder_local(name).unwrap().is_some_and(|holder| holder.waiters == waiters)
        })
        .await;
    }
}

/// Starts a [`TestCluster`] that accepts any ttl, once there is room for its files.
pub async fn start_test_cluster(size: usize) -> TestCluster {
    open_files::reserve();
    TestCluster::start_with_ttl_max(size, Duration::from_hours(24)).await.unwrap()
}

/// The only agent of a cluster over TCP, without a data directory.
pub(super) fn builder_in_memory() -> leasehold::AgentBuilder {
    let (addresses, ttl) = (free_addresses(1), Duration::from_secs(2));
    Agent::builder("in-memory").listen(&addresses[0]).founders(addresses).ttl(ttl).ttl_max(ttl)
}
