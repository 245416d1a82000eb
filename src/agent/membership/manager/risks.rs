//! What the leader tells operators about zones, beyond the number of failures that the cluster survives.

use std::collections::{BTreeMap, BTreeSet};

use super::MembershipManager;
use crate::{
    raft::Membership,
    rpc::{ClusterHealth, MemberReport},
    types::{NodeId, user},
};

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
                 agents evenly over three zones or more (`zone`, --zone)",
                user(name),
                zone.votes,
                health.reachable_voters
            ));
        }
    }
}
