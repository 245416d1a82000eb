//! The files of the local cluster, in the fuzz target `texts` (feature `test-support`).

pub(crate) use super::per_host::fuzz::host_line;
use super::{directory::Endpoint, heartbeats};
use crate::{testing::fuzz::Choices, types::Token};

/// The file is refused, or it stays the same when a server writes it again.
pub(crate) fn endpoint_file(text: &str) {
    let Some(endpoint) = Endpoint::decode(text) else { return };
    let written = endpoint.encode();
    assert_eq!(Endpoint::decode(&written).map(|read| read.encode()), Some(written));
}

/// A file of any length has a time for each token.
pub(crate) fn heartbeats_file(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let token = Token::new(choices.number());
    heartbeats::stored_time(choices.rest(), token);
}
