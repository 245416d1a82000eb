//! The file of a fence, in the fuzz target `records` (feature `test-support`).

use super::file::StoredToken;
use crate::testing::fuzz::with_checksum;

/// The file is refused, or it is exactly the one that a fence writes.
pub(crate) fn fence_file(body: &[u8]) {
    for bytes in [body, &with_checksum(body)] {
        if let Ok(token) = StoredToken::from_bytes(bytes) {
            assert_eq!(token.to_bytes(), bytes);
        }
    }
}
