//! [`Acquisition`]: requests a lease, waits in the queue if necessary, and returns the [`Lease`].
//!
//! [`LeaseRequest`](super::LeaseRequest) in `acquire.rs` calls [`Acquisition::run`], which makes attempts until one succeeds or the
//! call fails. Each attempt has its own lease id, and these steps:
//!
//! | file in `acquisition/` | step |
//! | --- | --- |
//! | `request.rs` | draws the lease id, and has `command_queue.rs` send the request until it is answered |
//! | `outcome.rs` | decides what the answer means |
//! | `waiting.rs` | waits for the turn if the name is not free, while the renewer keeps the place in the queue alive |
//! | `grant.rs` | returns the lease, after one renewal unless the grant came quickly; argues why the lease is valid (rule L1) |
//! | `slot.rs` | only for a scheduled job: waits for a leader whose clock is behind, and ends with the slot |
//! | `cancellation.rs` | after a failure, cancels the lease id before the caller gets the error |
//! | `quorum_answers.rs` | after a timeout, tells for all waits together whether the cluster works |
//! | `earlier_leases.rs` | only after the start of an only voter: delays a refusal, and asks again |
//!
//! The layers below repeat a request with the same lease id, which is harmless (rule L7). But an id that has ended is never granted
//! again. For example, a waiter is cut off for longer than its ttl, and loses its place in the queue. Only another attempt, with a
//! new id, can join the queue again. ARCHITECTURE.md ("Retries and batches") shows all layers together.
//!
//! Dropping the future at any await leaves nothing behind: [`CancelOnDrop`] cancels the lease id in the background.
//! If the cancellation is lost, nothing renews the lease, and it expires within its ttl.

mod cancellation;
mod earlier_leases;
mod grant;
mod options;
mod outcome;
pub(super) mod quorum_answers;
mod request;
mod slot;
mod waiting;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

pub(crate) use self::earlier_leases::EarlierLeases;
pub(super) use self::options::{HolderOptions, RequestOptions};
use self::{
    outcome::{NextStep, NoGrant},
    request::{AcquireReply, RequestState},
    waiting::QueuePosition,
};
use super::{
    Lease, Waiters,
    acquire::LeaseContext,
    cancel_on_drop::{CancelOnDrop, OpenCancels},
    time_limit::TimeLimit,
};
use crate::{
    error::AcquireError,
    rpc::{Cause, Detail, RequestError},
    runtime::{self, BoxFuture, Either, lock},
    types::{Moment, Name},
};

/// The timeout of the requests if the acquisition has none.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// The pause before another attempt, when the cluster could not accept the request yet.
const NOT_YET_PAUSE: Duration = Duration::from_millis(50);

/// A callback for the position in the queue.
pub(super) type OnWait = Arc<std::sync::Mutex<dyn FnMut(u64) + Send>>;

/// A valid request for a lease, from the first message to the answer.
pub(super) struct Acquisition {
    pub(super) context: Arc<LeaseContext>,
    pub(super) options: RequestOptions,
    pub(super) holder: HolderOptions,
    /// In whole milliseconds, so that the holder and the leader count the same ttl.
    pub(super) ttl: Duration,
    /// Counts from `started_at`.
    pub(super) limit: TimeLimit,
    pub(super) started_at: Moment,
    pub(super) requests: RequestState,
    pub(super) open_cancels: OpenCancels,
}

/// The result of an attempt with one lease id.
enum Attempt {
    Granted(Lease),
    /// The lease id is of no use. Another one may succeed, until the wait is over.
    Retry,
    /// The request was too old for the cluster, or too early for its slot. An attempt with another lease id takes the place of this one, also
    /// after the wait, until the limit for an answer.
    Repeat,
}

