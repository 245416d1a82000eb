//! How well this node is connected to its cluster, and which parts are slow. The measurements are in `elections/`.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;

use super::{
    Consensus,
    disk_monitor::DiskDelay,
    elections::{Elections, PeerDelay, VoterSets},
};
use crate::{
    transport::HandshakeState,
    types::{Moment, NodeId},
};

/// The time for each handshake of a new leader. One with TLS takes a few milliseconds, so this allows for a much slower machine.
const TIME_PER_HANDSHAKE: Duration = Duration::from_millis(50);
/// This many handshakes fit into the election timeouts.
const HANDSHAKES_IN_ELECTION: usize = 16;
/// The allowance delays the replacement of a lost cluster. After a longer one, leases with the default ttl would be lost anyway.
const CONNECT_ALLOWANCE_MAX: Duration = Duration::from_secs(5);
/// The time in which a new leader's dials are accepted. It may delay the meeting of two clusters, so it is less than a round.
const DIAL_TIME: Duration = Duration::from_millis(500);

impl Consensus {
    /// Calls `f` with the machine for elections, the time, and the present term and voters. `f` must be quick, and lock nothing:
    /// openraft's metrics are locked meanwhile.
    pub(super) fn with_voters<T>(&self, f: impl FnOnce(&mut Elections, Moment, u64, &VoterSets) -> T) -> T {
        let metrics = self.metrics.borrow_watched();
        let voters = metrics.membership_config.get_joint_config();
        self.elections.with(|elections, now| f(elections, now, metrics.current_term, voters))
    }

    /// Whether this node is a voter.
    pub(crate) fn has_vote(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        metrics.membership_config.membership().voter_ids().any(|voter| voter == metrics.id)
    }

    /// The voters except this node.
    pub(crate) fn other_voters(&self) -> Vec<NodeId> {
        let metrics = self.metrics.borrow_watched();
        metrics.membership_config.membership().voter_ids().filter(|voter| *voter != metrics.id).collect()
    }

    /// When this node last accepted a message from a leader, on a clock of its own. It changes with every heartbeat while this node
    /// is a reachable member. A known leader proves less, because a learner never forgets the last one.
    pub(crate) fn last_leader_message(&self) -> Option<Moment> {
        self.elections.lock().contact.last_message()
    }

    /// The time since a quorum acknowledged this leader, or since this node heard its leader. [`Duration::MAX`] if neither has
    /// happened yet.
    pub(crate) fn silence(&self) -> Duration {
        let is_leader = self.leadership().is_leader;
        self.with_voters(|elections, now, term, voters| {
            let heard = elections.contact.last_message().map(|heard| now.since(heard));
            let acknowledged = is_leader.then(|| elections.peers.quorum_age(now, term, voters)).flatten();
            acknowledged.into_iter().chain(heard).min().unwrap_or(Duration::MAX)
        })
    }

    /// The time in which a new leader connects to all members of a large cluster. Zero in a small one.
    ///
    /// Until then, silence between the leader and a learner is no reason to call anybody. If hundreds of agents did, their
    /// handshakes would delay those of the leader, and so make more agents call.
    fn connect_allowance(&self) -> Duration {
        let handshakes = self.count_members().saturating_sub(HANDSHAKES_IN_ELECTION);
        let time = TIME_PER_HANDSHAKE.saturating_mul(u32::try_from(handshakes).unwrap_or(u32::MAX));
        time.min(CONNECT_ALLOWANCE_MAX)
    }

    /// How much later than the voters this node may hear of a new leader. See [`connect_allowance`](Self::connect_allowance).
    pub(crate) fn learner_delay(&self) -> Duration {
        if self.has_vote() { Duration::ZERO } else { self.connect_allowance() }
    }

    /// Whether a member can't have answered this new leader yet, because it waits for its turn among many handshakes.
    pub(crate) fn is_connecting_to(&self, address: &str) -> bool {
        let leads_for = self.with_voters(|elections, now, term, _| elections.peers.leads_for(now, term));
        let is_dialling = leads_for < self.connect_allowance().min(DIAL_TIME);
        is_dialling || self.transport.handshake_state(address) == HandshakeState::Queued
    }

