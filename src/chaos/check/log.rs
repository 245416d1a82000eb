//! Rules L3 and L7: the responses to clients must agree with the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::Violation;
use crate::{
    chaos::history::{Call, CallRequest, CallResponse, History, Scope},
    rpc::ChangeKind,
    types::{LeaseId, Name, Token},
};

/// A grant in the log.
struct Grant<'a> {
    scope: Scope<'a>,
    token: Token,
    from: Duration,
}

fn grants(history: &History) -> BTreeMap<LeaseId, Grant<'_>> {
    let mut grants = BTreeMap::new();
    for (_, from, changed) in history.changes() {
        if let (ChangeKind::Granted { token, .. }, Some(scope)) = (&changed.change.kind, changed.scope()) {
            grants.entry(changed.lease_id).or_insert(Grant { scope, token: *token, from });
        }
    }
    grants
}

/// Every granted lease is in the log, with all the names that its client asked for and believes it holds, and no others.
/// A read of the holder, and the answer whether a token is current, return what the log had at some moment of the call.
#[must_use]
pub fn l3(history: &History) -> Vec<Violation> {
    let grants = grants(history);
    let granted_scope = |id: &LeaseId, token: Token, at: Duration| {
        grants.get(id).filter(|grant| grant.token == token && grant.from <= at).map(|grant| grant.scope)
    };
    let instead = |granted: Option<Scope<'_>>| match granted {
        Some(scope) => format!("but the log granted {scope}"),
        None => "which no entry had granted".to_owned(),
    };
    let mut found = Vec::new();
    for tenure in &history.tenures {
        let (agent, scope, token) = (tenure.agent, tenure.scope(), tenure.token);
        let granted = granted_scope(&tenure.lease_id, token, tenure.from);
        if !granted.is_some_and(|granted| granted.is_same(scope)) {
            let text = format!("agent {agent} holds {scope} with token {token}, {}", instead(granted));
            found.push(Violation::new("L3", tenure.from, text));
        }
    }
    let mut states = BTreeMap::new();
    for call in &history.calls {
        let Some(returned) = call.returned else { continue };
        let wrong = match &call.response {
            CallResponse::Granted(id, token) => {
                let granted = granted_scope(id, *token, returned);
                (!granted.is_some_and(|granted| is_requested(call, granted))).then(|| {
                    format!("a client got {} with token {token}, {}", call.scope(), instead(granted))
                })
            }
            CallResponse::Holder(_) | CallResponse::IsCurrent(_) => {
                let states = states.entry(&call.name).or_insert_with(|| holder_states(history, &call.name));
                wrong_read(states, call, returned)
            }
            _ => None,
        };
        found.extend(wrong.map(|text| Violation::new("L3", returned, text)));
    }
    found
}

/// Whether the call asked for a lease with this scope.
fn is_requested(call: &Call, granted: Scope<'_>) -> bool {
    match &call.set {
        Some(set) if set.is_any => granted.plain_name().is_some_and(|name| set.names.contains(name)),
        _ => granted.is_same(call.scope()),
    }
}

/// The leases that cover a name, after an entry that changed them. Valid from when the entry was first applied to the next
/// one.
#[derive(Default, Clone)]
struct HolderState {
    from: Duration,
    holders: BTreeSet<Token>,
    /// The holders that are not revoked.
    current: BTreeSet<Token>,
}

/// The states of a name in the order of the log. The first one has no holders.
fn holder_states(history: &History, name: &Name) -> Vec<HolderState> {
    let mut state = HolderState::default();
    let mut states = vec![state.clone()];
    for entry in history.log.values() {
        let mut has_changed = false;
        for changed in &entry.changes {
            has_changed |= match &changed.change.kind {
                ChangeKind::Granted { token, .. } if changed.scope().is_some_and(|it| it.covers(name)) => {
                    state.current.insert(*token);
                    state.holders.insert(*token)
                }
                ChangeKind::Revoked { token, .. } => state.current.remove(token),
                ChangeKind::Ended { token, .. } => {
                    state.current.remove(token);
                    state.holders.remove(token)
                }
                _ => false,
            };
        }
        if has_changed {
            states.push(HolderState { from: entry.at, ..state.clone() });
        }
    }
    states
}

