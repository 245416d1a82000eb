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

/// The leases and waiters of each program.
#[derive(Debug, Clone, Default)]
pub(crate) struct Programs {
    lease_counts: BTreeMap<Program, usize>,
    waiters: BTreeSet<(Program, LeaseId)>,
    /// Some of the waiters that nobody can pass (`barriers.rs`).
    barriers: BTreeSet<LeaseId>,
}

impl Programs {
    pub(crate) fn add_lease(&mut self, lease: &LeaseRecord) {
        let program = lease.program();
        if !self.barriers.is_empty() && self.has_waiters(&program) {
            self.barriers.clear();
        }
        *self.lease_counts.entry(program).or_default() += 1;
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
        let program = waiter.program();
        if !self.barriers.is_empty() && self.has_leases(&program) && !self.has_waiters(&program) {
            self.barriers.clear();
        }
        self.waiters.insert((program, waiter.lease_id));
    }

    pub(crate) fn remove_waiter(&mut self, waiter: &Waiter) {
        self.waiters.remove(&(waiter.program(), waiter.lease_id));
        self.barriers.remove(&waiter.lease_id);
    }

    pub(super) fn has_same_entries(&self, other: &Self) -> bool {
        self.lease_counts == other.lease_counts && self.waiters == other.waiters
    }

    pub(super) fn add_barriers(&mut self, waiters: BTreeSet<LeaseId>) {
        self.barriers.extend(waiters);
    }

    pub(super) fn is_barrier(&self, waiter: LeaseId) -> bool {
        self.barriers.contains(&waiter)
    }

    pub(super) fn knows_no_barriers(&self) -> bool {
        self.barriers.is_empty()
    }

    pub(super) fn has_waiters(&self, program: &Program) -> bool {
        self.waiters_of(program).next().is_some()
    }

    pub(super) fn has_leases(&self, program: &Program) -> bool {
        self.lease_counts.contains_key(program)
    }

    pub(super) fn waiters_of(&self, program: &Program) -> impl Iterator<Item = LeaseId> + use<'_> {
        let key = |bits| (program.clone(), LeaseId::from_bits(bits));
        self.waiters.range(key(0)..=key(u128::MAX)).map(|(_, id)| *id)
    }
}
