//! [`QuorumAnswers`]: whether the cluster has worked since a wait has timed out.
//!
//! Thousands of waits can end together, and a busy process can't get an answer for each of them in time. But one answer speaks for
//! all of them: a quorum has confirmed a request that was sent after their deadlines.

use std::sync::{Arc, Mutex};

use futures_util::{
    FutureExt as _,
    future::{Shared, WeakShared},
};

use crate::{
    lease::{LeaseContext, time_limit::FURTHER_TIME},
    runtime::{BoxFuture, lock},
    types::{LeaseId, Moment},
};

type Renewal = BoxFuture<'static, ()>;

/// What the waits of one agent or client know together.
#[derive(Default)]
pub(in crate::lease) struct QuorumAnswers {
    /// When the latest confirmed request was sent.
    confirmed: Mutex<Option<Moment>>,
    /// The latest renewal that asks for all waits, and when it was sent. The waits own it.
    renewal: Mutex<Option<(Moment, WeakShared<Renewal>)>>,
}

impl LeaseContext {
    /// A quorum has confirmed a request that was sent at this time.
    pub(super) fn note_quorum_answer(&self, sent: Moment) {
        let now = self.requester.clock().now();
        let mut confirmed = lock(&self.quorum_answers.confirmed);

        // A time in the future comes from a clock that has gone back.
        if confirmed.is_none_or(|last| last < sent || last > now) {
            *confirmed = Some(sent);
        }
    }

    /// Whether a quorum has confirmed a request that was sent at this time or later.
    pub(super) fn has_quorum_answer_since(&self, deadline: Moment) -> bool {
        let confirmed = *lock(&self.quorum_answers.confirmed);
        confirmed.is_some_and(|sent| (deadline..=self.requester.clock().now()).contains(&sent))
    }

    /// Waits for such an answer, for at most [`FURTHER_TIME`]. Renews this waiter only if no other renewal can bring it. Cancel-safe.
    pub(super) async fn ask_quorum(self: &Arc<Self>, deadline: Moment, waiter: LeaseId) {
        if !self.has_quorum_answer_since(deadline) {
            self.renewal_since(deadline, waiter).await;
        }
    }

    /// A renewal waits neither for a disk nor behind cancellations.
    fn renewal_since(self: &Arc<Self>, deadline: Moment, waiter: LeaseId) -> Shared<Renewal> {
        let mut latest = lock(&self.quorum_answers.renewal);
        if let Some((sent, renewal)) = &*latest
            && *sent >= deadline
            && let Some(renewal) = renewal.upgrade()
            && renewal.peek().is_none()
        {
            return renewal;
        }

        let (context, sent) = (self.clone(), self.requester.clock().now());
        let renewal: Renewal = Box::pin(async move {
            if context.queue.renew(waiter, FURTHER_TIME).await.is_ok() {
                context.note_quorum_answer(sent);
            }
        });
        let renewal = renewal.shared();
        *latest = renewal.downgrade().map(|weak| (sent, weak));
        renewal
    }
}
