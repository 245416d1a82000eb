//! The token file of a write lease, in the fuzz target `texts` (feature `test-support`).

use super::{file::parse_token_file, store::next_token};

/// The file is refused, or the next grant writes one that is accepted and has no smaller token.
pub(crate) fn token_file(bytes: &[u8]) {
    if let Some(last) = parse_token_file(bytes) {
        let written = format!("{}\n", next_token(Some(last)));
        assert!(parse_token_file(written.as_bytes()) >= Some(last), "{written:?} follows {last}");
    }
}
