//! [`SharedWatch`]: one watch on a prefix, in place of many of the library's own watches on single names.
//!
//! A watch is a request that stays open, and a client has places for a limited number. Observers of elections and leases that yield
//! can't be refused. So only the first ones watch their own names, and all others subscribe to one watch on the prefix that their names
//! have in common. It costs the changes of other names with that prefix, which is why a few don't use it.
//!
//! **No change is missed silently:** a subscriber gets each change after the position of the shared watch. Where it lacks earlier ones,
//! it has a [`Gap`], which it closes by reading the current leases of its name at that position or a later one.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Cursor;
use crate::{
    lease::requester::Requester,
    rpc::{Change, ChangeList, Filter, RequestError},
    runtime::{self, lock},
    types::{Name, NodeId},
};

/// How many changes wait for one subscriber. If it is further behind, it gets a gap instead.
const BACKLOG_MAX: usize = 1_024;

/// The shared watch of one agent or client. It runs while it has subscribers.
#[derive(Default)]
pub(super) struct SharedWatch {
    /// By name, and by a number that tells the subscribers of one name apart.
    inboxes: BTreeMap<(String, u64), Inbox>,
    last_number: u64,
    /// The watched prefix, and what ends its task.
    running: Option<(String, DropGuard)>,
    /// [`Cursor::node`] and [`Cursor::after`] after the last answer.
    position: Option<(NodeId, u64)>,
    /// Whether the client may not read the prefix, or has stopped.
    has_failed: bool,
}

/// What waits for one subscriber.
#[derive(Default)]
struct Inbox {
    changes: Vec<Change>,
    gap: Option<Gap>,
    /// How many gaps it has had.
    gaps: u64,
    /// The index of the current leases that have closed the last gap. They may be ahead of the shared watch.
    read_at: u64,
    wake: Arc<Notify>,
}

/// A subscriber lacks changes up to an index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Gap {
    /// Indexes don't order two gaps, because they begin again in a new cluster.
    number: u64,
    up_to: u64,
}

/// What a subscriber does next.
pub(super) enum Delivery {
    /// It reports these. A change of a subtree above its name may have any name.
    Changes(ChangeList),
    /// It reads the current leases, and calls [`Subscription::close`].
    Gap(Gap),
    /// It watches its own name after all.
    Failed,
}

/// A name has an inbox at the shared watch until this is dropped.
pub(super) struct Subscription {
    shared: Arc<Mutex<SharedWatch>>,
    key: (String, u64),
    wake: Arc<Notify>,
}

impl Subscription {
    /// Starts the shared watch again with a shorter prefix, if it doesn't cover the name.
    pub(super) fn new(shared: &Arc<Mutex<SharedWatch>>, requester: &Arc<dyn Requester>, name: &Name) -> Self {
        let mut state = lock(shared);
        state.last_number += 1;
        let key = (name.to_string(), state.last_number);
        let mut inbox = Inbox::default();
        if let Some((_, index)) = state.position {
            inbox.open_gap(index);
        }
        let subscription = Self { shared: shared.clone(), key: key.clone(), wake: inbox.wake.clone() };
        state.inboxes.insert(key, inbox);

        let watched = state.running.as_ref().map(|(prefix, _)| prefix.as_str());
        if state.has_failed || watched.is_some_and(|prefix| name.as_str().starts_with(prefix)) {
            return subscription;
        }

        // The new task continues at the position of the old one, so the other subscribers get no gap.
        let prefix = common_prefix(watched.unwrap_or(name.as_str()), name.as_str()).to_owned();
        let mut cursor = Cursor::new(requester.clone(), Filter::Prefix(prefix.clone()), None);
        if let Some((node, index)) = state.position {
            (cursor.node, cursor.after) = (node, Some(index));
        }
        let task = Task { shared: shared.clone(), replaced: CancellationToken::new() };
        state.running = Some((prefix, task.replaced.clone().drop_guard()));
        drop(state);

        requester.spawn_abortable(Box::pin(async move {
            runtime::select2(task.replaced.cancelled(), task.run(cursor)).await;
        }));
        subscription
    }

    /// Cancel-safe. A gap is delivered until it is closed.
    pub(super) async fn next(&self) -> Delivery {
        loop {
            // Created before the look, so that a delivery after the look notifies it.
            let woken = self.wake.notified();
            if let Some(delivery) = self.try_next() {
                return delivery;
            }
            woken.await;
        }
    }

    fn try_next(&self) -> Option<Delivery> {
        let mut state = lock(&self.shared);
        let has_failed = state.has_failed;
        let inbox = state.inboxes.get_mut(&self.key)?;
        match inbox.gap {
            None if !inbox.changes.is_empty() => {
                Some(Delivery::Changes(std::mem::take(&mut inbox.changes).into()))
            }
            _ if has_failed => Some(Delivery::Failed),
            gap => gap.map(Delivery::Gap),
        }
    }

    /// Whether the current leases at this index close the gap. They don't if their agent is behind that of the shared watch.
    pub(super) fn close(&self, gap: Gap, index: u64) -> bool {
        let mut state = lock(&self.shared);
        match state.inboxes.get_mut(&self.key) {
            Some(inbox) if inbox.gap == Some(gap) && index >= gap.up_to => {
                inbox.changes.retain(|change| change.index > index);
                (inbox.gap, inbox.read_at) = (None, index);
                true
            }
            _ => false,
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = lock(&self.shared);
        state.inboxes.remove(&self.key);
        if state.inboxes.is_empty() {
            *state = SharedWatch::default();
        }
    }
}

impl Inbox {
    fn open_gap(&mut self, up_to: u64) {
        self.changes.clear();
        self.gaps += 1;
        (self.gap, self.read_at) = (Some(Gap { number: self.gaps, up_to }), up_to);
        self.wake.notify_waiters();
    }

