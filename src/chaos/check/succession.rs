//! Rule L12: one cluster at a time.

use std::time::Duration;

use super::Violation;
use crate::{
    chaos::history::{ClusterRun, History, LeaseRun},
    types::LeaseId,
};

/// No cluster makes its first grant while an earlier one runs, or has a valid lease, and the earlier one never grants again. A
/// disaster recovery is no new cluster.
#[must_use]
pub fn l12(history: &History) -> Vec<Violation> {
    let granting = history.clusters.iter().filter_map(|(id, run)| Some((run.first_grant()?, *id, run)));
    let mut clusters = Vec::from_iter(granting);
    clusters.sort_by_key(|(first_grant, ..)| *first_grant);

    let mut found = Vec::new();
    for (position, (at, id, _)) in clusters.iter().enumerate() {
        for (_, earlier, run) in
            clusters.iter().take(position).filter(|(_, other, _)| !other.has_same_origin(*id))
        {
            let fact = if runs(history, run, *at) {
                "runs"
            } else if history.keeps_drift_bound
                && run.leases.iter().any(|lease| is_valid(history, lease, *at))
            {
                "has a valid lease"
            } else if run.leases.values().any(|lease| lease.granted > *at) {
                "is only stopped, and grants again later"
            } else {
                continue;
            };
            let text = format!("two clusters: {id} makes its first grant while {earlier} {fact}");
            found.push(Violation::new("L12", *at, text));
        }
    }
    found
}

/// Directories may reopen later, only to find their successor. So only the processes count that exist at this time.
fn runs(history: &History, cluster: &ClusterRun, at: Duration) -> bool {
    let has_begun = |process: usize| history.processes.get(process).is_some_and(|run| run.from <= at);
    cluster.last_commits.iter().any(|(process, committed)| *committed > at && has_begun(*process))
}

/// The work of a holder may outlive its process, so only the log and the ttl end a lease.
fn is_valid(history: &History, (id, lease): (&LeaseId, &LeaseRun), at: Duration) -> bool {
    let renewed = history.last_renewals.get(id).map_or(lease.granted, |sent| lease.granted.max(*sent));
    let until = lease.ended.unwrap_or(Duration::MAX).min(renewed + lease.ttl);
    (lease.granted..until).contains(&at)
}
