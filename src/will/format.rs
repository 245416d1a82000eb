//! The bytes of a will. All numbers are little-endian.
//!
//! | offset | bytes | contents |
//! | --- | --- | --- |
//! | 0 | 16 | `leasehold-will-1` |
//! | 16 | 16, 8, 8 | the boot id, the device and the inode |
//! | 48 | 1 | 1 if an executor has found the lock free, otherwise 0 |
//! | 64 + 32 n | 16, 16 | the cluster id and the lease id in slot n, or zeros |
//!
//! There is no checksum, because a damaged lease id names no lease. A will doesn't outlast a boot, so a later release may choose another
//! first line. The leases then last for their ttl, until the executors have that release.

use super::Entry;
use crate::types::{ClusterId, LeaseId};

const MAGIC: &[u8; 16] = b"leasehold-will-1";
pub(super) const NOTICED_OFFSET: usize = 48;
const HEADER_BYTES: usize = 64;
pub(super) const SLOT_BYTES: usize = 32;
pub(super) const SLOTS_MAX: usize = 1 << 18;
pub(super) const FILE_BYTES_MAX: usize = slot_offset(SLOTS_MAX);

/// Tells one file, and so its lock, from all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileId {
    pub(super) boot: u128,
    pub(super) device: u64,
    pub(super) inode: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Contents {
    /// Whether an executor has found the lock free before.
    pub(super) is_noticed: bool,
    /// With the numbers of their slots.
    pub(super) entries: Vec<(usize, Entry)>,
}

pub(super) const fn slot_offset(slot: usize) -> usize {
    HEADER_BYTES + slot * SLOT_BYTES
}

pub(super) fn encode_header(file: FileId) -> Vec<u8> {
    let mut header =
        [&MAGIC[..], &file.boot.to_le_bytes(), &file.device.to_le_bytes(), &file.inode.to_le_bytes()]
            .concat();
    header.resize(HEADER_BYTES, 0);
    header
}

pub(super) fn encode_entry(entry: Entry) -> Vec<u8> {
    [entry.cluster.to_bits().to_le_bytes(), entry.lease.to_bits().to_le_bytes()].concat()
}

/// `None` unless the bytes are a will that was written into this very file.
pub(super) fn decode(bytes: &[u8], file: FileId) -> Option<Contents> {
    let (header, slots) = bytes.split_at_checked(HEADER_BYTES)?;
    if bytes.len() > FILE_BYTES_MAX || header[..NOTICED_OFFSET] != encode_header(file)[..NOTICED_OFFSET] {
        return None;
    }

    // A full disk may have cut the last slot.
    let slots = slots.as_chunks::<SLOT_BYTES>().0.iter().enumerate();
    let entries = slots.filter_map(|(slot, bytes)| Some((slot, decode_entry(bytes)?))).collect();
    Some(Contents { is_noticed: header[NOTICED_OFFSET] != 0, entries })
}

/// `None` for an empty slot.
fn decode_entry(bytes: &[u8]) -> Option<Entry> {
    let cluster = ClusterId::from_bits(u128::from_le_bytes(*bytes.first_chunk()?));
    let lease = LeaseId::from_bits(u128::from_le_bytes(*bytes.last_chunk()?));
    if cluster == ClusterId::NONE { None } else { Some(Entry { cluster, lease }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileId = FileId { boot: 1, device: 2, inode: 3 };
    const ENTRY: Entry = Entry { cluster: ClusterId::from_bits(4), lease: LeaseId::from_bits(5) };

    #[test]
    fn empty_and_cut_slots_are_left_out() {
        let entry = encode_entry(ENTRY);
        let bytes = [&encode_header(FILE)[..], &[0; SLOT_BYTES], &entry, &entry[..SLOT_BYTES - 1]].concat();
        assert_eq!(decode(&bytes, FILE), Some(Contents { is_noticed: false, entries: vec![(1, ENTRY)] }));
    }

    #[test]
    fn will_of_another_boot_device_inode_or_format_is_refused() {
        let mut bytes = [encode_header(FILE), encode_entry(ENTRY)].concat();
        for other in [FileId { boot: 9, ..FILE }, FileId { device: 9, ..FILE }, FileId { inode: 9, ..FILE }] {
            assert_eq!(decode(&bytes, other), None, "{other:?}");
        }
        assert_eq!(decode(&bytes[..HEADER_BYTES - 1], FILE), None);

        bytes[MAGIC.len() - 1] = b'2';
        assert_eq!(decode(&bytes, FILE), None);
    }
}
