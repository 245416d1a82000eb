//! [`Acquisition`]: requests a lease, waits in the queue if necessary, and returns the [`Lease`].
//!
//! [`LeaseRequest`](super::LeaseRequest) in `acquire.rs` calls [`Acquisition::run`]. One attempt goes like this:
//!
//! 1. [`request_lease`](Acquisition::request_lease) draws a lease id and sends the request, again and again with the
//!    same id. That is harmless (rule L7).
//! 2. If the name is not free, [`wait_for_grant`](Acquisition::wait_for_grant) waits for the turn. The renewer keeps
//!    the place in the queue alive meanwhile, and during the next step.
//! 3. [`confirm`](Acquisition::confirm) renews the granted lease once, unless it came quickly.
//!
//! If the lease id has ended without a usable lease, the next attempt draws another one. Next: `command_queue.rs`, which
//! sends the requests.
//!
//! # Why a returned lease is valid (rule L1)
//!
//! The holder's deadline must come before the leader's. So the holder counts from a reading of its clock that it made
//! *before* the leader started to count:
//!
//! - **Granted at once, or after a [short wait](SHORT_WAIT):** the holder counts from before it sent the request.
//!   Every leader counts from the moment when it applied the request, or later.
//! - **In the cases below:** the holder renews the lease once, and counts from before that renewal. So it never returns a lease
//!   that has already expired.
//!
//! | case | reason |
//! | --- | --- |
//! | the answer took a third of the ttl or more | too little of the lease would be left |
//! | the request waited longer than `SHORT_WAIT` | the wait would be missing from the lease, and one more round trip matters little |
//! | the request waited at all, and the lease isn't renewed automatically | such a lease needs its whole ttl |
//! | an earlier copy of the request may have been granted, or the clock went back | the holder can't be sure how old the grant is |
//!
//! Rejected: counting from the waiter's last poll. The leader would have to track polls.
//!
//! # Why a run counts for its own tick
//!
//! The request of a job that runs once per period says how late it is (`src/state_machine/runs.rs`), and `attempts.rs` adds the
//! time that has passed to each copy. But a copy that lay in a socket says too little, and could pass for the next tick. So a
//! slow answer doesn't count: the next attempt asks with the present lateness.
//!
//! Dropping the future at any await leaves nothing behind: [`CancelOnDrop`] cancels the lease id in the background.
//! If the cancellation is lost, nothing renews the lease, and it expires within its ttl.

mod request;
mod waiting;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;

use self::{request::Progress, waiting::QueuePosition};
use super::{
    Grant, GrantedNames, Lease, Waiters,
    acquire::LeaseContext,
    cancel_on_drop::{CancelOnDrop, OpenCancels, cancel_timeout},
    renewer::{Origin, RenewalPolicy, WaiterHandle},
    time_limit::TimeLimit,
};
use crate::{
    error::AcquireError,
    expiry::watchdog,
    rpc::{
        RenewResult, RequestError,
        words::{UNTIL_OLDER_LEASES_END, stopped_before},
    },
    runtime::{self, BoxFuture, Either, KillTimer, injected_bug::injected, lock},
    state_machine::{CommandError, LockDelayInfo, Outcome},
    types::{AgentName, LeaseId, Mode, Moment, Name, NameSet, Token},
};

/// A lease that comes after a shorter wait is treated as granted at once. After a longer one, a renewal adds little.
const SHORT_WAIT: Duration = Duration::from_millis(100);
/// How long one confirming renewal is sent again, at least. The next one counts from a later reading of the clock.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// After this many confirming renewals whose answers came too late, the acquisition fails.
const LATE_ANSWERS_MAX: u32 = 10;
/// The timeout of the requests if the acquisition has none.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// The pause before another attempt, when the cluster could not accept the request yet.
const NOT_YET_PAUSE: Duration = Duration::from_millis(50);

/// A callback for the position in the queue.
pub(super) type OnWait = Box<dyn FnMut(u64) + Send>;

