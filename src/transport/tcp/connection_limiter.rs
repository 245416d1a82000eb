//! Limits what other processes may do to an agent: the part of [`Quotas`] for connections and bytes. `src/admission/` limits requests.
//!
//! | limited | for one peer | for all | beyond the limit |
//! | --- | --- | --- | --- |
//! | handshakes in progress | yes, per host | yes | the connection is closed at once |
//! | connections | yes | yes; a quarter is reserved for members | the handshake is rejected |
//! | bytes of large requests, from their first byte on | no | yes | the response is "busy" |
//! | bytes of responses that were not read | yes | yes | the response is an error |
//!
//! Handshakes and connections are also limited by the open files that the process has left (`open_files.rs`). Beyond the
//! limits for connections, a short-lived client gets one of a few spare connections, for a limited time. So an operator can
//! look at an agent that is full.
//!
//! A peer is a member, or all clients with the same name. Members are trusted: only the limits of each connection apply
//! to their frames.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::{
    super::{
        Caller, ConnectionClass,
        framed::SMALL_FRAME_BYTES_MAX,
        open_files::{self, Room},
    },
    network::Origin,
};
use crate::{
    config::Quotas,
    runtime,
    types::{AgentName, Moment, Role},
};

/// The unit in which the bytes of responses are counted. Each response takes at least one.
const RESPONSE_UNIT_BYTES: usize = 1_024;

/// A spare connection is closed after this time, so that no client keeps it.
const SPARE_CONNECTION_TIME: Duration = Duration::from_secs(10);

/// At most this many refusals are logged in each interval. See [`ConnectionLimiter::count_refusal`].
const REFUSALS_LOGGED_MAX: u32 = 8;
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(1);
/// A refusal is logged again after this time, if its host and reason are the same. A refused client tries again and
/// again.
const SAME_REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The limits of an agent's TCP server, and their current use.
pub(super) struct ConnectionLimiter {
    quotas: Quotas,
    state: Mutex<LimiterState>,
    /// The quota for responses that all clients share.
    responses: Arc<Semaphore>,
    large_request_bytes: Arc<Semaphore>,
}

#[derive(Default)]
struct LimiterState {
    /// The handshakes in progress by host, the oldest first. Cancelling the token evicts the handshake.
    handshakes: BTreeMap<Origin, BTreeMap<u64, CancellationToken>>,
    /// The number of the last handshake.
    last_handshake: u64,
    /// The start of the interval in which refusals are counted.
    refusals_since: Option<Moment>,
    refusals_logged: u32,
    refusals_not_logged: u64,
    /// The refusals that were logged a short time ago, by host and reason.
    logged_refusals: BTreeMap<(Origin, String), Moment>,
    /// Without the spare ones.
    connections: usize,
    spare_connections: usize,
    peers: BTreeMap<PeerKey, PeerState>,
}

impl LimiterState {
    fn count_of(&mut self, is_spare: bool) -> &mut usize {
        if is_spare { &mut self.spare_connections } else { &mut self.connections }
    }
}

type PeerKey = (Role, AgentName);

/// A reader and a client with the same name have separate quotas.
fn peer_key(caller: &Caller) -> PeerKey {
    (caller.role, caller.agent.clone())
}

struct PeerState {
    connections: usize,
    responses: Arc<Semaphore>,
}

/// A quota for responses that were not read.
fn response_quota(bytes: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(bytes.div_ceil(RESPONSE_UNIT_BYTES)))
}

/// A response that counts against the quota of its client and against that of all clients, until this is dropped.
pub(crate) struct QuotaPermit {
    _of_peer: OwnedSemaphorePermit,
    _of_all: OwnedSemaphorePermit,
}

impl ConnectionLimiter {
    pub(super) fn new(quotas: Quotas) -> Arc<Self> {
        let responses = response_quota(quotas.response_bytes);
        let large_request_bytes = Arc::new(Semaphore::new(quotas.large_request_bytes));
        Arc::new(Self { quotas, state: Mutex::default(), responses, large_request_bytes })
    }