impl Acquisition {
    pub(super) fn run(
        self: Arc<Self>,
        on_wait: Option<OnWait>,
    ) -> BoxFuture<'static, Result<Lease, AcquireError>> {
        if self.holder.policy.grace_period().is_some() {
            Box::pin(self.acquire_until_recall(on_wait))
        } else {
            Box::pin(self.acquire(on_wait))
        }
    }

    /// Work must not begin while a stop waits for the end of other work.
    async fn acquire_until_recall(self: Arc<Self>, on_wait: Option<OnWait>) -> Result<Lease, AcquireError> {
        match runtime::select2(self.context.renewer.wait_for_recall(), self.clone().acquire(on_wait)).await {
            Either::First(()) => Err(self.stop_error()),
            Either::Second(result) => result,
        }
    }

    async fn acquire(self: Arc<Self>, mut on_wait: Option<OnWait>) -> Result<Lease, AcquireError> {
        if let Some(waiters) = self.holder.yield_to.as_ref().filter(|_| self.options.wait) {
            Box::pin(self.let_sets_go_first(waiters)).await;
        }

        let result = match self.make_attempts(&mut on_wait).await {
            Err(error) => Box::pin(self.wait_out_earlier_leases(error)).await,
            granted => granted,
        };
        crate::metrics::record_acquire(result.as_ref().map(drop), || self.now().since(self.started_at));
        result
    }

    async fn make_attempts(self: &Arc<Self>, on_wait: &mut Option<OnWait>) -> Result<Lease, AcquireError> {
        let mut has_retried = false;
        loop {
            let attempt = match self.prepare_attempt().await {
                Ok(()) => self.attempt(on_wait).await,
                Err(error) => Err(error),
            };
            match attempt {
                Ok(Attempt::Granted(lease)) => break Ok(lease),
                Ok(Attempt::Retry) if self.is_wait_over() => {
                    break Err(self.error_after_retry(self.timeout_error()).await);
                }
                Ok(Attempt::Retry | Attempt::Repeat) => has_retried = true,
                Err(error) if has_retried => break Err(self.error_after_retry(error).await),
                Err(error) => break Err(error),
            }
        }
    }

    async fn let_sets_go_first(&self, waiters: &Waiters) {
        let names: Vec<&Name> = match &self.options.set {
            Some(set) => set.members().iter().map(|member| &member.name).collect(),
            None => vec![&self.options.name],
        };
        self.context.renewer.yields.let_sets_go_first(&names, waiters, self.left_of(self.limit.wait)).await;
    }

    /// Fails after a stop, and waits for this process's releases if necessary.
    ///
    /// A request that doesn't wait in the queue must not overtake the release of a lease that this process has dropped. Nor
    /// must the next attempt to run a scheduled job: it would find the job running.
    async fn prepare_attempt(&self) -> Result<(), AcquireError> {
        if let Some(reason) = self.context.requester.stop_reason() {
            return Err(self.error_of(RequestError::Stopped(reason.into())));
        }
        self.check_slot()?;
        if self.options.wait && !self.is_job() {
            return Ok(());
        }
        self.finish_releases(self.left_of(self.limit.answer).unwrap_or(NO_TIMEOUT))
            .await
            .map_err(|failure| self.error_of(failure))
    }

    /// Tries to acquire the lease with a new lease id.
    async fn attempt(self: &Arc<Self>, on_wait: &mut Option<OnWait>) -> Result<Attempt, AcquireError> {
        let Some(AcquireReply { outcome, sent, repeated, mut cancel }) = self.request_lease().await? else {
            runtime::sleep(NOT_YET_PAUSE).await;
            return Ok(Attempt::Retry);
        };

        let id = cancel.id;
        match outcome::decide(outcome, &self.options) {
            NextStep::AcceptGrant { token, chosen } => {
                self.accept_grant(self.grant(id, token, chosen), (!repeated).then_some(sent), cancel, None)
                    .await
            }
            NextStep::WaitForGrant { position } => {
                // Boxed, as the other steps that most acquires skip. So their futures stay small.
                Box::pin(self.wait_for_grant(id, QueuePosition { position, on_wait }, sent, repeated, cancel))
                    .await
            }
            NextStep::WaitForSlot(early) => {
                // A late copy of the request could still be granted.
                drop(cancel);
                Box::pin(self.wait_for_leader_clock(early)).await
            }
            NextStep::End(reason) => {
                cancel.disarm();
                self.end_without_grant(reason).await
            }
            NextStep::GiveUp { detail } => {
                Err(Box::pin(self.give_up(cancel, self.error_of(RequestError::Refused(detail.into())))).await)
            }
        }
    }

    /// Ends an attempt whose lease id neither holds nor waits. Pauses if another attempt would get the same answer at once.
    async fn end_without_grant(&self, reason: NoGrant) -> Result<Attempt, AcquireError> {
        match reason {
            NoGrant::IdEnded => Ok(Attempt::Retry),
            NoGrant::TooOld { horizon } => {
                self.context.queue.index.forget_below(horizon);
                if self.requests.was_too_old.swap(true, Ordering::AcqRel) {
                    // The asked agent is far behind. It may have caught up after the pause.
                    runtime::sleep(NOT_YET_PAUSE).await;
                }
                Ok(Attempt::Repeat)
            }
            NoGrant::NotBootstrapped => {
                runtime::sleep(NOT_YET_PAUSE).await;
                if self.is_wait_over() {
                    let detail =
                        "this cluster is new, and grants nothing until the leases of an older one have ended";
                    return Err(self.error_of(RequestError::Unavailable(Cause::OlderLeases.with(detail))));
                }
                Ok(Attempt::Retry)
            }
            NoGrant::Final(error) => Err(error),
        }
    }

    /// The requested name, unless the request is for a set.
    pub(super) fn plain_name(&self) -> Option<&Name> {
        self.options.set.is_none().then_some(&self.options.name)
    }

    /// Whether the lease was requested from an earlier cluster.
    fn has_other_cluster(&self, cancel: &CancelOnDrop) -> bool {
        self.context.requester.node_id() != cancel.node
    }

    fn now(&self) -> Moment {
        self.context.requester.clock().now()
    }

    /// What is left of one of the times in the [`TimeLimit`]. `None`: no limit.
    fn left_of(&self, limit: Option<Duration>) -> Option<Duration> {
        limit.map(|limit| limit.saturating_sub(self.now().since(self.started_at)))
    }

    /// What is left of `limit`, or `most` if that is shorter. Fails if the time is over.
    fn left_up_to(&self, limit: Option<Duration>, most: Duration) -> Result<Duration, AcquireError> {
        let left = self.left_of(limit).map_or(most, |left| left.min(most));
        if left.is_zero() { Err(self.timeout_error()) } else { Ok(left) }
    }

    fn is_wait_over(&self) -> bool {
        self.left_of(self.limit.wait).is_some_and(|left| left.is_zero())
    }

    fn timeout_error(&self) -> AcquireError {
        match lock(&self.requests.overload).clone() {
            Some(refusal) => self.error_of(refusal),
            None => AcquireError::TimedOut {
                name: self.options.name.clone(),
                within: self.limit.wait.unwrap_or_default(),
            },
        }
    }

    pub(super) fn stop_error(&self) -> AcquireError {
        self.error_of(self.context.requester.stop_error())
    }

    /// The caller's error for a request that failed for good.
    fn error_of(&self, failure: RequestError) -> AcquireError {
        let name = self.options.name.clone();
        match if self.is_job() { failure.of_job() } else { failure } {
            RequestError::Stopped(detail) if self.requests.has_requested.load(Ordering::Acquire) => {
                AcquireError::Stopped { detail }
            }
            RequestError::Stopped(reason) => {
                AcquireError::Stopped { detail: Detail::already_stopped(&reason) }
            }
            RequestError::Refused(detail) => AcquireError::Refused { name, detail: detail.text },
            RequestError::Unavailable(detail) => AcquireError::Unavailable { name, detail },
            RequestError::Unknown(detail) => AcquireError::Unknown { name, detail, ttl: self.ttl },
            other @ RequestError::NotLeader { .. } => {
                AcquireError::Unknown { name, detail: other.into(), ttl: self.ttl }
            }
        }
    }
}
