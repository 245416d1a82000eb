//! Rule L10, for watchers: they get every change of the names that they watch, in order.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Violation, notifications::was_paused};
use crate::{
    chaos::history::{History, LoggedChange, RecordedSet, Scope, WatchRecord, WatchSession, WatchedNames},
    rpc::{Change, ChangeKind},
    state_machine::HolderInfo,
    types::{Name, SetInfo, Token},
};

/// An agent sends changes to its watchers within this time.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn wrong_watches(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    for (number, watcher) in history.watchers.iter().enumerate() {
        let missing = watcher.sessions.iter().filter_map(|session| missing_change(history, watcher, session));
        for (at, text) in wrong_change(history, watcher).into_iter().chain(missing) {
            found.push(Violation::new(
                "L10",
                at,
                format!("watcher {number} of {:?}: {text}", watcher.watched),
            ));
        }
    }
    found
}

/// The names under which a watcher sees this scope, each with the root of the subtree that covers it.
fn visible_names<'a>(scope: Scope<'a>, watched: &WatchedNames) -> Vec<(Name, Option<&'a Name>)> {
    let names: Vec<Name> = match watched {
        WatchedNames::Name(name) => scope.covers(name).then(|| name.clone()).into_iter().collect(),
        // A subtree above the prefix appears under the prefix.
        WatchedNames::Prefix(prefix) if scope.root_of(prefix).is_some_and(|root| root.as_str() != prefix) => {
            Name::new(prefix).into_iter().collect()
        }
        WatchedNames::Prefix(prefix) => {
            scope.members().filter(|name| name.as_str().starts_with(prefix)).cloned().collect()
        }
    };
    names.into_iter().map(|name| (name.clone(), scope.root_of(name.as_str()))).collect()
}

fn set_info(set: &RecordedSet, root: Option<&Name>) -> SetInfo {
    SetInfo { subtree: root.cloned(), size: set.scope().members().count() as u32, is_any: set.is_any }
}

/// The changes that a watcher gets for one change in the log, in any order.
fn expected_changes(changed: &LoggedChange, watched: &WatchedNames) -> Vec<Change> {
    let Some(first) = changed.change.kind.name() else { return Vec::new() };
    let to_change = |(visible, root): (Name, Option<&Name>)| {
        let Some(set) = &changed.set else { return changed.change.clone() };
        let mut kind = changed.change.kind.clone();
        match &mut kind {
            // A request for any one name becomes a plain lease, and leaves the queues of its other names.
            ChangeKind::Granted { name, .. } if set.is_any && *name == visible => {
                return Change { kind, set: None, ..changed.change };
            }
            ChangeKind::Granted { agent, .. } if set.is_any => {
                kind = ChangeKind::LeftQueue { name: visible, agent: agent.clone() };
            }
            ChangeKind::Granted { name, .. }
            | ChangeKind::Ended { name, .. }
            | ChangeKind::Revoked { name, .. }
            | ChangeKind::Queued { name, .. }
            | ChangeKind::LeftQueue { name, .. } => *name = visible,
            _ => {}
        }
        Change { kind, set: Some(set_info(set, root)), ..changed.change }
    };
    visible_names(Scope::new(first, changed.set.as_ref()), watched).into_iter().map(to_change).collect()
}

/// The first change that a watcher received, but that was not the next one in the log.
fn wrong_change(history: &History, watcher: &WatchRecord) -> Option<(Duration, String)> {
    let mut log = history.changes().map(|(_, _, changed)| changed);
    // What is left of the present change in the log.
    let mut expected: Vec<Change> = Vec::new();
    // The watcher gets the changes after this index.
    let mut after = watcher.after;
    let mut last_index = watcher.after;
    for (at, agent, change) in &watcher.received {
        let wrong = |text: String| Some((*at, format!("agent {agent} sent {text}")));
        if let ChangeKind::CurrentLeases { leases, complete, .. } = &change.kind {
            if change.index < last_index {
                return wrong(format!("the state at {} after a change at {last_index}", change.index));
            }
            if let Some(difference) = wrong_state(history, watcher, change.index, leases, *complete) {
                return wrong(format!("the state at {}: {difference}", change.index));
            }
            after = change.index;
            expected.clear();
        } else {
            if expected.is_empty() {
                let later = log.by_ref().filter(|changed| changed.change.index > after);
                let mut visible = later.map(|changed| expected_changes(changed, &watcher.watched));
                expected = visible.find(|changes| !changes.is_empty()).unwrap_or_default();
            }
            match expected.iter().position(|next| next == change) {
                Some(position) => drop(expected.remove(position)),
                None if expected.is_empty() => return wrong(format!("{change:?}, which is not in the log")),
                None => return wrong(format!("{change:?}, and next in the log is {expected:?}")),
            }
        }
        last_index = change.index;
    }
    None
}

