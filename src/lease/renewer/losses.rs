//! Logs one warning for each lease that is lost, if it is renewed automatically or has a watchdog.
//!
//! A program may never check its lease, and the most common loss comes with no message. For example, a holds a lease
//! with a watchdog, and its machine is cut off. No renewal is answered, the deadline passes, and a little later the
//! watchdog kills the process. Without a warning, nothing in the log would explain the kill.
//!
//! So losses are found in two ways:
//!
//! - **By an event.** When the renewer ends a lease, removes it, or has no further renewal for it, it calls
//!   [`Losses::observe`].
//! - **By the clock.** [`Losses::watch_deadline`] notes the deadline of a lease that is at risk, and
//!   [`Renewer::watch_deadlines`] observes the lease at that time. That loop runs beside the renewals, and goes on
//!   while they pause for a program that hangs (`hung_host.rs`).
//!
//! The warnings of ordinary leases are summed up, because one outage can end thousands. A lease with a watchdog gets a
//! warning of its own.
//!
//! **The warning depends neither on a message nor on a check by the program. And this file decides no loss:**
//! [`LeaseState`] does that by the clock, or a caller gives the reason.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc};

use tokio::sync::Notify;

use super::{NextRenewal, RenewalEntry, Renewer, RenewerState, SLEEP_MAX, Subject};
use crate::{
    expiry::holder::LossReason,
    lease::LeaseState,
    runtime::{self, SummedLog},
    types::{LeaseId, Moment, Name},
};

/// The losses of one agent or client.
pub(super) struct Losses {
    /// Sums up the losses of leases without a watchdog.
    log: Arc<SummedLog<(Name, LossReason)>>,
    /// When to observe a lease, because it may expire without any message. A lease is here if
    ///
    /// - a renewal has failed; or
    /// - no further renewal is scheduled before its deadline; or
    /// - it has a watchdog, from the moment at which it is added.
    ///
    /// A renewal leaves the old deadline here. That is harmless: the lease is then observed, and found valid.
    deadlines: BTreeSet<(Moment, LeaseId)>,
    /// Lost leases with a watchdog. Their warnings wait until the renewer is unlocked, because a log may block.
    unwarned: Vec<Arc<LeaseState>>,
    /// Wakes [`Renewer::watch_deadlines`] for a new deadline or a new warning.
    wake: Arc<Notify>,
}

impl Default for Losses {
    fn default() -> Self {
        Self {
            log: Arc::new(SummedLog::new(warn)),
            deadlines: BTreeSet::new(),
            unwarned: Vec::new(),
            wake: Arc::default(),
        }
    }
}

fn warn(count: usize, examples: &[(Name, LossReason)]) {
    let Some((name, reason)) = examples.first() else { return };
    if count == 1 {
        tracing::warn!("the lease on {name:?} is lost: {reason}");
    } else {
        let names: Vec<&Name> = examples.iter().map(|(name, _)| name).collect();
        tracing::warn!(?names, "{count} leases are lost, first that on {name:?}: {reason}");
    }
}

impl Losses {
    /// Queues the warning if the lease is lost. If the lease is valid and gets no further renewal, watches its
    /// deadline.
    ///
    /// Call this when a lease may have ended, or gets no further renewal. A second call gives no second warning,
    /// because the first one clears `is_unreported`.
    pub(super) fn observe(&mut self, id: &LeaseId, entry: &mut RenewalEntry) {
        if entry.has_watchdog() {
            return self.observe_watchdog(id, entry);
        }
        let Subject::Lease { state, name, is_unreported: is_unreported @ true, .. } = &mut entry.subject
        else {
            return;
        };
        let Some(state) = state.upgrade() else { return };

        if let Some(reason) = state.peek_end() {
            // An agent that stops by itself logs an error of its own.
            let is_stop = matches!(reason, LossReason::AgentStopped | LossReason::ClientClosed);
            *is_unreported = false;
            if !is_stop && !reason.is_voluntary() {
                self.log.add((name.clone(), reason));
            }
        } else if entry.next == NextRenewal::None {
            self.watch_deadline(id, entry);
        }
    }

