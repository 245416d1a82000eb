//! [`RenewalSchedule`]: when to renew each lease and each waiter. Pure: the time is a parameter.
//!
//! Renewals that are due at about the same time form a group, and are sent in one message. The schedule sorts the
//! groups, not the single renewals. This takes 16 bytes for each renewal instead of 40, and far fewer allocations.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use crate::types::{LeaseId, Moment};

/// A renewal joins a group that is due earlier by up to this fraction of its ttl.
const JOIN_PER_TTL: u32 = 96;
/// A group is sent together with a due one if it is due within this fraction of its shortest ttl.
const EARLY_PER_TTL: u32 = 12;
/// The maximum size of a group. To remove a renewal, its group is searched.
const GROUP_MAX: usize = 256;
/// The maximum number of empty vectors that are kept for new groups.
const SPARE_MAX: usize = 128;
/// If a group is full, the next one is due a nanosecond later. So a renewal can be late by this much at most.
const OVERFLOW: Duration = Duration::from_micros(1);

#[derive(Debug)]
struct Group {
    /// Never empty. Short leases end in about the order in which they have come, so a search from the front is short.
    ids: VecDeque<LeaseId>,
    /// The shortest and the longest ttl of all renewals that have ever joined the group.
    shortest_ttl: Duration,
    longest_ttl: Duration,
}

/// The lease ids to renew with one message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DueRenewals {
    pub(super) ids: Vec<LeaseId>,
    /// No lease or waiter in the message has a shorter ttl.
    pub(super) shortest_ttl: Duration,
    /// Nor a longer one than this.
    pub(super) longest_ttl: Duration,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct RenewalSchedule {
    groups: BTreeMap<Moment, Group>,
    /// Empty vectors of past groups, for new groups. Otherwise one thread would free vectors while another allocates
    /// new ones, and the process would need twice the memory.
    spare: Vec<VecDeque<LeaseId>>,
}

impl RenewalSchedule {
    /// When the first renewal is due.
    pub(super) fn first(&self) -> Option<Moment> {
        self.groups.first_key_value().map(|(due, _)| *due)
    }

    /// Adds a renewal for about the time `at`, and returns the exact time. The id must not be in the schedule.
    pub(super) fn add(&mut self, id: LeaseId, at: Moment, ttl: Duration) -> Moment {
        let mut due = at;
        if let Some((latest, group)) =
            self.groups.range_mut(at - ttl / JOIN_PER_TTL..=at + OVERFLOW).next_back()
        {
            due =
                if group.ids.len() < GROUP_MAX { *latest } else { at.max(*latest + Duration::from_nanos(1)) };
        }
        let group = self.groups.entry(due).or_insert_with(|| Group {
            ids: self.spare.pop().unwrap_or_default(),
            shortest_ttl: ttl,
            longest_ttl: ttl,
        });
        group.ids.push_back(id);
        group.shortest_ttl = group.shortest_ttl.min(ttl);
        group.longest_ttl = group.longest_ttl.max(ttl);
        due
    }

    /// Removes a renewal. `due` is the time that [`add`](Self::add) returned.
    pub(super) fn remove(&mut self, id: &LeaseId, due: Moment) {
        let Some(group) = self.groups.get_mut(&due) else { return };
        if let Some(at) = group.ids.iter().position(|other| other == id) {
            group.ids.swap_remove_front(at);
        }
        if group.ids.is_empty() {
            let empty = std::mem::take(&mut group.ids);
            self.groups.remove(&due);
            self.keep_spare(empty);
        }
    }

    fn keep_spare(&mut self, empty: VecDeque<LeaseId>) {
        if self.spare.len() < SPARE_MAX {
            self.spare.push(empty);
        }
    }

