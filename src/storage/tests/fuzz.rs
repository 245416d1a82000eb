//! Bytes that a damaged disk may return: half of the fuzz targets `records` and `snapshots` (feature `test-support`).
//!
//! Random bytes never have a right checksum, so these targets add it, to test the code behind the checksum.

use std::path::Path;

use bytes::Bytes;

use super::{
    head_record::{Change, HeadRecord},
    identity_file::IdentityFile,
    journal_state::LogState,
    log_files,
    log_format::{self, FILE_HEADER_BYTES, FileHeader},
    log_recovery::{self, LogFileContent, RecoveredLog},
    record_file,
    seal::Seal,
    snapshot_files,
};
use crate::{
    codec::OLDEST_FORMAT_VERSION,
    testing::fuzz::{Choices, check_round_trip, with_checksum},
};

const PATH: &str = "fuzzed";

/// Decodes anything that is in a data directory, except a snapshot.
pub(crate) fn record(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    match choices.byte() % 8 {
        0 => log_file(choices.rest()),
        1 => head_record(choices.rest()),
        2 => identity_file(choices.rest()),
        3 => acknowledged_number(choices.rest()),
        4 => check_round_trip::<Seal>(choices.rest()),
        5 => history_record(choices.rest()),
        _ => log(&mut choices),
    }
}

/// The start of a log file, and the changes of a group.
fn log_file(bytes: &[u8]) {
    let decode = |bytes: &[u8]| FileHeader::decode(Path::new(PATH), bytes);
    let _ = decode(bytes);
    let start = [&b"leaselog"[..], &[OLDEST_FORMAT_VERSION], bytes.get(..16).unwrap_or_default()].concat();
    if let Ok(Some(header)) = decode(&[with_checksum(&start), vec![0; 3]].concat()) {
        assert_eq!(header.encode()[..25], start);
    }
    if let Ok(changes) = log_format::decode_changes(&Bytes::copy_from_slice(bytes)) {
        assert_eq!(log_format::decode_changes(&encode_changes(&changes).into()), Ok(changes));
    }
}

fn encode_changes(changes: &[Change]) -> Vec<u8> {
    let mut encoded = Vec::new();
    changes.iter().for_each(|change| log_format::encode_change(change, &mut encoded));
    encoded
}

fn head_record(body: &[u8]) {
    let _ = HeadRecord::decode(body);
    if let Ok(head) = HeadRecord::decode(&with_checksum(&[&[OLDEST_FORMAT_VERSION], body].concat())) {
        assert_eq!(HeadRecord::decode(&head.encode()), Ok(head));
    }
}

fn identity_file(body: &[u8]) {
    let decode = |bytes: &[u8]| IdentityFile::decode(Path::new(PATH), bytes);
    assert!(decode(body).is_err() || body.len() > 12);
    let _ = decode(&with_checksum(body));
    if let Ok(file) = decode(&with_checksum(&[&b"leasehld"[..], &[OLDEST_FORMAT_VERSION], body].concat())) {
        let decoded = decode(&file.encode());
        assert!(decoded.as_ref().is_ok_and(|decoded| *decoded == file), "{file:?} is decoded as {decoded:?}");
    }
}

fn acknowledged_number(bytes: &[u8]) {
    let path = Path::new(PATH);
    let _ = log_files::decode_acknowledged(path, bytes);
    if let Ok(number) = log_files::decode_acknowledged(path, &with_checksum(bytes)) {
        // The file is read in every supported version, and written in the oldest.
        let written = with_checksum(&[&[OLDEST_FORMAT_VERSION], &bytes[1..]].concat());
        assert_eq!(log_files::encode_acknowledged(number), written);
    }
}

/// A record of the history is found as it was written, whatever follows it.
fn history_record(body: &[u8]) {
    let _ = record_file::split_record(body);

    let record = with_checksum(body);
    let file = [&(record.len() as u32).to_le_bytes(), &record[..], body].concat();
    assert_eq!(record_file::split_record(&file), Some((body, body)));
}

