//! The reports on an agent and on the members of its cluster. They are public, and part of the wire format.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    config::Timing,
    types::{AgentName, ClusterId, NodeId, limits::CAUGHT_UP_LAG_MAX},
};

/// The status of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatusReport {
    /// The name of the agent.
    pub agent: AgentName,
    /// Its node id.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: ClusterId,
    /// The address at which other agents reach it.
    pub address: String,
    /// The version of the program.
    pub version: String,
    /// Its role in the cluster.
    pub role: MemberRole,
    /// The current Raft term.
    pub term: u64,
    /// The leader's node id, if the agent knows it.
    pub leader: Option<NodeId>,
    /// The last log index that the agent has applied. Each command has an index, also if it shares a log entry with others.
    pub applied: u64,
    /// The members of the cluster.
    pub members: Vec<MemberStatus>,
    /// The number of leases.
    pub leases: u64,
    /// The number of waiters.
    pub waiters: u64,
    /// The bytes that the leases and waiters count against the memory budget.
    pub memory_used: u64,
    /// The [memory budget](crate::ClusterHandle::set_memory_budget) of the cluster, in bytes.
    pub memory_budget: u64,
    /// Whether the agent keeps its log on disk.
    pub durable: bool,
    /// The timing settings of the agent.
    pub timing: Timing,
    /// Why the agent has stopped, if it has.
    pub stopped: Option<String>,
    /// The format version that the cluster uses. It rises when all members run a release that knows a newer one.
    pub format_version: u8,
    /// Whether a majority of the voters is connected, as far as the agent knows:
    /// [`Agent::has_quorum`](crate::Agent::has_quorum).
    pub has_quorum: bool,
    /// The number of committed commands that the agent has not applied yet, as far as it knows.
    pub behind: u64,
}

impl StatusReport {
    /// Whether the agent can serve: it runs, it heard a majority a moment ago, and it has caught up. For health checks.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.stopped.is_none() && self.has_quorum && self.behind <= CAUGHT_UP_LAG_MAX
    }
}

/// A member, as the membership lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Its node id.
    pub node: NodeId,
    /// The name of its agent.
    pub agent: String,
    /// Its address. Without a quorum, this can be a new address that the member has announced.
    pub address: String,
    /// Whether it votes.
    pub voter: bool,
}

/// A member, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberReport {
    /// Its node id.
    pub node: NodeId,
    /// The name of its agent.
    pub agent: String,
    /// Its address.
    pub address: String,
    /// Its role in the cluster.
    pub role: MemberRole,
    /// Whether it can become a voter.
    pub may_vote: bool,
    /// The time since its last response to the leader. `None` if it has not responded in the leader's term.
    /// Zero for the leader itself.
    pub last_contact: Option<Duration>,
    /// The last index at which its log equals the leader's.
    pub log_index: u64,
    /// The number of the commands in the leader's log that it doesn't have yet.
    pub behind: u64,
    /// For how long its log has not grown, although entries are missing. A member that answers and is stalled for
    /// minutes can't be repaired, and the leader replaces it.
    pub stalled_for: Option<Duration>,
    /// Why the leader can't connect to it, and what to do. `None` if it is connected, or if the reason is unknown.
    pub problem: Option<String>,
}

impl MemberReport {
    /// Whether the member answered the leader a moment ago, in a cluster with this timing.
    #[must_use]
    pub fn is_reachable(&self, timing: &Timing) -> bool {
        self.last_contact.is_some_and(|ago| ago < timing.reachable_within())
    }
}

/// The role of a member in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberRole {
    /// The leader of the current term.
    Leader,
    /// A voter that is not the leader.
    Follower,
    /// A member without a vote.
    Learner,
}

impl MemberRole {
    pub(crate) fn new(is_leader: bool, is_voter: bool) -> Self {
        match (is_leader, is_voter) {
            (true, _) => Self::Leader,
            (false, true) => Self::Follower,
            (false, false) => Self::Learner,
        }
    }
}

impl std::fmt::Display for MemberRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
        })
    }
}
