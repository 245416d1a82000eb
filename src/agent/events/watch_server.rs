//! Answers watches from this node's replica.

use std::time::Duration;

use crate::{
    agent::node::Node,
    raft::TableReadGuard,
    rpc::{Change, ChangeKind, Changes, Filter},
    runtime::{self, clock, injected_bug::injected},
    state_machine::{HolderInfo, LeaseView},
    types::limits::{WATCH_ANSWER_BYTES, WATCH_LEASES_MAX},
};

/// The timeout for finding out whether an unknown index is missing only in this replica, or in the whole cluster.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits for changes after this index, and returns them. Returns no changes if the time is over first. Without an
/// index, returns the current leases at once. Cancel-safe.
pub(crate) async fn wait_for_changes(
    node: &Node,
    filter: &Filter,
    after: Option<u64>,
    within: Duration,
) -> Changes {
    let Some(mut after) = after else {
        return current_leases(node, &node.replica.read(), filter, false);
    };
    let start = node.clock.now();
    loop {
        let found = changes_after(node, filter, after);
        let left = within.saturating_sub(node.clock.now().since(start));
        if !found.changes.is_empty() || left.is_zero() {
            return found;
        }
        // Entries that were searched are not searched again. `after` can be ahead of this replica, if the watcher was
        // connected to an agent that has applied more entries.
        after = after.max(found.up_to);
        if runtime::timeout(left, node.replica.wait_for_applied(after.saturating_add(1))).await.is_err() {
            let is_ahead = || after > node.replica.read().index();
            if is_ahead() && node.catch_up(CATCH_UP_TIMEOUT).await.is_ok() && is_ahead() {
                // The cluster has no such index. It comes from another cluster, or the watcher invented it.
                return current_leases(node, &node.replica.read(), filter, true);
            }
            return changes_after(node, filter, after);
        }
    }
}

/// The changes after this index that this replica has applied, as many as fit into a response.
fn changes_after(node: &Node, filter: &Filter, after: u64) -> Changes {
    // While the table is locked, the history ends exactly at its state.
    let reading = node.replica.read();
    let history = node.apply_notifier.recent_events();
    injected!(WatchSkipsEntry => let after = after + u64::from(after > 0));
    let Some(entries) = history.after(after) else {
        return current_leases(node, &reading, filter, true);
    };
    let (mut changes, mut bytes) = (Vec::new(), 0);
    for entry in entries {
        // The changes of one entry stay together, because a watcher continues after an index.
        let first = changes.len();
        let to_change = |event| Change::new(entry.index, entry.wall_unix_ms, event, filter);
        changes.extend(entry.events.iter().filter_map(to_change));
        bytes += changes.iter().skip(first).map(Change::size).sum::<usize>();
        if bytes >= WATCH_ANSWER_BYTES {
            return Changes { changes, up_to: entry.index };
        }
    }
    Changes { changes, up_to: reading.index() }
}

fn current_leases(node: &Node, reading: &TableReadGuard<'_>, filter: &Filter, lagged: bool) -> Changes {
    let age = node.replica_age();
    let lease = |view: LeaseView<'_>| (view.name.clone(), HolderInfo { age, ..view.info() });
    let (leases, complete) = match filter {
        Filter::Name(name) => take_max(reading.table().holders(name).map(lease)),
        Filter::Prefix(prefix) => take_max(reading.table().leases(prefix, None).map(lease)),
    };
    let index = reading.index();
    let kind = ChangeKind::CurrentLeases { leases, complete, lagged };
    Changes { changes: vec![Change { index, time: clock::wall_now(), kind }], up_to: index }
}

/// The first [`WATCH_LEASES_MAX`] items, and whether these are all.
fn take_max<T>(mut items: impl Iterator<Item = T>) -> (Vec<T>, bool) {
    (items.by_ref().take(WATCH_LEASES_MAX).collect(), items.next().is_none())
}
