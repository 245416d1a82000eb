//! Requests. They are part of the wire format, which golden files check: append variants, never move or remove one.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    codec::{
        OLDEST_FORMAT_VERSION, Since,
        delta::{self, Delta},
    },
    config::Timing,
    raft::FLEET_VERSION,
    rpc::{DirectoryState, Filter, LeasesSince, OlderLeases},
    state_machine::{
        Acquire, Command, DIAGNOSIS_VERSION, JOBS_VERSION, RELEASE_BYTES_MAX, SETS_VERSION, SWEEP_VERSION,
        TransferTo,
    },
    transport::Method,
    types::{
        AgentName, ClusterId, LeaseId, Name, NameSet, NodeId, Role, Token, limits::BATCHED_METADATA_BYTES_MAX,
    },
};

/// A [`Request`] to the leader, which other agents refuse. Only members can send it.
pub(crate) const LEADER_REQUEST: Method = Method(16);
/// A [`TimedRequest`] to any agent, which forwards it to the leader if necessary.
pub(crate) const REQUEST: Method = Method(17);
/// A message between founders before the bootstrap.
pub(crate) const BOOTSTRAP: Method = Method(18);
/// Asks an agent for the names that it discovers the others with, also while it starts. It has no payload.
pub(crate) const DISCOVERY_NAMES: Method = Method(22);

/// The codes of refusals. They are part of the wire format.
pub(crate) mod code {
    /// The request can't be decoded.
    pub(crate) const MALFORMED: u16 = 1;
    /// This version doesn't know the method.
    pub(crate) const NO_SUCH_METHOD: u16 = 2;
    /// The caller's role doesn't allow the request.
    pub(crate) const NOT_PERMITTED: u16 = 3;
    /// The agent has not started yet. For a relay or a step of the bootstrap, it may also be stopping.
    pub(crate) const NOT_SERVING: u16 = 4;
    /// Raft refused the message.
    pub(crate) const CONSENSUS: u16 = 5;
}

/// A request, and how long its sender waits for the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimedRequest {
    pub(crate) request: Request,
    #[cfg_attr(feature = "test-support", serde(with = "crate::codec::artificial_version::Changed"))]
    pub(crate) timeout: Duration,
}

