//! What the renewer does when the cluster has revoked or ended a lease.

use super::{Renewer, RenewerState};
use crate::{
    expiry::holder::LossReason,
    lease::release_rule::{Standing, Trigger},
    state_machine::{self, EndReason, Event, LeaseTable, Revocation},
    types::LeaseId,
};

impl Renewer {
    /// Ends the leases and waiters whose end this agent's replica has applied. Must be fast, because the replica is
    /// locked.
    pub(crate) fn handle_events(&self, events: &[Event]) {
        let mut state = self.lock();
        if state.entries.is_empty() {
            return;
        }
        for event in events {
            match event {
                Event::Ended { lease_id, reason, .. } => {
                    state.end(lease_id, loss_reason(reason));
                    state.remove(lease_id);
                }
                Event::LeftQueue { lease_id, .. } => state.end(lease_id, LossReason::RenewalRejected),
                Event::Revoked { lease_id, revocation, .. } => {
                    state.handle_revocation(lease_id, revocation);
                    self.wake.notify_one();
                }
                Event::Bootstrapped { .. }
                | Event::Queued { .. }
                | Event::Granted { .. }
                | Event::LockDelayStarted { .. }
                | Event::LockDelayEnded { .. } => {}
            }
        }
    }

    /// Ends the leases that have ended according to a snapshot. A lease that the snapshot doesn't contain may be
    /// newer, and stays.
    pub(crate) fn handle_snapshot(&self, table: &LeaseTable) {
        let mut state = self.lock();
        for id in &state.ids() {
            if let state_machine::LeaseIdState::Ended(_) = table.state(id) {
                state.end(id, LossReason::RenewalRejected);
            }
        }
    }
}

impl RenewerState {
    /// Notifies the holder of a revoked lease, and then releases the lease.
    pub(super) fn handle_revocation(&mut self, id: &LeaseId, revocation: &Revocation) {
        self.end(id, revocation.into());
        let Some(entry) = self.entries.get(id) else { return };
        if !entry.may_release(Trigger::Revocation, Standing::Revoked) {
            return;
        }
        let ttl = entry.ttl();
        self.remove(id);
        self.to_release.push((*id, ttl));
    }
}

impl From<&Revocation> for LossReason {
    fn from(revocation: &Revocation) -> Self {
        let (by, reason) = (revocation.by.clone(), revocation.reason.clone());
        match revocation.successor.clone() {
            Some(to) => Self::Transferred { to, by, reason },
            None => Self::Revoked { by, reason },
        }
    }
}

fn loss_reason(reason: &EndReason) -> LossReason {
    match reason {
        EndReason::Revoked(revocation) => revocation.into(),
        EndReason::Released | EndReason::Cancelled | EndReason::Expired | EndReason::Transferred => {
            LossReason::RenewalRejected
        }
    }
}
