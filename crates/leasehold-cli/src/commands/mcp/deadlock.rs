//! Finds callers that wait for each other, in one server or in several.
//!
//! The cluster lists all leases and waiters, and their metadata names the callers. So every server finds the same cycle, and
//! tells its own callers. The caller that began to wait last is asked to give way.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use leasehold::Client;

use super::session::Session;
use crate::commands::claims::{
    overlaps::{Waiter, read_holders, read_waiters},
    party::{Caller, Party},
    target::{Extent, Target},
    text::{describe_party, quote_extent, shorten},
};

/// How many waiting requests are searched. Each of them is compared with every lease.
const REQUESTS_MAX: usize = 1_000;

/// A lease, or a request in the queue.
struct Use {
    party: Party,
    extents: Vec<Extent>,
    is_shared: bool,
    is_set: bool,
    is_any: bool,
}

impl Use {
    fn conflicts(&self, request: &Self, extent: &Extent) -> bool {
        self.party != request.party
            && !(self.is_shared && request.is_shared)
            && self.extents.iter().any(|own| own.overlaps(extent))
    }
}

/// The requests that one request waits for, at one of its names.
struct Obstacles {
    /// Those of the name's holders, and those that it can never pass. One of them is enough to block it.
    certain: Vec<usize>,
    /// Earlier requests for a name without a holder. It may pass some of them, but not all, or it would have the name.
    earlier: Vec<usize>,
}

/// The shortest cycle through a request of the party: each step is an index of `queue` and the name at which it waits. `queue`
/// is in the order of arrival.
fn find_cycle<'a>(leases: &[Use], queue: &'a [Use], party: &Party) -> Option<Vec<(usize, &'a Extent)>> {
    let obstacles: Vec<Vec<Obstacles>> =
        (0..queue.len()).map(|at| find_obstacles(leases, queue, at)).collect();
    // Removes the requests that can get their turn, until only those are left that never will.
    let mut is_stuck = vec![true; queue.len()];
    loop {
        let is_blocked = |at: usize| {
            let mut names = obstacles[at].iter();
            let has_certain = |name: &Obstacles| name.certain.iter().any(|other| is_stuck[*other]);
            let has_stuck_queue = |names: &[Obstacles]| {
                let mut earlier = names.iter().flat_map(|name| &name.earlier).peekable();
                earlier.peek().is_some() && earlier.all(|other| is_stuck[*other])
            };
            if queue[at].is_any {
                names.all(|name| has_certain(name) || has_stuck_queue(std::slice::from_ref(name)))
            } else {
                names.any(has_certain) || has_stuck_queue(&obstacles[at])
            }
        };
        let freed: Vec<usize> = (0..queue.len()).filter(|at| is_stuck[*at] && !is_blocked(*at)).collect();
        if freed.is_empty() {
            break;
        }
        freed.into_iter().for_each(|at| is_stuck[at] = false);
    }
    (0..queue.len()).filter(|at| is_stuck[*at] && queue[*at].party == *party).find_map(|start| {
        let mut paths = VecDeque::from([(start, Vec::new())]);
        let mut seen = BTreeSet::new();
        while let Some((at, path)) = paths.pop_front() {
            for (extent, name) in queue[at].extents.iter().zip(&obstacles[at]) {
                for &next in name.certain.iter().chain(&name.earlier) {
                    if is_stuck[next] && seen.insert(next) {
                        let path = [&path[..], &[(at, extent)]].concat();
                        if next == start {
                            return Some(path);
                        }
                        paths.push_back((next, path));
                    }
                }
            }
        }
        None
    })
}

fn find_obstacles(leases: &[Use], queue: &[Use], at: usize) -> Vec<Obstacles> {
    let request = &queue[at];
    let holders_of = |extent: &Extent| -> BTreeSet<&Party> {
        leases.iter().filter(|lease| lease.conflicts(request, extent)).map(|lease| &lease.party).collect()
    };
    let holders: Vec<BTreeSet<&Party>> = request.extents.iter().map(holders_of).collect();
    let has_holder = holders.iter().any(|holders| !holders.is_empty());
    let obstacles = |(extent, holders): (&Extent, &BTreeSet<&Party>)| {
        let (plain, mut earlier): (Vec<usize>, Vec<usize>) = (0..at)
            .filter(|other| queue[*other].conflicts(request, extent))
            .partition(|other| !request.is_set && !queue[*other].is_set);
        if !holders.is_empty() || has_holder && !request.is_any {
            earlier.clear();
        }
        let of_holders = (0..queue.len()).filter(|other| holders.contains(&queue[*other].party));
        Obstacles { certain: of_holders.chain(plain).collect(), earlier }
    };
    request.extents.iter().zip(&holders).map(obstacles).collect()
}

/// Tells requests apart, and orders them.
fn request_id(waiter: &Waiter) -> (u64, Party, Option<Extent>) {
    (waiter.info.queued_at, waiter.party.clone(), waiter.info.set.is_none().then(|| waiter.extent.clone()))
}

