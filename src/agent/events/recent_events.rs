//! [`RecentEvents`]: the latest events of the lease table, for watches and for the history.
//!
//! Each watch reads them at its own pace, from any index that is still there. Every change has the same index at every agent, so a watcher
//! can continue at another agent without a gap. The history copies them in a task, so applying an entry never waits for its readers.
//!
//! Rejected: a channel for each watch. It has no events from before its creation, so a watcher that lost its connection
//! could not continue where it was. Each slow watcher would also need memory of its own.

use std::{
    cell::OnceCell,
    sync::{Arc, Mutex},
};

use tokio::sync::Notify;

use super::{history_events::HistoryEvents, plain_event::PlainEvent, waiting_watches::WaitingWatches};
use crate::{
    raft::EventOrigin,
    rpc::{Change, ChangeKind, Filter, PastEvent},
    state_machine::{Event, time_of},
    types::{
        limits::{WATCH_BACKLOG_BYTES, WATCH_BACKLOG_MAX, WATCH_ENTRY_BYTES},
        record_queue::RecordQueue,
    },
};

/// The history is woken when it lacks this many events. So they are hardly ever more than the watches keep anyway.
const MANY_EVENTS: usize = WATCH_BACKLOG_MAX / 8;
/// Up to this size, events stay until the history has them.
const BYTES_MAX: usize = 2 * WATCH_BACKLOG_BYTES;

/// Shared by the notifier and the readers. Under the table's read lock, the events end exactly at the present state of the table.
pub(crate) type SharedEvents = Arc<Mutex<RecentEvents>>;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct RecentEvents {
    /// The record of a [`PlainEvent`] has its texts. Other records are empty.
    events: RecordQueue<Header>,
    /// The approximate size of all events.
    bytes: usize,
    /// Watches get every event after this index.
    complete_after: u64,
    /// The number of latest events that the history has not taken.
    untaken: usize,
    /// The history will never get some events up to this index.
    pub(super) skipped_up_to: u64,
    /// Notified when they become [many](MANY_EVENTS).
    pub(super) many_are_untaken: Arc<Notify>,
    /// The watches that have read all events.
    pub(super) waiting: WaitingWatches,
}

#[derive(Debug)]
struct Header {
    origin: EventOrigin,
    /// [`Event::size`]
    size: u32,
    form: Form,
}

#[derive(Debug)]
enum Form {
    /// The first watcher that sees it makes the change for all. So a watched event takes up to twice its `size`.
    Plain(PlainEvent, OnceCell<Box<Option<ChangeKind>>>),
    /// It shares its names and its metadata with the table.
    Value(Box<Event>),
}

/// One of the [`RecentEvents`].
pub(crate) struct RecentEvent<'a> {
    header: &'a Header,
    record: &'a [u8],
}

impl RecentEvent<'_> {
    /// The index of its command.
    pub(crate) fn index(&self) -> u64 {
        self.header.origin.index
    }

    /// Whether a watcher with this filter may see something of it. It decodes nothing.
    pub(crate) fn may_match(&self, filter: &Filter) -> bool {
        match &self.header.form {
            Form::Plain(plain, _) => filter.matches(plain.name(self.record), false),
            Form::Value(event) if event.set().is_some() => true,
            Form::Value(event) => {
                event.name().is_none_or(|name| filter.matches(name.as_str().as_bytes(), false))
            }
        }
    }

    /// Adds what a watcher sees of it, for whose filter it [may match](Self::may_match).
    pub(crate) fn add_changes(&self, filter: &Filter, changes: &mut Vec<Change>) {
        let EventOrigin { index, wall_unix_ms } = self.header.origin;
        match &self.header.form {
            Form::Value(event) => changes.extend(Change::of_event(index, wall_unix_ms, event, filter)),
            Form::Plain(plain, kind) => {
                let kind = kind.get_or_init(|| Box::new(plain.to_change(self.record)));
                let change =
                    |kind| Change { index, time: time_of(wall_unix_ms), kind, set: None, cause: None };
                changes.extend(kind.clone().map(change));
            }
        }
    }
}

