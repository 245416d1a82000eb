//! The simulated agents and their machines. Agents are started by their real builder.
//!
//! Agent `n` runs on machine `n + 1` of the executor. Machine 0 is the harness.

mod agent_settings;
mod hints;
#[cfg(feature = "test-support")]
#[path = "tests/machine_events.rs"]
mod machine_events;
#[cfg(feature = "test-support")]
#[path = "tests/new_address.rs"]
mod new_address;
mod process;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use tokio::sync::Notify;

use super::{
    disk::{DiskCopy, DiskLatency, SimDisk},
    dns::DNS_NAME,
    failpoints::{FailpointEffect, Failpoints},
    gossip::{CLUSTER_NAME, Gossip},
    link_conditions::LinkConditions,
    nemesis_op::NemesisOp,
    network::{ProcessEnd, SimNetwork},
};
#[cfg(feature = "test-support")]
use crate::codec::artificial_version::ARTIFICIAL_VERSION;
use crate::{
    Agent, AgentBuilder, Client, ClientBuilder,
    chaos::{
        executor::{Executor, MachineClock, MachineState, Rng, RngStream},
        recorder::Recorder,
        trace::{TraceEvent, Tracer},
    },
    config::{Quotas, Timing},
    raft::Compaction,
    types::{Moment, NodeId},
};

/// The settings of a simulated cluster.
#[derive(Debug, Clone)]
pub(crate) struct ClusterConfig {
    /// The number of founders.
    pub(crate) agents: usize,
    /// The number of spare agents, which can join later.
    pub(crate) spares: usize,
    /// Whether the agents have no data directories.
    pub(crate) in_memory: bool,
    /// How many agents form a cluster by discovery. `None`: the agents have a list of founders.
    pub(crate) expect: Option<usize>,
    /// Whether the agents have hints in place of founders or DNS.
    pub(crate) has_hints: bool,
    /// The maximum number of voters.
    pub(crate) voters_max: usize,
    pub(crate) timing: Timing,
    pub(crate) quotas: Quotas,
    pub(crate) link_conditions: LinkConditions,
    pub(crate) disk_latency: DiskLatency,
    pub(crate) compaction: Compaction,
    /// The initial error of the clocks' rates, at most, in parts per million.
    pub(crate) ppm_max: u64,
    /// Whether agents are upgraded to the artificial format version, and go back.
    #[cfg(feature = "test-support")]
    pub(crate) mixed_releases: bool,
}

/// Changes the settings of an agent.
type Configure = Rc<dyn Fn(AgentBuilder) -> AgentBuilder>;

/// The state of one agent.
#[derive(Default)]
struct AgentSlot {
    agent: Option<Agent>,
    /// The agent until it is ready.
    starting: Option<Agent>,
    /// The newest format version that its program knows, if the script has chosen it.
    #[cfg(feature = "test-support")]
    format_version: Option<u8>,
    /// Why its last start failed.
    error: Option<String>,
    starts: u32,
    /// Whether it has the list without an expected number, so that it founds no cluster.
    joins: bool,
    learner_only: bool,
    /// Whether it has no data directory, although the others have.
    in_memory: bool,
    /// The founders in its configuration. `None`: all.
    founders: Option<Vec<usize>>,
    /// The agent whose name it has. `None`: its own.
    name_of: Option<usize>,
    /// Whether it finds the others by DNS.
    discovers: bool,
    expect: Option<usize>,
    configure: Option<Configure>,
}

struct Shared {
    executor: Executor,
    tracer: Tracer,
    recorder: Recorder,
    config: ClusterConfig,
    network: SimNetwork,
    disks: Vec<SimDisk>,
    /// The last copy of each disk.
    copies: RefCell<BTreeMap<usize, DiskCopy>>,
    slots: RefCell<Vec<AgentSlot>>,
    rng: RefCell<Rng>,
    /// Notified when an agent started, or failed to.
    changed: Notify,
    /// Notified when an agent has opened its port, or failed to.
    stoppable: Notify,
    failpoints: Failpoints,
    gossip: RefCell<Gossip>,
    /// The present address of each agent.
    addresses: RefCell<Vec<String>>,
    /// Members whose disks were wiped or replaced.
    without_data: RefCell<BTreeSet<NodeId>>,
}

