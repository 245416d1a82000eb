//! Decides whether a leader has a reason to hand over. Pure: the time is a parameter.

use std::time::Duration;

use crate::types::NodeId;

/// Another voter must be much faster in this many looks in a row.
const SLOW_LOOKS: u32 = 5;
/// A state machine hangs if it applies no committed entry for this time, and for this many syncs of the other voters.
const APPLY_HANGS_AFTER: Duration = Duration::from_secs(1);
const VERSION_SYNCS: u32 = 4;

/// What the leader has measured at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Look {
    /// The last applied index.
    pub(super) applied: u64,
    /// Whether committed commands wait for the state machine.
    pub(super) has_unapplied: bool,
    /// The time in which the other voters sync an entry.
    pub(super) commit_delay: Duration,
    pub(super) successor_if_flapping: Option<NodeId>,
    pub(super) has_faster_voter: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    StateMachineHangs,
    LinksFlap { successor: NodeId },
    MuchSlower,
}

/// What the leader remembers from one look to the next.
#[derive(Default)]
pub(super) struct ReasonDetector {
    applied: u64,
    /// The last look at which the state machine had advanced, or had nothing to do.
    last_progress: Duration,
    /// The looks in a row that have found a faster voter.
    slow_looks: u32,
}

impl ReasonDetector {
    pub(super) fn is_counting_slow_looks(&self) -> bool {
        self.slow_looks > 0
    }

    /// The first rule that applies decides. `now` counts from the creation of the detector.
    pub(super) fn decide(&mut self, now: Duration, look: &Look) -> Option<Reason> {
        if look.applied != self.applied || !look.has_unapplied {
            self.applied = look.applied;
            self.last_progress = now;
        }

        // A rise of the format version takes several syncs, and would take as long at a successor.
        if now.saturating_sub(self.last_progress) >= APPLY_HANGS_AFTER + VERSION_SYNCS * look.commit_delay {
            return Some(Reason::StateMachineHangs);
        }

        // One look is enough, because it sums up many probes.
        if let Some(successor) = look.successor_if_flapping {
            return Some(Reason::LinksFlap { successor });
        }

        // A slow moment is not worth an election.
        self.slow_looks = if look.has_faster_voter { self.slow_looks + 1 } else { 0 };
        if self.slow_looks == SLOW_LOOKS {
            self.slow_looks = 0;
            return Some(Reason::MuchSlower);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::{Reason::*, *};

    #[test]
    fn first_rule_that_applies_gives_the_reason_to_hand_over() {
        let successor = NodeId::from_bits(2);
        let idle = Look::default();
        let stuck = Look { has_unapplied: true, ..idle };
        let advanced = Look { applied: 1, ..stuck };
        let syncing = Look { commit_delay: Duration::from_millis(250), ..stuck };
        let slow = Look { has_faster_voter: true, ..idle };
        let flapping = Look { successor_if_flapping: Some(successor), ..slow };

        // The reason at the last of these looks, which are half a second apart.
        for (looks, expected) in [
            (vec![idle; 9], None),
            (vec![stuck], None),
            (vec![stuck; 2], Some(StateMachineHangs)),
            (vec![stuck, advanced, advanced], None),
            (vec![stuck, idle, stuck], None),
            (vec![syncing; 3], None),
            (vec![syncing; 4], Some(StateMachineHangs)),
            (vec![stuck, Look { has_unapplied: true, ..flapping }], Some(StateMachineHangs)),
            (vec![flapping], Some(LinksFlap { successor })),
            (vec![slow; 4], None),
            (vec![slow; 5], Some(MuchSlower)),
            (vec![slow; 6], None),
            (vec![slow; 10], Some(MuchSlower)),
            (vec![slow, slow, slow, slow, idle, slow], None),
        ] {
            let mut detector = ReasonDetector::default();
            let mut reason = None;
            for (number, look) in (1..).zip(&looks) {
                reason = detector.decide(Duration::from_millis(500 * number), look);
            }
            assert_eq!(reason, expected, "{looks:?}");
        }
    }
}