/// A request of an agent or client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Proposes a log entry. Retries with the same lease id are harmless.
    Acquire(Acquire),
    /// Proposes a log entry. Retries are harmless.
    Release {
        lease_id: LeaseId,
        /// See [`Command::Release`](crate::state_machine::Command::Release).
        exit_code: Option<i32>,
    },
    /// Proposes a log entry. Retries are harmless.
    Cancel { lease_id: LeaseId },
    /// Renews leases and waiters, without a log entry.
    Renew {
        /// At most [`RENEW_MAX`](crate::types::limits::RENEW_MAX).
        leases: Vec<LeaseId>,
    },
    /// Waits until the lease id holds a lease or has ended, at most for this time. The agent answers from its
    /// own replica.
    AwaitGrant { lease_id: LeaseId, timeout_ms: u64 },
    /// Asks for the holder of a name. Linearizable.
    Holder { name: Name },
    /// Asks for a page of the leases, by name and token. Linearizable.
    Leases {
        /// Only names that start with this prefix.
        prefix: String,
        /// Only leases after this one.
        after: Option<(Name, Token)>,
        /// The maximum number of leases.
        limit: u32,
        /// Whether the agent also asks the leader for [`HolderInfo::expires_in`](crate::state_machine::HolderInfo::expires_in).
        #[serde(with = "Since::<DIAGNOSIS_VERSION>")]
        with_expiry: bool,
    },
    /// Asks an agent for its status.
    Status,
    /// Asks an agent for the last log index that it has applied.
    AppliedIndex,
    /// Asks the leader for a log index. A replica that has applied it can answer linearizable reads.
    ReadIndex,
    /// Waits for changes after a log index, at most for this time. The agent answers from its own replica.
    Watch {
        filter: Filter,
        /// The last index that the watcher knows. With `None`, the response starts with the current leases.
        after: Option<u64>,
        timeout_ms: u64,
    },
    /// Proposes a log entry. Retries with the same lease id and attempt are harmless.
    Transfer {
        lease_id: LeaseId,
        to: TransferTo,
        /// See [`Command::Transfer`](crate::state_machine::Command::Transfer).
        attempt: u64,
    },
    /// Proposes a log entry. Retries with the same token are harmless.
    Revoke {
        name: Name,
        token: Token,
        /// The agent that revokes.
        by: AgentName,
        reason: String,
        /// The agent that gets the name next, if one was chosen.
        successor: Option<AgentName>,
    },
    /// Asks for the holders and waiters of a name. Linearizable.
    NameReport {
        name: Name,
        /// Whether the agent also asks the leader for [`HolderInfo::expires_in`](crate::state_machine::HolderInfo::expires_in).
        #[serde(with = "Since::<DIAGNOSIS_VERSION>")]
        with_expiry: bool,
    },
    /// Adds the sender as a member, or updates its address after a restart. Needs the role `member`.
    Join {
        node: NodeId,
        agent: AgentName,
        address: String,
        /// Whether it never becomes a voter.
        learner_only: bool,
        /// Whether it has no data directory.
        in_memory: bool,
        /// It must equal the timing of the cluster.
        timing: Timing,
        /// The number of this start. It must not be smaller than the one in the membership.
        start_number: u64,
        /// The newest format version that its program knows. It must not be older than the one that the cluster uses.
        version: u8,
        /// See [`Member::ttl_max_ms`](crate::raft::Member::ttl_max_ms).
        #[serde(with = "Since::<FLEET_VERSION>")]
        ttl_max_ms: u64,
    },
    /// Removes the sender from the members. Needs the role `member`.
    RemoveSelf { node: NodeId },
    /// Tells an agent to leave the cluster and to stop.
    Leave {
        /// The member. Another agent may have taken its address.
        node: NodeId,
    },
    /// Asks the leader for the members.
    Members,
    /// Makes a learner a voter.
    Promote { node: NodeId },
    /// Removes an unreachable member.
    Remove { node: NodeId },
    /// Only keeps its position. Agents call [`CHECK_DIRECTORY`](super::CHECK_DIRECTORY).
    CheckDirectory(DirectoryState),
    /// Expires leases and waiters now, because the process that had them has ended.
    ExpireNow {
        /// At most [`RENEW_MAX`](crate::types::limits::RENEW_MAX).
        leases: Vec<LeaseId>,
    },
    /// Proposes a log entry. Retries with the same index are harmless.
    SetMemoryBudget {
        bytes: u64,
        /// See [`Command::SetMemoryBudget`](crate::state_machine::Command::SetMemoryBudget).
        seen: u64,
    },
    /// Asks an agent for the past events that it remembers.
    History { filter: Filter, since_unix_ms: u64 },
    /// Asks the leader when these leases expire if they are not renewed. Only for display. Needs the role `member`.
    TimeLeft { leases: Vec<LeaseId> },
    /// [`Renew`](Self::Renew), as a member forwards it. That member was still in this term after it had got the renewal.
    RenewInTerm { leases: Vec<LeaseId>, member: NodeId, term: u64 },
    /// Requests that are sent together. Each has its own result.
    Batch(#[serde(with = "delta")] Vec<BatchedRequest>),
    /// The sender gives up its vote, for a stop or for standby. `src/agent/membership/departure_kind.rs` has the
    /// meanings of `departure`. It has no effect on a later start of the member. Needs the role `member`.
    StepDown { node: NodeId, departure: u64, start_number: u64 },
    /// Asks any agent who it is, also one that has no cluster, or another one. Needs the role `member`.
    Meet {
        /// The sender's address.
        address: String,
        /// The sender's cluster.
        cluster: Option<ClusterId>,
        /// The addresses that the sender discovers agents with.
        discover: Vec<String>,
    },
    /// Tells an agent with discovery to form a cluster now. Needs the role `member`.
    Init {
        /// Whether the operator vouches that no lease of an earlier cluster is held, so that the new one needn't wait.
        #[serde(with = "Since::<6>")]
        holders_gone: bool,
    },
    /// Tells any agent of the leases of an older cluster.
    OlderLeases(OlderLeases),
    /// Asks for a page of the waiters, by name and log index. Linearizable. The fields are those of `Leases`.
    Waiters { prefix: String, after: Option<(Name, u64)>, limit: u32 },
    /// Asks which of these waiters hold or have ended, as far as the agent's replica knows. It looks at one page of them.
    DecidedWaiters { leases: Vec<LeaseId> },
    /// Asks for a page of the scheduled jobs, by name. Linearizable. The fields are those of `Leases`.
    Jobs { prefix: String, after: Option<Name>, limit: u32 },
    /// Proposes a log entry. Retries with the same token, that of the job's last run, are harmless.
    RetireJob { name: Name, token: Token },
}

