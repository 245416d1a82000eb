//! The transport between processes, over the streams of TCP or of the program (`tcp/network.rs`), and optionally TLS.

mod client_connection;
mod connection_limiter;
mod connector;
#[cfg(feature = "tls")]
mod first_byte;
#[cfg(feature = "http")]
mod http_socket;
mod keepalive;
mod listener;
mod network;
mod packet_size;
mod pending_calls;
mod persistent_connection;
mod server;
mod stream;
mod stream_network;
#[cfg(feature = "tls")]
mod tls_handshake;
#[cfg(not(feature = "tls"))]
#[path = "tcp/no_tls_handshake.rs"]
mod tls_handshake;

use std::{
    collections::BTreeMap,
    future::Future,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{join, join_all},
};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

pub(super) use self::connection_limiter::QuotaPermit;
pub(crate) use self::connector::Resolver;
pub use self::stream_network::StreamNetwork;
use self::{
    connection_limiter::ConnectionLimiter,
    connector::SystemResolver,
    network::{Listener, Network, Tcp},
    persistent_connection::PersistentConnection,
};
#[cfg(feature = "http")]
pub(crate) use self::{
    http_socket::HttpSocket, listener::listen, packet_size::limit_packet_size, stream::accept_http,
};
use super::{
    ConnectionClass, Handler, HandshakeState, LocalIdentity, Method, Payload, Peer, Security, Transport,
    call::{CallProgress, check_size, complete_call},
    error::{BindError, CallError, NotSentReason},
    lookups::Lookups,
    open_handshakes::OpenHandshakes,
};
use crate::{
    config::{AddressKind, Quotas},
    runtime::{RecentDelay, Spawner, select2, timeout, watch},
    types::limits::PEER_ADDRESSES_MAX,
};

/// The settings of a TCP transport. No lease depends on the timeouts: they only decide how soon a lost peer is detected
/// and called again.
#[derive(Debug, Clone)]
pub(crate) struct TcpSettings {
    /// For connecting to each host of an address. Default 3 s.
    pub(crate) connect_timeout: Duration,
    /// For the handshake, on both sides. Default 6 s: two slow round trips, and a lost packet. An unknown caller can't keep a
    /// connection for longer.
    pub(crate) handshake_timeout: Duration,
    /// No connection is closed for a shorter silence, because its link may have become slow. Default 3 s.
    pub(crate) silence_min: Duration,
    /// For a write that makes no progress. The connection is closed then. Default 5 s.
    pub(crate) write_timeout: Duration,
    /// For connections from members. A ping is sent when nothing was received for this long, and the connection is closed when nothing
    /// comes for another interval. Default 10 s: a member closes an unused connection sooner, so usually only a vanished one is pinged.
    pub(crate) keepalive_interval: Duration,
    /// The same for connections from clients, which are many. Default 5 s: the renewals of a lease with the default ttl make pings
    /// unnecessary, and the connection of a client that has vanished is closed within 15 s.
    pub(crate) client_keepalive_interval: Duration,
    /// The same for connections to other agents. Agents set it to half of the longest election timeout, so that a host
    /// that has restarted refuses the connection soon. It applies while an answer is missing. Default 1 s.
    pub(crate) callee_keepalive_interval: Duration,
    /// A client closes a connection without calls after about this long. Default 5 min.
    pub(crate) idle_timeout: Duration,
    /// The same for a member. Default 6 s, which is longer than the pauses between its routine calls.
    pub(crate) member_idle_timeout: Duration,
    /// The wait after a failed connection. It doubles with each further failure. Default 20 ms.
    pub(crate) backoff_min: Duration,
    /// The longest wait. Default 1 s.
    pub(crate) backoff_max: Duration,
    /// Limits for the agents and clients that connect.
    pub(crate) quotas: Quotas,
    /// This side is a client that makes a few requests and ends, and may use an agent's spare connections. Default: no.
    pub(crate) is_short_lived: bool,
    /// Default: plaintext.
    pub(crate) security: Security,
    /// Default: TCP.
    pub(crate) network: Arc<dyn Network>,
    /// Default: that of the operating system.
    pub(crate) resolver: Arc<dyn Resolver>,
    /// The transports of an agent share them.
    pub(crate) lookups: Arc<Lookups<SocketAddr>>,
}

