//! Asks the members for their zones, which the membership lacks.
//!
//! Settings change only at a start, so one answer for each start is enough. Until then, a member's zone is its host.
//!
//! Rejected: storing the zone in the membership. That needs a new format, after which no cluster can roll back.

use std::sync::Arc;

use super::MembershipManager;
use crate::{
    agent::forming::bootstrap::REQUEST_TIMEOUT,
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
            if node == self.node || lock(&self.unreachable).contains(&node) {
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
                    Some(profile) => asked.answer = Some(profile),
                    None => asked.start_number = None,
                }
            });
        }
    }

    /// `None` without a clear answer.
    async fn ask_for_profile(&self, node: NodeId, member: &Member) -> Option<MemberProfile> {
        let within =
            REQUEST_TIMEOUT + self.consensus.peer_delay(node).map(|it| it.round_trip).unwrap_or_default();
        MemberProfile::ask(&*self.transport, &member.addr, node, within).await
    }
}
