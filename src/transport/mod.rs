//! Remote calls between agents, and between clients and agents: a method number and an opaque payload, over TCP, over
//! the program's own streams, or inside one process.
//!
//! The frames and the handshake are our own. Rejected: an RPC framework, because every call must tell whether its request may
//! have had an effect.
//!
//! # Guarantees
//!
//! - A call ends within its time, with a response, a refusal by the handler, or a [`CallError`] that says whether the
//!   request may have taken effect. "Not sent" is certain; anything else is "unknown".
//! - A request is delivered at most once. The transport never sends a request again. Callers do that if they know that
//!   repeating the request is harmless.
//! - The requests of one connection *start* in the order in which they were sent: the handler's future is polled for
//!   the first time before that of the next request. Then they *run* concurrently and are answered in any order, so a
//!   slow request doesn't delay fast ones.
//! - No request is sent before the [`handshake`], in which both sides send their format versions, cluster, node and
//!   role. A call for one node is never delivered to another node. When a cluster id becomes known later, the caller
//!   makes a new handshake before its next call, and the callee starts no request of another cluster.
//! - With TLS (`tls`) both sides have a certificate, and it must match the identity in the handshake.
//! - Each [`ConnectionClass`] has its own connection. Slow or large requests of one class don't delay those of another.
//!
//! # Limits
//!
//! Everything that waits is bounded by [`limits`](crate::types::limits) and by a timeout in [`TcpSettings`]: requests
//! in flight (in number and in bytes, on both sides), bytes queued for the socket, connections, concurrent handshakes,
//! the size of a frame and of a hello, connecting, the handshake, a write without progress, and silence on an idle
//! connection.
//!
//! # Tasks
//!
//! Each [`Transport`] owns its tasks: one accepts connections, one makes each handshake, two serve each connection (one reads, one writes), and
//! each request has a task if it is not answered at its first poll. [`Transport::shutdown`] ends all of them and waits
//! until they have ended. Dropping the transport ends them without waiting.

pub(crate) mod call;
cfg_select! {
    all(feature = "tls", any(target_os = "linux", target_vendor = "apple")) => {
        mod default_secret;
    }
    _ => {
        #[path = "no_default_secret.rs"]
        mod default_secret;
    }
}
pub(crate) mod dual_stack;
pub(crate) mod error;
mod frame_codec;
pub(crate) mod framed;
#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
pub(crate) mod handshake;
mod in_process;
#[cfg(feature = "lan")]
mod lan;
#[cfg(not(feature = "lan"))]
#[path = "no_lan.rs"]
mod lan;
pub(crate) mod local_handshake;
pub(crate) mod lookups;
pub(crate) mod open_files;
pub(crate) mod open_handshakes;
pub(crate) mod request_future;
pub(crate) mod security;
mod tcp;
pub(crate) mod test_port;
#[cfg(test)]
mod tests;
#[cfg(feature = "tls")]
mod tls;
#[cfg(not(feature = "tls"))]
#[path = "no_tls.rs"]
mod tls;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;

#[cfg(all(feature = "tls", any(feature = "postgres", feature = "redis")))]
pub(crate) use self::tls::crypto_provider;
#[cfg(all(feature = "tls", feature = "http"))]
pub(crate) use self::tls::pem_source::read_file;
#[cfg(feature = "tls")]
pub use self::tls::{Certificate, Secret, Ticket, Tls};
pub use self::{error::BindError, in_process::InProcessNetwork, tcp::StreamNetwork};
pub(crate) use self::{
    error::{CallError, NotSentReason, RequestRefusal},
    lan::Lan,
    open_handshakes::HandshakeState,
    security::Security,
    tcp::{Resolver, TcpSettings, TcpTransport},
};
#[cfg(feature = "http")]
pub(crate) use self::{
    security::PeerIdentity,
    tcp::{HttpSocket, accept_http, limit_packet_size, listen},
};
pub(crate) use crate::types::Role;
use crate::{
    codec,
    runtime::BoxFuture,
    types::{AgentName, ClusterId, ClusterName, NodeId, Rights},
};

/// The number of a remote method. The callers of this module assign the numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Method(pub(crate) u8);

