//! Keeps the place of a waiter in its queue, for as long as its future is polled.

use std::{sync::Arc, time::Duration};

use super::{RenewalEntry, Renewer, Subject};
use crate::{
    expiry::holder::RENEWALS_PER_TTL,
    runtime::watch,
    types::{LeaseId, Moment},
};

/// A waiter leaves the queue if its future was not polled for this long. Otherwise a future that is never polled
/// again would be granted the lease at its turn, and hold it for ever. Its renewals simply end, so a lease that it has
/// got meanwhile expires. This is longer than any single request of `acquisition.rs`.
const UNPOLLED_MAX: Duration = Duration::from_secs(15);
/// A waiter is always renewed this many times after its last poll, because no future is polled while the machine is
/// suspended.
const UNPOLLED_RENEWALS: u32 = 1;

/// A waiter in the queue of a name. It protects nothing, so it has no deadline here. It is renewed until the leader
/// rejects that.
pub(super) struct WaiterEntry {
    pub(super) ttl: Duration,
    pub(super) next_renewal: Moment,
    pub(super) lost: watch::Sender<bool>,
    /// When its future was polled last.
    last_poll: Moment,
    /// The number of renewals since then.
    renewals: u32,
}

impl WaiterEntry {
    /// Counts a renewal. Returns false if the waiter must leave the queue instead, because its future is not polled.
    pub(super) fn count_renewal(&mut self, now: Moment) -> bool {
        self.renewals += 1;
        self.renewals <= UNPOLLED_RENEWALS || now.since(self.last_poll) <= UNPOLLED_MAX
    }
}

/// A waiter in the queue of a name. It is renewed until this value is dropped.
pub(in super::super) struct WaiterHandle {
    renewer: Arc<Renewer>,
    id: LeaseId,
    lost: watch::Receiver<bool>,
}

impl WaiterHandle {
    /// Ends the renewals, because the lease was granted. Returns false if the waiter was lost before: then the lease
    /// may have been released already.
    pub(in super::super) fn finish(self) -> bool {
        self.renewer.remove(&self.id) && !*self.lost.borrow()
    }

    /// Resolves when the waiter has lost its place in the queue. Cancel-safe.
    pub(in super::super) async fn lost(&mut self) {
        if self.lost.wait_for(|lost| *lost).await.is_err() {
            // The entry was removed without a loss. Only `drop` does that.
            std::future::pending::<()>().await;
        }
    }

    /// Notes that the waiting future is polled. Call it at least every [`UNPOLLED_MAX`].
    pub(in super::super) fn note_poll(&self) {
        let now = self.renewer.clock.now();
        if let Some(RenewalEntry { subject: Subject::Waiter(waiter), .. }) =
            self.renewer.lock().entries.get_mut(&self.id)
        {
            (waiter.last_poll, waiter.renewals) = (now, 0);
        }
    }
}

impl Drop for WaiterHandle {
    fn drop(&mut self) {
        self.renewer.remove(&self.id);
    }
}

impl Renewer {
    /// Whether the id is that of a lease, a waiter, or an acquire that is on its way.
    pub(in crate::lease) fn holds_or_requests(&self, id: &LeaseId) -> bool {
        let state = self.lock();
        state.entries.get(id).is_some() || state.requested.get(id).is_some()
    }

    /// Adds a waiter, which is renewed until the returned handle is dropped. Its request was sent at `sent`.
    pub(in super::super) fn add_waiter(
        self: &Arc<Self>,
        id: LeaseId,
        ttl: Duration,
        sent: Moment,
    ) -> WaiterHandle {
        let (lost, receiver) = watch::channel(false);
        let next_renewal = sent + ttl / RENEWALS_PER_TTL;
        let waiter = WaiterEntry { ttl, next_renewal, lost, last_poll: self.clock.now(), renewals: 0 };
        // If the agent or client stops, its requests fail. So the waiting future fails too.
        let state = self.lock();
        if !state.is_stopped {
            self.insert(state, id, Subject::Waiter(Box::new(waiter)));
        }
        WaiterHandle { renewer: self.clone(), id, lost: receiver }
    }
}
