//! Starts, stops and ends the process of a simulated agent.

use std::sync::Arc;

use super::{Shared, SimCluster, first_address, machine, uptime};
#[cfg(feature = "test-support")]
use crate::codec::{FORMAT_VERSION, OLDEST_FORMAT_VERSION, artificial_version::ARTIFICIAL_VERSION};
use crate::{
    Agent,
    chaos::{
        environment::{
            backend::{ApplyRecorder, SimBackend},
            dns::DNS_NAME,
            gossip::CLUSTER_NAME,
            network::ProcessEnd,
        },
        executor::{MachineClock, MachineState},
        trace::TraceEvent,
    },
    runtime::injected_bug::injected,
    types::Drift,
};

/// The number of election timeouts after which a silent voter counts as dead. A silent learner is removed after twice
/// that time. This is nearly the shortest time allowed, so that both happen within a simulated minute.
const DEAD_AFTER_ELECTIONS: u32 = 11;
/// An agent that joins gets the addresses of all founders, and of at most this many others.
const OTHER_ADDRESSES_MAX: usize = 2;

impl SimCluster {
    /// Ends the agent's process. The machine reboots if its power was cut.
    pub(super) fn end_process(&self, agent: usize, how: ProcessEnd) {
        let endpoint = self.0.network.remove(&self.address(agent), how);
        self.0.network.dns().remove(agent, self.0.tracer.now());
        self.0.recorder.record_process_end(agent);
        // First drop the tasks, then their shared state. Its destructors can't start more tasks.
        self.0.executor.kill(machine(agent));
        let handles =
            self.0.slots.borrow_mut().get_mut(agent).map(|slot| (slot.agent.take(), slot.starting.take()));
        drop(handles);
        drop(endpoint);
        if how == ProcessEnd::PowerLost {
            let reading = uptime(&mut self.0.rng.borrow_mut());
            self.0.executor.clocks().reboot(machine(agent), reading);
        }
    }

    /// Shuts the agent down, and then ends its process.
    pub(super) fn stop(&self, agent: usize) {
        let (cluster, executor) = (self.clone(), &self.0.executor);
        executor.spawn_reporting(executor.process(machine(agent)), async move {
            loop {
                let changed = cluster.0.stoppable.notified();
                if let Some(handle) = cluster.handle(agent) {
                    handle.shutdown().await;
                    break;
                }
                if cluster.start_error(agent).is_some() {
                    break;
                }
                changed.await;
            }
            let ended = cluster.clone();
            cluster.0.executor.after_poll(move || {
                ended.0.tracer.note(TraceEvent::Note(format!("agent {agent} has stopped")));
                ended.end_process(agent, ProcessEnd::Killed);
            });
        });
    }

