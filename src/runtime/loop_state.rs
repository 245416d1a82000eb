//! [`LoopState`]: what a loop tells a simulation, for the checker of rule L14.

use std::time::Duration;

/// What a loop does from now on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoopState {
    Begins,
    /// It asks for its lease. Only the cluster knows whether it is queued.
    Asks,
    Works,
    /// It asks again after this time at the latest: after a pause, or at its next slot.
    Pauses(Duration),
    /// It has ended for a stop, or with a cause for `wait`.
    EndsWait,
}
