//! Errors in settings. An error lists all faults, not just the first one.

use std::time::Duration;

use super::{TlsFault, address::address_mistake};
use crate::types::{
    Diagnose, Diagnostic, NameError, Role,
    limits::{ADDRESS_BYTES_MAX, FOUNDERS_MAX, MEMBERS_MAX, VOTERS_MAX, ZONE_BYTES_MAX},
    text, user,
};

/// The remedy for an environment that names no cluster, or two.
pub(crate) const THREE_CHOICES: &str = "choose one: LEASEHOLD_LOCAL=true alone for this machine, LEASEHOLD_DISCOVER for a \
                                        replica of a fleet, or LEASEHOLD_CONNECT for a client of agents that run elsewhere";

/// A ttl that is too short or too long.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum TtlError {
    /// The lease could expire during an election.
    TooShort {
        /// The requested ttl.
        ttl: Duration,
        /// The shortest ttl.
        min: Duration,
    },
    /// If the holder died, the name would be blocked for too long.
    TooLong {
        /// The requested ttl.
        ttl: Duration,
        /// The longest ttl.
        max: Duration,
    },
}

impl Diagnose for TtlError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::TooShort { ttl, min } => text!["a ttl of {ttl:?} is too short"]
                .because(text!["the shortest is {min:?}"])
                .detail("a lease must survive the loss of the leader, which takes two election timeouts")
                .help("use a longer ttl"),
            Self::TooLong { ttl, max } => text!["a ttl of {ttl:?} is too long"]
                .because(text!["the longest is {max:?}"])
                .help("use a shorter ttl, which is enough because leases are renewed in the background"),
        }
    }
}

/// One fault in the settings of an agent or client.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum ConfigFault {
    /// The name of the agent is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The address to listen on is missing.
    NoListenAddress,
    /// A client has no agent to connect to.
    NoAgents,
    /// An address is malformed.
    Address {
        /// The purpose of the address.
        what: &'static str,
        /// The malformed address.
        address: String,
    },
    /// There are neither founders nor members to join.
    NoFounders,
    /// There are both founders and members to join.
    FoundersAndJoin,
    /// There are addresses to discover, and also founders or members to join.
    DiscoverAndList,
    /// A number of agents is expected, and nothing says where they are.
    ExpectWithoutDiscover,
    /// The expected number of agents is out of range.
    Expect {
        /// The expected number.
        expect: usize,
    },
    /// The default ttl is longer than the longest.
    TtlMax {
        /// The default ttl.
        ttl: Duration,
        /// The longest ttl.
        max: Duration,
    },
    /// An agent in memory would skip the bootstrap wait after each restart.
    HoldersGoneInMemory,
    /// The number of voters is out of range.
    VotersMax {
        /// The requested number.
        voters_max: usize,
    },
    /// A member would be replaced although it may be healthy, or would be removed before it is replaced.
    DeadAfter {
        /// The requested time.
        dead_after: Duration,
        /// The shortest time.
        min: Duration,
        /// The time after which a silent learner is removed.
        forget_after: Duration,
    },
    /// There are too many founders.
    TooManyFounders {
        /// The number of founders.
        count: usize,
    },
    /// Two founders have the same address.
    DuplicateFounder {
        /// The address.
        address: String,
    },
    /// The agent may vote, and its list of addresses lacks it.
    #[non_exhaustive]
    NotInList {
        /// The address of this agent.
        address: String,
        /// The listed addresses.
        list: Vec<String>,
        /// Whether its data directory has a vote.
        has_vote: bool,
    },
    /// A time is not in whole milliseconds, or is too long.
    Duration {
        /// The name of the setting.
        setting: &'static str,
        /// Its value.
        value: Duration,
    },
    /// The heartbeat is too short.
    Heartbeat {
        /// The requested heartbeat.
        heartbeat: Duration,
    },
    /// A single lost heartbeat would cause an election.
    ElectionTimeoutTooShort {
        /// The shortest timeout.
        min: Duration,
        /// The requested timeout.
        election_timeout_min: Duration,
    },
    /// All agents would start elections at the same time.
    ElectionTimeoutRange {
        /// The requested minimum.
        min: Duration,
        /// The requested maximum.
        max: Duration,
    },
    /// A quota is out of range.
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
    Ttl(TtlError),
    /// There are no credentials, and other machines don't have the default secret.
    Plaintext {
        /// The addresses in the settings that are not on this machine.
        addresses: Vec<String>,
    },
    /// There are no credentials, and the user's default secret can't be had.
    #[non_exhaustive]
    NoDefaultSecret {
        /// The reason.
        detail: String,
    },
    /// Names are restricted, but without TLS an agent can claim any name.
    AllowWithoutTls,
    /// A list of allowed names is empty.
    EmptyAllowList {
        /// The role that the list is for.
        role: Role,
    },
    /// An environment variable has a wrong value, or contradicts another one.
    Variable {
        /// The name of the variable.
        name: String,
        /// The reason, and the remedy.
        detail: String,
    },
    /// No variable says which cluster to use.
    NoClusterInEnvironment,
    /// A certificate has a fault.
    #[error(transparent)]
    Tls(#[from] TlsFault),
    /// There is a list of [`Peers`](crate::peers::Peers), and no cluster name.
    PeersWithoutClusterName,
    /// A number of agents is expected, and there are only [hints](crate::peers::Peers::hints).
    ExpectWithHints,
    /// An address on a [`StreamNetwork`](crate::peers::StreamNetwork) is malformed.
    StreamAddress {
        /// The purpose of the address.
        what: &'static str,
        /// The malformed address.
        address: String,
    },
    /// An agent on a [`StreamNetwork`](crate::peers::StreamNetwork) has no address, or has two.
    StreamNetworkAddress,
    /// A [`StreamNetwork`](crate::peers::StreamNetwork) has no TLS.
    StreamNetworkWithoutTls,
    /// mDNS is on, and TLS is missing or optional.
    LanWithoutTls,
    /// mDNS is on, and the network is not TCP.
    LanWithoutTcp,
    /// mDNS can't run in this process.
    LanUnavailable {
        /// The reason.
        detail: String,
    },
    /// The smallest number of voters is out of range.
    #[non_exhaustive]
    VotersMin {
        /// The requested number.
        voters_min: usize,
        /// The largest number of voters.
        voters_max: usize,
    },
    /// The label of the zone is too long, or has a control character.
    #[non_exhaustive]
    Zone,
}

