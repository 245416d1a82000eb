//! Errors of calls, sorted by whether the request may have taken effect.

use std::{io, net::IpAddr, time::Duration};

use super::frame_codec::REQUEST_BYTES_MAX;
use crate::types::{
    ClusterId, Diagnose, Diagnostic, NodeId,
    limits::{REFUSAL_TEXT_BYTES_MAX, REQUESTS_IN_FLIGHT_MAX},
    text, user,
};

/// A handler's refusal of a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("refused the request: {text}")]
pub(crate) struct RequestRefusal {
    /// For programs. The handler and its callers define the codes.
    pub(crate) code: u16,
    /// For people. Cut to [`REFUSAL_TEXT_BYTES_MAX`] bytes when it is sent.
    pub(crate) text: String,
}

impl RequestRefusal {
    /// It is never sent.
    const BUSY: u16 = u16::MAX - 1;

    pub(crate) fn new(code: u16, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    /// The handler has too much work. The caller gets [`NotSentReason::Busy`], which every release knows.
    pub(crate) fn busy() -> Self {
        Self::new(Self::BUSY, "")
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.code == Self::BUSY
    }
}

/// Why a call has no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum CallError {
    /// The request had *no effect*: no byte of it was sent, or the peer says that it didn't run it. It is safe to call
    /// again.
    #[error("nothing was sent to {}: {reason}", user(address))]
    NotSent {
        /// The peer's address.
        address: String,
        reason: NotSentReason,
    },
    /// It is *unknown* whether the request had an effect. It may still have one.
    #[error("no response from {}: {reason}", user(address))]
    Unknown {
        /// The peer's address.
        address: String,
        reason: NoResponseReason,
    },
    /// The peer's handler refused the request.
    #[error("{} {refusal}", user(address))]
    Refused {
        /// The peer's address.
        address: String,
        refusal: RequestRefusal,
    },
    /// The request is too large. It was not sent.
    #[error(
        "a request of {bytes} bytes to {address} is too large, the most is {REQUEST_BYTES_MAX}; send it in pieces"
    )]
    TooLarge {
        /// The peer's address.
        address: String,
        /// The request's size in bytes.
        bytes: usize,
    },
}

impl CallError {
    /// Describes the error to a reader who knows the address.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::NotSent { reason, .. } => reason.to_string(),
            Self::Unknown { reason, .. } => format!("no response: {reason}"),
            Self::Refused { refusal, .. } => refusal.text.clone(),
            Self::TooLarge { .. } => self.to_string(),
        }
    }

    /// Whether an agent at the address has refused the connection or the request.
    pub(crate) fn is_refusal(&self) -> bool {
        match self {
            Self::Refused { .. } => true,
            Self::NotSent { reason, .. } => matches!(
                reason,
                NotSentReason::Tls { .. }
                    | NotSentReason::Rejected { .. }
                    | NotSentReason::WrongCluster { .. }
                    | NotSentReason::WrongNode { .. }
                    | NotSentReason::Busy
            ),
            _ => false,
        }
    }

    /// Whether the two sides don't accept each other's certificates. Trying again can't help.
    pub(crate) fn is_certificate_refusal(&self) -> bool {
        matches!(
            self,
            Self::NotSent {
                reason: NotSentReason::Tls { .. } | NotSentReason::Rejected { code: RejectionCode::Tls, .. },
                ..
            }
        )
    }

    #[cfg(test)]
    pub(crate) const fn may_have_taken_effect(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }
}

/// Why a request was not sent. Silence has no remedy here, because only the caller knows whether it needs this agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum NotSentReason {
    /// The address has no host.
    #[error("the address can't be resolved ({detail})")]
    Unresolved { detail: String },
    /// No process accepts connections at the address.
    #[error("no connection: {detail}")]
    Unreachable { detail: String },
    /// No process accepted the connection in time.
    #[error("no connection within {within:?}")]
    ConnectTimedOut { within: Duration },
    /// The process at the address doesn't speak this protocol, or is too slow.
    #[error("the handshake failed ({detail}); check that a leasehold agent listens there")]
    Handshake { detail: String },
    /// One side doesn't accept the other's certificate, or only one side uses TLS.
    #[error("no TLS connection: {detail}")]
    Tls { detail: String },
    /// The peer rejected the connection in the handshake.
    #[error("the agent there rejected the connection ({code}): {text}")]
    Rejected { code: RejectionCode, text: String },
    /// The agent at the address belongs to another cluster, or to another generation of this cluster.
    #[error("{}", describe_cluster_mismatch(("the agent there", *theirs), ("this agent", *ours)))]
    WrongCluster { ours: ClusterId, theirs: ClusterId },
    /// Another node has the address.
    #[error(
        "expected node {expected} there, but {} (an agent that lost its data directory comes back as another node)",
        match found {
            Some(found) => format!("found node {found}"),
            None => "found an agent without a node id".to_owned(),
        }
    )]
    WrongNode { expected: NodeId, found: Option<NodeId> },
    /// Too many calls to this peer are under way.
    #[error(
        "{max} calls to it (or as many bytes) are under way, and none ended within {within:?}; call less often",
        max = REQUESTS_IN_FLIGHT_MAX
    )]
    TooManyInFlight { within: Duration },
    /// The peer is working on too many requests and did not run this one.
    #[error(
        "the agent is overloaded: it is working on too many requests; send fewer at a time, or allow more time; if its processor is idle, check the majority and its disks, and the quotas `requests_per_peer`, `requests` and `large_request_bytes`"
    )]
    Busy,
    /// This transport is shut down.
    #[error("this agent or client has been shut down")]
    ShutDown,
}