    /// If a renewal is due, removes and returns up to `max` renewals that are due now or soon.
    pub(super) fn take_due(&mut self, now: Moment, max: usize) -> Option<DueRenewals> {
        if self.first().is_none_or(|at| at > now) {
            return None;
        }
        let mut due =
            DueRenewals { ids: Vec::new(), shortest_ttl: Duration::MAX, longest_ttl: Duration::ZERO };
        while let Some(mut first) = self.groups.first_entry() {
            let room = max.saturating_sub(due.ids.len());
            if room == 0 || *first.key() > now + first.get().shortest_ttl / EARLY_PER_TTL {
                break;
            }
            let group = first.get_mut();
            due.shortest_ttl = due.shortest_ttl.min(group.shortest_ttl);
            due.longest_ttl = due.longest_ttl.max(group.longest_ttl);
            let stay = group.ids.len().saturating_sub(room);
            due.ids.extend(group.ids.drain(stay..));
            if group.ids.is_empty() {
                let empty = first.remove().ids;
                self.keep_spare(empty);
            }
        }
        Some(due)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TTL: Duration = Duration::from_secs(9_600);

    fn id(n: u128) -> LeaseId {
        LeaseId::from_bits(n)
    }

    fn at(secs: u64) -> Moment {
        Moment::ZERO + Duration::from_secs(secs)
    }

    fn ids(schedule: &mut RenewalSchedule, now: Moment) -> Vec<u128> {
        schedule
            .take_due(now, usize::MAX)
            .map_or_else(Vec::new, |t| t.ids.into_iter().map(LeaseId::to_bits).collect())
    }

    #[test]
    fn renewals_that_are_due_at_about_the_same_time_form_one_group() {
        let mut schedule = RenewalSchedule::default();
        let first = schedule.add(id(1), at(1_000), TTL);
        // Up to 100 s after the first renewal of the group, but not before it.
        assert_eq!(schedule.add(id(2), at(1_100), TTL), first);
        assert_ne!(schedule.add(id(3), at(1_101), TTL), first);
        assert_ne!(schedule.add(id(4), at(999), TTL), first);
        // With a shorter ttl, the limit is shorter too.
        assert_ne!(schedule.add(id(5), at(1_050), TTL / 4), first);
        assert_eq!((schedule.groups.len(), schedule.first()), (4, Some(at(999))));
    }

    #[test]
    fn renewals_that_are_due_soon_are_sent_with_due_ones() {
        let mut schedule = RenewalSchedule::default();
        for (n, secs) in [(1, 1_000), (2, 1_500), (3, 1_800), (4, 1_901)] {
            schedule.add(id(n), at(secs), TTL);
        }
        assert_eq!(schedule.take_due(at(999), 9), None);
        assert_eq!(ids(&mut schedule, at(1_000)), [1, 2, 3]);
        assert_eq!(schedule.first(), Some(at(1_901)));
        schedule.add(id(5), at(2_000), TTL / 12);
        assert_eq!(ids(&mut schedule, at(1_901)), [4], "with a shorter ttl, the limit is shorter too");
    }

    #[test]
    fn message_has_a_maximum_size_and_the_shortest_ttl() {
        let mut schedule = RenewalSchedule::default();
        for n in 0..600 {
            schedule.add(id(n), at(1_000), if n == 300 { TTL / 2 } else { TTL });
        }
        assert_eq!(schedule.groups.len(), 3, "the maximum size of a group is {GROUP_MAX}");
        let taken: Vec<_> = std::iter::from_fn(|| schedule.take_due(at(1_000) + OVERFLOW, 300)).collect();
        assert_eq!(taken.iter().map(|t| t.ids.len()).collect::<Vec<_>>(), [300, 300]);
        assert_eq!(taken.iter().map(|t| t.shortest_ttl).min(), Some(TTL / 2));
        let mut all: Vec<_> = taken.into_iter().flat_map(|t| t.ids).collect();
        all.sort_unstable();
        assert_eq!(all, (0..600).map(id).collect::<Vec<_>>());
    }

    #[test]
    fn removed_renewal_is_not_sent() {
        let mut schedule = RenewalSchedule::default();
        let due = [1, 2, 3].map(|n| schedule.add(id(n), at(1_000), TTL));
        schedule.remove(&id(2), due[1]);
        schedule.remove(&id(2), due[1]);
        assert_eq!(ids(&mut schedule, at(1_000)), [1, 3]);
        schedule.remove(&id(3), due[2]);
        assert_eq!(schedule.first(), None);
        let due = schedule.add(id(4), at(1_000), TTL);
        schedule.remove(&id(4), due);
        assert_eq!(schedule.first(), None, "an empty group is removed");
    }

    proptest! {
        #[test]
        fn each_renewal_is_sent_once_and_in_time(
            steps in prop::collection::vec((0..40u128, 0..400u64, 1..40u64, 0..4u8), 1..200)
        ) {
            let mut schedule = RenewalSchedule::default();
            let mut added: BTreeMap<LeaseId, (Moment, Moment, Duration)> = BTreeMap::new();
            let mut now = at(10_000);
            for (n, secs, ttl, step) in steps {
                let ttl = Duration::from_secs(ttl * 96);
                match step {
                    0 => now = now + Duration::from_secs(secs),
                    1 => if let Some((due, ..)) = added.remove(&id(n)) {
                        schedule.remove(&id(n), due);
                    },
                    _ => if let std::collections::btree_map::Entry::Vacant(vacant) = added.entry(id(n)) {
                        let requested = now + Duration::from_secs(secs);
                        let due = schedule.add(id(n), requested, ttl);
                        prop_assert!(due <= requested + OVERFLOW && due >= requested - ttl / JOIN_PER_TTL);
                        vacant.insert((due, requested, ttl));
                    },
                }
                while let Some(taken) = schedule.take_due(now, 3) {
                    prop_assert!((1..=3).contains(&taken.ids.len()));
                    for id in taken.ids {
                        let (due, _, ttl) = added.remove(&id).unwrap();
                        prop_assert!((taken.shortest_ttl..=taken.longest_ttl).contains(&ttl) && due <= now + ttl / EARLY_PER_TTL);
                    }
                }
                prop_assert_eq!(schedule.first(), added.values().map(|(due, ..)| *due).min());
                prop_assert!(added.values().all(|(due, ..)| *due > now));
            }
        }
    }
}
