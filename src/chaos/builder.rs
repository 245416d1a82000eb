//! The settings of a simulated run.

use std::{future::Future, time::Duration};

use super::{
    checked_run::CheckedRun,
    environment::{ClusterConfig, DiskLatency, LinkConditions, NemesisOp},
    executor::{Probability, Scheduling},
    fault_plan::FaultPlan,
    faults::SPARE_AGENTS,
    sim::Sim,
};
use crate::{config::Timing, raft::Compaction, runtime::injected_bug::InjectedBug};

/// The default of [`SimBuilder::fault_time`].
const FAULT_TIME: Duration = Duration::from_secs(60);

/// The settings of a simulated run. Made by [`Sim::builder`].
///
/// | setting | default | |
/// | --- | --- | --- |
/// | [`seed`](Self::seed) | 0 | determines everything random |
/// | [`agents`](Self::agents) | 3 | the number of founders |
/// | [`spares`](Self::spares) | 0, in a swarm 2 | the number of agents that can join later |
/// | [`voters_max`](Self::voters_max) | 5 | the maximum number of voters |
/// | [`in_memory`](Self::in_memory) | no | whether the agents have no data directories |
/// | [`discover`](Self::discover) | no | whether the agents find each other by a DNS name |
/// | [`hints`](Self::hints) | no | whether the agents find each other by gossip |
/// | [`timing`](Self::timing) | [`Timing::default`] | the timing of the cluster |
/// | [`link_conditions`](Self::link_conditions) | [`LinkConditions::default`] | the conditions on all links |
/// | [`disk_latency`](Self::disk_latency) | [`DiskLatency::default`] | the latency of all disks |
/// | [`snapshot_after`](Self::snapshot_after) | as in production | the number of entries between two snapshots |
/// | [`shuffle`](Self::shuffle) | 0.25 | the probability that a task runs out of order |
/// | [`timer_delay_max`](Self::timer_delay_max) | 1 ms | how late a timer can fire |
/// | [`clock_rates`](Self::clock_rates) | 100 ppm | how wrong the rates of the clocks can be |
/// | [`at`](Self::at) | nothing | operations of the nemesis at fixed times |
/// | [`faults`](Self::faults) | none | the plan of the nemesis |
/// | [`fault_time`](Self::fault_time) | 60 s | the time in which there are faults |
/// | [`calm_time`](Self::calm_time) | 0 | how long the clients run on after that |
/// | [`start_no_agents`](Self::start_no_agents) | no | whether the script starts the agents itself |
#[derive(Debug, Clone)]
#[must_use = "nothing runs until run() is called"]
pub struct SimBuilder {
    pub(super) seed: u64,
    pub(super) cluster: ClusterConfig,
    pub(super) scheduling: Scheduling,
    pub(super) nemesis_ops: Vec<(Duration, NemesisOp)>,
    pub(super) starts_agents: bool,
    has_set_spares: bool,
    pub(super) faults: Option<FaultPlan>,
    pub(super) fault_time: Duration,
    pub(super) calm_time: Duration,
    pub(super) bug: Option<InjectedBug>,
}

impl SimBuilder {
    pub(super) fn new() -> Self {
        Self {
            seed: 0,
            cluster: ClusterConfig {
                agents: 3,
                spares: 0,
                in_memory: false,
                expect: None,
                has_hints: false,
                voters_max: 5,
                timing: Timing::default(),
                quotas: Default::default(),
                link_conditions: LinkConditions::default(),
                disk_latency: DiskLatency::default(),
                compaction: Compaction::default(),
                ppm_max: 100,
                #[cfg(feature = "test-support")]
                mixed_releases: false,
            },
            scheduling: Scheduling::default(),
            nemesis_ops: Vec::new(),
            starts_agents: true,
            has_set_spares: false,
            faults: None,
            fault_time: FAULT_TIME,
            calm_time: Duration::ZERO,
            bug: None,
        }
    }

    /// Sets the seed, which determines everything random.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// Sets the number of agents that found the cluster.
    pub fn agents(mut self, agents: usize) -> Self {
        self.cluster.agents = agents;
        self
    }

    /// Sets the number of agents that can join later ([`NemesisOp::Join`]). Their numbers follow those of the founders.
    /// Every list then has a name for the agents that run.
    /// A [swarm](FaultPlan::swarm) that changes the membership has [`SPARE_AGENTS`](super::SPARE_AGENTS) by default.
    pub fn spares(mut self, spares: usize) -> Self {
        self.cluster.spares = spares;
        self.has_set_spares = true;
        self
    }

    /// Sets the maximum number of voters.
    pub fn voters_max(mut self, voters: usize) -> Self {
        self.cluster.voters_max = voters;
        self
    }

    /// Starts the agents without data directories. The checkers of the log don't apply then, because the agents can form
    /// several clusters, one after the other.
    pub fn in_memory(mut self) -> Self {
        self.cluster.in_memory = true;
        self
    }

