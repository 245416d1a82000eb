//! The loop that takes a lease again and again. A *term* lasts from one grant to its release.
//!
//! Singletons, elections and shards use it, and so do the Python package and `leasehold run --loop`. [`Terms`] decides when to ask
//! again. [`serve`] runs a future for one term; a thread of Python and a command have their own rules for that.
//!
//! No future can stop a thread, or see its end. So the work owns the lease in an `Arc`, and it has ended when all clones are dropped.

use std::{mem::DropGuard, pin::pin, sync::Arc, time::Duration};

#[cfg(feature = "cron")]
use super::job::SlotLoop;
use super::{Lease, LeaseRequest, WorkResult};
use crate::{
    error::AcquireError,
    expiry::holder::LeaseLost,
    runtime::{self, BoxFuture, Either, Stopwatch},
    types::limits::TTL_MAX,
};

/// How long recalled work may take, unless the program says otherwise.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The pause after an acquire has failed for a reason that may pass.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The pause after work that has ended by itself. It lets another replica take over.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How often to look whether the work has dropped its clones.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// Why the work of a term has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TermEnd {
    /// The lease was lost or recalled.
    Recalled,
    /// The work has returned unasked.
    Returned,
    /// The work has failed.
    Failed,
}

impl TermEnd {
    /// For work that has just returned without an error. A stop's recall doesn't count: within its grace period, the work has finished.
    pub fn at_return(lease: &Lease) -> Self {
        if lease.check().is_ok() && !lease.is_yielding() { Self::Returned } else { Self::Recalled }
    }
}

/// What one loop remembers between its terms.
#[derive(Default)]
pub struct Terms {
    /// Since the last grant.
    term: Option<Stopwatch>,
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
            #[cfg(feature = "cron")]
            if let Some(lease) = self.next_slot(request).await? {
                self.term = Some(Stopwatch::start());
                return Ok(lease);
            }

            loop {
                // A stop ends the pause. The acquire then fails.
                if !self.pause.is_zero() {
                    let _ = runtime::timeout(self.pause, request.context.renewer.wait_for_recall()).await;
                }

                // Otherwise a program that hangs would get the lease again after each loss.
                request.context.renewer.wait_for_host().await;
                match request.clone().acquire().await {
                    Ok(lease) => {
                        (self.term, self.pause) = (Some(Stopwatch::start()), Duration::ZERO);
                        return Ok(lease);
                    }
                    Err(error) if !error.is_retryable() => return Err(error),
                    Err(error @ (AcquireError::Unavailable { .. } | AcquireError::Unknown { .. })) => {
                        runtime::log_limited!(warn, %error, "a lease was not acquired; asking again");
                    }
                    Err(error) => tracing::debug!(%error, "a lease was not acquired; asking again"),
                }
                self.pause = RETRY_PAUSE;
            }
        })
    }

    /// `None` if the request has no schedule.
    #[cfg(feature = "cron")]
    async fn next_slot(&mut self, request: &LeaseRequest) -> Result<Option<Lease>, AcquireError> {
        if self.slots.is_none() {
            self.slots = SlotLoop::begin(request).await?;
        }
        match &mut self.slots {
            Some(slots) => slots.next(request).await.map(Some),
            None => Ok(None),
        }
    }

    /// Notes the end of a term. Returns the pause before the next request.
    pub fn end(&mut self, end: TermEnd) -> Duration {
        let lasted = self.term.take().map_or(Duration::ZERO, |term| term.elapsed());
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
}

/// How the work of one term has ended.
pub(super) struct Ended<Output> {
    /// `None` if the work was dropped after its grace period.
    pub(super) output: Option<Output>,
    /// Whether the lease was valid when the work returned.
    pub(super) was_valid: bool,
    /// How the term has ended, unless the output is an error.
    pub(super) end: TermEnd,
    /// The loss, if there was one before the release.
    pub(super) loss: Option<LeaseLost>,
}

/// Runs the work, waits until it has dropped its clones, and releases the lease. Work that outlasts the grace period is dropped, and
/// its lease is left to expire.
pub(super) async fn serve<Holder, Fut>(
    holder: Holder,
    lease_of: fn(&Holder) -> &Lease,
    grace_period: Duration,
    work: impl FnOnce(Arc<Holder>) -> Fut,
) -> Ended<Fut::Output>
where
    Fut: Future<Output: WorkResult>,
{
    let holder = Arc::new(holder);
    let ended = {
        // Also if this future is dropped, so that the clones end.
        let lease = DropGuard::new(lease_of(&holder), Lease::recall);
        run(*lease, grace_period, work(holder.clone()), || Arc::strong_count(&holder) > 1).await
    };

    let has_failed = ended.output.as_ref().is_none_or(WorkResult::is_error);
    match Arc::try_unwrap(holder) {
        Ok(holder) => release(lease_of(&holder), has_failed).await,
        Err(in_use) => lease_of(&in_use).leave_to_expire(),
    }
    ended
}

pub(super) async fn release(lease: &Lease, has_failed: bool) {
    if let Err(error) = lease.release_with_exit_code(has_failed.into()).await {
        tracing::info!(name = %lease.name(), %error, "the release was not confirmed; the lease ends within its ttl");
    }
}

/// Runs the work, and waits for its end or for that of the grace period.
async fn run<Fut: Future>(
    lease: &Lease,
    grace_period: Duration,
    work: Fut,
    has_clones: impl Fn() -> bool,
) -> Ended<Fut::Output> {
    let mut work = Box::pin(work);
    let mut grace = pin!(async {
        // A stop counts the grace period itself, and ends the lease after it.
        let lost_in_stop = async {
            lease.lost().await;
            lease.context.renewer.wait_for_recall().await;
        };
        runtime::select2(runtime::sleep(grace_period.min(TTL_MAX)), lost_in_stop).await;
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
                    end: TermEnd::Recalled,
                    loss: lease.check().err(),
                };
            }
        },
    };
    let end = TermEnd::at_return(lease);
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
