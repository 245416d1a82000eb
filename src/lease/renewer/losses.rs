//! Warns once of each renewed lease that ends although its holder has not asked for that.
//!
//! The warning doesn't depend on a check by the program. And this file only observes: it ends no lease.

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
    log: Arc<SummedLog<(Name, LossReason)>>,
    /// The deadlines of the leases with a failed renewal, without time for another one, or with a watchdog. No message tells of their end.
    deadlines: BTreeSet<(Moment, LeaseId)>,
    /// Lost leases with a watchdog. Their warnings wait until the renewer is unlocked, because a log may block.
    unwarned: Vec<Arc<LeaseState>>,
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
    /// Call this when a lease may have ended, or gets no further renewal.
    pub(super) fn observe(&mut self, id: &LeaseId, entry: &mut RenewalEntry) {
        if entry.has_watchdog() {
            return self.observe_watchdog(id, entry);
        }
        let Subject::Lease { state, unreported: unreported @ Some(_), .. } = &mut entry.subject else {
            return;
        };
        let Some(state) = state.upgrade() else { return };

        if let Some(reason) = state.peek_end() {
            // An agent that stops by itself logs an error of its own.
            let is_stop = matches!(reason, LossReason::AgentStopped | LossReason::ClientClosed);
            if let Some(name) = unreported.take()
                && !is_stop
                && !reason.is_voluntary()
            {
                self.log.add((name, reason));
            }
        } else if entry.next == NextRenewal::None {
            self.watch_deadline(id, entry);
        }
    }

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

    /// Call this when an entry is removed. Otherwise many short leases with a long ttl would fill the memory.
    pub(super) fn forget(&mut self, id: &LeaseId, entry: &RenewalEntry) {
        if let Subject::Lease { state, has_watchdog: true, .. } = &entry.subject
            && let Some(state) = state.upgrade()
        {
            self.deadlines.remove(&(state.last_deadline(), *id));
        }
    }

    /// Call this when a renewal has failed. At the deadline, the next one may still wait for its answer.
    pub(super) fn watch_deadline(&mut self, id: &LeaseId, entry: &RenewalEntry) {
        if let Subject::Lease { state, unreported: Some(_), .. } = &entry.subject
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
    /// Runs until it is dropped.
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
