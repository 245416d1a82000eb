//! The type configuration for openraft, and short names for its types.

use openraft::{OptionalSend, RaftTypeConfig};
use serde::{Deserialize, Serialize};

use super::{proposal::Proposal, runtime_adapter::Runtime};
use crate::{codec::Since, state_machine::Outcome, types::NodeId};

/// The outcome of each command of an entry. openraft's own entries have none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ApplyResult(pub(crate) Vec<Outcome>);

/// The data of a member in the replicated membership.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Member {
    /// The agent's name.
    pub(crate) agent: String,
    /// The address at which the other agents reach it.
    pub(crate) addr: String,
    /// Whether it always stays a learner.
    pub(crate) learner_only: bool,
    /// Whether it has no data directory. Then it never comes back under its node id after its process has ended.
    pub(crate) in_memory: bool,
    /// The number of its last start with a data directory, or 0. A directory that has a smaller number is an old copy.
    pub(crate) start_number: u64,
    /// The newest format version that its program knows.
    pub(crate) version: u8,
    /// The longest ttl that it allows in its cluster, or 0 if it has no such setting.
    #[serde(with = "Since::<FLEET_VERSION>")]
    pub(crate) ttl_max_ms: u64,
}

/// The format version from which members can limit the ttl, step down, and meet by discovery.
pub(crate) const FLEET_VERSION: u8 = 4;

/// The newest format version that all members know.
pub(super) fn common_version(membership: &openraft::Membership<NodeId, Member>) -> u8 {
    membership.nodes().map(|(_, member)| member.version).min().unwrap_or_default()
}

/// openraft's type configuration. Written by hand, because openraft's macro does not support a custom responder.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Types;

impl RaftTypeConfig for Types {
    type D = Proposal;
    type R = ApplyResult;
    type NodeId = NodeId;
    type Node = Member;
    type Term = u64;
    /// One leader per term. So a term alone identifies a leadership, for `Expire` commands and for deadlines.
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, NodeId>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = openraft::Membership<NodeId, Member>;
    type MembershipEdit = openraft::ChangeMembers<NodeId, Member>;
    type Payload = openraft::EntryPayload<Proposal, Self::Membership>;
    type Entry = openraft::Entry<<Self::LeaderId as openraft::vote::RaftLeaderId>::Committed, Self::Payload>;
    /// The runtime: tokio, or a simulation.
    type AsyncRuntime = Runtime;
    /// Passes the outcomes of an entry to its requests.
    type Responder<T: OptionalSend + 'static> = super::proposal_queue::Responder<T>;
    type Batch<T: OptionalSend + 'static> = openraft::impls::InlineBatch<T>;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// openraft's own test suite makes node ids from integers.
impl From<u64> for NodeId {
    fn from(bits: u64) -> Self {
        Self::from_bits(bits)
    }
}

type Raft = openraft::Raft<Types, super::state_machine_adapter::StateMachineAdapter>;
/// openraft's node. As a trait object it saves a third of the time that the compiler takes to check this crate: otherwise
/// it would examine each type in openraft again for each async method, to see whether its future is `Send`.
pub(super) type Handle = std::sync::Arc<dyn std::ops::Deref<Target = Raft> + Send + Sync>;
pub(super) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(super) type Vote = openraft::type_config::alias::VoteOf<Types>;
pub(super) type Entry = openraft::type_config::alias::EntryOf<Types>;
pub(super) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
pub(super) type Snapshot = openraft::type_config::alias::SnapshotOf<Types, bytes::Bytes>;
pub(super) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(super) type Instant = openraft::type_config::alias::InstantOf<Types>;
pub(super) type Metrics = openraft::RaftMetrics<Types>;

/// The id for openraft's condition "only if the leader of this term is in office".
pub(super) fn leader_of(term: u64) -> openraft::type_config::alias::CommittedLeaderIdOf<Types> {
    use openraft::vote::RaftLeaderId as _;
    openraft::impls::leader_id_std::LeaderId { term, voted_for: NodeId::default() }.to_committed()
}

/// Reads the state of the node. `None` if it has stopped. Cancel-safe, whereas openraft's `with_raft_state` logs an error when
/// its future is dropped.
pub(super) async fn read_state<T: Send + 'static>(
    raft: &Handle,
    read: impl FnOnce(&openraft::RaftState<Types>) -> T + Send + 'static,
) -> Option<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    raft.external_request(|state| drop(sender.send(read(state)))).await.ok()?;
    result.await.ok()
}
