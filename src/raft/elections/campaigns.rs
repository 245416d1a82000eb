//! [`Campaigns`]: the pause between two elections that a voter starts, and which of two candidates goes first.

use std::{collections::BTreeSet, time::Duration};

use super::FollowerView;
use crate::{
    config::{Timing, timers::MEASURED_DELAY_MAX},
    types::{Moment, NodeId, backoff},
};

/// After several terms without a leader, and for a deposed leader, the pauses are this many times as long.
const PAUSE_FACTOR_MAX: u32 = 4;

/// The elections since this node last heard a leader.
#[derive(Default)]
pub(super) struct Campaigns {
    first_start: Option<Moment>,
    last_start: Option<Moment>,
    /// The voters that have refused a pre-vote since the first start, or couldn't be asked.
    refused_by: BTreeSet<NodeId>,
    /// It has left its last campaign to a candidate that began at the same time.
    pub(super) has_withdrawn: bool,
    /// The last term that had a leader, or the first one that this node has seen.
    settled_term: Option<u64>,
    /// The random part of the present pause, from 0 to 1.
    chance: Option<f64>,
    /// This node was the last leader that it knows of.
    pub(super) has_led: bool,
}

impl Campaigns {
    /// Whether the first campaign has begun, and can't be repeated yet.
    pub(super) fn is_first_open(&self, now: Moment, timing: &Timing, round_trip: Duration) -> bool {
        self.first_start.is_some_and(|start| now.since(start) < timing.election_timeout_min + 2 * round_trip)
    }

    pub(super) fn last_start(&self) -> Option<Moment> {
        self.last_start
    }

    pub(super) fn start(&mut self, now: Moment) {
        self.first_start.get_or_insert(now);
        self.last_start = Some(now);
        self.chance = None;
        self.has_withdrawn = false;
    }

    /// The voter has not granted the pre-vote for which it was `asked` at this time.
    pub(super) fn note_refusal(&mut self, voter: NodeId, asked: Moment) {
        if self.first_start.is_some_and(|start| start <= asked) {
            self.refused_by.insert(voter);
        }
    }

    pub(super) fn is_refused_by(&self, voter: NodeId) -> bool {
        self.refused_by.contains(&voter)
    }

    /// The time for an election: two round trips, and three syncs until the winner sends its first message. The first `chance` after
    /// a start counts.
    pub(super) fn pause(
        &mut self,
        timing: &Timing,
        view: &FollowerView,
        round_trip: Duration,
        chance: f64,
    ) -> Duration {
        let (min, max) = (timing.election_timeout_min, timing.election_timeout_max);
        let sync = view.disk.last_write.min(MEASURED_DELAY_MAX);
        let chance = *self.chance.get_or_insert(chance);
        let pause = min + 2 * round_trip + 3 * sync + (max - min + round_trip + 2 * sync).mul_f64(chance);
        // A majority has preferred another voter. If this one's links flap, it would win with its longer log, and fail again.
        if self.has_led {
            return pause * PAUSE_FACTOR_MAX;
        }
        let settled = self.settled_term.filter(|_| view.leader.is_none()).unwrap_or(view.term);
        self.settled_term = Some(settled);
        let failed_terms = u32::try_from(view.term.saturating_sub(settled + 1)).unwrap_or(u32::MAX);
        backoff(pause, failed_terms, pause * PAUSE_FACTOR_MAX)
    }
}
