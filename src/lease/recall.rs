//! [`Lease`], continued: for work that can't end at once. `renewer/stop.rs` has the side of the agent or client that stops.

use std::{future::pending, sync::atomic::Ordering, time::Duration};

use super::Lease;
use crate::{
    expiry::holder::LossReason,
    runtime::{self, injected_bug::injected},
};

impl Lease {
    /// Whether it was requested with a [watchdog](crate::leases::LeaseRequest::watchdog).
    #[must_use]
    pub fn has_watchdog(&self) -> bool {
        self.state.has_watchdog()
    }

    /// From now on, neither a release nor a drop frees the name of this lease if it is lost, unless a revocation or a stop has ended it.
    /// Only for parts of leasehold that let go of a lease while the program's work may go on.
    #[doc(hidden)]
    pub fn expire_if_lost(&self) {
        self.context.renewer.expire_if_lost(&self.grant.id);
    }

    /// Ends the lease and its renewals for the reason of a stop. Returns how long the cluster keeps it without a release. Only for the
    /// Python package, whose close comes before the stop.
    #[doc(hidden)]
    pub fn withdraw(&self, reason: LossReason) -> Duration {
        self.context.renewer.withdraw(&self.grant.id, reason);
        self.state.time_to_expiry()
    }

    /// Asks the work under the lease to end. The lease stays valid. Only for the loops of this project.
    #[doc(hidden)]
    pub fn recall(&self) {
        self.is_asked_back.store(true, Ordering::Release);
        self.state.wake_observers();
    }

    /// Whether to stop working. That has five causes:
    ///
    /// - The lease has ended.
    /// - It has a [grace period](crate::leases::LeaseRequest::grace_period), and its agent or client stops.
    /// - It [yields](crate::leases::LeaseRequest::yield_to) to a waiter.
    /// - Its work has shown no progress [for too long](crate::leases::LeaseRequest::hold_at_most).
    /// - The future of its [singleton](crate::leases::LeaseRequest::singleton) has returned, so its threads and tasks should end, too.
    ///
    /// In the last four cases it is still valid, so finish the work, and release or drop the lease.
    ///
    /// The run of a scheduled job that gets `true` counts as interrupted. If it finishes its work all the same, end it with
    /// [`release_with_exit_code(0)`](Self::release_with_exit_code).
    #[must_use]
    pub fn is_recalled(&self) -> bool {
        let is_recalled = self.has_recall();
        if is_recalled {
            self.note_seen_recall();
        }
        is_recalled
    }

    fn has_recall(&self) -> bool {
        let is_stopping = self.has_grace_period && self.context.renewer.is_recalling();
        is_stopping
            || self.is_asked_back.load(Ordering::Acquire)
            || self.is_yielding()
            || self.is_overdue()
            || self.check().is_err()
    }

    /// Resolves when [`is_recalled`](Self::is_recalled) becomes true. Cancel-safe; any number of tasks may wait.
    pub async fn recalled(&self) {
        self.wait_for_recall().await;
        self.note_seen_recall();
    }

    fn note_seen_recall(&self) {
        injected!(InterruptedRunSucceeds => return);
        if let Some(run) = &self.run {
            run.has_seen_recall.store(true, Ordering::Release);
        }
    }

    /// Whether it is the run of a job, and has been told to stop.
    pub(super) fn has_seen_recall(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.has_seen_recall.load(Ordering::Acquire))
    }

    /// As [`recalled`](Self::recalled), but the program learns nothing by it. Only for the parts of this project.
    #[doc(hidden)]
    pub async fn wait_for_recall(&self) {
        let stop = async {
            if self.has_grace_period { self.context.renewer.wait_for_recall().await } else { pending().await }
        };
        let waiter = async {
            match self.yielding() {
                Some(yielding) => yielding.recall.cancelled().await,
                None => pending().await,
            }
        };
        let is_asked_back = || self.is_asked_back.load(Ordering::Acquire) || self.is_overdue();
        let end = self.state.ended_or(|| is_asked_back().then_some(LossReason::Released));
        runtime::select2(runtime::select2(stop, waiter), end).await;
    }

    /// Ends the lease without a release, because its work may still run. [`check`](Self::check) fails from now on, with
    /// [`LossReason::Revoked`], and the next holder gets the name when the lease has expired. No call and no drop releases it
    /// afterwards, and a stop of its agent or client doesn't wait for it.
    ///
    /// A [watchdog](crate::leases::LeaseRequest::watchdog) stays armed until the lease is dropped or released. So keep it while the work runs.
    ///
    /// Needs no runtime and no network. Does nothing after a release or a transfer.
    pub fn leave_to_expire(&self) {
        if self.needs_release.swap(false, Ordering::AcqRel) {
            let (by, reason) =
                (self.context.requester.agent_name().clone(), LossReason::LEFT_TO_EXPIRE.to_owned());
            self.context.renewer.leave_to_expire(
                &self.grant.id,
                &self.state,
                LossReason::Revoked { by, reason },
            );
        }
    }
}

#[cfg(feature = "chaos")]
impl super::ClusterHandle {
    /// Whether the agent or client has begun to stop or to leave.
    pub(crate) fn is_recalling(&self) -> bool {
        self.context.renewer.is_recalling()
    }
}

impl super::LeaseRequest {
    /// Shows the lease as one with a watchdog, and arms none. It is for `leasehold run`, which has its own.
    #[doc(hidden)]
    pub fn external_watchdog(mut self) -> Self {
        self.has_external_watchdog = true;
        self
    }
}
