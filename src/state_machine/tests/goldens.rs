//! Golden files of everything that this module stores or sends, and tests with damaged and forged bytes.

#[path = "job_goldens.rs"]
mod jobs;

use std::time::Duration;

use bytes::Bytes;
use chrono::DateTime;

use super::{
    outcome::CommandError,
    queries::TableCounts,
    rare_options::RareOptions,
    snapshot::{Header, Record, SnapshotError},
    *,
};
use crate::{
    codec,
    testing::golden,
    types::{
        NodeId,
        limits::{REASON_BYTES_MAX, SNAPSHOT_RECORDS_MAX},
    },
};

fn id(n: u8) -> LeaseId {
    LeaseId::from_bits(u128::from_be_bytes([n; 16]))
}

fn owner(agent: &str) -> Owner {
    Owner { agent: AgentName::new(agent).unwrap(), node: NodeId::from_bits(0x0102_0304_0506_0708) }
}

fn name() -> Name {
    Name::new("orders.db").unwrap()
}

fn acquire() -> Acquire {
    Acquire {
        name: name(),
        lease_id: id(0x11),
        params: AcquireParams {
            owner: owner("agent-a"),
            ttl_ms: 10_000,
            wait: true,
            metadata: Bytes::from_static(b"pid 7"),
            seen: 41,
            mode: Mode::Exclusive,
            lock_delay_ms: 0,
            period_ms: 0,
            retry_failed: false,
            late_ms: 0,
            needs_durable_voters: false,
            unused_lease_id: None,
            slot: None,
            watchdog: None,
            set: None,
            program: None,
        }
        .into(),
    }
}

fn revocation() -> Revocation {
    let successor = Some(AgentName::new("agent-2").unwrap());
    Revocation { by: AgentName::new("operator").unwrap(), reason: "maintenance".into(), successor }
}

fn revoke(token: Token) -> Command {
    let Revocation { by, reason, successor } = revocation();
    Command::Revoke { name: name(), token, by, reason, successor }
}

/// One of each command. A new variant doesn't compile without a name here.
fn commands() -> Vec<(&'static str, Command)> {
    let token = Token::new(1 << 60);
    let judged = |verdict| Command::JudgedAcquire { swept_at: 1 << 40, verdict, acquire: acquire() };
    let all = vec![
        Command::Bootstrap { tokens_above: token, has_no_predecessor: false },
        Command::Acquire(acquire()),
        Command::Release { lease_id: id(0x11), exit_code: None },
        Command::Cancel { lease_id: id(0x11) },
        Command::Expire { term: 3, targets: vec![(id(0x11), Some(token)), (id(0x22), None)], causes: vec![] },
        Command::Transfer { lease_id: id(0x11), to: TransferTo::First, attempt: 1 },
        Command::Transfer {
            lease_id: id(0x11),
            to: TransferTo::Agent(AgentName::new("agent-b").unwrap()),
            attempt: 3,
        },
        revoke(token),
        Command::SetMemoryBudget { bytes: 1 << 40, seen: (1 << 40) + 1 },
        Command::Grant { swept_at: 1 << 40, grants: vec![(id(0x11), 0), (id(0x22), 1_023)] },
        Command::RetireJob { name: name(), token: token.get() },
        judged(Verdict::Stays),
        judged(Verdict::Passes { choice: 1_023 }),
    ];
    let with_name = |command: Command| {
        let name = match &command {
            Command::Bootstrap { .. } => "bootstrap",
            Command::Acquire(_) => "acquire",
            Command::Release { .. } => "release",
            Command::Cancel { .. } => "cancel",
            Command::Expire { .. } => "expire",
            Command::Transfer { to: TransferTo::First, .. } => "transfer_first",
            Command::Transfer { to: TransferTo::Agent(_), .. } => "transfer_agent",
            Command::Revoke { .. } => "revoke",
            Command::SetMemoryBudget { .. } => "set_memory_budget",
            Command::Grant { .. } => "grant",
            Command::RetireJob { .. } => "retire_job",
            Command::JudgedAcquire { verdict: Verdict::Stays, .. } => "acquire_that_stays",
            Command::JudgedAcquire { verdict: Verdict::Passes { .. }, .. } => "acquire_that_passes",
            Command::SkipTokens { .. } => "skip_tokens",
        };
        (name, command)
    };
    all.into_iter().map(with_name).collect()
}