/// The payload of a request.
#[derive(Clone)]
pub(crate) struct Payload<'a> {
    /// Encoded in the newest format version that this side knows.
    pub(crate) newest: Bytes,
    /// Encodes it for a peer that knows only this older version. `None` if that makes no difference.
    encode_for: Option<&'a (dyn Fn(u8) -> Bytes + Send + Sync)>,
}

impl<'a> Payload<'a> {
    /// `encode_for` encodes the request in any supported format version.
    pub(crate) fn new(encode_for: &'a (dyn Fn(u8) -> Bytes + Send + Sync)) -> Self {
        Self { newest: encode_for(codec::newest_version()), encode_for: Some(encode_for) }
    }

    /// The bytes for a connection whose sides both know this version.
    pub(crate) fn for_version(&self, version: u8) -> Bytes {
        match self.encode_for {
            Some(encode_for) if version < codec::newest_version() => encode_for(version),
            _ => self.newest.clone(),
        }
    }
}

/// A payload that doesn't depend on the version of the peer.
impl From<Bytes> for Payload<'_> {
    fn from(payload: Bytes) -> Self {
        Self { newest: payload, encode_for: None }
    }
}

/// Each class of calls to a peer has its own connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ConnectionClass {
    /// Short Raft messages, which must arrive before a timeout of the receiver: heartbeats, votes, log entries.
    Control,
    /// Requests of users. There are many, and some wait long for a response. On the control connection they would use
    /// up the requests in flight that heartbeats need.
    Request,
    /// Large messages that are not urgent: snapshots.
    Bulk,
}

impl ConnectionClass {
    /// All classes. The index of each is its number on the wire.
    pub(crate) const ALL: [Self; 3] = [Self::Control, Self::Request, Self::Bulk];

    /// The class that a short-lived client names in its hello. No client sends snapshots, so the class is free for this.
    /// An agent without spare connections treats such a client like any other.
    const OF_SHORT_LIVED_CLIENT: Self = Self::Bulk;

    /// The class of a client's second connection, which it opens only for many watches. No client sends Raft messages.
    pub(crate) const OF_FURTHER_WATCHES: Self = Self::Control;

    const fn number(self) -> u8 {
        match self {
            Self::Control => 0,
            Self::Request => 1,
            Self::Bulk => 2,
        }
    }
}

/// The agent that a call is for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Peer {
    /// `host:port`. A DNS name is looked up for each connection.
    pub(crate) address: String,
    /// The node that must answer. `None` accepts any node.
    pub(crate) node: Option<NodeId>,
}

impl Peer {
    /// Fails if another node than the expected one was found at the address.
    fn check_node(&self, found: Option<NodeId>) -> Result<(), NotSentReason> {
        match self.node {
            Some(expected) if found != Some(expected) => Err(NotSentReason::WrongNode { expected, found }),
            _ => Ok(()),
        }
    }
}

/// This side's identity, which it sends to the other side in the handshake.
///
/// It can change while the transport runs: the cluster id becomes known when the cluster is founded. Each handshake
/// uses the present value. When it has changed, the next call makes a new handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalIdentity {
    /// `None` until the cluster is founded or joined.
    pub(crate) cluster: Option<ClusterId>,
    /// Every member has a node id.
    pub(crate) node: Option<NodeId>,
    pub(crate) role: Role,
    pub(crate) agent: AgentName,
    /// If the settings have one.
    pub(crate) cluster_name: Option<ClusterName>,
    /// The newest format version that this program knows.
    pub(crate) version: u8,
}

/// The caller of a request, as it described itself in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Caller {
    /// The caller's cluster, if it knows one. It is never another cluster than this side's.
    pub(crate) cluster: Option<ClusterId>,
    /// Every member has a node id.
    pub(crate) node: Option<NodeId>,
    /// The role that the caller has chosen.
    pub(crate) role: Role,
    /// With TLS, the rights of the certificate. Without TLS every caller has all rights, except a reader.
    pub(crate) rights: Rights,
    /// The agent's name. With TLS it is that of the certificate.
    pub(crate) agent: AgentName,
    pub(crate) class: ConnectionClass,
    /// The newest format version that both sides know. Responses are encoded in it.
    pub(crate) version: u8,
    /// The address that the caller connects from, for people.
    pub(crate) remote: String,
}

