//! Whether this node's replica follows the cluster, and so can answer waits, watches and reads.

use std::time::Duration;

use crate::{config::Timing, raft::Consensus};

/// A replica is behind when it has lacked a committed entry for this long, and two round trips. Over a slow link, a probe tells of a
/// commit that much sooner than the log does. The state would then change back and forth, and each change starts all reads again.
const LAG_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaState {
    Current,
    /// The leader is heard, but its entries aren't applied, usually because the disk hangs. The leader answers in its place.
    Behind,
    /// No leader was heard for longer than an election takes. A client should ask another agent.
    CutOff,
}

impl ReplicaState {
    pub(crate) fn of(consensus: &Consensus, timing: &Timing) -> Self {
        let round_trip = consensus.round_trip();
        if consensus.silence() >= 2 * (timing.reachable_within() + round_trip) {
            Self::CutOff
        } else if consensus.replica_lag() >= LAG_MAX + 2 * round_trip && !consensus.leadership().is_leader {
            Self::Behind
        } else {
            Self::Current
        }
    }
}
