//! The part of an [`Acquisition`] that keeps the run of a scheduled job within its slot.

use std::time::Duration;

use super::{Acquisition, Attempt};
use crate::{
    error::AcquireError,
    lease::EarlyRequest,
    rpc::{Call, RequestError},
    runtime::{self, clock},
    state_machine::{MissReason, RunInfo, Slot},
};

/// A leader's clock that is behind by less is not worth a warning.
const USUAL_CLOCK_DIFFERENCE: Duration = Duration::from_millis(500);
/// How long a caller whose slot has ended waits for its cancellation, and then for the job's last run.
const AFTER_SLOT_TIMEOUT: Duration = Duration::from_secs(1);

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

    /// The job's present run, or else its last one.
    pub(in crate::lease) async fn last_run(
        &self,
        timeout: Duration,
    ) -> Result<Option<RunInfo>, AcquireError> {
        let call = Call::name_report(self.options.name.clone(), false);
        let report = call.send(&*self.context.requester, timeout).await.result;
        report.map(|report| report.last_run).map_err(|failure| self.error_of(failure.of_read()))
    }

    /// The error for a slot that has ended during the wait. The run that was waited for may be that of the same slot.
    pub(in crate::lease) async fn error_after_slot(&self, slot: Slot) -> AcquireError {
        // A grant that this call has abandoned looks like a run until it is cancelled, and like a failed one if it has expired before.
        let is_cancelled = self.finish_releases(AFTER_SLOT_TIMEOUT).await.is_ok();
        let may_be_abandoned = |run: &RunInfo| {
            let has_no_result = run.node == self.context.requester.node_id() && run.exit_code.is_none();
            has_no_result && (run.has_failed() || !is_cancelled)
        };

        match self.last_run(AFTER_SLOT_TIMEOUT).await {
            Ok(Some(run)) if run.is_for(&slot) && !may_be_abandoned(&run) => {
                AcquireError::AlreadyRan { name: self.options.name.clone(), run: Box::new(run) }
            }
            _ => self.missed(slot, MissReason::Ended),
        }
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
