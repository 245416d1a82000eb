//! An agent that can't reach another one asks a third to pass its calls on.
//!
//! [`RelayingTransport`] wraps an agent's transport, so everything above it works over a cut link: Raft, requests to the leader,
//! and forming a cluster. A call takes one hop at most. The relay only copies bytes, and Raft and the lease rules hold over any
//! network, so no rule depends on it. The leader confirms a relayed renewal as any other.
//!
//! When a call fails, or a caller [suspects](Transport::suspect) a peer, a task looks for the best way: it pings the peer directly
//! and through a few others. The direct way wins unless it is much slower. The task goes on for as long as a relay is used.
//!
//! Any call can be relayed, so the replica behind a cut link stays current, too. Rejected: relaying only requests. Waits,
//! watches and starts would then each need a way of their own.
//!
//! | file | contents |
//! | --- | --- |
//! | `routes.rs` | the ways that were found, and the agents that may relay |
//! | `message.rs` | the messages, and the relay's side |

mod message;
mod routes;

use std::{future::pending, io, pin::pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};

pub(super) use self::message::PING;
#[cfg(test)]
pub(super) use self::message::{RELAY, Relayed, RelayedCall};
pub(crate) use self::routes::Routes;
use self::{
    message::{RelayHandler, call_through, may_relay},
    routes::Route,
};
use crate::{
    codec,
    config::timers::MEASURED_DELAY_MAX,
    rpc::{BOOTSTRAP, CHECK_DIRECTORY, MEET, REQUEST},
    runtime::{self, Either, Stopwatch, Tasks, watch},
    transport::{
        CallError, ConnectionClass, Handler, LocalIdentity, Method, NotSentReason, Payload, Peer, Transport,
        error::NoResponseReason,
    },
    types::backoff,
};

/// The direct way may take twice as long as a relay, a round trip, and this much more.
const DIRECT_ALLOWANCE: Duration = Duration::from_millis(100);
/// The pause after a search. It doubles while the peer is not found.
const PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));
/// While a relay is used, the direct way is tried again after this time.
const RECHECK_PAUSE: Duration = Duration::from_secs(1);

/// See the module's documentation.
pub(crate) struct RelayingTransport {
    direct: Arc<dyn Transport>,
    identity: watch::Receiver<LocalIdentity>,
    routes: Arc<Routes>,
    tasks: Tasks,
}

/// The result of a search.
enum Found {
    Direct,
    Relay(Route),
    Nothing,
}

impl RelayingTransport {
    pub(crate) fn wrap(
        direct: Arc<dyn Transport>,
        identity: watch::Receiver<LocalIdentity>,
        routes: Arc<Routes>,
    ) -> Arc<dyn Transport> {
        Arc::new(Self { direct, identity, routes, tasks: Tasks::new() })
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

/// Pings the peer directly, and through each of the relays.
async fn search(transport: &dyn Transport, peer: &Peer, relays: Vec<Peer>) -> Found {
    let (class, began) = (ConnectionClass::Control, Stopwatch::start());
    let within = MEASURED_DELAY_MAX + 4 * transport.round_trip().min(MEASURED_DELAY_MAX);
    // No agent knows this method, and its refusal is the answer. The time must not end before its allowance.
    let direct = transport.call_versioned(peer, class, PING, Bytes::new().into(), 3 * within);
    let mut direct = pin!(async { !direct.await.is_err_and(|error| is_silence(&error)) });
    let ask = |relay: Peer| async move {
        let (answer, version) =
            call_through(transport, &relay, peer, class, PING, Bytes::new(), within).await;
        matches!(answer, Ok(_) | Err(CallError::Refused { .. })).then_some(Route { relay, version })
    };
    let answers: FuturesUnordered<_> = relays.into_iter().map(ask).collect();
    let mut routes = pin!(answers.filter_map(std::future::ready));
    let route = match runtime::select2(direct.as_mut(), routes.next()).await {
        Either::First(true) => return Found::Direct,
        Either::First(false) => routes.next().await,
        Either::Second(route) => {
            let allowance = match route {
                // The direct way may need a handshake, and the relay none. A lost packet makes the measured round trip too long.
                Some(_) => {
                    began.elapsed() + transport.round_trip().min(began.elapsed() / 2) + DIRECT_ALLOWANCE
                }
                None => within.saturating_sub(began.elapsed()),
            };
            if runtime::timeout(allowance, direct).await == Ok(true) {
                return Found::Direct;
            }
            route
        }
    };
    route.map_or(Found::Nothing, Found::Relay)
}

/// Looks for the best way to a peer, and again while calls take a relay.
async fn keep_route(transport: Arc<dyn Transport>, mut search_turn: routes::SearchTurn, peer: Peer) {
    loop {
        match search(&*transport, &peer, search_turn.relays(&peer)).await {
            Found::Relay(route) => {
                search_turn.set(Some(route));
                runtime::sleep(RECHECK_PAUSE).await;
                if !search_turn.is_used() {
                    return;
                }
            }
            found => {
                search_turn.set(None);
                let failures = search_turn.count_failures(matches!(found, Found::Nothing));
                return runtime::sleep(backoff(PAUSE.0, failures.saturating_sub(1), PAUSE.1)).await;
            }
        }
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
            Err(error) if is_silence(error) => self.suspect(to),
            // Before there is a membership, these are the agents that may relay.
            Ok(_) if matches!(method, BOOTSTRAP | REQUEST | MEET | CHECK_DIRECTORY) => {
                self.routes.note_answer(&to.address)
            }
            _ => {}
        }
        result
    }

    fn suspect(&self, peer: &Peer) {
        if let Some(search_turn) = self.routes.begin_search(peer) {
            self.tasks.spawn(keep_route(self.direct.clone(), search_turn, peer.clone()));
        }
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
