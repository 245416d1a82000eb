//! Tells the parts of this agent about applied entries: the lessor, this agent's leases, callers that wait for a grant,
//! watches, and the history.
//!
//! The replica calls this under the write lock of the lease table, so all listeners must be fast.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::sync::oneshot;

use super::recent_events::SharedEvents;
use crate::{
    agent::lessor::deadlines::Deadlines,
    lease::Renewer,
    raft::{ApplyListener, EventOrigin, Replica},
    rpc::QueueStatus,
    runtime::{self, clock::Clock, lock},
    state_machine::{Event, LeaseTable},
    types::{LeaseId, NodeId},
};

/// Callers that wait for a grant, by lease id. Dropping a sender wakes its caller.
type GrantListeners = BTreeMap<LeaseId, Vec<oneshot::Sender<()>>>;

/// The listener of the replica, which passes each applied entry on.
pub(crate) struct ApplyNotifier {
    /// Called first. Only simulations and tests have one.
    listener: Option<Arc<dyn ApplyListener>>,
    deadlines: Arc<Deadlines>,
    renewer: Arc<Renewer>,
    grant_listeners: Mutex<GrantListeners>,
    recent_events: SharedEvents,
}

impl ApplyNotifier {
    pub(crate) fn new(
        listener: Option<Arc<dyn ApplyListener>>,
        deadlines: Arc<Deadlines>,
        renewer: Arc<Renewer>,
    ) -> Arc<Self> {
        let (grant_listeners, recent_events) = Default::default();
        Arc::new(Self { listener, deadlines, renewer, grant_listeners, recent_events })
    }

    pub(crate) fn recent_events(&self) -> SharedEvents {
        self.recent_events.clone()
    }

    /// Waits until the lease id holds or has ended, or until the time is over. Returns its status at that moment.
    /// Cancel-safe.
    pub(crate) async fn await_grant(
        &self,
        replica: &Replica,
        clock: &dyn Clock,
        lease_id: LeaseId,
        within: Duration,
    ) -> QueueStatus {
        let start = clock.now();
        while let left = within.saturating_sub(clock.now().since(start))
            && !left.is_zero()
        {
            // Registered before the status is read, so that no event is missed.
            let (sender, receiver) = oneshot::channel();
            let _registration = self.register(lease_id, sender);
            let decided = QueueStatus::if_decided(replica.read().table(), &lease_id);
            if let Some(status) = decided {
                // Dropped before the registration, which then removes the closed sender.
                drop(receiver);
                return status;
            }
            if runtime::timeout(left, receiver).await.is_err() {
                break;
            }
        }
        QueueStatus::new(replica.read().table(), &lease_id)
    }

    fn grant_listeners(&self) -> MutexGuard<'_, GrantListeners> {
        self.grant_listeners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn register(&self, lease_id: LeaseId, sender: oneshot::Sender<()>) -> GrantRegistration<'_> {
        self.grant_listeners().entry(lease_id).or_default().push(sender);
        GrantRegistration { notifier: self, lease_id }
    }
}

/// Removes the closed senders of a lease id when it is dropped.
struct GrantRegistration<'a> {
    notifier: &'a ApplyNotifier,
    lease_id: LeaseId,
}

impl Drop for GrantRegistration<'_> {
    fn drop(&mut self) {
        let mut listeners = self.notifier.grant_listeners();
        if let Some(senders) = listeners.get_mut(&self.lease_id) {
            senders.retain(|sender| !sender.is_closed());
            if senders.is_empty() {
                listeners.remove(&self.lease_id);
            }
        }
    }
}

impl ApplyListener for ApplyNotifier {
    fn on_apply(&self, index: u64, term: u64, wall_unix_ms: u64, events: &[Event], table: &LeaseTable) {
        if let Some(listener) = &self.listener {
            listener.on_apply(index, term, wall_unix_ms, events, table);
        }
    }

    fn on_entry(&self, term: u64, events: &[Event], origins: &[EventOrigin]) {
        self.deadlines.on_apply(term, events);
        if events.is_empty() {
            return;
        }
        self.renewer.handle_events(events);
        if let Some(mut listeners) = Some(self.grant_listeners()).filter(|listeners| !listeners.is_empty()) {
            for event in events {
                if let Event::Granted { lease_id, .. }
                | Event::Ended { lease_id, .. }
                | Event::LeftQueue { lease_id, .. } = event
                {
                    listeners.remove(lease_id);
                }
            }
        }
        lock(&self.recent_events).push(events, origins);
    }

    fn on_membership_change(
        &self,
        index: u64,
        term: u64,
        voters: &[BTreeSet<NodeId>],
        members: &BTreeMap<NodeId, String>,
    ) {
        tracing::debug!(index, ?voters, ?members, "the membership changes");
        if let Some(listener) = &self.listener {
            listener.on_membership_change(index, term, voters, members);
        }
    }

    fn on_snapshot(&self, index: u64, table: &LeaseTable) {
        if let Some(listener) = &self.listener {
            listener.on_snapshot(index, table);
        }
        self.deadlines.on_snapshot();
        self.renewer.handle_snapshot(table);
        // Wakes all callers. They read the status of their lease ids again.
        self.grant_listeners().clear();
        lock(&self.recent_events).skip_to(index);
    }
}