impl RecentEvents {
    /// Adds the events of an entry. Their indexes must be larger than those of the entry before.
    pub(crate) fn push(&mut self, events: &[Event], origins: &[EventOrigin]) {
        self.bytes += events.iter().map(Event::size).sum::<usize>();
        self.remove_oldest(events.len());
        // The size and the number of the events with the index of the last one.
        let (mut last, mut bytes, mut count) = (None::<EventOrigin>, 0, 0);
        for (event, origin) in events.iter().zip(origins.iter().copied()) {
            if last.replace(origin) != Some(origin) {
                (bytes, count) = (0, 0);
            }
            let size = event.size();
            (bytes, count) = (bytes + size, count + 1);
            if bytes > WATCH_ENTRY_BYTES || count > WATCH_BACKLOG_MAX {
                // No response to a watcher has room for them. Watchers get the current leases instead.
                self.hide_from_watches(origin.index);
            }
            let (form, texts) = match PlainEvent::new(event) {
                Some((plain, texts)) => (Form::Plain(plain, OnceCell::new()), texts),
                None => (Form::Value(Box::new(event.clone())), Default::default()),
            };
            self.events.push_joined(Header { origin, size: size as u32, form }, texts);
            if !self.waiting.is_empty() {
                self.waiting.wake_for(origin.index, event);
            }
        }
        self.untaken += events.len();
        if (MANY_EVENTS..MANY_EVENTS + events.len()).contains(&self.untaken) {
            self.many_are_untaken.notify_one();
        }
    }

    /// Makes room for this many events before they are added, because one more than the limit would double the capacity.
    fn remove_oldest(&mut self, new_events: usize) {
        let (mut left, mut bytes) = (self.events.len(), self.bytes);
        let mut last_index = None;
        for oldest in self.events.headers() {
            let is_full = left + new_events > WATCH_BACKLOG_MAX || bytes > WATCH_BACKLOG_BYTES;
            let must_leave = is_full && left > self.untaken || bytes > BYTES_MAX;
            if !must_leave {
                break;
            }
            (left, bytes, last_index) = (left - 1, bytes - oldest.size as usize, Some(oldest.origin.index));
        }
        let Some(last_index) = last_index else { return };

        self.events.remove_oldest(self.events.len() - left);
        self.bytes = bytes;
        if self.untaken > left {
            self.untaken = left;
            self.skipped_up_to = self.skipped_up_to.max(last_index);
        }
        // A command that has lost an event is not read any more.
        self.complete_after = self.complete_after.max(last_index);
    }

    /// A snapshot has taken the place of the entries up to this index.
    pub(crate) fn skip_to(&mut self, index: u64) {
        self.hide_from_watches(index);
        self.skipped_up_to = index;
    }

    /// Watches get no events up to this index, because those are not known completely.
    fn hide_from_watches(&mut self, index: u64) {
        self.waiting.wake_all(index);
        self.complete_after = index;
    }

