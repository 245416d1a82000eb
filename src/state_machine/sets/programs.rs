//! [`Programs`]: which leases and waiters may depend on each other.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use crate::{
    state_machine::{LeaseRecord, Owner, Waiter},
    types::{AgentName, LeaseId, NodeId},
};

/// The leases and waiters that may depend on each other: those of one agent or client, unless they name a program.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Program {
    Process(NodeId),
    Named(AgentName),
}

impl Program {
    pub(super) fn new(owner: &Owner, name: Option<&AgentName>) -> Self {
        name.cloned().map_or(Self::Process(owner.node), Self::Named)
    }
}

impl Waiter {
    pub(crate) fn program(&self) -> Program {
        Program::new(&self.owner, self.options.program.as_ref())
    }
}

impl LeaseRecord {
    pub(crate) fn program(&self) -> Program {
        Program::new(&self.owner, self.options.program.as_ref())
    }
}

/// The leases and waiters of each program. Only `old_rule/` reads them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Programs {
    lease_counts: BTreeMap<Program, usize>,
    waiters: BTreeSet<(Program, LeaseId)>,
}

impl Programs {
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
