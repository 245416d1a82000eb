//! The fuzz target `migration`: the content of a data directory of format 3 (feature `test-support`).
//!
//! The target adds the right checksums, which random bytes never have.

use bytes::Bytes;

use super::{
    decode_old, lease_table,
    old_files::{self, Head, Identity, OldJournal},
    old_log, raft_state,
};
use crate::{
    raft::StoppedMember,
    state_machine::LeaseTable,
    storage::format_3::FORMAT_3,
    testing::fuzz::{Choices, with_checksum},
};

/// Each part of the directory is refused, or converted.
pub(crate) fn directory(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    match choices.below(6) {
        0 => drop(decode_old::<Identity>("the identity", choices.rest())),
        1 => drop(raft_state::convert_plan(choices.rest())),
        2 => log_records(&mut choices),
        3 => journal(&mut choices),
        4 => snapshot_file(&mut choices),
        _ => table(&mut choices),
    }
}

/// A log that is accepted has exactly the entries that its head counts.
fn log_records(choices: &mut Choices<'_>) {
    let head = Head {
        first_index: choices.number(),
        end_index: choices.number(),
        chain: choices.number() as u32,
        ..Head::default()
    };

    let mut tree = Vec::new();
    while !choices.is_empty() {
        let key = [&choices.number().to_be_bytes()[..], &[0, choices.byte()]].concat();
        let rest = choices.part();
        let checksum = crc32fast::hash(&[&key, rest].concat());
        tree.push((key, [&checksum.to_le_bytes(), rest].concat()));
    }

    if let Ok(entries) = old_log::read_entries(&tree, &head) {
        let indexes = entries.iter().map(|(index, _)| *index);
        assert!(indexes.eq(head.first_index..head.end_index), "the log has other entries than its head");
    }
}

/// Converts the head, the entries and the description of a snapshot, and reads the result as a migration does.
fn journal(choices: &mut Choices<'_>) {
    let Ok(head) = decode_old::<Head>("the head", choices.part()) else { return };
    let meta = Bytes::copy_from_slice(choices.part());
    let snapshot = if meta.is_empty() { None } else { Some((meta, table_of(&[]).into())) };
    let entries = choices.parts().into_iter().map(Bytes::copy_from_slice);
    let entries: Vec<_> = (head.first_index..=u64::MAX).zip(entries).collect();
    let count = entries.len();

    if let Ok((state, _)) = raft_state::convert_journal(OldJournal { head, entries, snapshot }) {
        assert_eq!(state.entries.len(), count, "the conversion has lost entries");
        let _ = StoppedMember::read(&state);
    }
}

/// The description and the table of a file that is accepted are all that follows its header.
fn snapshot_file(choices: &mut Choices<'_>) {
    let _ = old_files::split_snapshot(&Bytes::copy_from_slice(choices.clone().rest()));

    let header = [&b"leasesnp"[..], &[FORMAT_3], choices.bytes(12)].concat();
    let content = choices.rest();
    let checksum = crc32fast::hash(&[&header, content].concat());
    let file = [&header, &checksum.to_le_bytes()[..], content].concat();
    if let Some((meta, table)) = old_files::split_snapshot(&file.into()) {
        assert_eq!([meta, table].concat(), content);
    }
}

/// A converted table is refused when it is restored, or it is valid.
fn table(choices: &mut Choices<'_>) {
    let Ok(converted) = lease_table::convert_snapshot(&table_of(&choices.parts())) else { return };
    if let Ok(table) = LeaseTable::restore(&converted) {
        assert!(table.check_invariants().is_ok(), "the restored table is invalid");
    }
}

fn table_of(records: &[&[u8]]) -> Vec<u8> {
    let mut bytes = lease_table::SNAPSHOT_MAGIC.to_vec();
    for record in records {
        bytes.extend_from_slice(&(record.len() as u32).to_le_bytes());
        bytes.extend_from_slice(record);
    }
    with_checksum(&bytes)
}
