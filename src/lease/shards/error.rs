//! [`ShardError`].

use std::time::Duration;

use crate::{
    config::TtlError,
    types::{
        AgentName, Name, NameError,
        limits::{ADDRESS_BYTES_MAX, SHARDS_MAX, TTL_MAX},
    },
};

/// Why a worker did not join its group, or has left it. A worker retries everything that may pass by itself, such as a lost
/// connection, so that is no error.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShardError {
    /// *No effect*: the name of the group is invalid, or leaves no room for the names of its leases.
    #[error(transparent)]
    Name(#[from] NameError),
    /// *No effect*: the ttl is too short or too long.
    #[error(transparent)]
    Ttl(#[from] TtlError),
    /// *No effect*: the number of shards is out of range.
    #[error("a group can't have {count} shards; choose a number from 1 to {SHARDS_MAX}")]
    InvalidCount {
        /// The requested number.
        count: u32,
    },
    /// *No effect*: the grace period is too long.
    #[error("the grace period of {span:?} is too long; choose at most {TTL_MAX:?}")]
    InvalidGracePeriod {
        /// The requested period.
        span: Duration,
    },
    /// *No effect*: the address is too long, or has control characters.
    #[error(
        "the worker's address of {bytes} bytes is invalid; use at most {ADDRESS_BYTES_MAX} bytes, without control characters"
    )]
    InvalidAddress {
        /// The length in bytes.
        bytes: usize,
    },
    /// The group has another number of shards than this worker.
    #[error(
        "can't join {group:?} with {count} shards, because {agent} works there with {group_count}; give all workers the same number, and to change it, stop all of them and wait until their leases have ended"
    )]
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
    #[error("can't work in {group:?}, because a request was refused: {detail}")]
    Refused {
        /// The group.
        group: Name,
        /// The reason, and what to do.
        detail: String,
    },
    /// The agent or client has stopped, and the shards are lost.
    #[error("the agent or client of this worker has stopped ({detail}); start it again, then join again")]
    Stopped {
        /// Why it stopped.
        detail: String,
    },
}

crate::error::readable_debug!(ShardError);

impl ShardError {
    /// Whether trying again can help. Always false: a worker itself retries what may pass.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        false
    }
}
