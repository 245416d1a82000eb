//! [`EncodedEvents`]: the events of the history, encoded as in its file, and limited in size.

use super::history_gaps::{HistoryGaps, NAME_GROUPS, group_of};
use crate::{
    codec,
    rpc::PastEvent,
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
    pub(super) is_in_log: bool,
    /// Whether its name is the root of a subtree.
    pub(super) is_subtree: bool,
    /// [`PastEvent::size`]
    size: u16,
    name: TextPlace,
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
            is_in_log: event.index.is_some(),
            is_subtree: event.set.as_ref().is_some_and(|set| set.subtree.as_ref() == Some(&event.name)),
            // Each of its texts has a limit, so it fits.
            size: event.size().try_into().unwrap_or(u16::MAX),
            name: TextPlace::find(event.name.as_str(), &self.record),
        };
        self.events.push_back(summary, &self.record);
        self.size += usize::from(summary.size);
    }

    /// Adds an event of the log that has no set, and is [encoded](PastEvent::encode_plain) already.
    pub(super) fn push_plain(&mut self, unix_ms: i64, size: u16, name: TextPlace, record: &[u8]) {
        self.events
            .push_back(EventSummary { unix_ms, is_in_log: true, is_subtree: false, size, name }, record);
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
        let events = self.events.range(0..self.len());
        events.map(|(summary, record)| EncodedEvent { summary, name: summary.name.of(record), record })
    }

    /// If the events are too large, keeps the latest few of each name, up to half of the limit, and notes the others in
    /// `gaps`. Returns whether they were too large.
    #[expect(clippy::disallowed_types, reason = "nothing depends on the order of the counts")]
    pub(super) fn thin_out(&mut self, gaps: &mut HistoryGaps) -> bool {
        if self.size <= HISTORY_BYTES_MAX {
            return false;
        }
        // Names are counted one by one only in the groups that have many events. A count for each would take much memory.
        let group = |event: EncodedEvent<'_>| group_of(event.name);
        let (groups, mut group_counts) =
            (Vec::from_iter(self.iter().map(group)), vec![0_usize; NAME_GROUPS.into()]);
        groups.iter().for_each(|group| group_counts[usize::from(*group)] += 1);
        let mut counts = std::collections::HashMap::<&[u8], usize>::new();
        let mut is_among_latest = |name, group: u16| {
            group_counts[usize::from(group)] <= HISTORY_EVENTS_PER_NAME
                || *counts.entry(name).and_modify(|count| *count += 1).or_insert(1) <= HISTORY_EVENTS_PER_NAME
        };
        let (mut is_kept, mut size) = (vec![false; self.len()], 0);
        for (event, (is_kept, group)) in self.iter().rev().zip(is_kept.iter_mut().zip(groups).rev()) {
            let larger = size + usize::from(event.summary.size);
            if larger <= HISTORY_BYTES_MAX / 2 && is_among_latest(event.name, group) {
                (*is_kept, size) = (true, larger);
            } else if event.summary.is_subtree {
                gaps.add_for_all(event.summary.unix_ms);
            } else {
                gaps.add(group, event.summary.unix_ms);
            }
        }
        self.events.retain(|position| is_kept[position]);
        self.size = size;
        true
    }
}

/// Decodes the record of an event.
pub(super) fn decode(bytes: &[u8]) -> Option<PastEvent> {
    codec::decode(bytes).ok()
}