/// Clones are the same cluster.
#[derive(Clone)]
pub(crate) struct SimCluster(Rc<Shared>);

/// The executor's machine of the harness, which runs the script.
#[cfg(feature = "test-support")]
const HARNESS_MACHINE: usize = 0;

/// The executor's machine of an agent.
pub(crate) const fn machine(agent: usize) -> usize {
    agent + 1
}

/// The first address of an agent.
fn first_address(agent: usize) -> String {
    format!("agent-{agent}:7101")
}

impl SimCluster {
    /// Machines with empty disks, without processes.
    pub(crate) fn new(
        seed: u64,
        executor: &Executor,
        (tracer, recorder): (&Tracer, &Recorder),
        config: ClusterConfig,
    ) -> Self {
        let network = SimNetwork::new(seed, config.link_conditions.clone(), tracer.clone());
        let mut rng = Rng::of(seed, RngStream::Machines);
        let disks = (0..config.agents + config.spares)
            .map(|agent| {
                network.assign(&first_address(agent), agent);
                let machine = executor.add_machine();
                executor.kill(machine);
                let clocks = executor.clocks();
                clocks.reboot(machine, uptime(&mut rng));
                let spread = i64::try_from(config.ppm_max).unwrap_or(0);
                clocks.set_rate(machine, rng.between(0, 2 * config.ppm_max) as i64 - spread);
                // As different as the clocks of machines that use a time server.
                clocks.set_wall(machine, rng.between(0, 200) as i64 - 100);
                SimDisk::new(seed, agent, config.disk_latency.clone(), tracer.clone())
            })
            .collect();
        // The script calls agents of both releases, so its own program must know both.
        #[cfg(feature = "test-support")]
        if config.mixed_releases {
            executor.install_program(HARNESS_MACHINE, ARTIFICIAL_VERSION);
        }
        Self(Rc::new_cyclic(|cluster: &Weak<Shared>| Shared {
            executor: executor.clone(),
            failpoints: Failpoints::new(
                seed,
                executor,
                (tracer, recorder),
                end_at_failpoint(cluster.clone()),
            ),
            tracer: tracer.clone(),
            recorder: recorder.clone(),
            slots: RefCell::new(
                (0..config.agents + config.spares)
                    .map(|_| AgentSlot {
                        discovers: config.expect.is_some(),
                        expect: config.expect,
                        ..AgentSlot::default()
                    })
                    .collect(),
            ),
            addresses: RefCell::new((0..config.agents + config.spares).map(first_address).collect()),
            without_data: RefCell::default(),
            copies: RefCell::default(),
            gossip: RefCell::new(Gossip::new(seed)),
            config,
            network,
            disks,
            rng: RefCell::new(rng),
            changed: Notify::new(),
            stoppable: Notify::new(),
        }))
    }

    /// The number of agents.
    pub(crate) fn count(&self) -> usize {
        self.0.disks.len()
    }

    /// The number of founders. They come before the spare agents.
    pub(crate) fn founders(&self) -> usize {
        self.0.config.agents
    }

    /// Sets the list of founders that the agent gets, from its next start on.
    pub(crate) fn set_founders(&self, agent: usize, founders: Vec<usize>) {
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(agent) {
            (slot.joins, slot.discovers, slot.founders) = (false, false, Some(founders));
        }
    }

    /// Lets the agent discover the others, from its next start on.
    pub(crate) fn set_discovery(&self, agent: usize, expect: Option<usize>) {
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(agent) {
            (slot.discovers, slot.expect) = (true, expect);
        }
    }

