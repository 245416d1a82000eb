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
//! A busy cluster ends that many ids in less time than the round trip of a slow client. So from format version 5 on there are two
//! lists, each with its own horizon: one bit of an id [says](LeaseId::is_retry) to which list it belongs. A requester sets the bit only
//! after "too old", so the second list changes slowly. Older releases and programs that speak HTTP draw all bits at random, so half of
//! their ids are in each list. The proof holds for each list.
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
pub(super) struct TombstoneList(Vec<FifoEntries<End>>);

impl TombstoneList {
    /// List by list, the oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = Tombstone> + '_ {
        self.0.iter().flat_map(tombstones_of)
    }
}

fn tombstones_of(entries: &FifoEntries<End>) -> impl Iterator<Item = Tombstone> + '_ {
    entries.iter().map(|(id, (index, state))| (u64::from_le_bytes(*index), id, *state))
}

/// The ended lease ids that the table remembers.
#[derive(Debug, Clone)]
pub(super) struct Tombstones {
    first: EndedIds,
    /// `None` until it is [split off](Self::split_off_retries).
    of_retries: Option<EndedIds>,
    /// The limit of each list.
    max: usize,
}

/// One of the two lists.
#[derive(Debug, Clone)]
struct EndedIds {
    ended: FifoMap<End>,
    /// The largest index at which a forgotten id ended; 0 if none is forgotten.
    horizon: u64,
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
        Self { first: EndedIds::new(horizon), of_retries: None, max }
    }

    /// Gives the ids of retries their own list with this horizon, unless they have one.
    pub(super) fn split_off_retries(&mut self, horizon: u64) {
        if self.of_retries.is_none() {
            let emptied = EndedIds::new(self.first.horizon);
            let all = std::mem::replace(&mut self.first, emptied);
            self.of_retries = Some(EndedIds::new(horizon));
            tombstones_of(all.ended.entries()).for_each(|(index, id, state)| self.insert(index, id, state));
        }
    }

    fn lists(&self) -> impl Iterator<Item = &EndedIds> {
        std::iter::once(&self.first).chain(&self.of_retries)
    }

    fn list_of(&self, id: &LeaseId) -> &EndedIds {
        self.of_retries.as_ref().filter(|_| id.is_retry()).unwrap_or(&self.first)
    }

    /// The horizon of the first list.
    pub(super) fn horizon(&self) -> u64 {
        self.first.horizon
    }

    /// The horizon of the second list, or 0.
    pub(super) fn horizon_of_retries(&self) -> u64 {
        self.of_retries.as_ref().map_or(0, |list| list.horizon)
    }

    /// If this id has ended and is forgotten, it has ended at this index or before.
    pub(super) fn horizon_for(&self, id: &LeaseId) -> u64 {
        self.list_of(id).horizon
    }

    pub(super) fn len(&self) -> usize {
        self.lists().map(|list| list.ended.len()).sum()
    }

    /// How the lease id ended, if the table remembers it.
    pub(super) fn get(&self, id: &LeaseId) -> Option<FinalState> {
        injected!(EndedIdsForgotten => return None);
        self.list_of(id).ended.get(*id).map(|(_, state)| state)
    }

    /// Remembers that an id ended at this index. It must not be remembered already, as no id is that has held or waited until now
    /// (invariant 3).
    pub(super) fn insert(&mut self, index: u64, id: LeaseId, state: FinalState) {
        let list = self.of_retries.as_mut().filter(|_| id.is_retry()).unwrap_or(&mut self.first);
        if let Some((index, _)) = list.ended.push(id, (index.to_le_bytes(), state), self.max) {
            list.horizon = list.horizon.max(u64::from_le_bytes(index));
        }
    }

    /// All remembered ids: list by list, the oldest first.
    #[cfg(test)]
    pub(super) fn iter(&self) -> impl Iterator<Item = Tombstone> + '_ {
        self.lists().flat_map(|list| tombstones_of(list.ended.entries()))
    }

    pub(super) fn list(&self) -> TombstoneList {
        TombstoneList(self.lists().map(|list| list.ended.entries().clone()).collect())
    }

    /// Checks invariant 5.
    pub(super) fn check(&self, applied: u64) -> Result<(), String> {
        self.lists().try_for_each(|list| list.check(self.max, applied))
    }
}

