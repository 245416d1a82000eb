//! The checker of rule L6 knows the queue rule for sets.

use super::l6;
use crate::{
    chaos::{
        check::sample_history::{S, append_to_entry, call, ended, granted, id, queued, set, token},
        history::{Call, CallRequest, CallResponse, History},
    },
    state_machine::EndReason,
    types::Mode,
};

/// Each line is an entry, with changes such as `grant 1 P a src/**`: the kind, the number of the lease, its program, and its
/// names. `;` separates the changes of one entry. The entries have format 6, in which no grant is left to a sweep.
fn log(entries: &[&str]) -> History {
    let mut history = History::default();
    for (index, entry) in (1..).zip(entries) {
        for change in entry.split("; ") {
            let [kind, bits, program, names] = change.splitn(4, ' ').collect::<Vec<_>>()[..] else {
                panic!()
            };
            let bits = bits.parse().unwrap();
            append_to_entry(&mut history, index, |history| {
                match kind {
                    "grant" => granted(history, index, S, names, bits),
                    "queue" => queued(history, index, S, names, bits),
                    _ => ended(history, index, S, names, bits, EndReason::Released),
                }
                history.log.get_mut(&index).unwrap().changes[0].program = program.to_owned();
            });
        }
        history.log.get_mut(&index).unwrap().version = 6;
    }
    history
}

/// The violations if this entry follows the others.
fn violations(before: &[&str], last: &str) -> usize {
    assert_eq!(l6(&log(before)), []);
    l6(&log(&[before, &[last]].concat())).len()
}

#[test]
fn grant_that_overlaps_a_lease_is_found() {
    assert_eq!(violations(&["grant 1 P src/**"], "grant 2 Q src/a/b"), 1);
    assert_eq!(violations(&["grant 1 P src/a/b"], "grant 2 Q a src/**"), 1);
    assert_eq!(violations(&["grant 1 P src/**"], "grant 2 Q src2 src.rs"), 0);
}

#[test]
fn only_a_request_that_the_set_waits_for_passes_it() {
    let before = ["grant 1 P a", "queue 2 Q a b"];
    assert_eq!(violations(&before, "grant 3 R b"), 1);
    assert_eq!(violations(&before, "queue 3 R b"), 0);
    assert_eq!(violations(&before, "grant 3 P b"), 0);
    assert_eq!(violations(&before, "queue 3 P b"), 1, "a deadlock");
}

#[test]
fn waiter_passes_a_set_for_the_program_behind_it() {
    let before = ["grant 1 P a", "queue 2 Q a b", "queue 3 R b"];
    assert_eq!(violations(&before, "queue 4 P b; grant 3 R b"), 0);
    assert_eq!(violations(&before, "queue 4 P b"), 1, "a deadlock");
    assert_eq!(violations(&before, "grant 4 P b"), 1, "plain requests keep their order");
}

#[test]
fn set_passes_a_waiter_only_once() {
    let before = ["grant 1 P a", "queue 2 Q a b c d e", "grant 3 P b c", "end 1 P a"];
    assert_eq!(violations(&before, "grant 4 P d e"), 1);
    assert_eq!(violations(&before, "queue 4 P d e"), 0);
    assert_eq!(violations(&before, "grant 4 P d"), 0);
    assert_eq!(violations(&before, "queue 4 P d"), 1, "a plain request has no such limit");
}

#[test]
fn waiter_without_an_obstacle_is_granted_in_the_same_entry() {
    let before = ["grant 1 P src/a", "grant 2 P b", "queue 3 Q b src/**", "end 2 P b"];
    assert_eq!(violations(&before, "end 1 P src/a"), 1);
    assert_eq!(violations(&before, "end 1 P src/a; grant 3 Q b src/**"), 0);
    let before = ["grant 1 P a", "grant 2 P b", "queue 3 Q a|b"];
    assert_eq!(violations(&before, "end 2 P b"), 1);
    assert_eq!(violations(&before, "end 2 P b; grant 3 Q b"), 0);
}

#[test]
fn any_one_name_is_the_first_free_one() {
    let violations_of = |names: &str| {
        let mut history = log(&["grant 1 P a", "grant 2 Q b"]);
        let acquire = CallRequest::Acquire { mode: Mode::Exclusive, waits: true };
        let got = call(acquire, S, S, CallResponse::Granted(id(2), token(2)));
        history.calls.push(Call { set: Some(set(names)), ..got });
        l6(&history).len()
    };
    assert_eq!((violations_of("a|b|c"), violations_of("a|c|b")), (0, 1));
}

fn log_with_sweeps(entries: &[&str]) -> History {
    let mut history = log(entries);
    history.log.values_mut().for_each(|entry| entry.version = 7);
    history
}

#[test]
fn late_grant_passes_only_a_waiter_that_waited_for_it_at_the_sweep() {
    let entries =
        ["grant 1 P a", "grant 2 R c", "queue 3 Q a b c", "queue 4 P b", "end 1 P a", "grant 4 P b"];
    for (swept_at, expected) in [(Some(4), 0), (Some(5), 1), (None, 1)] {
        let mut history = log_with_sweeps(&entries);
        history.log.get_mut(&6).unwrap().swept_at = swept_at;
        assert_eq!(l6(&history).len(), expected, "{swept_at:?}");
    }
}

#[test]
fn grant_that_one_leader_withholds_while_it_serves_later_calls_is_found() {
    for (request, changes_leader, expected) in [("b", false, 1), ("b c", false, 1), ("b", true, 0)] {
        let mut history = log_with_sweeps(&["grant 1 P a", "queue 2 Q a b", &format!("queue 3 P {request}")]);
        for bits in 4..8 {
            assert_eq!(l6(&history), []);
            let at = S * bits as u32;
            granted(&mut history, bits, at, &format!("other-{bits}"), bits);
            let acquire = CallRequest::Acquire { mode: Mode::Exclusive, waits: true };
            history.calls.push(call(acquire, at, at, CallResponse::Granted(id(bits), token(bits))));
        }
        history.log.get_mut(&7).unwrap().term += u64::from(changes_leader);
        assert_eq!(l6(&history).len(), expected, "{request}");
    }
}
