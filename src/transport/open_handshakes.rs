//! [`OpenHandshakes`]: the addresses that have accepted a connection of a transport, and have not finished its handshake.

use std::sync::Mutex;

use crate::runtime::lock;

/// Has an address once for each of its handshakes.
#[derive(Default)]
pub(crate) struct OpenHandshakes(Mutex<Vec<String>>);

/// Its handshake is open until it is dropped.
pub(crate) struct OpenHandshake<'a> {
    handshakes: &'a OpenHandshakes,
    address: &'a str,
}

impl OpenHandshakes {
    pub(crate) fn begin<'a>(&'a self, address: &'a str) -> OpenHandshake<'a> {
        lock(&self.0).push(address.to_owned());
        OpenHandshake { handshakes: self, address }
    }

    pub(crate) fn contains(&self, address: &str) -> bool {
        lock(&self.0).iter().any(|open| open == address)
    }
}

impl Drop for OpenHandshake<'_> {
    fn drop(&mut self) {
        let mut addresses = lock(&self.handshakes.0);
        if let Some(position) = addresses.iter().position(|open| open == self.address) {
            addresses.swap_remove(position);
        }
    }
}
