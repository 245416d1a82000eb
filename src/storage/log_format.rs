//! The format of the log's files. No I/O here.
//!
//! ```text
//! file      "leaselog"  8 bytes      format version  u8      number of the first group  u64
//!           salt  u64                crc32 of all that     u32      3 zeros
//!           groups
//! group     salt  u64    number  u64    length of the changes  u32    crc32 of all others  u32
//!           changes, and zeros up to a multiple of 8 bytes
//! change    kind  u8     number  u64    length of the data  u32       data              (all little endian)
//! ```
//!
//! A group has the changes that became durable together, by one write and one sync. Each group has the next number.
//!
//! A file is used again when its entries are purged. It gets a new random salt then, and a group counts only with the
//! salt of its file. So neither old bytes nor bytes that a client has chosen are taken for a group.

use std::path::Path;

use bytes::{Buf as _, Bytes};

use super::{checksum, error::StorageError, head_record::Change};
use crate::codec::{self, OLDEST_FORMAT_VERSION};

const MAGIC: &[u8; 8] = b"leaselog";
pub(super) const FILE_HEADER_BYTES: usize = 32;
const GROUP_HEADER_BYTES: usize = 24;
/// Groups begin at multiples of this, so that they are found after a damaged one.
const ALIGNMENT: usize = 8;
/// The largest entry.
pub(super) const ENTRY_DATA_BYTES_MAX: usize = 256 * 1024 * 1024;

const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const COMMITTED: u8 = 3;
const TRUNCATION: u8 = 4;
const PURGE: u8 = 5;
const SNAPSHOT: u8 = 6;

/// The start of a file of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileHeader {
    pub(super) first_group: u64,
    pub(super) salt: u64,
}

impl FileHeader {
    pub(super) fn encode(self) -> Vec<u8> {
        let content =
            [&MAGIC[..], &[OLDEST_FORMAT_VERSION], &self.first_group.to_le_bytes(), &self.salt.to_le_bytes()];
        let mut bytes = checksum::append_checksum(content.concat());
        bytes.resize(FILE_HEADER_BYTES, 0);
        bytes
    }

    /// Decodes the start of a file. `None` if nothing was written to the file yet. `path` is for the error.
    pub(super) fn decode(path: &Path, bytes: &[u8]) -> Result<Option<Self>, StorageError> {
        let bytes = &bytes[..bytes.len().min(FILE_HEADER_BYTES)];
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        let corrupted = |detail: String| StorageError::corrupted(path, detail);
        let (content, padding) = bytes.split_at_checked(FILE_HEADER_BYTES - 3).unwrap_or((bytes, &[]));
        let content = checksum::verify_checksum(content).map_err(corrupted)?;
        let malformed = || corrupted("it does not start like a file of the log".to_owned());
        let content = content.strip_prefix(MAGIC).filter(|_| padding == [0; 3]).ok_or_else(malformed)?;
        let (&version, mut numbers) = content.split_first().ok_or_else(malformed)?;
        if !codec::is_supported(version) {
            return Err(StorageError::format_version(path, version));
        }
        match (numbers.try_get_u64_le(), numbers.try_get_u64_le()) {
            (Ok(first_group), Ok(salt)) => Ok(Some(Self { first_group, salt })),
            _ => Err(malformed()),
        }
    }
}

/// Appends the encoded change to the changes of a group.
pub(super) fn encode_change(change: &Change, changes: &mut Vec<u8>) {
    let mut put = |kind: u8, number: u64, data: &[u8]| {
        changes.push(kind);
        changes.extend_from_slice(&number.to_le_bytes());
        changes.extend_from_slice(&(data.len() as u32).to_le_bytes());
        changes.extend_from_slice(data);
    };
    match change {
        Change::Append(entries) => entries.iter().for_each(|(index, entry)| put(ENTRY, *index, entry)),
        Change::SaveVote(vote) => put(VOTE, 0, vote),
        Change::SaveCommitted(committed) => put(COMMITTED, 0, committed),
        // The index after the last entry that is left.
        Change::TruncateAfter(last) => put(TRUNCATION, last.map_or(0, |last| last.saturating_add(1)), &[]),
        Change::Purge(last_index, log_id) => put(PURGE, *last_index, log_id),
        Change::NoteSnapshot(number) => put(SNAPSHOT, *number, &[]),
    }
}

