//! Looks inside migrated directories. The tests of `leasehold migrate` run agents on them, and interrupt it.

use std::{collections::BTreeMap, io::Read as _};

use tempfile::TempDir;

use super::{lease_table::BUDGET_BYTES, *};
use crate::{
    state_machine::{self, Acquire, AcquireParams, Entry, LeaseTable, Outcome},
    testing::archive,
    types::{
        Token,
        limits::{AGENT_NAME_BYTES_MAX, LEASES_MAX, METADATA_BYTES_MAX, NAME_BYTES_MAX},
    },
};

/// Unpacks directories that the old program wrote. `make.py` beside them says what they contain.
fn fixture(name: &str) -> TempDir {
    archive::unpack(format!("{}/tests/fixtures/format-3/{name}.tar.xz", env!("CARGO_MANIFEST_DIR")))
}

fn migrated(root: &TempDir, agent: &str) -> RecoveredState {
    let path = root.path().join(agent);
    assert!(matches!(migrate(&path).unwrap(), Migration::Migrated { .. }));
    let directory = DataDir::open_existing(&path).unwrap();
    directory.load_identity().unwrap();
    storage::read_journal(&directory).unwrap()
}

fn table_bytes(state: &RecoveredState) -> Vec<u8> {
    StoppedMember::read(state).unwrap().table.snapshot().to_bytes()
}

/// The old program has applied the entries in the snapshot, and this one applies the same entries from the first on.
#[test]
fn converted_log_leads_to_the_converted_snapshot_byte_for_byte() {
    let root = fixture("cluster");
    let [a, b, c, d] = ["a", "b", "c", "d"].map(|agent| migrated(&root, agent));
    let mut log = BTreeMap::new();
    for (index, entry) in [&a, &b, &c, &d].into_iter().flat_map(|member| &member.entries) {
        assert_eq!(log.entry(*index).or_insert(entry), &entry, "entry {index}");
    }
    assert!(log.keys().copied().eq(0..log.len() as u64));
    let replay = |last_index: u64| {
        let entries = log.range(..=last_index).map(|(index, entry)| (*index, Bytes::clone(entry))).collect();
        table_bytes(&RecoveredState { entries, ..RecoveredState::default() })
    };
    for member in [&a, &b] {
        assert!(member.purged.is_some());
        let mut stored = Vec::new();
        member.snapshot.as_ref().unwrap().read().unwrap().read_to_end(&mut stored).unwrap();
        let only_snapshot = RecoveredState { entries: Vec::new(), ..member.clone() };
        let StoppedMember { last_index, table, .. } = StoppedMember::read(&only_snapshot).unwrap();
        let counts = table.counts();
        assert!([counts.leases, counts.waiters, counts.lock_delays, counts.ended_ids].iter().all(|n| *n > 0));
        assert!(replay(last_index) == stored);
        assert!(replay(member.entries.last().unwrap().0) == table_bytes(member));
    }
}

#[test]
fn vote_and_marks_change_only_their_format_version() {
    for (name, agents) in
        [("cluster", &["a", "d"][..]), ("diverged", &["a", "b", "c"]), ("recovered", &["a"])]
    {
        let root = fixture(name);
        for agent in agents {
            let scratch = root.path().join(format!("scratch-{agent}"));
            let old = old_files::read_journal(&root.path().join(agent), &scratch).unwrap();
            let new = migrated(&root, agent);
            let in_format_1 = |old: Bytes| Bytes::from([&[1], &old[1..]].concat());
            assert!(new.vote.is_some() && new.committed.is_some());
            assert_eq!(new.vote, old.head.vote.map(in_format_1));
            assert_eq!(new.committed, old.head.committed.map(in_format_1));
            assert_eq!(new.purged, old.head.purged.map(|(index, id)| (index, in_format_1(id))));
            assert_eq!(new.entries.len(), old.entries.len());
            assert!(new.entries.iter().all(|(_, entry)| entry[0] == 1));
            let table = StoppedMember::read(&new).unwrap().table;
            assert_eq!((table.version(), table.memory_budget()), (1, BUDGET_BYTES));
        }
    }
}

#[test]
fn memory_budget_has_room_for_the_largest_table_of_format_3() {
    let (name, agent) = ("n".repeat(NAME_BYTES_MAX), "a".repeat(AGENT_NAME_BYTES_MAX));
    let largest = Acquire::sample(&name, 1, &agent)
        .with(|rest| AcquireParams { metadata: vec![0; METADATA_BYTES_MAX].into(), ..rest });
    let mut table = LeaseTable::new();
    let mut apply =
        |index, command| table.apply(index, 1, &Entry { wall_unix_ms: 0, command }, &mut Vec::new());
    apply(1, state_machine::Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false });
    assert!(matches!(apply(2, state_machine::Command::Acquire(largest)), Outcome::Granted { .. }));
    assert!(table.memory_used() * LEASES_MAX as u64 <= BUDGET_BYTES);
}

#[test]
fn entries_that_the_old_program_never_writes_are_refused() {
    // Format version, term, index, kind of payload; for a proposal then its time and its command.
    for (index, entry, expected) in [
        (5, &[3, 1, 5, 1, 0, 7, 0][..], "log entry 5 can't be decoded"),
        (1, &[3, 1, 1, 1, 0, 0, 9], "not the blank entry"),
        (5, &[3, 1, 6, 0], "log entry 6 is stored under index 5"),
        (5, &[2, 1, 5, 0], "does not have format 3"),
    ] {
        let old =
            OldJournal { entries: vec![(index, Bytes::copy_from_slice(entry))], ..OldJournal::default() };
        let error = raft_state::convert_journal(old).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

/// The old program was killed after it had written a snapshot, and before it had noted that in its log.
#[test]
fn newest_snapshot_counts_even_if_it_was_not_acknowledged() {
    let root = fixture("recovered");
    let snapshot = |number: u64| root.path().join(format!("a/snapshots/snapshot-{number:016x}"));
    fs::rename(snapshot(1), snapshot(2)).unwrap();
    fs::write(snapshot(1), "older").unwrap();
    assert!(table_bytes(&migrated(&root, "a")) == table_bytes(&migrated(&fixture("recovered"), "a")));
}

/// The old program was killed during its first start, before it had created its log.
#[test]
fn member_without_a_log_keeps_its_node_id() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("a");
    fs::create_dir_all(path.join("log.new")).unwrap();
    // Node 7, no cluster, the agent "a", no plan, no log.
    let content = b"leasehld\x03\x07\x00\x01a\x00\x00";
    fs::write(path.join("identity"), [&content[..], &crc32fast::hash(content).to_le_bytes()].concat())
        .unwrap();
    assert_eq!(migrated(&root, "a"), RecoveredState::default());
    assert_eq!(DataDir::open_existing(&path).unwrap().load_identity().unwrap().node_id.to_bits(), 7);
}
