//! The golden files of jobs: their commands, and snapshots with their runs.

use super::*;

#[test]
fn encoding_of_ticks_matches_golden_files() {
    const NOW: u64 = 1_700_000_000_000;
    let run = |n| {
        Command::Acquire(Acquire {
            lease_id: id(n),
            ..acquire().with(|rest| AcquireParams { seen: 0, period_ms: 1_000, late_ms: 300, ..rest })
        })
    };
    golden::check("table/command_acquire_late", &Entry { wall_unix_ms: NOW, command: run(1) });
    let mut table = LeaseTable::new();
    table.raise_version(runs::TICKS_VERSION);
    let release = Command::Release { lease_id: id(1), exit_code: Some(0) };
    let commands = [
        Command::Bootstrap { tokens_above: Token::new(7), has_no_predecessor: false },
        run(1),
        release,
        run(2),
        run(3),
    ];
    for (index, command) in (1..).zip(commands) {
        table.apply(index, 1, &Entry { wall_unix_ms: NOW + 1_000 * index, command }, &mut Vec::new());
    }
    assert_eq!((table.runs.len(), table.counts().leases, table.counts().waiters), (1, 1, 1));
    let golden = golden::check_unversioned("v4/table/snapshot", &table.snapshot().to_bytes());
    assert_eq!(LeaseTable::restore(&golden).unwrap().snapshot().to_bytes(), golden);
}

#[test]
fn encoding_of_slots_matches_golden_files() {
    let entry = |command| Entry { wall_unix_ms: SLOT.start_unix_ms, command };
    let run = |n| {
        let slot = Some(Box::new(SlotRequest { slot: SLOT, needs_earlier_run: n > 1 }));
        let job = acquire().with(|rest| AcquireParams {
            period_ms: SLOT.period_ms(),
            retry_failed: true,
            slot,
            ..rest
        });
        entry(Command::Acquire(Acquire {
            lease_id: id(n),
            ..job.with(|rest| AcquireParams { seen: 0, ..rest })
        }))
    };
    let bootstrap =
        |has_no_predecessor| Command::Bootstrap { tokens_above: Token::new(7), has_no_predecessor };
    golden::check("table/command_acquire_slot", &run(2));
    golden::check("table/command_bootstrap_without_predecessor", &entry(bootstrap(true)));

    let mut table = LeaseTable::new();
    table.raise_version(SLOTS_VERSION);
    let failure = entry(Command::Release { lease_id: id(1), exit_code: Some(3) });
    let log = [Entry { wall_unix_ms: 1 << 40, command: bootstrap(false) }, run(1), failure, run(2), run(3)];
    for (index, entry) in (1..).zip(log) {
        table.apply(index, 1, &entry, &mut Vec::new());
    }
    assert_eq!((table.runs.len(), table.counts().leases, table.counts().waiters), (1, 1, 1));
    let golden = golden::check_unversioned("v7/table/snapshot_with_slots", &table.snapshot().to_bytes());
    assert_eq!(LeaseTable::restore(&golden).unwrap().snapshot().to_bytes(), golden);
}

#[test]
fn encoding_of_unused_runs_matches_golden_files() {
    const NOW: u64 = 1_700_000_000_000;
    let run = Acquire {
        lease_id: id(1),
        ..acquire().with(|rest| AcquireParams { seen: 0, period_ms: 1_000, ..rest })
    };
    let again = Acquire {
        lease_id: id(2),
        ..run.clone().with(|rest| AcquireParams {
            needs_durable_voters: true,
            unused_lease_id: Some(id(1)),
            ..rest
        })
    };
    golden::check(
        "table/command_acquire_again",
        &Entry { wall_unix_ms: NOW, command: Command::Acquire(again) },
    );

    let mut table = LeaseTable::new();
    table.raise_version(runs::EXACT_RUNS_VERSION);
    let expire = Command::Expire { term: 1, targets: vec![(id(1), Some(Token::new(8)))], causes: vec![] };
    let commands = [
        Command::Bootstrap { tokens_above: Token::new(7), has_no_predecessor: false },
        Command::Acquire(run),
        expire,
    ];
    for (index, command) in (1..).zip(commands) {
        table.apply(index, 1, &Entry { wall_unix_ms: NOW + index, command }, &mut Vec::new());
    }
    assert_eq!(Vec::from_iter(table.runs.values().map(|run| run.heir)), [Some(id(1))]);
    let golden =
        golden::check_unversioned("v6/table/snapshot_with_expired_run", &table.snapshot().to_bytes());
    assert_eq!(LeaseTable::restore(&golden).unwrap().runs, table.runs);
}