    /// A valid lease with a watchdog is always watched, so each deadline that a renewal has moved leads to the next
    /// one. [`LeaseState::warn_of_watchdog`] decides whether an end needs a warning, and gives only one.
    fn observe_watchdog(&mut self, id: &LeaseId, entry: &RenewalEntry) {
        let Subject::Lease { state, .. } = &entry.subject else { return };
        let Some(state) = state.upgrade() else { return };

        match state.peek_end() {
            None => self.watch_deadline(id, entry),
            Some(LossReason::Released) => {}
            Some(_) => {
                self.unwarned.push(state);
                self.wake.notify_one();
            }
        }
    }

    /// Stops watching the deadline of a lease with a watchdog. Call this when an entry is removed: every such lease is
    /// watched, so many short leases with a long ttl would fill the memory.
    pub(super) fn forget(&mut self, id: &LeaseId, entry: &RenewalEntry) {
        if let Subject::Lease { state, has_watchdog: true, .. } = &entry.subject
            && let Some(state) = state.upgrade()
        {
            self.deadlines.remove(&(state.last_deadline(), *id));
        }
    }

    /// Has the lease observed at its present deadline, in the cases that `deadlines` lists. One failed renewal is
    /// reason enough: at the deadline, the next renewal may still wait for its answer, and cause no event.
    pub(super) fn watch_deadline(&mut self, id: &LeaseId, entry: &RenewalEntry) {
        if let Subject::Lease { state, is_unreported: true, .. } = &entry.subject
            && let Some(state) = state.upgrade()
            && self.deadlines.insert((state.last_deadline(), *id))
        {
            self.wake.notify_one();
        }
    }
}

impl RenewerState {
    /// Ends a lease or a waiter, and keeps its entry.
    pub(super) fn end(&mut self, id: &LeaseId, reason: LossReason) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.end(reason);
            self.losses.observe(id, entry);
        }
    }

    /// Observes the leases whose deadlines have passed. Returns the next deadline.
    fn observe_deadlines(&mut self, now: Moment) -> Option<Moment> {
        while let Some(&(deadline, id)) = self.losses.deadlines.first()
            && deadline <= now
        {
            if let Some(entry) = self.entries.get_mut(&id) {
                self.losses.observe(&id, entry);
            }
            self.losses.deadlines.remove(&(deadline, id));
        }
        self.losses.deadlines.first().map(|(deadline, _)| *deadline)
    }
}

impl Renewer {
    /// Watches the deadlines, and writes the warnings. Runs until it is dropped.
    pub(super) async fn log_losses(&self) {
        let log = self.lock().losses.log.clone();
        runtime::select2(self.watch_deadlines(), log.run()).await;
    }

    /// Writes the pending warning now, because the task may not run again.
    pub(super) fn flush_losses(&self) {
        let log = self.lock().losses.log.clone();
        log.flush();
        self.warn_of_watchdogs();
    }

    fn warn_of_watchdogs(&self) {
        let unwarned = std::mem::take(&mut self.lock().losses.unwarned);
        for lease in unwarned {
            lease.warn_of_watchdog();
        }
    }

    /// Sleeps until the first watched deadline, observes the leases that are due, and warns of those with a watchdog.
    async fn watch_deadlines(&self) -> Infallible {
        let wake = self.lock().losses.wake.clone();
        loop {
            let now = self.clock.now();
            let next = self.lock().observe_deadlines(now);
            self.warn_of_watchdogs();

            let Some(next) = next else {
                wake.notified().await;
                continue;
            };
            let _ = runtime::timeout(next.since(now).min(SLEEP_MAX), wake.notified()).await;
        }
    }
}
