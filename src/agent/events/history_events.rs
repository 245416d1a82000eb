//! [`HistoryEvents`]: the events of the history, limited in size.
//!
//! When they are too large, each name keeps only its latest events, so that no name has a hole in its history. Tasks with a name
//! each would still displace everything else within a minute. So the names with a lost lease go last ([`Rank`]).

use foldhash::fast::RandomState;

use super::{
    history_gaps::{HistoryGaps, NAME_GROUPS, group_of, hash_of},
    plain_event::PlainEvent,
};
use crate::{
    codec,
    raft::EventOrigin,
    rpc::{PastEvent, PastEventKind},
    types::{
        limits::{HISTORY_BYTES_MAX, HISTORY_EVENTS_PER_NAME},
        record_queue::{RecordQueue, TextPlace},
    },
};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct HistoryEvents {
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
    name_hash: u32,
    form: Form,
}

/// What the record of an event contains.
#[derive(Clone, Copy)]
enum Form {
    /// The texts of this event.
    Plain { event: PlainEvent, index: u64 },
    /// An encoded [`PastEvent`], as in the file.
    Encoded { name: TextPlace },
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

/// One of the [`HistoryEvents`].
pub(super) struct HistoryEvent<'a> {
    pub(super) summary: &'a EventSummary,
    record: &'a [u8],
}

impl HistoryEvent<'_> {
    pub(super) fn name(&self) -> &[u8] {
        match self.summary.form {
            Form::Plain { event, .. } => event.name(self.record),
            Form::Encoded { name } => name.of(self.record),
        }
    }

    pub(super) fn decode(&self) -> Option<PastEvent> {
        match self.summary.form {
            Form::Plain { event, index } => event.to_past_event(self.origin(index), self.record),
            Form::Encoded { .. } => decode(self.record),
        }
    }

    /// Its record in the file.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        match self.summary.form {
            Form::Plain { event, index } => event.encode(self.origin(index), self.record),
            Form::Encoded { .. } => Some(self.record.to_vec()),
        }
    }

    fn origin(&self, index: u64) -> EventOrigin {
        EventOrigin { index, wall_unix_ms: self.summary.unix_ms.unsigned_abs() }
    }
}

impl HistoryEvents {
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
            name_hash: hash_of(event.name.as_str().as_bytes()),
            form: Form::Encoded { name: TextPlace::find(event.name.as_str(), &self.record) },
        };
        self.events.push_back(summary, &self.record);
        self.size += usize::from(summary.size);
    }

    pub(super) fn push_plain(&mut self, event: PlainEvent, origin: EventOrigin, texts: &[u8]) {
        let summary = EventSummary {
            unix_ms: origin.wall_unix_ms.try_into().unwrap_or(0),
            class: EventClass::Routine,
            is_subtree: false,
            size: (PastEvent::FIXED_SIZE + texts.len()).try_into().unwrap_or(u16::MAX),
            name_hash: hash_of(event.name(texts)),
            form: Form::Plain { event, index: origin.index },
        };
        self.events.push_back(summary, texts);
        self.size += usize::from(summary.size);
    }

    /// Adds a copy of the event at this position of other events.
    pub(super) fn push_from(&mut self, other: &Self, position: usize) {
        if let Some((summary, record)) = other.events.get(position) {
            self.events.push_back(*summary, record);
            self.size += usize::from(summary.size);
        }
    }

    /// The events, the oldest first.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = HistoryEvent<'_>> {
        self.events.range(0..self.len()).map(|(summary, record)| HistoryEvent { summary, record })
    }

    /// If the events are too large, keeps the latest few of each name, up to half of the limit, and notes the others in
    /// `gaps`. Returns whether they were too large.
    pub(super) fn thin_out(&mut self, gaps: &mut HistoryGaps) -> bool {
        if self.size <= HISTORY_BYTES_MAX {
            return false;
        }
        let ranks = self.ranks();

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

        for (summary, _) in self.events.headers().zip(&is_kept).filter(|(_, is_kept)| !**is_kept) {
            if summary.is_subtree {
                gaps.add_for_all(summary.unix_ms);
            } else {
                gaps.add(group_of(summary.name_hash), summary.unix_ms);
            }
        }
        self.events.retain(|position| is_kept[position]);
        self.size = size;
        true
    }

    /// The rank of each event. Names are known by their hashes, which are quicker to compare. Two names with one hash share their room.
    #[expect(clippy::disallowed_types, reason = "nothing depends on the order of the names")]
    fn ranks(&self) -> Vec<Rank> {
        let is_loss = |summary: &EventSummary| summary.class == EventClass::Loss;
        let group = |hash: u32| usize::from(group_of(hash));

        // Names are counted one by one only in the groups with many events or a loss. A count for each would take much memory.
        let mut counts = vec![0_usize; NAME_GROUPS.into()];
        let mut has_loss = vec![false; NAME_GROUPS.into()];
        for summary in self.events.headers() {
            counts[group(summary.name_hash)] += 1;
            has_loss[group(summary.name_hash)] |= is_loss(summary);
        }

        // From the latest event back: the number of events of each name so far, and the rank that its losses give it.
        let mut names = std::collections::HashMap::<u32, (usize, Rank), RandomState>::default();
        let mut ranks = vec![Rank::Routine; self.len()];
        for (summary, rank) in self.events.headers().zip(&mut ranks).rev() {
            let hash = summary.name_hash;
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

        for (summary, rank) in self.events.headers().zip(&mut ranks) {
            if *rank != Rank::Surplus && has_loss[group(summary.name_hash)] {
                *rank = names[&summary.name_hash].1;
            }
        }
        ranks
    }
}

/// Decodes a record of the file.
pub(super) fn decode(bytes: &[u8]) -> Option<PastEvent> {
    codec::decode(bytes).ok()
}