    fn push(&mut self, change: &Change) {
        if self.changes.len() >= BACKLOG_MAX {
            self.open_gap(change.index);
        } else if change.index > self.read_at {
            self.changes.push(change.clone());
            self.wake.notify_waiters();
        }
    }
}

impl SharedWatch {
    fn deliver(&mut self, change: &Change) {
        let Some(name) = change.kind.name() else {
            return self.inboxes.values_mut().for_each(|inbox| inbox.open_gap(change.index));
        };

        let root = change.set.as_ref().and_then(|set| set.subtree.as_ref());
        let name = root.unwrap_or(name).to_string();
        for (_, inbox) in self.inboxes.range_mut((name.clone(), 0)..=(name, u64::MAX)) {
            inbox.push(change);
        }

        if let Some(root) = root {
            let below = format!("{root}/");
            let from_below = self.inboxes.range_mut((below.clone(), 0)..);
            for (_, inbox) in from_below.take_while(|((name, _), _)| name.starts_with(&below)) {
                inbox.push(change);
            }
        }
    }
}

/// Watches one prefix. Any end but its replacement is a failure, also an abort.
struct Task {
    shared: Arc<Mutex<SharedWatch>>,
    /// Is cancelled under the lock.
    replaced: CancellationToken,
}

impl Task {
    async fn run(&self, mut cursor: Cursor) {
        let failure = loop {
            if let Err(failure) = cursor.ask_once().await {
                break failure;
            }

            let mut state = lock(&self.shared);
            if self.replaced.is_cancelled() {
                return;
            }
            std::mem::take(&mut cursor.ready).iter().for_each(|change| state.deliver(change));
            state.position = cursor.after.map(|index| (cursor.node, index));
        };

        if let RequestError::Refused(reason) = failure {
            tracing::info!(
                filter = ?cursor.filter,
                reason = reason.text,
                "observers and leases that yield can't share a watch, so a thousand of them will report late"
            );
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let mut state = lock(&self.shared);
        if !self.replaced.is_cancelled() {
            state.has_failed = true;
            state.inboxes.values().for_each(|inbox| inbox.wake.notify_waiters());
        }
    }
}

/// The longest beginning of both texts that can be watched.
fn common_prefix<'a>(one: &'a str, other: &str) -> &'a str {
    let common_len = one.bytes().zip(other.bytes()).take_while(|(one, other)| one == other).count();
    let mut prefixes = (0..=common_len).rev().filter_map(|len| one.get(..len));
    prefixes.find(|prefix| Filter::prefix(prefix).is_ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::ChangeKind;

    /// A subscriber of `a`, without a task.
    fn subscribe() -> Subscription {
        let (key, inbox) = (("a".to_owned(), 1), Inbox::default());
        let wake = inbox.wake.clone();
        let shared = SharedWatch { inboxes: [(key.clone(), inbox)].into(), ..SharedWatch::default() };
        Subscription { shared: Arc::new(Mutex::new(shared)), key, wake }
    }

    fn deliver(to: &Subscription, index: u64, name: Option<&'static str>) {
        let kind = match name {
            Some(name) => ChangeKind::LockDelayEnded { name: Name::literal(name) },
            None => ChangeKind::CurrentLeases { leases: Vec::new(), complete: true, lagged: true },
        };
        lock(&to.shared).deliver(&Change { index, time: Default::default(), kind, set: None, cause: None });
    }

    fn gap(of: &Subscription) -> Gap {
        let Some(Delivery::Gap(gap)) = of.try_next() else { panic!("there is no gap") };
        gap
    }

    #[test]
    fn subscriber_gets_each_change_of_its_name_after_the_leases_that_it_has_read() {
        let subscription = subscribe();
        deliver(&subscription, 10, None);
        deliver(&subscription, 11, Some("a"));
        assert!(!subscription.close(gap(&subscription), 9), "that agent is behind");
        assert!(subscription.close(gap(&subscription), 12));

        for (index, name) in [(12, "a"), (13, "a"), (13, "a"), (14, "ab"), (15, "a")] {
            deliver(&subscription, index, Some(name));
        }
        let Some(Delivery::Changes(changes)) = subscription.try_next() else { panic!("there is no change") };
        assert_eq!(changes.iter().map(|change| change.index).collect::<Vec<_>>(), [13, 13, 15]);
        assert!(subscription.try_next().is_none());
    }

    #[test]
    fn leases_of_an_earlier_cluster_close_no_gap_of_the_next() {
        let subscription = subscribe();
        deliver(&subscription, 500, None);
        let earlier = gap(&subscription);
        deliver(&subscription, 3, None);
        assert!(!subscription.close(earlier, 500));
        assert!(subscription.close(gap(&subscription), 3));
    }

    #[test]
    fn subscriber_that_takes_nothing_gets_a_gap() {
        let subscription = subscribe();
        (1..=BACKLOG_MAX as u64 + 1).for_each(|index| deliver(&subscription, index, Some("a")));
        assert_eq!(gap(&subscription).up_to, BACKLOG_MAX as u64 + 1);
    }

    #[test]
    fn common_prefix_ends_between_two_characters() {
        assert_eq!(common_prefix("tenant/17", "tenant/1"), "tenant/1");
        assert_eq!(common_prefix("tenant/ä", "tenant/ö"), "tenant/");
        assert_eq!(common_prefix("a", "b"), "");
    }
}