impl Diagnose for ConfigFault {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Name(error) => error.diagnostic(),
            Self::NoListenAddress => text!["no address to listen on"]
                .help("give one as host:port (`listen`, --listen)"),
            Self::NoAgents => text!["no agent to connect to"].help(
                "give the address of at least one agent (`agents`, --connect or LEASEHOLD_CONNECT), such as \
                 127.0.0.1:7101",
            ),
            Self::Address { what, address } => {
                text!["{what} {address:?} is not an address"].because(address_mistake(address)).help(text![
                    "write host:port",
                    address_setting(what),
                    ", such as 127.0.0.1:7101 or [::1]:7101"
                ])
            }
            Self::NoFounders => text!["the agent has no way to find its cluster"]
                .detail("it has nothing to discover, and neither founders nor members to join")
                .help(
                    "give all agents a DNS name or addresses that list them (`discover`, --discover or \
                     LEASEHOLD_DISCOVER) and the number to wait for (`expect`, --expect), or the same founders \
                     (`founders`, --founder)",
                ),
            Self::FoundersAndJoin => text!["both founders and members to join"]
                .detail("each of them is the list of all agents")
                .help("give one of the two: `founders` (--founder) or `join` (--join)"),
            Self::DiscoverAndList => text!["both addresses to discover, and founders or members to join"]
                .detail("discovery finds the others by itself")
                .help(
                    "give only one of the three: `discover` (--discover), `founders` (--founder) or `join` (--join)",
                ),
            Self::ExpectWithoutDiscover => {
                text!["a number of agents is expected, and there is nothing to discover them with"]
                    .help("add a name or addresses (`discover`, --discover)")
            }
            Self::Expect { expect } => text!["{expect} agents are expected"].help(text![
                "`expect` (--expect) must be from 1 to {MEMBERS_MAX}, and should be 3 or 5"
            ]),
            Self::TtlMax { ttl, max } => text!["the default ttl is {ttl:?}, and the longest is {max:?}"]
                .help("set a shorter ttl (`ttl`, --ttl), or allow a longer one (`ttl_max`, --ttl-max)"),
            Self::HoldersGoneInMemory => text!["an agent in memory can't skip the bootstrap wait"]
                .because("each restart may form a new cluster while leases of the last one are held")
                .help(
                    "remove `danger_holders_gone` (--danger-holders-gone); for a shorter wait, lower \
                     `ttl_max` (--ttl-max)",
                ),
            Self::VotersMax { voters_max } => {
                text!["the largest number of voters is {voters_max}"].help(text![
                    "`voters_max` (--voters-max) must be from 1 to {VOTERS_MAX}, and should be 3 or 5"
                ])
            }
            Self::DeadAfter { dead_after, min, forget_after } => {
                text!["an unreachable voter is replaced after {dead_after:?}"].help(text![
                    "`dead_after` (--dead-after) must be at least {min:?} (ten of the longest election timeouts), \
                     and at most {forget_after:?}, after which an unreachable learner is removed \
                     (`forget_after`, --forget-after)"
                ])
            }
            Self::TooManyFounders { count } => {
                text!["there are {count} founders, and the limit is {FOUNDERS_MAX}"].help(
                    "list 3 or 5 (`founders`, --founder), or any number in `discover` (--discover)",
                )
            }
            Self::DuplicateFounder { address } => text!["the founder ", user(address), " is listed twice"]
                .help("list each agent once (`founders`, --founder)"),
            Self::NotInList { address, list, has_vote } => describe_unlisted(address, list, *has_vote),
            Self::Duration { setting: name, value } => text!["{name} is {value:?}"]
                .help(text![duration_setting(name), " must be in whole milliseconds, and at most 24 h"]),
            Self::Heartbeat { heartbeat } => {
                text!["a heartbeat of {heartbeat:?} is too short"].help("the shortest is 1ms")
            }
            Self::ElectionTimeoutTooShort { min, election_timeout_min } => {
                text!["election_timeout_min is {election_timeout_min:?}"]
                    .help(text!["it must be at least {min:?}, two heartbeats"])
            }
            Self::ElectionTimeoutRange { min, max } => text!["election_timeout_max is {max:?}"]
                .help(text!["it must be longer than election_timeout_min, {min:?}"]),
            Self::Quota { quota, value, min, max } => text!["the quota {quota} is {value}"]
                .help(text!["it must be from {min} to {max} (`quotas`, --quota)"]),
            Self::Ttl(error) => describe_default_ttl(error),
            Self::Plaintext { addresses } => text![
                "without TLS, everyone who can reach these addresses can read all data and send any request"
            ]
            .detail(user(addresses.join(", ")))
            .help(
                "give all processes the secret that `leasehold secret` makes (`secret`, --secret-file or \
                 LEASEHOLD_SECRET), or certificates (`tls`, --tls-ca, --tls-cert and --tls-key); only on a fully \
                 trusted network, permit plaintext (`danger_plaintext`, --danger-plaintext)",
            ),
            Self::NoDefaultSecret { detail } => {
                text!["there are no credentials, and no default secret"].because(detail).help(
                    "give all processes the secret that `leasehold secret` makes (`secret`, --secret-file or \
                     LEASEHOLD_SECRET); only if you trust every user of this machine, permit plaintext \
                     (`danger_plaintext`, --danger-plaintext)",
                )
            }
            Self::EmptyAllowList { role } => {
                text!["the list of allowed {role}s (`allow_{role}s`, --allow-{role}) is empty"]
                    .help(text!["give a name, or leave the list out to accept every {role}"])
            }
            Self::AllowWithoutTls => {
                text!["a list of allowed names needs TLS, because without it an agent can claim any name"]
                    .help(
                        "give the secret (`secret`, --secret-file or LEASEHOLD_SECRET) or certificates \
                         (`tls`, --tls-ca, --tls-cert and --tls-key), or remove the names",
                    )
            }
            Self::Variable { name, detail } => {
                text![user(name), " can't be used"].because(detail)
            }
            Self::NoClusterInEnvironment => text!["the environment names no cluster"].help(THREE_CHOICES),
            Self::Tls(error) => error.diagnostic(),
            Self::PeersWithoutClusterName => text![
                "a list of peers needs a cluster name, because nothing else tells this fleet from another \
                 one"
            ]
            .help("give all agents and clients the same (`cluster_name`, --cluster-name)"),
            Self::ExpectWithHints => {
                text!["a number of agents is expected, and there are only hints, as from gossip or mDNS"]
                    .detail("in a partition each side lists only itself, and would form a cluster of its own")
                    .help(
                        "remove `expect` (--expect), and create the cluster once with `init`, as in `leasehold \
                         init --lan`",
                    )
            }
            Self::StreamAddress { what, address } => text!["{what} {address:?} is not an address"]
                .help(text!["give 1 to {ADDRESS_BYTES_MAX} bytes of text without control characters"]),
            Self::StreamNetworkAddress => text![
                "an agent on a stream network opens no port, and needs the one address at which the others \
                 dial it"
            ]
            .help("give `advertise`, and no other `listen`"),
            Self::StreamNetworkWithoutTls => text![
                "without TLS, every peer on the stream network can send any request, also if that network \
                 encrypts"
            ]
            .help(
                "give a secret or certificates, or permit plaintext (`danger_plaintext`, --danger-plaintext) if \
                 it admits only trusted peers",
            ),
            Self::LanWithoutTls => {
                text!["finding agents on the LAN needs TLS, because anybody there can announce an agent"]
                    .help(
                        "give the secret that `leasehold secret` makes (`secret`, --secret-file or \
                         LEASEHOLD_SECRET), a ticket or certificates, without \
                         `danger_plaintext` (--danger-plaintext)",
                    )
            }
            Self::LanWithoutTcp => {
                text!["mDNS finds addresses of TCP, and the settings have another network"]
                    .help("remove `lan`, and give a list of peers")
            }
            Self::LanUnavailable { detail } => {
                text!["can't use mDNS, which needs multicast on UDP port 5353"].because(detail).help(
                    "without multicast, replace `lan` (--lan) by addresses or a DNS name: `discover` (--discover) \
                     for an agent, or `agents` (--connect) for a client",
                )
            }
            Self::Zone => text!["the zone has more than {ZONE_BYTES_MAX} bytes, or a control character"]
                .help("give a short label (`zone`, --zone), such as rack-1"),
            Self::VotersMin { voters_min, voters_max } => {
                text!["the smallest number of voters is {voters_min}"].help(text![
                    "`voters_min` (--voters-min) must be from 1 to the largest number, which is {voters_max} \
                     (`voters_max`, --voters-max)"
                ])
            }
        }
    }
}