impl Session {
    /// Describes a deadlock that the caller is a part of. `None` also if the cluster doesn't answer.
    pub(super) async fn find_deadlock(&self, client: &Client, caller: &Caller) -> Option<String> {
        let held: Vec<Target> =
            self.state().claims_of(caller).flat_map(|claim| claim.targets.clone()).collect();
        if held.is_empty() {
            return None;
        }
        let (own, prefix) = (Party::new(client.node(), caller), self.project.prefix());
        let waiters = read_waiters(client, prefix).await.ok()?;
        if !waiters.iter().any(|waiter| held.iter().any(|target| target.overlaps(&waiter.extent))) {
            return None;
        }
        let before: BTreeSet<_> = waiters.iter().map(request_id).collect();
        let holders = read_holders(client, prefix).await.ok()?;
        // Only a request that is in both lists has certainly waited while the leases were read.
        let mut requests: BTreeMap<_, Vec<Waiter>> = BTreeMap::new();
        for waiter in read_waiters(client, prefix).await.ok()? {
            requests.entry(request_id(&waiter)).or_default().push(waiter);
        }
        requests.retain(|id, _| before.contains(id));
        let requests: Vec<Vec<Waiter>> = requests.into_values().take(REQUESTS_MAX).collect();
        let to_use = |rows: &Vec<Waiter>| Use {
            party: rows[0].party.clone(),
            extents: rows.iter().map(|row| row.extent.clone()).collect(),
            is_shared: rows[0].is_shared,
            is_set: rows[0].info.set.is_some(),
            is_any: rows[0].info.set.as_ref().is_some_and(|set| set.is_any),
        };
        let queue: Vec<Use> = requests.iter().map(to_use).collect();
        let leases: Vec<Use> = holders
            .into_iter()
            .map(|row| Use {
                party: row.party,
                extents: vec![row.extent],
                is_shared: row.is_shared,
                is_set: false,
                is_any: false,
            })
            .collect();
        let cycle = find_cycle(&leases, &queue, &own)?;

        let name = |at: usize| describe_party(&requests[at][0].info.agent, &queue[at].party, Some(&own));
        let next = |step: usize| cycle[(step + 1) % cycle.len()].0;
        let holds = |step: usize| {
            let (at, extent) = cycle[step];
            let is_next = |lease: &&Use| lease.party == queue[next(step)].party;
            leases.iter().filter(is_next).find(|lease| lease.conflicts(&queue[at], extent))
        };
        let describe = |step: usize| {
            let (at, extent) = cycle[step];
            let verb = if queue[at].party == own { "wait" } else { "waits" };
            let link = if holds(step).is_some() { "claimed by" } else { "behind" };
            format!(
                "{} {verb} for {}, {link} {}",
                name(at),
                quote_extent(&self.project, extent),
                name(next(step))
            )
        };
        let steps = shorten((0..cycle.len()).map(describe).collect(), "; ");
        let (last, lease) =
            (0..cycle.len()).filter_map(|step| Some((next(step), holds(step)?))).max_by_key(|(at, _)| *at)?;
        let claim = quote_extent(&self.project, &lease.extents[0]);
        let advice = if lease.party == own {
            format!(
                "You began to wait last, so give way: save your work and release {claim}. Then wait for all that you need in one call, with `names`."
            )
        } else {
            format!(
                "{} began to wait last, and is asked to release {claim}. If nothing changes, give way yourself.",
                name(last)
            )
        };
        Some(format!("Deadlock: {steps}. {advice}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `"p a b/"` is a set of the party `p`, with the subtree `b`. The word `shared` or `any` sets that option.
    fn parse(text: &&str) -> Use {
        let (party, rest) = text.split_once(' ').unwrap();
        let extent = |word: &str| Extent {
            name: word.trim_end_matches('/').to_owned(),
            is_subtree: word.ends_with('/'),
        };
        let extents: Vec<Extent> =
            rest.split(' ').filter(|word| !["shared", "any"].contains(word)).map(extent).collect();
        Use {
            party: Party { node: "node".to_owned(), caller: Some(party.to_owned()) },
            is_set: extents.len() > 1 || extents[0].is_subtree,
            extents,
            is_shared: rest.contains("shared"),
            is_any: rest.contains("any"),
        }
    }

    /// The parties that are told of a deadlock.
    fn told(leases: &[&str], queue: &[&str]) -> String {
        let (leases, queue): (Vec<Use>, Vec<Use>) =
            (leases.iter().map(parse).collect(), queue.iter().map(parse).collect());
        let told = queue.iter().filter(|request| find_cycle(&leases, &queue, &request.party).is_some());
        told.filter_map(|request| request.party.caller.clone()).collect()
    }

    #[test]
    fn every_party_of_a_cycle_is_told_and_no_other() {
        assert_eq!(told(&["p a", "q b"], &["p b", "q a"]), "pq");
        assert_eq!(told(&["p a", "q b", "r c"], &["p b", "q c", "r a", "s a"]), "pqr");
        assert_eq!(told(&["p src/", "q doc/x"], &["p doc/", "q src/a"]), "pq");
        assert_eq!(told(&["p a", "q b", "r c"], &["p b", "q c"]), "");
    }

    #[test]
    fn readers_wait_only_behind_a_writer() {
        assert_eq!(told(&["p shared a", "q b"], &["p b", "q shared a"]), "");
        assert_eq!(told(&["p shared a", "q b"], &["w a", "p b", "q shared a"]), "wpq");
    }

    #[test]
    fn one_choice_that_can_become_free_is_enough() {
        assert_eq!(told(&["p a", "q b", "r c"], &["p any b c", "q a"]), "");
        assert_eq!(told(&["p a", "q b", "q c"], &["p any b c", "q a"]), "pq");
    }

    #[test]
    fn waiter_that_will_be_passed_is_no_obstacle() {
        assert_eq!(told(&["p a", "r b"], &["q a b", "p b"]), "");
        assert_eq!(told(&["p a", "r c"], &["q a b", "s b c", "p b"]), "");
    }
}
