//! Reports the position in the queue during the wait.
//!
//! A set has a position in the queue of each of its names. The report is about one name that is in the way.

use std::{
    convert::Infallible,
    future::{pending, ready},
    time::Duration,
};

use leasehold::{
    Client,
    diagnostics::find_other_total,
    errors::ReadError,
    leases::{HolderInfo, Mode, Name},
};

use super::{
    reporter::{QueueReport, Reporter},
    request::RequestedNames,
};
use crate::runtime;

/// Without `--json`, the queue is reported only if the wait takes longer than this.
const SHOW_QUEUE_AFTER: Duration = Duration::from_secs(1);
/// Query the queue at least this often, in case a query failed and no change follows.
const QUEUE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// So many leases in a subtree are searched for one that is in the way.
const SEARCHED_LEASES_MAX: usize = 100;

/// Reports the position in the queue whenever it changes.
pub(super) async fn report_queue(
    client: &Client,
    requested: &RequestedNames,
    reporter: &Reporter,
) -> Infallible {
    if !reporter.is_json() {
        runtime::sleep(SHOW_QUEUE_AFTER).await;
    }
    let mut reported = None;
    let mut watched = requested.first.clone();
    let mut changes = client.watch(watched.as_str()).await.ok();
    loop {
        if let Ok(Some(report)) = find_name_in_the_way(client, requested, &watched).await {
            reporter.queued(requested, &report, reported.as_ref());
            let is_other_name = report.name != watched;
            watched = report.name.clone();
            reported = Some(report);
            if !reporter.shows_changes() {
                pending::<!>().await;
            }
            if is_other_name {
                // Query again, because the name may have changed before this watch.
                changes = client.watch(watched.as_str()).await.ok();
                continue;
            }
        }
        match &mut changes {
            Some(changes) => drop(runtime::timeout(QUEUE_CHECK_INTERVAL, changes.next()).await),
            None => runtime::sleep(QUEUE_CHECK_INTERVAL).await,
        }
    }
}

/// The queue of a name that keeps this client waiting, or else that of `last`, which did so before. `None` if this client
/// is not in the queue.
async fn find_name_in_the_way(
    client: &Client,
    requested: &RequestedNames,
    last: &Name,
) -> Result<Option<QueueReport>, ReadError> {
    let Some(report) = query_queue(client, last).await? else { return Ok(None) };
    let mode = report.mode;
    let conflicts = |holder: &HolderInfo| mode != Mode::Shared || holder.mode != Mode::Shared;
    let is_held = |report: &QueueReport| report.holder.as_ref().is_some_and(conflicts);
    if requested.is_any || is_held(&report) {
        return Ok(Some(report));
    }
    let mut candidates: Vec<Name> = requested.names.iter().chain(&requested.subtrees).cloned().collect();
    for root in &requested.subtrees {
        // A root of the greatest length has nothing below it.
        let Ok(prefix) = Name::new(format!("{root}/")) else { continue };
        let (leases, _) = client.leases(prefix.as_str(), None, SEARCHED_LEASES_MAX).await?;
        candidates.extend(leases.into_iter().find(|(_, holder)| conflicts(holder)).map(|(name, _)| name));
    }
    // A holder says more than an earlier waiter does.
    let mut best = report;
    for name in candidates.iter().filter(|name| *name != last) {
        let Some(report) = query_queue(client, name).await? else { return Ok(None) };
        if is_held(&report) {
            return Ok(Some(report));
        }
        if best.position == 1 && report.position > 1 {
            best = report;
        }
    }
    Ok(Some(best))
}

/// The queue of a name, if this client waits in it.
async fn query_queue(client: &Client, name: &Name) -> Result<Option<QueueReport>, ReadError> {
    let report = client.inspect(name.as_str()).await?;
    let Some(own) = report.waiters.iter().find(|waiter| waiter.node == client.node()) else {
        return Ok(None);
    };
    let (position, waiters, mode) = (own.position, report.waiter_count, own.mode);
    let holder = report.holders.first().cloned();
    let other_total = match &holder {
        Some(holder) => find_other_total(mode, holder, ready(Ok(report))).await,
        None => None,
    };
    Ok(Some(QueueReport { name: name.clone(), position, waiters, mode, holder, other_total }))
}
