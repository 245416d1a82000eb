//! The builder for each start of a simulated agent. Nothing here draws a random number, so a change keeps the faults of each seed.

use std::sync::Arc;

use super::{Shared, SimCluster, first_address, machine};
use crate::{
    Agent, AgentBuilder,
    chaos::{
        environment::{
            backend::{ApplyRecorder, SimBackend},
            dns::{DNS_NAME, RUNNING_NAME},
            gossip::CLUSTER_NAME,
        },
        executor::MachineClock,
    },
    runtime::injected_bug::injected,
    types::Drift,
};

/// The number of election timeouts after which a silent voter counts as dead. A silent learner is removed after twice
/// that time. This is nearly the shortest time allowed, so that both happen within a simulated minute.
const DEAD_AFTER_ELECTIONS: u32 = 11;

impl SimCluster {
    pub(super) fn builder_of(&self, agent: usize, incarnation: u32) -> AgentBuilder {
        let mut builder = self.cluster_settings(agent);
        builder = self.with_machine(builder, agent, incarnation);
        builder = self.with_peers(builder, agent);

        // After ours, so that the script can replace them. It may call the simulation, so no slot is borrowed meanwhile.
        let configure = self.0.slots.borrow()[agent].configure.clone();
        if let Some(configure) = configure {
            builder = configure(builder);
        }

        if self.may_skip_bootstrap_wait(agent) { builder.without_default_wait() } else { builder }
    }

    /// Its name and address, and what is the same for all agents.
    fn cluster_settings(&self, agent: usize) -> AgentBuilder {
        let config = &self.0.config;
        let mut timing = config.timing;
        injected!(NoDriftMargin => timing.clock_drift_max = Drift::from_ppm(0).unwrap_or(timing.clock_drift_max));
        let dead_after = timing.election_timeout_max * DEAD_AFTER_ELECTIONS;

        let name_of = self.0.slots.borrow()[agent].name_of.unwrap_or(agent);
        Agent::builder(format!("agent-{name_of}"))
            .listen(self.address(agent))
            .timing(timing)
            .quotas(config.quotas)
            .voters_max(config.voters_max)
            .dead_after(dead_after)
            .forget_after(dead_after * 2)
    }

    /// Adds the simulated clock, network and disk, and records each entry that the agent applies.
    fn with_machine(&self, builder: AgentBuilder, agent: usize, incarnation: u32) -> AgentBuilder {
        let Shared { executor, tracer, recorder, network, config, disks, .. } = &*self.0;
        let clock = MachineClock { clocks: executor.clocks().clone(), machine: machine(agent) };
        let apply_recorder = ApplyRecorder {
            agent,
            incarnation,
            disk: disks[agent].clone(),
            tracer: tracer.clone(),
            recorder: recorder.clone(),
        };
        let backend = SimBackend {
            agent,
            network: network.clone(),
            disk: disks[agent].clone(),
            compaction: config.compaction,
            recorder: recorder.clone(),
            in_memory: self.starts_in_memory(agent),
        };
        builder.clock(Arc::new(clock)).apply_listener(Arc::new(apply_recorder)).backend(Arc::new(backend))
    }

    /// Adds the way in which it finds the others: hints, DNS, or a list of founders.
    fn with_peers(&self, builder: AgentBuilder, agent: usize) -> AgentBuilder {
        // An agent under another DNS name belongs to another fleet, which has no hints.
        let dns_name = self.0.network.dns().name_of(agent);
        let hints = self.hints_of(agent).filter(|_| dns_name == DNS_NAME);
        let slot = &self.0.slots.borrow()[agent];
        let mut builder = builder.learner_only(slot.learner_only);

        if let Some(hints) = hints {
            return builder.peers(&hints).cluster_name(CLUSTER_NAME);
        }

        if slot.discovers {
            let builder = builder.discover([dns_name]);
            return if let Some(expect) = slot.expect { builder.expect(expect) } else { builder };
        }

        if let Some(founders) = &slot.founders {
            return builder.founders(founders.iter().copied().map(first_address));
        }

        // Spares may get votes, so the list must cover them. With their addresses, the founders would wait for them.
        let config = &self.0.config;
        let spares = (config.spares > 0).then(|| RUNNING_NAME.to_owned());
        builder.allows_even_voters = true;
        // Their first start skips the bootstrap wait, and so has no limit. A restart must not bring one.
        builder.allows_any_ttl = !config.in_memory && !slot.in_memory;
        builder = builder
            .discover((0..config.agents).map(first_address).chain(spares))
            .advertise(self.address(agent));
        if slot.joins { builder } else { builder.expect(config.agents) }
    }

    fn starts_in_memory(&self, agent: usize) -> bool {
        self.0.config.in_memory || self.0.slots.borrow()[agent].in_memory
    }

    /// Without an earlier grant, the first leases needn't wait for the end of older ones. Agents in memory and fleets wait anyway,
    /// as real ones do.
    fn may_skip_bootstrap_wait(&self, agent: usize) -> bool {
        let has_granted =
            self.0.recorder.write(|history| history.clusters.values().any(|run| !run.leases.is_empty()));
        !has_granted && !self.starts_in_memory(agent) && !self.0.slots.borrow()[agent].discovers
    }
}
