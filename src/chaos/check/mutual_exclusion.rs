//! Rules L1, L4 and L5: mutual exclusion, for every name that a lease covers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::Violation;
use crate::{
    chaos::history::{CallRequest, CallResponse, History, Scope, Tenure},
    rpc::ChangeKind,
    state_machine::EndReason,
    types::{Mode, Name},
};

/// A name of this scope that a lease of this mode can't have during the tenure.
fn excluded_name<'a>(tenure: &'a Tenure, scope: Scope<'a>, mode: Mode) -> Option<&'a Name> {
    tenure.scope().common_name(scope).filter(|name| tenure.excludes(name, mode))
}

/// A name has one holder at a time, or as many as its mode allows. The holder of a set holds every name that it covers.
#[must_use]
pub fn l1(history: &History) -> Vec<Violation> {
    if !history.keeps_drift_bound {
        return Vec::new();
    }
    let mut found = Vec::new();
    // Two tenures overlap only if they overlap when one of them starts.
    let tenures = history.tenures.iter().enumerate();
    for (number, at) in tenures.flat_map(|(number, tenure)| tenure.starts().map(move |at| (number, at))) {
        let Some(tenure) = history.tenures.get(number) else { continue };
        // A user's workload may record a lease that it has lost meanwhile.
        if !tenure.is_fully_recorded && tenure.was_recorded_late && at == tenure.from {
            continue;
        }
        // After a gap, the lease is only held because of the clock.
        if at > tenure.from && !history.had_sound_clock(tenure, at) {
            continue;
        }
        let is_held = |(index, other): &(usize, &Tenure)| {
            let started_before = other.from < at || *index < number;
            other.token != tenure.token
                && started_before
                && other.is_held_at(at)
                && other.scope().overlaps(tenure.scope())
                && history.had_sound_clock(other, at)
        };
        let others: Vec<_> =
            history.tenures.iter().enumerate().filter(is_held).map(|(_, other)| other).collect();
        for other in &others {
            let Some(name) = excluded_name(other, tenure.scope(), tenure.mode) else { continue };
            let text = format!(
                "agent {} holds {name} with token {}, and agent {} still holds it with token {}",
                tenure.agent, tenure.token, other.agent, other.token
            );
            found.push(Violation::new("L1", at, text));
        }
        if let Mode::Permits { of } = tenure.mode
            && others.len() as u64 >= u64::from(of)
        {
            let (count, name) = (others.len() + 1, &tenure.name);
            let text = format!("{count} clients hold permits of {name}, and there are {of}");
            found.push(Violation::new("L1", at, text));
        }
    }
    found
}