impl EndedIds {
    fn new(horizon: u64) -> Self {
        Self { ended: FifoMap::new(), horizon }
    }

    fn check(&self, max: usize, applied: u64) -> Result<(), String> {
        if self.ended.len() > max {
            return Err(format!("{} ids, the limit is {max}", self.ended.len()));
        }
        let mut last = self.horizon;
        for (index, id, state) in tombstones_of(self.ended.entries()) {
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
        assert_eq!(tombstones.get(&id(1)), Some(FinalState::Released));
        tombstones.insert(8, id(3), FinalState::Released);
        assert_eq!((tombstones.horizon(), tombstones.len(), tombstones.get(&id(1))), (5, 2, None));
        tombstones.insert(9, id(4), FinalState::Released);
        assert_eq!(tombstones.horizon(), 6);
        assert_eq!(tombstones.check(9), Ok(()));
        assert!(tombstones.check(8).is_err());
    }

    #[test]
    fn other_ids_do_not_displace_those_of_retries() {
        let retry = |bits| LeaseId::of_attempt(bits, true);
        let mut tombstones = Tombstones::new(2);
        for (index, id) in [(4, retry(1)), (5, retry(2)), (6, id(1))] {
            tombstones.insert(index, id, FinalState::Released);
        }
        tombstones.split_off_retries(tombstones.horizon());
        (7..20).for_each(|index| tombstones.insert(index, id(index.into()), FinalState::Released));
        assert_eq!([id(1), retry(1)].map(|id| tombstones.horizon_for(&id)), [17, 4]);
        assert_eq!([retry(1), retry(2)].map(|id| tombstones.get(&id)), [None, Some(FinalState::Released)]);
        (20..22).for_each(|index| tombstones.insert(index, retry(index.into()), FinalState::Released));
        assert_eq!([id(1), retry(1)].map(|id| tombstones.horizon_for(&id)), [17, 5]);
        assert_eq!((tombstones.len(), tombstones.check(21)), (4, Ok(())));
    }

    #[test]
    fn slow_retry_is_granted_beside_a_fast_client_also_after_a_snapshot() {
        use crate::state_machine::{
            Acquire, AcquireParams, BATCHES_VERSION, Command, Entry, LeaseTable, Outcome, TableLimits,
        };
        let limits = TableLimits { ended_ids: 2, ..TableLimits::default() };
        let mut table = LeaseTable { tombstones: Tombstones::new(2), limits, ..LeaseTable::default() };
        let apply = |table: &mut LeaseTable, command| {
            table.apply(table.applied + 1, 1, &Entry { wall_unix_ms: 0, command }, &mut Vec::new())
        };
        let retry = |bits| LeaseId::of_attempt(bits, true);
        apply(
            &mut table,
            Command::Bootstrap { tokens_above: crate::Token::new(0), has_no_predecessor: false },
        );
        table.raise_version(BATCHES_VERSION);
        for lease_id in [1, 2, 3].map(retry).into_iter().chain((4..20).map(id)) {
            apply(&mut table, Command::Cancel { lease_id });
        }
        let bytes = table.snapshot().to_bytes();
        crate::testing::golden::check_unversioned("v5/table_with_ended_retries", &bytes);
        let mut table = LeaseTable::read_with_limits(&mut &*bytes, limits).unwrap();
        let mut acquire = |lease_id, seen| {
            apply(
                &mut table,
                Command::Acquire(Acquire {
                    lease_id,
                    ..Acquire::sample("x", 0, "a").with(|rest| AcquireParams { seen, ..rest })
                }),
            )
        };
        assert_eq!(acquire(id(30), 4), Outcome::TooOld { horizon: 18 });
        assert_eq!(acquire(retry(1), 1), Outcome::TooOld { horizon: 2 }, "a late copy of a forgotten retry");
        assert!(matches!(acquire(retry(2), 2), Outcome::AlreadyEnded { .. }));
        assert!(matches!(acquire(retry(31), 4), Outcome::Granted { .. }));
    }

    #[test]
    fn horizon_moves_at_once_when_nothing_can_be_remembered() {
        let mut tombstones = Tombstones::new(0);
        tombstones.insert(5, id(1), FinalState::Released);
        assert_eq!((tombstones.horizon(), tombstones.len(), tombstones.get(&id(1))), (5, 0, None));
    }
}
