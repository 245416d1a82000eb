//! Leases on several names and subtrees, and waiters for any one of several names.
//!
//! They are kept beside the plain names, so a table without them does no work for them. A waiter for any one name becomes a
//! plain lease when it is granted.
//!
//! | question | file |
//! | --- | --- |
//! | Which sets overlap a name or a subtree? | `index.rs` |
//! | Which leases and waiters are in the way of a request? | `conflicts.rs` |
//! | What does a request learn that doesn't wait? | `obstacles.rs` |
//! | Who is granted in the entry that ends something? | `turns.rs` |
//! | Who else is granted, who passes a waiter, and why is there no deadlock? | `sweep/`, which runs outside `apply` |
//! | How are those grants applied? | `grants.rs` |
//! | Who is granted by an entry of formats 4 to 6? | `old_rule/` |
//! | How much work is a command? | `cost.rs` |
//! | How does a set enter and leave the table? | `changes.rs` |
//! | What must always hold? | `invariants.rs` |
//!
//! A set is one lease, and holds nothing while it waits.
//!
//! **`apply` never searches.** Its work is bounded by the names of the command and of what it ends, and by a fixed budget. Only the check
//! of a subtree can look at all names in use below it.
//!
//! # Rejected alternatives
//!
//! - *Acquiring the names one by one, in sorted order.* That takes a commit for each name, shows a part of the set alone, and
//!   deadlocks with programs that use another order.
//! - *Patterns.* No ordered map finds their overlap.

mod changes;
mod conflicts;
mod cost;
mod grants;
mod index;
mod invariants;
mod obstacles;
mod old_rule;
mod programs;
mod sweep;
mod turns;

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

#[cfg(test)]
pub(super) use self::sweep::Graph;
pub(crate) use self::{conflicts::Demand, obstacles::Chains, sweep::Sweep};
pub(super) use self::{
    index::{Lane, SetIndex},
    old_rule::ProgramIndex,
    turns::Freed,
};
use super::{LeaseRecord, Waiter};
use crate::types::NameSet;

/// The format version from which on a cluster has sets.
pub(crate) const SETS_VERSION: u8 = 4;

/// The format version from which on the leader searches for the waiters that may pass others, instead of `apply`.
pub(crate) const SWEEP_VERSION: u8 = 7;

/// All leases and waiters with a [`NameSet`]. A [`TableSnapshot`](super::TableSnapshot) shares the values.
#[derive(Debug, Clone, Default)]
pub(super) struct Sets {
    /// By token.
    pub(super) leases: BTreeMap<u64, Arc<SetLease>>,
    /// By the index of the log entry that queued them.
    pub(super) waiters: BTreeMap<u64, Arc<SetWaiter>>,
    /// The keys of `leases`, by name.
    pub(super) held: SetIndex,
    /// The keys of `waiters`, by name.
    pub(super) wanted: SetIndex,
    /// See [`LeaseTable::sweep_due_at`](super::LeaseTable::sweep_due_at). No result depends on it, so it is not in snapshots.
    sweep_due_at: u64,
}

/// A lease on a set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SetLease {
    pub(super) set: NameSet,
    /// The index of the log entry that asked for it.
    pub(super) asked_at_index: u64,
    pub(super) lease: LeaseRecord,
}

/// A waiter for a set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SetWaiter {
    pub(super) set: NameSet,
    pub(super) waiter: Waiter,
}

impl Sets {
    pub(super) fn is_empty(&self) -> bool {
        self.leases.is_empty() && self.waiters.is_empty()
    }
}
