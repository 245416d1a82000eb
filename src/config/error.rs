//! Errors in settings. An error lists all faults, not just the first one.

use std::{fmt, time::Duration};

use super::address::address_mistake;
use crate::types::{
    AgentName, NameError, Role,
    limits::{ADDRESS_BYTES_MAX, FOUNDERS_MAX, MEMBERS_MAX, VOTERS_MAX},
};

/// A ttl that is too short or too long.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TtlError {
    /// The lease could expire during an election.
    #[error(
        "a ttl of {ttl:?} is too short: the shortest is {min:?} (two election timeouts), so that a lease can survive the loss of the leader"
    )]
    TooShort {
        /// The requested ttl.
        ttl: Duration,
        /// The shortest ttl.
        min: Duration,
    },
    /// If the holder died, the name would be blocked for too long.
    #[error(
        "a ttl of {ttl:?} is too long: the longest is {max:?}. Leases are renewed in the background, so a short ttl is enough"
    )]
    TooLong {
        /// The requested ttl.
        ttl: Duration,
        /// The longest ttl.
        max: Duration,
    },
}

/// One fault in the settings of an agent or client.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigFault {
    /// The name of the agent is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The address to listen on is missing.
    #[error("no address to listen on; give one as host:port")]
    NoListenAddress,
    /// A client has no agent to connect to.
    #[error("no agent to connect to; give the address of at least one agent, such as 127.0.0.1:7101")]
    NoAgents,
    /// An address is malformed.
    #[error(
        "{what} {address:?} is not an address: {}; write host:port, such as 127.0.0.1:7101 or [::1]:7101",
        address_mistake(address)
    )]
    Address {
        /// The purpose of the address.
        what: &'static str,
        /// The malformed address.
        address: String,
    },
    /// There are neither founders nor members to join.
    #[error(
        "neither founders nor members to join, and nothing to discover; give all agents a name that lists them (--discover, AgentBuilder::discover), or the same founders, with their own addresses among them, or give addresses of members to join, or a list of peers (AgentBuilder::peers)"
    )]
    NoFounders,
    /// There are both founders and members to join.
    #[error(
        "both founders and members to join; an agent either creates a cluster or joins one, so give one of the two"
    )]
    FoundersAndJoin,
    /// There are addresses to discover, and also founders or members to join.
    #[error(
        "both addresses to discover, and founders or members to join; discovery finds the others by itself, so give only one of the three"
    )]
    DiscoverAndList,
    /// A number of agents is expected, and nothing says where they are.
    #[error(
        "a number of agents is expected, and there is nothing to discover them with; add a name or addresses (--discover, AgentBuilder::discover)"
    )]
    ExpectWithoutDiscover,
    /// The expected number of agents is out of range.
    #[error("{expect} agents are expected; it must be from 1 to {MEMBERS_MAX}, and should be 3 or 5")]
    Expect {
        /// The expected number.
        expect: usize,
    },
    /// The membership is fixed, and a setting needs it to change.
    #[error(
        "a fixed membership allows neither discovery nor leaving at a stop; remove one of these settings"
    )]
    FixedMembership,
    /// The default ttl is longer than the longest.
    #[error(
        "the default ttl is {ttl:?}, and the longest is {max:?}; set a shorter ttl, or allow a longer one (--ttl-max, AgentBuilder::ttl_max)"
    )]
    TtlMax {
        /// The default ttl.
        ttl: Duration,
        /// The longest ttl.
        max: Duration,
    },
    /// A learner is among the founders.
    #[error("a learner can't be a founder, because founders vote; let it join the founders instead")]
    LearnerAmongFounders,
    /// The number of voters is out of range.
    #[error(
        "the largest number of voters is {voters_max}; it must be from 1 to {VOTERS_MAX}, and should be 3 or 5"
    )]
    VotersMax {
        /// The requested number.
        voters_max: usize,
    },
    /// A member would be replaced although it may be healthy, or would be removed before it is replaced.
    #[error(
        "an unreachable voter is replaced after {dead_after:?}; that must be at least {min:?} (ten of the longest election timeouts), and at most {forget_after:?}, after which an unreachable learner is removed"
    )]
    DeadAfter {
        /// The requested time.
        dead_after: Duration,
        /// The shortest time.
        min: Duration,
        /// The time after which a silent learner is removed.
        forget_after: Duration,
    },
    /// There are too many founders.
    #[error(
        "{count} founders; the limit is {FOUNDERS_MAX}, and 3 or 5 are enough, because others can join later"
    )]
    TooManyFounders {
        /// The number of founders.
        count: usize,
    },
    /// Two founders have the same address.
    #[error("the founder {address} is listed twice; each founder must be another agent")]
    DuplicateFounder {
        /// The address.
        address: String,
    },
    /// Two clusters could form, because too many founders are listed as missing; or a missing one is no founder.
    #[error(
        "the missing founders {missing:?} must be among the founders {founders:?}, and fewer than half of them, so that there can't be two clusters"
    )]
    MissingFounders {
        /// The founders that are listed as missing.
        missing: Vec<String>,
        /// All founders.
        founders: Vec<String>,
    },
    /// The agent itself is missing among the founders.
    #[error(
        "this agent has the address {advertise}, which is not among the founders {founders:?}; add it, or advertise the address that the founders list for this agent"
    )]
    NotAFounder {
        /// The address at which others reach this agent.
        advertise: String,
        /// The founders.
        founders: Vec<String>,
    },
    /// The agent listens on all addresses of its machine, and others don't know at which one to reach it.
    #[error(
        "this agent listens on {listen}, which other agents can't connect to; advertise an address that they can reach"
    )]
    NoAdvertisedAddress {
        /// The address that it listens on.
        listen: String,
    },
    /// A time is not in whole milliseconds, or is too long.
    #[error("{setting} is {value:?}; it must be in whole milliseconds, and at most 24 h")]
    Duration {
        /// The name of the setting.
        setting: &'static str,
        /// Its value.
        value: Duration,
    },
    /// The heartbeat is too short.
    #[error("a heartbeat of {heartbeat:?} is too short; the shortest is 1ms")]
    Heartbeat {
        /// The requested heartbeat.
        heartbeat: Duration,
    },
    /// A single lost heartbeat would cause an election.
    #[error("election_timeout_min is {election_timeout_min:?}; it must be at least {min:?}, two heartbeats")]
    ElectionTimeoutTooShort {
        /// The shortest timeout.
        min: Duration,
        /// The requested timeout.
        election_timeout_min: Duration,
    },
    /// All agents would start elections at the same time.
    #[error("election_timeout_max is {max:?}; it must be longer than election_timeout_min, {min:?}")]
    ElectionTimeoutRange {
        /// The requested minimum.
        min: Duration,
        /// The requested maximum.
        max: Duration,
    },
    /// A quota is out of range.
    #[error("the quota {quota} is {value}; it must be from {min} to {max}")]
    Quota {
        /// The name of the quota.
        quota: &'static str,
        /// Its value.
        value: usize,
        /// The smallest value.
        min: usize,
        /// The largest value.
        max: usize,
    },
    /// The default ttl is out of range.
    #[error(transparent)]
    Ttl(#[from] TtlError),
    /// The default ttl is too long for agents without data directories.
    #[error(
        "the default ttl is {ttl:?}, and the longest is {max:?} without data directories; set a data directory, a shorter ttl, or allow a longer one in memory on all agents"
    )]
    MemoryTtl {
        /// The default ttl.
        ttl: Duration,
        /// The longest ttl.
        max: Duration,
    },
    /// Others could read and change the traffic, and everyone who reaches the port could send requests.
    #[error(
        "without TLS, everyone who can reach {} can read all data and send any request; set up certificates (`leasehold certs` creates them), or permit plaintext on a fully trusted network",
        addresses.join(", ")
    )]
    Plaintext {
        /// The addresses in the settings that are not on this machine.
        addresses: Vec<String>,
    },
    /// Names are restricted, but without TLS an agent can claim any name.
    #[error(
        "a list of allowed names needs TLS, because without it an agent can claim any name; set up certificates, or remove the names"
    )]
    AllowWithoutTls,
    /// An environment variable has a wrong value, or contradicts another one.
    #[error("{name} can't be used: {detail}")]
    Variable {
        /// The name of the variable.
        name: String,
        /// The reason, and the remedy.
        detail: String,
    },
    /// A certificate has a fault.
    #[error(transparent)]
    Tls(#[from] TlsFault),
    /// There is a list of [`Peers`](crate::peers::Peers), and no cluster name.
    #[error(
        "a list of peers needs a cluster name, because nothing else tells this fleet from another one; give all agents and clients the same (cluster_name)"
    )]
    PeersWithoutClusterName,
    /// A number of agents is expected, and there are only [hints](crate::peers::Peers::hints).
    #[error(
        "a number of agents is expected, and there are only hints, as from gossip or mDNS; in a partition each side lists only itself, and would form a cluster of its own; remove `expect`, and create the cluster once with `init`"
    )]
    ExpectWithHints,
    /// An address on a [`StreamNetwork`](crate::peers::StreamNetwork) is malformed.
    #[error(
        "{what} {address:?} is not an address; give 1 to {ADDRESS_BYTES_MAX} bytes of text without control characters"
    )]
    StreamAddress {
        /// The purpose of the address.
        what: &'static str,
        /// The malformed address.
        address: String,
    },
    /// An agent on a [`StreamNetwork`](crate::peers::StreamNetwork) has no address, or has two.
    #[error(
        "an agent on a stream network opens no port, and needs the one address at which the others dial it; give `advertise`, and no other `listen`"
    )]
    StreamNetworkAddress,
    /// A [`StreamNetwork`](crate::peers::StreamNetwork) has no TLS.
    #[error(
        "without TLS, every peer on the stream network can send any request, also if that network encrypts; give a secret or certificates, or permit plaintext (danger_plaintext) if it admits only trusted peers"
    )]
    StreamNetworkWithoutTls,
    /// mDNS is on, and TLS is missing or optional.
    #[error(
        "finding agents on the LAN needs TLS, because anybody there can announce an agent; give the secret (`leasehold secret` makes one), a ticket or certificates, and don't permit plaintext"
    )]
    LanWithoutTls,
    /// mDNS is on, and the network is not TCP.
    #[error(
        "mDNS finds addresses of TCP, and the settings have another network; remove `lan`, and give a list of peers"
    )]
    LanWithoutTcp,
    /// mDNS can't run in this process.
    #[error(
        "can't use mDNS, which needs multicast on UDP port 5353: {detail}; without multicast, replace --lan by addresses or a DNS name: --discover for an agent (AgentBuilder::discover), or --connect for a client (ClientBuilder::agents)"
    )]
    LanUnavailable {
        /// The reason.
        detail: String,
    },
    /// The smallest number of voters is out of range.
    #[error(
        "the smallest number of voters is {voters_min}; it must be from 1 to the largest number, which is {voters_max}"
    )]
    #[non_exhaustive]
    VotersMin {
        /// The requested number.
        voters_min: usize,
        /// The largest number of voters.
        voters_max: usize,
    },
}

