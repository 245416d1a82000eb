//! An agent that can't reach another one asks a third to pass its calls on.
//!
//! [`RelayingTransport`] wraps an agent's transport, so everything above it works over a cut link: Raft, requests to the leader,
//! and forming a cluster. A call takes one hop at most. The relay only copies bytes, and Raft and the lease rules hold over any
//! network, so no rule depends on it. The leader confirms a relayed renewal as any other.
//!
//! When a call fails, or a caller [suspects](Transport::suspect) a peer, a task looks for the best way.
//! The task goes on for as long as a relay is used.
//!
//! Any call can be relayed, so the replica behind a cut link stays current, too. Rejected: relaying only requests. Waits,
//! watches and starts would then each need a way of their own.
//!
//! | file | contents |
//! | --- | --- |
//! | `routes.rs` | the ways that were found, and the agents that may relay |
//! | `search.rs` | the search for the best way |
//! | `message.rs` | the messages, and the relay's side |
//! | `ready_connections.rs` | the direct connections that stay open without calls |

mod message;
mod ready_connections;
mod routes;
mod search;
#[cfg(test)]
#[path = "../tests/relay.rs"]
mod tests;

use std::{future::pending, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;

pub(super) use self::message::PING;
#[cfg(test)]
pub(super) use self::message::RELAY;
use self::message::{RelayHandler, call_through, may_relay};
#[cfg(any(test, feature = "test-support"))]
pub(super) use self::message::{Relayed, RelayedCall};
pub(crate) use self::{ready_connections::keep_connections_ready, routes::Routes};
use crate::{
    codec,
    rpc::{BOOTSTRAP, CHECK_DIRECTORY, MEET, REQUEST},
    runtime::{self, Either, Tasks, watch},
    transport::{
        CallError, ConnectionClass, Handler, HandshakeState, LocalIdentity, Method, NotSentReason, Payload,
        Peer, Transport, error::NoResponseReason,
    },
};

/// See the module's documentation.
pub(crate) struct RelayingTransport {
    direct: Arc<dyn Transport>,
    identity: watch::Receiver<LocalIdentity>,
    routes: Arc<Routes>,
    tasks: Tasks,
}

impl RelayingTransport {
    pub(crate) fn wrap(
        direct: Arc<dyn Transport>,
        identity: watch::Receiver<LocalIdentity>,
        routes: Arc<Routes>,
    ) -> Arc<dyn Transport> {
        Arc::new(Self { direct, identity, routes, tasks: Tasks::new() })
    }

    fn search(&self, peer: &Peer, is_urgent: bool) {
        // The handshakes of relays would make a queued peer later still. The caller suspects it again if it stays silent. But rule
        // L11 needs the way to a voter at once.
        let is_queued = self.handshake_state(&peer.address) == HandshakeState::Queued;
        if is_queued && !self.routes.is_voter(&peer.address) {
            return;
        }

        if let Some(search_turn) = self.routes.begin_search(peer, is_urgent) {
            self.tasks.spawn(search::run(self.direct.clone(), search_turn, peer.clone()));
        }
    }
}

/// Whether another way might do better. A peer that refuses has been reached.
fn is_silence(error: &CallError) -> bool {
    use {NoResponseReason as NoResponse, NotSentReason as NotSent};
    match error {
        CallError::NotSent { reason, .. } => {
            matches!(
                reason,
                NotSent::Unreachable { .. } | NotSent::ConnectTimedOut { .. } | NotSent::Handshake { .. }
            )
        }
        CallError::Unknown { reason, .. } => {
            matches!(reason, NoResponse::TimedOut { .. } | NoResponse::ConnectionLost { .. })
        }
        CallError::Refused { .. } | CallError::TooLarge { .. } => false,
    }
}

#[async_trait]
impl Transport for RelayingTransport {
    fn address(&self) -> Option<&str> {
        self.direct.address()
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        let (transport, identity) = (Arc::downgrade(&self.direct), self.identity.clone());
        self.direct.serve(Arc::new(RelayHandler { handler, transport, identity }));
    }

    async fn call_versioned(
        &self,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        payload: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        // A ping is for the direct connection. Nobody needs its answer, so it starts no search.
        if method == PING {
            return self.direct.call_versioned(to, class, method, payload, within).await;
        }

        let new_route = self.routes.next_route();
        if let Some(route) = self.routes.to(&to.address).filter(|_| may_relay(method, &payload.newest)) {
            let payload = payload.for_version(route.version.min(codec::newest_version()));
            // Boxed, because it is rare, and would make the futures of all calls larger.
            return Box::pin(call_through(&*self.direct, &route.relay, to, class, method, payload, within))
                .await
                .0;
        }
        let request = payload.newest.clone();
        let is_rerouted = async {
            new_route.await;
            loop {
                let new_route = self.routes.next_route();
                match self.routes.to(&to.address) {
                    Some(_) if may_relay(method, &request) => return,
                    Some(_) => pending().await,
                    None => new_route.await,
                }
            }
        };
        let call = self.direct.call_versioned(to, class, method, payload, within);
        let Either::First(result) = runtime::select2(call, is_rerouted).await else {
            let reason = NoResponseReason::ConnectionLost { detail: "a relay takes its place".to_owned() };
            return Err(CallError::Unknown { address: to.address.clone(), reason });
        };
        match &result {
            // The other classes carry Raft's messages.
            Err(error) if is_silence(error) => self.search(to, class != ConnectionClass::Request),
            // Before there is a membership, these are the agents that may relay.
            Ok(_) if matches!(method, BOOTSTRAP | REQUEST | MEET | CHECK_DIRECTORY) => {
                self.routes.note_answer(&to.address)
            }
            _ => {}
        }
        result
    }

    fn handshake_state(&self, address: &str) -> HandshakeState {
        self.direct.handshake_state(address)
    }

    fn suspect(&self, peer: &Peer) {
        self.search(peer, true);
    }

    async fn reconnect(&self, address: &str, within: Duration) -> Result<bool, NotSentReason> {
        self.direct.reconnect(address, within).await
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        self.direct.resolve(address).await
    }

    fn last_hosts(&self, address: &str) -> Option<Vec<String>> {
        self.direct.last_hosts(address)
    }

    fn slowest_lookup(&self) -> Option<(String, Duration)> {
        self.direct.slowest_lookup()
    }

    fn round_trip(&self) -> Duration {
        self.direct.round_trip() * if self.routes.has_relays() { 2 } else { 1 }
    }

    #[cfg(feature = "tls")]
    fn certificate(&self, address: &str) -> Option<crate::transport::Certificate> {
        self.direct.certificate(address)
    }

    fn connection_failure(&self, address: &str) -> Option<String> {
        self.direct.connection_failure(address)
    }

    async fn shutdown(&self) {
        self.tasks.stop();
        self.direct.shutdown().await;
        self.tasks.wait().await;
    }
}

impl Drop for RelayingTransport {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}