    /// Changes the settings of the agent, from its next start on.
    pub(crate) fn configure(&self, agent: usize, configure: Configure) {
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(agent) {
            slot.configure = Some(configure);
        }
    }

    /// Gives the agent the name of another one, from its next start on.
    pub(crate) fn copy_name(&self, agent: usize, from: usize) {
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(agent) {
            slot.name_of = Some(from);
        }
    }

    /// The maximum number of voters.
    pub(crate) fn voters_max(&self) -> usize {
        self.0.config.voters_max
    }

    /// The member whose data is on the agent's disk.
    pub(crate) fn node(&self, agent: usize) -> Option<NodeId> {
        self.0.disks.get(agent)?.node()
    }

    /// Whether the agent can become a voter.
    pub(crate) fn may_vote(&self, agent: usize) -> bool {
        self.0.slots.borrow().get(agent).is_some_and(|slot| !slot.learner_only)
    }

    /// Members that lost their data: their disks were wiped, or put back to an old copy.
    pub(crate) fn without_data(&self) -> BTreeSet<NodeId> {
        // A member that was removed can come back with an old copy. Then it catches up.
        let has_data = |node: &NodeId| {
            self.0.disks.iter().any(|disk| disk.node() == Some(*node) && !disk.is_unchecked_copy())
        };
        self.0.without_data.borrow().iter().filter(|node| !has_data(node)).copied().collect()
    }

    /// Whether the members know that the last copy of the agent's disk is old: its member has started again since, or was
    /// removed.
    pub(crate) fn is_copy_outdated(&self, agent: usize) -> bool {
        let copies = self.0.copies.borrow();
        let Some((node, start_number)) = copies.get(&agent).and_then(DiskCopy::last_start) else {
            return false;
        };
        // An agent that lags may lack the member because it has not heard of it yet.
        let was_removed = self.0.recorder.write(|history| {
            history.memberships.values().next_back().is_none_or(|last| !last.members.contains_key(&node))
        });
        let slots = self.0.slots.borrow();
        let mut others = slots.iter().enumerate().filter(|(other, _)| *other != agent);
        others.any(|(_, slot)| {
            slot.agent.as_ref().is_some_and(|agent| agent.knows_later_start(node, start_number, was_removed))
        })
    }

    /// The number of other founders whose disks belong to a cluster.
    pub(crate) fn other_founders_with_data(&self, agent: usize) -> usize {
        let founders = self.0.disks.iter().take(self.founders()).enumerate();
        founders.filter(|(other, disk)| *other != agent && disk.cluster().is_some()).count()
    }

    /// The agent, if it is ready.
    pub(crate) fn agent(&self, agent: usize) -> Option<Agent> {
        self.0.slots.borrow().get(agent)?.agent.clone()
    }

    /// The agent, also while it starts.
    pub(crate) fn handle(&self, agent: usize) -> Option<Agent> {
        self.agent(agent).or_else(|| self.0.slots.borrow().get(agent)?.starting.clone())
    }

    /// Why the last start of the agent failed.
    pub(crate) fn start_error(&self, agent: usize) -> Option<String> {
        self.0.slots.borrow().get(agent)?.error.clone()
    }

    /// The agent, as soon as it is ready.
    pub(crate) async fn ready(&self, agent: usize) -> Agent {
        loop {
            let changed = self.0.changed.notified();
            if let Some(agent) = self.agent(agent) {
                return agent;
            }
            changed.await;
        }
    }

    /// Whether the agent has a process, running or paused.
    pub(crate) fn has_process(&self, agent: usize) -> bool {
        self.0.executor.machine_state(machine(agent)) != MachineState::Off
    }

    /// How often the agent was started.
    pub(crate) fn starts(&self, agent: usize) -> u32 {
        self.0.slots.borrow().get(agent).map_or(0, |slot| slot.starts)
    }

