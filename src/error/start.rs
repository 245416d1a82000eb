//! Errors of starting an agent, and of connecting a client.

use std::time::Duration;

use crate::{
    config::ConfigError,
    rpc::{Cause, Detail},
    storage::StorageError,
    transport::BindError,
    types::{ClusterId, Diagnose, Diagnostic, text, user},
};

/// Stands for the addresses of agents that mDNS hasn't found.
pub(crate) const THE_LAN: &str = "the LAN";

impl super::ReadError {
    /// What the agent waits for, if it has answered that it is still starting. Only for the `leasehold` program.
    #[doc(hidden)]
    #[must_use]
    pub fn waiting_for(&self) -> Option<&str> {
        match self {
            Self::Unavailable { detail } if detail.cause == Cause::Starting => Some(detail),
            _ => None,
        }
    }
}

/// Why an agent did not start. It leaves no task, no open port and no lock behind.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum StartError {
    /// The settings are wrong. The error lists all faults.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The agent can't listen on its address.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The agent can't use its data directory.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The agent can't read its log.
    UnreadableLog {
        /// The data directory, or "memory".
        dir: String,
        /// The error in the log.
        detail: String,
    },
    /// The data directory was copied or moved to another disk, and no majority of the cluster lives without this agent.
    CopiedDirectory {
        /// The data directory.
        dir: String,
    },
    /// The data directory is an old copy, and no majority of the cluster lives without this agent.
    OutdatedDirectory {
        /// The data directory.
        dir: String,
        /// The state that it has forgotten.
        detail: String,
    },
    /// The cluster has different timing settings.
    TimingDiffers {
        /// The address of the member.
        at: String,
        /// Both timings.
        detail: String,
    },
    /// The leader of the cluster refuses this agent as a member. Or the data directory is a disaster recovery that has never led,
    /// and the cluster from before the recovery still has a leader. Or the agent has a cluster from a trial, and meets a
    /// working one.
    MembershipRefused {
        /// The cluster.
        cluster: ClusterId,
        /// The leader's reason, and what to do.
        detail: String,
    },
    /// Other agents did not answer in time.
    NotReady {
        /// The time that was allowed.
        within: Duration,
        /// The missing condition.
        waiting_for: String,
    },
    /// The agent stopped itself, during the start or later, usually because its storage failed.
    StoppedItself {
        /// Why it stopped.
        reason: String,
    },
    /// The agent was shut down, during its start or later, or has left its cluster.
    Stopped,
}

impl Diagnose for StartError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Config(error) => error.diagnostic(),
            Self::Bind(error) => error.diagnostic(),
            Self::Storage(error) => error.diagnostic(),
            Self::UnreadableLog { dir, detail } => text!["can't read the log of ", user(dir)]
                .because(detail)
                .detail("a copy would not help: it has forgotten what the agent acknowledged later")
                .help(
                    "move the directory away and start the agent with an empty one, as a new member, while \
                     a majority of the voters runs",
                ),
            Self::CopiedDirectory { dir } => text![
                "the data directory ",
                user(dir),
                " was copied or moved since its agent last used it, or restored from a backup"
            ]
            .detail("an old copy can grant a lease twice")
            .detail("never use `accept-copy` on a backup: see `leasehold disaster-recovery recover --help`")
            .detail(
                "no majority of the other members answers: with one, this agent would come back as \
                         a new member",
            )
            .help(text![
                "start that majority first; or, if this is the newest state of the agent and no \
                         agent uses the original, confirm it with `leasehold disaster-recovery accept-copy \
                         --data-dir ",
                user(dir),
                "`"
            ]),
            Self::OutdatedDirectory { dir, detail } => {
                text!["the data directory ", user(dir), " is an old copy"]
                    .because(detail)
                    .detail(
                        "no majority of the other members answers: with one, this agent would come back as \
                         a new member",
                    )
                    .help(
                        "start that majority first; if its data is lost for good, see `leasehold \
                         disaster-recovery --help`",
                    )
            }
            Self::TimingDiffers { at, detail } => {
                text!["the member at ", user(at), " has different timing settings"]
                    .because(detail)
                    .help(text!["give all agents of a cluster the same timing (`profile`, --profile)"])
            }
            Self::MembershipRefused { cluster, detail } => {
                text!["cluster {cluster} refuses this agent"].because(detail)
            }
            Self::NotReady { within, waiting_for } => text!["not ready within {within:?}"]
                .because(waiting_for)
                .help("correct what it waits for, or allow more time"),
            Self::StoppedItself { reason } => text!["the agent has stopped"]
                .because(reason)
                .detail("no confirmed data is lost")
                .help("fix the cause and start it again"),
            Self::Stopped => text!["the agent was stopped"],
        }
    }
}

impl StartError {
    /// Whether trying again can help, because the cause may pass by itself: other agents are missing, or the last process
    /// of this agent has not ended yet.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotReady { .. } | Self::CopiedDirectory { .. } | Self::OutdatedDirectory { .. } => true,
            Self::Bind(error) => error.is_retryable(),
            Self::Storage(error) => error.is_retryable(),
            _ => false,
        }
    }
}

/// Why a client did not connect.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum ConnectError {
    /// The settings are wrong. The error lists all faults.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// No agent answered, or one refused because it is full and no other one admitted the client.
    Unreachable {
        /// The addresses that were tried.
        addresses: Vec<String>,
        /// The error at each of them, or the one that says most.
        detail: Detail,
    },
    /// An agent and this client don't accept each other's certificates, and no other agent answered.
    Refused {
        /// The address of the agent.
        address: String,
        /// The fault in the certificates, and the remedy.
        detail: String,
    },
}

impl Diagnose for ConnectError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Config(error) => error.diagnostic(),
            Self::Unreachable { addresses, detail } => describe_unreachable(addresses, detail),
            Self::Refused { address, detail } => text!["can't connect to ", user(address)].because(detail),
        }
    }
}

fn describe_unreachable(addresses: &[String], detail: &Detail) -> Diagnostic {
    const LISTED_MAX: usize = 3;
    if detail.cause == Cause::Starting {
        return text!["no agent is ready"].because(detail);
    }
    let place = match addresses {
        [lan] if lan == THE_LAN => format!("on {THE_LAN}"),
        _ if addresses.len() > LISTED_MAX => {
            format!("at {} or the {} other addresses", user(&addresses[0]), addresses.len() - 1)
        }
        _ => format!("at {}", user(addresses.join(", "))),
    };
    if matches!(detail.cause, Cause::Rejected | Cause::Overloaded | Cause::TooManyConnections) {
        return text!["no agent {place} admitted this client"].detail(detail);
    }
    let silence = text!["no agent answered {place}"].detail(detail);
    if addresses == [THE_LAN] {
        return silence;
    }
    silence.or_help("start an agent there, or check the addresses (`agents`, --connect)")
}

impl ConnectError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
    }
}
