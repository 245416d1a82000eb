//! [`OpenHandshakes`]: tells a peer that waits for its turn in a crowd of handshakes from a peer that hangs.
//!
//! A new leader connects to all members at once, and the last handshake may end seconds after the first. An accepted connection
//! alone doesn't show that its peer is merely late: the kernel accepts for a frozen process, and a proxy for one behind a cut link.
//! So a peer counts as queued only while other handshakes keep succeeding.

use std::{sync::Mutex, time::Duration};

use crate::runtime::{Stopwatch, lock};

/// After this time without a success, the handshakes that are left hang. A leader suspects no member that soon, so those of
/// a quick crowd delay nothing.
const GAP_MAX: Duration = Duration::from_millis(400);

/// The handshakes of the connections that one transport opens.
#[derive(Default)]
pub(crate) struct OpenHandshakes(Mutex<State>);

#[derive(Default)]
struct State {
    /// Has an address once for each of its handshakes.
    addresses: Vec<String>,
    last_success: Option<Stopwatch>,
}

/// Its handshake is open until it is dropped.
pub(crate) struct OpenHandshake<'a> {
    handshakes: &'a OpenHandshakes,
    address: &'a str,
}

impl OpenHandshakes {
    /// Notes that this address has accepted a connection.
    pub(crate) fn begin<'a>(&'a self, address: &'a str) -> OpenHandshake<'a> {
        lock(&self.0).addresses.push(address.to_owned());
        OpenHandshake { handshakes: self, address }
    }

    pub(crate) fn is_queued(&self, address: &str) -> bool {
        let state = lock(&self.0);
        let is_moving = state.last_success.is_some_and(|success| success.elapsed() < GAP_MAX);
        is_moving && state.addresses.iter().any(|open| open == address)
    }
}

impl OpenHandshake<'_> {
    pub(crate) fn succeed(self) {
        lock(&self.handshakes.0).last_success = Some(Stopwatch::start());
    }
}

impl Drop for OpenHandshake<'_> {
    fn drop(&mut self) {
        let addresses = &mut lock(&self.handshakes.0).addresses;
        if let Some(position) = addresses.iter().position(|open| open == self.address) {
            addresses.swap_remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::sleep;

    #[tokio::test(start_paused = true)]
    async fn peer_is_queued_only_while_other_handshakes_succeed() {
        let handshakes = OpenHandshakes::default();
        let last = handshakes.begin("last");
        drop(handshakes.begin("failed"));
        assert!(!handshakes.is_queued("last"));

        for _ in 0..10 {
            handshakes.begin("other").succeed();
            sleep(GAP_MAX / 2).await;
            assert!(handshakes.is_queued("last"));
            assert!(!handshakes.is_queued("other"));
        }

        sleep(GAP_MAX).await;
        assert!(!handshakes.is_queued("last"));

        last.succeed();
        assert!(!handshakes.is_queued("last"));
    }
}