fn errors() -> Vec<CommandError> {
    vec![
        CommandError::NotBootstrapped,
        CommandError::Ttl { ttl_ms: 0 },
        CommandError::Metadata { bytes: 5_000 },
        CommandError::Reason { bytes: 600 },
        CommandError::LeaseIdTaken,
        CommandError::SeenAhead { seen: 9, index: 8 },
        CommandError::TableFull { max: 1_000_000 },
        CommandError::QueueFull { max: 100_000 },
        CommandError::OutOfTokens,
        CommandError::ExpireTooLong { count: 513 },
        CommandError::IndexNotAfter { index: 4, applied: 5 },
        CommandError::Permits { of: 0 },
        CommandError::LockDelay { lock_delay_ms: 5, mode: Mode::Shared },
        CommandError::MemoryUsedUp { used: 1 << 40, budget: (1 << 40) + 1 },
        CommandError::MemoryBudgetChanged,
        CommandError::Period { period_ms: 1 << 40, mode: Mode::Shared },
        CommandError::RunsFull { max: 10_000 },
        CommandError::NoSetsYet,
        CommandError::InvalidSet("a permit".to_owned()),
    ]
}

const SLOT: Slot =
    Slot { start_unix_ms: 1_700_000_000_000, end_unix_ms: 1_700_000_060_000, schedule: 1 << 30 };

fn run_info() -> RunInfo {
    RunInfo {
        slot: None,
        agent: owner("agent-a").agent,
        node: owner("agent-a").node,
        token: Token::new(1 << 60),
        started: DateTime::from_timestamp_millis(1_700_000_000_123).unwrap(),
        duration: Some(Duration::from_secs(77)),
        exit_code: Some(3),
        period: Duration::from_secs(86_400),
        next: DateTime::from_timestamp_millis(1_700_077_760_123).unwrap(),
    }
}

