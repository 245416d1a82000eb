//! [`EncodedEvents`]: the events of the history, encoded as in its file, and limited in size.
//!
//! When they are too large, each name keeps only its latest events, so that no name has a hole in its history. Tasks with a name
//! each would still displace everything else within a minute. So the names with a lost lease go last ([`Rank`]).

use super::history_gaps::{HistoryGaps, NAME_GROUPS, group_of, hash_of};
use crate::{
    codec,
    rpc::{PastEvent, PastEventKind},
    types::{
        limits::{HISTORY_BYTES_MAX, HISTORY_EVENTS_PER_NAME},
        record_queue::{RecordQueue, TextPlace},
    },
};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct EncodedEvents {
    events: RecordQueue<EventSummary>,
    /// The sum of [`PastEvent::size`].
    size: usize,
    /// Reused, so that an event needs no allocation.
    record: Vec<u8>,
}

/// The data of an event that needs no decoding.
#[derive(Clone, Copy)]
pub(super) struct EventSummary {
    pub(super) unix_ms: i64,
    pub(super) class: EventClass,
    /// Whether its name is the root of a subtree.
    pub(super) is_subtree: bool,
    /// [`PastEvent::size`]
    size: u16,
    name: TextPlace,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EventClass {
    /// A lease has expired, or has ended after a revocation.
    Loss,
    /// Any other event of the log.
    Routine,
    NotInLog,
}

/// Which events stay when there is no room for all: the first rank before the others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Its name has lost a lease, and was used again, as by the successor of a writer.
    LossInUse,
    /// The last event of its name is a loss. Tasks that leave their leases to expire have many of these.
    LossAtEnd,
    Routine,
    /// It is not among the latest events of its name.
    Surplus,
}

/// One of the [`EncodedEvents`].
pub(super) struct EncodedEvent<'a> {
    pub(super) summary: &'a EventSummary,
    pub(super) name: &'a [u8],
    /// See [`decode`].
    pub(super) record: &'a [u8],
}

impl EncodedEvents {
    /// The approximate size of the events when they are decoded.
    #[cfg(test)]
    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn len(&self) -> usize {
        self.events.len()
    }

    pub(super) fn push(&mut self, event: &PastEvent) {
        self.record.clear();
        codec::encode_into(event, &mut self.record);
        let summary = EventSummary {
            unix_ms: event.time.timestamp_millis(),
            class: match &event.kind {
                PastEventKind::Ended { reason, .. } if reason.is_loss() => EventClass::Loss,
                _ if event.index.is_some() => EventClass::Routine,
                _ => EventClass::NotInLog,
            },
            is_subtree: event.set.as_ref().is_some_and(|set| set.subtree.as_ref() == Some(&event.name)),
            // Each of its texts has a limit, so it fits.
            size: event.size().try_into().unwrap_or(u16::MAX),
            name: TextPlace::find(event.name.as_str(), &self.record),
        };
        self.events.push_back(summary, &self.record);
        self.size += usize::from(summary.size);
    }

    /// Adds a routine event of the log that has no set, and is [encoded](PastEvent::encode_plain) already.
    pub(super) fn push_plain(&mut self, unix_ms: i64, size: u16, name: TextPlace, record: &[u8]) {
        self.events.push_back(
            EventSummary { unix_ms, class: EventClass::Routine, is_subtree: false, size, name },
            record,
        );
        self.size += usize::from(size);
    }

    /// Adds a copy of the event at this position of other events.
    pub(super) fn push_from(&mut self, other: &Self, position: usize) {
        if let Some((summary, record)) = other.events.get(position) {
            self.events.push_back(*summary, record);
            self.size += usize::from(summary.size);
        }
    }

    /// The events, the oldest first.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = EncodedEvent<'_>> {
        (0..self.len()).filter_map(|position| self.get(position))
    }

    fn get(&self, position: usize) -> Option<EncodedEvent<'_>> {
        let (summary, record) = self.events.get(position)?;
        Some(EncodedEvent { summary, name: summary.name.of(record), record })
    }

    /// If the events are too large, keeps the latest few of each name, up to half of the limit, and notes the others in
    /// `gaps`. Returns whether they were too large.
    pub(super) fn thin_out(&mut self, gaps: &mut HistoryGaps) -> bool {
        if self.size <= HISTORY_BYTES_MAX {
            return false;
        }
        let hashes = Vec::from_iter(self.iter().map(|event| hash_of(event.name)));
        let ranks = self.ranks(&hashes);

        // Losses get at most half of the room, so that old ones never hide what happens now.
        let (mut is_kept, mut size) = (vec![false; self.len()], 0);
        for (rank_max, size_max) in [
            (Rank::LossInUse, HISTORY_BYTES_MAX / 4),
            (Rank::LossAtEnd, HISTORY_BYTES_MAX / 4),
            (Rank::Routine, HISTORY_BYTES_MAX / 2),
        ] {
            for (summary, (is_kept, rank)) in self.events.headers().zip(is_kept.iter_mut().zip(&ranks)).rev()
            {
                if *is_kept || *rank > rank_max {
                    continue;
                }
                let larger = size + usize::from(summary.size);
                if larger > size_max {
                    break;
                }
                (*is_kept, size) = (true, larger);
            }
        }

        for ((summary, hash), _) in
            self.events.headers().zip(hashes).zip(&is_kept).filter(|(_, is_kept)| !**is_kept)
        {
            if summary.is_subtree {
                gaps.add_for_all(summary.unix_ms);
            } else {
                gaps.add(group_of(hash), summary.unix_ms);
            }
        }
        self.events.retain(|position| is_kept[position]);
        self.size = size;
        true
    }

    /// The rank of each event. Names are known by their hashes, which are quicker to compare. Two names with one hash share their room.
    #[expect(clippy::disallowed_types, reason = "nothing depends on the order of the names")]
    fn ranks(&self, hashes: &[u32]) -> Vec<Rank> {
        let is_loss = |summary: &EventSummary| summary.class == EventClass::Loss;
        let group = |hash: u32| usize::from(group_of(hash));

        // Names are counted one by one only in the groups with many events or a loss. A count for each would take much memory.
        let mut counts = vec![0_usize; NAME_GROUPS.into()];
        let mut has_loss = vec![false; NAME_GROUPS.into()];
        for (summary, &hash) in self.events.headers().zip(hashes) {
            counts[group(hash)] += 1;
            has_loss[group(hash)] |= is_loss(summary);
        }

        // From the latest event back: the number of events of each name so far, and the rank that its losses give it.
        let mut names = std::collections::HashMap::<u32, (usize, Rank)>::new();
        let mut ranks = vec![Rank::Routine; self.len()];
        for ((summary, &hash), rank) in self.events.headers().zip(hashes).zip(&mut ranks).rev() {
            if counts[group(hash)] <= HISTORY_EVENTS_PER_NAME && !has_loss[group(hash)] {
                continue;
            }
            let (count, rank_of_name) = names.entry(hash).or_insert((0, Rank::Routine));
            *count += 1;
            if *count > HISTORY_EVENTS_PER_NAME {
                *rank = Rank::Surplus;
            } else if is_loss(summary) {
                *rank_of_name = if *count == 1 { Rank::LossAtEnd } else { Rank::LossInUse };
            }
        }

        for (hash, rank) in hashes.iter().zip(&mut ranks) {
            if *rank != Rank::Surplus && has_loss[group(*hash)] {
                *rank = names[hash].1;
            }
        }
        ranks
    }
}

/// Decodes the record of an event.
pub(super) fn decode(bytes: &[u8]) -> Option<PastEvent> {
    codec::decode(bytes).ok()
}
