//! The files of the local cluster, in the fuzz target `texts` (feature `test-support`).

use super::directory::Endpoint;
pub(crate) use super::per_host::fuzz::host_line;

/// The file is refused, or it stays the same when a server writes it again.
pub(crate) fn endpoint_file(text: &str) {
    let Some(endpoint) = Endpoint::decode(text) else { return };
    let written = endpoint.encode();
    assert_eq!(Endpoint::decode(&written).map(|read| read.encode()), Some(written));
}