fn outcomes() -> Vec<(String, Outcome)> {
    let token = Token::new(1 << 60);
    let agent = AgentName::new("agent-b").unwrap();
    let mut all = vec![
        Outcome::Bootstrapped,
        Outcome::AlreadyBootstrapped,
        Outcome::Granted { token, is_first: false },
        Outcome::Queued { position: 2 },
        Outcome::Held(Box::new(HolderInfo {
            agent: owner("agent-a").agent,
            node: owner("agent-a").node,
            token,
            since: DateTime::from_timestamp_millis(1_700_000_000_123).unwrap(),
            ttl: Duration::from_secs(10),
            metadata: Bytes::from_static(b"pid 7"),
            revoked: true,
            waiters: 3,
            mode: Mode::Permits { of: 5 },
            holders: 4,
            age: Duration::ZERO,
            set: None,
            waiter_ahead: None,
            watchdog: None,
            expires_in: None,
            slot: None,
        })),
        Outcome::InLockDelay(LockDelayInfo { agent: agent.clone(), token, delay: Duration::from_secs(15) }),
        Outcome::TooOld { horizon: 77 },
        Outcome::Released,
        Outcome::LeftQueue,
        Outcome::CancelledInAdvance,
        Outcome::Expired { count: 2 },
        Outcome::WrongTerm { entry_term: 4 },
        Outcome::Transferred { to: NewHolder { agent, token } },
        Outcome::NoSuchWaiter,
        Outcome::NotHolder,
        Outcome::Revoked,
        Outcome::AlreadyRevoked,
        Outcome::NotHeld,
        Outcome::MemoryBudgetSet,
        Outcome::JobRetired,
        Outcome::Granted { token, is_first: true },
        Outcome::GrantedAny { name: name(), token, is_first: true },
        Outcome::AlreadyRan(Box::new(run_info())),
        Outcome::GrantedAny { name: name(), token, is_first: false },
    ];
    let with_name = |outcome: &Outcome| match outcome.clone() {
        Outcome::Held(holder) => Some(Outcome::SetHeld { name: name(), holder }),
        Outcome::InLockDelay(lock_delay) => Some(Outcome::SetInLockDelay { name: name(), lock_delay }),
        _ => None,
    };
    all.extend(all.iter().filter_map(with_name).collect::<Vec<_>>());
    all.extend(
        [
            FinalState::Released,
            FinalState::Cancelled,
            FinalState::Expired,
            FinalState::Transferred,
            FinalState::Revoked,
            FinalState::CancelledInAdvance,
            FinalState::Refused,
            FinalState::OutOfTokens,
        ]
        .map(|state| Outcome::AlreadyEnded { state }),
    );
    all.extend(errors().into_iter().map(Outcome::Refused));
    all.push(Outcome::SlotNotBegun { leader_unix_ms: 1_700_000_000_000 });
    let other_run = Box::new(RunInfo { slot: Some(SLOT), ..run_info() });
    let before_cluster = MissReason::BeforeCluster { horizon: SLOT.end() };
    let reasons = [
        MissReason::Ended,
        before_cluster,
        MissReason::OtherSchedule(other_run),
        MissReason::FirstDeployment,
    ];
    all.extend(reasons.map(Outcome::SlotMissed));
    let with_name = |outcome: Outcome| {
        let name = match &outcome {
            Outcome::Bootstrapped => "bootstrapped",
            Outcome::AlreadyBootstrapped => "already_bootstrapped",
            Outcome::Granted { is_first: true, .. } => "granted_first",
            Outcome::GrantedAny { is_first: true, .. } => "granted_any_first",
            Outcome::Granted { .. } => "granted",
            Outcome::Queued { .. } => "queued",
            Outcome::Held(_) => "held",
            Outcome::InLockDelay(_) => "in_lock_delay",
            Outcome::AlreadyEnded { state } => {
                return (format!("already_ended_{state:?}").to_lowercase(), outcome);
            }
            Outcome::TooOld { .. } => "too_old",
            Outcome::Released => "released",
            Outcome::LeftQueue => "left_queue",
            Outcome::CancelledInAdvance => "cancelled_in_advance",
            Outcome::Expired { .. } => "expired",
            Outcome::WrongTerm { .. } => "wrong_term",
            Outcome::Transferred { .. } => "transferred",
            Outcome::NoSuchWaiter => "no_such_waiter",
            Outcome::NotHolder => "not_holder",
            Outcome::Revoked => "revoked",
            Outcome::AlreadyRevoked => "already_revoked",
            Outcome::NotHeld => "not_held",
            Outcome::MemoryBudgetSet => "memory_budget_set",
            Outcome::JobRetired => "job_retired",
            Outcome::AlreadyRan(_) => "already_ran",
            Outcome::GrantedAny { .. } => "granted_any",
            Outcome::SetHeld { .. } => "set_held",
            Outcome::SetInLockDelay { .. } => "set_in_lock_delay",
            Outcome::SlotNotBegun { .. } => "slot_not_begun",
            Outcome::SlotMissed(MissReason::Ended) => "slot_ended",
            Outcome::SlotMissed(MissReason::BeforeCluster { .. }) => "slot_before_cluster",
            Outcome::SlotMissed(MissReason::OtherSchedule(_)) => "slot_behind_other_schedule",
            Outcome::SlotMissed(MissReason::FirstDeployment) => "slot_before_first_deployment",
            Outcome::SlotMissed(MissReason::LaterSlot(_)) => unreachable!("it is never sent"),
            Outcome::BehindWaiters(_) | Outcome::Swept { .. } => unreachable!("it is never sent"),
            Outcome::Refused(error) => {
                let text = format!("{error:?}");
                let word = text.split(|c: char| !c.is_alphanumeric()).next().unwrap();
                return (format!("refused_{word}").to_lowercase(), outcome);
            }
        };
        (name.to_owned(), outcome)
    };
    all.into_iter().map(with_name).collect()
}

