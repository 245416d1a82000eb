//! Asks the members for the settings that the membership lacks: their zones, and whether they are founders.
//!
//! Settings change only at a start, so one answer for each start is enough. Until then, a member's zone is its host, and a member in
//! memory counts as a founder.
//!
//! Release 0.1.6 and older ones don't know the question. The leader greets them as founders greet each other, but with an empty list.
//! A founder objects with its own list, and any other member returns the greeting.
//!
//! Rejected: storing the zone in the membership. That needs a new format, after which no cluster can roll back.

use std::sync::Arc;

use super::MembershipManager;
use crate::{
    agent::{
        forming::bootstrap::{BootstrapRequest, BootstrapResponse, REQUEST_TIMEOUT, send_request},
        membership::planner::MemberKind,
    },
    codec,
    config::AddressKind,
    raft::{Member, Seat},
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
}

impl MembershipManager {
    pub(super) fn profile_of(&self, node: NodeId) -> Option<MemberProfile> {
        if node == self.node {
            return Some(self.live.profile());
        }
        lock(&self.profiles).get(&node)?.answer.clone()
    }

    pub(super) fn kind_of(&self, node: NodeId, member: &Member) -> MemberKind {
        if !member.in_memory {
            MemberKind::Durable
        } else if self.profile_of(node).is_none_or(|profile| profile.is_founder) {
            MemberKind::FounderInMemory
        } else {
            MemberKind::InMemory
        }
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
                match profiles.get_mut(&node).filter(|asked| asked.start_number == start_number) {
                    Some(asked) if answer.is_some() => asked.answer = answer,
                    Some(asked) => asked.start_number = None,
                    None => {}
                }
            });
        }
    }

    /// `None` without a clear answer.
    async fn ask_for_profile(&self, node: NodeId, member: &Member) -> Option<MemberProfile> {
        let within =
            REQUEST_TIMEOUT + self.consensus.peer_delay(node).map(|it| it.round_trip).unwrap_or_default();
        if let Some(profile) = MemberProfile::ask(&*self.transport, &member.addr, node, within).await.ok()? {
            return Some(profile);
        }

        // The member has an older release. All agents should have the same `expect`.
        let greeting = BootstrapRequest::Hello { founders: Vec::new(), node: self.node };
        let response =
            send_request(&*self.transport, (&member.addr, Some(node)), &greeting, within).await.ok()?;
        let is_founder = match codec::decode(&response).ok()? {
            BootstrapResponse::Hello { .. } => false,
            BootstrapResponse::DifferentFounders { .. } => true,
            _ => return None,
        };
        Some(MemberProfile { zone: None, is_founder, ..self.live.profile() })
    }
}
