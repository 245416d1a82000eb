//! The part of an [`Acquisition`] that keeps the run of a scheduled job within its slot.

use std::time::Duration;

use super::{Acquisition, Attempt};
use crate::{
    error::AcquireError,
    lease::EarlyRequest,
    rpc::RequestError,
    runtime::{self, clock},
    state_machine::{MissReason, Slot},
};

/// A leader's clock that is behind by less is not worth a warning.
const USUAL_CLOCK_DIFFERENCE: Duration = Duration::from_millis(500);

impl Acquisition {
    pub(in crate::lease) fn slot(&self) -> Option<Slot> {
        self.options.slot.as_ref().map(|request| request.slot)
    }

    pub(super) fn is_job(&self) -> bool {
        self.options.slot.is_some()
    }

    pub(in crate::lease) fn missed(&self, slot: Slot, reason: MissReason) -> AcquireError {
        AcquireError::SlotMissed { name: self.options.name.clone(), slot, reason }
    }

    /// Fails if the slot has ended by this machine's clock.
    pub(super) fn check_slot(&self) -> Result<(), AcquireError> {
        match self.slot() {
            Some(slot) if clock::wall_unix_ms() >= slot.end_unix_ms => {
                Err(self.missed(slot, MissReason::Ended))
            }
            _ => Ok(()),
        }
    }

    /// Waits until the slot may have begun for the leader, too.
    pub(super) async fn wait_for_leader_clock(&self, early: EarlyRequest) -> Result<Attempt, AcquireError> {
        let pause = early.pause();
        if self.left_of(self.limit.answer).is_some_and(|left| left <= pause) {
            return Err(self.error_of(RequestError::Unavailable(early.describe().into())));
        }

        if pause > USUAL_CLOCK_DIFFERENCE {
            runtime::log_limited!(warn, name = %self.options.name, "a job is delayed: {}", early.describe());
        }
        runtime::sleep(pause).await;
        Ok(Attempt::Repeat)
    }
}
