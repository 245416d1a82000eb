//! What agents tell each other outside of their cluster: when discovery has found them, and when two clusters meet. Part of the
//! wire format.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    config::Timing,
    raft::Member,
    types::{ClusterId, NodeId, Token},
};

/// An agent, as it describes itself to any other one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Introduction {
    pub(crate) node: NodeId,
    /// Its entry in a membership.
    pub(crate) member: Member,
    pub(crate) timing: Timing,
    /// The addresses that it discovers agents with, and an entry for its cluster name if it has one. Empty if it has founders, or members to join.
    pub(crate) discover: Vec<String>,
    /// The number of agents with which it forms a cluster by itself.
    pub(crate) expect: Option<u64>,
    /// The hosts that discovery lists for it. Without a cluster, only if it is one of them and is looking for one. With a cluster,
    /// release 0.1.1 sends none. An agent with only hints sends an empty list when it is ready to form a cluster.
    pub(crate) listed: Option<Vec<String>>,
    /// The cluster that it belongs to, or has promised to join.
    pub(crate) cluster: Option<KnownCluster>,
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
    /// From now: the older cluster still has a leader.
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
