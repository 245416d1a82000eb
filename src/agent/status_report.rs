//! Builds the [`StatusReport`] of an agent.

use std::sync::Arc;

use super::{context::NodeContext, lifecycle::Lifecycle, live_state::LiveState, settings::AgentSettings};
use crate::{
    error::StartError,
    raft::{Consensus, Replica, Seat},
    rpc::{MemberRole, MemberStatus, StatusReport},
    runtime::lock,
    types::{ClusterId, NodeId},
};

/// The status of an agent that has no node yet, or whose start has failed with this error.
pub(super) fn without_node(live: &LiveState, error: Option<&StartError>) -> StatusReport {
    let settings = &live.settings;
    let starting = lock(&live.latest_node).upgrade();
    StatusReport {
        agent: settings.name.clone(),
        node: NodeId::default(),
        cluster: ClusterId::from_bits(0),
        address: live.address.get(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        role: MemberRole::Learner,
        term: 0,
        leader: None,
        applied: 0,
        members: Vec::new(),
        leases: 0,
        waiters: 0,
        memory_used: 0,
        memory_budget: 0,
        durable: settings.backends.is_durable(),
        timing: settings.timing,
        stopped: error.map(ToString::to_string),
        format_version: 0,
        has_quorum: false,
        behind: starting.map_or(0, |node| node.consensus().unapplied_commands()),
    }
}

/// Reports the status of a node.
pub(super) struct StatusReporter {
    settings: Arc<AgentSettings>,
    live: Arc<LiveState>,
    node_id: NodeId,
    cluster: ClusterId,
    lifecycle: Arc<Lifecycle>,
    consensus: Consensus,
    replica: Arc<Replica>,
}

impl StatusReporter {
    pub(super) fn new(context: &NodeContext) -> Self {
        let NodeContext { settings, live, node_id, cluster, lifecycle, consensus, replica, .. } =
            context.clone();
        Self { settings, live, node_id, cluster, lifecycle, consensus, replica }
    }

    pub(super) fn report(&self) -> StatusReport {
        let leadership = self.consensus.leadership();
        let has_quorum = self.consensus.has_quorum();
        // Without a quorum, the membership can't record that a member has moved.
        let announced = |node: NodeId| if has_quorum { None } else { self.consensus.address_of(node) };
        let members: Vec<MemberStatus> = self
            .consensus
            .membership()
            .members
            .into_iter()
            .map(|(node, Seat { member, is_voter: voter })| MemberStatus {
                node,
                agent: member.agent,
                address: announced(node).unwrap_or(member.addr),
                voter,
            })
            .collect();
        let is_voter = members.iter().any(|member| member.node == self.node_id && member.voter);
        let (applied, counts, memory_used, memory_budget, format_version) = {
            let reading = self.replica.read();
            let table = reading.table();
            let memory = (table.memory_used(), table.memory_budget());
            (reading.index(), table.counts(), memory.0, memory.1, table.version())
        };
        StatusReport {
            agent: self.settings.name.clone(),
            node: self.node_id,
            cluster: self.cluster,
            address: self.live.address.get(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: MemberRole::new(leadership.is_leader, is_voter),
            term: leadership.term,
            leader: leadership.leader,
            applied,
            members,
            leases: counts.leases as u64,
            waiters: counts.waiters as u64,
            memory_used,
            memory_budget,
            durable: self.settings.backends.is_durable(),
            timing: self.live.settings.timing,
            stopped: self.lifecycle.stop_reason(),
            format_version,
            has_quorum,
            behind: self.consensus.unapplied_commands(),
        }
    }
}
