//! Answers watches from this node's replica.

use std::{future::Future, sync::Arc, time::Duration};

use tokio::sync::oneshot;

use super::{linger::Linger, recent_events::SharedEvents};
use crate::{
    agent::context::NodeContext,
    raft::{Consensus, Replica, TableReadGuard},
    rpc::{Change, ChangeKind, Changes, Filter, first_page},
    runtime::{
        self,
        clock::{self, Clock},
        injected_bug::injected,
    },
    state_machine::{HolderInfo, LeaseView},
    types::limits::{WATCH_ANSWER_BYTES, WATCH_ENTRY_BYTES, WATCH_LEASES_MAX},
};

/// See the module's documentation.
pub(crate) struct WatchServer {
    consensus: Consensus,
    replica: Arc<Replica>,
    recent_events: SharedEvents,
    linger: Linger,
    clock: Arc<dyn Clock>,
}

impl WatchServer {
    pub(crate) fn new(context: &NodeContext, recent_events: SharedEvents) -> Self {
        let NodeContext { settings, consensus, replica, .. } = context.clone();
        let linger = Linger::new(recent_events.clone(), settings.clock.clone());
        Self { consensus, replica, recent_events, linger, clock: settings.clock.clone() }
    }

    /// Waits for changes after this index, and returns them. Returns no changes if the time is over first. Without an
    /// index, returns the current leases at once. Cancel-safe.
    ///
    /// `catch_up` resolves to whether this replica has caught up with the leader. It is awaited only for an unknown index.
    pub(crate) async fn wait_for_changes(
        &self,
        filter: &Filter,
        after: Option<u64>,
        within: Duration,
        catch_up: impl Future<Output = bool>,
    ) -> Changes {
        let Some(mut after) = after else {
            return self.current_leases(&self.replica.read(), filter, false);
        };
        let start = self.clock.now();
        let request = self.linger.open(filter, start, within);
        loop {
            let search = |after| self.changes_after(&self.replica.read(), filter, after);
            if let Some(found) = request.gather(after, search).await {
                return found;
            }

            let left = within.saturating_sub(self.clock.now().since(start));
            let mut waiting = {
                let reading = self.replica.read();
                let found = self.changes_after(&reading, filter, after);
                if !found.changes.is_empty() || left.is_zero() {
                    return found;
                }
                // `after` can be ahead of this replica, if the watcher was connected to an agent that has applied more entries.
                after = after.max(found.up_to);
                Waiting::new(&self.recent_events, filter)
            };
            // The entries in between have nothing for this watch. So it doesn't lag if their events are gone.
            if let Ok(woken) = runtime::timeout(left, &mut waiting.woken).await {
                after = woken.map_or(after, |first| after.max(first.saturating_sub(1)));
                continue;
            }
            let is_ahead = || after > self.replica.read().index();
            if is_ahead() && catch_up.await && is_ahead() {
                // The cluster has no such index. It comes from another cluster, or the watcher invented it.
                return self.current_leases(&self.replica.read(), filter, true);
            }
            let reading = self.replica.read();
            let passed = waiting.woken.try_recv().map_or(reading.index(), |first| first.saturating_sub(1));
            return self.changes_after(&reading, filter, after.max(passed));
        }
    }

    /// The changes after this index that this replica has applied, as many as fit into a response. While the table is locked, the
    /// history ends exactly at its state.
    fn changes_after(&self, reading: &TableReadGuard<'_>, filter: &Filter, after: u64) -> Changes {
        let history = runtime::lock(&self.recent_events);
        injected!(WatchSkipsEntry => let after = after + u64::from(after > 0));
        let Some(events) = history.after(after) else {
            return self.current_leases(reading, filter, true);
        };
        let (mut changes, mut bytes) = (Vec::new(), 0);
        // The last entry so far, and the size of the changes before it.
        let (mut index, mut bytes_before) = (after, 0);
        for event in events.filter(|event| event.may_match(filter)) {
            // The changes of one entry stay together, because a watcher continues after an index.
            if event.index() > index {
                if bytes >= WATCH_ANSWER_BYTES {
                    return Changes { changes: changes.into(), up_to: index };
                }
                (index, bytes_before) = (event.index(), bytes);
            }
            let first = changes.len();
            event.add_changes(filter, &mut changes);
            bytes += changes[first..].iter().map(Change::size).sum::<usize>();
            // Each name of a set has a change of its own, so an entry can be too large for some watchers.
            if bytes - bytes_before > WATCH_ENTRY_BYTES {
                return self.current_leases(reading, filter, true);
            }
        }
        Changes { changes: changes.into(), up_to: reading.index() }
    }

    fn current_leases(&self, reading: &TableReadGuard<'_>, filter: &Filter, lagged: bool) -> Changes {
        let age = self.consensus.replica_age_at(reading.index());
        let lease = |view: LeaseView<'_>| (view.name.clone(), HolderInfo { age, ..view.info() });
        let (leases, more) = match filter {
            Filter::Name(name) => first_page(reading.table().holders(name).map(lease), WATCH_LEASES_MAX),
            Filter::Prefix(prefix) => {
                first_page(reading.table().leases(prefix, None).map(lease), WATCH_LEASES_MAX)
            }
        };
        let index = reading.index();
        let kind = ChangeKind::CurrentLeases { leases, complete: !more, lagged };
        Changes {
            changes: vec![Change { index, time: clock::wall_now(), kind, set: None, cause: None }].into(),
            up_to: index,
        }
    }
}

/// A watch that waits for an event, until it is dropped.
struct Waiting<'a> {
    events: &'a SharedEvents,
    filter: &'a Filter,
    number: u64,
    /// Gets the index of the first entry that may have changes for it.
    woken: oneshot::Receiver<u64>,
}

impl<'a> Waiting<'a> {
    /// The table must be locked since the last search.
    fn new(events: &'a SharedEvents, filter: &'a Filter) -> Self {
        let (number, woken) = runtime::lock(events).waiting.add(filter);
        Self { events, filter, number, woken }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        runtime::lock(self.events).waiting.remove(self.filter, self.number);
    }
}