/// Decodes the changes of a group. Entries share the memory of the group. The error describes the damage.
pub(super) fn decode_changes(group: &Bytes) -> Result<Vec<Change>, String> {
    let mut changes = Vec::new();
    let mut rest: &[u8] = group;
    while !rest.is_empty() {
        let (kind, number, data) = split_change(&mut rest).ok_or("it has half a change")?;
        // The small values are copied: they are kept for longer than the group.
        let change = match kind {
            ENTRY => {
                let entry = (number, group.slice_ref(data));
                if let Some(Change::Append(entries)) = changes.last_mut() {
                    entries.push(entry);
                    continue;
                }
                Change::Append(vec![entry])
            }
            VOTE => Change::SaveVote(Bytes::copy_from_slice(data)),
            COMMITTED => Change::SaveCommitted(Bytes::copy_from_slice(data)),
            TRUNCATION => Change::TruncateAfter(number.checked_sub(1)),
            PURGE => Change::Purge(number, Bytes::copy_from_slice(data)),
            SNAPSHOT => Change::NoteSnapshot(number),
            other => return Err(format!("it has a change of the unknown kind {other}")),
        };
        changes.push(change);
    }
    Ok(changes)
}

/// Removes the first change from these bytes. Returns its kind, its number and its data.
fn split_change<'a>(bytes: &mut &'a [u8]) -> Option<(u8, u64, &'a [u8])> {
    let (kind, number) = (bytes.try_get_u8().ok()?, bytes.try_get_u64_le().ok()?);
    let length = bytes.try_get_u32_le().ok()?;
    Some((kind, number, bytes.split_off(..length as usize)?))
}

/// Encodes a group with these changes. `None` if they are too long.
pub(super) fn encode_group(salt: u64, number: u64, changes: &[u8]) -> Option<Vec<u8>> {
    let length = u32::try_from(changes.len()).ok()?;
    let mut bytes = Vec::with_capacity(GROUP_HEADER_BYTES + changes.len() + ALIGNMENT);
    bytes.extend_from_slice(&salt.to_le_bytes());
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&length.to_le_bytes());
    let checksum = group_checksum(&bytes, changes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes.extend_from_slice(changes);
    bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
    Some(bytes)
}

/// The changes of the group with this number at the start of `bytes`, and the length of the group. `None` if it isn't
/// there as it was written.
pub(super) fn decode_group(salt: u64, number: u64, bytes: &Bytes) -> Option<(Bytes, usize)> {
    let mut rest: &[u8] = bytes;
    if (rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?) != (salt, number) {
        return None;
    }
    let (length, checksum) = (rest.try_get_u32_le().ok()? as usize, rest.try_get_u32_le().ok()?);
    let changes = rest.split_off(..length)?;
    let is_intact = group_checksum(&bytes[..GROUP_HEADER_BYTES - 4], changes) == checksum;
    let end = (GROUP_HEADER_BYTES + length).next_multiple_of(ALIGNMENT);
    is_intact.then(|| (bytes.slice_ref(changes), end))
}

/// Whether a group of this file begins in `bytes`, which start at a multiple of 8 bytes in the file.
pub(super) fn has_group(salt: u64, bytes: &[u8]) -> bool {
    let (words, _) = bytes.as_chunks::<ALIGNMENT>();
    words.contains(&salt.to_le_bytes())
}

fn group_checksum(header: &[u8], changes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header);
    hasher.update(changes);
    hasher.finalize()
}
