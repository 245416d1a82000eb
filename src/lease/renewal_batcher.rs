//! [`RenewalBatcher`]: calls of [`Lease::renew`](super::Lease::renew) at the same time share one message.
//!
//! The first call spawns a task, and later ones join it until it sends the message. So the message is sent after each of
//! its callers has read the clock (rule L1), and no call waits for the response to another message.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use tokio::sync::oneshot;

use super::requester::Requester;
use crate::{
    rpc::{RenewResult, Request, Response},
    runtime::{self, Either},
    types::{LeaseId, limits::RENEW_MAX},
};

/// A call waits this much longer than its message, whose own timeout gives a better reason.
const TASK_DELAY_MAX: Duration = Duration::from_millis(50);

type Call = (LeaseId, oneshot::Sender<Result<RenewResult, String>>);

/// See the module's documentation.
#[derive(Default)]
pub(super) struct RenewalBatcher {
    /// Only its task owns a batch. So the calls fail if the task is dropped.
    newest: Mutex<Weak<Batch>>,
}

struct Batch {
    timeout: Duration,
    /// `None` after the message was sent.
    calls: Mutex<Option<Vec<Call>>>,
}

impl RenewalBatcher {
    /// Renews a lease. The error says why there is no result. Cancel-safe.
    pub(super) async fn renew(
        &self,
        requester: &Arc<dyn Requester>,
        id: LeaseId,
        timeout: Duration,
    ) -> Result<RenewResult, String> {
        let (sender, result) = oneshot::channel();
        if let Some(batch) = self.add((id, sender), timeout) {
            requester.spawn_abortable(Box::pin(batch.send(requester.clone())));
        }
        let result = runtime::timeout(timeout + TASK_DELAY_MAX, result).await;
        let result = result.map_err(|runtime::TimedOut| "this process was stalled")?;
        result.unwrap_or_else(|_| Err("the agent or client in this process has stopped".to_owned()))
    }

    /// Adds a call to the newest batch. If it doesn't fit there, returns a new batch, which the caller sends.
    fn add(&self, call: Call, timeout: Duration) -> Option<Arc<Batch>> {
        let mut newest = lock(&self.newest);
        if let Some(batch) = newest.upgrade().filter(|batch| batch.timeout == timeout)
            && let Some(calls) = lock(&batch.calls).as_mut().filter(|calls| calls.len() < RENEW_MAX)
        {
            calls.push(call);
            return None;
        }
        let batch = Arc::new(Batch { timeout, calls: Mutex::new(Some(vec![call])) });
        *newest = Arc::downgrade(&batch);
        Some(batch)
    }
}

impl Batch {
    async fn send(self: Arc<Self>, requester: Arc<dyn Requester>) {
        runtime::yield_now().await;
        let (leases, mut senders): (Vec<_>, Vec<_>) = lock(&self.calls).take().into_iter().flatten().unzip();
        let request = Request::Renew { leases };
        let abandoned = async {
            for sender in &mut senders {
                sender.closed().await;
            }
        };
        let answer = runtime::select2(abandoned, requester.ask(&request, self.timeout)).await;
        let Either::Second(answer) = answer else { return };
        let results = match answer.response {
            Response::Renewed(results) if results.len() == senders.len() => {
                results.into_iter().map(Ok).collect()
            }
            Response::Failed(failure) => vec![Err(failure.to_string()); senders.len()],
            other => vec![Err(format!("unexpected response: {other:?}")); senders.len()],
        };
        for (sender, result) in senders.into_iter().zip(results) {
            let _ = sender.send(result);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn call() -> Call {
        (LeaseId::from_bits(1), oneshot::channel().0)
    }

    #[test]
    fn calls_share_a_batch_if_it_has_room_and_their_timeout() {
        let batcher = RenewalBatcher::default();
        let _first = batcher.add(call(), TIMEOUT).unwrap();
        assert!((1..RENEW_MAX).all(|_| batcher.add(call(), TIMEOUT).is_none()));
        let _second = batcher.add(call(), TIMEOUT).unwrap();
        assert!(batcher.add(call(), 2 * TIMEOUT).is_some());
    }

    #[test]
    fn call_never_joins_a_batch_that_was_sent_or_dropped() {
        let batcher = RenewalBatcher::default();
        let sent = batcher.add(call(), TIMEOUT).unwrap();
        lock(&sent.calls).take();
        drop(batcher.add(call(), TIMEOUT).unwrap());
        assert!(batcher.add(call(), TIMEOUT).is_some());
    }
}