    fn lock(&self) -> MutexGuard<'_, LimiterState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits a handshake with this host. `None` if there are too many.
    ///
    /// If all handshakes are in use, the new one evicts the oldest one of the host that has most, unless that host
    /// would then have fewer than this one. So a flood from some hosts doesn't keep others out.
    pub(super) fn admit_handshake(
        self: &Arc<Self>,
        host: impl Into<Origin>,
        room: Room,
    ) -> Option<HandshakeSlot> {
        let (host, files, default) =
            (network_of(host.into()), open_files::handshakes_max(), Quotas::default());
        // Only the defaults follow the open files.
        let limit = |quota: usize, default, files| if quota == default { quota.min(files) } else { quota };
        let mut state = self.lock();
        let of_host = state.handshakes.get(&host).map_or(0, BTreeMap::len);
        let of_host_max = match room {
            Room::Plenty | Room::Reserve => {
                limit(self.quotas.handshakes_per_host, default.handshakes_per_host, files / 2)
            }
            Room::LastReserve => 1,
            Room::Exhausted => 0,
        };
        if of_host >= of_host_max {
            return None;
        }
        let of_all: usize = state.handshakes.values().map(BTreeMap::len).sum();
        if of_all >= limit(self.quotas.handshakes, default.handshakes, files) {
            let (_, largest) = state.handshakes.iter_mut().max_by_key(|(_, handshakes)| handshakes.len())?;
            if largest.len() <= of_host + 1 {
                return None;
            }
            let (_, eviction) = largest.pop_first()?;
            eviction.cancel();
        }
        state.last_handshake += 1;
        let (number, eviction) = (state.last_handshake, CancellationToken::new());
        state.handshakes.entry(host.clone()).or_default().insert(number, eviction.clone());
        drop(state);
        Some(HandshakeSlot { limiter: self.clone(), host, number, eviction })
    }

    /// Counts a refused connection. Returns `None` if it must not be logged, because unknown callers could fill the
    /// log. Otherwise returns how many refusals were not logged since the last one that was.
    pub(super) fn count_refusal(&self, now: Moment, host: impl Into<Origin>, reason: &str) -> Option<u64> {
        let mut state = self.lock();
        let refusal = (host.into(), reason.to_owned());
        let is_recent = |logged: &Moment| now.since(*logged) < SAME_REFUSAL_LOG_INTERVAL;
        if state.logged_refusals.get(&refusal).is_some_and(is_recent) {
            state.refusals_not_logged += 1;
            return None;
        }
        if state.refusals_since.is_none_or(|since| now.since(since) >= REFUSAL_LOG_INTERVAL) {
            (state.refusals_since, state.refusals_logged) = (Some(now), 0);
        }
        if state.refusals_logged == REFUSALS_LOGGED_MAX {
            state.refusals_not_logged += 1;
            return None;
        }
        state.refusals_logged += 1;
        // The limit above also limits the size of this map.
        state.logged_refusals.retain(|_, logged| is_recent(logged));
        state.logged_refusals.insert(refusal, now);
        Some(std::mem::take(&mut state.refusals_not_logged))
    }

    /// Admits a connection of this caller.
    ///
    /// # Errors
    /// The quota that is used up, and what to do.
    pub(super) fn admit_connection(
        self: &Arc<Self>,
        caller: &Caller,
        room: Room,
    ) -> Result<ConnectionSlot, String> {
        let is_member = caller.role == Role::Member;
        let is_short_lived = !is_member && caller.class == ConnectionClass::OF_SHORT_LIVED_CLIENT;
        let key = peer_key(caller);
        let mut state = self.lock();
        let is_spare = match self.check_connection(&state, caller, room) {
            Ok(()) => false,
            Err(_) if is_short_lived && state.spare_connections < open_files::spare_connections_max() => true,
            Err(refusal) => return Err(refusal),
        };
        *state.count_of(is_spare) += 1;
        let peer = state.peers.entry(key.clone()).or_insert_with(|| PeerState {
            connections: 0,
            responses: response_quota(self.quotas.response_bytes_per_peer),
        });
        peer.connections += 1;
        let responses = (!is_member).then(|| peer.responses.clone());
        Ok(ConnectionSlot { limiter: self.clone(), key, responses, is_spare })
    }

