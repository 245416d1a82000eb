//! [`LeaderContact`]: what a follower has heard of its leader, in Raft messages and in probes.
//!
//! While a follower hears its leader, it *protects* it: it helps to elect no other one. That ends after a silence, and when the
//! leader's connection closes. No rule for leases depends on it.

use std::time::Duration;

use crate::{
    config::{Timing, timers::MEASURED_DELAY_MAX},
    raft::messages::LeaderState,
    types::Moment,
};

/// See the module's documentation.
#[derive(Default)]
pub(in crate::raft) struct LeaderContact {
    leader_lease: Duration,
    last_message: Option<Moment>,
    /// The leader's connection has closed since the last message.
    is_closed: bool,
    /// When this node first made room for another candidate since the last message.
    gave_way: Option<Moment>,
    /// The round trip to the leader, and when it said so. `None` while it needs no probes.
    round_trip: Option<(Duration, Moment)>,
    /// The last index that a leader has called committed.
    committed: u64,
    /// A committed index that the replica lacked, and since when.
    lacked: Option<(u64, Moment)>,
    last_survey: Option<Moment>,
    last_transfer: Option<Moment>,
}

impl LeaderContact {
    pub(super) fn new(timing: &Timing) -> Self {
        Self { leader_lease: timing.election_timeout_max, ..Self::default() }
    }

    fn note_sign_of_life(&mut self, now: Moment) {
        (self.last_message, self.is_closed, self.gave_way) = (Some(now), false, None);
    }

    /// Notes a message that was accepted from a leader. A rejected one may come from a leader that was deposed long ago.
    ///
    /// On a slow disk, that is known long after the message has `arrived`. If a later one was noted meanwhile, it is no sign of life.
    pub(in crate::raft) fn note_message(&mut self, now: Moment, arrived: Moment) {
        if self.last_message > Some(arrived) {
            return;
        }
        self.note_sign_of_life(now);
        self.round_trip.take_if(|(round_trip, told)| now.since(*told) > self.leader_lease + *round_trip);
    }

    /// Notes a probe of a leader whose term this node has not left. `applied` is the index of this node's replica.
    pub(in crate::raft) fn note_probe(&mut self, now: Moment, leader: LeaderState, applied: u64) {
        self.round_trip = Some((leader.round_trip.min(MEASURED_DELAY_MAX), now));
        if !leader.has_quorum {
            return;
        }
        self.note_sign_of_life(now);
        self.committed = self.committed.max(leader.committed);
        if self.lacked.is_none_or(|(index, _)| index <= applied) {
            self.lacked = Some((leader.committed, now));
        }
    }

    pub(in crate::raft) fn last_message(&self) -> Option<Moment> {
        self.last_message
    }

    /// The round trip to the last leader, if it was slow.
    pub(super) fn round_trip(&self) -> Duration {
        self.round_trip.map(|(round_trip, _)| round_trip).unwrap_or_default()
    }

    /// An index that the cluster has committed, or 0.
    pub(in crate::raft) fn committed(&self) -> u64 {
        self.committed
    }

    /// For how long a replica with this index has lacked an entry that the leader called committed.
    pub(in crate::raft) fn lag(&self, now: Moment, applied: u64) -> Duration {
        let lacked = self.lacked.filter(|(index, _)| *index > applied);
        lacked.map(|(_, since)| now.since(since)).unwrap_or_default()
    }

    /// Whether the last message is as recent as the link allows.
    pub(in crate::raft) fn is_recent(&self, now: Moment) -> bool {
        self.last_message.is_some_and(|heard| now.since(heard) < self.leader_lease + self.round_trip())
    }

    pub(super) fn note_closed(&mut self) {
        self.is_closed = true;
    }

    /// Whether the leader's connection has closed since its last message.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Lets another candidate go first. Only once, because that one may not hear the answers.
    pub(super) fn give_way(&mut self, now: Moment) {
        self.gave_way.get_or_insert(now);
    }

    pub(super) fn gave_way(&self) -> Option<Moment> {
        self.gave_way
    }

    /// The leader hands over.
    pub(in crate::raft) fn note_transfer(&mut self, now: Moment) {
        self.give_way(now);
        self.last_transfer = Some(now);
    }

    pub(in crate::raft) fn last_transfer(&self) -> Option<Moment> {
        self.last_transfer
    }

    /// Whether it is time to measure the links to the other voters again.
    pub(in crate::raft) fn begin_survey(&mut self, now: Moment) -> bool {
        let is_due = self.last_survey.is_none_or(|began| now.since(began) >= self.leader_lease);
        if is_due {
            self.last_survey = Some(now);
        }
        is_due
    }
}