#[test]
fn encoding_of_commands_matches_golden_files() {
    let mut goldens = Vec::new();
    let mut commands_alone = Vec::new();
    for (name, command) in commands() {
        let entry = Entry { wall_unix_ms: 1_700_000_000_000, command };
        goldens.push(golden::check(&format!("table/command_{name}"), &entry));
        commands_alone.push(codec::encode(&entry.command));
        assert!(!entry.to_string().contains(&id(0x11).reveal()), "{entry} shows the lease id");
    }
    // The command of the artificial format version has no golden file.
    commands_alone.push(codec::encode(&Command::SkipTokens { count: 0 }));
    golden::check_all_variants::<Command>(&commands_alone);
    golden::check_decoder::<Entry>(&goldens);
}

#[test]
fn encoding_of_outcomes_matches_golden_files() {
    let goldens: Vec<_> = outcomes()
        .into_iter()
        .map(|(name, outcome)| golden::check(&format!("table/outcome_{name}"), &outcome))
        .collect();
    golden::check_all_variants::<Outcome>(&goldens);
    golden::check_decoder::<Outcome>(&goldens);
    let errors: Vec<_> = errors().iter().map(codec::encode).collect();
    golden::check_all_variants::<CommandError>(&errors);
}

/// A table with everything that a snapshot can contain.
fn table() -> LeaseTable {
    let limits = TableLimits { ended_ids: 3, ..TableLimits::default() };
    let mut table = LeaseTable::with_limits(limits);
    let acquire_as = |n: u8, text: &str| {
        Command::Acquire(Acquire {
            name: Name::new(text).unwrap(),
            lease_id: id(n),
            ..acquire().with(|rest| AcquireParams { owner: owner(&format!("agent-{n}")), seen: 0, ..rest })
        })
    };
    let acquire_permit = |n: u8| {
        let (name, lease_id, mode) = (Name::new("shared").unwrap(), id(n), Mode::Permits { of: 5 });
        Command::Acquire(Acquire {
            name,
            lease_id,
            ..acquire().with(|rest| AcquireParams { mode, seen: 0, ..rest })
        })
    };
    let log = [
        Command::Bootstrap { tokens_above: Token::new(1 << 60), has_no_predecessor: false },
        Command::Cancel { lease_id: id(0x99) },
        acquire_as(1, "orders.db"),
        acquire_as(2, "orders.db"),
        acquire_as(3, "orders.db"),
        acquire_as(4, "users"),
        Command::Transfer {
            lease_id: id(1),
            to: TransferTo::Agent(AgentName::new("unknown").unwrap()),
            attempt: 5,
        },
        revoke(Token::new((1 << 60) + 1)),
        acquire_as(5, "stock"),
        Command::Release { lease_id: id(5), exit_code: None },
        Command::Cancel { lease_id: id(6) },
        acquire_permit(7),
        acquire_permit(8),
        Command::Acquire(Acquire {
            name: Name::new("delayed").unwrap(),
            lease_id: id(9),
            ..acquire().with(|rest| AcquireParams { lock_delay_ms: 1 << 24, seen: 0, ..rest })
        }),
        Command::Expire { term: 1, targets: vec![(id(9), Some(Token::new((1 << 60) + 6)))], causes: vec![] },
        Command::SetMemoryBudget { bytes: 1 << 40, seen: 1 },
        Command::Acquire(Acquire {
            name: Name::new("nightly").unwrap(),
            lease_id: id(10),
            ..acquire().with(|rest| AcquireParams { period_ms: 1 << 24, seen: 16, ..rest })
        }),
        Command::Release { lease_id: id(10), exit_code: Some(1) },
    ];
    for (index, command) in log.into_iter().enumerate() {
        let entry = Entry { wall_unix_ms: 1_700_000_000_000, command };
        let outcome = table.apply(index as u64 + 1, 1, &entry, &mut vec![]);
        assert!(!matches!(outcome, Outcome::Refused(_) | Outcome::TooOld { .. }), "{entry}: {outcome:?}");
    }
    table
}

