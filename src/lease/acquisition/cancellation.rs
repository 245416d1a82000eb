//! The part of an [`Acquisition`] that cancels its lease ids before it returns an error.
//!
//! Most errors promise the caller that it neither holds the lease nor waits for it. But a failed call may have left lease ids in the
//! cluster: that of its last attempt, and those of earlier attempts, which [`CancelOnDrop`] cancels in the background. So the call
//! first waits until the cluster has confirmed these cancellations. Without that confirmation, it returns
//! [`AcquireError::Unknown`], which promises nothing.
//!
//! A wait that times out is the exception. Thousands can end together, or the disks can be slow, so no time is enough for the
//! confirmation. If a quorum has answered this process since the deadline (`quorum_answers.rs`), the caller gets
//! [`AcquireError::TimedOut`] without it. Nobody uses or renews that lease id again, so it is gone within the ttl.

use std::{convert::Infallible, future::pending, pin::pin, time::Duration};

use futures_util::{FutureExt as _, future::maybe_done};

use super::Acquisition;
use crate::{
    error::AcquireError,
    lease::{
        cancel_on_drop::{CancelOnDrop, cancel_timeout},
        renewer::WaiterHandle,
    },
    rpc::{Cause, RequestError},
    runtime::{self, Either},
};

impl Acquisition {
    /// Cancels the acquisition, and returns the error that says why.
    pub(super) async fn give_up(&self, cancel: CancelOnDrop, reason: AcquireError) -> AcquireError {
        if matches!(reason, AcquireError::Stopped { .. }) {
            return reason;
        }
        let failure = cancel.run(self.cancel_time()).await;
        self.error_after_cancel(failure, reason)
    }

    fn error_after_cancel(&self, failure: Option<RequestError>, reason: AcquireError) -> AcquireError {
        match failure {
            None => reason,
            Some(failure @ RequestError::Stopped(_)) => self.error_of(failure),
            // It may still have the lease or its place in the queue. The reason promises that it has neither.
            Some(failure) => self.error_of(RequestError::Unknown(failure.into())),
        }
    }

    /// The same for an attempt that has a place in the queue. It ends the renewals.
    pub(super) async fn leave_queue(
        &self,
        cancel: CancelOnDrop,
        waiter: WaiterHandle,
        reason: AcquireError,
    ) -> AcquireError {
        drop(waiter);

        // A grant to the waiter of a job would count as a run, which its caller must know.
        if !matches!(reason, AcquireError::TimedOut { .. }) || self.is_job() {
            return self.give_up(cancel, reason).await;
        }

        // The call still waits a moment for the confirmation, because its process may end next.
        let (id, sent) = (cancel.id, self.now());
        let deadline = self.limit.wait.map_or(sent, |wait| sent.min(self.started_at + wait));
        let mut answer = pin!(maybe_done(self.context.ask_quorum(deadline, id)));
        let beside = answer.as_mut().then(|()| pending::<Infallible>());
        let Either::First(failure) = runtime::select2(cancel.run(self.cancel_time()), beside).await;
        if failure.is_none() {
            self.context.note_quorum_answer(sent);
            return reason;
        }

        answer.await;
        if self.context.has_quorum_answer_since(deadline) {
            self.open_cancels.remove(id);
            return reason;
        }
        self.error_after_cancel(failure, reason)
    }

    /// The caller's error if an attempt fails that was not the first. Waits until the earlier lease ids are cancelled.
    pub(super) async fn error_after_retry(&self, error: AcquireError) -> AcquireError {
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
                let cause = match &error {
                    AcquireError::Unavailable { detail, .. } => detail.cause,
                    _ => Cause::Other,
                };
                let text =
                    format!("an earlier attempt of this call may still be in the queue; then: {error}");
                self.error_of(RequestError::Unknown(cause.with(text)))
            }
        }
    }

    /// Waits for this process's releases of the name, and repeats the cancellations of earlier attempts that have failed.
    pub(super) async fn finish_releases(&self, timeout: Duration) -> Result<(), RequestError> {
        let releases = async {
            self.context.renewer.pending_releases.wait(self.plain_name()).await;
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

    /// How long a call that has failed waits until the cluster has removed it from the queue.
    fn cancel_time(&self) -> Duration {
        let usual = cancel_timeout(&*self.context.requester);
        match self.left_of(self.limit.cancel) {
            Some(left) if self.is_wait_over() => left,
            left => left.map_or(usual, |left| left.min(usual)),
        }
    }
}