impl From<TtlError> for ConfigFault {
    fn from(error: TtlError) -> Self {
        Self::Ttl(error)
    }
}

fn describe_unlisted(address: &str, list: &[String], has_vote: bool) -> Diagnostic {
    let mut remedy = text![
        "list all agents that may vote on every agent (`discover`, --discover), or advertise the address that the \
         list has for this one (`advertise`, --advertise)"
    ];
    // A voter would keep its vote.
    if !has_vote {
        remedy = text![remedy, "; an agent that is never listed needs `learner_only` (--learner-only)"];
    }

    let role = if has_vote { "has a vote" } else { "may vote" };
    text!["this agent {role}, and its list lacks its address ", user(address)]
        .because("the listed agents could form a second cluster without asking it")
        .detail(text!["the list has ", user(list.join(", "))])
        .help(remedy)
}

/// Without a setting of its own, the default ttl is at most the longest one.
fn describe_default_ttl(error: &TtlError) -> Diagnostic {
    error.diagnostic().help(match error {
        TtlError::TooShort { min, .. } => {
            text!["set the ttl (`ttl`, --ttl) and its limit (`ttl_max`, --ttl-max) to at least {min:?}"]
        }
        TtlError::TooLong { .. } => {
            text!["set a shorter ttl (`ttl`, --ttl), which is enough because leases are renewed"]
        }
    })
}

