//! Sends acquires, releases and single renewals. Those that an agent or client has at the same time share one request, also if the
//! agent leads itself. Each request costs timers, allocations and switches of tasks, which take longer than its log entry.
//!
//! A batch is sent for a fixed time, whatever its callers' timeouts are. An acquire that has no outcome after that joins the next
//! one, so a slow cluster gets no more messages than a fast one. That is harmless, as every repetition is (rule L7). A single acquire or
//! release is sent alone at once, and so is one that has too little time for a batch, or has failed in one. So concurrent acquires may
//! reach the queue of a name in any order.
//!
//! A request that has failed in a batch is sent again alone so that errors have one source.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::{
    acquire::LeaseContext,
    call_batcher::{self, CallBatcher},
    pending_releases::PendingRelease,
    requester::{Answer, Requester},
};
use crate::{
    config::timers::ANSWER_TIME_MAX,
    rpc::{BatchedRequest, Call, RenewResult, RequestError},
    runtime::{self, BoxFuture},
    state_machine::{Acquire, Outcome},
    types::{Deadline, LeaseId, Moment, limits::BATCHED_REQUESTS_MAX},
};

/// How long a release is sent again. After that, the lease expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// A release, and the exit code of its job.
type Release = (PendingRelease, Option<i32>);
/// Resolves when a release has ended. It fails if the agent or client has stopped.
pub(super) type ReleaseReceiver = oneshot::Receiver<Result<(), RequestError>>;

/// The batches that acquires and releases can still join.
pub(super) struct RequestBatches {
    /// The result says whether the batch was [repeated](Answer::repeated).
    acquires: CallBatcher<BatchedRequest, (Outcome, bool)>,
    releases: CallBatcher<Release, ()>,
}

impl Default for RequestBatches {
    fn default() -> Self {
        Self {
            acquires: CallBatcher::new(BATCHED_REQUESTS_MAX),
            releases: CallBatcher::new(BATCHED_REQUESTS_MAX),
        }
    }
}

impl LeaseContext {
    /// The timeout of a batch, if a request with this timeout can be in one.
    pub(super) fn batch_timeout(&self, timeout: Duration) -> Option<Duration> {
        let shortest = self.requester.batch_timeout()?;
        [shortest.max(ANSWER_TIME_MAX), shortest]
            .into_iter()
            .find(|batch_timeout| *batch_timeout <= timeout / 2)
    }

    /// The longest time for which a batch goes on after one of its callers has given up.
    pub(super) fn batch_time_max(&self) -> Duration {
        self.requester.batch_timeout().unwrap_or_default().max(ANSWER_TIME_MAX)
    }

    /// Sends an acquire until it is answered or the time is over. It has a [slot](super::acquire_slots), and `began` is now.
    pub(super) async fn send_acquire(
        &self,
        acquire: Acquire,
        began: Moment,
        timeout: Duration,
        fits_batch: bool,
    ) -> Answer<Outcome> {
        let (mut deadline, mut left, mut may_have_effect) = (Deadline::new(began, timeout), timeout, false);
        let answer =
            |result, repeated| Answer { result, repeated, is_for_old_cluster: false, is_unexpected: false };
        while fits_batch
            && self.slots.taken() > 1
            && let Some(batch_timeout) = self.batch_timeout(left)
        {
            let request = BatchedRequest::Acquire(acquire.clone());
            let in_batch = self.batches.acquires.start_call(request, batch_timeout, |batch| {
                let requester = self.requester.clone();
                let ask = move |acquires| ask_for_acquires(requester, acquires, batch_timeout);
                self.requester.spawn_abortable(batch.send(ask));
            });
            may_have_effect |= match runtime::timeout(left, in_batch).await {
                Ok(Ok(Ok((outcome, repeated)))) => {
                    return answer(Ok(outcome), repeated || may_have_effect || deadline.clock_went_back());
                }
                Ok(Ok(Err(failure))) if failure.is_overload() && !may_have_effect => {
                    return answer(Err(failure), false);
                }
                Ok(Ok(Err(failure))) => matches!(failure, RequestError::Unknown(_)),
                // The task of the batch was dropped, or doesn't run.
                Ok(Err(_)) | Err(runtime::TimedOut) => true,
            };
            let before = std::mem::replace(
                &mut left,
                deadline.remaining(self.requester.clock().now()).unwrap_or_default(),
            );
            // It has failed for another reason than time, and gets its own retries and errors.
            if before - left < batch_timeout / 2 {
                break;
            }
        }
        if !may_have_effect {
            let mut answer = self.send_acquire_alone(acquire, left).await;
            // As between two attempts of one request: after the clock went back, no ttl may count from `began` (rule L1).
            answer.repeated |= deadline.clock_went_back();
            return answer;
        }
        // The caller can't begin again with another id, so an overloaded agent is asked until it answers.
        loop {
            let answer = self.send_acquire_alone(acquire.clone(), left).await;
            let is_refused = answer.result.as_ref().is_err_and(RequestError::is_overload);
            match deadline.remaining(self.requester.clock().now()) {
                Some(remaining) if is_refused => left = remaining,
                _ => return answer.after_unknown_attempt(),
            }
        }
    }

