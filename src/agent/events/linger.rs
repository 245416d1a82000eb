//! [`Linger`]: gives many watchers of one name or prefix their changes in fewer, larger answers, which they share.
//!
//! A request costs as much as hundreds of changes, and a busy cluster has changes at each commit. So the more requests have the same
//! filter, the longer each one lets changes gather. Those that do so at the same time form a [`Round`], which ends with one search for all.
//! A change that comes after that time is reported at once.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use super::recent_events::{RecentEvents, SharedEvents};
use crate::{
    rpc::{ChangeKind, Changes, Filter},
    runtime::{self, clock::Clock, lock},
    types::{Moment, limits::WATCH_BACKLOG_BYTES},
};

/// Each millisecond of delay takes this many watchers, so fewer are never delayed. The tests and simulations of this repository have few
/// watchers, and must still form rounds.
const WATCHERS_PER_MS: u64 =
    if cfg!(any(test, all(feature = "chaos", feature = "test-support"))) { 2 } else { 20 };
const DELAY_MAX: Duration = Duration::from_millis(100);
/// How often a delayed watcher looks how far it is behind. The fastest cluster replaces a third of the recent events in this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// With more unread events, a delay could make a watcher miss some. These are at most a sixteenth of the recent ones, also by number.
const UNREAD_BYTES_MAX: usize = WATCH_BACKLOG_BYTES / 64;

/// The open requests of one agent's watchers.
pub(super) struct Linger {
    recent_events: SharedEvents,
    clock: Arc<dyn Clock>,
    groups: Mutex<BTreeMap<Filter, Group>>,
}

/// The open requests with one filter.
#[derive(Default)]
struct Group {
    requests: u64,
    last_round: Weak<Mutex<Round>>,
}

/// Requests that get their changes from one search.
enum Round {
    /// With the earliest start, and the smallest index, of its requests.
    Open {
        start: Moment,
        after: u64,
    },
    Ended(Changes),
}

/// It counts in its group until it is dropped.
pub(super) struct OpenRequest<'a> {
    linger: &'a Linger,
    filter: &'a Filter,
    start: Moment,
    delay: Duration,
}

impl Linger {
    pub(super) fn new(recent_events: SharedEvents, clock: Arc<dyn Clock>) -> Self {
        Self { recent_events, clock, groups: Mutex::default() }
    }

    /// A request that has begun at `start`, and must be answered `within` this time.
    pub(super) fn open<'a>(&'a self, filter: &'a Filter, start: Moment, within: Duration) -> OpenRequest<'a> {
        let mut groups = lock(&self.groups);
        let group = groups.entry(filter.clone()).or_default();
        group.requests += 1;

        let delay = Duration::from_millis(group.requests / WATCHERS_PER_MS).min(DELAY_MAX).min(within);
        OpenRequest { linger: self, filter, start, delay }
    }
}

impl OpenRequest<'_> {
    /// Lets changes gather, and returns those after the index. `None` if the caller must search by itself. Cancel-safe.
    ///
    /// `search` returns the changes after an index, which may be that of another request.
    pub(super) async fn gather(&self, after: u64, search: impl FnOnce(u64) -> Changes) -> Option<Changes> {
        let Linger { recent_events, clock, .. } = self.linger;
        let rest_of_delay = |start| self.delay.saturating_sub(clock.now().since(start));
        let may_wait = || is_worthwhile(&lock(recent_events), self.filter, after);
        if self.delay.is_zero() || rest_of_delay(self.start).is_zero() || !may_wait() {
            return None;
        }

        let (round, start) = self.join_round(after);
        let mut left = rest_of_delay(start);
        while !left.is_zero() && may_wait() {
            runtime::sleep(left.min(CHECK_INTERVAL)).await;
            left = left.saturating_sub(CHECK_INTERVAL);
        }
        lock(&round).end(after, search)
    }

    /// Also returns from when its delay counts.
    fn join_round(&self, own_after: u64) -> (Arc<Mutex<Round>>, Moment) {
        let mut groups = lock(&self.linger.groups);
        let group = groups.entry(self.filter.clone()).or_default();
        if let Some(round) = group.last_round.upgrade()
            && let Round::Open { start, after } = &mut *lock(&round)
        {
            (*start, *after) = (self.start.min(*start), own_after.min(*after));
            return (round.clone(), *start);
        }

        let round = Arc::new(Mutex::new(Round::Open { start: self.start, after: own_after }));
        group.last_round = Arc::downgrade(&round);
        (round, self.start)
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        let mut groups = lock(&self.linger.groups);
        match groups.get_mut(self.filter) {
            Some(group) if group.requests > 1 => group.requests -= 1,
            _ => drop(groups.remove(self.filter)),
        }
    }
}

