//! [`Lease`], continued: its release. `release_rule.rs` decides whether one is sent.

use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::{
    DROPPED_WORK, Lease, NO_EXIT_CODE, RELEASE_TIMEOUT, Released,
    command_queue::{Command, Reply},
    pending_releases::PendingRelease,
    release_rule::{self, Release, ReleasePolicy, Standing, Trigger},
    requester::Answer,
};
use crate::{
    error::ReleaseError,
    expiry::holder::LossReason,
    rpc::{Call, RequestError},
    runtime::{BoxFuture, injected_bug::injected},
};

impl Lease {
    /// Releases the lease, and waits until that is committed. Then the name is free, or the next waiter holds it.
    ///
    /// The lease ends at the first poll. Cancel-safe: after dropping the future, the release continues in the
    /// background.
    ///
    /// The run of a scheduled job is a success, unless [`is_recalled`](Self::is_recalled) or [`recalled`](Self::recalled) has told it to
    /// stop. Then it was interrupted, and counts as failed.
    ///
    /// For a lost lease, it returns [`Released::WasLost`], and waits for the cluster only after a revocation or during a stop. Any other
    /// loss may be due to an outage, so that release is repeated in the background while the agent or client runs. It counts as
    /// a failed run of a job. Nothing is sent for a lost lease with a [lock delay](super::LeaseRequest::lock_delay), after
    /// [`leave_to_expire`](Self::leave_to_expire), or after [`LossReason::ClusterLost`]. After [`guard`](Self::guard) has dropped work,
    /// the release waits in the background for the lease's deadline.
    ///
    /// # Errors
    /// [`ReleaseError`] if no leader answered within 10 s. Then the release goes on in the background, and the lease expires
    /// within its ttl at the latest.
    pub async fn release(self) -> Result<Released, ReleaseError> {
        self.release_with(None).await
    }

    /// The same as [`release`](Self::release), with the result of a scheduled job. 0 means success, also after a recall. A
    /// [shard](crate::shards::Shard) has failed with any other code, except that `i32::MIN` counts as dropping it. For other
    /// leases, the exit code has no effect.
    ///
    /// # Errors
    /// See [`release`](Self::release).
    pub async fn release_with_exit_code(&self, exit_code: i32) -> Result<Released, ReleaseError> {
        self.release_with(Some(exit_code)).await
    }

    /// The same as [`release`](Self::release), for a lease that several tasks share in an `Arc`. From the first poll on,
    /// [`check`](Self::check) fails for all of them, with [`LossReason::Released`].
    ///
    /// # Errors
    /// See [`release`](Self::release).
    pub async fn release_shared(&self) -> Result<Released, ReleaseError> {
        self.release_with(None).await
    }

    /// Releases the lease, and waits for the cluster's answer even if the lease is lost. Unlike [`release`](Self::release), it also
    /// releases a lost lease with a lock delay, which skips the delay. Call this when all work under the lease has stopped.
    ///
    /// Does nothing after a release or a transfer. Cancel-safe in the same way as `release`.
    ///
    /// # Errors
    /// See [`release`](Self::release). After an error, you can call this again.
    pub async fn release_lost(&self) -> Result<(), ReleaseError> {
        self.state.disarm();
        // Before the request is sent (rule L1).
        self.state.end(LossReason::Released);
        if !self.needs_release.swap(false, Ordering::AcqRel) {
            return Ok(());
        }

        // Before the removal, so that a stop which waits for the removal finds the release.
        let release = self.request_release(None);
        self.context.renewer.remove(&self.grant.id);
        self.wait_for_release(release)
            .await
            .inspect_err(|_| self.needs_release.store(true, Ordering::Release))
    }