/// The first difference between the current state that a watcher received, and the log up to this entry.
fn wrong_state(
    history: &History,
    watcher: &WatchRecord,
    index: u64,
    leases: &[(Name, HolderInfo)],
    complete: bool,
) -> Option<String> {
    let mut held: BTreeMap<Token, Scope<'_>> = BTreeMap::new();
    for (_, _, changed) in history.changes().take_while(|(at, ..)| *at <= index) {
        match (&changed.change.kind, changed.scope()) {
            (ChangeKind::Granted { token, .. }, Some(scope)) => drop(held.insert(*token, scope)),
            (ChangeKind::Ended { token, .. }, _) => drop(held.remove(token)),
            _ => {}
        }
    }
    let mut expected = BTreeSet::new();
    for (token, scope) in &held {
        expected.extend(visible_names(*scope, &watcher.watched).into_iter().map(|(name, _)| (name, *token)));
    }
    for (name, info) in leases {
        let tokens: Vec<_> =
            held.iter().filter(|(_, scope)| scope.covers(name)).map(|(token, _)| token).collect();
        let (token, count) = (info.token, info.holders);
        if !expected.remove(&(name.clone(), token)) || count != tokens.len() as u64 {
            return Some(format!(
                "{name} is held with token {token}, one of {count}, but the log has {tokens:?}"
            ));
        }
    }
    let (name, token) = expected.first().filter(|_| complete)?;
    Some(format!("{name} with token {token} is missing"))
}

