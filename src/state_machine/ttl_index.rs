//! [`TtlIndex`]: the ids of all holders, waiters and lock delays, by ttl. A new leader needs the shortest first.

use crate::types::{LeaseId, generational_map::GenerationalMap};

/// Packed, because the largest leases already take nearly all the memory that they count in the budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(Rust, packed(4))]
struct Key {
    ttl_ms: u32,
    id: LeaseId,
}

impl Key {
    fn new(ttl_ms: u64, id: LeaseId) -> Self {
        // Only a forged snapshot has a longer ttl, and it is refused after it was read.
        Self { ttl_ms: u32::try_from(ttl_ms).unwrap_or(u32::MAX), id }
    }
}

/// It follows from the rest of the table, so it is not in snapshots.
#[derive(Debug, Clone, Default)]
pub(super) struct TtlIndex(GenerationalMap<Key, ()>);

impl TtlIndex {
    /// Has no effect for a waiter that becomes a holder.
    pub(super) fn insert(&mut self, ttl_ms: u64, id: LeaseId) {
        self.0.insert(Key::new(ttl_ms, id), ());
    }

    /// The same for an id from a snapshot, which will probably stay.
    pub(super) fn restore(&mut self, ttl_ms: u64, id: LeaseId) {
        self.0.promote().insert(Key::new(ttl_ms, id), ());
    }

    pub(super) fn remove(&mut self, ttl_ms: u64, id: LeaseId) {
        self.0.remove(&Key::new(ttl_ms, id));
    }

    pub(super) fn iter_from(
        &self,
        (ttl_ms, id): (u64, LeaseId),
    ) -> impl Iterator<Item = (u64, LeaseId)> + '_ {
        self.0.iter_from(Key::new(ttl_ms, id)).map(|(key, ())| (u64::from(key.ttl_ms), key.id))
    }
}