    /// Gives up a grant under which no work has begun. Unlike a release, that spends no slot of a job. The result resolves when the
    /// cluster has answered, and needn't be awaited. Only for the Python package.
    #[doc(hidden)]
    pub fn cancel_grant(&self) -> BoxFuture<'static, ()> {
        let (is_under_way, answered) = oneshot::channel::<()>();
        self.state.disarm();
        // Before the request is sent (rule L1).
        self.state.end(LossReason::Released);
        if self.needs_release.swap(false, Ordering::AcqRel) {
            // Before the removal, so that a stop which waits for the removal finds the task.
            let (requester, cancel) = (self.context.requester.clone(), Call::cancel(self.grant.id));
            self.context.requester.spawn(Box::pin(async move {
                // Without an answer, the lease expires.
                cancel.send(&*requester, RELEASE_TIMEOUT).await;
                drop(is_under_way);
            }));
            self.context.renewer.remove(&self.grant.id);
        }
        Box::pin(async { drop(answered.await) })
    }

    /// A release with the program's exit code, if it has given one. Only for the parts of this project.
    #[doc(hidden)]
    pub async fn release_with(&self, exit_code: Option<i32>) -> Result<Released, ReleaseError> {
        if let Some(release) = self.begin_release_by_call(exit_code) {
            self.wait_for_release(release).await?;
        }
        Ok(self.released())
    }

    /// Begins the release that the program has asked for. It is no part of a future, because each program compiles those again.
    fn begin_release_by_call(&self, exit_code: Option<i32>) -> Option<Reply> {
        // An interrupted run gets no exit code, as one that has lost its lease.
        let exit_code = if self.has_seen_recall() { exit_code } else { exit_code.or(Some(0)) };

        self.state.disarm();
        self.begin_release(Trigger::Call, exit_code)
    }

    fn released(&self) -> Released {
        match self.state.peek_end() {
            None | Some(LossReason::Released) => Released::Released,
            Some(reason) => Released::WasLost(self.loss(reason)),
        }
    }

    /// Releases a lease whose [`state`](Self::state) has already been ended by its user.
    pub(crate) async fn release_ended(&self) -> Result<(), ReleaseError> {
        let Some(release) = self.begin_release(Trigger::Call, None) else { return Ok(()) };
        self.wait_for_release(release).await
    }

    /// After dropping this future, the release continues.
    async fn wait_for_release(&self, reply: Reply) -> Result<(), ReleaseError> {
        injected!(ReleaseAnsweredBeforeCommit => return Ok(()));
        self.result_of_release(reply.await.ok())
    }

    fn result_of_release(&self, answer: Option<Answer>) -> Result<(), ReleaseError> {
        let (name, ttl) = (|| self.name().clone(), || self.ttl());
        match answer.map(|answer| answer.result) {
            Some(Ok(_)) => Ok(()),
            Some(Err(RequestError::Refused(detail))) => {
                Err(ReleaseError::Refused { name: name(), detail: detail.text })
            }
            Some(Err(failure)) => {
                Err(ReleaseError::Unknown { name: name(), ttl: ttl(), detail: failure.into() })
            }
            None => {
                let detail = "the agent or client in this process has stopped".into();
                Err(ReleaseError::Unknown { name: name(), ttl: ttl(), detail })
            }
        }
    }

    /// Ends the lease in this process, and sends its release if [the rule](release_rule) allows that. Returns the reply to wait for.
    pub(super) fn begin_release(&self, trigger: Trigger, exit_code: Option<i32>) -> Option<Reply> {
        if !self.needs_release.swap(false, Ordering::AcqRel) {
            return None;
        }
        self.exit_code.store(exit_code.unwrap_or(NO_EXIT_CODE), Ordering::Release);

        // The renewer ends a lease before it forgets it: when the cluster has ended it, or a stop has left it to expire.
        let policy = self.context.renewer.policy(&self.grant.id)?.release;

        // A lease that stays in the cluster doesn't count as released in the metrics.
        if release_rule::decide(policy, trigger, Standing::Valid, self.state.is_armed()) == Release::No {
            self.context.renewer.forget_unreleased(&self.grant.id);
            return None;
        }

        // Before the request is sent. After that, another agent may hold the name (rule L1).
        let was_valid = self.state.end(LossReason::Released);
        // A run that lost its lease has failed, so it gets no exit code.
        let reply = if was_valid {
            Some(self.request_release(exit_code))
        } else {
            self.release_after_end(policy, trigger)
        };

        // After the request, so that a stop which waits for the removal finds the release.
        if was_valid || self.state.time_until_release().is_zero() {
            self.context.renewer.remove(&self.grant.id);
        } else {
            self.context.renewer.forget_unreleased(&self.grant.id);
        }
        reply
    }

    /// Sends the release of a lease that has ended in this process, if the rule allows that. Returns the reply to wait for.
    pub(super) fn release_after_end(&self, policy: ReleasePolicy, trigger: Trigger) -> Option<Reply> {
        let wait = self.state.time_until_release();
        let standing = match Standing::of(self.state.peek_end().as_ref()) {
            Standing::Valid | Standing::Withdrawn if !wait.is_zero() => Standing::Lost,
            standing => standing,
        };

        match release_rule::decide(policy, trigger, standing, self.state.is_armed()) {
            Release::No => None,
            Release::Awaited => Some(self.request_release(None)),
            // A stop ends the tasks in the background, and waits only for ordinary releases.
            Release::InBackground if self.context.renewer.is_recalling() => {
                if wait.is_zero() {
                    drop(self.request_release(None));
                } else {
                    tracing::warn!(name = %self.name(), "{DROPPED_WORK}");
                }
                None
            }
            Release::InBackground => {
                self.context.repeat_after(wait, Call::release(self.grant.id, None));
                None
            }
        }
    }

    /// Whether a revocation or a stop has ended it.
    pub(super) fn is_withdrawn(&self) -> bool {
        Standing::of(self.state.check().err().as_ref()) == Standing::Withdrawn
    }

    pub(super) fn request_release(&self, exit_code: Option<i32>) -> Reply {
        if let Err(stopped) = self.context.requester.check_running() {
            return Reply::failed(RequestError::Refused(stopped.to_string().into()));
        }
        let name = self.grant.set().is_none().then_some(self.name());
        let release = PendingRelease::begin(&self.context, name, self.grant.id);
        let release = Command::Release(release, exit_code);

        // A holder that knows of its revocation leaves the choice of the next holder to the operator.
        let is_revoked = || {
            matches!(self.state.peek_end(), Some(LossReason::Revoked { .. } | LossReason::Transferred { .. }))
        };
        match self.preferred_successor() {
            Some(successor) if !is_revoked() => self.release_after_transfer(successor, release),
            _ => self.context.queue.push(release, RELEASE_TIMEOUT).0,
        }
    }
}