    /// Starts the agent on its disk.
    pub(crate) fn start(&self, agent: usize) {
        let Shared { executor, tracer, recorder, network, config, .. } = &*self.0;
        if executor.machine_state(machine(agent)) != MachineState::Off {
            self.end_process(agent, ProcessEnd::Killed);
        }
        let address = self.address(agent);
        network.power_up(&address);
        executor.switch_on(machine(agent));
        #[cfg(feature = "test-support")]
        executor.install_program(machine(agent), self.choose_release(agent));
        let disk = self.0.disks[agent].clone();
        let dns_name = network.dns().name_of(agent);
        network.dns().add(agent, address.clone(), disk.clone(), tracer.now());
        let (incarnation, joins, learner_only, founders, missing) = {
            let mut slots = self.0.slots.borrow_mut();
            let Some(slot) = slots.get_mut(agent) else { return };
            slot.starts += 1;
            slot.error = None;
            let founders = slot.founders.clone().unwrap_or_else(|| (0..config.agents).collect());
            (slot.starts, slot.joins, slot.learner_only, founders, slot.missing_founders.clone())
        };
        let (discovers, expect, configure) = {
            let slot = &self.0.slots.borrow()[agent];
            (slot.discovers, slot.expect, slot.configure.clone())
        };
        // Without an earlier grant, the first leases needn't wait for the end of older ones.
        let has_granted =
            recorder.write(|history| history.clusters.values().any(|run| !run.leases.is_empty()));
        recorder.record_process_start(agent);
        tracer.note(TraceEvent::Started { agent, incarnation });
        let (network, recorder, compaction) = (network.clone(), recorder.clone(), config.compaction);
        let apply_recorder = ApplyRecorder {
            agent,
            incarnation,
            disk: disk.clone(),
            tracer: tracer.clone(),
            recorder: recorder.clone(),
        };
        let in_memory = config.in_memory || self.0.slots.borrow()[agent].in_memory;
        let backend = SimBackend { agent, network, disk, compaction, recorder, in_memory };
        let clock = MachineClock { clocks: executor.clocks().clone(), machine: machine(agent) };
        let mut timing = config.timing;
        injected!(NoDriftMargin => timing.clock_drift_max = Drift::from_ppm(0).unwrap_or(timing.clock_drift_max));
        let dead_after = timing.election_timeout_max * DEAD_AFTER_ELECTIONS;
        injected!(MissingFounderAwaited => let missing = Vec::new());
        let name_of = self.0.slots.borrow()[agent].name_of.unwrap_or(agent);
        let builder = Agent::builder(format!("agent-{name_of}"))
            .listen(&address)
            .timing(timing)
            .quotas(config.quotas)
            .voters_max(config.voters_max)
            .dead_after(dead_after)
            .forget_after(dead_after * 2)
            .clock(Arc::new(clock))
            .apply_listener(Arc::new(apply_recorder))
            .backend(Arc::new(backend));
        let hints = self.hints_of(agent).filter(|_| dns_name == DNS_NAME);
        let builder = match (hints, joins) {
            (Some(hints), _) => {
                let founders = self.0.slots.borrow()[agent].founders.clone().unwrap_or_default();
                let builder = builder.peers(&hints).cluster_name(CLUSTER_NAME).learner_only(learner_only);
                builder.founders(founders.into_iter().map(first_address))
            }
            _ if discovers => {
                let builder = builder.discover([dns_name]).learner_only(learner_only);
                if let Some(expect) = expect { builder.expect(expect) } else { builder }
            }
            (None, false) => builder
                .founders(founders.into_iter().map(first_address))
                .missing_founders(missing.into_iter().map(first_address)),
            (None, true) => {
                let known = (0..self.count().min(config.agents + OTHER_ADDRESSES_MAX)).map(first_address);
                builder.join(known.filter(|other| *other != address)).learner_only(learner_only)
            }
        };
        let builder = if config.fixed_membership { builder.danger_fixed_membership() } else { builder };
        let builder = if let Some(configure) = configure { configure(builder) } else { builder };
        let builder =
            if in_memory || discovers || has_granted { builder } else { builder.without_default_wait() };
        let cluster = self.clone();
        executor.spawn_reporting(executor.process(machine(agent)), async move {
            let result = match builder.start_in_background().await {
                Ok(handle) => {
                    cluster.0.slots.borrow_mut()[agent].starting = Some(handle.clone());
                    cluster.0.stoppable.notify_waiters();
                    handle.ready().await.map(|()| handle)
                }
                Err(error) => Err(error),
            };
            cluster.record_start(agent, result.map_err(|error| error.to_string()));
        });
    }

    /// Sets the newest format version that the agent's program knows, from its next start on.
    #[cfg(feature = "test-support")]
    pub(crate) fn set_format_version(&self, agent: usize, version: u8) {
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(agent) {
            slot.format_version = Some(version);
        }
    }

    /// The format version of the program that an agent is started with. Some agents go back to an older one, as long as
    /// the cluster doesn't use a newer one.
    #[cfg(feature = "test-support")]
    fn choose_release(&self, agent: usize) -> u8 {
        if let Some(version) = self.0.slots.borrow().get(agent).and_then(|slot| slot.format_version) {
            return version;
        }
        if !self.0.config.mixed_releases {
            return FORMAT_VERSION;
        }
        let chosen = match self.0.rng.borrow_mut().below(8) {
            0 => OLDEST_FORMAT_VERSION,
            1 => crate::state_machine::SETS_VERSION,
            2 => FORMAT_VERSION,
            3 => crate::state_machine::BATCHES_VERSION,
            _ => ARTIFICIAL_VERSION,
        };
        self.0.disks.iter().map(|disk| disk.version()).fold(chosen, u8::max)
    }

    /// Records the result of a start.
    fn record_start(&self, agent: usize, result: Result<Agent, String>) {
        if result.is_ok() {
            self.0.recorder.record_agent_ready(agent);
        }
        self.0.tracer.note(match &result {
            Ok(_) => TraceEvent::Ready { agent },
            Err(error) => TraceEvent::NotStarted { agent, error: error.clone() },
        });
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(agent) {
            match result {
                Ok(agent) => (slot.agent, slot.starting) = (Some(agent), None),
                Err(error) => slot.error = Some(error),
            }
        }
        self.0.changed.notify_waiters();
        self.0.stoppable.notify_waiters();
    }
}
