//! Limits what other processes may do to an agent: the part of [`Quotas`] for connections and requests.
//!
//! | limited | for one peer | for all | beyond the limit |
//! | --- | --- | --- | --- |
//! | handshakes in progress | yes, per host | yes | the connection is closed at once |
//! | connections | yes | yes; a quarter is reserved for members | the handshake is rejected |
//! | requests in flight | yes | yes | the response is "busy" |
//! | work, by the cost of a request | yes | no | the request waits, in the order of arrival |
//! | bytes of responses that were not read | yes | yes | the response is an error |
//!
//! Handshakes and connections are also limited by the open files that the process has left (`open_files.rs`). Beyond the
//! limits for connections, a short-lived client gets one of a few spare connections, for a limited time. So an operator can
//! look at an agent that is full.
//!
//! A peer is a member, or all clients with the same name. Members are trusted: only the limits of each connection apply
//! to their requests. So a client that floods an agent delays itself, and no other client.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::super::{
    Caller, ConnectionClass,
    open_files::{self, Room},
};
use crate::{
    config::Quotas,
    runtime,
    types::{AgentName, Moment, Role},
};

/// The unit in which the bytes of responses are counted. Each response takes at least one.
const RESPONSE_UNIT_BYTES: usize = 1_024;
/// The work that the clients with one name can cause at once. A change, or a query for one name, costs one unit.
const WORK_UNITS: u32 = 64;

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
    /// The quotas that all clients share.
    client_quotas: ClientQuotas,
}

#[derive(Default)]
struct LimiterState {
    /// The handshakes in progress by host, the oldest first. Cancelling the token evicts the handshake.
    handshakes: BTreeMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    /// The number of the last handshake.
    last_handshake: u64,
    /// The start of the interval in which refusals are counted.
    refusals_since: Option<Moment>,
    refusals_logged: u32,
    refusals_not_logged: u64,
    /// The refusals that were logged a short time ago, by host and reason.
    logged_refusals: BTreeMap<(IpAddr, String), Moment>,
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

/// A reader and a client with the same name have separate quotas. So watches can't delay renewals.
fn peer_key(caller: &Caller) -> PeerKey {
    (caller.role, caller.agent.clone())
}

struct PeerState {
    connections: usize,
    quotas: ClientQuotas,
    work: Arc<Semaphore>,
}

/// The quotas for requests in flight and for responses that were not read.
#[derive(Clone)]
struct ClientQuotas {
    requests: Arc<Semaphore>,
    responses: Arc<Semaphore>,
}

impl ClientQuotas {
    fn new(requests: usize, response_bytes: usize) -> Self {
        let semaphore = |units| Arc::new(Semaphore::new(units));
        Self {
            requests: semaphore(requests),
            responses: semaphore(response_bytes.div_ceil(RESPONSE_UNIT_BYTES)),
        }
    }
}

/// A request or response that counts against the quota of its client and against that of all clients, until this is
/// dropped.
pub(crate) struct QuotaPermit {
    _of_peer: OwnedSemaphorePermit,
    _of_all: OwnedSemaphorePermit,
}

impl ConnectionLimiter {
    pub(super) fn new(quotas: Quotas) -> Arc<Self> {
        let client_quotas = ClientQuotas::new(quotas.requests, quotas.response_bytes);
        Arc::new(Self { quotas, state: Mutex::default(), client_quotas })
    }

    fn lock(&self) -> MutexGuard<'_, LimiterState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits a handshake with this host. `None` if there are too many.
    ///
    /// If all handshakes are in use, the new one evicts the oldest one of the host that has most, unless that host
    /// would then have fewer than this one. So a flood from some hosts doesn't keep others out.
    pub(super) fn admit_handshake(self: &Arc<Self>, host: IpAddr, room: Room) -> Option<HandshakeSlot> {
        let host = network_of(host);
        let mut state = self.lock();
        let of_host = state.handshakes.get(&host).map_or(0, BTreeMap::len);
        let of_host_max = match room {
            Room::Plenty | Room::Reserve => self.quotas.handshakes_per_host,
            Room::LastReserve => 1,
            Room::Exhausted => 0,
        };
        if of_host >= of_host_max {
            return None;
        }
        let of_all: usize = state.handshakes.values().map(BTreeMap::len).sum();
        if of_all >= self.quotas.handshakes {
            let (_, largest) = state.handshakes.iter_mut().max_by_key(|(_, handshakes)| handshakes.len())?;
            if largest.len() <= of_host + 1 {
                return None;
            }
            let (_, eviction) = largest.pop_first()?;
            eviction.cancel();
        }
        state.last_handshake += 1;
        let (number, eviction) = (state.last_handshake, CancellationToken::new());
        state.handshakes.entry(host).or_default().insert(number, eviction.clone());
        drop(state);
        Some(HandshakeSlot { limiter: self.clone(), host, number, eviction })
    }

