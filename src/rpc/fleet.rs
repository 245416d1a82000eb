//! What agents tell each other outside of their cluster: when discovery has found them, and when two clusters meet. Part of the
//! wire format.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    codec::Since,
    config::Timing,
    raft::Member,
    transport::Method,
    types::{ClusterId, NodeId, Token},
};

/// Asks an agent for its [`Introduction`] and its [`Standing`]. The question has the caller's address and cluster.
pub(crate) const MEET: Method = Method(25);
/// Asks a member whether it knows a later state of the caller's data directory. The question has the caller's [`StartId`] and that
/// state. The answer is the evidence, or the reason why there is none.
pub(crate) const CHECK_DIRECTORY: Method = Method(26);

/// An agent, as it describes itself to any other one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Introduction {
    pub(crate) node: NodeId,
    /// Its entry in a membership.
    pub(crate) member: Member,
    pub(crate) timing: Timing,
    /// The addresses that it discovers agents with, and an entry for its cluster name if it has one.
    pub(crate) discover: Vec<String>,
    /// The number of agents with which it forms a cluster by itself.
    pub(crate) expect: Option<u64>,
    /// Its listed hosts, whether it is ready to form a cluster, or the newcomers that it has met. Read it only through
    /// `agent/forming/belonging/listed.rs`, which names each meaning.
    pub(crate) listed: Option<Vec<String>>,
    /// The cluster that it belongs to, or has promised to join.
    pub(crate) cluster: Option<KnownCluster>,
    /// The IPv6 addresses in its list that belong to its own machine, beside IPv4 addresses (`transport/dual_stack.rs`).
    #[serde(with = "Since::<6>")]
    pub(crate) secondary_hosts: Vec<String>,
    /// Only a part of the format.
    #[serde(with = "Since::<6>")]
    pub(crate) is_continuous: bool,
    /// Whether it has a data directory, and its cluster has no other voter (`agent/forming/belonging/succession.rs`).
    #[serde(with = "Since::<7>")]
    pub(crate) is_only_voter: bool,
    /// The answer to [`MEET`] has it beside the introduction.
    #[serde(skip)]
    pub(crate) standing: Option<Standing>,
}

/// Identifies one start of a node. Two processes can have the same node id, and a machine can change its address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StartId(pub(crate) u64);

/// How far an agent has come with its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standing {
    pub(crate) start: StartId,
    /// Whether its node takes part in elections.
    pub(crate) is_running: bool,
    /// Whether it has no cluster, and may be about to create the plan for one.
    pub(crate) is_forming: bool,
    /// Only a part of the format.
    pub(crate) is_provisional: bool,
}

/// A cluster, as one agent knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownCluster {
    pub(crate) id: ClusterId,
    /// Whether the agent heard its leader a moment ago.
    pub(crate) has_leader: bool,
    /// The next token of the cluster is larger than this one. So of two clusters, the newer has the larger one. `None` if the
    /// agent doesn't know it.
    pub(crate) tokens_above: Option<Token>,
}

/// Says that leases of an older cluster may still be held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OlderLeases {
    /// The older cluster.
    pub(crate) cluster: ClusterId,
    /// The leases end within this time after [`since`](Self::since).
    pub(crate) ttl: Duration,
    pub(crate) since: LeasesSince,
    /// Whether a member of the newer cluster passes on what it was told.
    pub(crate) is_forwarded: bool,
}

/// From when the ttl of [`OlderLeases`] counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeasesSince {
    /// From the start of the newer cluster: the older one has no leader.
    Formation,
    /// From now: the older cluster still has a leader, or has granted after it was recovered.
    Now,
}

/// The response to [`Request::Init`](super::Request::Init).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InitReply {
    /// The agents have promised to join this new cluster.
    Formed(ClusterId),
    /// An agent knows this cluster.
    Exists(ClusterId),
}