    /// Performs an operation of the nemesis.
    pub(crate) fn nemesis(&self, op: &NemesisOp) {
        self.0.tracer.note(TraceEvent::Nemesis(op.to_string()));
        if op.agents().iter().any(|agent| *agent >= self.count()) {
            return;
        }
        let Shared { executor, network, disks, failpoints, .. } = &*self.0;
        let clocks = executor.clocks();
        let nanos = |span: &Duration| i64::try_from(span.as_nanos()).unwrap_or(i64::MAX);
        match op {
            NemesisOp::Crash(agent) => self.end_process(*agent, ProcessEnd::Killed),
            NemesisOp::PowerLoss(agent) => {
                self.end_process(*agent, ProcessEnd::PowerLost);
                disks[*agent].cut_power();
            }
            NemesisOp::Restart(agent) => self.start(*agent),
            NemesisOp::Stop(agent) => self.stop(*agent),
            NemesisOp::Dns(conditions) => network.dns().set_conditions(conditions.clone()),
            NemesisOp::DnsDelay(delay) => network.dns().delay = *delay,
            NemesisOp::MessageTime(time) => network.set_message_time(*time),
            NemesisOp::DnsAnswerMax(addresses) => network.dns().answer_max = *addresses,
            NemesisOp::SecondFleet { agents, stale } => {
                let stale = stale.iter().map(|agent| self.address(*agent)).collect();
                network.dns().set_second_fleet(agents.clone(), stale);
            }
            NemesisOp::Pause(agent) => executor.pause(machine(*agent)),
            NemesisOp::Suspend(agent) => executor.suspend(machine(*agent)),
            NemesisOp::Resume(agent) => executor.resume(machine(*agent)),
            NemesisOp::Cut { from, to } => network.change(|links| links.cut(*from, *to)),
            NemesisOp::Heal { from, to } => network.change(|links| links.heal(*from, *to)),
            NemesisOp::Isolate(agent) => network.change(|links| links.isolate(*agent)),
            NemesisOp::Rejoin(agent) => network.change(|links| links.rejoin(*agent)),
            NemesisOp::HealAll => {
                network.change(|links| links.heal_all());
                network.middleboxes().unroutable.clear();
            }
            NemesisOp::Balancer(agents) => {
                network.middleboxes().set_backends(agents.iter().map(|agent| self.address(*agent)).collect());
            }
            NemesisOp::Unroutable { from, to } => drop(network.middleboxes().unroutable.insert((*from, *to))),
            NemesisOp::LinkConditions(conditions) => {
                network.change(|links| links.set_all(conditions.clone()))
            }
            NemesisOp::LinkConditionsBetween { from, to, conditions } => {
                network.change(|links| links.set(*from, *to, conditions.clone()));
            }
            NemesisOp::ClockRate { agent, ppm } => clocks.set_rate(machine(*agent), *ppm),
            NemesisOp::TimerRate { agent, ppm } => clocks.set_timer_rate(machine(*agent), *ppm),
            NemesisOp::ClockForward { agent, by } => clocks.jump(machine(*agent), nanos(by)),
            NemesisOp::ClockBack { agent, by } => clocks.jump(machine(*agent), -nanos(by)),
            NemesisOp::WallClock { agent, wrong_ms } => clocks.set_wall(machine(*agent), *wrong_ms),
            NemesisOp::Disk { agent, fault } => disks[*agent].fault(*fault),
            NemesisOp::ArmFailpoints(rule) => failpoints.arm(Some(*rule)),
            NemesisOp::DisarmFailpoints => failpoints.arm(None),
            NemesisOp::Wipe { agent, joins } => {
                self.end_process(*agent, ProcessEnd::PowerLost);
                self.0.without_data.borrow_mut().extend(disks[*agent].node());
                disks[*agent].wipe();
                if let Some(slot) = self.0.slots.borrow_mut().get_mut(*agent) {
                    slot.joins = *joins;
                }
            }
            NemesisOp::SwapAddresses(one, other) => {
                for agent in [*one, *other] {
                    self.end_process(agent, ProcessEnd::Killed);
                    network.power_up(&self.address(agent));
                }
                self.0.addresses.borrow_mut().swap(*one, *other);
                for agent in [*one, *other] {
                    network.assign(&self.address(agent), agent);
                }
            }
            NemesisOp::CopyDisk(agent) => {
                self.0.copies.borrow_mut().insert(*agent, disks[*agent].copy());
            }
            NemesisOp::RestoreDisk { agent, from, method } => {
                let Some(copy) = self.0.copies.borrow().get(from).cloned() else { return };
                self.end_process(*agent, ProcessEnd::Killed);
                self.0.without_data.borrow_mut().extend(disks[*agent].node());
                self.0.recorder.record_disk_replaced(*agent, copy != disks[*from].copy());
                disks[*agent].put(copy, *method);
            }
            NemesisOp::Join { agent, learner_only }
                if self.starts(*agent) == 0 && *agent >= self.founders() =>
            {
                if let Some(slot) = self.0.slots.borrow_mut().get_mut(*agent) {
                    slot.learner_only = *learner_only;
                }
                self.start(*agent);
            }
            NemesisOp::Join { .. } => {}
        }
    }

