//! [`CallBatcher`]: calls at the same time share one message. A process's own acquires, releases and single renewals use it
//! (`request_batches.rs`), and so do the single requests that a follower forwards
//! (`src/agent/requests/forwarder.rs`).
//!
//! The first call spawns a task, and later ones join it until it sends the message. So the message is sent after each of
//! its callers has read the clock (rule L1), and no call waits for the response to another message.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::sync::oneshot;

use crate::{
    rpc::RequestError,
    runtime::{self, BoxFuture, Either, lock},
};

/// A call waits this much longer than its message, whose own timeout gives a better reason.
const TASK_DELAY_MAX: Duration = Duration::from_millis(50);

/// A request, and the way to its caller.
pub(super) type Call<Q, R> = (Q, oneshot::Sender<Result<R, RequestError>>);

/// Batches requests of the type `Q`, whose results have the type `R`. See the module's documentation.
pub(crate) struct CallBatcher<Q, R> {
    calls_max: usize,
    /// Only its task owns a batch. So the calls fail if the task is dropped.
    newest: Mutex<Weak<CallBatch<Q, R>>>,
}

/// The calls that share one message.
pub(crate) struct CallBatch<Q, R> {
    timeout: Duration,
    /// `None` after the message was sent.
    calls: Mutex<Option<Vec<Call<Q, R>>>>,
}

impl<Q, R> CallBatcher<Q, R> {
    /// A message has at most this many calls.
    pub(crate) fn new(calls_max: usize) -> Self {
        Self { calls_max, newest: Mutex::default() }
    }

    /// Adds a request to a batch with this timeout, and waits for its result. If that is a new batch, `spawn` must spawn a task
    /// that [sends](CallBatch::send) it.
    ///
    /// Cancel-safe: after dropping the future, the request is left out, unless its message is already on its way.
    pub(crate) async fn call(
        &self,
        request: Q,
        timeout: Duration,
        spawn: impl FnOnce(Arc<CallBatch<Q, R>>),
    ) -> Result<R, RequestError> {
        let result = self.start_call(request, timeout, spawn);
        let unknown = |detail: &str| Err(RequestError::Unknown(detail.to_owned()));
        match runtime::timeout(timeout + TASK_DELAY_MAX, result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => unknown("the agent or client in this process has stopped"),
            Err(runtime::TimedOut) => unknown("this process was stalled"),
        }
    }

    /// The same without a timer. The receiver fails if the task is dropped.
    pub(super) fn start_call(
        &self,
        request: Q,
        timeout: Duration,
        spawn: impl FnOnce(Arc<CallBatch<Q, R>>),
    ) -> oneshot::Receiver<Result<R, RequestError>> {
        let (sender, result) = oneshot::channel();
        if let Some(batch) = self.add((request, sender), timeout) {
            spawn(batch);
        }
        result
    }

    /// Adds a call to the newest batch. If it doesn't fit there, returns a new batch, which the caller sends.
    fn add(&self, call: Call<Q, R>, timeout: Duration) -> Option<Arc<CallBatch<Q, R>>> {
        let mut newest = lock(&self.newest);
        if let Some(batch) = newest.upgrade().filter(|batch| batch.timeout == timeout)
            && let Some(calls) = lock(&batch.calls).as_mut().filter(|calls| calls.len() < self.calls_max)
        {
            calls.push(call);
            return None;
        }
        let batch = Arc::new(CallBatch { timeout, calls: Mutex::new(Some(vec![call])) });
        *newest = Arc::downgrade(&batch);
        Some(batch)
    }
}

impl<Q: Send + 'static, R: Send + 'static> CallBatch<Q, R> {
    /// Lets the calls join that are about to, and then returns all.
    pub(super) async fn close(&self) -> Vec<Call<Q, R>> {
        runtime::yield_now().await;
        lock(&self.calls).take().unwrap_or_default()
    }

    /// Returns the task that sends the batch. `ask` sends the message, and returns a result for each request.
    pub(crate) fn send<F>(
        self: Arc<Self>,
        ask: impl FnOnce(Vec<Q>) -> F + Send + 'static,
    ) -> BoxFuture<'static, ()>
    where
        F: Future<Output = Result<Vec<Result<R, RequestError>>, RequestError>> + Send,
    {
        Box::pin(async move {
            let calls = self.close().await.into_iter();
            let (requests, mut senders): (Vec<_>, Vec<_>) =
                calls.filter(|(_, sender)| !sender.is_closed()).unzip();
            let abandoned = async {
                for sender in &mut senders {
                    sender.closed().await;
                }
            };
            let error = match runtime::select2(abandoned, ask(requests)).await {
                Either::First(()) => return,
                Either::Second(Ok(results)) if results.len() == senders.len() => {
                    return senders
                        .into_iter()
                        .zip(results)
                        .for_each(|(sender, result)| drop(sender.send(result)));
                }
                Either::Second(Ok(results)) => {
                    RequestError::Unknown(format!("{} results for {} requests", results.len(), senders.len()))
                }
                Either::Second(Err(error)) => error,
            };
            senders.into_iter().for_each(|sender| drop(sender.send(Err(error.clone()))));
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::join};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn call() -> Call<u8, u8> {
        (1, oneshot::channel().0)
    }

    #[test]
    fn calls_share_a_batch_if_it_has_room_and_their_timeout() {
        let batcher = CallBatcher::new(10);
        let _first = batcher.add(call(), TIMEOUT).unwrap();
        assert!((1..10).all(|_| batcher.add(call(), TIMEOUT).is_none()));
        let _second = batcher.add(call(), TIMEOUT).unwrap();
        assert!(batcher.add(call(), 2 * TIMEOUT).is_some());
    }

    #[test]
    fn call_never_joins_a_batch_that_was_sent_or_dropped() {
        let batcher = CallBatcher::new(10);
        let sent = batcher.add(call(), TIMEOUT).unwrap();
        lock(&sent.calls).take();
        drop(batcher.add(call(), TIMEOUT).unwrap());
        assert!(batcher.add(call(), TIMEOUT).is_some());
    }

    #[tokio::test]
    async fn each_call_gets_its_own_result_and_a_dropped_one_is_not_sent() {
        let (batcher, tasks) = (CallBatcher::new(10), runtime::Tasks::new());
        let ask = |requests: Vec<u8>| async move {
            assert_eq!(requests, [2, 3]);
            Ok(requests.iter().map(|request| Ok(request * 10)).collect())
        };
        let call = |request| batcher.call(request, TIMEOUT, |batch| tasks.spawn(batch.send(ask)));
        assert_eq!(call(1).now_or_never(), None);
        assert_eq!(join(call(2), call(3)).await, (Ok(20), Ok(30)));
    }
}