/// One fault in the certificates.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TlsFault {
    /// A file can't be read.
    #[error("can't read the {what} {file}: {detail}; check the path and the permissions")]
    Unreadable {
        /// The expected content of the file.
        what: &'static str,
        /// The path of the file.
        file: String,
        /// The error of the operating system.
        detail: String,
    },
    /// A file has the wrong content.
    #[error("{file} contains no {what} in PEM format ({detail}); use the file that `leasehold certs` wrote")]
    Malformed {
        /// The expected content of the file.
        what: &'static str,
        /// The path of the file.
        file: String,
        /// The error in the content.
        detail: String,
    },
    /// Certificate and key don't belong together.
    #[error(
        "the key {key} doesn't belong to the certificate {cert}; use the two files that were issued together"
    )]
    WrongKey {
        /// The path of the key.
        key: String,
        /// The path of the certificate.
        cert: String,
    },
    /// The certificate belongs to another cluster, or the file of authorities is incomplete.
    #[error(
        "the certificate {cert} is not signed by an authority in {ca}; issue it with that authority, or add the certificate of its authority to {ca}"
    )]
    UnknownAuthority {
        /// The path of the certificate.
        cert: String,
        /// The path of the authorities.
        ca: String,
    },
    /// The certificate has expired.
    #[error("the certificate {cert} has expired ({detail}); issue a new one with `leasehold certs issue`")]
    Expired {
        /// The path of the certificate.
        cert: String,
        /// When it expired.
        detail: String,
    },
    /// The certificate is invalid for another reason.
    #[error("the certificate {cert} can't be used: {detail}; issue a new one with `leasehold certs issue`")]
    Unusable {
        /// The path of the certificate.
        cert: String,
        /// The reason.
        detail: String,
    },
    /// The certificate contains no role and name.
    #[error(
        "the certificate {cert} names no agent: it needs one URI leasehold://ROLE/NAME as alternative name; issue one with `leasehold certs issue NAME --dir FOLDER`"
    )]
    NoIdentity {
        /// The path of the certificate.
        cert: String,
    },
    /// The certificate belongs to another process.
    #[error(
        "the certificate {cert} belongs to the {found_role} {found_name}, but this is the {role} {name}; issue one with `leasehold certs issue {name} --role {role} --dir FOLDER`, or use the name in the certificate"
    )]
    WrongIdentity {
        /// The path of the certificate.
        cert: String,
        /// The role in the certificate.
        found_role: Role,
        /// The name in the certificate.
        found_name: AgentName,
        /// The role of this process.
        role: Role,
        /// The name of this process.
        name: AgentName,
    },
    /// The key is encrypted, or of an unsupported kind.
    #[error("the key {key} can't be used: {detail}")]
    UnusableKey {
        /// The path of the key.
        key: String,
        /// The reason, and the remedy.
        detail: String,
    },
    /// The secret is weak or damaged.
    #[error("the secret can't be used: {detail}")]
    Secret {
        /// The reason, and the remedy. It never quotes the secret.
        detail: String,
    },
    /// The ticket is damaged or has expired, or it can't be made with these arguments.
    #[error("the ticket is invalid: {detail}")]
    Ticket {
        /// The reason, and the remedy. It never quotes the ticket.
        detail: String,
    },
}

/// All faults in the certificates.
#[derive(Clone, PartialEq, Eq)]
pub struct TlsError {
    /// The faults; at least one.
    pub faults: Vec<TlsFault>,
}

impl fmt::Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        list_faults(f, "certificates are wrong", &self.faults)
    }
}

impl std::error::Error for TlsError {}

/// All faults in the settings of an agent or client.
#[derive(Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// The faults; at least one.
    pub faults: Vec<ConfigFault>,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        list_faults(f, "settings are wrong", &self.faults)
    }
}

impl std::error::Error for ConfigError {}

fn list_faults(f: &mut fmt::Formatter<'_>, what: &str, faults: &[impl fmt::Display]) -> fmt::Result {
    match faults {
        [fault] => write!(f, "{fault}"),
        faults => {
            write!(f, "{} {what}:", faults.len())?;
            faults.iter().try_for_each(|fault| write!(f, "\n  - {fault}"))
        }
    }
}