    /// The events after this index, in order. `None` if some of them are missing.
    pub(crate) fn after(&self, index: u64) -> Option<impl Iterator<Item = RecentEvent<'_>>> {
        let start = self.events.partition_point(|header| header.origin.index <= index);
        let events = self.events.range(start..self.events.len());
        (index >= self.complete_after).then(|| events.map(|(header, record)| RecentEvent { header, record }))
    }

    /// Whether the events after this index have at least this [size](Event::size).
    pub(super) fn has_bytes_after(&self, index: u64, bytes: usize) -> bool {
        let later = self.events.headers().rev().take_while(|header| header.origin.index > index);
        let mut sum = 0;
        later.map(|header| header.size as usize).any(|size| {
            sum += size;
            sum >= bytes
        })
    }

    /// Adds the events that the history has not taken yet, except for those up to the index `known`. Returns the last index.
    pub(super) fn take_for(&mut self, history: &mut HistoryEvents, known: u64) -> u64 {
        let (end, mut last) = (self.events.len(), known);
        let untaken = self.events.range(end - std::mem::take(&mut self.untaken)..end);
        for (&Header { origin, ref form, .. }, record) in untaken {
            let EventOrigin { index, wall_unix_ms } = origin;
            match form {
                _ if index <= known => continue,
                Form::Plain(plain, _) => history.push_plain(*plain, origin, record),
                Form::Value(event) => {
                    PastEvent::of_event(index, wall_unix_ms, event).for_each(|it| history.push(&it))
                }
            }
            last = index;
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        codec,
        state_machine::{EndReason, ExpiryCause, FinalState, Owner, Revocation},
        types::{AgentName, LeaseId, Name, NodeId, Token},
    };

    impl RecentEvents {
        /// Adds the events of one command, which the history takes at once.
        fn add(&mut self, index: u64, wall_unix_ms: u64, events: &[Event]) {
            self.push(events, &vec![EventOrigin { index, wall_unix_ms }; events.len()]);
            self.untaken = 0;
        }
    }

    fn events(count: usize) -> Vec<Event> {
        vec![Event::Bootstrapped { tokens_above: Token::new(1) }; count]
    }

    fn indexes(history: &RecentEvents, after: u64) -> Option<Vec<u64>> {
        let mut indexes: Vec<u64> = history.after(after)?.map(|event| event.index()).collect();
        indexes.dedup();
        Some(indexes)
    }

    #[test]
    fn stored_events_give_the_changes_and_the_history_of_the_events_themselves() {
        let owner = || Owner { agent: AgentName::new("b").unwrap(), node: NodeId::from_bits(1) };
        let (name, lease_id, token) = (|| Name::new("a/x").unwrap(), LeaseId::from_bits(1), Token::new(7));
        let granted = |metadata: &'static [u8]| {
            let (name, owner, metadata) = (name(), owner(), metadata.into());
            Event::Granted { name, lease_id, token, owner, ttl_ms: 5, from_queue: true, metadata, set: None }
        };
        let (reason, exit_code, cause) = (EndReason::Released, Some(1), Some(ExpiryCause::ProcessEnded));
        let all = [
            events(1).remove(0),
            Event::Queued { name: name(), lease_id, owner: owner(), ttl_ms: 5, set: None },
            granted(b""),
            granted(b"data"),
            Event::Ended {
                name: name(),
                lease_id,
                token,
                owner: owner(),
                reason,
                exit_code,
                set: None,
                cause: None,
            },
            Event::Ended {
                name: name(),
                lease_id,
                token,
                owner: owner(),
                reason: EndReason::Expired,
                exit_code: None,
                set: None,
                cause,
            },
            Event::LeftQueue {
                name: name(),
                lease_id,
                owner: owner(),
                reason: FinalState::Expired,
                set: None,
                cause,
            },
            Event::LeftQueue {
                name: name(),
                lease_id,
                owner: owner(),
                reason: FinalState::Cancelled,
                set: None,
                cause: None,
            },
            Event::LeftQueue {
                name: name(),
                lease_id,
                owner: owner(),
                reason: FinalState::Expired,
                set: None,
                cause: None,
            },
            Event::LockDelayEnded { name: name(), lease_id },
            Event::Ended {
                name: name(),
                lease_id,
                token,
                owner: owner(),
                reason: EndReason::Released,
                exit_code: None,
                set: None,
                cause: None,
            },
        ];
        let origins =
            [3, 3, 4, 5, 5, 6, 6, 6, 6, 7, 7].map(|index| EventOrigin { index, wall_unix_ms: 1_000 * index });
        let mut recent = RecentEvents::default();
        recent.push(&all, &origins);
        for (prefix, count) in [("", 10), ("a/", 10), ("b", 0)] {
            let (filter, mut changes) = (Filter::prefix(prefix).unwrap(), Vec::new());
            let events = recent.after(0).unwrap().filter(|event| event.may_match(&filter));
            events.for_each(|event| event.add_changes(&filter, &mut changes));
            let expected = all.iter().zip(origins);
            let expected =
                expected.flat_map(|(event, at)| Change::of_event(at.index, at.wall_unix_ms, event, &filter));
            assert_eq!((changes.len(), changes), (count, expected.collect()));
        }
        let mut history = HistoryEvents::default();
        assert_eq!(recent.take_for(&mut history, 0), 7);
        let expected = all
            .iter()
            .zip(origins)
            .flat_map(|(event, at)| PastEvent::of_event(at.index, at.wall_unix_ms, event));
        let expected: Vec<_> = expected.collect();
        assert_eq!(Vec::from_iter(history.iter().filter_map(|event| event.decode())), expected);
        assert!(history.iter().filter_map(|event| event.encode()).eq(expected.iter().map(codec::encode)));
        assert_eq!(history.size(), expected.iter().map(PastEvent::size).sum::<usize>());
    }

    #[test]
    fn events_that_the_history_lacks_stay_up_to_a_limit() {
        let mut recent = RecentEvents::default();
        let mut push = |index| {
            recent.push(&events(1), &[EventOrigin { index, wall_unix_ms: 0 }]);
            assert!(recent.bytes <= BYTES_MAX);
            recent.untaken
        };
        let most = (1..300_000).map(&mut push).max();
        assert_eq!(most, Some(BYTES_MAX / events(1)[0].size()));
        recent.take_for(&mut HistoryEvents::default(), 0);
        recent.add(300_000, 0, &events(1));
        assert_eq!(recent.events.len(), WATCH_BACKLOG_MAX);
    }

    #[test]
    fn history_is_read_from_any_index() {
        let mut history = RecentEvents::default();
        assert_eq!(indexes(&history, 0), Some(vec![]));
        [3, 4, 9].iter().for_each(|index| history.add(*index, 0, &events(1)));
        assert_eq!(indexes(&history, 0), Some(vec![3, 4, 9]));
        assert_eq!(indexes(&history, 3), Some(vec![4, 9]));
        assert_eq!(indexes(&history, 5), Some(vec![9]));
        // The watcher was connected to an agent that has applied more entries.
        assert_eq!(indexes(&history, 100), Some(vec![]));
    }

    #[test]
    fn history_reports_a_gap_when_events_were_removed() {
        let mut history = RecentEvents::default();
        (1..=10).for_each(|index| history.add(index * 10, 0, &events(WATCH_BACKLOG_MAX / 4)));
        assert_eq!(indexes(&history, 59), None, "60 was removed");
        assert_eq!(indexes(&history, 60), Some(vec![70, 80, 90, 100]));
        history.add(110, 0, &events(WATCH_BACKLOG_MAX));
        assert_eq!(indexes(&history, 99), None);
        assert_eq!(indexes(&history, 100), Some(vec![110]), "the newest entry stays");
        history.add(120, 0, &events(WATCH_BACKLOG_MAX + 1));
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
            history.add(index, 0, std::slice::from_ref(&quarter));
        }
        assert!(history.bytes <= WATCH_BACKLOG_BYTES, "{}", history.bytes);
        assert_eq!(indexes(&history, 6), Some(vec![7, 8, 9, 10]));
        history.add(11, 0, &[quarter.clone(), quarter]);
        assert_eq!(indexes(&history, 10), None);
        assert_eq!(indexes(&history, 11), Some(vec![]));
    }

    #[test]
    fn waiting_watch_is_woken_by_a_gap_and_not_by_other_events() {
        let mut history = RecentEvents::default();
        let (_, mut woken) = history.waiting.add(&Filter::prefix("a").unwrap());
        history.add(1, 0, &events(1));
        assert!(woken.try_recv().is_err());
        history.add(2, 0, &events(WATCH_BACKLOG_MAX + 1));
        assert_eq!(woken.try_recv(), Ok(2));
    }

    #[test]
    fn history_reports_a_gap_after_a_snapshot() {
        let mut history = RecentEvents::default();
        history.add(5, 0, &events(1));
        history.skip_to(20);
        assert_eq!(indexes(&history, 5), None);
        assert_eq!(indexes(&history, 20), Some(vec![]));
        history.add(21, 0, &events(1));
        assert_eq!(indexes(&history, 20), Some(vec![21]));
    }
}
