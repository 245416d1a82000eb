//! [`ProgramIndex`]: the leases and waiters of each program, for the searches of the old rule.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use crate::{
    state_machine::{
        LeaseRecord, LeaseTable, Waiter,
        sets::{SWEEP_VERSION, programs::Program},
    },
    types::LeaseId,
};

impl LeaseTable {
    /// Changes the index, as long as the cluster's format needs it.
    pub(in crate::state_machine) fn index_program(&mut self, change: impl FnOnce(&mut ProgramIndex)) {
        if self.version() < SWEEP_VERSION {
            change(&mut self.programs);
        }
    }
}

/// It is empty from [`SWEEP_VERSION`] on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ProgramIndex {
    lease_counts: BTreeMap<Program, usize>,
    waiters: BTreeSet<(Program, LeaseId)>,
}

impl ProgramIndex {
    pub(crate) fn add_lease(&mut self, lease: &LeaseRecord) {
        *self.lease_counts.entry(lease.program()).or_default() += 1;
    }

    pub(crate) fn remove_lease(&mut self, lease: &LeaseRecord) {
        if let Entry::Occupied(mut count) = self.lease_counts.entry(lease.program()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    pub(crate) fn add_waiter(&mut self, waiter: &Waiter) {
        self.waiters.insert((waiter.program(), waiter.lease_id));
    }

    pub(crate) fn remove_waiter(&mut self, waiter: &Waiter) {
        self.waiters.remove(&(waiter.program(), waiter.lease_id));
    }

    pub(super) fn has_leases(&self, program: &Program) -> bool {
        self.lease_counts.contains_key(program)
    }

    pub(super) fn waiters_of(&self, program: &Program) -> impl Iterator<Item = LeaseId> + use<'_> {
        let key = |bits| (program.clone(), LeaseId::from_bits(bits));
        self.waiters.range(key(0)..=key(u128::MAX)).map(|(_, id)| *id)
    }
}
