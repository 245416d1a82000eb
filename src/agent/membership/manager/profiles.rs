//! Asks the members for the settings that the membership lacks: their zones, and whether they are founders.
//!
//! Settings change only at a start, so one answer for each start is enough. Until then, a member's zone is its host.
//!
//! A founder in memory also tells its list. That shows which other members are founders, even those that have ended.
//! Every quorum contains a founder (`planner/founders_majority.rs`), so a leader learns of them from its voters.
//!
//! Rejected: storing the zone in the membership. That needs a new format, after which no cluster can roll back.

use std::{sync::Arc, time::Duration};

use super::{MembershipManager, view::MembershipView};
use crate::{
    agent::{
        forming::bootstrap::{BootstrapRequest, BootstrapResponse, REQUEST_TIMEOUT, send_request},
        membership::planner::MemberKind,
    },
    codec,
    config::AddressKind,
    raft::{Member, Membership, Seat},
    rpc::MemberProfile,
    runtime::lock,
    types::NodeId,
};

/// What the leader has asked one member.
#[derive(Default)]
pub(super) struct AskedProfile {
    /// The start that has answered, or is being asked.
    start_number: Option<u64>,
    /// It may be that of an earlier start.
    answer: Option<MemberProfile>,
    /// The founders in its settings, if it is one of them and in memory.
    founders: Vec<String>,
}

impl MembershipManager {
    pub(super) fn profile_of(&self, node: NodeId) -> Option<MemberProfile> {
        if node == self.node {
            return Some(self.live.profile());
        }
        lock(&self.profiles).get(&node)?.answer.clone()
    }

    /// The addresses of the founders. Empty if there are none, or if one of them is durable: the next bootstrap needs
    /// its promise, which it has stored for this cluster.
    pub(super) fn founders_in_memory(&self, membership: &Membership) -> Vec<String> {
        let mut founders = self.live.own_founders().unwrap_or_default().to_vec();
        founders.extend(lock(&self.profiles).values().flat_map(|asked| asked.founders.iter().cloned()));

        let mut durable = membership.members.values().filter(|seat| !seat.member.in_memory);
        if durable.any(|seat| founders.contains(&seat.member.addr)) {
            founders.clear();
        }
        founders
    }

    /// Whether this leader would know of founders in memory. It changes no voters before that.
    pub(super) fn knows_founders(&self, view: &MembershipView) -> bool {
        let cluster = view.cluster_view(self);
        let may_be_unknown_founder = |(node, seat): (&NodeId, &Seat)| {
            seat.is_voter
                && seat.member.in_memory
                && cluster.is_reachable(node)
                && self.profile_of(*node).is_none()
        };
        view.members.values().any(|member| member.kind == MemberKind::FounderInMemory)
            || !view.membership.members.iter().any(may_be_unknown_founder)
    }

    pub(super) fn zone_of(&self, node: NodeId, member: &Member) -> String {
        if let Some(label) = self.profile_of(node).and_then(|profile| profile.zone) {
            return label;
        }
        match (self.settings.backends.address_kind(), member.addr.rsplit_once(':')) {
            (AddressKind::HostAndPort, Some((host, _))) => host.to_owned(),
            _ => member.addr.clone(),
        }
    }

    /// Asks the members that have not answered yet. Doesn't wait, which would be a gap in the observation of the members.
    pub(super) fn ask_for_profiles(self: &Arc<Self>) {
        if !self.consensus.has_recent_quorum_ack() {
            return;
        }
        let members = self.consensus.membership().members;
        lock(&self.profiles).retain(|node, _| members.contains_key(node));

        for (node, Seat { member, .. }) in members {
            // The leader of a fixed membership doesn't observe its members.
            let is_silent = lock(&self.unreachable).contains(&node)
                || self.is_fixed && self.consensus.peer_delay(node).is_none();
            if node == self.node || is_silent {
                continue;
            }
            let start_number = Some(member.start_number);
            if lock(&self.profiles).entry(node).or_default().start_number.replace(member.start_number)
                == start_number
            {
                continue;
            }

            let manager = self.clone();
            self.tasks.spawn(async move {
                let answer = manager.ask_for_profile(node, &member).await;
                let mut profiles = lock(&manager.profiles);
                let Some(asked) = profiles.get_mut(&node).filter(|asked| asked.start_number == start_number)
                else {
                    return;
                };
                match answer {
                    Some((profile, founders)) => {
                        *asked = AskedProfile { start_number, answer: Some(profile), founders };
                    }
                    None => asked.start_number = None,
                }
            });
        }
    }

    /// The member's profile, and its list if it is a founder in memory. `None` without a clear answer.
    async fn ask_for_profile(&self, node: NodeId, member: &Member) -> Option<(MemberProfile, Vec<String>)> {
        let within =
            REQUEST_TIMEOUT + self.consensus.peer_delay(node).map(|it| it.round_trip).unwrap_or_default();
        let profile = MemberProfile::ask(&*self.transport, &member.addr, node, within).await?;
        if profile.is_founder && member.in_memory {
            return Some((profile, self.ask_for_founders(node, member, within).await?));
        }
        Some((profile, Vec::new()))
    }

    /// Greets a founder as founders greet each other, but with an empty list. It objects with its own.
    async fn ask_for_founders(&self, node: NodeId, member: &Member, within: Duration) -> Option<Vec<String>> {
        let greeting = BootstrapRequest::Hello { founders: Vec::new(), node: self.node };
        let response =
            send_request(&*self.transport, (&member.addr, Some(node)), &greeting, within).await.ok()?;
        match codec::decode(&response).ok()? {
            BootstrapResponse::DifferentFounders { founders } => Some(founders),
            _ => None,
        }
    }
}
