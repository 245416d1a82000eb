//! Notices that a cluster in memory is lost: a majority of its voters has ended, and can't come back.
//!
//! This file asks the others, and `fleet/belonging.rs` decides. The agent then forgets the cluster and starts again as a new member.
//! `bootstrap.rs` explains why that is safe, even if the decision is wrong.
//!
//! With discovery, an agent with a data directory does the same until it has stored the first entry for the lease table. Its
//! cluster may never have got going, and it has helped to grant nothing.
//!
//! Because the agents start again as if they had crashed, there is only one way to form a cluster.
//!
//! Rejected: continuing with the state of the survivors, which may lack the last grants; a marker file, which a container
//! loses.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use super::bootstrap::{BootstrapRequest, BootstrapResponse, Bootstrapper, send_request};
use crate::{
    agent::{
        context::NodeContext,
        fleet::{
            belonging::{self, Decision, Evidence, Loss},
            discovery::{Certainty, Discovery},
            voters::{Sightings, Voters},
        },
        settings::AgentSettings,
    },
    codec,
    raft::Consensus,
    runtime::{self, injected_bug::injected, lock},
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
    pub(crate) async fn wait_until_lost(&self) -> Loss {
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
                let voters = self.voters();
                if let Decision::GiveUp(loss) = self.ask_others(&voters).await
                    && self.can_forget()
                {
                    if let Some(discovery) = self.settings.discovery().filter(|_| loss == Loss::MajorityEnded)
                    {
                        *lock(&discovery.survived) = Some(voters);
                    }
                    return loss;
                }
                runtime::sleep(timing.election_timeout_min).await;
            }
        }
        self.bootstrapper.set_may_forget(false);
        std::future::pending().await
    }

    /// An agent without a log has no voters: if it promised to join a new cluster, only the founder that forms it counts.
    /// Otherwise it has nothing to lose, and can look for a cluster again.
    fn voters(&self) -> Voters {
        let members = self.consensus.membership().members;
        let coordinator = self.bootstrapper.plan().filter(|_| members.is_empty());
        let coordinator = coordinator.and_then(|mut plan| plan.members.remove_entry(&plan.coordinator));
        let voters = members.into_iter().filter(|(_, (_, is_voter))| *is_voter);
        let members = voters.map(|(node, (member, _))| (node, member)).chain(coordinator).collect();
        let mut voters = Voters { members, sets: self.consensus.voter_sets() };
        if voters.sets.is_empty() {
            voters.sets.push(voters.members.keys().copied().collect());
        }
        voters
    }

    /// Asks the voters, and the agents in the settings.
    async fn ask_others(&self, voters: &Voters) -> Decision {
        injected!(LostClusterNotNoticed => return Decision::Continue);
        let (own_address, discovery) = (self.settings.address.get(), self.settings.discovery());
        let of_voters: Vec<&String> = voters.members.values().map(|voter| &voter.addr).collect();
        let mut sightings = Sightings::default();
        if let Some(discovery) = discovery {
            let unlisted =
                discovery.unlisted(&*self.transport, &own_address, of_voters.clone(), Certainty::ManyAnswers);
            sightings.unlisted = unlisted.await.into_iter().cloned().collect();
            sightings.taken.insert(own_address.clone());
        }
        let known = discovery.map_or_else(|| self.settings.start_mode.addresses(), Discovery::last_hosts);
        let mut addresses: BTreeSet<&String> = known.iter().chain(of_voters).collect();
        // A contact may show that the cluster lives, but never that a voter has ended: it may be a stranger with the same name.
        let mut contacts = self.settings.contacts.kin();
        contacts.retain(|contact| !addresses.contains(contact));
        addresses.extend(&contacts);
        addresses.remove(&own_address);
        let found = futures_util::future::join_all(addresses.into_iter().map(|address| async move {
            (address, self.identify(address, self.settings.timing.election_timeout_max).await)
        }));
        sightings.running.insert(self.settings.name.as_str().to_owned(), self.node_id);
        let mut has_living_member = false;
        for (address, found) in found.await {
            match found {
                Found::LivingMember => has_living_member = true,
                _ if contacts.contains(address) => {}
                Found::Agent { name, node } => {
                    sightings.running.insert(name, node);
                    // Founders keep their names, and may swap their addresses.
                    sightings.taken.extend(discovery.map(|_| address.clone()));
                }
                Found::OtherCluster => drop(sightings.taken.insert(address.clone())),
                Found::Nothing => {}
            }
        }
        let has_commands = self.consensus.has_commands();
        belonging::decide(&Evidence::Leaderless {
            voters,
            sightings: &sightings,
            has_living_member,
            has_commands,
        })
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