/// The response must contain entries that were applied before the call, and can't contain entries that were applied
/// after it returned. So it must be one of the states in between. If one entry ends a lease and grants the next, the
/// name is never free.
fn wrong_read(states: &[HolderState], call: &Call, returned: Duration) -> Option<String> {
    let overlaps_call = |at: usize| states.get(at + 1).is_none_or(|next| next.from >= call.called);
    let meanwhile =
        states.iter().enumerate().filter(|(at, state)| overlaps_call(*at) && state.from <= returned);
    let meanwhile: Vec<&HolderState> = meanwhile.map(|(_, state)| state).collect();
    let explains = |state: &&HolderState| match (&call.request, &call.response) {
        (CallRequest::IsCurrent(token), CallResponse::IsCurrent(is)) => state.current.contains(token) == *is,
        (_, CallResponse::Holder(Some(token))) => state.holders.contains(token),
        _ => state.holders.is_empty(),
    };
    if meanwhile.iter().any(explains) {
        return None;
    }
    let read = match (&call.request, &call.response) {
        (CallRequest::IsCurrent(token), CallResponse::IsCurrent(true)) => format!("that {token} is current"),
        (CallRequest::IsCurrent(token), _) => format!("that {token} is not current"),
        (_, CallResponse::Holder(Some(token))) => format!("token {token}"),
        _ => "no holder".to_owned(),
    };
    let had: Vec<_> = meanwhile.iter().map(|state| &state.holders).collect();
    let (name, called) = (&call.name, call.called);
    Some(format!(
        "the read of {name} at {called:?} returned {read}, but the holders during the call were {had:?}"
    ))
}

