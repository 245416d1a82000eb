//! The part of an [`Acquisition`] that waits in the queue of a name.

use std::{pin::pin, time::Duration};

use futures_util::future::maybe_done;

use super::{Acquisition, Attempt, OnWait};
use crate::{
    error::AcquireError,
    lease::{Answer, cancel_on_drop::CancelOnDrop, renewer::WaiterHandle},
    rpc::{Call, QueueStatus},
    runtime::{self, Either, Stopwatch},
    types::{LeaseId, Moment, floor_ms},
};

/// A lease that comes after a shorter wait is treated as granted at once. After a longer one, a renewal adds little.
pub(super) const SHORT_WAIT: Duration = Duration::from_millis(100);
/// How long an agent waits for the grant before it answers with the position in the queue.
const GRANT_POLL: Duration = Duration::from_secs(5);
/// The same if there is a callback for the position.
const GRANT_POLL_WITH_CALLBACK: Duration = Duration::from_secs(1);
/// How much longer the response to such a request may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl Acquisition {
    /// Waits in the queue until the lease is granted.
    pub(super) async fn wait_for_grant(
        &self,
        id: LeaseId,
        mut queue: QueuePosition<'_>,
        sent: Moment,
        repeated: bool,
        cancel: CancelOnDrop,
    ) -> Result<Attempt, AcquireError> {
        tracing::debug!(name = %self.options.name, position = queue.position, "queued");
        let mut waiter = self.context.renewer.add_waiter(id, self.ttl, sent);
        let grant_poll = if queue.on_wait.is_some() { GRANT_POLL_WITH_CALLBACK } else { GRANT_POLL };
        queue.report();
        // A timer and not the clock, which may go back. The first poll starts it.
        let mut short_wait = pin!(runtime::sleep(SHORT_WAIT));
        // A lease without renewals needs its whole ttl.
        let may_count_from_sent =
            !repeated && self.holder.policy.auto_renew && !runtime::is_ready(short_wait.as_mut());
        let mut long_poll = pin!(maybe_done(self.context.wait_for_long_poll()));
        loop {
            if self.has_other_cluster(&cancel) {
                return Ok(Attempt::Retry);
            }
            waiter.note_poll();
            let poll = match self.left_up_to(self.limit.wait, grant_poll) {
                Ok(poll) => poll,
                Err(timed_out) => return Err(self.leave_queue(cancel, waiter, timed_out).await),
            };
            let answer = self.ask_for_grant(id, long_poll.as_mut(), poll);
            let answer = match runtime::select2(answer, waiter.lost()).await {
                Either::First(answer) => answer,
                Either::Second(()) => return Ok(Attempt::Retry),
            };
            let grant = match answer.result {
                Ok(QueueStatus::Holding(token)) => self.grant(id, token, None),
                Ok(QueueStatus::HoldingAny { name, token }) => self.grant(id, token, Some(name)),
                Ok(QueueStatus::Ended(_)) => return Ok(Attempt::Retry),
                Ok(QueueStatus::Waiting { position }) => {
                    queue.update(position);
                    continue;
                }
                Ok(QueueStatus::Unknown) => continue,
                Err(detail) if detail.is_transient() => {
                    tracing::debug!(name = %self.options.name, %detail, "could not ask for the position in the queue; trying again");
                    continue;
                }
                Err(failure) => return Err(self.give_up(cancel, self.error_of(failure)).await),
            };
            let counts_from_sent = may_count_from_sent && !runtime::is_ready(short_wait);
            return self.accept_grant(grant, counts_from_sent.then_some(sent), cancel, Some(waiter)).await;
        }
    }

    /// Asks for the status of a waiter. The answer comes with the grant, or after the time `poll` at the latest. `long_poll` resolves
    /// when the waiter may send a request that waits.
    async fn ask_for_grant(
        &self,
        id: LeaseId,
        long_poll: impl Future,
        poll: Duration,
    ) -> Answer<QueueStatus> {
        let began = Stopwatch::start();
        let may_wait = match runtime::select2(long_poll, self.context.wait_for_decision(id, poll)).await {
            Either::First(_) => true,
            Either::Second(None) => false,
            Either::Second(Some(status)) => return Answer::new(Ok(status), false),
        };

        let poll = poll.saturating_sub(began.elapsed());
        let call = Call::await_grant(id, if may_wait { floor_ms(poll).max(1) } else { 0 });
        let timeout = poll + RESPONSE_TIMEOUT;
        call.send(
            &*self.context.requester,
            self.left_of(self.limit.wait).map_or(timeout, |left| left.min(timeout)),
        )
        .await
    }

    /// [Confirms](Self::confirm) a grant while the renewals of its waiter go on. The grant has given the waiter no new time, so the
    /// retries of a renewal that is late already must not begin anew.
    pub(super) async fn confirm_beside(
        &self,
        cancel: &CancelOnDrop,
        waiter: Option<&WaiterHandle>,
    ) -> Result<Option<Moment>, AcquireError> {
        let mut confirmation = pin!(self.confirm(cancel));
        let Some(waiter) = waiter else { return confirmation.await };
        loop {
            waiter.note_poll();
            if let Ok(result) = runtime::timeout(GRANT_POLL, confirmation.as_mut()).await {
                return result;
            }
        }
    }
}

/// The position in the queue, and the caller's callback for it.
pub(super) struct QueuePosition<'a> {
    pub(super) position: u64,
    pub(super) on_wait: &'a mut Option<OnWait>,
}

impl QueuePosition<'_> {
    fn report(&mut self) {
        if let Some(on_wait) = self.on_wait {
            runtime::lock(on_wait)(self.position);
        }
    }

    fn update(&mut self, position: u64) {
        if self.position != position {
            self.position = position;
            self.report();
        }
    }
}
