//! Limits the number of connections for HTTP. When there are too many, a new one replaces the one that has waited longest for a
//! request. So a process that opens connections and doesn't use them keeps no other out.
//!
//! Each connection has a moment to send its request, and to receive the end of its last response. Otherwise a flood of new
//! connections would displace those that are about to be used.
//!
//! A connection whose acquire waits doesn't count. Only the open files of the process limit those.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::{
    runtime::{
        Either,
        clock::{Clock as _, SystemClock},
        lock, select2, sleep,
    },
    types::Moment,
};

/// The open connections of a listener.
pub(super) struct Connections {
    slots: Arc<Semaphore>,
    idle: Mutex<IdleConnections>,
    idle_changed: Notify,
    /// A connection is not replaced before it has been idle for this time.
    idle_min: Duration,
}

/// The connections without a request, the one that has waited longest first.
#[derive(Default)]
struct IdleConnections {
    last_number: u64,
    by_number: BTreeMap<u64, (Moment, Arc<Notify>)>,
}

/// A connection. It counts until this is dropped.
pub(super) struct Connection {
    connections: Arc<Connections>,
    /// Notified when a new connection needs its place.
    eviction: Arc<Notify>,
    /// `None` while it has a request.
    idle_number: Mutex<Option<u64>>,
    /// `None` while it doesn't count.
    slot: Mutex<Option<OwnedSemaphorePermit>>,
}

impl Connections {
    pub(super) fn new(connections_max: usize, idle_min: Duration) -> Arc<Self> {
        let slots = Arc::new(Semaphore::new(connections_max));
        Arc::new(Self { slots, idle: Mutex::default(), idle_changed: Notify::new(), idle_min })
    }

    /// Waits until there is room for a new connection, and makes room as soon as another one is idle.
    pub(super) async fn admit(self: &Arc<Self>) -> Connection {
        let new_slot = self.slots.clone().acquire_owned();
        let slot = match select2(new_slot, self.evict_longest_idle()).await {
            Either::First(slot) => slot.ok(),
            Either::Second(never) => match never {},
        };
        let connection = Connection {
            connections: self.clone(),
            eviction: Arc::default(),
            idle_number: Mutex::new(None),
            slot: Mutex::new(slot),
        };
        connection.set_idle();
        connection
    }

    /// Asks the connection that is idle for longest to end, and the next one if that has found a request. Runs until it is dropped.
    async fn evict_longest_idle(&self) -> Infallible {
        loop {
            let longest_idle = lock(&self.idle).by_number.values().next().cloned();
            if let Some((since, eviction)) = longest_idle {
                let left = self.time_until_replaceable(since);
                if !left.is_zero() {
                    sleep(left).await;
                    continue;
                }
                eviction.notify_one();
            }
            self.idle_changed.notified().await;
        }
    }

    fn time_until_replaceable(&self, idle_since: Moment) -> Duration {
        self.idle_min.saturating_sub(SystemClock.now().since(idle_since))
    }
}

impl Connection {
    /// Serves this connection. `None` if a new connection has needed its place.
    pub(super) async fn run_until_evicted<T>(&self, serving: impl Future<Output = T>) -> Option<T> {
        // Serving comes first, because a busy process may not have read a request that arrived in time.
        match select2(serving, self.evicted()).await {
            Either::First(result) => Some(result),
            Either::Second(()) => None,
        }
    }

    /// Waits until a new connection needs the place of this one, and this one is still idle. Cancel-safe.
    async fn evicted(&self) {
        loop {
            self.eviction.notified().await;
            if self.is_replaceable() {
                return;
            }
        }
    }

    fn is_replaceable(&self) -> bool {
        let idle = lock(&self.connections.idle);
        let entry = lock(&self.idle_number).and_then(|number| idle.by_number.get(&number));
        entry.is_some_and(|(since, _)| self.connections.time_until_replaceable(*since).is_zero())
    }

