//! [`OpenHandshakes`]: tells a peer that waits for its turn in a crowd of handshakes from a peer that hangs.
//!
//! A new leader connects to all members at once, and the last handshake may end seconds after the first. An accepted connection
//! alone doesn't show that its peer is merely late: the kernel accepts for a frozen process, and a proxy for one behind a cut link.
//! So a peer counts as queued only while the handshakes ahead of it keep succeeding.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use crate::runtime::{Stopwatch, lock};

/// After this time without a success, the handshakes that are left hang. A leader suspects no member that soon, so those of
/// a quick crowd delay nothing.
const GAP_MAX: Duration = Duration::from_millis(400);
/// The handshakes of one crowd begin within this time. One that began later and has succeeded shows that an older one hangs.
const CROWD_SPREAD_MAX: Duration = Duration::from_millis(500);

/// Whether a transport waits for the handshake of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HandshakeState {
    None,
    /// The peer has accepted the connection. It may be busy, or hang.
    Open,
    /// The same, and the handshakes ahead of it keep succeeding.
    Queued,
}

impl HandshakeState {
    pub(crate) fn is_open(self) -> bool {
        self != Self::None
    }
}

/// The handshakes of the connections that one transport opens.
#[derive(Default)]
pub(crate) struct OpenHandshakes(Mutex<State>);

#[derive(Default)]
struct State {
    next_id: u64,
    open: BTreeMap<u64, Entry>,
}

struct Entry {
    address: String,
    began: Stopwatch,
    /// The last success of a handshake that was ahead of this one.
    last_progress: Option<Stopwatch>,
}

/// Its handshake is open until it is dropped.
pub(crate) struct OpenHandshake<'a> {
    handshakes: &'a OpenHandshakes,
    id: u64,
    began: Stopwatch,
}

impl OpenHandshakes {
    /// Notes that this address has accepted a connection.
    pub(crate) fn begin(&self, address: &str) -> OpenHandshake<'_> {
        let began = Stopwatch::start();
        let mut state = lock(&self.0);
        let id = state.next_id;
        state.next_id += 1;
        state.open.insert(id, Entry { address: address.to_owned(), began, last_progress: None });
        OpenHandshake { handshakes: self, id, began }
    }

    pub(crate) fn state(&self, address: &str) -> HandshakeState {
        let state = lock(&self.0);
        let entries = state.open.values().filter(|entry| entry.address == address);
        entries.map(Entry::state).max().unwrap_or(HandshakeState::None)
    }
}

impl Entry {
    fn state(&self) -> HandshakeState {
        match self.last_progress {
            Some(last) if last.elapsed() < GAP_MAX => HandshakeState::Queued,
            _ => HandshakeState::Open,
        }
    }
}

impl OpenHandshake<'_> {
    pub(crate) fn succeed(self) {
        let age_max = self.began.elapsed() + CROWD_SPREAD_MAX;
        for entry in lock(&self.handshakes.0).open.values_mut() {
            if entry.began.elapsed() < age_max {
                entry.last_progress = Some(Stopwatch::start());
            }
        }
    }
}

impl Drop for OpenHandshake<'_> {
    fn drop(&mut self) {
        lock(&self.handshakes.0).open.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::sleep;

    #[tokio::test(start_paused = true)]
    async fn peer_is_queued_only_while_the_handshakes_of_its_crowd_succeed() {
        let handshakes = OpenHandshakes::default();
        let _last = handshakes.begin("last");
        let crowd: Vec<_> = (0..10).map(|_| handshakes.begin("other")).collect();
        drop(handshakes.begin("failed"));
        assert_eq!(handshakes.state("last"), HandshakeState::Open);

        for other in crowd {
            other.succeed();
            sleep(GAP_MAX / 2).await;
            assert_eq!(handshakes.state("last"), HandshakeState::Queued);
        }
        assert_eq!(handshakes.state("other"), HandshakeState::None);

        sleep(GAP_MAX).await;
        assert_eq!(handshakes.state("last"), HandshakeState::Open);
    }

    #[tokio::test(start_paused = true)]
    async fn peer_that_later_handshakes_overtake_is_not_queued() {
        let handshakes = OpenHandshakes::default();
        let _hung = handshakes.begin("hung");
        sleep(CROWD_SPREAD_MAX).await;

        handshakes.begin("later").succeed();
        assert_eq!(handshakes.state("hung"), HandshakeState::Open);
    }
}
