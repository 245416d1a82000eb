//! [`SlotLoop`]: takes the slots of a schedule one after the other, and logs each one that is missed or has failed.
//!
//! Every replica asks for every slot at its start, and the first one gets it. There is no backlog: after an outage or a long run, the
//! loop goes on with the slot under way.
//!
//! A new loop catches up with that slot only if it began after the last run's slot was over. After a change of the expression or the
//! zone, the slot under way overlaps that of the last run, and its work is done.

use std::{fmt::Display, mem::DropGuard, time::Duration};

use chrono::SecondsFormat;

use super::{CLOCK_POLL, Schedule};
use crate::{
    error::AcquireError,
    lease::{Lease, LeaseRequest, TermEnd, terms::RETRY_PAUSE},
    runtime::{self, Either, LoopState, clock},
    state_machine::{MissReason, RunInfo, Slot, SlotRequest, is_far_ahead, time_of},
    types::Name,
};

/// How long one request for the job's last run may take.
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
    phase: Phase,
    /// Until when the cluster may be in its bootstrap wait.
    may_be_new_until_unix_ms: u64,
}

/// A new cluster grants nothing for a while, so the first start of a job misses slots without any fault. They get one line together.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The job has never run, and the cluster may be too new for it.
    FirstStart,
    /// The same, and that line is in the log.
    FirstStartLogged,
    Regular,
}

impl SlotLoop {
    /// `None` if the request has no schedule.
    pub(in crate::lease) async fn begin(request: &LeaseRequest) -> Result<Option<Self>, AcquireError> {
        let Some(schedule) = request.job.schedule()? else { return Ok(None) };
        let (name, began_unix_ms) = (request.check()?, clock::wall_unix_ms());
        let first = schedule.slot_at(began_unix_ms)?;

        let last_run =
            match runtime::select2(read_last_run(request), request.context.renewer.wait_for_recall()).await {
                Either::First(last_run) => last_run?,
                Either::Second(()) => None,
            };

        // No process may have been there to log the slots since the last run.
        let last_slot = last_run.as_ref().and_then(|run| run.slot);
        let settled_unix_ms = last_slot.map_or(first.start_unix_ms, |slot| slot.end_unix_ms);
        let phase = if last_run.is_none() { Phase::FirstStart } else { Phase::Regular };
        let timing = request.context.requester.timing();
        let may_be_new_until_unix_ms =
            clock::wall_unix_ms() + timing.ttl_max_default.max(timing.ttl).as_millis() as u64;
        let mut slots = Self {
            schedule,
            name,
            began_unix_ms,
            settled_unix_ms,
            last: None,
            retry_after: None,
            phase,
            may_be_new_until_unix_ms,
        };

        // The answer may have taken longer than the slot, and then there is nothing to catch up with.
        if clock::wall_unix_ms() < first.end_unix_ms
            && let Some(reason) = last_run.and_then(|run| reason_to_skip(first, run))
        {
            slots.log_miss(AcquireError::SlotMissed { name: slots.name.clone(), slot: first, reason });
            slots.settle(first);
        }
        Ok(Some(slots))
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
                return Err(request.validate(true)?.stop_error());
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
                    self.phase = Phase::Regular;
                    self.settle(slot);
                    return Ok(Some(lease.in_slot(&self.schedule, slot)));
                }
                Err(AcquireError::AlreadyRan { name, run }) => {
                    if run.has_failed() {
                        tracing::warn!("{}", AcquireError::AlreadyRan { name, run });
                    }
                    self.phase = Phase::Regular;
                    self.settle(slot);
                }
                Err(ref error @ AcquireError::SlotMissed { ref reason, .. }) => {
                    self.log_miss(error);
                    if !self.may_be_before_first_grant(slot, reason) {
                        self.phase = Phase::Regular;
                    }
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

    /// The slot of the last grant has not run after all.
    pub(in crate::lease) fn reopen_slot(&mut self) {
        if let Some(slot) = self.last.take() {
            self.settled_unix_ms = slot.start_unix_ms;
        }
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
        let name = &self.name;
        self.log_miss(format!(
            "{name:?} has missed the slots from {from} to {to}, unless another process has run them"
        ));
        self.settled_unix_ms = slot.start_unix_ms;
    }

    /// Whether the next slot may be missed as well, only because the cluster is new.
    fn may_be_before_first_grant(&self, slot: Slot, reason: &MissReason) -> bool {
        match reason {
            MissReason::Ended => slot.start_unix_ms < self.may_be_new_until_unix_ms,
            MissReason::BeforeCluster { horizon } => slot.end() <= *horizon,
            _ => false,
        }
    }

    fn log_miss(&mut self, message: impl Display) {
        if self.phase == Phase::FirstStartLogged {
            return tracing::debug!("{message}");
        }
        tracing::warn!("{message}");
        if self.phase == Phase::FirstStart {
            self.phase = Phase::FirstStartLogged;
        }
    }
}

/// Asks for the job's last run until the cluster answers. Without it, a new loop can't tell whether it may catch up.
async fn read_last_run(request: &LeaseRequest) -> Result<Option<RunInfo>, AcquireError> {
    let acquisition = request.validate(true)?;
    loop {
        match acquisition.last_run(LAST_RUN_TIMEOUT).await {
            Ok(last_run) => return Ok(last_run),
            Err(error) if error.is_retryable() => {
                tracing::debug!(%error, "the last run was not read; asking again")
            }
            // The acquire is refused as well, and its error names the permission that the job needs.
            Err(_) => return Ok(None),
        }
        runtime::sleep(RETRY_PAUSE).await;
    }
}

/// Why a new loop doesn't ask for the slot under way. The cluster decides on the slot of the last run itself, which may be repeated.
fn reason_to_skip(slot: Slot, last_run: RunInfo) -> Option<MissReason> {
    let last = last_run.slot?;
    if slot.start_unix_ms >= last.end_unix_ms || last_run.is_for(&slot) {
        return None;
    }

    // A wrong clock has named that slot, so the cluster disregards the run.
    if is_far_ahead(last.start_unix_ms, clock::wall_unix_ms()) {
        return None;
    }

    let run = Box::new(last_run);
    Some(if last.schedule == slot.schedule {
        MissReason::LaterSlot(run)
    } else {
        MissReason::OtherSchedule(run)
    })
}

/// Waits while this machine's wall clock is in the slot. So a clock that was ahead doesn't stall the loop when it is set back.
async fn sleep_during(slot: Slot) {
    while let now = clock::wall_unix_ms()
        && (slot.start_unix_ms..slot.end_unix_ms).contains(&now)
    {
        runtime::sleep(Duration::from_millis(slot.end_unix_ms - now).min(CLOCK_POLL)).await;
    }
}