    /// The connection doesn't count until [`regain_slot`](Self::regain_slot).
    pub(super) fn give_up_slot(&self) {
        *lock(&self.slot) = None;
    }

    /// Counts the connection again. False if there is no room for it: then it must end after its answer.
    pub(super) fn regain_slot(&self) -> bool {
        let mut slot = lock(&self.slot);
        if slot.is_none() {
            *slot = self.connections.slots.clone().try_acquire_owned().ok();
        }
        slot.is_some()
    }

    /// The connection waits for a request.
    pub(super) fn set_idle(&self) {
        let mut idle = lock(&self.connections.idle);
        idle.last_number += 1;
        let number = idle.last_number;
        idle.by_number.insert(number, (SystemClock.now(), self.eviction.clone()));
        if let Some(old) = lock(&self.idle_number).replace(number) {
            idle.by_number.remove(&old);
        }
        self.connections.idle_changed.notify_one();
    }

    /// The connection has a request.
    pub(super) fn set_busy(&self) {
        let mut idle = lock(&self.connections.idle);
        if let Some(number) = lock(&self.idle_number).take() {
            idle.by_number.remove(&number);
            self.connections.idle_changed.notify_one();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // In this order, the new connection finds the free place before it evicts another one.
        self.give_up_slot();
        self.set_busy();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn new_connection_replaces_the_one_that_is_idle_for_longest() {
        let connections = Connections::new(3, Duration::ZERO);
        let [busy, idle, later] =
            [connections.admit().await, connections.admit().await, connections.admit().await];
        busy.set_busy();
        let is_evicted = |connection: &Connection| connection.evicted().now_or_never().is_some();
        let mut next = Box::pin(connections.admit());
        assert!(
            next.as_mut().now_or_never().is_none(),
            "its place is free only when the other connection has ended"
        );
        assert_eq!([&busy, &idle, &later].map(is_evicted), [false, true, false]);
        drop(idle);
        let next = next.await;
        // A connection that has had a request since then is idle for a shorter time.
        later.set_busy();
        later.set_idle();
        assert!(connections.admit().now_or_never().is_none());
        assert!(is_evicted(&next) && !is_evicted(&later) && !is_evicted(&busy));
        drop((busy, later, next));
        assert!(lock(&connections.idle).by_number.is_empty());
    }

    #[tokio::test]
    async fn connection_with_an_unread_request_stays_and_the_next_one_is_replaced() {
        let connections = Connections::new(2, Duration::ZERO);
        let unread = connections.admit().await;
        let idle = connections.admit().await;
        let mut next = Box::pin(connections.admit());
        assert!(next.as_mut().now_or_never().is_none());

        let serving = async {
            unread.set_busy();
            std::future::pending::<()>().await;
        };
        assert!(unread.run_until_evicted(serving).now_or_never().is_none());

        assert!(next.as_mut().now_or_never().is_none());
        assert!(idle.evicted().now_or_never().is_some());
        drop(idle);
        next.await;
    }

    #[tokio::test]
    async fn connection_without_a_slot_makes_room_and_stays_only_if_room_is_left() {
        let connections = Connections::new(1, Duration::ZERO);
        let waiting = connections.admit().await;
        waiting.set_busy();
        waiting.give_up_slot();

        let next = connections.admit().now_or_never().unwrap();
        assert!(next.regain_slot() && !waiting.regain_slot());
        drop(next);
        assert!(waiting.regain_slot() && connections.admit().now_or_never().is_none());
    }

    #[tokio::test]
    async fn new_connection_replaces_one_that_becomes_idle_later() {
        let connections = Connections::new(1, Duration::ZERO);
        let busy = connections.admit().await;
        busy.set_busy();
        let mut next = Box::pin(connections.admit());
        assert!(next.as_mut().now_or_never().is_none() && busy.evicted().now_or_never().is_none());
        busy.set_idle();
        assert!(next.as_mut().now_or_never().is_none() && busy.evicted().now_or_never().is_some());
        drop(busy);
        next.await;
    }
}