/// A [`Request`] in a batch. It is a type of its own, so that a batch can't contain batches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BatchedRequest {
    Acquire(Acquire),
    Release { lease_id: LeaseId, exit_code: Option<i32> },
}

impl BatchedRequest {
    /// Whether an acquire with this set and this metadata is small enough for a batch.
    pub(crate) fn fits(set: Option<&NameSet>, metadata: &[u8]) -> bool {
        set.is_none() && metadata.len() <= BATCHED_METADATA_BYTES_MAX
    }

    /// `None` if the request can't be in a batch.
    pub(crate) fn new(request: &Request) -> Option<Self> {
        match request {
            Request::Acquire(acquire) if Self::fits(acquire.set.as_ref(), &acquire.metadata) => {
                Some(Self::Acquire(acquire.clone()))
            }
            &Request::Release { lease_id, exit_code } => Some(Self::Release { lease_id, exit_code }),
            _ => None,
        }
    }

    fn version_min(&self) -> u8 {
        match self {
            Self::Acquire(acquire) => acquire.version_min(),
            Self::Release { .. } => OLDEST_FORMAT_VERSION,
        }
    }
}

impl Delta for BatchedRequest {
    fn difference_from(&self, first: &Self) -> Option<(LeaseId, Option<&Name>)> {
        match (self, first) {
            (Self::Acquire(acquire), Self::Acquire(first)) => acquire.difference_from(first),
            (Self::Release { lease_id, exit_code }, Self::Release { exit_code: first, .. }) => {
                (exit_code == first).then_some((*lease_id, None))
            }
            _ => None,
        }
    }

    fn patched(&self, lease_id: LeaseId, name: Option<Name>) -> Option<Self> {
        match (self, name) {
            (Self::Acquire(first), Some(name)) => Some(Self::Acquire(first.patched(lease_id, name))),
            (&Self::Release { exit_code, .. }, None) => Some(Self::Release { lease_id, exit_code }),
            _ => None,
        }
    }

    fn bytes_max(&self) -> usize {
        match self {
            Self::Acquire(acquire) => acquire.bytes_max(),
            Self::Release { .. } => RELEASE_BYTES_MAX,
        }
    }
}

impl From<BatchedRequest> for Request {
    fn from(request: BatchedRequest) -> Self {
        match request {
            BatchedRequest::Acquire(acquire) => Self::Acquire(acquire),
            BatchedRequest::Release { lease_id, exit_code } => Self::Release { lease_id, exit_code },
        }
    }
}

impl From<BatchedRequest> for Command {
    fn from(request: BatchedRequest) -> Self {
        match request {
            BatchedRequest::Acquire(acquire) => Self::Acquire(acquire),
            BatchedRequest::Release { lease_id, exit_code } => Self::Release { lease_id, exit_code },
        }
    }
}

impl Request {
    /// The role with the fewest rights that can send this request.
    pub(crate) fn required_role(&self) -> Role {
        match self {
            // It can hold back only a cluster that is younger than the ttl in it.
            Self::OlderLeases(OlderLeases { since: LeasesSince::Formation, .. }) => Role::Client,
            Self::Join { .. }
            | Self::OlderLeases(_)
            | Self::RemoveSelf { .. }
            | Self::Leave { .. }
            | Self::Promote { .. }
            | Self::Remove { .. }
            | Self::CheckDirectory(_)
            | Self::TimeLeft { .. }
            | Self::RenewInTerm { .. }
            | Self::StepDown { .. }
            | Self::Meet { .. }
            | Self::Init { .. }
            | Self::SetMemoryBudget { .. } => Role::Member,
            Self::Acquire(_)
            | Self::Release { .. }
            | Self::Cancel { .. }
            | Self::Renew { .. }
            | Self::Batch(_)
            | Self::AwaitGrant { .. }
            | Self::DecidedWaiters { .. }
            | Self::Transfer { .. }
            | Self::ExpireNow { .. }
            | Self::RetireJob { .. }
            | Self::Revoke { .. } => Role::Client,
            Self::Holder { .. }
            | Self::Leases { .. }
            | Self::Waiters { .. }
            | Self::Jobs { .. }
            | Self::Status
            | Self::AppliedIndex
            | Self::ReadIndex
            | Self::Watch { .. }
            | Self::NameReport { .. }
            | Self::History { .. }
            | Self::Members => Role::Reader,
        }
    }

