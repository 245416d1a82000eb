//! What becomes of the leases when their agent or client stops.
//!
//! A stop has two steps. [`Renewer::recall_all`] *recalls* the leases with a grace period: `Lease::is_recalled` becomes
//! true, which asks the program to finish its work and release the lease. Meanwhile all leases are renewed and stay
//! valid, also those without a grace period. [`Renewer::end_all`] then ends the leases that are left.
//!
//! | lease | at a stop |
//! | --- | --- |
//! | with a grace period | is recalled first, and stays valid until it is released; after the grace period it is left to expire |
//! | with a watchdog | is not released; its watchdog keeps the file lock |
//! | with a manual release | is not released; it ends by its ttl, or with the next start on this machine |
//! | lost, with a lock delay | is not released, so that the delay begins |
//! | any other | is released |
//!
//! A lease that is *left to expire* ends in this process, but the cluster keeps it until its ttl has run out, because
//! its work may still run.
//!
//! A restart must not cut that time short. An agent that starts and finds the file lock of its data directory free
//! concludes that the last process has ended, and lets the leases of that process expire at once. Say that agent a is
//! shut down while its program still writes under "job", and a new process starts with the same directory. With a free
//! lock, b could get "job" during that write. **So the file lock is kept until the deadline of each lease that is left
//! to expire with a grace period** (rule L1).

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};

use super::{RenewalEntry, Renewer, RenewerState, Subject};
use crate::{
    expiry::holder::LossReason,
    lease::{LeaseState, release_rule::Trigger},
    rpc::Call,
    runtime::{self, KeptLock, Stopwatch, lock},
    state_machine::Outcome,
    types::LeaseId,
};

/// How often a stop looks whether the recalled leases are released.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

impl Renewer {
    /// Names the file lock of this agent or client.
    pub(crate) fn set_lock(&self, file_lock: Weak<KeptLock>) {
        *lock(&self.file_lock) = file_lock;
    }

    pub(in crate::lease) fn file_lock(&self) -> Option<Arc<KeptLock>> {
        lock(&self.file_lock).upgrade()
    }

    fn keep_lock(&self, lease: &LeaseState) {
        let left = lease.held_until().since(self.clock.now());
        if let Some(file_lock) = self.file_lock()
            && !left.is_zero()
        {
            file_lock.keep_for(left);
        }
    }

    /// Ends a lease in this process, and sends no release.
    pub(in crate::lease) fn leave_to_expire(&self, id: &LeaseId, lease: &LeaseState, reason: LossReason) {
        // Locked until the end, so that a stop neither releases the lease nor frees the file lock in between.
        let mut state = self.lock();
        // In this order, because the removal would take this end for a loss.
        state.remove(id);
        lease.end(reason);
        self.keep_lock(lease);
        drop(state);

        lease.warn_of_watchdog();
    }

    /// Whether the leases with a grace period are recalled.
    pub(in crate::lease) fn is_recalling(&self) -> bool {
        *self.is_recalling.borrow()
    }

    /// Waits until the leases with a grace period are recalled. Cancel-safe.
    pub(in crate::lease) async fn wait_for_recall(&self) {
        // Can't fail, because `self` has the sender.
        let _ = self.is_recalling.subscribe().wait_for(|is_recalling| *is_recalling).await;
    }

    /// The first step of a stop: recalls the leases with a grace period, and waits until each one is released or its
    /// time is over. A lease whose time is over ends with this reason, and is left to expire. Renewals must go on
    /// meanwhile. Without such leases, the first poll returns.
    pub(crate) async fn recall_all(&self, reason: &LossReason) {
        self.is_recalling.send_replace(true);
        let mut recalled: Vec<_> = (self.lock().entries.iter())
            .filter_map(|(id, entry)| match &entry.subject {
                Subject::Lease { state, policy, .. } => {
                    let grace_period = policy.grace_period()?;
                    Some((*id, state.upgrade()?, grace_period))
                }
                Subject::Waiter(_) => None,
            })
            .collect();
        if recalled.is_empty() {
            return;
        }
        let began = Stopwatch::start();
        while !recalled.is_empty() {
            runtime::sleep(LOOK_INTERVAL).await;
            recalled.retain(|(id, lease, grace_period)| {
                let is_held = self.lock().entries.get(id).is_some();
                if is_held && began.elapsed() >= *grace_period {
                    runtime::log_limited!(warn, ?grace_period, "the work under a lease has not ended within its grace period; the lease is left to expire");
                    self.leave_to_expire(id, lease, reason.clone());
                    return false;
                }
                is_held
            });
        }
    }

    /// Ends all leases, because the agent or client stops. Later grants are not accepted. Returns the calls that release the
    /// leases, and cancel the acquires. Leases with a grace period are left to expire.
    pub(crate) fn end_all(&self, reason: &LossReason) -> Vec<Call<Outcome>> {
        let mut ids = Vec::new();
        let old = {
            let mut state = self.lock();
            for id in &state.ids() {
                let is_releasable = |entry: &RenewalEntry| entry.may_release(Trigger::Stop, entry.standing());
                if state.entries.get(id).is_some_and(is_releasable) && !state.requested.contains(id) {
                    ids.push(*id);
                }
                state.end(id, reason.clone());
            }

            // The numbers continue, because late responses and transfers may still refer to the old ones.
            // And the task sleeps on, so a lease after `resume` must know whether to wake it.
            let RenewerState { last_message, last_transfer, wakes_at, .. } = *state;
            let losses = std::mem::take(&mut state.losses);
            std::mem::replace(
                &mut *state,
                RenewerState {
                    is_stopped: true,
                    last_message,
                    last_transfer,
                    wakes_at,
                    losses,
                    ..RenewerState::default()
                },
            )
        };
        self.flush_losses();

        for lease in old.entries.iter().filter_map(|(_, entry)| entry.lease_with_grace_period()) {
            self.keep_lock(&lease);
        }

        let revoked = old.to_release.iter().map(|(id, _)| *id);
        let releases = revoked.chain(ids).map(|id| Call::release(id, None));
        releases.chain(old.requested.into_iter().map(Call::cancel)).collect()
    }

    /// Accepts leases again after [`end_all`](Self::end_all), because the agent could not leave the cluster.
    pub(crate) fn resume(&self) {
        self.lock().is_stopped = false;
        self.is_recalling.send_replace(false);
    }
}

/// Waits for the calls of [`Renewer::end_all`]. Each future returns whether the cluster has confirmed its call. Warns of the others,
/// also if the stop runs out of time and drops this future.
pub(crate) async fn release_at_stop(calls: impl Iterator<Item = impl Future<Output = bool>>) {
    struct Unconfirmed(usize);

    impl Drop for Unconfirmed {
        fn drop(&mut self) {
            if self.0 > 0 {
                tracing::warn!(
                    count = self.0,
                    "leases or waiters are left to expire, because no majority has confirmed their release before the stop"
                );
            }
        }
    }

    let mut calls: FuturesUnordered<_> = calls.collect();
    let mut unconfirmed = Unconfirmed(calls.len());
    while let Some(is_confirmed) = calls.next().await {
        unconfirmed.0 -= usize::from(is_confirmed);
    }
}
