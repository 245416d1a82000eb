//! Lease ids that have ended. They are remembered in bounded memory, and none is ever granted again (rule
//! L7).
//!
//! # The problem
//!
//! An agent sends an acquire, gets no answer in time, sends it again, gets the lease, and releases it. Then
//! the first copy, which was delayed somewhere, reaches the log. Granting it would block the name, because no
//! caller would use the lease. So the table remembers the ids of ended leases. It can't remember all of them:
//! a busy cluster ends thousands each second.
//!
//! # The solution
//!
//! The table forgets ids in the order in which they ended. The *horizon* is the largest log index at which a
//! forgotten id ended. Each acquire carries `seen`, a log index that some member had already applied when the
//! lease id was drawn. An acquire with an unknown lease id is accepted only if `seen >= horizon`.
//!
//! # The proof
//!
//! *Claim:* an acquire is never granted or queued under a lease id that has ended before.
//!
//! Let the id have ended at index `e`. Some entry up to `e` contained the id, because an id can't end before
//! it is used.
//!
//! 1. The id was drawn after index `seen` was applied somewhere, that is, after `seen` was committed. Entries
//!    that contain the id were proposed after that, so their indexes are larger than `seen`. Hence `e >
//!    seen`.
//! 2. While the table remembers the id, it answers the acquire from memory.
//! 3. Once the table has forgotten the id, `horizon >= e` from then on, because the horizon never decreases.
//!    With 1, `horizon >= e > seen`, and the acquire is refused as too old. ∎
//!
//! All copies of an acquire carry the same `seen`. A requester that changed it in a retry would break step 1.
//!
//! An acquire whose `seen` is not below its own index is refused, and its lease id is used up. This finds
//! agents that mix up two clusters. It doesn't protect against malicious members.
//!
//! # The cost
//!
//! The table refuses an acquire that it has never seen if more than [`ENDED_IDS_MAX`] lease ids ended while
//! the request was on its way. The requester then tries again with a new lease id.
//!
//! # Rejected alternatives
//!
//! - *Forgetting by age* needs a clock, and for every age there is a longer delay.
//! - *Numbering the requests of each agent*, as client sessions do: then the sessions have to be remembered
//!   and forgotten.
//! - *Lease ids that contain a time* would trust the wall clock of the requester.

use super::outcome::FinalState;
use crate::{
    runtime::injected_bug::injected,
    types::{
        LeaseId,
        fifo_map::{self, FifoEntries, FifoMap},
        limits::ENDED_IDS_MAX,
    },
};

/// The index at which a lease id ended, the id, and how it ended.
pub(super) type Tombstone = (u64, LeaseId, FinalState);

/// The index at which a lease id ended, and how. The index is stored as bytes, so that it needs no padding.
type End = ([u8; 8], FinalState);

const _: () = assert!(ENDED_IDS_MAX <= fifo_map::LEN_MAX);

/// The ended lease ids as they were at one moment. It shares its memory with the table.
#[derive(Debug)]
pub(super) struct TombstoneList(FifoEntries<End>);

impl TombstoneList {
    /// The oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = Tombstone> + '_ {
        tombstones_of(&self.0)
    }
}

fn tombstones_of(entries: &FifoEntries<End>) -> impl Iterator<Item = Tombstone> + '_ {
    entries.iter().map(|(id, (index, state))| (u64::from_le_bytes(*index), id, *state))
}

/// The ended lease ids that the table remembers.
#[derive(Debug, Clone)]
pub(super) struct Tombstones {
    ended: FifoMap<End>,
    horizon: u64,
    max: usize,
}

impl Default for Tombstones {
    fn default() -> Self {
        Self::new(ENDED_IDS_MAX)
    }
}

impl Tombstones {
    /// Remembers at most `max` ids.
    pub(super) fn new(max: usize) -> Self {
        Self::with_horizon(max, 0)
    }

    /// Treats all ids that ended up to this index as forgotten.
    pub(super) fn with_horizon(max: usize, horizon: u64) -> Self {
        Self { ended: FifoMap::new(), horizon, max }
    }

    /// The largest index at which a forgotten id ended; 0 if none is forgotten.
    pub(super) fn horizon(&self) -> u64 {
        self.horizon
    }

    pub(super) fn len(&self) -> usize {
        self.ended.len()
    }

    /// How the lease id ended, if the table remembers it.
    pub(super) fn get(&self, id: &LeaseId) -> Option<FinalState> {
        injected!(EndedIdsForgotten => return None);
        self.ended.get(*id).map(|(_, state)| state)
    }

    /// Remembers that an id ended at this index. An id that is remembered already keeps its first state and
    /// its age.
    pub(super) fn insert(&mut self, index: u64, id: LeaseId, state: FinalState) {
        if let Some((index, _)) = self.ended.push(id, (index.to_le_bytes(), state), self.max) {
            self.horizon = self.horizon.max(u64::from_le_bytes(index));
        }
    }

    /// All remembered ids, the oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = Tombstone> + '_ {
        tombstones_of(self.ended.entries())
    }

    pub(super) fn list(&self) -> TombstoneList {
        TombstoneList(self.ended.entries().clone())
    }

    /// Checks invariant 5.
    pub(super) fn check(&self, applied: u64) -> Result<(), String> {
        if self.len() > self.max {
            return Err(format!("{} ids, the limit is {}", self.len(), self.max));
        }
        let mut last = self.horizon;
        for (index, id, state) in self.iter() {
            if self.ended.get(id) != Some((index.to_le_bytes(), state)) {
                return Err(format!("{id} is not found by its id"));
            }
            if index < last {
                return Err(format!("{id} ended at {index}, but comes after an id that ended at {last}"));
            }
            last = index;
        }
        if last > applied {
            return Err(format!("an id ended at {last}, but the last applied index is {applied}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(bits: u128) -> LeaseId {
        LeaseId::from_bits(bits)
    }

    #[test]
    fn forgetting_the_oldest_id_moves_the_horizon() {
        let mut tombstones = Tombstones::new(2);
        tombstones.insert(5, id(1), FinalState::Released);
        tombstones.insert(6, id(2), FinalState::Expired);
        assert_eq!((tombstones.horizon(), tombstones.len()), (0, 2));
        // A second end changes neither the state nor the age.
        tombstones.insert(7, id(1), FinalState::Cancelled);
        assert_eq!(tombstones.get(&id(1)), Some(FinalState::Released));
        tombstones.insert(8, id(3), FinalState::Released);
        assert_eq!((tombstones.horizon(), tombstones.len(), tombstones.get(&id(1))), (5, 2, None));
        tombstones.insert(9, id(4), FinalState::Released);
        assert_eq!(tombstones.horizon(), 6);
        assert_eq!(tombstones.check(9), Ok(()));
        assert!(tombstones.check(8).is_err());
    }

    #[test]
    fn horizon_moves_at_once_when_nothing_can_be_remembered() {
        let mut tombstones = Tombstones::new(0);
        tombstones.insert(5, id(1), FinalState::Released);
        assert_eq!((tombstones.horizon(), tombstones.len(), tombstones.get(&id(1))), (5, 0, None));
    }
}
