//! [`QueueWatch`]: tells a lease that yields when its queue may have a new waiter.
//!
//! A watch is a request that stays open, and a client can have only [`REQUESTS_IN_FLIGHT_MAX`] of those. So only the first leases watch
//! their own names. All others share one watch on the prefix that their names have in common. It costs the changes of other names with
//! that prefix, which is why a few leases don't use it.
//!
//! **No waiter is missed:** each start of a watch reports the current leases, which makes its leases read their queues. A lease that
//! joins a running watch reads its queue at once. Such a read is linearizable, so it comes after the start of the watch.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::RETRY_PAUSE;
use crate::{
    error::ReadError,
    lease::{ClusterHandle, Watch},
    rpc::{Change, ChangeKind, Filter},
    runtime::{self, lock},
    types::{Name, limits::REQUESTS_IN_FLIGHT_MAX},
};

/// How many leases have a watch of their own. Most places for watches are the program's.
const OWN_WATCHES_MAX: usize = REQUESTS_IN_FLIGHT_MAX / 16;

/// The watches of the leases of one agent or client.
pub(in crate::lease) struct QueueWatches {
    own: Arc<Semaphore>,
    shared: Mutex<SharedWatch>,
}

#[derive(Default)]
struct SharedWatch {
    /// By name, and by a number that tells the leases on one name apart.
    leases: BTreeMap<(String, u64), Arc<Notify>>,
    last_number: u64,
    /// The watched prefix, and what ends its task.
    running: Option<(String, DropGuard)>,
    /// Whether the client lacks the permission to read that prefix. Then each lease watches its own name after all.
    is_refused: bool,
}

/// See the module's documentation.
pub(super) struct QueueWatch<'a> {
    cluster: &'a ClusterHandle,
    name: &'a Name,
    source: Source<'a>,
}

enum Source<'a> {
    Own { watch: Box<Watch>, _place: Option<OwnedSemaphorePermit> },
    Shared(Subscription<'a>),
}

/// A lease uses the shared watch until this is dropped.
struct Subscription<'a> {
    shared: &'a Mutex<SharedWatch>,
    key: (String, u64),
    wake: Arc<Notify>,
}

impl Default for QueueWatches {
    fn default() -> Self {
        Self { own: Arc::new(Semaphore::new(OWN_WATCHES_MAX)), shared: Mutex::default() }
    }
}

impl<'a> QueueWatch<'a> {
    pub(super) fn new(cluster: &'a ClusterHandle, name: &'a Name) -> Self {
        let source = match cluster.context.renewer.yields.watches.own.clone().try_acquire_owned() {
            Ok(place) => Source::own(cluster, name, Some(place)),
            Err(_) => Source::Shared(Subscription::new(cluster, name)),
        };
        Self { cluster, name, source }
    }

    /// Waits until a waiter may have queued after the log index `last_tested`. Returns false if the agent or client has stopped.
    pub(super) async fn changed(&mut self, last_tested: Option<u64>) -> bool {
        loop {
            match &mut self.source {
                Source::Own { watch, .. } => match watch.next().await {
                    None => return false,
                    Some(Change { kind: ChangeKind::CurrentLeases { .. }, .. }) => return true,
                    Some(Change { kind: ChangeKind::Queued { .. }, index, .. })
                        if Some(index) > last_tested =>
                    {
                        return true;
                    }
                    Some(_) => {}
                },
                Source::Shared(subscription) => {
                    subscription.wake.notified().await;
                    if !lock(subscription.shared).is_refused {
                        return true;
                    }
                    self.source = Source::own(self.cluster, self.name, None);
                }
            }
        }
    }
}

impl Source<'_> {
    fn own(cluster: &ClusterHandle, name: &Name, place: Option<OwnedSemaphorePermit>) -> Self {
        let watch = Watch::new(cluster.requester().clone(), Filter::Name(name.clone()), 0);
        Self::Own { watch: Box::new(watch.with_current_leases()), _place: place }
    }
}

impl<'a> Subscription<'a> {
    /// Adds the lease to the shared watch. Starts that watch again with a shorter prefix, if it doesn't cover the name.
    fn new(cluster: &'a ClusterHandle, name: &Name) -> Self {
        let shared = &cluster.context.renewer.yields.watches.shared;
        let mut state = lock(shared);
        state.last_number += 1;
        let key = (name.to_string(), state.last_number);
        let wake = Arc::new(Notify::new());
        state.leases.insert(key.clone(), wake.clone());

        let watched = state.running.as_ref().map(|(prefix, _)| prefix.as_str());
        if state.is_refused || watched.is_some_and(|prefix| name.as_str().starts_with(prefix)) {
            wake.notify_one();
            return Self { shared, key, wake };
        }

        let prefix = common_prefix(watched.unwrap_or(name.as_str()), name.as_str()).to_owned();
        let end = CancellationToken::new();
        state.running = Some((prefix.clone(), end.clone().drop_guard()));
        drop(state);

        let watcher = cluster.clone();
        cluster.requester().spawn_abortable(Box::pin(async move {
            runtime::select2(end.cancelled(), watch_prefix(&watcher, prefix)).await;
        }));
        Self { shared, key, wake }
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut state = lock(self.shared);
        state.leases.remove(&self.key);
        if state.leases.is_empty() {
            *state = SharedWatch::default();
        }
    }
}

impl SharedWatch {
    /// Wakes the leases whose names begin with this text.
    fn wake_prefix(&self, prefix: &str) {
        let from_prefix = self.leases.range((prefix.to_owned(), 0)..);
        for (_, wake) in from_prefix.take_while(|((name, _), _)| name.starts_with(prefix)) {
            wake.notify_one();
        }
    }

    fn wake_name(&self, name: &Name) {
        for (_, wake) in self.leases.range((name.to_string(), 0)..=(name.to_string(), u64::MAX)) {
            wake.notify_one();
        }
    }

    fn handle(&self, change: &Change) {
        match (&change.kind, change.set.as_ref().and_then(|set| set.subtree.as_ref())) {
            (ChangeKind::CurrentLeases { .. }, _) => self.wake_prefix(""),
            (ChangeKind::Queued { name, .. }, None) => self.wake_name(name),
            (ChangeKind::Queued { .. }, Some(root)) => {
                self.wake_name(root);
                self.wake_prefix(&format!("{root}/"));
            }
            _ => {}
        }
    }
}

/// The task of the shared watch.
async fn watch_prefix(cluster: &ClusterHandle, prefix: String) {
    let shared = &cluster.context.renewer.yields.watches.shared;

    // A watch doesn't report a refusal, so a read asks for the same permission first.
    loop {
        match cluster.leases_page(&prefix, None, 1, false).await {
            Ok(_) => break,
            Err(ReadError::Unavailable { .. }) => runtime::sleep(RETRY_PAUSE).await,
            Err(_) => {
                let mut state = lock(shared);
                state.is_refused = true;
                return state.wake_prefix("");
            }
        }
    }

    let mut watch = Watch::new(cluster.requester().clone(), Filter::Prefix(prefix), 0).with_current_leases();
    while let Some(change) = watch.next().await {
        lock(shared).handle(&change);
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

    #[test]
    fn common_prefix_ends_between_two_characters() {
        assert_eq!(common_prefix("tenant/17", "tenant/1"), "tenant/1");
        assert_eq!(common_prefix("tenant/ä", "tenant/ö"), "tenant/");
        assert_eq!(common_prefix("a", "b"), "");
    }
}
