//! [`Deadlines`]: the lessor's deadlines, and all that happens to them without Raft.
//!
//! They exist before the Raft node, which applies entries as soon as it is built. So the replica can report every entry here.
//! `lessor.rs` has the safety argument.

use std::{
    cell::LazyCell,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::Notify;

use crate::{
    expiry::leader::LeaderExpiry,
    raft::Replica,
    rpc::RequestError,
    runtime::{clock::Clock, injected_bug::injected, lock},
    state_machine::Event,
    types::{LeaseId, Moment},
};

/// See the module's documentation.
pub(crate) struct Deadlines {
    clock: Arc<dyn Clock>,
    replica: Arc<Replica>,
    /// Locked after the replica's table, never before it.
    pub(super) state: Mutex<LeaderState>,
    /// Wakes the timer, because a deadline is earlier than its planned wake-up, the leadership changed, or a pause may end.
    pub(super) wake_timer: Notify,
    /// Notified when an entry of the pending term was applied.
    pending_term_applied: Notify,
    /// The term that this node leads, while it has applied no entry of this term. Otherwise 0.
    pub(super) pending_term: AtomicU64,
    /// The planned wake-up of the timer. [`Moment::NEVER`] while the timer is awake.
    pub(super) next_wake: Mutex<Moment>,
}

/// The deadlines of the present leadership.
#[derive(Default)]
pub(super) struct LeaderState {
    /// `Some` while this node leads and has applied an entry of its term.
    pub(super) expiry: Option<LeaderExpiry>,
    /// The last term whose deadlines were removed.
    pub(super) last_ended_term: u64,
}

impl LeaderState {
    /// Removes the deadlines, and returns them.
    pub(super) fn end_term(&mut self) -> Option<LeaderExpiry> {
        let ended = self.expiry.take()?;
        self.last_ended_term = self.last_ended_term.max(ended.term());
        Some(ended)
    }
}

impl Deadlines {
    pub(crate) fn new(clock: Arc<dyn Clock>, replica: Arc<Replica>) -> Arc<Self> {
        Arc::new(Self {
            clock,
            replica,
            state: Mutex::default(),
            wake_timer: Notify::new(),
            pending_term_applied: Notify::new(),
            pending_term: AtomicU64::new(0),
            next_wake: Mutex::new(Moment::NEVER),
        })
    }

    /// Locks the state for a request that names these lease ids. The caller must not have locked the table.
    fn state_for(&self, leases: &[LeaseId]) -> MutexGuard<'_, LeaderState> {
        let reading = self.replica.read();
        let mut state = lock(&self.state);
        if let Some(expiry) = &mut state.expiry {
            expiry.inherit(reading.table(), leases);
        }
        state
    }

    /// The term that this node leads, if it has applied an entry of this term.
    pub(crate) fn ready_term(&self) -> Option<u64> {
        lock(&self.state).expiry.as_ref().map(LeaderExpiry::term)
    }

    /// The time until the first lease expires, if it is not renewed. `None` if there is no lease, or if this node doesn't lead.
    #[cfg(feature = "http")]
    pub(crate) fn shortest_remaining(&self) -> Option<Duration> {
        lock(&self.state).expiry.as_ref()?.shortest_remaining(self.clock.now())
    }

    /// The time until each of these leases expires, if it is not renewed. Only for display: no quorum confirms it.
    pub(crate) fn time_left(&self, leases: &[LeaseId]) -> Result<Vec<Option<Duration>>, RequestError> {
        let state = self.state_for(leases);
        let expiry = state.expiry.as_ref().ok_or(RequestError::NotLeader { leader: None })?;
        let now = self.clock.now();
        Ok(leases.iter().map(|id| Some(expiry.deadline(id)?.since(now))).collect())
    }

    /// The time until a lease expires that nobody has renewed in this term. `None` after a renewal, after the end of the lease, and
    /// if this node doesn't lead this term.
    pub(crate) fn time_to_first_deadline(&self, term: u64, lease: &LeaseId) -> Option<Duration> {
        let state = self.state_for(&[*lease]);
        let expiry = state.expiry.as_ref()?;
        if expiry.term() != term {
            return None;
        }
        Some(expiry.first_deadline(lease)?.since(self.clock.now()))
    }

    /// Waits until an entry of the pending term was applied. Then call [`update_leadership`](super::Lessor::update_leadership)
    /// again. Cancel-safe.
    pub(crate) async fn wait_for_pending_term(&self) {
        self.pending_term_applied.notified().await;
    }

    /// A quorum has answered. If the deadlines are paused, the timer looks now whether they can run again.
    pub(super) fn note_quorum(&self, expiry: &LeaderExpiry) {
        if expiry.is_paused() {
            self.wake_timer.notify_one();
        }
    }

    /// Updates the deadlines after an entry was applied. Called under the table's write lock.
    pub(crate) fn on_apply(&self, term: u64, events: &[Event]) {
        if term == self.pending_term.load(Ordering::Acquire) {
            self.pending_term_applied.notify_one();
        }
        let mut state = lock(&self.state);
        let Some(expiry) = state.expiry.as_mut() else { return };
        self.note_quorum(expiry);
        // Half of the entries start no deadline.
        let now = LazyCell::new(|| self.clock.now());
        let mut has_new_deadline = false;
        for event in events {
            crate::metrics::count_if_expired(event);
            match event {
                Event::Queued { lease_id, ttl_ms, .. } => {
                    expiry.start(*lease_id, None, Duration::from_millis(*ttl_ms), *now);
                    has_new_deadline = true;
                }
                Event::Granted { lease_id, token, ttl_ms, .. } => {
                    expiry.start(*lease_id, Some(*token), Duration::from_millis(*ttl_ms), *now);
                    has_new_deadline = true;
                }
                // The lock delay has the lease id of the ended lease. It can't be renewed, and `Expire` ends it.
                Event::LockDelayStarted { lease_id, key, delay_ms, .. } => {
                    injected!(LockDelayHalved => let delay_ms = &(delay_ms / 2));
                    expiry.start(*lease_id, Some(*key), Duration::from_millis(*delay_ms), *now);
                    expiry.forbid_renewal(lease_id);
                    has_new_deadline = true;
                }
                Event::Ended { lease_id, .. }
                | Event::LeftQueue { lease_id, .. }
                | Event::LockDelayEnded { lease_id, .. } => expiry.remove(lease_id),
                Event::Revoked { lease_id, .. } => expiry.forbid_renewal(lease_id),
                Event::Bootstrapped { .. } => {}
            }
        }
        if has_new_deadline {
            let next = expiry.next_wake();
            drop(state);
            if next.is_some_and(|next| next < *lock(&self.next_wake)) {
                self.wake_timer.notify_one();
            }
        }
    }

    /// Removes the deadlines, because a snapshot replaced the table. A leader never installs a snapshot, so this node
    /// was deposed.
    pub(crate) fn on_snapshot(&self) {
        lock(&self.state).end_term();
    }

    /// Expires these leases and waiters now, because the process that had them has ended. Ignores others, and those
    /// that can't be renewed any more.
    ///
    /// # Errors
    /// [`RequestError::NotLeader`] if this node is not the leader, or not ready yet.
    pub(crate) fn expire_now(&self, leases: &[LeaseId]) -> Result<(), RequestError> {
        let mut state = self.state_for(leases);
        let expiry = state.expiry.as_mut().ok_or(RequestError::NotLeader { leader: None })?;
        let now = self.clock.now();
        for id in leases {
            expiry.expire_now(id, now);
        }
        drop(state);
        self.wake_timer.notify_one();
        Ok(())
    }
}