/// The setting that has an address with this purpose.
fn address_setting(what: &str) -> &'static str {
    match what {
        "the listening address" => " (`listen`, --listen)",
        "the advertised address" => " (`advertise`, --advertise)",
        "the founder" => " (`founders`, --founder)",
        "the member to join" => " (`join`, --join)",
        "the name to discover" => " (`discover`, --discover)",
        "the agent's address" => " (`agents`, --connect)",
        _ => "",
    }
}

/// The setting that has a time with this name.
fn duration_setting(name: &str) -> &'static str {
    match name {
        "ttl" => "`ttl` (--ttl)",
        "ttl_max" => "`ttl_max` (--ttl-max)",
        _ => "it",
    }
}

/// All faults in the settings of an agent or client.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub struct ConfigError {
    /// The faults; at least one.
    pub faults: Vec<ConfigFault>,
}

impl Diagnose for ConfigError {
    fn diagnostic(&self) -> Diagnostic {
        list_faults("settings are wrong", &self.faults)
    }
}

/// A detail for each fault, and the remedies of all.
pub(super) fn list_faults(what: &str, faults: &[impl Diagnose]) -> Diagnostic {
    if let [fault] = faults {
        return fault.diagnostic();
    }

    let count = faults.len();
    let mut all = faults.iter().fold(text!["{count} {what}"], Diagnostic::detail);

    // The first remedy has come with its fault.
    let mut remedies: Vec<_> = faults.iter().filter_map(|fault| fault.diagnostic().remedy).collect();
    remedies.dedup();
    for remedy in remedies.iter().skip(1) {
        all = all.ending_with(text!["; ", remedy]);
    }
    all
}