    /// Counts a refused connection. Returns `None` if it must not be logged, because unknown callers could fill the
    /// log. Otherwise returns how many refusals were not logged since the last one that was.
    pub(super) fn count_refusal(&self, now: Moment, host: IpAddr, reason: &str) -> Option<u64> {
        let mut state = self.lock();
        let refusal = (host, reason.to_owned());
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
            quotas: ClientQuotas::new(self.quotas.requests_per_peer, self.quotas.response_bytes_per_peer),
            work: Arc::new(Semaphore::new(WORK_UNITS as usize)),
        });
        peer.connections += 1;
        let client_quotas = (!is_member).then(|| peer.quotas.clone());
        Ok(ConnectionSlot { limiter: self.clone(), key, client_quotas, is_spare })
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
                 for members; connect to another agent",
                state.connections
            ));
        }
        let of_peer = state.peers.get(&peer_key(caller)).map_or(0, |peer| peer.connections);
        if of_peer >= connections_per_peer {
            return Err(format!(
                "{} has {of_peer} connections to this agent, which is the quota `connections_per_peer`; close some, or \
                 share one between several tasks",
                caller.agent
            ));
        }
        if !is_member && room != Room::Plenty {
            return Err(open_files::describe_shortage());
        }
        Ok(())
    }

    /// Waits until the agent may work on a request of this caller with this cost. The work counts until the returned
    /// permit is dropped. `None` for a member, which has no limit. Cancel-safe.
    pub(super) async fn admit_work(&self, caller: &Caller, units: u32) -> Option<OwnedSemaphorePermit> {
        if caller.role == Role::Member || units == 0 {
            return None;
        }
        let work = self.lock().peers.get(&peer_key(caller))?.work.clone();
        work.acquire_many_owned(units.min(WORK_UNITS)).await.ok()
    }
}

/// The host of an address. An IPv4 address is the same host in its IPv6 form. An IPv6 host is everything that shares
/// the first 64 bits.
fn network_of(host: IpAddr) -> IpAddr {
    match host.to_canonical() {
        IpAddr::V6(host) => IpAddr::V6((host.to_bits() >> 64 << 64).into()),
        host @ IpAddr::V4(_) => host,
    }
}

/// A handshake in progress. It counts until this is dropped.
pub(super) struct HandshakeSlot {
    limiter: Arc<ConnectionLimiter>,
    host: IpAddr,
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
    /// `None` for a member, whose requests have no quotas.
    client_quotas: Option<ClientQuotas>,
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
        self.client_quotas.as_ref().map(|_| self.limiter.quotas.request_bytes)
    }

    /// Admits a request. `None` for a member.
    pub(super) fn admit_request(&self, units: u32) -> Result<Option<QuotaPermit>, QuotaExceeded> {
        self.acquire(units, |quotas| &quotas.requests)
    }

    /// Admits a response, which uses memory until the client has read it. `None` for a member.
    pub(super) fn admit_response(&self, bytes: usize) -> Result<Option<QuotaPermit>, QuotaExceeded> {
        let units = u32::try_from(1 + bytes / RESPONSE_UNIT_BYTES).unwrap_or(u32::MAX);
        self.acquire(units, |quotas| &quotas.responses)
    }

    fn acquire(
        &self,
        units: u32,
        quota: impl Fn(&ClientQuotas) -> &Arc<Semaphore>,
    ) -> Result<Option<QuotaPermit>, QuotaExceeded> {
        let Some(of_peer) = &self.client_quotas else { return Ok(None) };
        let permit =
            |quotas| Arc::clone(quota(quotas)).try_acquire_many_owned(units).map_err(|_| QuotaExceeded);
        Ok(Some(QuotaPermit { _of_peer: permit(of_peer)?, _of_all: permit(&self.limiter.client_quotas)? }))
    }
}