fn restore(bytes: &[u8]) -> Result<LeaseTable, SnapshotError> {
    LeaseTable::read_with_limits(&mut &*bytes, table().limits)
}

#[test]
fn snapshot_matches_golden_file_and_restores_to_the_same_table() {
    let table = table();
    let golden = golden::check_bytes("table/snapshot", &table.snapshot().to_bytes());
    let restored = restore(&golden).unwrap();
    assert_eq!(restored.snapshot().to_bytes(), table.snapshot().to_bytes());
    assert_eq!(restored.lease(&id(1)), table.lease(&id(1)));
    assert_eq!(restored.state(&id(3)), table.state(&id(3)));
    assert_eq!(restored.counts(), TableCounts { leases: 4, waiters: 2, lock_delays: 1, ended_ids: 3 });
    assert_eq!(restored.horizon(), 10);
    assert_eq!(restored.last_run(&Name::new("nightly").unwrap()).unwrap().exit_code, Some(1));
    let empty = LeaseTable::new().snapshot().to_bytes();
    assert_eq!(LeaseTable::restore(&empty).unwrap().snapshot().to_bytes(), empty);
}

#[test]
fn snapshot_with_many_records_restores_to_the_same_table() {
    let count = SNAPSHOT_RECORDS_MAX as u64 * 2 + 1;
    let mut table = LeaseTable::new();
    let mut index = 0;
    let mut apply = |command| {
        index += 1;
        table.apply(index, 1, &Entry { wall_unix_ms: 0, command }, &mut vec![]);
    };
    apply(Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false });
    for n in 0..count {
        let lease_id = |kind: u128| LeaseId::from_bits(u128::from(n) << 8 | kind);
        let acquire_name = |name: String, kind| {
            let (name, lease_id) = (Name::new(name).unwrap(), lease_id(kind));
            Command::Acquire(Acquire {
                name,
                lease_id,
                ..acquire().with(|rest| AcquireParams { seen: 0, ..rest })
            })
        };
        apply(acquire_name(format!("name-{n}"), 0));
        apply(acquire_name("queue".to_owned(), 1));
        apply(Command::Cancel { lease_id: lease_id(2) });
    }
    let bytes = table.snapshot().to_bytes();
    let restored = LeaseTable::restore(&bytes).unwrap();
    assert_eq!(restored.snapshot().to_bytes(), bytes);
    let count = count as usize;
    assert_eq!(
        restored.counts(),
        TableCounts { leases: count + 1, waiters: count - 1, lock_delays: 0, ended_ids: count }
    );
}

/// In the order of the names, a large table takes much longer to restore.
#[test]
fn restored_leases_are_indexed_in_the_order_of_their_ids() {
    let mut table = LeaseTable::new();
    let bootstrap = Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false };
    let acquires = (1..=1_000_u128).map(|n| {
        let name = Name::new(format!("name-{n}")).unwrap();
        Command::Acquire(Acquire {
            name,
            lease_id: LeaseId::from_bits(n * 389 % 1_009),
            ..acquire().with(|rest| AcquireParams { seen: 0, ..rest })
        })
    });
    for command in std::iter::once(bootstrap).chain(acquires) {
        table.apply(table.applied + 1, 1, &Entry { wall_unix_ms: 0, command }, &mut Vec::new());
    }
    assert!(!table.locations.is_packed());

    let restored = LeaseTable::restore(&table.snapshot().to_bytes()).unwrap();
    assert!(restored.locations.is_packed());
    assert!(restored.locations.iter().eq(table.locations.iter()));
    assert!(restored.ids_by_ttl((0, id(0))).eq(table.ids_by_ttl((0, id(0)))));
}

