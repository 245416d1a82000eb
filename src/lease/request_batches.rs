//! Sends acquires and releases. Those that an agent has at the same time share one request to the leader, also if the agent
//! leads itself. Each request costs timers, allocations and switches of tasks, which take longer than its log entry.
//!
//! A batch has a short timeout. What has no outcome after it is sent again alone, with all the usual retries and errors. That
//! is harmless, as every repetition is (rule L7). A single acquire or release is sent alone at once, and so is one that has too
//! little time for both. So concurrent acquires may reach the queue of a name in any order.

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
    rpc::{BatchedRequest, Call, RequestError},
    runtime::{self, BoxFuture},
    state_machine::{Acquire, Outcome},
    types::{Moment, limits::BATCHED_REQUESTS_MAX},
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
        self.requester.batch_timeout().filter(|batch_timeout| *batch_timeout <= timeout / 2)
    }

    /// Sends an acquire until it is answered or the time is over. It has a [slot](super::acquire_slots), and `began` is now.
    pub(super) async fn send_acquire(
        &self,
        acquire: Acquire,
        began: Moment,
        timeout: Duration,
        batch_timeout: Option<Duration>,
    ) -> Answer<Outcome> {
        let Some(batch_timeout) = batch_timeout.filter(|_| self.slots.taken() > 1) else {
            return self.send_acquire_alone(acquire, timeout).await;
        };
        let in_batch = self.batches.acquires.start_call(
            BatchedRequest::Acquire(acquire.clone()),
            batch_timeout,
            |batch| {
                let requester = self.requester.clone();
                let ask = move |acquires| ask_for_acquires(requester, acquires, batch_timeout);
                self.requester.spawn_abortable(batch.send(ask));
            },
        );
        let may_have_effect = match runtime::timeout(timeout, in_batch).await {
            Ok(Ok(Ok((outcome, repeated)))) => {
                return Answer {
                    result: Ok(outcome),
                    repeated,
                    is_for_old_cluster: false,
                    is_unexpected: false,
                };
            }
            Ok(Ok(Err(failure))) => matches!(failure, RequestError::Unknown(_)),
            // The task of the batch was dropped, or doesn't run.
            Ok(Err(_)) | Err(runtime::TimedOut) => true,
        };
        let now = self.requester.clock().now();
        let mut answer = self.send_acquire_alone(acquire, timeout.saturating_sub(now.since(began))).await;
        // As between two attempts of one request: after the clock went back, no ttl may count from `began` (rule L1).
        answer.repeated |= now < began;
        if may_have_effect { answer.after_unknown_attempt() } else { answer }
    }

    /// Boxed, so that the futures of acquires in a batch stay small.
    fn send_acquire_alone(&self, acquire: Acquire, timeout: Duration) -> BoxFuture<'_, Answer<Outcome>> {
        let call = Call::acquire(acquire);
        Box::pin(async move { call.send(&*self.requester, timeout).await })
    }

    /// Sends a release in a task. So it goes on if the receiver is dropped, or is never polled.
    pub(super) fn send_release(&self, release: PendingRelease, exit_code: Option<i32>) -> ReleaseReceiver {
        let Some(timeout) = self.batch_timeout(RELEASE_TIMEOUT).filter(|_| !release.is_alone()) else {
            let (sender, receiver) = oneshot::channel();
            let call = ((release, exit_code), sender);
            self.requester.spawn(Box::pin(release_alone(self.requester.clone(), call, RELEASE_TIMEOUT)));
            return receiver;
        };
        self.batches.releases.start_call((release, exit_code), timeout, |batch| {
            let requester = self.requester.clone();
            self.requester
                .spawn(Box::pin(async move { release_all(requester, batch.close().await, timeout).await }));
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

async fn release_all(requester: Arc<dyn Requester>, calls: Vec<ReleaseCall>, timeout: Duration) {
    let request = |((release, exit_code), _): &ReleaseCall| BatchedRequest::Release {
        lease_id: release.lease_id(),
        exit_code: *exit_code,
    };
    let began = requester.clock().now();
    let answer = Call::batch(calls.iter().map(request).collect()).send(&*requester, timeout).await;
    let mut results = match answer.result {
        // Its leases have ended with it.
        Err(failure) if answer.is_for_old_cluster => {
            return calls.into_iter().for_each(|call| finish_release(call, Err(failure.clone())));
        }
        results => results.unwrap_or_default().into_iter(),
    };
    let left = RELEASE_TIMEOUT.saturating_sub(requester.clock().now().since(began));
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
