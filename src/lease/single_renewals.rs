//! [`SingleRenewals`]: the renewals of `Lease::renew`, and those that confirm a grant. Renewals at the same time share one message.
//!
//! The first call spawns a task, and later ones join it until it sends the message. So the message is sent after each of
//! its callers has read the clock (rule L1), and no call waits for the response to another message.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::sync::oneshot;

use super::{acquire::LeaseContext, requester::Requester};
use crate::{
    rpc::{Call, RenewResult, RequestError},
    runtime::{self, Either, lock},
    types::{LeaseId, limits::RENEW_MAX},
};

/// A call waits this much longer than its message, whose own timeout gives a better reason.
const TASK_DELAY_MAX: Duration = Duration::from_millis(50);

/// A lease id, and the way to its caller.
type Renewal = (LeaseId, oneshot::Sender<Result<RenewResult, RequestError>>);

/// See the module's documentation.
#[derive(Default)]
pub(super) struct SingleRenewals {
    /// Only its task owns a message. So the calls fail if the task is dropped.
    newest: Mutex<Weak<Message>>,
}

struct Message {
    timeout: Duration,
    /// `None` after it was sent.
    renewals: Mutex<Option<Vec<Renewal>>>,
}

impl LeaseContext {
    /// Renews one lease id. The message is sent after this call has begun. Cancel-safe.
    pub(super) async fn renew(&self, id: LeaseId, timeout: Duration) -> Result<RenewResult, RequestError> {
        let (sender, result) = oneshot::channel();
        if let Some(message) = self.renewals.add((id, sender), timeout) {
            self.requester.spawn_abortable(Box::pin(message.send(self.requester.clone())));
        }
        let unknown = |detail: &str| Err(RequestError::Unknown(detail.into()));
        match runtime::timeout(timeout + TASK_DELAY_MAX, result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => unknown("the agent or client in this process has stopped"),
            Err(runtime::TimedOut) => unknown("this process was stalled"),
        }
    }
}

impl SingleRenewals {
    /// Adds a renewal to the newest message. If it doesn't fit there, returns a new message, which the caller sends.
    fn add(&self, renewal: Renewal, timeout: Duration) -> Option<Arc<Message>> {
        let mut newest = lock(&self.newest);
        if let Some(message) = newest.upgrade().filter(|message| message.timeout == timeout)
            && let Some(renewals) = lock(&message.renewals).as_mut().filter(|all| all.len() < RENEW_MAX)
        {
            renewals.push(renewal);
            return None;
        }
        let message = Arc::new(Message { timeout, renewals: Mutex::new(Some(vec![renewal])) });
        *newest = Arc::downgrade(&message);
        Some(message)
    }
}

impl Message {
    async fn send(self: Arc<Self>, requester: Arc<dyn Requester>) {
        // Lets the calls join that are about to.
        runtime::yield_now().await;
        let renewals = lock(&self.renewals).take().unwrap_or_default().into_iter();
        let (ids, mut senders): (Vec<_>, Vec<_>) = renewals.filter(|(_, sender)| !sender.is_closed()).unzip();
        let given_up = async {
            for sender in &mut senders {
                sender.closed().await;
            }
        };
        let call = Call::renew(ids);
        let Either::Second(answer) = runtime::select2(given_up, call.send(&*requester, self.timeout)).await
        else {
            return;
        };
        let error = match answer.result {
            Ok(results) if results.len() == senders.len() => {
                return senders
                    .into_iter()
                    .zip(results)
                    .for_each(|(sender, result)| drop(sender.send(Ok(result))));
            }
            Ok(results) => RequestError::Unknown(
                format!("{} results for {} requests", results.len(), senders.len()).into(),
            ),
            Err(error) => error,
        };
        senders.into_iter().for_each(|sender| drop(sender.send(Err(error.clone()))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn renewal() -> Renewal {
        (LeaseId::from_bits(1), oneshot::channel().0)
    }

    #[test]
    fn renewals_share_a_message_if_it_has_room_and_their_timeout() {
        let renewals = SingleRenewals::default();
        let _first = renewals.add(renewal(), TIMEOUT).unwrap();
        assert!((1..RENEW_MAX).all(|_| renewals.add(renewal(), TIMEOUT).is_none()));
        let _second = renewals.add(renewal(), TIMEOUT).unwrap();
        assert!(renewals.add(renewal(), 2 * TIMEOUT).is_some());
    }

    #[test]
    fn renewal_never_joins_a_message_that_was_sent_or_dropped() {
        let renewals = SingleRenewals::default();
        let sent = renewals.add(renewal(), TIMEOUT).unwrap();
        lock(&sent.renewals).take();
        drop(renewals.add(renewal(), TIMEOUT).unwrap());
        assert!(renewals.add(renewal(), TIMEOUT).is_some());
    }
}
