//! Leases on several names and subtrees, and waiters for any one of several names.
//!
//! They are kept beside the plain names, so a table without them does no work for them. A waiter for any one name becomes a
//! plain lease when it is granted.
//!
//! | question | file |
//! | --- | --- |
//! | Which sets overlap a name or a subtree? | `index.rs` |
//! | Which leases and waiters are in the way of a request? | `conflicts.rs` |
//! | When does a request pass a waiter, and why is there no deadlock? | `passing.rs` |
//! | Does a waiter wait for a request? | `search.rs` |
//! | Who is granted after something has ended? | `turns.rs` |
//! | Which waiters need no turn? | `barriers.rs`, `held_back.rs` |
//! | How does a set enter and leave the table? | `changes.rs` |
//! | What must always hold? | `invariants.rs` |
//!
//! A set is one lease, and holds nothing while it waits.
//!
//! # Rejected alternatives
//!
//! - *Acquiring the names one by one, in sorted order.* That takes a commit for each name, shows a part of the set alone, and
//!   deadlocks with programs that use another order.
//! - *Patterns.* No ordered map finds their overlap.

mod barriers;
mod changes;
mod conflicts;
mod held_back;
mod index;
mod invariants;
mod passing;
mod programs;
mod search;
mod turns;

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

pub(super) use self::{
    conflicts::Demand,
    index::{Lane, SetIndex, with_prefix},
    programs::Programs,
    turns::Freed,
};
use super::{LeaseRecord, Waiter};
use crate::types::NameSet;

/// The format version from which on a cluster has sets.
pub(crate) const SETS_VERSION: u8 = 4;

/// From this format version on, only a waiter that something was in the way of gets a turn at its end: a shared set gives none to
/// shared sets, and a waiter for any one name gets one only if it can have the freed name. A set also takes shortcuts in its
/// searches, so it passes some waiters at which it gave up before.
const LESS_WORK_VERSION: u8 = 6;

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
    held_back: held_back::HeldBack,
    /// How often a waiting set has had a turn.
    #[cfg(test)]
    pub(super) turns: usize,
    /// How many searches the turns have taken.
    #[cfg(test)]
    pub(super) searches: usize,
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