#[test]
fn damaged_snapshot_is_refused() {
    let bytes = table().snapshot().to_bytes();
    assert_eq!(restore(b"").err(), Some(SnapshotError::NotASnapshot));
    assert_eq!(restore(b"something else").err(), Some(SnapshotError::NotASnapshot));
    for length in 0..bytes.len() {
        assert!(restore(&bytes[..length]).is_err(), "cut to {length} bytes");
    }
    for at in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[at] ^= 0x10;
        assert!(restore(&flipped).is_err(), "a bit of byte {at} is flipped");
    }
}

/// The checksum of these snapshots is right, but their content is forged.
#[test]
fn forged_snapshot_is_refused_or_a_valid_table() {
    let bytes = table().snapshot().to_bytes();
    let body = &bytes[..bytes.len() - 4];
    for at in 0..body.len() {
        for value in [0, 1, 5, 0x7f, 0xfb, 0xfd, 0xff] {
            let mut forged = body.to_vec();
            forged[at] = value;
            forged.extend(crc32fast::hash(&forged).to_le_bytes());
            if let Ok(table) = restore(&forged) {
                table.check_invariants().unwrap();
            }
        }
    }
}

/// The records of a snapshot, by name: "delayed" (in a lock delay), "orders.db" (a holder, two waiters),
/// "shared" (two permits), "users" (a holder).
struct ForgedSnapshot {
    header: Header,
    leases: Vec<(Name, LeaseRecord)>,
    lock_delays: Vec<(Name, LockDelay)>,
    waiters: Vec<(Name, Waiter)>,
}

/// The error for a snapshot with this change and a right checksum.
fn forge(change: impl Fn(&mut ForgedSnapshot)) -> SnapshotError {
    let table = table();
    let header = Header {
        horizon_of_retries: 0,
        origin: Origin::default(),
        applied: table.applied,
        last_token: table.last_token,
        horizon: table.horizon(),
        leases: 4,
        lock_delays: 1,
        waiters: 2,
        ended_ids: 0,
        runs: 0,
        memory_budget: table.memory_budget,
        version: 0,
    };
    let leases = table.leases("", None).map(|l| (l.name.clone(), l.lease.clone())).collect();
    let delayed = Name::new("delayed").unwrap();
    let lock_delay = (**table.names.get(&delayed).unwrap().lock_delay.as_ref().unwrap()).clone();
    let waiters = table.waiters(&name()).map(|w| (name(), Waiter::clone(&w))).collect();
    let lock_delays = vec![(delayed, lock_delay)];
    let mut forged = ForgedSnapshot { header, leases, lock_delays, waiters };
    change(&mut forged);
    let ForgedSnapshot { header, leases, lock_delays, waiters } = forged;
    let mut bytes = b"LHTABLE\n".to_vec();
    for record in [
        Record::Header(header),
        Record::Leases(leases),
        Record::LockDelays(lock_delays),
        Record::Waiters(waiters),
    ] {
        let record = codec::encode(&record);
        bytes.extend((record.len() as u32).to_le_bytes());
        bytes.extend(record);
    }
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    restore(&bytes).map_or_else(|error| error, |_| panic!("it was accepted"))
}

