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

/// Which names with a lost lease stay when there is no room for all: the first rank before the other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// It was used again, as by the successor of a writer.
    LossInUse,
    /// Its last event is a loss. Tasks that leave their leases to expire have many of these.
    LossAtEnd,
}

struct RankedEvent {
    rank: Rank,
    position: usize,
    size: usize,
}

/// The events that stay before all others, and those that never do.
struct Ranking {
    /// The latest events of the names with a loss: by rank, and then the latest first.
    with_loss: Vec<RankedEvent>,
    /// For each position, whether the event is not among the latest of its name.
    is_surplus: Vec<bool>,
}

// A group's count has eight bits.
const _: () = assert!(HISTORY_EVENTS_PER_NAME < u8::MAX as usize);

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

    #[inline]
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
        let Ranking { with_loss, is_surplus } = self.rank();
        let (mut is_kept, mut size) = (vec![false; self.len()], 0);

        // Losses get at most half of the room, so that old ones never hide what happens now.
        for event in with_loss {
            if size + event.size > HISTORY_BYTES_MAX / 4 {
                break;
            }
            (is_kept[event.position], size) = (true, size + event.size);
        }

        // The latest of all events get the rest.
        let mut has_room = true;
        for (position, summary) in self.events.headers().enumerate().rev() {
            if is_kept[position] {
                continue;
            }
            if has_room && !is_surplus[position] {
                let larger = size + usize::from(summary.size);
                has_room = larger <= HISTORY_BYTES_MAX / 2;
                if has_room {
                    (is_kept[position], size) = (true, larger);
                    continue;
                }
            }

            if summary.is_subtree {
                gaps.add_for_all(summary.unix_ms);
            } else {
                gaps.add(group_of(summary.name_hash), summary.unix_ms);
            }
        }

        self.events.retain(&is_kept);
        self.size = size;
        true
    }

    /// Names are known by their hashes, which are quicker to compare. Two names with one hash share their room.
    #[expect(clippy::disallowed_types, reason = "nothing depends on the order of the names")]
    fn rank(&self) -> Ranking {
        let is_loss = |summary: &EventSummary| summary.class == EventClass::Loss;
        let group = |summary: &EventSummary| usize::from(group_of(summary.name_hash));

        // Names are counted one by one only in the groups with many events or a loss. A count for each would take much memory.
        let mut counts = [0_u8; NAME_GROUPS as usize];
        for summary in self.events.headers() {
            let count = &mut counts[group(summary)];
            *count = if is_loss(summary) { u8::MAX } else { count.saturating_add(1) };
        }
        let is_counted =
            |summary: &EventSummary| usize::from(counts[group(summary)]) > HISTORY_EVENTS_PER_NAME;
        let mut counted = Vec::new();
        for (position, summary) in self.events.headers().enumerate() {
            if is_counted(summary) {
                counted.push((position, summary));
            }
        }

        // From the latest event back: the number of events of each name so far, and the rank that its losses give it.
        let mut names = std::collections::HashMap::<u32, (usize, Option<Rank>), RandomState>::default();
        let mut is_surplus = vec![false; self.len()];
        for &(position, summary) in counted.iter().rev() {
            let (count, rank) = names.entry(summary.name_hash).or_default();
            *count += 1;
            if *count > HISTORY_EVENTS_PER_NAME {
                is_surplus[position] = true;
            } else if is_loss(summary) {
                *rank = Some(if *count == 1 { Rank::LossAtEnd } else { Rank::LossInUse });
            }
        }

        let mut with_loss = Vec::new();
        for (position, summary) in counted.into_iter().rev().filter(|(position, _)| !is_surplus[*position]) {
            let ranked = |rank| RankedEvent { rank, position, size: summary.size.into() };
            with_loss.extend(names[&summary.name_hash].1.map(ranked));
        }
        with_loss.sort_by_key(|event| event.rank);
        Ranking { with_loss, is_surplus }
    }
}

/// Decodes a record of the file.
pub(super) fn decode(bytes: &[u8]) -> Option<PastEvent> {
    codec::decode(bytes).ok()
}
