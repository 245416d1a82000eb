//! [`LeaderContact`]: what a follower has heard of its leader, in Raft messages and in probes.
//!
//! While a follower hears its leader, it *protects* it: it helps to elect no other one. That ends after a silence, and when the
//! leader's connection closes. No rule for leases depends on it.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use openraft::{Instant as _, type_config::TypeConfigExt as _};

use super::{
    probe::LeaderState,
    types::{Instant, Types},
};
use crate::{
    config::{Timing, timers::MEASURED_DELAY_MAX},
    runtime::{self, watch},
    types::NodeId,
};

/// The latest term of a leader that has probed this node, and that leader.
pub(super) type ProbingLeader = Option<(u64, NodeId)>;

/// See the module's documentation. Clones share it.
#[derive(Clone)]
pub(super) struct LeaderContact {
    state: Arc<Mutex<State>>,
    probing_leader: Arc<watch::Sender<ProbingLeader>>,
    leader_lease: Duration,
}

#[derive(Default)]
struct State {
    last_message: Option<Instant>,
    /// The leader's connection has closed since the last message.
    is_closed: bool,
    /// When this node first made room for another candidate since the last message.
    gave_way: Option<Instant>,
    /// The round trip to the leader, and when it said so. `None` while it needs no probes.
    round_trip: Option<(Duration, Instant)>,
    /// The last index that a leader has called committed.
    committed: u64,
    /// A committed index that the replica lacked, and since when.
    lacked: Option<(u64, Instant)>,
    last_survey: Option<Instant>,
    last_transfer: Option<Instant>,
}

impl State {
    fn note_message(&mut self) {
        (self.last_message, self.is_closed, self.gave_way) = (Some(Types::now()), false, None);
    }

    fn round_trip(&self) -> Duration {
        self.round_trip.map(|(round_trip, _)| round_trip).unwrap_or_default()
    }
}

impl LeaderContact {
    pub(super) fn new(timing: &Timing) -> Self {
        let probing_leader = Arc::new(watch::Sender::new(None));
        Self { state: Arc::default(), probing_leader, leader_lease: timing.election_timeout_max }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        runtime::lock(&self.state)
    }

    /// Notes a message that was accepted from a leader. A rejected one may come from a leader that was deposed long ago.
    ///
    /// On a slow disk, that is known long after the message has `arrived`. If a later one was noted meanwhile, it is no sign of life.
    pub(super) fn note_message(&self, arrived: Instant) {
        let mut state = self.state();
        if state.last_message > Some(arrived) {
            return;
        }
        state.note_message();
        state.round_trip.take_if(|(round_trip, told)| told.elapsed() > self.leader_lease + *round_trip);
    }

    /// Notes a probe of a leader whose term this node has not left. `applied` is the index of this node's replica.
    pub(super) fn note_probe(&self, leader: LeaderState, applied: u64) {
        let (mut state, now) = (self.state(), Types::now());
        state.round_trip = Some((leader.round_trip.min(MEASURED_DELAY_MAX), now));
        if !leader.has_quorum {
            return;
        }
        state.note_message();
        state.committed = state.committed.max(leader.committed);
        if state.lacked.is_none_or(|(index, _)| index <= applied) {
            state.lacked = Some((leader.committed, now));
        }
        drop(state);
        self.probing_leader.send_if_modified(|known| {
            let is_later = known.is_none_or(|(term, _)| term < leader.term);
            if is_later {
                *known = Some((leader.term, leader.leader));
            }
            is_later
        });
    }

    /// openraft learns of a new leader only when it has saved its vote, and never if the disk hangs.
    pub(super) fn watch_probing_leader(&self) -> watch::Receiver<ProbingLeader> {
        self.probing_leader.subscribe()
    }

    pub(super) fn probing_leader(&self) -> ProbingLeader {
        *self.probing_leader.borrow()
    }

    pub(super) fn last_message(&self) -> Option<Instant> {
        self.state().last_message
    }

    /// The round trip to the last leader, if it was slow.
    pub(super) fn round_trip(&self) -> Duration {
        self.state().round_trip()
    }

    /// An index that the cluster has committed, or 0.
    pub(super) fn committed(&self) -> u64 {
        self.state().committed
    }

    /// For how long a replica with this index has lacked an entry that the leader called committed.
    pub(super) fn lag(&self, applied: u64) -> Duration {
        let lacked = self.state().lacked.filter(|(index, _)| *index > applied);
        lacked.map(|(_, since)| since.elapsed()).unwrap_or_default()
    }

    /// Whether the last message is as recent as the link allows.
    pub(super) fn is_recent(&self) -> bool {
        let state = self.state();
        state.last_message.is_some_and(|heard| heard.elapsed() < self.leader_lease + state.round_trip())
    }

    pub(super) fn protects_leader(&self) -> bool {
        self.is_recent() && !self.is_closed()
    }

    pub(super) fn note_closed(&self) {
        self.state().is_closed = true;
    }

    /// Whether the leader's connection has closed since its last message.
    pub(super) fn is_closed(&self) -> bool {
        self.state().is_closed
    }

    /// Lets another candidate go first. Only once, because that one may not hear the answers.
    pub(super) fn give_way(&self) {
        self.state().gave_way.get_or_insert_with(Types::now);
    }

    pub(super) fn gave_way(&self) -> Option<Instant> {
        self.state().gave_way
    }

    /// The leader hands over.
    pub(super) fn note_transfer(&self) {
        self.give_way();
        self.state().last_transfer = Some(Types::now());
    }

    pub(super) fn last_transfer(&self) -> Option<Instant> {
        self.state().last_transfer
    }

    /// Whether it is time to measure the links to the other voters again.
    pub(super) fn begin_survey(&self) -> bool {
        let mut state = self.state();
        let is_due = state.last_survey.is_none_or(|began| began.elapsed() >= self.leader_lease);
        if is_due {
            state.last_survey = Some(Types::now());
        }
        is_due
    }
}