    /// For how long this node's replica has lacked an entry that the leader called committed.
    pub(crate) fn replica_lag(&self) -> Duration {
        let applied = self.replica.read().index();
        self.elections.with(|elections, now| elections.contact.lag(now, applied))
    }

    /// How old this node's replica may be. The replica must not be locked.
    pub(crate) fn replica_age(&self) -> Duration {
        let applied = self.replica.read().index();
        self.replica_age_at(applied)
    }

    /// The same for a caller that has read the index of the replica.
    pub(crate) fn replica_age_at(&self, applied: u64) -> Duration {
        self.silence().max(self.elections.with(|elections, now| elections.contact.lag(now, applied)))
    }

    /// An index that the cluster has committed, or 0. It follows the leader while the replica [lags](Self::replica_lag).
    pub(crate) fn leader_committed(&self) -> u64 {
        self.elections.lock().contact.committed()
    }

    /// Whether the cluster works, as far as this node knows.
    pub(crate) fn has_quorum(&self) -> bool {
        self.elections.with(|elections, now| elections.contact.is_recent(now)) || self.has_recent_quorum_ack()
    }

    /// Whether a quorum answers this leader, however slowly. Always false on a node that is not the leader.
    pub(crate) fn has_recent_quorum_ack(&self) -> bool {
        self.leadership().is_leader
            && self.with_voters(|elections, now, term, voters| elections.peers.has_quorum(now, term, voters))
    }

    /// See [`Elections::round_trip`].
    pub(crate) fn round_trip(&self) -> Duration {
        let is_leader = self.leadership().is_leader;
        self.with_voters(|elections, now, _, voters| elections.round_trip(now, is_leader, voters))
    }

    /// See [`Elections::commit_delay`].
    pub(crate) fn commit_delay(&self) -> Duration {
        let (is_leader, disk) = (self.leadership().is_leader, self.disk_delay());
        self.with_voters(|elections, now, _, voters| elections.commit_delay(now, is_leader, voters, disk))
    }

    pub(crate) fn disk_delay(&self) -> DiskDelay {
        self.log.disk_delay()
    }

    /// How slow another member is. `None` if this node has not measured it lately. A leader measures all members.
    pub(crate) fn peer_delay(&self, member: NodeId) -> Option<PeerDelay> {
        self.elections.with(|elections, now| elections.peers.delay(now, member))
    }

    /// The same for all members that were measured.
    pub(crate) fn peer_delays(&self) -> Vec<(NodeId, PeerDelay)> {
        self.elections.with(|elections, now| elections.peers.delays(now))
    }

    /// The name of a member's agent.
    pub(crate) fn agent_of(&self, node: NodeId) -> Option<String> {
        let metrics = self.metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&node).map(|member| member.agent.clone())
    }

    /// See [`Elections::commit_time`].
    pub(crate) fn commit_time(&self) -> Option<Duration> {
        let disk = self.disk_delay();
        self.with_voters(|elections, now, _, voters| elections.commit_time(now, voters, disk))
    }

    /// Whether this leader is so slow that the other voters measure their own [commit time](Self::commit_time).
    pub(crate) fn commits_slowly(&self) -> bool {
        self.commit_time().is_some_and(|time| self.is_slow_commit(time))
    }

    /// The voter that should take over, if the links of this leader flap.
    pub(crate) fn successor_if_flapping(&self) -> Option<NodeId> {
        self.with_voters(|elections, now, term, voters| {
            elections.peers.successor_if_flapping(now, term, voters)
        })
    }

    /// See [`Elections::is_slow_commit`].
    pub(crate) fn is_slow_commit(&self, commit_time: Duration) -> bool {
        self.elections.lock().is_slow_commit(commit_time)
    }

    /// The time since an earlier leader handed over, as far as this node has seen it.
    pub(crate) fn time_since_transfer(&self) -> Duration {
        self.elections.with(|it, now| it.contact.last_transfer().map_or(Duration::MAX, |at| now.since(at)))
    }
}