/// No lease ends while its holder still holds it. None expires before its ttl is over, since its request was committed and
/// since the last renewal that was acknowledged, unless it ends with its process, and that has ended. A grant gives a waiter no
/// new time.
///
/// The same time must pass before the end of a lease that the program has neither released nor dropped, also after a revocation or a
/// stop. So no successor starts before the program has given the lease up, or it has expired.
#[must_use]
pub fn l4(history: &History) -> Vec<Violation> {
    if !history.keeps_drift_bound {
        return Vec::new();
    }
    let kept = history.tenures.iter().filter(|tenure| tenure.is_fully_recorded && tenure.was_kept_to_end);
    let kept: BTreeSet<_> = kept.map(|tenure| tenure.lease_id).collect();

    let mut queued = BTreeMap::new();
    let mut granted = BTreeMap::new();
    let mut found = Vec::new();
    for (index, at, changed) in history.changes() {
        let id = changed.lease_id;
        match &changed.change.kind {
            ChangeKind::Queued { .. } => drop(queued.insert(id, at)),
            ChangeKind::Granted { ttl, .. } => {
                // The log of real agents may begin after the request.
                let unknown = if changed.from_queue { Duration::ZERO } else { at };
                granted.insert(id, (queued.remove(&id).unwrap_or(unknown), *ttl));
            }
            ChangeKind::Ended { name, token, reason: how, .. } => {
                // The tenure covers the end, or starts after it. A lease that was already lost when the client got it
                // does not count.
                let is_held = |tenure: &&Tenure| {
                    let is_held_at = |at| tenure.is_held_at(at) && history.had_sound_clock(tenure, at);
                    let starts_after = |from: &Duration| *from > at && tenure.ended != Some(*from);
                    tenure.lease_id == id
                        && (is_held_at(at) || tenure.starts().filter(starts_after).any(is_held_at))
                };
                if let Some(tenure) = history.tenures.iter().find(is_held) {
                    let text = format!(
                        "the lease on {name} with token {token} is {how} by entry {index}, and agent {} still holds it",
                        tenure.agent
                    );
                    found.push(Violation::new("L4", at, text));
                }
                let early_end = match how {
                    EndReason::Expired => "expires",
                    _ if kept.contains(&id) => "is taken from a program that still has it",
                    _ => continue,
                };
                let Some((requested_at, ttl)) = granted.get(&id) else {
                    continue;
                };
                let renewed = history.calls.iter().filter(|call| {
                    call.request == CallRequest::Renew(id)
                        && call.response == CallResponse::Done
                        && call.returned < Some(at)
                });
                let in_background = history.last_renewals.get(&id).copied();
                let last =
                    renewed.map(|call| call.called).chain(in_background).fold(*requested_at, Duration::max);
                let has_will_ended_it = history.in_wills.contains(&id)
                    && history.end_of_requester(id).is_some_and(|end| end <= at);
                if at < last + *ttl && !has_will_ended_it {
                    let text = format!(
                        "the lease on {name} with token {token} {early_end} {:?} after its last renewal, its ttl is {ttl:?}",
                        at.saturating_sub(last)
                    );
                    found.push(Violation::new("L4", at, text));
                }
            }
            _ => {}
        }
    }
    found
}