    /// The longest time for which a message waited for a slow link.
    pub(crate) fn link_wait_max(&self) -> Duration {
        self.0.network.link_wait_max()
    }

    pub(crate) fn network(&self) -> &SimNetwork {
        &self.0.network
    }

    pub(crate) fn failpoints(&self) -> &Failpoints {
        &self.0.failpoints
    }

    fn address(&self, agent: usize) -> String {
        self.0.addresses.borrow().get(agent).cloned().unwrap_or_default()
    }

    /// A client on the machine of this agent, which connects to the agents on the other machines, or to their DNS name.
    pub(crate) fn client(&self, agent: usize, name: &str) -> ClientBuilder {
        let clock = MachineClock { clocks: self.0.executor.clocks().clone(), machine: machine(agent) };
        let others =
            (0..self.0.config.agents).filter(|other| *other != agent).map(|other| self.address(other));
        let discovers = self.0.slots.borrow().get(agent).is_some_and(|slot| slot.discovers);
        let network = self.0.network.clone();
        let builder = match self.hints_of(agent) {
            Some(hints) => Client::builder(name).peers(&hints).cluster_name(CLUSTER_NAME),
            None => Client::builder(name).agents(if discovers {
                vec![DNS_NAME.to_owned()]
            } else {
                others.collect()
            }),
        };
        builder
            .clock(Arc::new(clock))
            .any_network(Arc::new(move |name, identity| Arc::new(network.caller(agent, name, identity))))
    }

    /// Ends all agents, at the end of a run.
    pub(crate) fn end_all(&self) {
        for agent in 0..self.count() {
            self.end_process(agent, ProcessEnd::PowerLost);
        }
        // The script's functions may own the simulation.
        self.0.slots.borrow_mut().iter_mut().for_each(|slot| slot.configure = None);
    }
}

/// Ends an agent that reached a failpoint.
fn end_at_failpoint(cluster: Weak<Shared>) -> impl Fn(usize, FailpointEffect) {
    move |agent, effect| {
        let Some(cluster) = cluster.upgrade().map(SimCluster) else { return };
        match effect {
            FailpointEffect::Crash => cluster.nemesis(&NemesisOp::Crash(agent)),
            FailpointEffect::PowerLoss => cluster.nemesis(&NemesisOp::PowerLoss(agent)),
            FailpointEffect::Delay(_) => {}
        }
    }
}

/// The clocks of a machine that was switched on some time ago.
fn uptime(rng: &mut Rng) -> Moment {
    Moment::from_nanos(rng.between(100, 1_000_000) * 1_000_000_000)
}