impl Round {
    /// The first call searches for all. Returns the part for a request with this index, if there is one.
    fn end(&mut self, own_after: u64, search: impl FnOnce(u64) -> Changes) -> Option<Changes> {
        if let Self::Open { after, .. } = *self {
            *self = Self::Ended(search(after));
        }
        let Self::Ended(Changes { changes, up_to }) = self else { return None };

        // Another request may be so far behind that it has missed changes, or that they fill the whole answer.
        let changes = changes.after(own_after);
        let has_lagged = matches!(changes.first()?.kind, ChangeKind::CurrentLeases { .. });
        (!has_lagged).then_some(Changes { changes, up_to: *up_to })
    }
}

/// Whether a watcher that has read up to this index may have changes, and can wait for more.
///
/// One without changes must join the [waiting watches](super::waiting_watches), which the events of other names can't leave behind.
fn is_worthwhile(recent: &RecentEvents, filter: &Filter, after: u64) -> bool {
    !recent.has_bytes_after(after, UNREAD_BYTES_MAX)
        && recent.after(after).is_some_and(|mut events| events.any(|event| event.may_match(filter)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        raft::EventOrigin,
        rpc::Change,
        runtime::clock::SystemClock,
        state_machine::Event,
        types::{LeaseId, Name},
    };

    fn linger() -> Linger {
        Linger::new(SharedEvents::default(), Arc::new(SystemClock))
    }

    fn answer(kind: &ChangeKind, indexes: &[u64]) -> Changes {
        let change =
            |&index| Change { index, time: Default::default(), kind: kind.clone(), set: None, cause: None };
        Changes { changes: Vec::from_iter(indexes.iter().map(change)).into(), up_to: 9 }
    }

    #[test]
    fn only_many_watchers_of_one_filter_are_delayed() {
        let (linger, [busy, other]) = (linger(), ["a", "b"].map(|it| Filter::prefix(it).unwrap()));
        let open = |filter, within| linger.open(filter, Moment::from_nanos(0), within);
        let requests = Vec::from_iter((0..3_000).map(|_| open(&busy, Duration::MAX)));
        let delay_ms = |watchers: usize| requests[watchers - 1].delay.as_millis();
        assert_eq!([1, 2, 3, 100, 3_000].map(delay_ms), [0, 1, 1, 50, 100]);
        assert_eq!(open(&other, Duration::MAX).delay, Duration::ZERO);
        assert_eq!(open(&busy, Duration::ZERO).delay, Duration::ZERO);

        drop(requests);
        assert!(lock(&linger.groups).is_empty());
    }

    #[test]
    fn watcher_lingers_only_with_changes_and_only_while_it_keeps_up() {
        let mut recent = RecentEvents::default();
        let event = Event::LockDelayEnded { name: Name::literal("a"), lease_id: LeaseId::from_bits(1) };
        let last = UNREAD_BYTES_MAX.div_ceil(event.size()) as u64;
        for index in 1..=last {
            recent.push(std::slice::from_ref(&event), &[EventOrigin { index, wall_unix_ms: 0 }]);
        }

        let lingers = |prefix, after| is_worthwhile(&recent, &Filter::prefix(prefix).unwrap(), after);
        assert!(lingers("a", 1));
        assert!(!lingers("a", 0), "it is far behind");
        assert!(!lingers("a", last) && !lingers("b", 1), "it has no change");
    }

    #[test]
    fn round_searches_once_and_gives_each_request_its_own_changes() {
        let (linger, filter) = (linger(), Filter::prefix("a").unwrap());
        let request = linger.open(&filter, Moment::from_nanos(0), Duration::MAX);
        let [(round, _), ..] = [5, 2, 8].map(|after| request.join_round(after));

        let kind = ChangeKind::LockDelayEnded { name: Name::literal("a") };
        let search = |after| {
            assert_eq!(after, 2);
            answer(&kind, &[3, 5, 6])
        };
        assert_eq!(lock(&round).end(5, search), Some(answer(&kind, &[6])));
        assert_eq!(lock(&round).end(2, |_| panic!("a second search")), Some(answer(&kind, &[3, 5, 6])));
        assert_eq!(lock(&round).end(8, |_| panic!("a second search")), None);
        assert!(!Arc::ptr_eq(&request.join_round(0).0, &round), "it has joined a round that has ended");
    }

    #[test]
    fn lag_of_one_request_is_not_reported_to_the_others() {
        let lag = ChangeKind::CurrentLeases { leases: Vec::new(), complete: true, lagged: true };
        let mut round = Round::Open { start: Moment::from_nanos(0), after: 1 };
        assert_eq!(round.end(5, |_| answer(&lag, &[9])), None);
    }
}
