//! The loop that takes a lease again and again. A *term* lasts from one grant to its release.
//!
//! Singletons, elections and shards use it, and so do the Python package and `leasehold run --loop`. [`Terms`] decides how a
//! term has ended, and when to ask again (rule L14). [`Terms::serve`] runs a future for one term; a thread of Python and a command have their own rules for that.
//!
//! No future can stop a thread, or see its end. So the work owns the lease in an `Arc`, and it has ended when all clones are dropped.

use std::{future::pending, mem::DropGuard, pin::pin, sync::Arc, time::Duration};

#[cfg(feature = "cron")]
use super::job::SlotLoop;
use super::{Lease, LeaseRequest, LeaseState, NO_EXIT_CODE, WorkResult};
use crate::{
    error::AcquireError,
    expiry::holder::{LeaseLost, LossReason},
    runtime::{self, BoxFuture, Either, LoopState, Stopwatch},
    types::limits::TTL_MAX,
};

/// How long recalled work may take, unless the program says otherwise.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The pause after an acquire has failed for a reason that may pass.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The pause after work that has ended by itself. It lets another replica take over. Also the least time between the starts of two
/// terms, so that no loop spins.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How often to look whether the work has dropped its clones.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// Why the work of a term has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TermEnd {
    /// The lease was lost, or has yielded, or the run of a job has stopped at its recall.
    Recalled,
    /// The work has finished.
    Returned,
    /// The work has failed.
    Failed,
}

impl TermEnd {
    /// For work that has just ended, with or without an error.
    pub fn of(lease: &Lease, has_error: bool) -> Self {
        let loss = lease.check().err().map(|lost| lost.reason);
        let is_released = loss == Some(LossReason::Released) && lease.exit_code() != NO_EXIT_CODE;

        // The cluster has recorded this result, whatever the work did afterwards.
        if is_released && lease.exit_code() != 0 {
            return Self::Failed;
        }
        if is_released && lease.run.is_some() {
            return Self::Returned;
        }

        // The pause after a failure lets another replica take over from stuck work.
        if has_error || matches!(loss, Some(LossReason::NoProgress { .. })) {
            return Self::Failed;
        }

        // A recall that the work hasn't seen has cut nothing short.
        let is_lost = loss.is_some() && !is_released;
        if is_lost || lease.is_yielding() || lease.has_seen_recall() {
            Self::Recalled
        } else {
            Self::Returned
        }
    }

    /// The exit code for the release. An interrupted run has none.
    pub fn exit_code(self) -> Option<i32> {
        match self {
            Self::Recalled => None,
            Self::Returned => Some(0),
            Self::Failed => Some(1),
        }
    }
}

/// What one loop remembers between its terms.
#[derive(Default)]
pub struct Terms {
    /// Since the last grant.
    term: Option<Stopwatch>,
    /// The lease of that grant.
    lease: Option<Arc<LeaseState>>,
    /// The pause before the next request.
    pause: Duration,
    /// The pause after the last failure. Zero if the work has succeeded or lasted since.
    backoff: Duration,
    /// For a scheduled job, from its first request on. It decides instead of `pause`.
    #[cfg(feature = "cron")]
    slots: Option<SlotLoop>,
}

impl Terms {
    /// Pauses, and then acquires the lease, however long that takes. Cancel-safe.
    ///
    /// # Errors
    /// [`AcquireError`] if the request fails for good.
    pub fn next<'a>(&'a mut self, request: &'a LeaseRequest) -> BoxFuture<'a, Result<Lease, AcquireError>> {
        Box::pin(async move {
            loop {
                if let Some(lease) = self.step(request).await? {
                    return Ok(lease);
                }
            }
        })
    }