fn random_change(choices: &mut Choices<'_>, head: &HeadRecord) -> Change {
    let small = |choices: &mut Choices<'_>| {
        let length = choices.below(6);
        Bytes::copy_from_slice(choices.bytes(length))
    };
    match choices.byte() {
        0..=149 => {
            let first = if choices.chance(8) { choices.number() } else { head.end_index };
            let entry = |at| (first.wrapping_add(at), small(choices));
            Change::Append((0..3).map(entry).collect())
        }
        150..=179 => Change::SaveVote(small(choices)),
        180..=199 => Change::SaveCommitted(small(choices)),
        200..=219 => Change::TruncateAfter(head.end_index.checked_sub(1 + choices.below(9) as u64)),
        220..=239 => Change::Purge(head.first_index.saturating_add(choices.number()), small(choices)),
        _ => Change::NoteSnapshot(choices.number()),
    }
}

/// A log is recovered as it was written, perhaps without its last group, or it is refused.
fn log(choices: &mut Choices<'_>) {
    let mut state = LogState::default();
    let mut without_last_group = state.clone();
    let mut files: Vec<(FileHeader, Vec<u8>)> = Vec::new();
    for salt in 1..=choices.below(24) as u64 {
        if files.is_empty() || choices.chance(40) {
            let header = FileHeader { first_group: state.head.group + 1, salt };
            files.push((header, header.encode()));
        }
        without_last_group = state.clone();
        let mut changes = vec![Change::NoteSnapshot(salt)];
        for _ in 0..choices.below(5) {
            changes.push(random_change(choices, &state.head));
        }
        changes.retain(|change| state.apply(change.clone()).is_ok());
        state.head.group += 1;
        let Some((header, file)) = files.last_mut() else { return };
        let group = log_format::encode_group(header.salt, state.head.group, &encode_changes(&changes));
        file.extend(group.unwrap_or_default());
    }
    let is_damaged = choices.chance(128) && !files.is_empty();
    if is_damaged {
        let file = choices.below(files.len());
        match choices.byte() {
            0..=19 => drop(files.remove(file)),
            20..=39 => files.swap(0, file),
            kind => {
                let bytes = &mut files[file].1;
                let at = FILE_HEADER_BYTES + choices.number() as usize % (bytes.len() - FILE_HEADER_BYTES);
                if kind < 80 { bytes.truncate(at) } else { bytes[at] ^= choices.byte() }
            }
        }
    }
    let content = |(header, bytes): (FileHeader, Vec<u8>)| LogFileContent { header, bytes: bytes.into() };
    let files: Vec<_> = files.into_iter().map(content).collect();
    let recover = |acknowledged| log_recovery::recover_log(HeadRecord::default(), &files, acknowledged);
    match recover(0) {
        Ok(RecoveredLog { state: recovered, .. }) if recovered == state => {}
        Ok(RecoveredLog { state: recovered, .. }) => {
            // Without the acknowledged number, a missing end isn't noticed.
            assert!(
                is_damaged && recovered.head.group < state.head.group,
                "{recovered:?} instead of {state:?}"
            );
            assert!(recovered == without_last_group || recovered.head.group < without_last_group.head.group);
            assert!(recover(state.head.group).is_err());
        }
        Err(error) => assert!(is_damaged, "a valid log is refused: {error}"),
    }
}

/// A snapshot file is accepted as it was written, or refused.
pub(crate) fn snapshot_file(bytes: &[u8]) {
    let verify = |mut bytes: &[u8]| snapshot_files::verify_snapshot(Path::new(PATH), &mut bytes);
    let _ = verify(bytes);
    let mut choices = Choices::new(bytes);
    let meta = choices.byte();
    let (meta, data) = (choices.bytes(meta.into()), choices.rest());
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(meta);
    checksum.update(data);
    let Ok(header) = snapshot_files::encode_header(meta.len(), data.len() as u64, &checksum) else { return };
    let mut file = [&header[..], meta, data].concat();
    let verified = verify(&file);
    assert!(verified.as_ref().is_ok_and(|found| found[..] == *meta), "the snapshot has {verified:?}");
    let at = data.first().copied().map_or(0, usize::from) % file.len();
    file[at] ^= 1 << (meta.len() % 8);
    assert!(verify(&file).is_err(), "a flipped bit in byte {at} is not detected");
}
