//! [`MetAgents`]: the last answers of other agents in meetings. They tell a registration whom to ask first.
//!
//! A list of hundreds of addresses doesn't say which agents are members, or where the voters are after a move. No decision depends on
//! these answers, so an old one only costs a call.

use std::{collections::BTreeMap, sync::Mutex};

use crate::{
    rpc::Introduction,
    runtime::lock,
    types::{ClusterId, NodeId, limits::MEMBERS_MAX},
};

/// The most addresses that are remembered. Each member may have answered at an old and at a new one.
const ADDRESSES_MAX: usize = 2 * MEMBERS_MAX;

/// An agent that has answered with a cluster.
#[derive(Clone, Copy)]
pub(super) struct MetAgent {
    pub(super) node: NodeId,
    pub(super) has_leader: bool,
    cluster: ClusterId,
}

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct MetAgents(Mutex<BTreeMap<String, MetAgent>>);

impl MetAgents {
    /// Notes the answer from this address, or that none has come.
    pub(crate) fn note(&self, address: &str, answer: Option<&Introduction>) {
        let mut agents = lock(&self.0);
        agents.remove(address);
        let Some(Introduction { node, cluster: Some(cluster), .. }) = answer else { return };

        // Most of so many addresses are those of agents that have ended.
        if agents.len() >= ADDRESSES_MAX {
            agents.clear();
        }
        let agent = MetAgent { node: *node, has_leader: cluster.has_leader, cluster: cluster.id };
        agents.insert(address.to_owned(), agent);
    }

    /// The agents of this cluster, by address.
    pub(super) fn of_cluster(&self, cluster: ClusterId) -> BTreeMap<String, MetAgent> {
        let mut agents = lock(&self.0).clone();
        agents.retain(|_, agent| agent.cluster == cluster);
        agents
    }
}