/// A valid request for a lease, from the first message to the answer.
pub(super) struct Acquisition {
    pub(super) context: Arc<LeaseContext>,
    /// With a set, its first name.
    pub(super) name: Name,
    pub(super) set: Option<NameSet>,
    pub(super) program: Option<AgentName>,
    pub(super) ttl: Duration,
    pub(super) ttl_ms: u64,
    pub(super) limit: TimeLimit,
    /// Whether to wait in the queue.
    pub(super) wait: bool,
    pub(super) metadata: Bytes,
    pub(super) policy: RenewalPolicy,
    /// Whether its lease ids [say so](LeaseId::is_guard).
    pub(super) is_guard: bool,
    /// `None` without a watchdog.
    pub(super) kill_timer: Option<KillTimer>,
    pub(super) yield_to: Option<Waiters>,
    pub(super) started_at: Moment,
    pub(super) mode: Mode,
    pub(super) lock_delay_ms: u64,
    /// 0 if the job has no period.
    pub(super) period_ms: u64,
    pub(super) retry_failed: bool,
    /// How long the job's tick was before `started_at`.
    pub(super) late_by: Duration,
    pub(super) open_cancels: OpenCancels,
    /// The refusal of the last attempt, if the agent was overloaded.
    pub(super) overload: Mutex<Option<RequestError>>,
    /// Whether a lease id was drawn. Until then the call has had no effect.
    pub(super) has_requested: AtomicBool,
    /// Whether the cluster has found an attempt too old. The next lease ids [say so](LeaseId::is_retry).
    pub(super) was_too_old: AtomicBool,
    pub(super) progress: Mutex<Progress>,
}

/// The cluster's answer for a lease id.
struct AcquireReply {
    outcome: Outcome,
    /// The clock before the first copy of the request was sent.
    sent: Moment,
    /// Whether an earlier copy may have been granted. Then the age of the grant is unknown, because the clock may have
    /// gone back since.
    repeated: bool,
    cancel: CancelOnDrop,
}

/// The result of an attempt with one lease id.
enum Attempt {
    Granted(Lease),
    /// The lease id is of no use. Another one may succeed, until the wait is over.
    Retry,
    /// The request was too old for the cluster, or for the tick of a run. An attempt with another lease id takes the place of this one, also
    /// after the wait, until the limit for an answer.
    Repeat,
}