impl NotSentReason {
    /// No process has accepted the connection.
    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::ConnectTimedOut { .. })
    }

    /// The agent at the address belongs to another cluster.
    pub(crate) fn is_other_cluster(&self) -> bool {
        let is_rejection = matches!(self, Self::Rejected { code: RejectionCode::Cluster, .. });
        is_rejection || matches!(self, Self::WrongCluster { .. })
    }

    /// The cluster was recovered by force, and this side belongs to an older generation of it.
    pub(crate) fn is_outdated_generation(&self) -> bool {
        match self {
            Self::Rejected { code, .. } => *code == RejectionCode::OutdatedGeneration,
            Self::WrongCluster { ours, theirs } => ours.is_earlier_generation(*theirs),
            _ => false,
        }
    }
}

/// Why this side has not accepted a connection. It is for the log.
#[derive(Debug)]
pub(crate) struct AcceptError {
    pub(crate) reason: String,
    /// Whether it is part of a healthy start, and so deserves no warning.
    pub(super) is_ordinary: bool,
}

impl<T: Into<String>> From<T> for AcceptError {
    fn from(reason: T) -> Self {
        Self { reason: reason.into(), is_ordinary: false }
    }
}

impl AcceptError {
    /// The caller has found another agent first, has ended, or only checks the port.
    pub(super) fn caller_has_left() -> Self {
        Self { reason: "the caller closed the connection in the handshake".to_owned(), is_ordinary: true }
    }

    pub(super) fn of_io(error: &io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match error.kind() {
            UnexpectedEof | ConnectionReset | BrokenPipe => Self::caller_has_left(),
            _ => error.to_string().into(),
        }
    }
}

/// Why a client with [`ClusterId::NONE`] is refused.
pub(super) const CLIENT_BEFORE_CLUSTER: &str =
    "the client has started before this cluster, and connects again by itself; nothing needs to be done";

/// Explains why two agents of different clusters, or of different generations of one cluster, can't connect. Each agent
/// comes with a name for the text.
pub(super) fn describe_cluster_mismatch(one: (&str, ClusterId), other: (&str, ClusterId)) -> String {
    let outdated = |(agent, old): (&str, ClusterId), new: ClusterId| {
        format!(
            "{agent} belongs to generation {} of its cluster ({old}), which was recovered by force as generation {} ({new}); if the recovery was a rehearsal or a mistake, stop its agents; otherwise an agent of the older generation joins by itself if it finds the recovered cluster at its start",
            old.generation(),
            new.generation()
        )
    };
    if one.1 == ClusterId::NONE || other.1 == ClusterId::NONE {
        CLIENT_BEFORE_CLUSTER.to_owned()
    } else if one.1.is_earlier_generation(other.1) {
        outdated(one, other.1)
    } else if other.1.is_earlier_generation(one.1) {
        outdated(other, one.1)
    } else {
        format!(
            "{} belongs to cluster {}, but {} belongs to cluster {}; unless one cluster has just replaced the other, one of them has a wrong address or data directory",
            one.0, one.1, other.0, other.1
        )
    }
}

/// Why a request that was sent has no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum NoResponseReason {
    #[error("none arrived within {within:?}")]
    TimedOut { within: Duration },
    #[error("the connection was lost ({detail})")]
    ConnectionLost { detail: String },
    /// The peer began to work on the request and doesn't know the result.
    #[error("the agent there failed to answer ({detail})")]
    Failed { detail: String },
    /// This transport was shut down meanwhile.
    #[error("this agent or client was shut down meanwhile")]
    ShutDown,
}