impl Default for TcpSettings {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(3),
            handshake_timeout: Duration::from_secs(6),
            silence_min: Duration::from_secs(3),
            write_timeout: Duration::from_secs(5),
            keepalive_interval: Duration::from_secs(10),
            client_keepalive_interval: Duration::from_secs(5),
            callee_keepalive_interval: Duration::from_secs(1),
            idle_timeout: Duration::from_secs(300),
            member_idle_timeout: Duration::from_secs(6),
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(1),
            quotas: Quotas::default(),
            is_short_lived: false,
            security: Security::default(),
            network: Arc::new(Tcp),
            resolver: Arc::new(SystemResolver),
            lookups: Arc::default(),
        }
    }
}

impl TcpSettings {
    /// The default settings for the program's network, if it has one. Its dial may include handshakes of its own.
    pub(crate) fn on(network: Option<&StreamNetwork>) -> Self {
        let default = Self::default();
        let Some(network) = network else { return default };
        Self { network: Arc::new(network.clone()), connect_timeout: default.handshake_timeout, ..default }
    }

    /// For how long a member keeps an unused connection that has taken `connect_time` to make.
    pub(crate) fn idle_timeout_of_member(&self, connect_time: Duration) -> Duration {
        // Also with a slow timing, the leader's connections must outlast the pause between heartbeats. A closed one looks like its death.
        let timeout = self.member_idle_timeout.max(4 * self.callee_keepalive_interval);

        // A slow handshake may outlast its call. Unless the next call finds the connection, a slow machine only makes handshakes.
        timeout + 4 * connect_time
    }

    fn is_tcp(&self) -> bool {
        self.network.addresses() == AddressKind::HostAndPort
    }
}

/// State that all tasks of a transport share.
struct TcpContext {
    identity: watch::Receiver<LocalIdentity>,
    settings: TcpSettings,
    /// The connections to each address that was called, in the order of [`ConnectionClass::ALL`].
    connections: Mutex<BTreeMap<String, [Arc<PersistentConnection>; ConnectionClass::ALL.len()]>>,
    limiter: Arc<ConnectionLimiter>,
    /// How long it has taken to connect.
    round_trip: RecentDelay,
    handshakes: OpenHandshakes,
    tasks: TaskTracker,
    /// Spawns tasks on the runtime that the transport was created on. Calls may come from another runtime that ends
    /// sooner.
    spawner: Spawner,
    stop: CancellationToken,
}

impl TcpContext {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawner.spawn(self.tasks.track_future(task));
    }

    /// Spawns a task that is dropped when the transport shuts down.
    fn spawn_until_shutdown(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_until(self.stop.clone(), task);
    }

    /// Spawns a task that is dropped when the token is cancelled. An `async` block would contain the task twice.
    fn spawn_until(&self, stop: CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(select2(stop.cancelled_owned(), task).map(drop));
    }

    fn connection(&self, address: &str, class: ConnectionClass) -> Arc<PersistentConnection> {
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(classes) = connections.get(address) {
            return Arc::clone(&classes[usize::from(class.number())]);
        }
        if connections.len() >= PEER_ADDRESSES_MAX {
            connections.retain(|_, classes| classes.iter().any(|connection| !connection.is_idle()));
        }
        let classes = connections.entry(address.to_owned()).or_insert_with(|| {
            ConnectionClass::ALL.map(|class| Arc::new(PersistentConnection::new(address, class)))
        });
        Arc::clone(&classes[usize::from(class.number())])
    }
}

/// The TCP transport of an agent or a client.
pub(crate) struct TcpTransport {
    shared: Arc<TcpContext>,
    address: Option<String>,
    listener: Mutex<Option<Box<dyn Listener>>>,
    /// Ends all tasks on drop.
    _stop: DropGuard,
}

impl TcpTransport {
    /// A transport that doesn't listen.
    pub(crate) fn caller(identity: watch::Receiver<LocalIdentity>, settings: TcpSettings) -> Self {
        Self::new(identity, settings, None)
    }

    /// A transport that listens on this address (`host:port`; port 0 takes a free one). It answers after
    /// [`Transport::serve`].
    ///
    /// # Errors
    /// [`BindError`] if the address is in use or doesn't belong to this machine.
    pub(crate) async fn bind(
        listen: &str,
        identity: watch::Receiver<LocalIdentity>,
        settings: TcpSettings,
    ) -> Result<Self, BindError> {
        // Of a name with both kinds of addresses, the other agents call the primary ones.
        let hosts = settings.hosts(listen).await.map(super::dual_stack::split);
        let bound =
            hosts.and_then(|(primary, secondary)| settings.network.listen(&[primary, secondary].concat()));
        Ok(Self::new(identity, settings, Some(bound.map_err(|error| BindError::new(listen, &error))?)))
    }

