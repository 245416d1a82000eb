//! What becomes of the leases when their agent or client stops.
//!
//! A stop releases no lease: only the program does (`release_rule.rs`). It has these steps:
//!
//! 1. [`Renewer::recall_all`] *recalls* the leases with a grace period: `Lease::is_recalled` becomes true, which asks the
//!    program to finish its work and release the lease. Meanwhile all leases are renewed and stay valid, also those
//!    without a grace period. After its grace period, a lease is left to expire.
//! 2. [`Renewer::stop`] ends the other leases in this process, and cancels the acquires. It waits a moment, so that the
//!    program can notice the end and release the leases. The rest is left to expire, with a warning.
//! 3. The same call waits until the cluster has confirmed the releases and cancellations.
//!
//! A lease that is *left to expire* ends in this process, but the cluster keeps it until its ttl has run out, because
//! its work may still run.
//!
//! The lease of a `LeaseGuard` is meant to outlive its agent or client. So it needs no wait and no warning.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, future::join, stream::FuturesUnordered};

use super::{RenewalEntry, Renewer, RenewerState, Subject};
use crate::{
    error::diagnostics::leases_are,
    expiry::holder::LossReason,
    lease::{LeaseState, RELEASE_WAIT, pending_releases::PendingReleases},
    rpc::Call,
    runtime::{self, Stopwatch, Tasks},
    state_machine::Outcome,
    types::{LeaseId, Name},
};

/// How often a stop looks whether the leases are released.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

impl Renewer {
    /// Forgets a lease that its owner has dropped without a release.
    pub(in crate::lease) fn forget_unreleased(&self, id: &LeaseId) {
        // Locked until the end, so that no sweep frees its place in the will in between.
        let mut state = self.lock();
        if let Some((_, lease)) = state.remove(id).as_ref().and_then(RenewalEntry::lease) {
            self.will_slots.keep_until(id, lease.held_until());
        }
    }

    /// Ends a lease in this process, and sends no release.
    pub(in crate::lease) fn leave_to_expire(&self, id: &LeaseId, lease: &LeaseState, reason: LossReason) {
        // Locked until the end, so that no sweep frees its place in the will in between.
        let mut state = self.lock();
        // In this order, because the removal would take this end for a loss.
        state.remove(id);
        lease.end(reason);
        self.will_slots.keep_until(id, lease.held_until());
        drop(state);

        lease.warn_of_watchdog();
    }

