//! The latest events of the lease table, for watches. Each watch reads them at its own pace, from any index that is
//! still there. Every change has the same log index at every agent, so a watcher can continue at another agent without a gap.
//!
//! Rejected: a channel for each watch. It has no events from before its creation, so a watcher that lost its connection
//! could not continue where it was. Each slow watcher would also need memory of its own.

use std::{
    cell::OnceCell,
    sync::{Arc, Mutex},
};

use super::waiting_watches::WaitingWatches;
use crate::{
    codec,
    rpc::{Change, ChangeKind, Filter},
    state_machine::{Event, time_of},
    types::{
        limits::{WATCH_BACKLOG_BYTES, WATCH_BACKLOG_MAX, WATCH_ENTRY_BYTES},
        record_queue::{RecordQueue, TextPlace},
    },
};

/// Shared by the notifier and the readers. Under the table's read lock, the events end exactly at the present state of the table.
pub(crate) type SharedEvents = Arc<Mutex<RecentEvents>>;

/// The events of the latest entries, limited in number and size.
#[derive(Debug, Default)]
pub(crate) struct RecentEvents {
    /// The record of an event on one name is its encoded [`ChangeKind`]. Other records are empty.
    events: RecordQueue<Header>,
    /// The approximate size of all events.
    bytes: usize,
    /// The history contains every event after this index.
    complete_after: u64,
    /// Reused, so that an event needs no allocation.
    record: Vec<u8>,
    /// The watches that have read all events.
    pub(super) waiting: WaitingWatches,
}

#[derive(Debug)]
struct Header {
    index: u64,
    /// The time in the entry.
    wall_unix_ms: u64,
    /// [`Event::size`]
    size: u32,
    name: TextPlace,
    /// An event with a set stays a value: it shares its names with the table, and each watcher sees other changes in it.
    with_set: Option<Box<Event>>,
    /// The first watcher that sees the record decodes it for all. So a watched event takes up to twice its `size`.
    decoded: OnceCell<Box<Option<ChangeKind>>>,
}

/// One of the [`RecentEvents`].
pub(crate) struct RecentEvent<'a> {
    header: &'a Header,
    record: &'a [u8],
}

impl RecentEvent<'_> {
    /// The index of its entry.
    pub(crate) fn index(&self) -> u64 {
        self.header.index
    }

    /// Whether a watcher with this filter may see something of it. It decodes nothing.
    pub(crate) fn may_match(&self, filter: &Filter) -> bool {
        self.header.with_set.is_some() || filter.matches(self.header.name.of(self.record), false)
    }

    /// Adds what a watcher sees of it, for whose filter it [may match](Self::may_match).
    pub(crate) fn add_changes(&self, filter: &Filter, changes: &mut Vec<Change>) {
        let &Header { index, wall_unix_ms, ref decoded, .. } = self.header;
        if let Some(event) = &self.header.with_set {
            changes.extend(Change::of_event(index, wall_unix_ms, event, filter));
        } else if let Some(kind) = &**decoded.get_or_init(|| Box::new(codec::decode(self.record).ok())) {
            changes.push(Change { index, time: time_of(wall_unix_ms), kind: kind.clone(), set: None });
        }
    }
}

