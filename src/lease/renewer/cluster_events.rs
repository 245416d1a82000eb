//! What the renewer does when the cluster has revoked or ended a lease.

use super::Renewer;
use crate::{
    expiry::holder::LossReason,
    state_machine::{self, EndReason, Event, LeaseTable, Revocation},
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
                    // The entry stays, for the program's release.
                    state.end(lease_id, revocation.into());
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