    /// Checks that this transport doesn't listen on loopback while one of the other agents is on another machine.
    ///
    /// # Errors
    /// [`BindError::OnlyLocal`]. Shut the transport down then.
    pub(crate) async fn check_reachable(&self, listen: &str, others: &[String]) -> Result<(), BindError> {
        let bound: Option<SocketAddr> =
            self.address().filter(|_| self.shared.settings.is_tcp()).and_then(|address| address.parse().ok());
        let Some(host) = bound.map(|bound| bound.ip()).filter(|host| host.to_canonical().is_loopback())
        else {
            return Ok(());
        };
        // The check is a courtesy, and a name service that is down must not delay the start for long.
        let resolve =
            |other| timeout(self.shared.settings.connect_timeout, self.shared.settings.resolve(other));
        let answers = join_all(others.iter().map(String::as_str).map(resolve)).await;
        for (other, answer) in others.iter().zip(answers) {
            let hosts = answer.ok().and_then(Result::ok).unwrap_or_default();
            // Only addresses of this machine can be bound.
            let is_remote = |host: &SocketAddr| {
                !host.ip().to_canonical().is_loopback() && std::net::UdpSocket::bind((host.ip(), 0)).is_err()
            };
            if hosts.iter().any(is_remote) {
                return Err(BindError::OnlyLocal { address: listen.to_owned(), host, other: other.clone() });
            }
        }
        Ok(())
    }

    fn new(
        identity: watch::Receiver<LocalIdentity>,
        settings: TcpSettings,
        bound: Option<(Box<dyn Listener>, String)>,
    ) -> Self {
        let stop = CancellationToken::new();
        let (listener, address) = bound.unzip();
        let shared = Arc::new(TcpContext {
            identity,
            limiter: ConnectionLimiter::new(settings.quotas),
            settings,
            round_trip: RecentDelay::default(),
            handshakes: OpenHandshakes::default(),
            connections: Mutex::new(BTreeMap::new()),
            tasks: TaskTracker::new(),
            spawner: Spawner::current(),
            stop: stop.clone(),
        });
        if let Some(tls) = shared.settings.security.tls.clone() {
            shared.spawn_until_shutdown(tls_handshake::reload_certificates(tls));
        }
        Self { shared, address, listener: Mutex::new(listener), _stop: stop.drop_guard() }
    }

    fn take_listener(&self) -> Option<Box<dyn Listener>> {
        self.listener.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

#[async_trait]
impl Transport for TcpTransport {
    fn address(&self) -> Option<&str> {
        self.address.as_deref()
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        if let Some(listener) = self.take_listener()
            && !self.shared.stop.is_cancelled()
        {
            self.shared.spawn(server::accept(Arc::clone(&self.shared), listener, handler));
        }
    }

    async fn call_versioned(
        &self,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        payload: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        check_size(to, &payload.newest)?;
        let connection = self.shared.connection(&to.address, class);
        let progress = CallProgress::default();
        let call = connection.call(&self.shared, to, method, &payload, within, &progress);
        complete_call(to, within, &self.shared.stop, &progress, call).await
    }

    async fn reconnect(&self, address: &str, within: Duration) -> Result<bool, NotSentReason> {
        let replace =
            async |class| self.shared.connection(address, class).replace(&self.shared, within).await;
        let both = join(replace(ConnectionClass::Request), replace(ConnectionClass::OF_FURTHER_WATCHES));
        both.await.0
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        self.shared.settings.hosts(address).await
    }

    fn last_hosts(&self, address: &str) -> Option<Vec<String>> {
        self.shared.settings.lookups.last_hosts(address).map(connector::as_texts)
    }

    fn slowest_lookup(&self) -> Option<(String, Duration)> {
        self.shared.settings.lookups.slowest()
    }

    fn round_trip(&self) -> Duration {
        self.shared.round_trip.get()
    }

    fn handshake_state(&self, address: &str) -> HandshakeState {
        self.shared.handshakes.state(address)
    }

    #[cfg(feature = "tls")]
    fn certificate(&self, address: &str) -> Option<super::Certificate> {
        let connections = self.shared.connections.lock().unwrap_or_else(PoisonError::into_inner);
        connections.get(address)?.iter().find_map(|connection| connection.certificate())
    }

    fn connection_failure(&self, address: &str) -> Option<String> {
        let connections = self.shared.connections.lock().unwrap_or_else(PoisonError::into_inner);
        connections.get(address)?.iter().find_map(|connection| connection.last_failure())
    }

    async fn shutdown(&self) {
        self.shared.stop.cancel();
        drop(self.take_listener());
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
        self.shared.connections.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}