    /// As [`next`](Self::next), but returns `None` when a slot of a job begins. So only a caller that still runs asks for that slot.
    pub fn step<'a>(
        &'a mut self,
        request: &'a LeaseRequest,
    ) -> BoxFuture<'a, Result<Option<Lease>, AcquireError>> {
        Box::pin(async move {
            // Two terms of one process would share its files and connections, and no lease keeps them apart.
            if let Some(lease) = &self.lease {
                runtime::select2(lease.work_ended(), request.context.renewer.wait_for_recall()).await;
            }

            request.report(LoopState::Asks);
            let Some(lease) = self.acquire(request).await? else { return Ok(None) };
            request.report(LoopState::Works);
            (self.term, self.lease) = (Some(Stopwatch::start()), Some(lease.state.clone()));
            Ok(Some(lease))
        })
    }

    async fn acquire(&mut self, request: &LeaseRequest) -> Result<Option<Lease>, AcquireError> {
        #[cfg(feature = "cron")]
        {
            if self.slots.is_none() {
                self.slots = SlotLoop::begin(request).await?;
            }
            if let Some(slots) = &mut self.slots {
                return slots.next(request).await;
            }
        }
        self.next_turn(request).await.map(Some)
    }

    /// For a request without a schedule.
    async fn next_turn(&mut self, request: &LeaseRequest) -> Result<Lease, AcquireError> {
        // Holders that yield may take turns faster: their waiters set the pace.
        let mut pause = self.pause;
        if let (Some(term), None) = (self.term, &request.yield_to) {
            pause = pause.max(PAUSE_MIN.saturating_sub(term.elapsed()));
        }

        // A stop ends each pause. The acquire then fails.
        let renewer = &request.context.renewer;
        if !pause.is_zero() {
            request.report(LoopState::Pauses(pause));
            let _ = runtime::timeout(pause, renewer.wait_for_recall()).await;
            request.report(LoopState::Asks);
        }

        loop {
            // Otherwise a program that hangs would get the lease again after each loss.
            renewer.wait_for_host().await;
            match request.clone().acquire().await {
                Ok(lease) => {
                    self.pause = Duration::ZERO;
                    return Ok(lease);
                }
                Err(error) if !error.is_retryable() => return Err(error),
                Err(error @ (AcquireError::Unavailable { .. } | AcquireError::Unknown { .. })) => {
                    runtime::log_limited!(warn, %error, "a lease was not acquired; asking again");
                }
                Err(error) => tracing::debug!(%error, "a lease was not acquired; asking again"),
            }
            let _ = runtime::timeout(RETRY_PAUSE, renewer.wait_for_recall()).await;
        }
    }

    /// For a lease that was [cancelled](Lease::cancel_grant) before its work began. A job asks for its slot again.
    pub fn forget_grant(&mut self) {
        self.lease = None;
        #[cfg(feature = "cron")]
        if let Some(slots) = &mut self.slots {
            slots.reopen_slot();
        }
    }

    /// Notes the end of a term. Returns the pause before the next request.
    pub fn end(&mut self, end: TermEnd) -> Duration {
        let lasted = self.term.map_or(Duration::ZERO, Stopwatch::elapsed);
        if end != TermEnd::Failed || lasted > PAUSE_MAX {
            self.backoff = Duration::ZERO;
        }

        self.pause = match end {
            TermEnd::Recalled => Duration::ZERO,
            TermEnd::Returned => PAUSE_MIN,
            TermEnd::Failed => {
                self.backoff = (2 * self.backoff).clamp(PAUSE_MIN, PAUSE_MAX);
                self.backoff
            }
        };

        #[cfg(feature = "cron")]
        if let Some(slots) = &mut self.slots {
            slots.end_run(end, self.pause);
        }
        self.pause
    }

    /// Runs the work of a term, waits until it has dropped its clones, and releases the lease. Work that outlasts the grace period is
    /// dropped, and its lease is left to expire.
    pub(super) async fn serve<Holder, Fut>(
        &mut self,
        holder: Holder,
        lease_of: fn(&Holder) -> &Lease,
        grace_period: Duration,
        work: impl FnOnce(Arc<Holder>) -> Fut,
    ) -> Ended<Fut::Output>
    where
        Fut: Future<Output: WorkResult>,
    {
        let holder = Arc::new(holder);
        lease_of(&holder).begin_work();
        let ended = {
            // Also if this future is dropped, so that the clones end.
            let lease = DropGuard::new(lease_of(&holder), Lease::recall);
            run(*lease, grace_period, work(holder.clone()), || Arc::strong_count(&holder) > 1).await
        };

        // Before the release, because this may log, and the process may end right after the release.
        self.end(ended.end);
        match Arc::try_unwrap(holder) {
            Ok(holder) => release(lease_of(&holder), ended.end).await,
            Err(in_use) => {
                let lease = lease_of(&in_use);
                runtime::log_limited!(
                    warn,
                    name = %lease.name(),
                    "a thread or task still has the lease after the grace period; this process asks for it again when that has ended"
                );
                lease.leave_to_expire();
            }
        }
        ended
    }
}

