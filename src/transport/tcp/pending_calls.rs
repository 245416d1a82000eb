//! [`PendingCalls`]: the calls of one connection that wait for a response.
//!
//! One lock decides both whether a call is added and whether an unused connection is closed. So a call that comes at that moment
//! either keeps the connection open, or has sent nothing and takes the next one.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot};

use super::super::{call::CallFailure, error::NoResponseReason, request_future::RequestOutcome};

/// Why a connection without calls has ended.
pub(super) const IDLE: &str = "it was idle";

pub(super) type CallResult = Result<RequestOutcome, CallFailure>;

/// The calls of a connection that wait for a response.
pub(super) struct PendingCalls {
    state: Mutex<PendingCallsState>,
    unparked: Notify,
}

/// What has happened last on a connection.
#[derive(Clone, Copy, PartialEq)]
enum Activity {
    /// A call was made, and the peer has answered nothing since. The caller may have stopped waiting.
    Called,
    Answered,
    /// The reader has stopped its keepalive ticks, and the next call must wake it.
    Parked,
}

struct PendingCallsState {
    next_id: u64,
    /// By call id. Each call keeps its permit until it is answered, even if the caller no longer waits.
    calls: BTreeMap<u64, (oneshot::Sender<CallResult>, OwnedSemaphorePermit)>,
    /// Set when the connection is lost. No call is added after that.
    lost: Option<NoResponseReason>,
    /// Keepalive ticks since the last call.
    idle_ticks: u32,
    activity: Activity,
}

impl PendingCalls {
    pub(super) fn new() -> Arc<Self> {
        let state = PendingCallsState {
            next_id: 1,
            calls: BTreeMap::new(),
            lost: None,
            idle_ticks: 0,
            activity: Activity::Answered,
        };
        Arc::new(Self { state: Mutex::new(state), unparked: Notify::new() })
    }

    fn lock(&self) -> MutexGuard<'_, PendingCallsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a call. Returns `None` if the connection is lost.
    pub(super) fn add(
        self: &Arc<Self>,
        permit: OwnedSemaphorePermit,
    ) -> Option<(PendingCall, oneshot::Receiver<CallResult>)> {
        let (sender, result) = oneshot::channel();
        let mut state = self.lock();
        if state.lost.is_some() {
            return None;
        }

        if state.activity == Activity::Parked {
            self.unparked.notify_one();
        }
        state.activity = Activity::Called;

        let id = state.next_id;
        state.next_id += 1;
        state.idle_ticks = 0;
        state.calls.insert(id, (sender, permit));
        Some((PendingCall { calls: Arc::clone(self), id }, result))
    }

    /// Passes a result to its call. Ignores it if the call has ended before.
    pub(super) fn complete(&self, id: u64, result: CallResult) {
        let call = self.lock().calls.remove(&id);
        match call {
            Some((call, _permit)) => drop(call.send(result)),
            None => tracing::trace!(id, "a response came after its call had ended"),
        }
    }

    /// Fails all calls, in the order in which they were made. If this is called again, the first reason is kept.
    pub(super) fn fail_all(&self, reason: NoResponseReason) {
        let mut state = self.lock();
        let reason = state.lost.get_or_insert(reason).clone();
        let calls = std::mem::take(&mut state.calls);
        drop(state);
        for (call, _permit) in calls.into_values() {
            drop(call.send(Err(reason.clone().into())));
        }
    }

    /// After a keepalive tick: whether there was no call since the tick before.
    pub(super) fn is_unused(&self) -> bool {
        self.lock().idle_ticks > 1
    }

    pub(super) fn is_lost(&self) -> bool {
        self.lock().lost.is_some()
    }

