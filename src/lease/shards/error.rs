//! [`ShardError`].

use std::time::Duration;

use crate::{
    config::TtlError,
    types::{
        AgentName, Diagnose, Diagnostic, Name, NameError,
        limits::{ADDRESS_BYTES_MAX, SHARDS_MAX, TTL_MAX},
        text, user,
    },
};

/// Why a worker did not join its group, or has left it. A worker retries everything that may pass by itself, such as a lost
/// connection, so that is no error.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum ShardError {
    /// *No effect*: the name of the group is invalid, or leaves no room for the names of its leases.
    #[error(transparent)]
    Name(#[from] NameError),
    /// *No effect*: the ttl is too short or too long.
    #[error(transparent)]
    Ttl(#[from] TtlError),
    /// *No effect*: the number of shards is out of range.
    InvalidCount {
        /// The requested number.
        count: u32,
    },
    /// *No effect*: the grace period is too long.
    InvalidGracePeriod {
        /// The requested period.
        span: Duration,
    },
    /// *No effect*: the address is too long, or has control characters.
    InvalidAddress {
        /// The length in bytes.
        bytes: usize,
    },
    /// The group has another number of shards than this worker.
    CountMismatch {
        /// The group.
        group: Name,
        /// The number of this worker.
        count: u32,
        /// The number of the group.
        group_count: u32,
        /// The agent or client of a worker with that number.
        agent: AgentName,
    },
    /// The cluster refused a request of the worker: because of a permission, a quota, the memory budget or the ttl.
    Refused {
        /// The group.
        group: Name,
        /// The reason, and what to do.
        detail: String,
    },
    /// The agent or client has stopped, and the shards are lost.
    Stopped {
        /// Why it stopped.
        detail: String,
    },
}

impl Diagnose for ShardError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Name(error) => error.diagnostic(),
            Self::Ttl(error) => error.diagnostic(),
            Self::InvalidCount { count } => text!["a group can't have {count} shards"]
                .help(text!["choose a number from 1 to {SHARDS_MAX}"]),
            Self::InvalidGracePeriod { span } => {
                text!["the grace period of {span:?} is too long"].help(text!["choose at most {TTL_MAX:?}"])
            }
            Self::InvalidAddress { bytes } => text!["the worker's address of {bytes} bytes is invalid"]
                .help(text!["use at most {ADDRESS_BYTES_MAX} bytes, without control characters"]),
            Self::CountMismatch { group, count, group_count, agent } => text![
                "can't join {group:?} with {count} shards, because ",
                user(agent),
                " works there with {group_count}"
            ]
            .help(
                "give all workers the same number, and to change it, stop all of them and wait until their \
                 leases have ended",
            ),
            Self::Refused { group, detail } => {
                text!["can't work in {group:?}, because a request was refused"].because(detail)
            }
            Self::Stopped { detail } => text!["the agent or client of this worker has stopped ({detail})"]
                .help("start it again, then join again"),
        }
    }
}

crate::error::readable_debug!(ShardError);

impl ShardError {
    /// Whether trying again can help. Always false: a worker itself retries what may pass.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        false
    }
}
