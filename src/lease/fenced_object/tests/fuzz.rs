//! The body of a fenced object, in the fuzz target `texts` (feature `test-support`).

use bytes::Bytes;

use super::layout::Revision;

/// The body is refused, or it is exactly the one that a fence writes.
pub(crate) fn fenced_object(body: &[u8]) {
    if let Ok(revision) = Revision::decode(&Bytes::copy_from_slice(body)) {
        assert_eq!(revision.encode(), body);
    }
}
