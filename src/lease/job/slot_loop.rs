//! [`SlotLoop`]: takes the slots of a schedule one after the other, and logs each one that is missed or has failed.
//!
//! Every replica asks for every slot at its start, and the first one gets it. There is no backlog: after an outage or a long run, the
//! loop goes on with the slot under way.

use std::{mem::DropGuard, time::Duration};

use chrono::SecondsFormat;

use super::{CLOCK_POLL, Schedule, sleep_until};
use crate::{
    error::AcquireError,
    lease::{Lease, LeaseRequest, TermEnd, terms::RETRY_PAUSE},
    rpc::Call,
    runtime::{self, Either, LoopState, clock},
    state_machine::{Slot, SlotRequest, time_of},
    types::Name,
};

/// How long a new loop asks for the job's last run, only to log the slots since then.
const LAST_RUN_TIMEOUT: Duration = Duration::from_secs(10);

/// See the module's documentation.
pub(in crate::lease) struct SlotLoop {
    schedule: Schedule,
    name: Name,
    began_unix_ms: u64,
    /// Each slot before this time has run, or is in the log.
    settled_unix_ms: u64,
    /// The last slot that needs no further request.
    last: Option<Slot>,
    /// The pause before that slot is asked for again, if its run here has not succeeded and may be repeated.
    retry_after: Option<Duration>,
}

impl SlotLoop {
    /// `None` if the request has no schedule.
    pub(in crate::lease) async fn begin(request: &LeaseRequest) -> Result<Option<Self>, AcquireError> {
        let Some(schedule) = request.job.schedule()? else { return Ok(None) };
        let (name, began_unix_ms) = (request.check()?, clock::wall_unix_ms());
        let first = schedule.slot_at(began_unix_ms)?;

        // No process may have been there to log the slots since the last run.
        let call = Call::name_report(name.clone(), false);
        let answer = call.send(&*request.context.requester, LAST_RUN_TIMEOUT);
        let last_run = match runtime::select2(answer, request.context.renewer.wait_for_recall()).await {
            Either::First(answer) => answer.result.ok().and_then(|report| report.last_run?.slot),
            Either::Second(()) => None,
        };
        let settled_unix_ms = last_run.map_or(first.start_unix_ms, |slot| slot.end_unix_ms);

        Ok(Some(Self { schedule, name, began_unix_ms, settled_unix_ms, last: None, retry_after: None }))
    }

    /// Waits until this process gets a slot. Returns `None` instead after each wait for the next one. Cancel-safe.
    pub(in crate::lease) async fn next(
        &mut self,
        request: &LeaseRequest,
    ) -> Result<Option<Lease>, AcquireError> {
        let renewer = &request.context.renewer;
        loop {
            let has_waited = self.last.is_some();
            if let Either::First(()) =
                runtime::select2(renewer.wait_for_recall(), self.wait_for_slot(request)).await
            {
                return Err(request.clone().validate(true)?.stop_error());
            }
            if has_waited {
                return Ok(None);
            }

            request.wait_for_default_ttl().await;
            let slot = self.schedule.slot_at(clock::wall_unix_ms())?;
            self.log_slots_before(slot);
            let mut request = request.clone();
            request.job.slot =
                Some(SlotRequest { slot, needs_earlier_run: slot.start_unix_ms < self.began_unix_ms });

            // The other processes may have taken a grant to this one for a run, and ask no more.
            let unanswered = DropGuard::new(&self.name, |name| {
                tracing::warn!("{name:?} has missed {slot} in a stop, unless another process has run it");
            });
            let result = request.acquire_slot(true).await;
            match result {
                Err(AcquireError::Stopped { .. }) => drop(unanswered),
                _ => _ = DropGuard::dismiss(unanswered),
            }

            match result {
                Ok(lease) => {
                    self.settle(slot);
                    warn_of_overrun(&lease, slot);
                    return Ok(Some(lease.in_slot(&self.schedule, slot)));
                }
                Err(AcquireError::AlreadyRan { run, .. }) if !run.has_failed() => self.settle(slot),
                Err(error @ (AcquireError::AlreadyRan { .. } | AcquireError::SlotMissed { .. })) => {
                    tracing::warn!("{error}");
                    self.settle(slot);
                }
                Err(error) if error.is_retryable() => {
                    runtime::log_limited!(warn, %error, "a slot was not acquired; asking again");
                    runtime::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Notes the end of this process's run. `pause` is the time before a retry.
    pub(in crate::lease) fn end_run(&mut self, end: TermEnd, pause: Duration) {
        let (name, Some(slot)) = (&self.name, self.last) else { return };
        match end {
            TermEnd::Returned => return,
            TermEnd::Failed => tracing::warn!("the run of {name:?} in {slot} has failed"),
            TermEnd::Recalled => tracing::warn!("the run of {name:?} in {slot} was interrupted"),
        }
        self.retry_after = Some(pause);
    }

    /// Waits until the last slot is over, or may be repeated.
    async fn wait_for_slot(&mut self, request: &LeaseRequest) {
        if let Some(last) = self.last {
            let left_ms = last.end_unix_ms.saturating_sub(clock::wall_unix_ms());
            request.report(LoopState::Pauses(Duration::from_millis(left_ms)));
            match self.retry_after.filter(|_| request.job.retry_failed) {
                Some(pause) => {
                    let _ = runtime::timeout(pause, sleep_during(last)).await;
                }
                None => sleep_during(last).await,
            }
            self.last = None;
            request.report(LoopState::Asks);
        }

        // Otherwise a program that hangs would spend the slot.
        request.context.renewer.wait_for_host().await;
    }

    fn settle(&mut self, slot: Slot) {
        (self.last, self.settled_unix_ms, self.retry_after) = (Some(slot), slot.end_unix_ms, None);
    }

    /// Logs the slots that have passed without an answer.
    fn log_slots_before(&mut self, slot: Slot) {
        if self.settled_unix_ms >= slot.start_unix_ms {
            return;
        }
        let [from, to] = [self.settled_unix_ms, slot.start_unix_ms]
            .map(|unix_ms| time_of(unix_ms).to_rfc3339_opts(SecondsFormat::Secs, true));
        tracing::warn!(
            "{:?} has missed the slots from {from} to {to}, unless another process has run them",
            self.name
        );
        self.settled_unix_ms = slot.start_unix_ms;
    }
}

/// Logs it at the end of the slot if the run still holds its lease. The loop itself says nothing until the run has ended.
fn warn_of_overrun(lease: &Lease, slot: Slot) {
    let (name, state) = (lease.name().clone(), lease.state().clone());
    lease.context.requester.spawn_abortable(Box::pin(async move {
        if let Either::Second(()) = runtime::select2(state.lost(), sleep_until(slot.end_unix_ms)).await {
            tracing::warn!("the run of {name:?} has outlasted {slot}; no later slot runs until it ends");
        }
    }));
}

/// Waits while this machine's wall clock is in the slot. So a clock that was ahead doesn't stall the loop when it is set back.
async fn sleep_during(slot: Slot) {
    while let now = clock::wall_unix_ms()
        && (slot.start_unix_ms..slot.end_unix_ms).contains(&now)
    {
        runtime::sleep(Duration::from_millis(slot.end_unix_ms - now).min(CLOCK_POLL)).await;
    }
}