    /// Checks that there is room for an ordinary connection of this caller.
    fn check_connection(&self, state: &LimiterState, caller: &Caller, room: Room) -> Result<(), String> {
        let Quotas { connections, connections_per_peer, .. } = self.quotas;
        let is_member = caller.role == Role::Member;
        // A quarter is reserved for members, so that clients can't disconnect them from each other.
        let connections_max = if is_member { connections } else { connections - connections / 4 };
        if state.connections >= connections_max {
            return Err(format!(
                "this agent has {} connections; the quota `connections` is {connections}, and a quarter of it is reserved \
                 for members; connect to another agent, or raise the quota",
                state.connections
            ));
        }
        let of_peer = state.peers.get(&peer_key(caller)).map_or(0, |peer| peer.connections);
        if of_peer >= connections_per_peer {
            return Err(format!(
                "the name {:?} has {of_peer} connections to this agent, which is the quota \
                 `connections_per_peer`; give each client its own name, share one client between several \
                 tasks, or raise the quota",
                caller.agent
            ));
        }
        if !is_member && room != Room::Plenty {
            return Err(open_files::describe_shortage());
        }
        Ok(())
    }
}

/// The host of an address. An IPv4 address is the same host in its IPv6 form. An IPv6 host is everything that shares
/// the first 64 bits.
fn network_of(host: Origin) -> Origin {
    let Origin::Ip(host) = host else { return host };
    Origin::Ip(match host.to_canonical() {
        IpAddr::V6(host) => IpAddr::V6((host.to_bits() >> 64 << 64).into()),
        host @ IpAddr::V4(_) => host,
    })
}

/// A handshake in progress. It counts until this is dropped.
pub(super) struct HandshakeSlot {
    limiter: Arc<ConnectionLimiter>,
    host: Origin,
    number: u64,
    eviction: CancellationToken,
}

impl HandshakeSlot {
    /// Waits until a handshake of another host needs this slot. Cancel-safe.
    pub(super) async fn evicted(&self) {
        self.eviction.cancelled().await;
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        let mut state = self.limiter.lock();
        if let Some(handshakes) = state.handshakes.get_mut(&self.host) {
            handshakes.remove(&self.number);
            if handshakes.is_empty() {
                state.handshakes.remove(&self.host);
            }
        }
    }
}

/// A connection after its handshake. It counts until this is dropped.
pub(super) struct ConnectionSlot {
    limiter: Arc<ConnectionLimiter>,
    key: PeerKey,
    /// The quota of its client. `None` for a member, whose frames have no quotas.
    responses: Option<Arc<Semaphore>>,
    is_spare: bool,
}

impl ConnectionSlot {
    /// Waits until the time of a spare connection is over, and returns the reason. Never returns for another connection.
    pub(super) async fn time_is_over(&self) -> String {
        if !self.is_spare {
            return std::future::pending().await;
        }
        runtime::sleep(SPARE_CONNECTION_TIME).await;
        format!("it was a spare connection, which lasts {SPARE_CONNECTION_TIME:?}")
    }

    /// The largest frame that a client may send, in bytes. `None` for a member.
    pub(super) fn frame_bytes_max(&self) -> Option<usize> {
        self.responses.as_ref().map(|_| self.limiter.quotas.request_bytes)
    }

    /// Admits a frame of this size, before it has arrived. `None` for a small one, and for a member.
    pub(super) fn admit_frame(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, QuotaExceeded> {
        if self.responses.is_none() || bytes <= SMALL_FRAME_BYTES_MAX {
            return Ok(None);
        }
        let quota = Arc::clone(&self.limiter.large_request_bytes);
        quota
            .try_acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX))
            .map(Some)
            .map_err(|_| QuotaExceeded)
    }

    /// Admits a response, which uses memory until the client has read it. `None` for a member.
    pub(super) fn admit_response(&self, bytes: usize) -> Result<Option<QuotaPermit>, QuotaExceeded> {
        let units = u32::try_from(1 + bytes / RESPONSE_UNIT_BYTES).unwrap_or(u32::MAX);
        let Some(of_peer) = &self.responses else { return Ok(None) };
        let permit = |quota: &Arc<Semaphore>| {
            Arc::clone(quota).try_acquire_many_owned(units).map_err(|_| QuotaExceeded)
        };
        Ok(Some(QuotaPermit { _of_peer: permit(of_peer)?, _of_all: permit(&self.limiter.responses)? }))
    }
}

/// A quota for the bytes of requests or responses is used up.
#[derive(Debug)]
pub(super) struct QuotaExceeded;

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut state = self.limiter.lock();
        *state.count_of(self.is_spare) -= 1;
        if let Some(peer) = state.peers.get_mut(&self.key) {
            peer.connections -= 1;
            if peer.connections == 0 {
                state.peers.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
#[path = "../tests/connection_limiter.rs"]
mod tests;
