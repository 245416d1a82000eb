//! What the leader tells operators about zones and mixed storage, beyond the number of failures that the cluster survives.

use std::collections::{BTreeMap, BTreeSet};

use super::MembershipManager;
use crate::{
    raft::{Membership, Seat},
    rpc::{ClusterHealth, MemberReport},
    types::{NodeId, user},
};

const ONLY_FOUNDER: &str = "the only founder is in memory, so it has the only vote, and its restart ends the cluster with all \
    leases; to survive that, give all agents AgentBuilder::discover and AgentBuilder::expect in place of the founder";

/// The reachable members of one zone.
#[derive(Default)]
struct Zone {
    votes: usize,
    /// Different addresses, such as those of pods, prove no separate machines.
    has_unlabelled_voter: bool,
}

impl MembershipManager {
    /// Adds the warnings, the zones, and whether the cluster survives the loss of one.
    pub(crate) fn add_risks(&self, health: &mut ClusterHealth, members: &[MemberReport]) {
        let membership = self.consensus.membership();
        for (node, seat) in membership.members.iter().filter(|(node, _)| self.profile_of(**node).is_some()) {
            health.zones.insert(*node, self.zone_of(*node, &seat.member));
        }

        let reachable = members.iter().filter(|member| member.is_reachable(&self.timing));
        self.add_zone_risks(health, &membership, &reachable.map(|member| member.node).collect());

        if !self.is_fixed
            && let Ok(view) = self.view()
        {
            let cluster = view.cluster_view(self);
            let awaited =
                view.membership.members.iter().filter(|(node, _)| cluster.is_awaited_durable_agent(node));
            health.warnings.extend(awaited.map(|(_, seat)| describe_awaited_durable_agent(seat)));

            // Otherwise operators would wait for voters that no further agent can add.
            if let Some(allowed) = cluster.voters_max_for_founders() {
                health.expected_voters =
                    self.settings.expected_voters().map(|expected| expected.min(allowed));
                if allowed == 1 && view.members.len() > 1 {
                    health.warnings.push(ONLY_FOUNDER.to_owned());
                }
            }
            if let Some(allowed) = cluster.voters_max_for_durable_majority()
                && let Some(expected) = self.settings.expected_voters().filter(|expected| allowed < *expected)
            {
                health.expected_voters = Some(allowed);
                health.warnings.push(format!(
                    "the cluster keeps {allowed} voters instead of {expected}, because most of them need data directories; give more \
                     agents one (AgentBuilder::data_dir)"
                ));
            }
        }
    }

    fn add_zone_risks(
        &self,
        health: &mut ClusterHealth,
        membership: &Membership,
        reachable: &BTreeSet<NodeId>,
    ) {
        let mut zones: BTreeMap<String, Zone> = BTreeMap::new();
        for (node, seat) in membership.members.iter().filter(|(node, _)| reachable.contains(node)) {
            let Some(profile) = self.profile_of(*node) else { return };
            let zone = zones.entry(self.zone_of(*node, &seat.member)).or_default();
            zone.votes += usize::from(seat.is_voter);
            zone.has_unlabelled_voter |= seat.is_voter && profile.zone.is_none();
        }
        if membership.is_joint || !membership.is_committed {
            return;
        }

        let voting = zones.iter().filter(|(_, zone)| zone.votes > 0);
        health.zone_votes = voting.map(|(name, zone)| (name.clone(), zone.votes)).collect();
        if zones.len() < 2 {
            return;
        }

        let critical = Vec::from_iter(zones.iter().filter(|(_, zone)| zone.votes > health.failure_tolerance));
        if !critical.is_empty() {
            health.survives_zone_loss = Some(false);
        } else if zones.values().all(|zone| !zone.has_unlabelled_voter) {
            health.survives_zone_loss = Some(true);
        }

        // For a host with one vote, the failure tolerance says the same.
        for (name, zone) in
            critical.into_iter().filter(|(_, zone)| zone.votes > 1 || !zone.has_unlabelled_voter)
        {
            health.warnings.push(format!(
                "the loss of zone {} would stop the cluster, because it has {} of the {} reachable votes; if this lasts, spread the \
                 agents and their data directories evenly over three zones or more (AgentBuilder::zone)",
                user(name),
                zone.votes,
                health.reachable_voters
            ));
        }
    }
}

fn describe_awaited_durable_agent(Seat { member, is_voter }: &Seat) -> String {
    let state = match (is_voter, member.learner_only) {
        (true, true) => "has stopped, and keeps its vote",
        (true, false) => "is unreachable, and keeps its vote",
        (false, _) => "is unreachable, and stays a member",
    };
    format!(
        "{} {state} because the cluster needs its data directory; start it again, or if it is gone for good, run `leasehold remove` \
         before you stop another durable agent",
        user(&member.agent)
    )
}