/// Why a connection is rejected in the handshake. The numbers on the wire never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejectionCode {
    /// The two programs have no format version in common.
    Version,
    /// The caller belongs to another cluster, or to a newer generation of this one.
    Cluster,
    /// The handler doesn't admit the caller.
    NotAdmitted,
    TooManyConnections,
    /// The hello can't be decoded.
    Malformed,
    /// The caller belongs to an older generation of the cluster, which was recovered by force since.
    OutdatedGeneration,
    /// One side uses TLS and the other doesn't, or a certificate belongs to another agent.
    Tls,
    /// A code that this program doesn't know.
    Other(u16),
}

impl RejectionCode {
    /// The number on the wire.
    pub(crate) const fn number(self) -> u16 {
        match self {
            Self::Version => 1,
            Self::Cluster => 2,
            Self::NotAdmitted => 3,
            Self::TooManyConnections => 4,
            Self::Malformed => 5,
            Self::OutdatedGeneration => 6,
            Self::Tls => 7,
            Self::Other(number) => number,
        }
    }

    pub(crate) const fn from_number(number: u16) -> Self {
        match number {
            1 => Self::Version,
            2 => Self::Cluster,
            3 => Self::NotAdmitted,
            4 => Self::TooManyConnections,
            5 => Self::Malformed,
            6 => Self::OutdatedGeneration,
            7 => Self::Tls,
            other => Self::Other(other),
        }
    }
}

impl std::fmt::Display for RejectionCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Version => "format version",
            Self::Cluster => "wrong cluster",
            Self::NotAdmitted => "not admitted",
            Self::TooManyConnections => "too many connections",
            Self::Malformed => "malformed hello",
            Self::OutdatedGeneration => "older generation of the cluster",
            Self::Tls => "TLS",
            Self::Other(number) => return write!(f, "code {number}"),
        })
    }
}

/// Why an agent can't listen on an address.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum BindError {
    /// Another process listens on the address.
    AddressInUse {
        /// The address.
        address: String,
    },
    /// The address doesn't belong to this machine, is not permitted, or is not an address.
    InvalidAddress {
        /// The address.
        address: String,
        /// The system's error.
        detail: String,
    },
    /// The address is on loopback, and another agent is on another machine.
    OnlyLocal {
        /// The address.
        address: String,
        /// Its host on this machine.
        host: IpAddr,
        /// The address of the other agent.
        other: String,
    },
    /// Another agent listens on the [`StreamNetwork`](crate::peers::StreamNetwork).
    NetworkInUse {
        /// The address of this agent.
        address: String,
    },
}

impl Diagnose for BindError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::AddressInUse { address } => text!["can't listen on ", user(address)]
                .because("another process does")
                .detail("with discovery, the port must be among the addresses to discover")
                .detail(
                    "the worker processes of a server can share one agent: leasehold.per_host(), or \
                     local::PerHost in Rust",
                )
                .help("stop that process, or choose another port (`listen`, --listen)"),
            Self::InvalidAddress { address, detail } => text!["can't listen on ", user(address)]
                .because(detail)
                .help("write it as host:port with an address of this machine (`listen`, --listen)"),
            Self::OnlyLocal { address, host, other } => text![
                user(address),
                " is {host} on this machine, so ",
                user(other),
                " can't connect to it"
            ]
            .detail("some systems write the machine's own name into /etc/hosts like this")
            .help(
                "listen on 0.0.0.0 or on the machine's address in the network, and set the address for \
                 others with `advertise` (--advertise)",
            ),
            Self::NetworkInUse { address } => text!["can't listen as ", user(address)]
                .because("another agent has this stream network")
                .help("shut it down first, or make a network for each agent"),
        }
    }
}

impl BindError {
    pub(super) fn new(address: &str, error: &io::Error) -> Self {
        let address = address.to_owned();
        match error.kind() {
            io::ErrorKind::AddrInUse => Self::AddressInUse { address },
            io::ErrorKind::ResourceBusy => Self::NetworkInUse { address },
            _ => Self::InvalidAddress { address, detail: error.to_string() },
        }
    }
}

/// Replaces control characters by spaces, and cuts the text to [`REFUSAL_TEXT_BYTES_MAX`] bytes. For texts that are
/// sent to a peer or come from one.
pub(super) fn sanitize(text: &str) -> String {
    let mut sanitized = String::new();
    for c in text.chars() {
        let c = if c.is_control() { ' ' } else { c };
        if sanitized.len() + c.len_utf8() > REFUSAL_TEXT_BYTES_MAX {
            break;
        }
        sanitized.push(c);
    }
    sanitized
}
