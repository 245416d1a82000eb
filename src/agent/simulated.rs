//! Methods of [`Agent`] and its builder for simulations.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

pub(crate) use super::backends::{Backend, Storage};
use super::{Agent, AgentBuilder, node::Node};
use crate::{raft::ApplyListener, rpc::Call, runtime, types::NodeId};

impl AgentBuilder {
    /// Takes back the short `dead_after` of a simulation.
    #[cfg(feature = "test-support")]
    #[doc(hidden)]
    pub fn default_dead_after(mut self) -> Self {
        self.dead_after = None;
        self
    }

    /// Skips the bootstrap wait, unless the script has set its length.
    pub(crate) fn without_default_wait(self) -> Self {
        if self.ttl_max.is_none() { self.danger_holders_gone() } else { self }
    }

    /// Uses a simulated network and storage.
    pub(crate) fn backend(mut self, backend: Arc<dyn Backend>) -> Self {
        self.backends.backend = Some(backend);
        self
    }

    /// Calls this listener for each entry that the agent applies, before all other listeners.
    pub(crate) fn apply_listener(mut self, listener: Arc<dyn ApplyListener>) -> Self {
        self.backends.listener = Some(listener);
        self
    }
}

impl Agent {
    /// The voters, if this agent is the leader, a quorum answered a moment ago, and no change of voters is running.
    pub(crate) fn settled_voters(&self) -> Option<BTreeSet<NodeId>> {
        let node = self.current_node()?;
        let consensus = node.consensus();
        let membership = consensus.membership();
        let is_settled = membership.is_committed && !membership.is_joint && consensus.has_recent_quorum_ack();
        let voters = membership.members.into_iter().filter(|(_, seat)| seat.is_voter);
        is_settled.then(|| voters.map(|(node, _)| node).collect())
    }

    /// Whether the committed membership has a later start of this member, or lacks a member that was removed.
    pub(crate) fn knows_later_start(&self, node: NodeId, start_number: u64, was_removed: bool) -> bool {
        let Some(current) = self.current_node() else { return false };
        let membership = current.consensus().membership();
        let listed = membership.members.get(&node);
        membership.is_committed && listed.map_or(was_removed, |seat| seat.member.start_number > start_number)
    }
}

/// [`LateExpiryOfLastStart`](crate::runtime::injected_bug::InjectedBug::LateExpiryOfLastStart): the leader gets the request a
/// second time, and ends the leases that this agent has by then.
pub(super) async fn expire_leases_late(node: Arc<Node>) {
    const DELAY: Duration = Duration::from_secs(2);
    runtime::sleep(DELAY).await;
    let leases = node.replica().read().table().lease_ids_of(node.id()).collect();
    let _ = node.router().leader().call(&Call::expire_now(leases), DELAY).await;
}

/// [`RelayConfirmsRenewal`](crate::runtime::injected_bug::InjectedBug::RelayConfirmsRenewal): the response that extends all leases,
/// if this is a renewal.
pub(super) fn confirm_renewal(method: crate::transport::Method, payload: &[u8]) -> Option<bytes::Bytes> {
    use crate::{
        codec,
        rpc::{LEADER_REQUEST, RenewResult, Request, Response},
    };
    let Ok(Request::RenewInTerm { leases, .. }) = codec::decode(payload) else { return None };
    let response = Response::Renewed(vec![RenewResult::Extended; leases.len()]);
    (method == LEADER_REQUEST).then(|| codec::encode(&response).into())
}
