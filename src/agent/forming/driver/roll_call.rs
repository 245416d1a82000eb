//! A member that hears no leader asks which agents run at the addresses of its voters.

use std::collections::BTreeSet;

use super::{Driver, own_cluster};
use crate::{
    agent::{
        context::NodeContext,
        fleet::discovery::Certainty,
        forming::{
            belonging::{
                protocol::{Event, RollCall},
                voters::{Sightings, Voters},
            },
            bootstrap::{BootstrapRequest, BootstrapResponse, send_request},
        },
    },
    codec,
    transport::CallError,
    types::{ClusterId, NodeId},
};

/// The answer from an address.
enum Found {
    /// A member of this cluster that won't forget it: the member hears a leader, or keeps the cluster in its data
    /// directory.
    LivingMember,
    Agent {
        name: String,
        node: NodeId,
    },
    OtherCluster,
    Nothing,
}

impl Driver {
    /// An agent without a log has no voters: if it promised to join a new cluster, only the founder that forms it counts.
    fn voters(&self, node: &NodeContext) -> Voters {
        let mut voters = own_cluster::describe(node).voters;
        if voters.members.is_empty() {
            let plan = self.bootstrapper.plan();
            voters.members.extend(plan.and_then(|mut plan| plan.members.remove_entry(&plan.coordinator)));
        }
        if voters.sets.is_empty() {
            voters.sets.push(voters.members.keys().copied().collect());
        }
        voters
    }

    /// Asks the voters, and the listed agents.
    pub(super) async fn call_roll(&self, node: &NodeContext, is_whole: bool) -> Event {
        let voters = self.voters(node);
        let own_address = self.live.address.get();
        let of_voters: Vec<&String> = voters.members.values().map(|voter| &voter.addr).collect();
        let resolver = &self.live.resolver;
        let unlisted =
            resolver.unlisted(&*self.transport, &own_address, of_voters.clone(), Certainty::ManyAnswers);
        let mut sightings = Sightings {
            unlisted: unlisted.await.into_iter().cloned().collect(),
            taken: BTreeSet::from([own_address.clone()]),
            ..Sightings::default()
        };

        let known = resolver.last_hosts();
        // A contact may show that the cluster lives, but never that a voter has ended: it may be a stranger with the same name.
        let mut contacts = self.live.belonging.kin();
        contacts.retain(|contact| !known.contains(contact) && !of_voters.contains(&contact));
        let mut others: BTreeSet<String> = known.into_iter().chain(contacts.clone()).collect();
        others.retain(|host| *host != own_address && !of_voters.contains(&host));
        let due = others.len();
        if !is_whole {
            let members = own_cluster::describe(node).members;
            others = self.live.belonging.lock().sample_for_roll_call(&others, &voters, &members);
        }

        let mut addresses: BTreeSet<&String> = others.iter().chain(of_voters).collect();
        addresses.remove(&own_address);
        let found = futures_util::future::join_all(
            addresses
                .into_iter()
                .map(|address| async move { (address, self.identify(address, node.cluster).await) }),
        );
        sightings.running.insert(self.settings.name.as_str().to_owned(), self.node_id);
        let mut has_living_member = false;
        let found = found.await;
        let silent = found.iter().filter(|(_, found)| matches!(found, Found::Nothing)).count();
        for (address, found) in found {
            match found {
                Found::LivingMember => has_living_member = true,
                _ if contacts.contains(address) => {}
                Found::Agent { name, node } => {
                    sightings.running.insert(name, node);
                    sightings.taken.insert(address.clone());
                }
                Found::OtherCluster => drop(sightings.taken.insert(address.clone())),
                Found::Nothing => {}
            }
        }
        Event::RollCall(Box::new(RollCall {
            is_voter: voters.members.contains_key(&self.node_id),
            unasked: due - others.len(),
            silent,
            voters,
            sightings,
            has_living_member,
            node: own_cluster::describe(node),
        }))
    }

    async fn identify(&self, address: &str, own: ClusterId) -> Found {
        let within = self.settings.timing.election_timeout_max;
        let request = BootstrapRequest::Identify;
        match send_request(self.transport.as_ref(), (address, None), &request, within).await {
            Ok(response) => match codec::decode(&response) {
                Ok(BootstrapResponse::Hello { cluster, may_forget: false, .. }) if cluster == Some(own) => {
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