/// Answers requests.
///
/// It doesn't use `async_trait`. With the lifetime bounds that the macro adds, the compiler examines every type of an
/// agent again to see whether the future is `Send`, which takes seconds.
pub(crate) trait Handler: Send + Sync + 'static {
    /// Answers or refuses one request.
    ///
    /// The first poll runs on the task that reads the connection. So the code before the first `await` delays the other
    /// requests of the connection and must be short. The future is dropped at any `await` when the caller's time is
    /// over, the connection is lost, or the transport shuts down: spawn a task for work that must be completed. The
    /// payload shares memory with other requests: copy it to keep it for long.
    fn handle<'a>(
        &'a self,
        caller: &'a Caller,
        method: Method,
        payload: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, RequestRefusal>>;

    /// Whether this caller may connect. Called once for each connection, after the checks of the handshake.
    fn admit(&self, caller: &Caller) -> Result<(), RequestRefusal> {
        let _ = caller;
        Ok(())
    }

    /// The caller has closed a connection, or has ended. Not called if the connection was closed here because the caller was
    /// silent. Transports inside one process never call it.
    fn disconnected(&self, caller: &Caller) {
        let _ = caller;
    }
}

/// One end of a network. It makes calls, and answers them if it listens.
#[async_trait]
pub(crate) trait Transport: Send + Sync + 'static {
    /// The address that it listens on, with the actual port. `None` if it doesn't listen.
    fn address(&self) -> Option<&str>;

    /// Starts to answer requests. Until then callers wait, at most for their handshake timeout. Does nothing if the
    /// transport doesn't listen, answers already, or is shut down.
    fn serve(&self, handler: Arc<dyn Handler>);

    /// Calls a peer and waits for the response, at most for `within`.
    ///
    /// If the future is dropped, a request that was sent may still take effect. Its response is ignored.
    ///
    /// # Errors
    /// [`CallError`], which says whether the request may have taken effect.
    async fn call_versioned(
        &self,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        payload: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError>;

    /// The same for a payload that doesn't depend on the version of the peer.
    #[cfg(test)]
    async fn call(
        &self,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        payload: Bytes,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        self.call_versioned(to, class, method, payload.into(), within).await
    }

    /// The addresses of the hosts behind an address, as the name service lists them now. There is at least one.
    async fn resolve(&self, address: &str) -> std::io::Result<Vec<String>> {
        Ok(vec![address.to_owned()])
    }

    /// The last answer to [`resolve`](Self::resolve), however old it is. It is only good for making connections.
    fn last_hosts(&self, address: &str) -> Option<Vec<String>> {
        let _ = address;
        None
    }

    /// The address whose lookups have taken longest lately, and that time.
    fn slowest_lookup(&self) -> Option<(String, Duration)> {
        None
    }

    /// The slowest round trip that was measured lately, or zero. For the timeouts of callers that know nothing else of their peers.
    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }

    /// Whether this address has accepted a connection whose handshake has not ended (`open_handshakes.rs`).
    fn handshake_state(&self, address: &str) -> HandshakeState {
        let _ = address;
        HandshakeState::None
    }

    /// The caller misses an answer of this peer. A transport that knows other ways to it tries them.
    fn suspect(&self, peer: &Peer) {
        let _ = peer;
    }

    /// Makes a new connection for the requests to this address, which may be a load balancer. Later calls use it, and those under way
    /// go on over the old one. Returns whether it leads to another agent. Does nothing if the next call would connect anyway.
    ///
    /// # Errors
    /// There is no new connection within this time. The old one stays in use.
    async fn reconnect(&self, address: &str, within: Duration) -> Result<bool, NotSentReason> {
        let _ = (address, within);
        Ok(false)
    }

    /// The certificate of the peer at this address, while there is a connection to it.
    #[cfg(feature = "tls")]
    fn certificate(&self, address: &str) -> Option<Certificate> {
        let _ = address;
        None
    }

    /// Why there is no connection to this address, if the last attempt to connect has failed.
    fn connection_failure(&self, address: &str) -> Option<String> {
        let _ = address;
        None
    }

    /// Stops listening, drops all requests and connections, and waits until all tasks have ended. The port is free
    /// then. Calls under way fail as "unknown", later ones as "not sent". If the future is dropped, the tasks still
    /// end. It may be called again. A handler must not wait for it, because it waits for the handler.
    async fn shutdown(&self);
}