impl Acquisition {
    pub(super) fn run(
        self: Arc<Self>,
        on_wait: &mut Option<OnWait>,
    ) -> BoxFuture<'_, Result<Lease, AcquireError>> {
        if self.policy.grace_period().is_some() {
            Box::pin(self.acquire_until_recall(on_wait))
        } else {
            Box::pin(self.acquire(on_wait))
        }
    }

    /// Work must not begin while a stop waits for the end of other work.
    async fn acquire_until_recall(
        self: Arc<Self>,
        on_wait: &mut Option<OnWait>,
    ) -> Result<Lease, AcquireError> {
        match runtime::select2(self.context.renewer.wait_for_recall(), self.clone().acquire(on_wait)).await {
            Either::First(()) => Err(self.stop_error()),
            Either::Second(result) => result,
        }
    }

    async fn acquire(self: Arc<Self>, on_wait: &mut Option<OnWait>) -> Result<Lease, AcquireError> {
        let mut has_retried = false;
        // Well within the tenth of a period by which a tick may be off.
        let mut tick_error_max = Duration::from_millis(self.period_ms / 20).max(SHORT_WAIT);
        let result = loop {
            let attempt = match self.prepare_attempt().await {
                Ok(()) => self.attempt(on_wait, &mut tick_error_max).await,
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
        };
        crate::metrics::record_acquire(result.as_ref().map(drop), || self.now().since(self.started_at));
        result
    }

    /// The error of another attempt. The earlier ones are cancelled in the background. Until that has succeeded, no error may
    /// promise that nothing is held.
    async fn error_after_retry(&self, error: AcquireError) -> AcquireError {
        if self.open_cancels.is_empty()
            || matches!(error, AcquireError::Stopped { .. } | AcquireError::Unknown { .. })
        {
            return error;
        }
        match self.finish_releases(self.cancel_time()).await {
            Ok(()) => error,
            // It may have waited for the release of another lease.
            Err(_) if self.open_cancels.is_empty() => error,
            Err(_) => {
                let detail =
                    format!("an earlier attempt of this call may still be in the queue; then: {error}");
                self.error_of(RequestError::Unknown(detail.into()))
            }
        }
    }

    /// Fails after a stop, and waits for this process's releases if necessary.
    ///
    /// A request that doesn't wait in the queue must not overtake the release of a lease that this process has dropped. Nor
    /// must the next attempt to run a job that runs once per period: it would find the job running.
    async fn prepare_attempt(&self) -> Result<(), AcquireError> {
        if let Some(reason) = self.context.requester.stop_reason() {
            return Err(self.error_of(RequestError::Stopped(reason)));
        }
        if self.wait && self.period_ms == 0 {
            return Ok(());
        }
        self.finish_releases(self.left_of(self.limit.answer).unwrap_or(NO_TIMEOUT))
            .await
            .map_err(|failure| self.error_of(failure))
    }

    /// Waits for this process's releases of the name, and repeats the cancellations of earlier attempts that have failed.
    async fn finish_releases(&self, timeout: Duration) -> Result<(), RequestError> {
        let releases = async {
            self.context.pending_releases.wait(self.plain_name()).await;
            if self.open_cancels.is_empty() {
                return Ok(());
            }
            Box::pin(self.open_cancels.repeat(&*self.context.requester, timeout)).await
        };
        runtime::timeout(timeout, releases).await.unwrap_or_else(|runtime::TimedOut| {
            let detail = "the release of this process's last lease was not confirmed in time".to_owned();
            Err(RequestError::Unavailable(detail.into()))
        })
    }

    /// Tries to acquire the lease with a new lease id. For a run, the answer must come within `tick_error_max`.
    async fn attempt(
        self: &Arc<Self>,
        on_wait: &mut Option<OnWait>,
        tick_error_max: &mut Duration,
    ) -> Result<Attempt, AcquireError> {
        let Some(AcquireReply { outcome, sent, repeated, mut cancel }) = self.request_lease().await? else {
            runtime::sleep(NOT_YET_PAUSE).await;
            return Ok(Attempt::Retry);
        };
        let id = cancel.id;
        cancel.is_in_table =
            matches!(outcome, Outcome::Granted { .. } | Outcome::GrantedAny { .. } | Outcome::Queued { .. });
        match outcome {
            Outcome::Granted { .. } | Outcome::Queued { .. } | Outcome::AlreadyRan(_)
                if self.period_ms > 0 && self.now().since(sent) > *tick_error_max =>
            {
                // A cluster that is always this slow must run the job, too.
                *tick_error_max = tick_error_max.saturating_mul(2);
                Ok(Attempt::Repeat)
            }
            Outcome::Granted { token } => {
                self.accept_grant(self.grant(id, token, None), (!repeated).then_some(sent), cancel, None)
                    .await
            }
            Outcome::GrantedAny { name, token } => {
                self.accept_grant(
                    self.grant(id, token, Some(name)),
                    (!repeated).then_some(sent),
                    cancel,
                    None,
                )
                .await
            }
            Outcome::Queued { position } => {
                // Boxed, as the other steps that most acquires skip. So their futures stay small.
                Box::pin(self.wait_for_grant(id, QueuePosition { position, on_wait }, sent, repeated, cancel))
                    .await
            }
            Outcome::Held(holder) => {
                self.not_free(cancel, AcquireError::Held { name: self.name.clone(), holder })
            }
            Outcome::SetHeld { name, holder } => self.not_free(cancel, AcquireError::Held { name, holder }),
            Outcome::InLockDelay(LockDelayInfo { agent, delay, .. }) => {
                self.not_free(cancel, AcquireError::InLockDelay { name: self.name.clone(), agent, delay })
            }
            Outcome::SetInLockDelay { name, lock_delay: LockDelayInfo { agent, delay, .. } } => {
                self.not_free(cancel, AcquireError::InLockDelay { name, agent, delay })
            }
            Outcome::AlreadyRan(run) => {
                cancel.disarm();
                Err(AcquireError::AlreadyRan { name: self.name.clone(), run })
            }
            Outcome::AlreadyEnded { .. } => {
                cancel.disarm();
                Ok(Attempt::Retry)
            }
            Outcome::TooOld { horizon } => {
                cancel.disarm();
                self.context.queue.index.forget_below(horizon);
                if self.was_too_old.swap(true, Ordering::AcqRel) {
                    // The asked agent is far behind. It may have caught up after the pause.
                    runtime::sleep(NOT_YET_PAUSE).await;
                }
                Ok(Attempt::Repeat)
            }
            Outcome::Refused(CommandError::NotBootstrapped) => {
                cancel.disarm();
                runtime::sleep(NOT_YET_PAUSE).await;
                if self.is_wait_over() {
                    let detail = format!("this cluster is new, and grants nothing {UNTIL_OLDER_LEASES_END}");
                    return Err(self.error_of(RequestError::Unavailable(detail.into())));
                }
                Ok(Attempt::Retry)
            }
            Outcome::Refused(refusal) => {
                cancel.disarm();
                Err(AcquireError::Refused { name: self.name.clone(), detail: refusal.to_string() })
            }
            other => {
                let reason = self.error_of(RequestError::Refused(format!("unexpected outcome: {other:?}")));
                Err(Box::pin(self.give_up(cancel, reason)).await)
            }
        }
    }

    /// The cluster has refused the request, because something is in its way.
    fn not_free(&self, mut cancel: CancelOnDrop, error: AcquireError) -> Result<Attempt, AcquireError> {
        cancel.disarm();
        // Only a copy of a refused request gets this answer although it waits. The reason for the refusal is over.
        if self.wait { Ok(Attempt::Retry) } else { Err(error) }
    }

    /// Its name, if it has no set.
    pub(super) fn plain_name(&self) -> Option<&Name> {
        self.set.is_none().then_some(&self.name)
    }

    /// The lease that was asked for, or the one on the `chosen` name if any would do.
    fn grant(&self, id: LeaseId, token: Token, chosen: Option<Name>) -> Grant {
        let names = match (chosen, &self.set) {
            (None, Some(set)) => GrantedNames::Set(set.clone()),
            (chosen, _) => GrantedNames::One(chosen.unwrap_or_else(|| self.name.clone())),
        };
        Grant { names, id, token }
    }

    /// Whether the deadline of a lease may count from `sent`, the clock before the request was sent. If `sent` is in the
    /// future, the clock went back since, and the deadline would be too late (rule L1).
    fn can_count_from(&self, sent: Moment, age_max: Duration) -> bool {
        let now = self.now();
        sent <= now && now.since(sent) < age_max
    }

    /// How long the program can use the lease without a renewal.
    fn usable_ttl(&self) -> Duration {
        if self.kill_timer.is_some() { watchdog::until_loss(self.ttl) } else { self.ttl }
    }

    /// Returns a granted lease. It counts from `sent`, the clock before the acquire, if that is known and recent. `waiter` is its
    /// place in the queue, if it had one.
    async fn accept_grant(
        &self,
        grant: Grant,
        sent: Option<Moment>,
        cancel: CancelOnDrop,
        waiter: Option<WaiterHandle>,
    ) -> Result<Attempt, AcquireError> {
        let recent = sent.filter(|sent| {
            !self.has_other_cluster(&cancel) && self.can_count_from(*sent, self.usable_ttl() / 3)
        });
        let sent = match recent {
            Some(sent) => sent,
            None => match Box::pin(self.confirm_beside(&cancel, waiter.as_ref())).await {
                Ok(Some(sent)) => sent,
                Ok(None) => return Ok(Attempt::Retry),
                Err(reason) => {
                    drop(waiter);
                    return Err(Box::pin(self.give_up(cancel, reason)).await);
                }
            },
        };

        // The lease may have been revoked, and released already. A renewal from before that must not hide it.
        if waiter.is_some_and(|waiter| !waiter.finish()) {
            return Ok(Attempt::Retry);
        }
        Ok(self.create_lease(grant, sent, cancel))
    }

    /// The lease was granted to a request that was sent at `sent`, and is valid from then on.
    fn create_lease(&self, grant: Grant, sent: Moment, mut cancel: CancelOnDrop) -> Attempt {
        #[cfg(feature = "chaos")]
        runtime::program_event::emit(|| runtime::program_event::ProgramEvent::Granted(grant.name().clone()));
        let Some(state) = self.context.new_state(grant.name(), sent, self.ttl, self.kill_timer) else {
            return Attempt::Retry;
        };

        let Some(mut lease) =
            Lease::new(self.context.clone(), cancel.node, grant, state, self.policy, Origin::Request)
        else {
            return Attempt::Retry;
        };
        cancel.disarm();

        if let Some(waiters) = &self.yield_to {
            lease.begin_yielding(waiters.clone());
        }
        Attempt::Granted(lease)
    }

    /// Cancels the acquisition, and returns the error that says why.
    async fn give_up(&self, cancel: CancelOnDrop, reason: AcquireError) -> AcquireError {
        if matches!(reason, AcquireError::Stopped { .. }) {
            return reason;
        }
        match cancel.run(self.cancel_time()).await {
            None => reason,
            Some(failure @ RequestError::Stopped(_)) => self.error_of(failure),
            // It may still have the lease or its place in the queue. The reason promises that it has neither.
            Some(failure) => self.error_of(RequestError::Unknown(failure.to_string().into())),
        }
    }

    /// Renews the granted lease once. Returns the clock before that renewal, from which the holder's deadline counts. `None` if the
    /// lease has ended.
    async fn confirm(&self, cancel: &CancelOnDrop) -> Result<Option<Moment>, AcquireError> {
        injected!(NoConfirmingRenewal => return Ok(Some(self.now())));
        let mut late_answers = 0;
        let mut age_max = self.usable_ttl() / 3;
        loop {
            if self.has_other_cluster(cancel) {
                return Ok(None);
            }
            let timeout = self.left_up_to(self.limit.answer, CONFIRM_TIMEOUT.max(self.ttl * 2 / 3))?;
            let sent = self.now();
            match self.context.queue.renew(cancel.id, timeout).await {
                Ok(RenewResult::Extended) if self.can_count_from(sent, age_max) => return Ok(Some(sent)),
                // A good part of the ttl is over, or the clock went back. Renew again, but not for ever: no other agent
                // gets the lease meanwhile.
                Ok(RenewResult::Extended) => {
                    late_answers += 1;
                    // If answers are always this slow, the next renewal fits into the other half.
                    age_max = if self.policy.auto_renew { self.usable_ttl() / 2 } else { age_max };
                    if late_answers == LATE_ANSWERS_MAX {
                        let ttl = self.ttl;
                        let detail = format!(
                            "each renewal took longer than {age_max:.1?} of the ttl of {ttl:?}; choose a longer ttl"
                        );
                        return Err(self.error_of(RequestError::Unavailable(detail.into())));
                    }
                }
                Ok(RenewResult::Rejected(_)) => return Ok(None),
                Err(detail) if detail.is_transient() => {
                    tracing::debug!(name = %self.name, %detail, "could not confirm a granted lease; trying again");
                }
                Err(failure) => return Err(self.error_of(failure)),
            }
        }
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

    /// The same, or `most` if that is shorter. Fails if the time is over.
    fn left_up_to(&self, limit: Option<Duration>, most: Duration) -> Result<Duration, AcquireError> {
        let left = self.left_of(limit).map_or(most, |left| left.min(most));
        if left.is_zero() { Err(self.timeout_error()) } else { Ok(left) }
    }

    fn is_wait_over(&self) -> bool {
        self.left_of(self.limit.wait).is_some_and(|left| left.is_zero())
    }

    /// How long a call that has failed waits until the cluster has removed it from the queue.
    fn cancel_time(&self) -> Duration {
        let usual = cancel_timeout(&*self.context.requester);
        match self.left_of(self.limit.cancel) {
            Some(left) if self.is_wait_over() => left,
            left => left.map_or(usual, |left| left.min(usual)),
        }
    }

    fn timeout_error(&self) -> AcquireError {
        match lock(&self.overload).clone() {
            Some(refusal) => self.error_of(refusal),
            None => AcquireError::TimedOut {
                name: self.name.clone(),
                within: self.limit.wait.unwrap_or_default(),
            },
        }
    }

    fn stop_error(&self) -> AcquireError {
        self.error_of(self.context.requester.stop_error())
    }

    /// The caller's error for a request that failed for good.
    fn error_of(&self, failure: RequestError) -> AcquireError {
        let name = self.name.clone();
        match failure {
            RequestError::Stopped(detail) if self.has_requested.load(Ordering::Acquire) => {
                AcquireError::Stopped { detail }
            }
            RequestError::Stopped(reason) => AcquireError::Stopped { detail: stopped_before(&reason) },
            RequestError::Refused(detail) => AcquireError::Refused { name, detail },
            RequestError::Unavailable(detail) => AcquireError::Unavailable { name, detail: detail.text },
            RequestError::Unknown(detail) => {
                AcquireError::Unknown { name, detail: detail.text, ttl: self.ttl }
            }
            other @ RequestError::NotLeader { .. } => {
                AcquireError::Unknown { name, detail: other.to_string(), ttl: self.ttl }
            }
        }
    }
}