/// A lease is queued once, granted once, and neither after its end.
#[must_use]
pub fn l7(history: &History) -> Vec<Violation> {
    let (mut queued, mut granted, mut over) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let mut found = Vec::new();
    for (index, at, changed) in history.changes() {
        let id = changed.lease_id;
        let wrong = match &changed.change.kind {
            ChangeKind::Queued { .. } if over.contains(&id) => Some("is queued after its end"),
            ChangeKind::Queued { .. } if granted.contains(&id) => Some("is queued after its grant"),
            ChangeKind::Queued { .. } => (!queued.insert(id)).then_some("is queued twice"),
            ChangeKind::Granted { .. } if over.contains(&id) => Some("is granted after its end"),
            ChangeKind::Granted { .. } => (!granted.insert(id)).then_some("is granted twice"),
            ChangeKind::Ended { .. } | ChangeKind::LeftQueue { .. } => {
                (!over.insert(id)).then_some("ends twice")
            }
            _ => None,
        };
        if let Some(wrong) = wrong {
            let name = changed.change.kind.name().map_or("", Name::as_str);
            found.push(Violation::new("L7", at, format!("entry {index}: lease {id} on {name} {wrong}")));
        }
    }
    for call in &history.calls {
        let (CallRequest::Acquire { .. }, CallResponse::Granted(id, token), Some(ended)) =
            (&call.request, &call.response, call.returned)
        else {
            continue;
        };
        let same = history.calls.iter().filter(|other| other.response == CallResponse::Granted(*id, *token));
        if same.count() > 1 {
            found.push(Violation::new("L7", ended, format!("lease {id} was returned to more than one call")));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chaos::check::sample_history::{
            S, call, ended, granted, id, queued, revoked, set, tenure, token, valid_history,
        },
        state_machine::EndReason,
    };

    #[test]
    fn a_lease_that_is_not_in_the_log_is_found() {
        let mut history = valid_history();
        assert_eq!(l3(&history), []);
        history.tenures.push(tenure(1, "b", 77, 30 * S, 31 * S));
        assert_eq!(l3(&history).len(), 1);
        let acquire = CallRequest::Acquire { mode: crate::types::Mode::Exclusive, waits: false };
        history.calls.push(call(acquire, 30 * S, 31 * S, CallResponse::Granted(id(78), token(78))));
        assert_eq!(l3(&history).len(), 2);
    }

    #[test]
    fn a_read_that_is_not_linearizable_is_found() {
        let mut history = valid_history();
        granted(&mut history, 20, 40 * S, "a", 5);
        ended(&mut history, 21, 50 * S, "a", 5, EndReason::Released);
        let mut read = |called, returned, token| {
            history.calls = vec![call(CallRequest::Holder, called, returned, CallResponse::Holder(token))];
            l3(&history).len()
        };
        assert_eq!(read(41 * S, 42 * S, Some(token(5))), 0);
        assert_eq!(read(41 * S, 42 * S, None), 1, "it was held during the whole call");
        assert_eq!(read(39 * S, 42 * S, None), 0, "it was granted during the call");
        assert_eq!(read(51 * S, 52 * S, Some(token(5))), 1, "it ended before the call");
        assert_eq!(read(49 * S, 52 * S, Some(token(5))), 0, "it ended during the call");
        assert_eq!(read(30 * S, 39 * S, Some(token(5))), 1, "it was granted after the call");
        assert_eq!(read(41 * S, 42 * S, Some(token(99))), 1, "it was never granted");
    }

    #[test]
    fn a_grant_of_other_names_than_the_client_asked_for_is_found() {
        let violations = |asked: &str, logged: &str, believed: &str| {
            let mut history = History::default();
            granted(&mut history, 1, S, logged, 1);
            let acquire = CallRequest::Acquire { mode: crate::types::Mode::Exclusive, waits: false };
            let got = call(acquire, S, 2 * S, CallResponse::Granted(id(1), token(1)));
            history.calls.push(Call { set: Some(set(asked)), ..got });
            history.tenures.push(tenure(0, "a", 1, 2 * S, 3 * S));
            history.tenures[0].set = Some(set(believed));
            l3(&history).len()
        };
        assert_eq!(violations("src/x b a src/**", "a b src/**", "a b src/**"), 0);
        assert_eq!(violations("a b c", "a b", "a b c"), 2, "a part is missing");
        assert_eq!(violations("a src/**", "a src", "a src"), 1, "only the root");
        assert_eq!(violations("a|b", "b", "b"), 0);
        assert_eq!(violations("a|b", "b", "a"), 1, "the client is told another name");
        assert_eq!((violations("a|b", "c", "c"), violations("a|b", "a b", "a b")), (1, 1));
    }

    #[test]
    fn a_wrong_answer_whether_a_token_is_current_is_found() {
        let mut history = History::default();
        granted(&mut history, 1, 10 * S, "a src/**", 5);
        revoked(&mut history, 2, 20 * S, "a src/**", 5, None);
        ended(&mut history, 3, 30 * S, "a src/**", 5, EndReason::Released);
        // The answers that are accepted: yes, no.
        let mut accepted = |name: &str, bits, called: u32, returned: u32| {
            [true, false].map(|is| {
                let request = CallRequest::IsCurrent(token(bits));
                let asked = call(request, called * S, returned * S, CallResponse::IsCurrent(is));
                history.calls = vec![Call { name: Name::new(name).unwrap(), ..asked }];
                l3(&history).is_empty()
            })
        };
        assert_eq!(accepted("src/x", 5, 11, 12), [true, false]);
        assert_eq!(accepted("src2", 5, 11, 12), [false, true], "it doesn't cover the name");
        assert_eq!(accepted("a", 4, 11, 12), [false, true], "another token");
        assert_eq!(accepted("a", 5, 1, 2), [false, true], "it is granted later");
        assert_eq!(accepted("a", 5, 19, 21), [true, true], "it is revoked during the call");
        assert_eq!(accepted("a", 5, 21, 22), [false, true], "it is revoked");
    }

    #[test]
    fn a_name_is_not_free_between_two_holders() {
        // The entry at 20 s ends lease 1 on "a" and grants lease 2, which is released at 25 s.
        let read = |called: u32, returned: u32, token| {
            let mut history = valid_history();
            history.calls.push(call(
                CallRequest::Holder,
                called * S,
                returned * S,
                CallResponse::Holder(token),
            ));
            l3(&history).len()
        };
        assert_eq!((read(19, 21, Some(token(1))), read(19, 21, Some(token(2)))), (0, 0));
        assert_eq!((read(19, 21, None), read(19, 26, None), read(26, 27, None)), (1, 0, 0));
    }

    #[test]
    fn a_lease_that_is_granted_or_queued_again_is_found() {
        let mut history = valid_history();
        assert_eq!(l7(&history), []);
        granted(&mut history, 20, 40 * S, "a", 1);
        assert_eq!(l7(&history).len(), 1, "granted after its end");
        let mut history = valid_history();
        queued(&mut history, 20, 40 * S, "a", 1);
        assert_eq!(l7(&history).len(), 1, "queued after its end");
        let mut history = valid_history();
        queued(&mut history, 20, 40 * S, "b", 9);
        queued(&mut history, 21, 40 * S, "b", 9);
        assert_eq!(l7(&history).len(), 1, "queued twice");
    }
}