    /// Lets all agents and [clients](Sim::client) find each other by a DNS name that lists every agent with a process, and
    /// form a cluster when they are [`expect`](crate::AgentBuilder::expect) or more. [`NemesisOp::Dns`] spoils its answers.
    ///
    /// To scale the fleet, start [spares](Self::spares), which have new names and addresses, and [stop](NemesisOp::Stop)
    /// agents. As [in memory](Self::in_memory), the checkers of the log apply only while there is one cluster.
    ///
    /// ```
    /// use leasehold::chaos::{NemesisOp, Sim};
    ///
    /// let report = Sim::builder().agents(3).spares(1).in_memory().discover(3).run(|sim| async move {
    ///     sim.nemesis(NemesisOp::Restart(3));
    ///     let lease = sim.ready(3).await.acquire("orders.db").await.unwrap();
    ///     (0..3).for_each(|agent| sim.nemesis(NemesisOp::Stop(agent)));
    ///     sim.sleep(2 * lease.ttl()).await;
    ///     lease.check().is_ok()
    /// });
    /// assert!(report.unwrap().value);
    /// ```
    pub fn discover(mut self, expect: usize) -> Self {
        self.cluster.expect = Some(expect);
        self
    }

    /// Gives the agents and clients only [hints](crate::peers::Peers::hints), which follow the partitions, flap, and list strangers.
    /// One `init` forms the cluster; after [`start_no_agents`](Self::start_no_agents), the script has to call it.
    pub fn hints(mut self) -> Self {
        self.cluster.has_hints = true;
        self
    }

    /// Sets the timing of the cluster.
    pub fn timing(mut self, timing: Timing) -> Self {
        self.cluster.timing = timing;
        self
    }

    /// Sets the conditions on all links.
    pub fn link_conditions(mut self, conditions: LinkConditions) -> Self {
        self.cluster.link_conditions = conditions;
        self
    }

    /// Sets the latency of all disks.
    pub fn disk_latency(mut self, latency: DiskLatency) -> Self {
        self.cluster.disk_latency = latency;
        self
    }

    /// Sets after how many entries a snapshot is taken, and how many entries before it are kept.
    pub fn snapshot_after(mut self, entries: u64, kept: u64) -> Self {
        self.cluster.compaction = Compaction { entries, kept, ..Compaction::default() };
        self
    }

    /// Sets the probability that the executor runs a random task instead of the one that has waited longest, from 0 to
    /// 1.
    pub fn shuffle(mut self, probability: f64) -> Self {
        self.scheduling.shuffle = Probability::of(probability);
        self
    }

    /// Sets how late a timer can fire.
    pub fn timer_delay_max(mut self, delay: Duration) -> Self {
        self.scheduling.timer_delay_max = delay;
        self
    }

    /// Sets how wrong the rates of the agents' clocks can be, in parts per million.
    pub fn clock_rates(mut self, ppm_max: u32) -> Self {
        self.cluster.ppm_max = u64::from(ppm_max);
        self
    }

    /// Starts agents with two releases. `src/codec/tests/artificial_version.rs` says what the newer one changes. Until the cluster uses
    /// its format, restarted agents also go back to the older one.
    #[cfg(feature = "test-support")]
    pub fn mixed_releases(mut self) -> Self {
        self.cluster.mixed_releases = true;
        self
    }

    /// Performs an operation of the nemesis this long after the start of the script.
    pub fn at(mut self, after: Duration, op: NemesisOp) -> Self {
        self.nemesis_ops.push((after, op));
        self
    }

    /// Lets a nemesis inject these faults. It also restarts agents that stopped, as a service manager does, and undoes
    /// all faults after the [fault time](Self::fault_time).
    pub fn faults(mut self, faults: FaultPlan) -> Self {
        if faults.changes_members() && !self.has_set_spares {
            self.cluster.spares = SPARE_AGENTS;
        }
        if faults.is_overload() {
            self.cluster.quotas.requests = super::lasting::OVERLOAD_REQUESTS;
        }
        self.faults = Some(faults);
        self
    }

    /// Sets the time in which there are faults.
    pub fn fault_time(mut self, time: Duration) -> Self {
        self.fault_time = time;
        self
    }

    /// Lets the clients of [`Sim::respawn_on`] run on for this time after all faults are undone. Await [`Sim::finished`] in the workload,
    /// and check that every task got done, or that every client has worked since [`Sim::healed`].
    ///
    /// Allow for restarts, an election, a ttl and your program's timeouts: 20 s suit a ttl of a few seconds.
    pub fn calm_time(mut self, time: Duration) -> Self {
        self.calm_time = time;
        self
    }

    /// Injects a bug into the agents, to test that the checkers find it.
    #[doc(hidden)]
    pub fn inject_bug(mut self, bug: InjectedBug) -> Self {
        self.bug = Some(bug);
        self
    }

    /// Sets the workload: a script as for [`run`](Self::run). It must end soon after the faults and the calm time
    /// ([`Sim::finished`]).
    ///
    /// The run is [checked](CheckedRun::check).
    pub fn workload<F, Fut>(mut self, script: F) -> CheckedRun<F, Fut::Output>
    where
        F: FnOnce(Sim) -> Fut,
        Fut: Future,
    {
        self.faults.get_or_insert_with(FaultPlan::none);
        CheckedRun::new(self, script)
    }

    /// Starts no agents before the script. The script uses [`NemesisOp::Restart`] to start them.
    pub fn start_no_agents(mut self) -> Self {
        self.starts_agents = false;
        self
    }
}
