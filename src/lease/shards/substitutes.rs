//! The assignment of a group in which shards fail. A pure function; without failures, it is that of `assignment.rs`.
//!
//! 1. **A failing worker has no share,** and gets only its trial. The others divide all shards as if it had left.
//! 2. **A failed shard keeps its place** in the share of a worker that reports it. Otherwise that worker would get a shard that
//!    works in exchange, and a shard that fails everywhere would disturb one after the other.
//! 3. **A substitute gets the failed shard** besides its share: the worker with the fewest shards that doesn't report it. If all
//!    report it, it has no owner until one of them tries again.

use std::collections::BTreeMap;

use super::{
    assignment::{Ownership, assign},
    status::FailureReport,
};
use crate::types::{Token, sort_by_key};

/// The position of the worker for each of `count` shards, among workers with these reports.
pub(super) fn assign_with_failures(
    count: usize,
    reports: &[&FailureReport],
    leases: &[Ownership],
) -> Vec<Option<usize>> {
    let all_fail = reports.iter().all(|report| report.is_failing);
    let sharing =
        Vec::from_iter((0..reports.len()).filter(|worker| all_fail || !reports[*worker].is_failing));
    let leases = leases
        .iter()
        .filter_map(|lease| Some(Ownership { worker: sharing.binary_search(&lease.worker).ok()?, ..*lease }));
    let owners = divide(count, &Vec::from_iter(sharing.iter().map(|worker| reports[*worker])), leases);
    let mut owners = Vec::from_iter(owners.into_iter().map(|owner| Some(sharing[owner?])));
    // The oldest worker has the last word.
    for (worker, report) in reports.iter().enumerate().rev() {
        if let Some(owner) = report.trial.and_then(|shard| owners.get_mut(shard as usize)) {
            *owner = Some(worker);
        }
    }
    owners
}

/// Steps 2 and 3.
fn divide(
    count: usize,
    reports: &[&FailureReport],
    leases: impl Iterator<Item = Ownership>,
) -> Vec<Option<usize>> {
    // The places of failed shards are like leases that are younger than all others.
    let (mut places, mut is_failed) = (Vec::new(), vec![false; count]);
    for (worker, report) in reports.iter().enumerate() {
        for shard in report.failed.iter().map(|shard| *shard as usize).filter(|shard| *shard < count) {
            places.push(Ownership { token: Token::new(u64::MAX), shard, worker });
            is_failed[shard] = true;
        }
    }
    let (on_failed, on_others): (Vec<_>, Vec<_>) =
        leases.filter(|lease| lease.shard < count).partition(|lease| is_failed[lease.shard]);
    places.extend(on_others);

    let mut loads = Loads { reports, counts: vec![0; reports.len()] };
    let mut owners = vec![None; count];
    for (shard, worker) in assign(count, reports.len(), places).into_iter().enumerate() {
        if !is_failed[shard] {
            owners[shard] = Some(worker);
        }
        loads.counts[worker] += usize::from(!is_failed[shard] || !loads.accepts(worker, shard));
    }
    choose_substitutes(&mut owners, loads, on_failed);
    owners
}

/// Gives each shard without an owner to a worker that accepts it. A substitute keeps its lease, unless the loads are uneven.
fn choose_substitutes(owners: &mut [Option<usize>], mut loads: Loads<'_>, mut leases: Vec<Ownership>) {
    // Each lease, with the load of its worker up to this one. So a shard that comes and fails displaces no older lease.
    let mut kept = Vec::new();
    leases.sort_unstable();
    for Ownership { shard, worker, .. } in leases {
        if owners[shard].is_none() && loads.accepts(worker, shard) {
            owners[shard] = Some(worker);
            loads.counts[worker] += 1;
            kept.push((shard, loads.counts[worker]));
        }
    }

    // First the room of each worker, and then its shards in the order of their indexes. So a grant changes nothing for the others.
    let free = Vec::from_iter((0..owners.len()).filter(|shard| owners[*shard].is_none()));
    let (mut planned, mut room) = (loads.clone(), BTreeMap::<usize, usize>::new());
    for shard in &free {
        if let Some(worker) = planned.least_loaded(*shard) {
            planned.counts[worker] += 1;
            *room.entry(worker).or_default() += 1;
        }
    }
    if room.is_empty() {
        // Only one move at a time, and none while a shard waits for its substitute. Then the shard goes to the worker for which it was
        // released, and each move makes the loads more even. With several, workers that accept different shards could trade for ever.
        sort_by_key(&mut kept, |(_, load)| std::cmp::Reverse(*load));
        let moved = kept.into_iter().find_map(|(shard, load)| {
            Some((shard, loads.least_loaded(shard).filter(|other| loads.counts[*other] + 1 < load)?))
        });
        if let Some((shard, other)) = moved {
            owners[shard] = Some(other);
        }
        return;
    }
    for shard in free {
        let with_room = room.iter_mut().find(|(worker, left)| **left > 0 && loads.accepts(**worker, shard));
        let with_room = with_room.map(|(worker, left)| {
            *left -= 1;
            *worker
        });
        owners[shard] = with_room.or_else(|| planned.least_loaded(shard));
    }
}

/// For each worker, the number of its shards and of the places that its failed shards keep.
#[derive(Clone)]
struct Loads<'a> {
    reports: &'a [&'a FailureReport],
    counts: Vec<usize>,
}

impl Loads<'_> {
    fn accepts(&self, worker: usize, shard: usize) -> bool {
        !self.reports[worker].failed.contains(&(shard as u32))
    }

    /// Of the workers that accept the shard.
    fn least_loaded(&self, shard: usize) -> Option<usize> {
        let accepting = (0..self.counts.len()).filter(|worker| self.accepts(*worker, shard));
        accepting.min_by_key(|worker| self.counts[*worker])
    }
}

#[cfg(test)]
#[path = "tests/substitutes.rs"]
mod tests;
