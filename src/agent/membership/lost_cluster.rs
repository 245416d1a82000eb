//! Notices that a cluster in memory is lost: a majority of its voters has ended, and can't come back.
//!
//! A voter without a data directory has ended if an agent with its name answers under another node id. With discovery, replacements
//! have other names: a voter has also ended if it isn't listed any more, or if another node answers at its address. The agent then
//! forgets the cluster and starts again as a new member. `bootstrap.rs` explains why that is safe, even if this file is wrong.
//!
//! With discovery, an agent with a data directory does the same until it has stored the first entry for the lease table. Its
//! cluster may never have got going, and it has helped to grant nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::bootstrap::{BootstrapRequest, BootstrapResponse, Bootstrapper, send_request};
use crate::{
    agent::{context::NodeContext, settings::AgentSettings},
    codec,
    raft::Consensus,
    runtime::{self, injected_bug::injected},
    transport::{CallError, Transport},
    types::{ClusterId, NodeId},
};

/// An agent that hears no leader for this many of the longest election timeouts asks the others whether they have ended.
pub(crate) const SILENT_ELECTIONS: u32 = 4;

/// The answer from an address.
enum Found {
    /// A member of this cluster that hears a leader, or waits for one as long as it takes.
    LivingMember,
    Agent {
        name: String,
        node: NodeId,
    },
    OtherCluster,
    Nothing,
}

/// See the module's documentation.
pub(crate) struct LostClusterDetector {
    settings: Arc<AgentSettings>,
    node_id: NodeId,
    cluster: ClusterId,
    consensus: Consensus,
    transport: Arc<dyn Transport>,
    bootstrapper: Arc<Bootstrapper>,
}

impl LostClusterDetector {
    pub(crate) fn new(context: &NodeContext, bootstrapper: Arc<Bootstrapper>) -> Self {
        let NodeContext { settings, node_id, cluster, consensus, transport, .. } = context.clone();
        Self { settings, node_id, cluster, consensus, transport, bootstrapper }
    }

    /// Whether this agent has nothing of its cluster that must survive it.
    fn can_forget(&self) -> bool {
        !self.settings.backends.is_durable()
            || self.settings.discovery().is_some() && !self.consensus.has_commands()
    }

    /// Waits until the cluster is lost. Cancel-safe.
    pub(crate) async fn wait_until_lost(&self) {
        let AgentSettings { timing, clock, .. } = &*self.settings;
        let silence_max = timing.election_timeout_max * SILENT_ELECTIONS;
        let mut last_message = self.consensus.last_leader_message();
        let mut last_heard = clock.now();
        let mut has_heard = false;
        while self.can_forget() {
            runtime::sleep(timing.heartbeat).await;
            let now = clock.now();
            let message = self.consensus.last_leader_message();
            if message != last_message || self.consensus.has_recent_quorum_ack() {
                (last_message, last_heard, has_heard) = (message, now, true);
            }
            // If the clock goes back, the agent doesn't wait for the lost time as well.
            last_heard = last_heard.min(now);
            let silence = now.since(last_heard);
            self.bootstrapper.set_may_forget(!has_heard || silence >= timing.election_timeout_max);
            if silence >= silence_max {
                if self.is_cluster_lost().await && self.can_forget() {
                    return;
                }
                runtime::sleep(timing.election_timeout_min).await;
            }
        }
        self.bootstrapper.set_may_forget(false);
        std::future::pending().await
    }

    /// Asks the voters, and the agents in the settings. An agent without a log has no voters: if it promised to join a
    /// new cluster, only the founder that forms it counts. Otherwise it has nothing to lose, and can look for a cluster
    /// again.
    async fn is_cluster_lost(&self) -> bool {
        injected!(LostClusterNotNoticed => return false);
        let members = self.consensus.membership().members;
        let mut voters: BTreeMap<NodeId, (String, String)> = members
            .iter()
            .filter(|(_, (_, is_voter))| *is_voter)
            .map(|(node, (member, _))| (*node, (member.agent.clone(), member.addr.clone())))
            .collect();
        if members.is_empty()
            && let Some(plan) = self.bootstrapper.plan()
            && let Some(member) = plan.members.get(&plan.coordinator)
        {
            voters.insert(plan.coordinator, (member.agent.clone(), member.addr.clone()));
        }
        let own_address = self.settings.address.get();
        let unlisted = match self.settings.discovery() {
            Some(discovery) => {
                let addresses: Vec<&String> = voters.values().map(|(_, address)| address).collect();
                discovery.unlisted(&*self.transport, &own_address, addresses).await
            }
            None => BTreeSet::new(),
        };
        let known = self.settings.start_mode.addresses();
        let mut addresses: BTreeSet<&String> = known.iter().collect();
        addresses.extend(voters.values().map(|(_, address)| address));
        addresses.remove(&own_address);
        let found = futures_util::future::join_all(addresses.into_iter().map(|address| async move {
            (address, self.identify(address, self.settings.timing.election_timeout_max).await)
        }));
        let mut running = BTreeMap::from([(self.settings.name.as_str().to_owned(), self.node_id)]);
        let mut elsewhere = BTreeSet::new();
        // With discovery, every address at which an agent answers. A voter that still runs is found by its name.
        let mut taken: BTreeSet<&String> =
            self.settings.discovery().map(|_| &own_address).into_iter().collect();
        for (address, found) in found.await {
            match found {
                Found::LivingMember => return false,
                Found::Agent { name, node } => {
                    running.insert(name, node);
                    taken.extend(self.settings.discovery().map(|_| address));
                }
                Found::OtherCluster => drop(elsewhere.insert(address)),
                Found::Nothing => {}
            }
        }
        let is_left = |node: &NodeId| {
            let Some((agent, address)) = voters.get(node) else { return true };
            let is_gone = [&elsewhere, &taken, &unlisted].iter().any(|addresses| addresses.contains(address));
            running.get(agent).map_or(!is_gone, |present| present == node)
        };
        // During a change, the cluster needs both the old and the new voters.
        let mut sets = self.consensus.voter_sets();
        if sets.is_empty() {
            sets.push(voters.keys().copied().collect());
        }
        sets.iter().any(|set| set.iter().filter(|node| is_left(node)).count() <= set.len() / 2)
    }

    async fn identify(&self, address: &str, within: Duration) -> Found {
        let request = BootstrapRequest::Identify;
        match send_request(self.transport.as_ref(), (address, None), &request, within).await {
            Ok(response) => match codec::decode(&response) {
                Ok(BootstrapResponse::Hello { cluster, may_forget: false, .. })
                    if cluster == Some(self.cluster) =>
                {
                    Found::LivingMember
                }
                Ok(BootstrapResponse::Hello { node, agent, .. }) => Found::Agent { name: agent, node },
                _ => Found::Nothing,
            },
            Err(CallError::NotSent { reason, .. }) if reason.is_other_cluster() => Found::OtherCluster,
            Err(_) => Found::Nothing,
        }
    }
}
