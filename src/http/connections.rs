//! Limits the number of connections for HTTP. When there are too many, a new one replaces the one that has waited longest for a
//! request. So a process that opens connections and doesn't use them keeps no other out.
//!
//! Each connection has a moment to send its request, and to receive the end of its last response. Otherwise a flood of new
//! connections would displace those that are about to be used.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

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
    has_new_idle: Notify,
    /// A connection is not replaced before it has been idle for this time.
    idle_min: Duration,
}

/// The connections without a request, the one that has waited longest first.
#[derive(Default)]
struct IdleConnections {
    last_number: u64,
    by_number: BTreeMap<u64, (Moment, CancellationToken)>,
}

/// A connection. It counts until this is dropped.
pub(super) struct Connection {
    connections: Arc<Connections>,
    evicted: CancellationToken,
    /// `None` while it has a request.
    idle_number: Mutex<Option<u64>>,
    _slot: Option<OwnedSemaphorePermit>,
}

impl Connections {
    pub(super) fn new(connections_max: usize, idle_min: Duration) -> Arc<Self> {
        let slots = Arc::new(Semaphore::new(connections_max));
        Arc::new(Self { slots, idle: Mutex::default(), has_new_idle: Notify::new(), idle_min })
    }

    /// Waits until there is room for a new connection, and makes room as soon as another one is idle.
    pub(super) async fn admit(self: &Arc<Self>) -> Connection {
        let new_slot = self.slots.clone().acquire_owned();
        let slot = match select2(new_slot, self.evict_longest_idle()).await {
            Either::First(slot) => slot.ok(),
            Either::Second(()) => self.slots.clone().acquire_owned().await.ok(),
        };
        let (evicted, idle_number) = (CancellationToken::new(), Mutex::new(None));
        let connection = Connection { connections: self.clone(), evicted, idle_number, _slot: slot };
        connection.set_idle();
        connection
    }

    /// Waits until a connection can be replaced, and evicts the one that is idle for longest.
    async fn evict_longest_idle(&self) {
        loop {
            let left = lock(&self.idle).by_number.first_entry().map(|longest_idle| {
                let left = self.idle_min.saturating_sub(SystemClock.now().since(longest_idle.get().0));
                if left.is_zero() {
                    longest_idle.remove().1.cancel();
                }
                left
            });
            match left {
                Some(Duration::ZERO) => return,
                Some(left) => sleep(left).await,
                None => self.has_new_idle.notified().await,
            }
        }
    }
}

impl Connection {
    /// Waits until a new connection needs the place of this one. Cancel-safe.
    pub(super) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }

    /// The connection waits for a request.
    pub(super) fn set_idle(&self) {
        let mut idle = lock(&self.connections.idle);
        idle.last_number += 1;
        let number = idle.last_number;
        idle.by_number.insert(number, (SystemClock.now(), self.evicted.clone()));
        if let Some(old) = lock(&self.idle_number).replace(number) {
            idle.by_number.remove(&old);
        }
        self.connections.has_new_idle.notify_one();
    }

    /// The connection has a request.
    pub(super) fn set_busy(&self) {
        let mut idle = lock(&self.connections.idle);
        if let Some(number) = lock(&self.idle_number).take() {
            idle.by_number.remove(&number);
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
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
