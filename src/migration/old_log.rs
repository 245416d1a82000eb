//! Takes the log entries out of the records of format 3. No I/O here.
//!
//! ```text
//! key      index of the record's first entry  u64     part  u16                                (big endian)
//! value    crc32 of the key and of the rest  u32      chain before the first entry  u32
//!          number of parts  u16     number of entries  u16     this part of the body           (little endian)
//! body     for each entry: its length  u32, and its bytes
//! ```
//!
//! The *chain* is a checksum that each entry continues, and the head has its last value. So a missing or outdated record
//! is noticed. Records outside of the head's range are left over from an interrupted append, truncation or purge.

use bytes::{Buf as _, Bytes};

use super::old_files::Head;
use crate::storage::TreeContent;

/// The values that all parts of a record repeat.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RecordHeader {
    first_index: u64,
    chain: u32,
    parts: u16,
    entries: u16,
}

struct Part<'a> {
    header: RecordHeader,
    number: u16,
    body: &'a [u8],
}

/// Returns exactly the entries that the head counts. The error describes the damage.
pub(super) fn read_entries(tree: &TreeContent, head: &Head) -> Result<Vec<(u64, Bytes)>, String> {
    let mut parts = Vec::new();
    for (key, value) in tree {
        let (first_index, number) = split_key(key).ok_or("its log has a malformed key")?;
        if first_index < head.end_index {
            let (header, body) = split_value(first_index, key, value).ok_or_else(|| {
                format!("the record of log entry {first_index} does not match its checksum")
            })?;
            parts.push(Part { header, number, body });
        }
    }
    let (mut entries, mut chain) = (Vec::new(), None);
    for record in parts.chunk_by(|one, other| one.header.first_index == other.header.first_index) {
        let Some(&Part { header, .. }) = record.first() else { continue };
        let first = header.first_index;
        let end = first.saturating_add(header.entries.into());
        if end <= head.first_index {
            continue;
        }
        let next = head.first_index + entries.len() as u64;
        // The first record may begin with purged entries.
        if !chain.map_or(first <= next, |chain| (first, header.chain) == (next, chain)) {
            return Err(format!("log entry {first} does not continue the entries before it"));
        }
        let malformed = || format!("the record of log entry {first} is incomplete");
        let numbered = (0..header.parts).map(|number| (header, number));
        if !record.iter().map(|part| (part.header, part.number)).eq(numbered) {
            return Err(malformed());
        }
        let body = Bytes::from(record.iter().map(|part| part.body).collect::<Vec<_>>().concat());
        let mut rest: &[u8] = &body;
        for index in first..end.min(head.end_index) {
            let length = rest.try_get_u32_le().map_err(|_| malformed())?;
            let entry = rest.split_off(..length as usize).ok_or_else(malformed)?;
            chain = Some(continue_chain(chain.unwrap_or(header.chain), index, entry));
            if index >= head.first_index {
                entries.push((index, body.slice_ref(entry)));
            }
        }
    }
    let next = head.first_index + entries.len() as u64;
    if next != head.end_index {
        return Err(format!("the log entries from index {next} on are missing"));
    }
    if chain.is_some_and(|chain| chain != head.chain) {
        return Err("its last log entry is not the one that was acknowledged".to_owned());
    }
    Ok(entries)
}

fn split_key(mut key: &[u8]) -> Option<(u64, u16)> {
    let parts = (key.try_get_u64().ok()?, key.try_get_u16().ok()?);
    key.is_empty().then_some(parts)
}

fn split_value<'a>(first_index: u64, key: &[u8], mut value: &'a [u8]) -> Option<(RecordHeader, &'a [u8])> {
    if value.try_get_u32_le().ok()? != checksum(&[key, value]) {
        return None;
    }
    let chain = value.try_get_u32_le().ok()?;
    let (parts, entries) = (value.try_get_u16_le().ok()?, value.try_get_u16_le().ok()?);
    Some((RecordHeader { first_index, chain, parts, entries }, value))
}

fn continue_chain(chain: u32, index: u64, entry: &[u8]) -> u32 {
    checksum(&[&chain.to_le_bytes(), &index.to_le_bytes(), entry])
}

fn checksum(pieces: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    pieces.iter().for_each(|piece| hasher.update(piece));
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The chain before this index, in a log in which each entry is its index as one byte.
    fn chain_before(index: u64) -> u32 {
        (0..index).fold(0, |chain, index| continue_chain(chain, index, &[index as u8]))
    }

    /// The record with these entries of that log, in parts of 8 bytes.
    fn record(indexes: std::ops::Range<u64>) -> TreeContent {
        let body: Vec<u8> = indexes.clone().flat_map(|index| [1, 0, 0, 0, index as u8]).collect();
        let counts = [body.len().div_ceil(8) as u16, indexes.clone().count() as u16].map(u16::to_le_bytes);
        let part = |(number, body): (usize, &[u8])| {
            let key = [&indexes.start.to_be_bytes()[..], &(number as u16).to_be_bytes()].concat();
            let rest = [&chain_before(indexes.start).to_le_bytes()[..], &counts.concat(), body].concat();
            let value = [&checksum(&[&key, &rest]).to_le_bytes()[..], &rest].concat();
            (key, value)
        };
        body.chunks(8).enumerate().map(part).collect()
    }

    fn log() -> TreeContent {
        [record(0..3), record(3..4), record(4..8)].concat()
    }

    fn head(first_index: u64, end_index: u64) -> Head {
        Head { first_index, end_index, chain: chain_before(end_index), ..Head::default() }
    }

    #[test]
    fn leftovers_of_interrupted_appends_truncations_and_purges_do_not_count() {
        for first in 0..=8 {
            for end in first..=8 {
                let expected = (first..end).map(|index| (index, Bytes::from(vec![index as u8]))).collect();
                assert_eq!(read_entries(&log(), &head(first, end)), Ok(expected), "{first}..{end}");
            }
        }
        let mut partly_purged = log();
        partly_purged.remove(1);
        assert_eq!(read_entries(&partly_purged, &head(3, 8)).unwrap().len(), 5);
    }

    #[test]
    fn missing_damaged_and_outdated_records_are_refused() {
        for at in 0..log().len() {
            let mut tree = log();
            tree.remove(at);
            assert!(read_entries(&tree, &head(0, 8)).is_err(), "without part {at}");
            for byte in 0..log()[at].1.len() {
                let mut tree = log();
                tree[at].1[byte] ^= 1;
                assert!(read_entries(&tree, &head(0, 8)).is_err(), "byte {byte} of part {at}");
            }
        }
        assert!(read_entries(&log(), &head(0, 9)).is_err());
        assert!(read_entries(&log(), &Head { chain: 1, ..head(0, 8) }).is_err());
    }
}
