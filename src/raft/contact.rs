//! How well this node is connected to its cluster, and which parts are slow. `peers.rs` has the leader's side, and
//! `leader_contact.rs` the follower's.

use std::time::Duration;

use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};

use super::{
    Consensus,
    disk_monitor::DiskDelay,
    peers::{PeerDelay, VoterSets},
    types::Instant,
};
use crate::{config::timers::MEASURED_DELAY_MAX, types::NodeId};

/// A commit is slow if it takes this many heartbeats.
const SLOW_COMMIT_HEARTBEATS: u32 = 2;

impl Consensus {
    /// Calls `f` with the present term and voters. `f` must be quick: openraft's metrics are locked meanwhile.
    pub(super) fn with_voters<T>(&self, f: impl FnOnce(u64, &VoterSets) -> T) -> T {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        f(metrics.current_term, metrics.membership_config.membership().get_joint_config())
    }

    /// The voters except this node.
    pub(crate) fn other_voters(&self) -> Vec<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().voter_ids().filter(|voter| *voter != metrics.id).collect()
    }

    /// When this node last accepted a message from a leader. It changes with every heartbeat while this node is a reachable
    /// member. A known leader proves less, because a learner never forgets the last one.
    pub(crate) fn last_leader_message(&self) -> Option<Instant> {
        self.contact.last_message()
    }

    /// The time since a quorum acknowledged this leader, or since this node heard its leader. [`Duration::MAX`] if neither has
    /// happened yet.
    pub(crate) fn silence(&self) -> Duration {
        let heard = self.last_leader_message().map(|heard| heard.elapsed());
        let is_leader = self.leadership().is_leader;
        let acknowledged = self.with_voters(|term, sets| self.peers.quorum_age(term, sets));
        acknowledged.filter(|_| is_leader).into_iter().chain(heard).min().unwrap_or(Duration::MAX)
    }

    /// For how long this node's replica has lacked an entry that the leader called committed.
    pub(crate) fn replica_lag(&self) -> Duration {
        let applied = self.replica.read().index();
        self.contact.lag(applied)
    }

    /// How old this node's replica may be. The replica must not be locked.
    pub(crate) fn replica_age(&self) -> Duration {
        let applied = self.replica.read().index();
        self.replica_age_at(applied)
    }

    /// The same for a caller that has read the index of the replica.
    pub(crate) fn replica_age_at(&self, applied: u64) -> Duration {
        self.silence().max(self.contact.lag(applied))
    }

    /// An index that the cluster has committed, or 0. It follows the leader while the replica [lags](Self::replica_lag).
    pub(crate) fn leader_committed(&self) -> u64 {
        self.contact.committed()
    }

    /// Whether the cluster works, as far as this node knows.
    pub(crate) fn has_quorum(&self) -> bool {
        self.contact.is_recent() || self.has_recent_quorum_ack()
    }

    /// Whether a quorum answers this leader, however slowly. Always false on a node that is not the leader.
    pub(crate) fn has_recent_quorum_ack(&self) -> bool {
        self.leadership().is_leader && self.with_voters(|term, sets| self.peers.has_quorum(term, sets))
    }

    /// The round trip from a leader to its fastest quorum, or from a follower to its leader. Zero if heartbeats are on time.
    pub(crate) fn round_trip(&self) -> Duration {
        if self.leadership().is_leader {
            self.with_voters(|_, sets| self.peers.quorum_round_trip(sets))
        } else {
            self.contact.round_trip()
        }
    }

    /// What a timeout must add for each round trip with a sync that it waits for.
    pub(crate) fn commit_delay(&self) -> Duration {
        let commit_time = self.with_voters(|_, sets| self.peers.commit_time(sets));
        commit_time
            .unwrap_or_else(|| self.round_trip() + self.disk_delay().last_write)
            .min(MEASURED_DELAY_MAX)
    }

    pub(crate) fn disk_delay(&self) -> DiskDelay {
        self.log.disk_delay()
    }

    /// How slow another member is. `None` if this node has not measured it lately. A leader measures all members.
    pub(crate) fn peer_delay(&self, member: NodeId) -> Option<PeerDelay> {
        self.peers.delay(member)
    }

    /// The same for all members that were measured.
    pub(crate) fn peer_delays(&self) -> Vec<(NodeId, PeerDelay)> {
        self.peers.delays()
    }

    /// The name of a member's agent.
    pub(crate) fn agent_of(&self, node: NodeId) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&node).map(|member| member.agent.clone())
    }

    /// The time in which this node and its fastest quorum store an entry. `None` if this node has not measured that.
    pub(crate) fn commit_time(&self) -> Option<Duration> {
        let others = self.with_voters(|_, sets| self.peers.commit_time(sets))?;
        Some(others.max(self.disk_delay().expected()))
    }

    /// Whether this leader is so slow that the other voters should measure their own [commit time](Self::commit_time).
    pub(crate) fn commits_slowly(&self) -> bool {
        self.commit_time().is_some_and(|time| self.is_slow_commit(time))
    }

    /// Whether a voter with this [commit time](Self::commit_time) would be a slow leader.
    pub(crate) fn is_slow_commit(&self, commit_time: Duration) -> bool {
        commit_time >= self.timing.heartbeat * SLOW_COMMIT_HEARTBEATS
    }

    /// The time since an earlier leader handed over, as far as this node has seen it.
    pub(crate) fn time_since_transfer(&self) -> Duration {
        self.contact.last_transfer().map_or(Duration::MAX, |at| at.elapsed())
    }
}