impl RecentEvents {
    /// Adds the events of an entry. The index must be larger than that of the entry before.
    pub(crate) fn push(&mut self, index: u64, wall_unix_ms: u64, events: &[Event]) {
        let bytes: usize = events.iter().map(Event::size).sum();
        if bytes > WATCH_ENTRY_BYTES || events.len() > WATCH_BACKLOG_MAX {
            // No response to a watcher has room for them. Watchers get the current leases instead.
            return self.clear(index);
        }
        self.bytes += bytes;
        // The oldest ones leave first, because one more than the limit would double the capacity. An entry that has lost an event
        // is not read any more.
        while (self.events.len() + events.len() > WATCH_BACKLOG_MAX || self.bytes > WATCH_BACKLOG_BYTES)
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= oldest.size as usize;
            self.complete_after = oldest.index;
        }
        for event in events {
            self.record.clear();
            let with_set = event.set().map(|_| Box::new(event.clone()));
            let mut header = Header {
                index,
                wall_unix_ms,
                size: event.size() as u32,
                name: TextPlace::default(),
                decoded: OnceCell::new(),
                with_set,
            };
            if let Some(name) = event.name().filter(|_| header.with_set.is_none())
                && let Some(kind) = ChangeKind::new(name.clone(), event, None)
            {
                codec::encode_into(&kind, &mut self.record);
                header.name = TextPlace::find(name.as_str(), &self.record);
            }
            self.events.push_back(header, &self.record);
            self.waiting.wake_for(index, event);
        }
    }

    /// Removes all events, because those up to this index are not known completely, for example after a snapshot.
    pub(crate) fn clear(&mut self, index: u64) {
        self.waiting.wake_all(index);
        *self = Self { complete_after: index, waiting: std::mem::take(&mut self.waiting), ..Self::default() };
    }

    /// The events after this index, in order. `None` if some of them are missing.
    pub(crate) fn after(&self, index: u64) -> Option<impl Iterator<Item = RecentEvent<'_>>> {
        let start = self.events.partition_point(|header| header.index <= index);
        let events = self.events.range(start..self.events.len());
        (index >= self.complete_after).then(|| events.map(|(header, record)| RecentEvent { header, record }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state_machine::{Owner, Revocation},
        types::{AgentName, LeaseId, Name, NodeId, Token},
    };

    fn events(count: usize) -> Vec<Event> {
        vec![Event::Bootstrapped { tokens_above: Token::new(1) }; count]
    }

    fn indexes(history: &RecentEvents, after: u64) -> Option<Vec<u64>> {
        let mut indexes: Vec<u64> = history.after(after)?.map(|event| event.index()).collect();
        indexes.dedup();
        Some(indexes)
    }

    #[test]
    fn stored_event_gives_the_changes_of_the_event_itself() {
        let owner = Owner { agent: AgentName::new("b").unwrap(), node: NodeId::from_bits(1) };
        let (name, lease_id) = (Name::new("a/x").unwrap(), LeaseId::from_bits(1));
        let (token, metadata) = (Token::new(7), bytes::Bytes::from_static(b"data"));
        let granted =
            Event::Granted { name, lease_id, token, owner, ttl_ms: 5, from_queue: true, metadata, set: None };
        let mut history = RecentEvents::default();
        history.push(3, 9_000, &[events(1).remove(0), granted.clone()]);
        for (prefix, count) in [("", 1), ("a/", 1), ("b", 0)] {
            let filter = Filter::prefix(prefix).unwrap();
            let mut changes = Vec::new();
            let events = history.after(0).unwrap().filter(|event| event.may_match(&filter));
            events.for_each(|event| event.add_changes(&filter, &mut changes));
            assert_eq!(changes, Change::of_event(3, 9_000, &granted, &filter).collect::<Vec<_>>());
            assert_eq!(changes.len(), count);
        }
    }

    #[test]
    fn history_is_read_from_any_index() {
        let mut history = RecentEvents::default();
        assert_eq!(indexes(&history, 0), Some(vec![]));
        [3, 4, 9].iter().for_each(|index| history.push(*index, 0, &events(1)));
        assert_eq!(indexes(&history, 0), Some(vec![3, 4, 9]));
        assert_eq!(indexes(&history, 3), Some(vec![4, 9]));
        assert_eq!(indexes(&history, 5), Some(vec![9]));
        // The watcher was connected to an agent that has applied more entries.
        assert_eq!(indexes(&history, 100), Some(vec![]));
    }

    #[test]
    fn history_reports_a_gap_when_events_were_removed() {
        let mut history = RecentEvents::default();
        (1..=10).for_each(|index| history.push(index * 10, 0, &events(WATCH_BACKLOG_MAX / 4)));
        assert_eq!(indexes(&history, 59), None, "60 was removed");
        assert_eq!(indexes(&history, 60), Some(vec![70, 80, 90, 100]));
        history.push(110, 0, &events(WATCH_BACKLOG_MAX));
        assert_eq!(indexes(&history, 99), None);
        assert_eq!(indexes(&history, 100), Some(vec![110]), "the newest entry stays");
        history.push(120, 0, &events(WATCH_BACKLOG_MAX + 1));
        assert_eq!(indexes(&history, 119), None, "an entry that is too large is not kept");
        assert_eq!(indexes(&history, 120), Some(vec![]));
    }

    #[test]
    fn history_is_limited_in_bytes() {
        let large_event = |bytes: usize| {
            let revocation =
                Revocation { by: AgentName::new("a").unwrap(), reason: "r".repeat(bytes), successor: None };
            let owner = Owner { agent: AgentName::new("b").unwrap(), node: NodeId::from_bits(1) };
            let (name, lease_id) = (Name::new("x").unwrap(), LeaseId::from_bits(1));
            Event::Revoked { name, lease_id, token: Token::new(1), owner, revocation, set: None }
        };
        let mut history = RecentEvents::default();
        let quarter = large_event(WATCH_ENTRY_BYTES - 1024);
        for index in 1..=10 {
            history.push(index, 0, std::slice::from_ref(&quarter));
        }
        assert!(history.bytes <= WATCH_BACKLOG_BYTES, "{}", history.bytes);
        assert_eq!(indexes(&history, 6), Some(vec![7, 8, 9, 10]));
        history.push(11, 0, &[quarter.clone(), quarter]);
        assert_eq!(indexes(&history, 10), None);
        assert_eq!((indexes(&history, 11), history.bytes), (Some(vec![]), 0));
    }

    #[test]
    fn waiting_watch_is_woken_by_a_gap_and_not_by_other_events() {
        let mut history = RecentEvents::default();
        let (_, mut woken) = history.waiting.add(&Filter::prefix("a").unwrap());
        history.push(1, 0, &events(1));
        assert!(woken.try_recv().is_err());
        history.push(2, 0, &events(WATCH_BACKLOG_MAX + 1));
        assert_eq!(woken.try_recv(), Ok(2));
    }

    #[test]
    fn history_reports_a_gap_after_a_snapshot() {
        let mut history = RecentEvents::default();
        history.push(5, 0, &events(1));
        history.clear(20);
        assert_eq!(indexes(&history, 5), None);
        assert_eq!(indexes(&history, 20), Some(vec![]));
        history.push(21, 0, &events(1));
        assert_eq!(indexes(&history, 20), Some(vec![21]));
    }
}
