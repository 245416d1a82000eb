//! Combines what the workers observed with what the agents applied, for the checkers of the simulation.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write as _},
    path::Path,
    time::Duration,
};

use leasehold::{
    Token,
    chaos::{
        check::{fence, l1, l2, l3, l4, l5, l6, l7, l8, l9, l10},
        history::{Call, CallResponse, FencedWrite, History, Tenure, WatchRecord},
    },
    events::ChangeKind,
    leases::{Mode, Name},
};

use crate::{
    skewed_clock,
    worker::{self, NAMES, Record},
};

/// `None` for any other file.
pub(crate) fn host_of_worker_log(path: &Path) -> Option<usize> {
    let name = path.file_name()?.to_str()?.strip_prefix("worker-")?.strip_suffix(".log")?;
    name.split('-').next()?.parse().ok()
}

/// The records of each worker, with its host.
pub(crate) fn read_worker_logs(dir: &Path) -> Vec<(usize, Vec<Record>)> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let Some(host) = host_of_worker_log(&path) else { continue };
        let text = fs::read_to_string(&path).unwrap();
        // The last line may be incomplete.
        let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
        let records = complete.lines().map(|line| Record::parse(line).unwrap_or_else(|| panic!("{line:?}")));
        logs.push((host, records.collect()));
    }
    logs
}

/// The observations of all workers, and the changes that the first agents applied. The other agents keep no log.
pub(crate) fn collect(dir: &Path, apply_logs: usize) -> History {
    // The workers' logs first: what they observed has been applied before.
    let logs = read_worker_logs(dir);
    let apply_logs = (0..apply_logs).map(|host| skewed_clock::apply_log(dir, host));
    let mut history = combine(History::from_apply_logs(apply_logs).unwrap(), logs);
    for text in NAMES {
        let name = Name::new(text).unwrap();
        let tokens = fs::read_to_string(worker::resource(dir, text)).unwrap_or_default();
        for (number, token) in tokens.lines().enumerate() {
            let (order, token) = (Duration::from_nanos(number as u64), Token::new(token.parse().unwrap()));
            history.writes.push(FencedWrite::new(order, 0, name.clone(), token, true));
        }
    }
    history
}

/// An agent without a log may have been the first to apply an entry. So an entry has happened at the latest when
/// another agent applied it, a watch returned it, or a worker got its lease.
fn combine(mut history: History, logs: Vec<(usize, Vec<Record>)>) -> History {
    let changes = history.log.values_mut().flat_map(|entry| &mut entry.changes);
    changes.for_each(|change| worker::remove_ttl(&mut change.change));
    let granted_by = granting_entries(&history);
    // The first and the last moment at which each lease was certainly held.
    let mut held: BTreeMap<(String, u64), (usize, u64, u64)> = BTreeMap::new();
    let nanos = Duration::from_nanos;
    for (host, records) in logs {
        let mut watcher = WatchRecord::default();
        for record in records {
            match record {
                Record::Granted(start, end, name, token) => {
                    let (name, token) = (Name::new(&*name).unwrap(), Token::new(token));
                    let call = (nanos(start), nanos(end));
                    if let Some(index) = granted_by.get(&token) {
                        history.applied_by(*index, call.1);
                    }
                    history.calls.push(Call::granted(host, name, token, call));
                }
                Record::Held(before, after, name, token) => {
                    let (_, first, last) = held.entry((name, token)).or_insert((host, after, before));
                    (*first, *last) = ((*first).min(after), (*last).max(before));
                }
                Record::Watched(at, change) => {
                    history.applied_by(change.index, nanos(at));
                    watcher.received.push((nanos(at), host, change));
                }
            }
        }
        history.watchers.push(watcher);
    }
    for ((name, token), (host, first, last)) in held {
        let (name, span) = (Name::new(&*name).unwrap(), (nanos(first), nanos(last.max(first))));
        history.tenures.push(Tenure::observed(host, name, Token::new(token), Mode::Exclusive, span));
    }
    history.tenures.sort_by_key(|tenure| tenure.from);
    history
}

/// The log entry that granted each token.
fn granting_entries(history: &History) -> BTreeMap<Token, u64> {
    let entries = history.changes().filter_map(|(index, _, changed)| match &changed.change.kind {
        ChangeKind::Granted { token, .. } => Some((*token, index)),
        _ => None,
    });
    entries.collect()
}

/// The violations that the checkers find.
pub(crate) fn check(history: &History) -> Vec<String> {
    let of_observations = [l1, l2, fence].iter().flat_map(|check| check(history));
    let mut violations: Vec<String> = of_observations.map(|violation| violation.to_string()).collect();
    let mut applied = history.clone();
    if let Some(index) = history.missing_entry() {
        let _ = writeln!(
            io::stderr(),
            "\n*** SKIPPED: some rules are checked only up to log entry {index}, which no log has ***"
        );
        applied.log.split_off(&index);
    }
    // The agent without a log may have applied entries that the others have not applied yet. Ignore what follows from
    // them.
    let last_index = applied.log.last_key_value().map_or(0, |(index, _)| *index);
    let last_token = granting_entries(&applied).last_key_value().map(|(token, _)| *token);
    applied
        .calls
        .retain(|call| !matches!(call.response, CallResponse::Granted(_, token) if Some(token) > last_token));
    applied.tenures.retain(|tenure| Some(tenure.token) <= last_token);
    for watcher in &mut applied.watchers {
        watcher.received.retain(|(_, _, change)| change.index <= last_index);
    }
    let of_log = [l3, l4, l5, l6, l7, l8, l9, l10].iter().flat_map(|check| check(&applied));
    violations.extend(of_log.map(|violation| violation.to_string()));
    violations
}