/// An entry that the agent applied during the session, but did not send to the watcher in time.
fn missing_change(
    history: &History,
    watcher: &WatchRecord,
    session: &WatchSession,
) -> Option<(Duration, String)> {
    let until = session.until.or(history.healed)?;
    let last_index =
        watcher.received.iter().take_while(|(at, ..)| *at <= until).map(|(.., change)| change.index).max();
    let last_index = last_index.unwrap_or(0).max(watcher.after);
    let is_visible = |changed: &LoggedChange| !expected_changes(changed, &watcher.watched).is_empty();
    let missed = history.applied.iter().find(|applied| {
        applied.agent == session.agent
            && applied.at >= session.from
            && applied.at + SEND_TIMEOUT < until
            && applied.index > last_index
            && applied.entry.is_some()
            && history.log.get(&applied.index).is_some_and(|entry| entry.changes.iter().any(is_visible))
    })?;
    let was_paused = was_paused(history, session.agent, missed.at, until.saturating_sub(missed.at));
    let text = format!("agent {} applied entry {}, and did not send it", session.agent, missed.index);
    (!was_paused).then_some((missed.at, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chaos::check::sample_history::{S, granted, token, valid_history},
        types::AgentName,
    };

    #[test]
    fn a_watcher_must_see_a_set_under_each_of_its_names() {
        let mut history = History::default();
        granted(&mut history, 1, S, "a src.rs src/**", 1);
        granted(&mut history, 2, S, "src2", 2);
        let logged = |index: u64| history.log[&index].changes[0].clone();
        let seen_as = |watched: &WatchedNames| {
            let changes = expected_changes(&logged(1), watched).into_iter();
            changes.map(|change| change.kind.name().unwrap().to_string()).collect::<Vec<_>>().join(" ")
        };
        let prefix = |text: &str| WatchedNames::Prefix(text.to_owned());
        let name = |text: &str| WatchedNames::Name(Name::new(text).unwrap());
        assert_eq!(
            [prefix(""), prefix("src"), prefix("src/x")].each_ref().map(seen_as),
            ["a src.rs src", "src.rs src", "src/x"]
        );
        assert_eq!(
            [name("src/x"), name("a"), name("a/x"), prefix("b")].each_ref().map(seen_as),
            ["src/x", "a", "", ""]
        );
        let violations = |count: usize| {
            let of_set = expected_changes(&logged(1), &prefix("s")).into_iter().take(count);
            let received = of_set.chain([logged(2).change]).map(|change| (S, 0, change)).collect();
            let watchers = vec![WatchRecord { watched: prefix("s"), received, ..WatchRecord::default() }];
            wrong_watches(&History { watchers, ..history.clone() }).len()
        };
        assert_eq!((violations(2), violations(1), violations(0)), (0, 1, 1));
    }

    #[test]
    fn a_watcher_that_gets_no_more_changes_is_found() {
        let mut history = valid_history();
        let all: Vec<_> = history.changes().map(|(_, at, changed)| (at, 0, changed.change.clone())).collect();
        let session = |until| vec![WatchSession { agent: 0, from: Duration::ZERO, until: Some(until) }];
        let watcher =
            |received, until| WatchRecord { received, sessions: session(until), ..WatchRecord::default() };
        history.watchers = vec![watcher(all.clone(), 60 * S)];
        assert_eq!(wrong_watches(&history), []);
        history.watchers = vec![watcher(all[..2].to_vec(), 60 * S)];
        assert_eq!(wrong_watches(&history).len(), 1);
        history.watchers = vec![watcher(all[..2].to_vec(), 3 * S)];
        assert_eq!(wrong_watches(&history), [], "the session was too short");
    }

    #[test]
    fn a_state_that_differs_from_the_log_is_found() {
        let history = valid_history();
        let name = Name::new("a").unwrap();
        let info = |bits, holders| HolderInfo {
            agent: AgentName::new("agent-0").unwrap(),
            node: crate::types::NodeId::from_bits(1),
            token: token(bits),
            since: chrono::DateTime::UNIX_EPOCH,
            ttl: 10 * S,
            metadata: bytes::Bytes::new(),
            revoked: false,
            waiters: 0,
            mode: crate::types::Mode::Exclusive,
            holders,
            age: Duration::ZERO,
            set: None,
            waiter_ahead: None,
            watchdog: None,
            expires_in: None,
            slot: None,
        };
        let violations = |index, leases, complete| {
            let kind = ChangeKind::CurrentLeases { leases, complete, lagged: true };
            let later = history.changes().filter(|(at, ..)| *at > index);
            let later = later.map(|(_, at, changed)| (at, 0, changed.change.clone()));
            let received = std::iter::once((
                S,
                0,
                Change { index, time: chrono::DateTime::UNIX_EPOCH, kind, set: None, cause: None },
            ))
            .chain(later)
            .collect();
            let watchers = vec![WatchRecord { received, ..WatchRecord::default() }];
            wrong_watches(&History { watchers, ..history.clone() }).len()
        };
        assert_eq!(violations(2, vec![(name.clone(), info(1, 1))], true), 0);
        assert_eq!(violations(3, vec![(name.clone(), info(1, 1))], true), 1, "a different holder");
        assert_eq!(violations(3, vec![(name.clone(), info(2, 2))], true), 1, "a different number of holders");
        assert_eq!(violations(3, vec![], true), 1, "it was held");
        assert_eq!(violations(3, vec![], false), 0, "it is incomplete");
        assert_eq!(violations(4, vec![(name, info(2, 1))], true), 1, "it is free");
        assert_eq!(violations(4, vec![], true), 0);
    }

    #[test]
    fn a_watcher_with_a_gap_is_found() {
        let mut history = valid_history();
        let all: Vec<_> = history.changes().map(|(_, at, changed)| (at, 0, changed.change.clone())).collect();
        assert!(all.len() > 3);
        history.watchers = vec![WatchRecord { received: all.clone(), ..WatchRecord::default() }];
        assert_eq!(wrong_watches(&history), []);
        history.watchers = vec![WatchRecord {
            after: all[0].2.index,
            received: all[1..].to_vec(),
            ..WatchRecord::default()
        }];
        assert_eq!(wrong_watches(&history), []);
        for wrong in [
            [&all[..1], &all[2..]].concat(),
            [&all[..2], &all[1..]].concat(),
            [all[1].clone(), all[0].clone()].to_vec(),
        ] {
            history.watchers = vec![WatchRecord { received: wrong, ..WatchRecord::default() }];
            assert_eq!(wrong_watches(&history).len(), 1);
        }
        // The watcher is informed of this gap.
        let index = all[1].2.index;
        let kind = ChangeKind::CurrentLeases { leases: Vec::new(), complete: false, lagged: true };
        let present =
            (S, 0, Change { index, time: chrono::DateTime::UNIX_EPOCH, kind, set: None, cause: None });
        let later = all.iter().filter(|(.., change)| change.index > index).cloned();
        let received = std::iter::once(present).chain(later).collect();
        history.watchers = vec![WatchRecord { received, ..WatchRecord::default() }];
        assert_eq!(wrong_watches(&history), []);
    }
}