/// No lease is granted while another client still holds one that excludes it.
#[must_use]
pub fn l5(history: &History) -> Vec<Violation> {
    if !history.keeps_drift_bound {
        return Vec::new();
    }
    let mut found = Vec::new();
    for (index, at, changed) in history.changes() {
        let (ChangeKind::Granted { token, .. }, Some(scope)) = (&changed.change.kind, changed.scope()) else {
            continue;
        };
        for tenure in history.tenures.iter().filter(|tenure| tenure.token < *token && tenure.is_held_at(at)) {
            if let Some(name) = excluded_name(tenure, scope, changed.mode)
                && history.had_sound_clock(tenure, at)
            {
                let text = format!(
                    "entry {index} grants {name} with token {token}, and agent {} still holds it with token {}",
                    tenure.agent, tenure.token
                );
                found.push(Violation::new("L5", at, text));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::check::sample_history::{
        S, call, ended, granted, id, queued, set, tenure, valid_history,
    };
    use crate::chaos::history::{FaultRecord, ProcessRun};

    #[test]
    fn two_holders_at_once_are_found() {
        let mut history = valid_history();
        assert_eq!((l1(&history), l4(&history), l5(&history)), (vec![], vec![], vec![]));
        // The first client holds the lease until the second one gets it.
        history.tenures[0].until = history.tenures[1].from;
        assert_eq!(l1(&history).len(), 1);
        history.keeps_drift_bound = false;
        assert_eq!((l1(&history), l4(&history), l5(&history)), (vec![], vec![], vec![]));
    }

    #[test]
    fn an_unnoticed_clock_jump_excuses_only_its_own_agent() {
        let mut history = valid_history();
        history.tenures[0].until = history.tenures[1].from;
        let fault = |label, agent| FaultRecord {
            number: 0,
            text: String::new(),
            label,
            agents: vec![agent],
            from: 10 * S,
            until: 11 * S,
        };
        let mut violations = |faults| {
            history.faults = faults;
            l1(&history).len()
        };
        assert_eq!(violations(vec![fault("clock back", 0)]), 1, "it was noticed");
        assert_eq!(violations(vec![fault("clock back a little", 0)]), 0);
        assert_eq!(violations(vec![fault("clock back a little", 1)]), 1, "of another agent");
        assert_eq!(violations(vec![fault("clock back", 0), fault("suspend", 0)]), 0);
        assert_eq!(violations(vec![fault("suspend", 0)]), 1, "its clock continued");
        // The overlap is at 21 s. A later jump does not explain it, nor does a jump that was noticed long before.
        let at = |label, from: u32, until: u32| FaultRecord {
            from: from * S,
            until: until * S,
            ..fault(label, 0)
        };
        assert_eq!(violations(vec![at("clock back a little", 22, 23)]), 1);
        assert_eq!(
            violations(vec![at("clock back", 12, 13), at("pause", 1, 2)]),
            1,
            "it was read before the pause"
        );
        assert_eq!(
            violations(vec![at("clock back", 3, 4), at("pause", 14, 15)]),
            1,
            "it was read between jump and pause"
        );
        assert_eq!(violations(vec![at("clock back a little", 1, 2)]), 1, "its ttl is 10 s");
        assert_eq!(violations(vec![at("clock back a little", 1, 2), at("pause", 5, 9)]), 0, "it was paused");
    }

    #[test]
    fn shared_leases_can_be_held_together_and_permits_are_counted() {
        let mut history = valid_history();
        let shared =
            |agent, token| Tenure { mode: Mode::Shared, ..tenure(agent, "b", token, 10 * S, 20 * S) };
        history.tenures = vec![shared(0, 1), shared(1, 2)];
        assert_eq!(l1(&history), []);
        history.tenures.push(tenure(2, "b", 3, 15 * S, 16 * S));
        assert_eq!(l1(&history).len(), 2);
        let permit = |agent, token| Tenure {
            mode: Mode::Permits { of: 2 },
            ..tenure(agent, "c", token, 10 * S, 20 * S)
        };
        history.tenures = vec![permit(0, 1), permit(1, 2)];
        assert_eq!(l1(&history), []);
        history.tenures.push(permit(2, 3));
        assert_eq!(l1(&history).len(), 1);
    }

    #[test]
    fn holders_of_overlapping_sets_are_found() {
        let violations = |first: &str, second: &str, mode| {
            let mut history = History { keeps_drift_bound: true, ..History::default() };
            let holds = |bits, names, from| Tenure {
                set: Some(set(names)),
                mode,
                ..tenure(0, "a", bits, from, 20 * S)
            };
            history.tenures = vec![holds(1, first, S), holds(2, second, 3 * S)];
            granted(&mut history, 1, 2 * S, second, 2);
            history.log.get_mut(&1).unwrap().changes[0].mode = mode;
            (l1(&history).len(), l5(&history).len())
        };
        assert_eq!(violations("a c", "b c", Mode::Exclusive), (1, 1));
        assert_eq!(violations("src/**", "b src/x/y", Mode::Exclusive), (1, 1));
        assert_eq!(violations("a src/x/y", "src/x/**", Mode::Exclusive), (1, 1));
        assert_eq!(violations("a src/x/**", "b src", Mode::Exclusive), (0, 0));
        assert_eq!(violations("a c", "b c", Mode::Shared), (0, 0));
    }

    #[test]
    fn a_lease_that_ends_while_it_is_held_is_found() {
        let mut history = valid_history();
        let end = history.log[&3].at;
        history.tenures[0].until = end;
        assert_eq!(l4(&history).len(), 1);
        assert_eq!(l5(&history).len(), 1, "the same entry grants the next lease");
    }

    #[test]
    fn a_tenure_that_starts_after_the_end_of_the_lease_is_found() {
        let mut history = valid_history();
        let (from, over) = (22 * S, history.log[&3].at);
        history.tenures[0].from = from;
        history.tenures[0].until = from;
        assert!(from > over);
        assert_eq!(l4(&history).len(), 1);
        // The lease was lost before the client got it.
        history.tenures[0].ended = Some(from);
        assert_eq!(l4(&history), []);
    }

    #[test]
    fn a_tenure_that_continues_after_a_gap_is_checked_again() {
        let mut history = valid_history();
        // The clock of the first holder jumps back behind the deadline while the second one holds the lease.
        history.tenures[0].until = 23 * S;
        history.tenures[0].gaps = vec![(19 * S, 22 * S)];
        assert_eq!((l1(&history).len(), l4(&history).len(), l5(&history).len()), (1, 1, 0));
        history.tenures[0].gaps = vec![(19 * S, 26 * S)];
        history.tenures[0].until = 26 * S;
        assert_eq!((l1(&history).len(), l4(&history).len()), (0, 1), "the second has ended by then");
    }

    #[test]
    fn an_expiry_before_the_ttl_is_found() {
        let mut history = valid_history();
        granted(&mut history, 10, 40 * S, "b", 9);
        ended(&mut history, 11, 50 * S - Duration::from_nanos(1), "b", 9, EndReason::Expired);
        assert_eq!(l4(&history).len(), 1);
        history.log.get_mut(&11).unwrap().at = 50 * S;
        assert_eq!(l4(&history), []);
        // The ttl is counted from the start of the renewal.
        history.calls.push(call(CallRequest::Renew(id(9)), 41 * S, 42 * S, CallResponse::Done));
        assert_eq!(l4(&history).len(), 1);
    }

    #[test]
    fn release_of_a_lease_that_the_program_still_has_is_found() {
        let mut history = valid_history();
        granted(&mut history, 10, 40 * S, "b", 9);
        ended(&mut history, 11, 43 * S, "b", 9, EndReason::Released);
        history.tenures.push(tenure(0, "b", 9, 40 * S, 42 * S));
        assert_eq!(l4(&history), [], "the program has given it up");

        history.tenures.last_mut().unwrap().was_kept_to_end = true;
        assert_eq!(l4(&history).len(), 1);
        history.log.get_mut(&11).unwrap().at = 50 * S;
        assert_eq!(l4(&history), [], "its ttl is over");
    }

    #[test]
    fn ttl_of_a_waiter_counts_from_its_request_or_its_last_renewal() {
        let mut history = valid_history();
        queued(&mut history, 10, 40 * S, "b", 9);
        granted(&mut history, 11, 49 * S, "b", 9);
        ended(&mut history, 12, 50 * S - Duration::from_nanos(1), "b", 9, EndReason::Expired);
        assert_eq!(l4(&history).len(), 1);
        history.log.get_mut(&12).unwrap().at = 50 * S;
        assert_eq!(l4(&history), []);
        history.last_renewals.insert(id(9), 43 * S);
        assert_eq!(l4(&history).len(), 1);
    }

    #[test]
    fn a_grant_while_another_client_holds_the_lease_is_found() {
        let mut history = valid_history();
        granted(&mut history, 10, 32 * S, "b", 9);
        history.tenures.push(tenure(0, "b", 8, 31 * S, 32 * S));
        assert_eq!(l5(&history).len(), 1);
        history.tenures.last_mut().unwrap().until = 32 * S - Duration::from_nanos(1);
        assert_eq!(l5(&history), []);
    }

    #[test]
    fn only_a_will_of_the_ended_requester_excuses_an_early_expiry() {
        let mut history = valid_history();
        granted(&mut history, 10, 40 * S, "b", 9);
        ended(&mut history, 11, 42 * S, "b", 9, EndReason::Expired);
        let process = |from, until| ProcessRun { agent: 0, from, until: Some(until), was_ready: true };
        history.processes = vec![process(S, 39 * S), process(39 * S, 43 * S)];
        history.in_wills.insert(id(9));
        assert_eq!(l4(&history).len(), 1, "no agent has requested it");
        history.requesters.insert(id(9), 1);
        assert_eq!(l4(&history).len(), 1, "its process still ran");
        history.requesters.insert(id(9), 0);
        assert_eq!(l4(&history), []);
        history.in_wills.clear();
        assert_eq!(l4(&history).len(), 1, "it doesn't end with its process");
    }
}