    /// Counts a keepalive tick. If there were no calls for more than `idle_ticks_max` ticks, it marks the connection as
    /// lost and returns `true`. No call can be added in between.
    pub(super) fn close_if_idle(&self, idle_ticks_max: u32) -> bool {
        let mut state = self.lock();
        state.idle_ticks = if state.calls.is_empty() { state.idle_ticks + 1 } else { 0 };
        let is_idle = state.idle_ticks > idle_ticks_max;
        if is_idle {
            state.lost = Some(NoResponseReason::ConnectionLost { detail: IDLE.to_owned() });
        }
        is_idle
    }

    /// The peer has answered a call or a ping.
    pub(super) fn note_answer(&self) {
        let mut state = self.lock();
        if state.activity == Activity::Called {
            state.activity = Activity::Answered;
        }
    }

    /// Parks the connection, unless the peer owes an answer. Returns whether it is parked.
    pub(super) fn park(&self) -> bool {
        let mut state = self.lock();
        if state.calls.is_empty() && state.activity == Activity::Answered {
            state.activity = Activity::Parked;
        }
        state.activity == Activity::Parked
    }

    /// Waits for the first call after [`park`](Self::park). Cancel-safe.
    pub(super) async fn unparked(&self) {
        self.unparked.notified().await;
    }

    /// If no call has come since [`park`](Self::park), marks the connection as lost and returns `true`.
    pub(super) fn close_if_parked(&self) -> bool {
        let mut state = self.lock();
        let is_parked = state.activity == Activity::Parked;
        if is_parked {
            state.lost = Some(NoResponseReason::ConnectionLost { detail: IDLE.to_owned() });
        }
        is_parked
    }
}

/// Removes the call when the caller has the response or no longer waits for it.
pub(super) struct PendingCall {
    calls: Arc<PendingCalls>,
    pub(super) id: u64,
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        // The call's own drop must run after the mutex is unlocked.
        let call = self.calls.lock().calls.remove(&self.id);
        drop(call);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::transport::framed;

    fn permits() -> impl Fn() -> OwnedSemaphorePermit {
        let limit = framed::in_flight_limit();
        move || Arc::clone(&limit).try_acquire_owned().unwrap()
    }

    #[test]
    fn dropped_call_is_removed_and_lost_connection_accepts_no_call() {
        let (calls, permit) = (PendingCalls::new(), permits());
        let (dropped, _result) = calls.add(permit()).unwrap();
        let (pending, mut result) = calls.add(permit()).unwrap();
        assert_ne!(dropped.id, pending.id);
        drop(dropped);
        assert_eq!(calls.lock().calls.len(), 1);
        assert!(!calls.close_if_idle(0), "a call is pending");
        calls.fail_all(NoResponseReason::ShutDown);
        calls.fail_all(NoResponseReason::ConnectionLost { detail: "later".to_owned() });
        assert!(matches!(result.try_recv(), Ok(Err(CallFailure::NoResponse(NoResponseReason::ShutDown)))));
        assert!(calls.is_lost() && calls.add(permit()).is_none());
    }

    #[test]
    fn call_either_keeps_a_parked_connection_open_or_is_not_added() {
        let calls = PendingCalls::new();
        let permit = permits();
        assert!(calls.park());
        let call = calls.add(permit()).unwrap();
        assert!(!calls.close_if_parked());
        assert!(calls.unparked().now_or_never().is_some());

        calls.note_answer();
        assert!(!calls.park(), "a call is pending");
        drop(call);
        assert!(calls.park() && calls.close_if_parked());
        assert!(calls.add(permit()).is_none());
    }

    #[test]
    fn connection_is_closed_after_some_ticks_without_a_call() {
        let (calls, permit) = (PendingCalls::new(), permits());
        assert!(!calls.close_if_idle(2));
        assert!(!calls.close_if_idle(2));
        drop(calls.add(permit()).unwrap());
        assert!(!calls.close_if_idle(2));
        assert!(!calls.close_if_idle(2));
        assert!(calls.close_if_idle(2));
        assert!(calls.add(permit()).is_none(), "a call was added to a closed connection");
    }
}
