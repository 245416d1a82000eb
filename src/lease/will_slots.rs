//! [`WillSlots`]: the entries of one agent or client in the [will](crate::will) of its process.
//!
//! A lease id can end in many ways, and a lease without the option must pay for none of this. So no end reports here. Instead, the slots
//! of the ids that the renewer no longer knows are freed each time that the number of slots has doubled. Until then a will names ids that
//! have ended, which is harmless.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use super::{LeaseContext, renewer::Renewer};
use crate::{
    runtime::{self, injected_bug::injected, lock},
    types::{LeaseId, Moment, text},
    will::{Entry, FOLDER_VARIABLE, Slot},
};

/// The least number of additions between two sweeps.
const SWEEP_MIN: usize = 64;

/// See the module's documentation.
#[derive(Default)]
pub(super) struct WillSlots(Mutex<State>);

#[derive(Default)]
struct State {
    slots: BTreeMap<LeaseId, UsedSlot>,
    /// Also counts those that got no slot, so that a full will is swept, too.
    additions_until_sweep: usize,
}

struct UsedSlot {
    _slot: Slot,
    /// For a lease that is left to expire, its deadline.
    keep_until: Moment,
}

impl WillSlots {
    /// Writes a lease id into the will. Call this before its acquire is sent. `None` after a failure, or if the disk takes longer than
    /// `within`. Cancel-safe.
    pub(super) async fn write(&self, entry: Entry, within: Duration, context: &LeaseContext) -> Option<Slot> {
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);

        self.sweep(&context.renewer, context.requester.clock().now());
        injected!(WillNamesNode => crate::will::simulated::note_node(entry.lease, context.requester.node_id()));
        let cause = match runtime::timeout(within, Slot::write(entry)).await {
            Ok(Ok(slot)) => return Some(slot),
            Ok(Err(cause)) => cause,
            Err(runtime::TimedOut) => text!["the disk has not written a will within {within:.1?}"]
                .help(format!("name a folder on a tmpfs in {FOLDER_VARIABLE}")),
        };

        if HAS_WARNED.swap(true, Ordering::Relaxed) {
            tracing::debug!(id = %entry.lease, %cause, "a lease won't end with this process");
        } else {
            tracing::warn!("if this process ends, its leases last for their ttl: {cause}");
        }
        None
    }

    /// Keeps the slot for as long as the renewer knows the id, which it must by now.
    pub(super) fn keep(&self, id: LeaseId, slot: Slot) {
        lock(&self.0).slots.insert(id, UsedSlot { _slot: slot, keep_until: Moment::ZERO });
    }

    /// Keeps the entry of a lease that is left to expire, if it has one.
    pub(super) fn keep_until(&self, id: &LeaseId, deadline: Moment) {
        if let Some(used) = lock(&self.0).slots.get_mut(id) {
            used.keep_until = deadline;
        }
    }

    fn sweep(&self, renewer: &Renewer, now: Moment) {
        let mut unused: Vec<LeaseId> = {
            let mut state = lock(&self.0);
            if state.additions_until_sweep > 0 {
                state.additions_until_sweep -= 1;
                return;
            }
            state.slots.keys().copied().collect()
        };

        // Without our lock, which the renewer takes under its own.
        unused.retain(|id| !renewer.holds_or_requests(id));
        let releasing = renewer.pending_releases.ids();
        unused.retain(|id| !releasing.contains(id));

        let mut state = lock(&self.0);
        for id in unused {
            if state.slots.get(&id).is_some_and(|used| used.keep_until <= now) {
                state.slots.remove(&id);
            }
        }
        state.additions_until_sweep = state.slots.len().max(SWEEP_MIN);
    }
}
