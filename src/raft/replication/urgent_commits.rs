//! [`UrgentCommits`]: the commits that a follower must learn without a pause.

use crate::types::NodeId;

/// The commits that are [urgent](crate::raft::Replica::mark_urgent), because a caller waits for a replica.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct UrgentCommits {
    /// The latest one.
    index: u64,
    /// The node id of the agent or client that waits for it, if it is known.
    node: Option<NodeId>,
    /// The latest one for another node. It counts for all, because that node is forgotten.
    index_for_all: u64,
}

impl UrgentCommits {
    /// The caller with this node id waits for the commit of this index.
    pub(crate) fn add(&mut self, index: u64, node: Option<NodeId>) {
        if self.node != node {
            self.index_for_all = self.index;
        }
        (self.index, self.node) = (self.index.max(index), node);
    }

    /// Whether a follower that knows this commit needs a later one at once. `waits_elsewhere` tells whether a caller waits
    /// for the replica of another member.
    pub(super) fn is_lacking(&self, known_commit: u64, waits_elsewhere: impl FnOnce(NodeId) -> bool) -> bool {
        self.index_for_all > known_commit
            || self.index > known_commit && !self.node.is_some_and(waits_elsewhere)
    }
}