#[cfg(test)]
mod tests {
    use leasehold::{Agent, chaos::ApplyLog, settings::InProcessNetwork};

    use super::*;

    /// The checkers accept what really happened, and reject it after each of some changes.
    #[tokio::test]
    async fn the_checkers_find_falsified_observations() {
        let dir = tempfile::tempdir().unwrap();
        let path = skewed_clock::apply_log(dir.path(), 0);
        let builder = Agent::builder("one").listen("one:7101").founders(["one:7101"]);
        let builder = builder.network(&InProcessNetwork::new(1));
        let agent = ApplyLog::append_to(&path).unwrap().record(builder).start().await.unwrap();
        let mut watch = agent.watch_prefix("").await.unwrap().since(0);
        let start = worker::now();
        let lease = agent.acquire("orders").await.unwrap();
        let granted = worker::now();
        let (name, token) = (lease.name().to_string(), lease.token().get());
        let [mut second, mut third] = [0, 1].map(|_| Box::pin(agent.lease("orders").acquire()));
        for (waiter, waiters) in [(&mut second, 1), (&mut third, 2)] {
            // An acquire may need more than one poll to reach the queue.
            let queued = async { while agent.inspect("orders").await.unwrap().waiter_count < waiters {} };
            tokio::select! {
                result = waiter => panic!("the name is held, but the acquire has ended: {result:?}"),
                () = queued => {}
            }
        }
        let (before_release, after_release) = (worker::now(), worker::now() + 60_000_000_000);
        lease.release().await.unwrap();
        second.await.unwrap().release().await.unwrap();
        drop(third.await.unwrap());
        let mut watched = Vec::new();
        // One grant, two waiters, and twice an end with the next grant.
        while watched.len() < 7 {
            let mut change = watch.next().await.unwrap();
            worker::remove_ttl(&mut change);
            watched.push(Record::Watched(worker::now(), change));
        }
        agent.shutdown().await;

        // Two workers. The first held the lease until this time, and the second one only watched.
        let history = |held_until: u64, watched_by_second: &[Record]| {
            let held = [granted, held_until].map(|at| Record::Held(at, at, name.clone(), token));
            let granted = Record::Granted(start, granted, name.clone(), token);
            let first = watched.iter().cloned().chain(held).chain([granted]).collect();
            combine(
                History::from_apply_logs([&path]).unwrap(),
                vec![(0, first), (1, watched_by_second.to_vec())],
            )
        };
        let broken_rules = |history: &History| {
            let violations = check(history);
            let rules = violations.iter().map(|violation| violation.split(' ').next().unwrap().to_owned());
            let mut rules: Vec<String> = rules.collect();
            rules.dedup();
            rules
        };
        assert_eq!(broken_rules(&history(before_release, &watched)), [] as [&str; 0]);
        assert_eq!(
            broken_rules(&history(before_release, &watched[1..])),
            ["L10"],
            "the first change is missing"
        );
        let mut with_gap = watched.clone();
        with_gap.remove(4);
        assert_eq!(
            broken_rules(&history(before_release, &with_gap)),
            ["L10"],
            "a change within an entry is missing"
        );
        assert_eq!(
            broken_rules(&history(after_release, &watched)),
            ["L4", "L5"],
            "the lease is used after its end"
        );
        let mut with_false_grant = history(before_release, &watched);
        let call = (Duration::from_nanos(start), Duration::from_nanos(granted));
        let name_of_lease = Name::new("orders").unwrap();
        with_false_grant.calls.push(Call::granted(1, name_of_lease, Token::new(token - 1), call));
        assert_eq!(broken_rules(&with_false_grant), ["L3", "L9"], "no entry has granted the lease");

        // The two waiters, in the other order.
        let text = fs::read_to_string(&path).unwrap();
        let lease_id =
            |line: &str| line.split("\"lease\":").nth(1).unwrap().split(',').next().unwrap().to_owned();
        let queued: Vec<&str> = text.lines().filter(|line| line.contains("Queued")).collect();
        let swapped = [0, 1].map(|at| queued[at].replace(&lease_id(queued[at]), &lease_id(queued[1 - at])));
        let text = text.replace(queued[0], &swapped[0]).replace(queued[1], &swapped[1]);
        fs::write(&path, text).unwrap();
        assert_eq!(
            broken_rules(&history(before_release, &watched)),
            ["L6"],
            "the order of the queue is wrong"
        );
    }
}
