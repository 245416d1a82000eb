//! The fuzzer's target `table`, and half of its target `snapshots` (feature `test-support`).

use super::{
    Command, Entry, LeaseTable, TableLimits,
    comparison::{Comparison, IdChoice, Operation},
};
use crate::testing::fuzz::{Choices, with_checksum};

/// Each operation compares the whole state, so only this many of an input run.
const OPERATIONS_MAX: usize = 400;

/// Applies arbitrary commands, with duplicates in arbitrary order. The table behaves like its reference
/// model, and keeps its invariants.
pub(crate) fn table(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let limits = TableLimits {
        ended_ids: choices.below(6),
        leases: 2 + choices.below(10),
        waiters_per_name: 1 + choices.below(4),
        runs: 1 + choices.below(4),
    };
    let mut comparison = Comparison::new(limits);
    if choices.chance(16) {
        comparison.start_at(choices.number() / 2);
    }
    if choices.chance(240) {
        comparison.run(&Operation::Bootstrap(choices.byte()));
    }
    for _ in 0..OPERATIONS_MAX {
        if choices.is_empty() {
            break;
        }
        comparison.run(&operation(&mut choices));
    }
    comparison.finish();
}

fn id(choices: &mut Choices<'_>) -> IdChoice {
    let n = usize::from(choices.byte());
    if n < 64 { IdChoice::Any(n) } else { IdChoice::Live(n - 64) }
}

fn operation(choices: &mut Choices<'_>) -> Operation {
    match choices.byte() {
        0..=209 => {}
        210..=229 => {
            let [names, subtrees, options] = [choices.byte(), choices.byte(), choices.byte()];
            return Operation::AcquireSet {
                names,
                subtrees: if subtrees < 64 { subtrees } else { 0 },
                is_any: subtrees >= 208,
                agent: usize::from(names >> 6),
                wait: options & 3 != 0,
                mode: if options < 160 { 0 } else { options % 6 },
                option: options >> 2 & 15,
            };
        }
        230..=232 => return Operation::Restore,
        233 => return Operation::WrongGrants(vec![(id(choices), u16::from(choices.byte() % 2))]),
        n @ 234..=239 => return Operation::Sweep { is_late: n < 236 },
        _ => return Operation::Skip,
    }
    match choices.byte() % 16 {
        0 => match choices.byte() {
            n @ 0..=127 => Operation::Bootstrap(n),
            n => Operation::SetMemoryBudget { kib: u64::from(n % 16), lag: u64::from(n / 16 % 4) },
        },
        1..=4 => {
            let (owner, options) = (choices.byte(), choices.byte());
            Operation::Acquire {
                name: usize::from(owner % 3),
                agent: usize::from(owner / 3 % 4),
                wait: options & 1 == 0,
                lag: u64::from(options >> 1 & 3),
                sent: owner < 224,
                mode: if options < 192 { 0 } else { options % 6 },
                has_lock_delay: options & 8 != 0,
                run: if options & 16 != 0 { options % 3 } else { 0 },
            }
        }
        5 => Operation::Invalid { like: choices.byte().into(), kind: choices.byte() },
        6 | 7 => Operation::Duplicate(choices.byte().into()),
        8 | 9 => Operation::Release(id(choices)),
        10 => Operation::Cancel(id(choices)),
        11 => {
            let own_term = choices.chance(220);
            let targets = (0..choices.below(6)).map(|_| (id(choices), choices.byte() % 3)).collect();
            Operation::Expire { own_term, targets }
        }
        12 => Operation::Transfer { from: id(choices), to: choices.byte(), attempt: choices.number() },
        13 => {
            let lease = choices.byte();
            let successor = choices.byte();
            Operation::Revoke {
                name: usize::from(lease % 3),
                holder: usize::from(lease / 3 % 4),
                successor: (successor < 192).then_some(usize::from(successor % 4)),
            }
        }
        14 => Operation::EndLockDelay { right_key: choices.chance(200) },
        _ => {
            let length = choices.byte().into();
            Operation::Encoded(choices.bytes(length).to_vec())
        }
    }
}

/// Restores a table from arbitrary bytes. They are refused, or they are a valid table: its own snapshot
/// restores to the same table, and it stays valid while everything in it ends.
pub(crate) fn snapshot(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let selector = choices.byte();
    let bytes = match selector % 4 {
        0 => choices.rest().to_vec(),
        1 => with_checksum(&[b"LHTABLE\n", choices.rest()].concat()),
        _ => snapshot_of_records(&mut choices),
    };
    let Ok(mut table) = LeaseTable::restore(&bytes) else { return };
    assert_is_valid(&table);
    let again = table.snapshot().to_bytes();
    match LeaseTable::restore(&again) {
        Ok(same) => {
            assert!(same.snapshot().to_bytes() == again, "L8: the snapshot of a restored table differs")
        }
        Err(error) => assert!(again.is_empty(), "the snapshot of a table is refused: {error}"),
    }
    end_everything(&mut table, selector);
}

/// A snapshot with arbitrary records, but the right lengths and checksum.
fn snapshot_of_records(choices: &mut Choices<'_>) -> Vec<u8> {
    let mut bytes = b"LHTABLE\n".to_vec();
    for record in choices.parts() {
        bytes.extend_from_slice(&(record.len() as u32).to_le_bytes());
        bytes.extend_from_slice(record);
    }
    with_checksum(&bytes)
}

fn assert_is_valid(table: &LeaseTable) {
    if let Err(violation) = table.check_invariants() {
        assert_eq!(violation.to_string(), "", "the table is invalid");
    }
}

/// Ends holders, waiters and lock delays, one after the other.
fn end_everything(table: &mut LeaseTable, selector: u8) {
    const TERM: u64 = 1;
    let mut events = Vec::new();
    for _ in 0..64 {
        let Some((id, target)) = table.expiry_targets().next() else { break };
        let Some(index) = table.applied().checked_add(1) else { return };
        // Only `Expire` ends a lock delay.
        let is_lock_delay = target.token.is_some() && table.lease(&id).is_none();
        let command = match selector / 4 % 3 {
            0 if !is_lock_delay => Command::Release { lease_id: id, exit_code: None },
            1 if !is_lock_delay => Command::Cancel { lease_id: id },
            _ => Command::Expire { term: TERM, targets: vec![(id, target.token)], causes: vec![] },
        };
        let before = table.counts();
        table.apply(index, TERM, &Entry { wall_unix_ms: 0, command }, &mut events);
        assert!(table.counts() != before, "{id} does not end");
        assert_is_valid(table);
    }
}