#[test]
fn snapshot_with_a_broken_invariant_is_refused() {
    fn broken(change: impl Fn(&mut ForgedSnapshot)) -> u8 {
        match forge(change) {
            SnapshotError::Invalid(violation) => violation.number,
            other => panic!("{other}"),
        }
    }
    // An agent waits although it could hold the name.
    assert_eq!(
        broken(|f| {
            f.waiters[0].0 = f.lock_delays[0].0.clone();
            f.waiters[0].1.owner = f.lock_delays[0].1.owner.clone().into();
        }),
        2
    );
    assert_eq!(
        broken(|f| {
            f.waiters[0].0 = Name::new("shared").unwrap();
            f.waiters[0].1.mode = Mode::Permits { of: 5 };
        }),
        2
    );
    assert_eq!(broken(|f| f.header.last_token = Some(Token::new(1 << 60))), 4);
    assert_eq!(broken(|f| f.header.last_token = None), 4);
    assert_eq!(broken(|f| f.leases[0].1.token = f.leases[3].1.token), 4);
    assert_eq!(broken(|f| f.leases[0].1.granted_at_index = 7), 4);
    assert_eq!(broken(|f| f.lock_delays[0].1.token = Token::new(1 << 61)), 4);
    assert_eq!(broken(|f| f.lock_delays[0].1.key = Token::new(1 << 61)), 4);
    assert_eq!(broken(|f| f.header.horizon = 19), 5);
    assert_eq!(broken(|f| f.leases[0].1.ttl_ms = 0), 6);
    assert_eq!(broken(|f| f.leases[0].1.mode = Mode::Permits { of: 0 }), 6);
    assert_eq!(
        broken(|f| f.leases[1].1.options = RareOptions { lock_delay_ms: 1, ..RareOptions::default() }.into()),
        6
    );
    assert_eq!(broken(|f| f.lock_delays[0].1.delay_ms = 0), 6);
    for reason in ["r".repeat(REASON_BYTES_MAX + 1), "main\0tenance".to_owned()] {
        let by = AgentName::new("operator").unwrap();
        let revocation = Revocation { by, reason, successor: None };
        assert_eq!(broken(|f| f.lock_delays[0].1.revocation = Some(Box::new(revocation.clone()))), 6);
        assert_eq!(broken(|f| f.leases[0].1.revocation = Some(Box::new(revocation.clone()))), 6);
    }
    assert_eq!(broken(|f| f.waiters[0].1.ttl_ms = u64::MAX), 6);
    assert_eq!(broken(|f| f.waiters[0].1.metadata = (&Bytes::from(vec![0; 5_000])).into()), 6);
    assert_eq!(broken(|f| f.leases[2].1.granted_at_index = 19), 7);
    assert_eq!(broken(|f| f.lock_delays[0].1.started_at_index = 19), 7);
    assert_eq!(broken(|f| f.waiters.swap(0, 1)), 7);
    // The holders are not compatible, or a name has a holder and a lock delay.
    assert_eq!(broken(|f| f.leases[1].1.mode = Mode::Exclusive), 8);
    assert_eq!(broken(|f| f.leases[2].1.mode = Mode::Permits { of: 6 }), 8);
    assert_eq!(broken(|f| f.lock_delays[0].0 = Name::new("users").unwrap()), 8);

    let contradicts = |error| matches!(error, SnapshotError::Contradiction { .. });
    assert!(contradicts(forge(|f| f.header.leases = 3)));
    assert!(contradicts(forge(|f| f.header.waiters = 1)));
    assert!(contradicts(forge(|f| f.header.ended_ids = 1)));
    assert!(contradicts(forge(|f| f.header.lock_delays = 0)));
    assert!(contradicts(forge(|f| f.waiters[0].1.lease_id = f.leases[0].1.lease_id)));
    assert!(contradicts(forge(|f| f.leases[3].1.lease_id = f.leases[0].1.lease_id)));
    assert!(contradicts(forge(|f| f.leases.swap(1, 2))));
    assert!(contradicts(forge(|f| f.lock_delays.push(f.lock_delays[0].clone()))));
    assert_eq!(broken(|f| f.waiters[0].0 = Name::new("free").unwrap()), 2);
}