impl LeaseRequest {
    /// Tells a simulation what the loop of this request does.
    #[cfg_attr(not(feature = "chaos"), expect(unused_variables, reason = "only a simulation listens"))]
    pub(super) fn report(&self, state: LoopState) {
        #[cfg(feature = "chaos")]
        if let Ok((name, _)) = self.names.clone().check() {
            use runtime::program_event::{ProgramEvent, emit};
            emit(|| ProgramEvent::Loop { holder: self.context.requester.agent_name().clone(), name, state });
        }
    }
}

/// How the work of one term has ended.
pub(super) struct Ended<Output> {
    /// `None` if the work was dropped after its grace period.
    pub(super) output: Option<Output>,
    /// Whether the lease was valid when the work returned.
    pub(super) was_valid: bool,
    pub(super) end: TermEnd,
    /// The loss, if there was one before the release.
    pub(super) loss: Option<LeaseLost>,
}

pub(super) async fn release(lease: &Lease, end: TermEnd) {
    if let Err(error) = lease.release_with(end.exit_code()).await {
        tracing::info!(name = %lease.name(), %error, "the release was not confirmed; the lease ends within its ttl");
    }
}

/// Runs the work, and waits for its end or for that of the grace period.
async fn run<Fut: Future<Output: WorkResult>>(
    lease: &Lease,
    grace_period: Duration,
    work: Fut,
    has_clones: impl Fn() -> bool,
) -> Ended<Fut::Output> {
    let mut work = Box::pin(work);
    let mut grace = pin!(async {
        // A stop and `hold_at_most` count the grace period themselves, and end the lease after it.
        let lost_after_grace = async {
            match lease.lost().await.reason {
                // Work that has released its lease may still wait for the answer.
                LossReason::Released => pending().await,
                LossReason::NoProgress { .. } => {}
                _ => lease.context.renewer.wait_for_recall().await,
            }
        };
        runtime::select2(runtime::sleep(grace_period.min(TTL_MAX)), lost_after_grace).await;
    });

    let output = match runtime::select2(work.as_mut(), runtime::interruption(lease.lost())).await {
        Either::First(output) => output,

        // Only the program may disarm a watchdog, so only the kill cuts this work short.
        Either::Second(_) if lease.has_watchdog() => work.as_mut().await,

        Either::Second(_) => match runtime::select2(work.as_mut(), grace.as_mut()).await {
            Either::First(output) => output,
            Either::Second(()) => {
                // The work is dropped before its end, so it may have left threads behind.
                lease.leave_to_expire();
                return Ended {
                    output: None,
                    was_valid: false,
                    end: TermEnd::of(lease, false),
                    loss: lease.check().err(),
                };
            }
        },
    };
    let end = TermEnd::of(lease, output.is_error());
    let was_valid = lease.check().is_ok();
    let has_yielded = lease.is_yielding();
    drop(work);

    lease.recall();
    let clones_dropped = async {
        while has_clones() {
            runtime::sleep(LOOK_INTERVAL).await;
        }
    };
    let time_is_over = async {
        // A yield starts no grace period. A stop counts its own, and ends the lease after it.
        if has_yielded {
            lease.lost().await;
        }
        grace.await;
    };
    runtime::select2(clones_dropped, time_is_over).await;
    Ended { output: Some(output), was_valid, end, loss: lease.check().err() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_with_each_failure_in_a_row() {
        let mut terms = Terms::default();
        let mut pauses = |ends: &[TermEnd]| Vec::from_iter(ends.iter().map(|end| terms.end(*end).as_secs()));

        assert_eq!(pauses(&[TermEnd::Failed; 7]), [1, 2, 4, 8, 16, 30, 30]);
        assert_eq!(
            pauses(&[TermEnd::Returned, TermEnd::Returned, TermEnd::Failed, TermEnd::Failed]),
            [1, 1, 1, 2]
        );
        assert_eq!(pauses(&[TermEnd::Recalled, TermEnd::Failed]), [0, 1]);
    }
}