/// A quota for requests or responses is used up.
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
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::types::Rights;

    fn caller(role: Role, name: &str) -> Caller {
        Caller {
            cluster: None,
            node: None,
            role,
            rights: Rights::of_role(role),
            agent: AgentName::new(name).unwrap(),
            class: ConnectionClass::Request,
            version: 1,
            remote: String::new(),
        }
    }

    fn quotas() -> Quotas {
        Quotas {
            connections: 4,
            connections_per_peer: 2,
            handshakes: 3,
            handshakes_per_host: 2,
            requests: 3,
            requests_per_peer: 2,
            ..Quotas::default()
        }
    }

    #[test]
    fn one_host_cannot_use_all_handshakes() {
        let limiter = ConnectionLimiter::new(quotas());
        let [one, two] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        let handshakes: Vec<_> =
            (0..2).map(|_| limiter.admit_handshake(one, Room::Plenty).unwrap()).collect();
        assert!(limiter.admit_handshake(one, Room::Plenty).is_none());
        let other = limiter.admit_handshake(two, Room::Plenty).unwrap();
        assert!(limiter.admit_handshake(two, Room::Plenty).is_none(), "all are in use");
        drop(handshakes);
        assert!(limiter.admit_handshake(two, Room::Plenty).is_some());
        drop(other);
        assert!(limiter.lock().handshakes.is_empty());
    }

    #[test]
    fn handshake_of_a_flooding_host_is_evicted_for_another_host() {
        let is_evicted = |handshake: &HandshakeSlot| handshake.evicted().now_or_never().is_some();
        let limiter = ConnectionLimiter::new(Quotas { handshakes: 4, handshakes_per_host: 3, ..quotas() });
        let [one, two, three] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let flood: Vec<_> = (0..3).map(|_| limiter.admit_handshake(one, Room::Plenty).unwrap()).collect();
        let other = limiter.admit_handshake(two, Room::Plenty).unwrap();
        let member = limiter.admit_handshake(three, Room::Plenty).unwrap();
        assert_eq!(flood.iter().map(is_evicted).collect::<Vec<_>>(), [true, false, false]);
        assert!(!is_evicted(&other) && !is_evicted(&member));
        // Now the flooding host has two of four. It would have fewer than the next host after another eviction.
        assert!(
            limiter.admit_handshake(two, Room::Plenty).is_none()
                && limiter.admit_handshake(one, Room::Plenty).is_none()
        );
        drop((flood, other, member));
        assert!(limiter.lock().handshakes.is_empty());
    }

    #[test]
    fn only_a_few_refusals_are_logged_in_an_interval() {
        let limiter = ConnectionLimiter::new(quotas());
        let refuse = |ms: u64, reason: &str| {
            limiter.count_refusal(Moment::from_nanos(ms * 1_000_000), IpAddr::from([10, 0, 0, 1]), reason)
        };
        assert!((0..REFUSALS_LOGGED_MAX).all(|n| refuse(5_000 + u64::from(n), &n.to_string()) == Some(0)));
        let not_logged =
            [(5_500, "a"), (5_999, "b"), (6_000, "c"), (6_500, "d")].map(|(ms, why)| refuse(ms, why));
        assert_eq!(not_logged, [None, None, Some(2), Some(0)]);
        // The same host and reason are logged once a minute.
        let not_logged =
            [(8_000, "d"), (66_000, "d"), (66_500, "d"), (67_000, "d")].map(|(ms, why)| refuse(ms, why));
        assert_eq!(not_logged, [None, None, Some(2), None]);
    }

    #[test]
    fn addresses_of_one_ipv6_network_are_one_host() {
        let [one, two, other] = ["2001:db8::1", "2001:db8::ffff:2", "2001:db8:0:1::1"]
            .map(|address| network_of(address.parse().unwrap()));
        assert!(one == two && one != other);
        let [ipv4, mapped] =
            ["10.0.0.1", "::ffff:10.0.0.1"].map(|address| network_of(address.parse().unwrap()));
        assert_eq!(ipv4, mapped);
    }

    #[test]
    fn connections_are_limited_per_peer_and_some_are_reserved_for_members() {
        let limiter = ConnectionLimiter::new(quotas());
        let flooder = caller(Role::Client, "flooder");
        let slots: Vec<_> =
            (0..2).map(|_| limiter.admit_connection(&flooder, Room::Plenty).unwrap()).collect();
        let refused = limiter.admit_connection(&flooder, Room::Plenty).map(drop).unwrap_err();
        assert!(refused.contains("connections_per_peer") && refused.contains("flooder"), "{refused}");
        let other = limiter.admit_connection(&caller(Role::Client, "other"), Room::Plenty).unwrap();
        let refused =
            limiter.admit_connection(&caller(Role::Client, "third"), Room::Plenty).map(drop).unwrap_err();
        assert!(refused.contains("`connections` is 4"), "{refused}");
        let member = limiter.admit_connection(&caller(Role::Member, "member"), Room::Plenty).unwrap();
        assert!(limiter.admit_connection(&caller(Role::Member, "another"), Room::Plenty).is_err());
        drop((slots, other, member));
        let state = limiter.lock();
        assert!(state.connections == 0 && state.peers.is_empty());
    }

    #[test]
    fn request_quota_covers_all_connections_of_a_client_and_not_members() {
        let limiter = ConnectionLimiter::new(quotas());
        let flooder = caller(Role::Client, "flooder");
        let [one, two] = [0, 1].map(|_| limiter.admit_connection(&flooder, Room::Plenty).unwrap());
        let first = one.admit_request(1).unwrap();
        let _second = two.admit_request(1).unwrap();
        assert!(one.admit_request(1).is_err() && two.admit_request(1).is_err());
        let other = limiter.admit_connection(&caller(Role::Client, "other"), Room::Plenty).unwrap();
        let _third = other.admit_request(1).unwrap();
        assert!(other.admit_request(1).is_err(), "the quota of all clients is used up");
        drop(first);
        assert!(other.admit_request(1).is_ok());
        drop(other);
        let member = limiter.admit_connection(&caller(Role::Member, "member"), Room::Plenty).unwrap();
        assert!((0..100).all(|_| matches!(member.admit_request(1), Ok(None))));
        assert!(member.frame_bytes_max().is_none());
    }

    #[test]
    fn responses_that_are_not_read_are_limited_in_bytes() {
        let quotas =
            Quotas { response_bytes: 16 << 20, response_bytes_per_peer: 12 << 20, ..Quotas::default() };
        let limiter = ConnectionLimiter::new(quotas);
        let [one, two] = ["one", "two"]
            .map(|name| limiter.admit_connection(&caller(Role::Client, name), Room::Plenty).unwrap());
        let _unread = one.admit_response(8 << 20).unwrap();
        assert!(one.admit_response(8 << 20).is_err());
        assert!(two.admit_response(8 << 20).is_err(), "the rest of the quota of all clients is smaller");
        assert!(two.admit_response(4 << 20).is_ok());
    }

    /// The cost of one page of a list of leases.
    const PAGE_UNITS: u32 = WORK_UNITS / 2;

    #[test]
    fn work_of_a_flooding_client_delays_only_that_client() {
        let limiter = ConnectionLimiter::new(quotas());
        let [one, other, member] = [(Role::Client, "one"), (Role::Client, "other"), (Role::Member, "member")]
            .map(|(role, name)| caller(role, name));
        let _slots =
            [&one, &other, &member].map(|caller| limiter.admit_connection(caller, Room::Plenty).unwrap());
        let first = limiter.admit_work(&one, PAGE_UNITS).now_or_never().unwrap();
        let _second = limiter.admit_work(&one, PAGE_UNITS).now_or_never().unwrap();
        assert!(limiter.admit_work(&one, 1).now_or_never().is_none());
        // A reader with this name has its own quota.
        assert!(limiter.admit_work(&caller(Role::Reader, "one"), 1).now_or_never().is_some());
        assert!(limiter.admit_work(&one, 0).now_or_never().is_some());
        assert!(limiter.admit_work(&other, 1).now_or_never().unwrap().is_some());
        assert!(limiter.admit_work(&member, 1).now_or_never().unwrap().is_none());
        drop(first);
        assert!(limiter.admit_work(&one, 1).now_or_never().unwrap().is_some());
    }

    #[test]
    fn most_expensive_request_is_admitted() {
        let limiter = ConnectionLimiter::new(quotas());
        let client = caller(Role::Client, "client");
        let _slot = limiter.admit_connection(&client, Room::Plenty).unwrap();
        assert!(limiter.admit_work(&client, u32::MAX).now_or_never().unwrap().is_some());
    }

    #[test]
    fn last_open_files_are_for_members_and_for_one_handshake_of_each_host() {
        let limiter = ConnectionLimiter::new(quotas());
        let [one, two] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        assert!(limiter.admit_handshake(one, Room::Exhausted).is_none());
        let _first = limiter.admit_handshake(one, Room::Reserve).unwrap();
        assert!(limiter.admit_handshake(one, Room::LastReserve).is_none());
        assert!(limiter.admit_handshake(two, Room::LastReserve).is_some());
        let refused =
            limiter.admit_connection(&caller(Role::Client, "late"), Room::Reserve).map(drop).unwrap_err();
        assert!(refused.contains("open files"), "{refused}");
        assert!(limiter.admit_connection(&caller(Role::Member, "member"), Room::LastReserve).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn spare_connections_are_few_and_short_and_take_nothing_from_members() {
        let limiter = ConnectionLimiter::new(quotas());
        let admit = |caller: &Caller| limiter.admit_connection(caller, Room::Plenty);
        let clients = ["one", "two", "three"].map(|name| admit(&caller(Role::Client, name)).unwrap());
        let operator =
            Caller { class: ConnectionClass::OF_SHORT_LIVED_CLIENT, ..caller(Role::Client, "one") };
        let spare: Vec<_> =
            (0..open_files::spare_connections_max()).map(|_| admit(&operator).unwrap()).collect();
        assert!(admit(&operator).is_err());
        assert!(admit(&caller(Role::Member, "member")).is_ok());
        let ends = async |slot: &ConnectionSlot| {
            runtime::timeout(SPARE_CONNECTION_TIME * 2, slot.time_is_over()).await.is_ok()
        };
        assert!(ends(&spare[0]).await && !ends(&clients[0]).await);
        drop(spare);
        assert!(admit(&operator).is_ok() && admit(&caller(Role::Client, "four")).is_err());
    }
}
