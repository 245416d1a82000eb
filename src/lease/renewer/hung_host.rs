//! The renewer pauses while the program hangs, so that a deadlock doesn't keep its leases for ever.
//!
//! The *host* is the program's async runtime. The renewer runs on a thread of the library, so that a busy program loses
//! no lease (`src/runtime/host.rs`). But that thread would also renew the leases of a program that never works again.
//! So the renewals pause when a multi-thread host has run no task for `hung_after`, a minute by default. Only the
//! renewals pause: `losses.rs` goes on, and warns of each lease that is lost. A program can choose to run the library
//! on the host instead. A hang then stops the whole renewer, with its warnings.
//!
//! The renewer releases nothing in a hang: a thread that blocks may be in the middle of a write, and relies on having
//! the name until the deadline (rule L1). Each lease ends at its deadline, and goes on if the program runs again before
//! that (rule L4).

use std::{sync::Arc, time::Duration};

use super::{RenewalPolicy, Renewer, Subject};
use crate::{lease::LeaseState, runtime};

/// How often to look whether the host runs again.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

impl Renewer {
    /// Returns at once, unless the program hangs. Then it waits until the program runs again.
    pub(super) async fn pause_while_host_hangs(&self) {
        if !self.host.is_hung() {
            return;
        }
        tracing::error!(
            "this program's async runtime has run no task for too long, so its leases are not renewed until it does; \
             find the deadlock or the blocking calls in all of its threads"
        );
        while self.host.is_hung() {
            // Each time, because a thread outside of the runtime can still acquire leases.
            self.renewed_leases().iter().for_each(|lease| lease.set_hung(true));
            runtime::sleep(LOOK_INTERVAL).await;
        }
        self.renewed_leases().iter().for_each(|lease| lease.set_hung(false));
        tracing::warn!("this program's async runtime runs again, and the leases that are left are renewed");
    }

    /// Waits until the program doesn't hang. A task of the library calls this before it acquires a lease by itself. Cancel-safe.
    pub(crate) async fn wait_for_host(&self) {
        while self.host.is_hung() {
            runtime::sleep(LOOK_INTERVAL).await;
        }
    }

    fn renewed_leases(&self) -> Vec<Arc<LeaseState>> {
        let state = self.lock();
        let leases = state.entries.iter().filter_map(|(_, entry)| match &entry.subject {
            Subject::Lease { state, policy: RenewalPolicy { auto_renew: true, .. }, .. } => state.upgrade(),
            Subject::Lease { .. } | Subject::Waiter(_) => None,
        });
        leases.collect()
    }
}
