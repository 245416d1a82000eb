//! The search for the best way to a peer: pings, directly and through a few other agents. The direct way wins unless it is much slower.
//!
//! On a slow machine every answer is late, and the searches must not make it slower. So a search uses open connections where it can,
//! asks no relay if the peer answers soon, and waits for its turn (`routes.rs`). Each relay that it asks may have to dial the peer.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::join, stream::FuturesUnordered};

use super::{
    is_silence,
    message::{PING, call_through},
    routes::{Route, SearchTurn},
};
use crate::{
    config::timers::MEASURED_DELAY_MAX,
    runtime::{self, Either, Stopwatch},
    transport::{CallError, ConnectionClass, Peer, Transport},
    types::backoff,
};

/// The relays are asked when the peer has been silent for this long.
const DIRECT_HEAD_START: Duration = Duration::from_millis(100);
/// The same for a search that [can wait](SearchTurn::can_wait).
const PATIENT_HEAD_START: Duration = Duration::from_secs(1);
/// The pause after a search. It doubles while the peer is not found.
const PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));
/// While a relay is used, the direct way is tried again after this time.
const RECHECK_PAUSE: Duration = Duration::from_secs(1);

/// The result of a search.
enum Found {
    Direct,
    Relay(Route),
    Nothing,
}

/// Waits until the rate of searches allows another one. Then looks for the best way to a peer, and again while calls take a relay.
pub(super) async fn run(transport: Arc<dyn Transport>, mut search_turn: SearchTurn, peer: Peer) {
    let is_for_raft = sends_raft_messages(&*transport, &search_turn);
    let permit = search_turn.wait_for_permit(is_for_raft).await;
    let return_permit = async {
        if let Some(permit) = permit {
            runtime::sleep(Duration::from_secs(1)).await;
            drop(permit);
        }
    };
    join(keep_route(&*transport, search_turn, peer), return_permit).await;
}

/// Only the listening transport of a voter does.
fn sends_raft_messages(transport: &dyn Transport, search_turn: &SearchTurn) -> bool {
    search_turn.is_of_voter() && transport.address().is_some()
}

async fn keep_route(transport: &dyn Transport, mut search_turn: SearchTurn, peer: Peer) {
    loop {
        // Any other transport would need handshakes for control connections.
        let has_control_connections = sends_raft_messages(transport, &search_turn);
        let class = if has_control_connections { ConnectionClass::Control } else { ConnectionClass::Request };

        match search(transport, &peer, class, &mut search_turn).await {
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

/// Pings the peer directly, and through each of the relays.
async fn search(
    transport: &dyn Transport,
    peer: &Peer,
    class: ConnectionClass,
    search_turn: &mut SearchTurn,
) -> Found {
    let relays = search_turn.relays(peer);
    let within = MEASURED_DELAY_MAX + 4 * transport.round_trip().min(MEASURED_DELAY_MAX);
    // No agent knows this method, and its refusal is the answer. The time must not end before its allowance.
    let direct = transport.call_versioned(peer, class, PING, Bytes::new().into(), 3 * within);
    let mut is_reached = pin!(async { !direct.await.is_err_and(|error| is_silence(&error)) });
    let mut relayed = pin!(first_route(transport, peer, class, relays, within));

    // Most suspected peers were only busy.
    match runtime::select2(is_reached.as_mut(), head_start(transport, peer, search_turn)).await {
        Either::First(true) => return Found::Direct,
        Either::First(false) => return relayed.await,
        Either::Second(()) => {}
    }

    let began = Stopwatch::start();
    let found = match runtime::select2(is_reached.as_mut(), relayed.as_mut()).await {
        Either::First(true) => return Found::Direct,
        Either::First(false) => return relayed.await,
        Either::Second(found) => found,
    };

    // The direct way may take twice as long as a relay, and a round trip for a handshake. A lost packet makes the measured round trip
    // too long.
    let allowance = match found {
        Found::Relay(_) => began.elapsed() + transport.round_trip().min(began.elapsed() / 2),
        _ => within.saturating_sub(began.elapsed()),
    };
    if runtime::timeout(allowance, is_reached).await == Ok(true) { Found::Direct } else { found }
}

/// Resolves when it is time to ask the relays.
async fn head_start(transport: &dyn Transport, peer: &Peer, search_turn: &SearchTurn) {
    let began = Stopwatch::start();
    runtime::sleep(DIRECT_HEAD_START).await;

    // The handshakes of the relays would wait behind the direct one. If that hangs, its timeout ends the direct ping.
    let may_be_busy =
        || began.elapsed() < PATIENT_HEAD_START || transport.handshake_state(&peer.address).is_open();
    while search_turn.can_wait() && may_be_busy() {
        runtime::sleep(DIRECT_HEAD_START).await;
    }
}

/// Pings the peer through all these relays at once. The first answer wins.
async fn first_route(
    transport: &dyn Transport,
    peer: &Peer,
    class: ConnectionClass,
    relays: Vec<Peer>,
    within: Duration,
) -> Found {
    let ask = |relay: Peer| async move {
        let (answer, version) =
            call_through(transport, &relay, peer, class, PING, Bytes::new(), within).await;
        (answer, Route { relay, version })
    };
    let mut answers: FuturesUnordered<_> = relays.into_iter().map(ask).collect();
    while let Some((answer, route)) = answers.next().await {
        if matches!(answer, Ok(_) | Err(CallError::Refused { .. })) {
            return Found::Relay(route);
        }
    }
    Found::Nothing
}