    /// Ends one lease as a stop would, and warns of its watchdog. A lease without an entry has ended already.
    pub(in crate::lease) fn withdraw(&self, id: &LeaseId, reason: LossReason) {
        self.lock().end(id, reason);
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

    /// Waits until no stop is under way. Cancel-safe.
    pub(in crate::lease) async fn wait_for_resume(&self) {
        // Can't fail, because `self` has the sender.
        let _ = self.is_recalling.subscribe().wait_for(|is_recalling| !*is_recalling).await;
    }

    /// The first step of a stop: recalls the leases with a grace period, and waits until each one is released or its
    /// time is over. A lease whose time is over ends with this reason, and is left to expire. Renewals must go on
    /// meanwhile. Without such leases, the first poll returns.
    pub(crate) async fn recall_all(&self, reason: &LossReason) {
        self.is_recalling.send_replace(true);
        let mut recalled: Vec<_> = (self.lock().entries.iter())
            .filter_map(|(id, entry)| match &entry.subject {
                Subject::Lease { state, name, policy, .. } => {
                    let grace_period = policy.grace_period()?;
                    Some((*id, name.clone(), state.upgrade()?, grace_period))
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
            recalled.retain(|(id, name, lease, grace_period)| {
                let is_held = self.lock().entries.get(id).is_some();
                if is_held && began.elapsed() >= *grace_period {
                    runtime::log_limited!(warn, %name, ?grace_period, "the work under a lease has not ended within its grace period; the lease is left to expire");
                    self.leave_to_expire(id, lease, reason.clone());
                    return false;
                }
                is_held
            });
        }
    }

    /// The other steps of a stop. New acquires must fail by now, and releases must still be sent, by `tasks`. `send` returns whether
    /// the cluster has confirmed a cancellation.
    ///
    /// Gives up when the cluster has confirmed nothing for the time `patience`. Warns of what is unconfirmed then, or when this
    /// future is dropped.
    pub(crate) async fn stop<F: Future<Output = bool>>(
        &self,
        reason: &LossReason,
        tasks: &Tasks,
        patience: Duration,
        send: impl Fn(Call<Outcome>) -> F,
    ) {
        let (held, requested) = self.withdraw_all(reason);
        let unconfirmed =
            Unconfirmed { cancels: AtomicUsize::new(requested.len()), releases: &self.pending_releases };

        let cancel = |id: LeaseId| send(Call::cancel(id)).map(move |is_confirmed| (id, is_confirmed));
        let cancel_all = async {
            // Many waiting sets take longer to leave than one request may. So the rest is sent again, as long as there is progress.
            let (mut left, mut count_before) = (requested, usize::MAX);
            while !left.is_empty() && unconfirmed.count() < count_before {
                count_before = unconfirmed.count();
                let mut cancels: FuturesUnordered<_> = left.drain(..).map(cancel).collect();
                while let Some((id, is_confirmed)) = cancels.next().await {
                    unconfirmed.cancels.fetch_sub(is_confirmed.into(), Ordering::Relaxed);
                    left.extend((!is_confirmed).then_some(id));
                }
            }
        };
        let release_all = async {
            self.wait_for_program(held).await;
            self.end_all(reason);
            tasks.wait().await;
        };
        runtime::select2(join(cancel_all, release_all), unconfirmed.wait_until_stalled(patience)).await;
    }

    /// Ends all leases and waiters in this process, and accepts no new ones. Returns the leases that keep the next holder waiting, and
    /// the acquires to cancel.
    fn withdraw_all(&self, reason: &LossReason) -> (Vec<LeaseId>, Vec<LeaseId>) {
        let mut state = self.lock();
        state.is_stopped = true;

        let mut held = state.ids();
        for id in &held {
            state.end(id, reason.clone());
        }
        held.retain(|id| {
            let lease = state.entries.get(id).and_then(RenewalEntry::lease);
            !id.is_guard() && lease.is_some_and(|(_, lease)| !lease.time_to_expiry().is_zero())
        });

        self.wake.notify_one();
        (held, std::mem::take(&mut state.requested).keys().copied().collect())
    }

    /// Waits a moment for the program to give these leases up. Warns of those that it keeps.
    async fn wait_for_program(&self, mut held: Vec<LeaseId>) {
        let began = Stopwatch::start();
        loop {
            // From the end only, so that a look costs little however many leases there are.
            while held.pop_if(|id| self.lock().entries.get(id).is_none()).is_some() {}
            if held.is_empty() {
                return;
            }
            if began.elapsed() >= RELEASE_WAIT {
                return self.warn_of_kept(&held);
            }
            runtime::sleep(LOOK_INTERVAL).await;
        }
    }

    fn warn_of_kept(&self, ids: &[LeaseId]) {
        let mut names: Vec<Name> = Vec::new();
        let mut left = Duration::ZERO;
        let state = self.lock();
        for (name, lease) in ids.iter().filter_map(|id| state.entries.get(id)?.lease()) {
            names.push(name.clone());
            left = left.max(lease.time_to_expiry());
        }
        drop(state);

        let Some(subject) = leases_are(names) else { return };
        tracing::warn!(
            "{subject} left to expire, because no release has come within {RELEASE_WAIT:?} of the stop, so the next holder waits for \
             up to {left:.1?}; end the work under each lease and release it, before you stop its agent or client"
        );
    }

    /// Ends all leases, and leaves them to expire. Later grants are not accepted.
    pub(crate) fn end_all(&self, reason: &LossReason) {
        let old = {
            let mut state = self.lock();
            for id in &state.ids() {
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

        for (id, entry) in old.entries.iter() {
            if let Some((_, lease)) = entry.lease() {
                self.will_slots.keep_until(id, lease.held_until());
            }
        }
    }

    /// Accepts leases again after [`end_all`](Self::end_all), because the agent could not leave the cluster.
    pub(crate) fn resume(&self) {
        self.lock().is_stopped = false;
        self.is_recalling.send_replace(false);
    }
}

/// The cancellations and releases of a stop that the cluster has not confirmed. Dropping it warns of them.
struct Unconfirmed<'a> {
    cancels: AtomicUsize,
    releases: &'a PendingReleases,
}

impl Unconfirmed<'_> {
    fn count(&self) -> usize {
        self.cancels.load(Ordering::Relaxed) + self.releases.count()
    }

    /// Resolves when the count has stayed the same for this long. A fixed limit would leave most of many leases to expire.
    async fn wait_until_stalled(&self, patience: Duration) {
        let mut last_count = self.count();
        let mut last_change = Stopwatch::start();
        while last_change.elapsed() < patience {
            runtime::sleep(LOOK_INTERVAL).await;
            let count = self.count();
            if count != last_count {
                last_count = count;
                last_change = Stopwatch::start();
            }
        }
    }
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        let count = self.count();
        if count > 0 {
            tracing::warn!(
                count,
                "leases or waiters are left to expire, because no majority has confirmed their release before the stop"
            );
        }
    }
}