    /// Renews one lease id. The message is sent after this call has begun. Cancel-safe.
    pub(super) async fn renew(&self, id: LeaseId, timeout: Duration) -> Result<RenewResult, RequestError> {
        let renewal = self.renewals.call(id, timeout, |batch| {
            let requester = self.requester.clone();
            self.requester.spawn_abortable(batch.send(move |leases| async move {
                let results = Call::renew(leases).send(&*requester, timeout).await.result?;
                Ok(results.into_iter().map(Ok).collect())
            }));
        });
        renewal.await
    }

    /// Boxed, so that the futures of acquires in a batch stay small.
    fn send_acquire_alone(&self, acquire: Acquire, timeout: Duration) -> BoxFuture<'_, Answer<Outcome>> {
        let call = Call::acquire(acquire);
        Box::pin(async move { call.send(&*self.requester, timeout).await })
    }

    /// Sends a release in a task. So it goes on if the receiver is dropped, or is never polled.
    pub(super) fn send_release(&self, release: PendingRelease, exit_code: Option<i32>) -> ReleaseReceiver {
        if release.is_alone() || self.requester.batch_timeout().is_none() {
            let (sender, receiver) = oneshot::channel();
            let call = ((release, exit_code), sender);
            self.requester.spawn(Box::pin(release_alone(self.requester.clone(), call, RELEASE_TIMEOUT)));
            return receiver;
        }
        self.batches.releases.start_call((release, exit_code), RELEASE_TIMEOUT, |batch| {
            let requester = self.requester.clone();
            self.requester.spawn(Box::pin(async move { release_all(requester, batch.close().await).await }));
        })
    }
}

/// Returns a result for each acquire. An error is [`RequestError::Unknown`] if a copy of it may have had an effect.
async fn ask_for_acquires(
    requester: Arc<dyn Requester>,
    acquires: Vec<BatchedRequest>,
    timeout: Duration,
) -> Result<Vec<Result<(Outcome, bool), RequestError>>, RequestError> {
    let Answer { result, repeated, .. } = Call::batch(acquires).send(&*requester, timeout).await;
    let error = |error: RequestError| if repeated { RequestError::Unknown(error.to_string()) } else { error };
    let results = result.map_err(error)?.into_iter();
    Ok(results.map(|result| result.map(|outcome| (outcome, repeated)).map_err(error)).collect())
}

type ReleaseCall = call_batcher::Call<Release, ()>;

async fn release_all(requester: Arc<dyn Requester>, calls: Vec<ReleaseCall>) {
    let request = |((release, exit_code), _): &ReleaseCall| BatchedRequest::Release {
        lease_id: release.lease_id(),
        exit_code: *exit_code,
    };
    let began = requester.clock().now();
    let answer = Call::batch(calls.iter().map(request).collect()).send(&*requester, RELEASE_TIMEOUT).await;
    let left = RELEASE_TIMEOUT.saturating_sub(requester.clock().now().since(began));
    let mut results = match answer.result {
        // The leases of an old cluster have ended with it.
        Err(failure) if answer.is_for_old_cluster || left.is_zero() => {
            return calls.into_iter().for_each(|call| finish_release(call, Err(failure.clone())));
        }
        results => results.unwrap_or_default().into_iter(),
    };
    let mut unanswered = Vec::new();
    for call in calls {
        match results.next() {
            Some(Ok(_)) => finish_release(call, Ok(())),
            _ => unanswered.push(release_alone(requester.clone(), call, left)),
        }
    }
    join_all(unanswered).await;
}

async fn release_alone(requester: Arc<dyn Requester>, call: ReleaseCall, timeout: Duration) {
    let ((release, exit_code), _) = &call;
    let answer = Call::release(release.lease_id(), *exit_code).send(&*requester, timeout).await;
    finish_release(call, answer.result.map(drop));
}

fn finish_release(((release, _), sender): ReleaseCall, result: Result<(), RequestError>) {
    if let Err(error) = &result {
        let name = release.name().map(tracing::field::display);
        tracing::debug!(name, %error, "a lease was not released; it expires within its ttl");
    }
    // Before the caller goes on, and perhaps tries to acquire the name again.
    drop(release);
    let _ = sender.send(result);
}
