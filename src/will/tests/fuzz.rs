//! The file of a will, in the fuzz target `texts` (feature `test-support`).

use super::format::{self, FileId, NOTICED_OFFSET, SLOT_BYTES};
use crate::testing::fuzz::Choices;

/// Only a will with the header of its own file is accepted, and each entry is in the slot that it is said to be in.
pub(crate) fn will_file(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let file = FileId { boot: choices.number().into(), device: choices.number(), inode: choices.number() };
    let header = format::encode_header(file);

    // Random bytes would never get past the header.
    let valid_bytes = choices.below(header.len() + 1);
    let will = [&header[..valid_bytes], choices.rest()].concat();
    let Some(contents) = format::decode(&will, file) else { return };

    assert_eq!(will[..NOTICED_OFFSET], header[..NOTICED_OFFSET]);
    assert_eq!(format::decode(&will, FileId { inode: !file.inode, ..file }), None);
    for (slot, entry) in contents.entries {
        assert_eq!(will[format::slot_offset(slot)..][..SLOT_BYTES], format::encode_entry(entry));
    }
}