    /// The oldest format version in which it keeps its meaning. It is never sent in an older one.
    pub(crate) fn version_min(&self) -> u8 {
        match self {
            Self::Acquire(acquire) => acquire.version_min(),
            Self::Batch(requests) => {
                requests.iter().map(BatchedRequest::version_min).max().unwrap_or(OLDEST_FORMAT_VERSION)
            }
            Self::Waiters { .. } => SETS_VERSION,
            Self::DecidedWaiters { .. } => SWEEP_VERSION,
            Self::Jobs { .. } | Self::RetireJob { .. } => JOBS_VERSION,
            _ => OLDEST_FORMAT_VERSION,
        }
    }

    /// The name that the sender claims to have, if the request contains one.
    pub(crate) fn claimed_name(&self) -> Option<&AgentName> {
        match self {
            Self::Acquire(acquire) => Some(&acquire.owner.agent),
            Self::Revoke { by, .. } => Some(by),
            Self::Join { agent, .. } => Some(agent),
            _ => None,
        }
    }

    /// Whether it has an acquire that another node has requested.
    pub(crate) fn has_acquire_of_other_than(&self, node: NodeId) -> bool {
        let is_other = |acquire: &Acquire| acquire.owner.node != node;
        match self {
            Self::Acquire(acquire) => is_other(acquire),
            Self::Batch(requests) => requests
                .iter()
                .any(|request| matches!(request, BatchedRequest::Acquire(acquire) if is_other(acquire))),
            _ => false,
        }
    }

    /// Whether only the leader can answer.
    pub(crate) fn needs_leader(&self) -> bool {
        match self {
            Self::Acquire(_)
            | Self::Release { .. }
            | Self::Cancel { .. }
            | Self::Renew { .. }
            | Self::RenewInTerm { .. }
            | Self::Batch(_)
            | Self::Transfer { .. }
            | Self::Revoke { .. }
            | Self::RetireJob { .. }
            | Self::Join { .. }
            | Self::RemoveSelf { .. }
            | Self::Members
            | Self::Promote { .. }
            | Self::Remove { .. }
            | Self::ExpireNow { .. }
            | Self::TimeLeft { .. }
            | Self::SetMemoryBudget { .. }
            | Self::StepDown { .. }
            | Self::ReadIndex => true,
            Self::AwaitGrant { .. }
            | Self::DecidedWaiters { .. }
            | Self::Meet { .. }
            | Self::Init { .. }
            | Self::OlderLeases(_)
            | Self::Holder { .. }
            | Self::Leases { .. }
            | Self::Waiters { .. }
            | Self::Jobs { .. }
            | Self::Status
            | Self::AppliedIndex
            | Self::Watch { .. }
            | Self::Leave { .. }
            | Self::CheckDirectory(_)
            | Self::History { .. }
            | Self::NameReport { .. } => false,
        }
    }

    /// Whether its answer may wait for a log entry, and so for disks.
    pub(crate) fn changes_log(&self) -> bool {
        use Request::*;
        self.needs_leader()
            && !matches!(
                self,
                Renew { .. } | RenewInTerm { .. } | ReadIndex | Members | TimeLeft { .. } | ExpireNow { .. }
            )
    }

    /// How long the agent may wait for an event before it answers. `None` if it answers at once.
    pub(crate) fn wait_time(&self) -> Option<Duration> {
        match self {
            Self::AwaitGrant { timeout_ms, .. } | Self::Watch { timeout_ms, .. } => {
                Some(Duration::from_millis(*timeout_ms))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::AcquireParams;

    #[test]
    fn a_batch_needs_the_version_of_its_newest_acquire() {
        let plain = Acquire::sample("a", 1, "me");
        let newer = plain.clone().with(|rest| AcquireParams { set: NameSet::any(["a", "b"]).ok(), ..rest });
        let batch = |second| Request::Batch([plain.clone(), second].map(BatchedRequest::Acquire).into());

        assert_eq!(batch(plain.clone()).version_min(), OLDEST_FORMAT_VERSION);
        assert_eq!(batch(newer).version_min(), SETS_VERSION);
    }
}
