//! The response to the proposer of a command.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Acquire, HolderInfo, LockDelayInfo, MissReason, RunInfo, SETS_VERSION};
use crate::{
    codec::Since,
    types::{
        AgentName, Mode, Name, Token,
        limits::{EXPIRE_MAX, METADATA_BYTES_MAX, PERMITS_MAX, TTL_MAX},
        mistakes,
    },
};

/// The format version from which a grant says whether this very command has made it.
pub(super) const FIRST_GRANT_VERSION: u8 = 8;

/// The result of a command.
///
/// Encoded by position: append variants, never move or remove one. What is sent contains no lease id, because a lease
/// id is a secret: everyone who knows it can release the lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// `Bootstrap`: the cluster can grant leases now.
    Bootstrapped,
    /// `Bootstrap`: it was done before. Nothing changed.
    AlreadyBootstrapped,
    /// `Acquire`: the lease id holds the name, by this command or by an earlier copy of it.
    Granted {
        token: Token,
        /// See [`Outcome::of_first_copy`].
        #[serde(with = "Since::<FIRST_GRANT_VERSION>")]
        is_first: bool,
    },
    /// `Acquire`: the lease id is in the queue, by this command or by an earlier copy of it.
    Queued {
        /// The position in the queue; 1 is next.
        position: u64,
    },
    /// `Acquire` without waiting: another agent holds the name, or waits for it. The lease id can't be used
    /// again.
    Held(Box<HolderInfo>),
    /// `Acquire` without waiting: the name is in a lock delay. The lease id can't be used again.
    InLockDelay(LockDelayInfo),
    /// The lease id has ended before. Nothing changed, and this lease id will never be granted.
    AlreadyEnded { state: FinalState },
    /// `Acquire`: the request is older than the table's memory of ended lease ids. Nothing changed; a new
    /// lease id may succeed.
    TooOld {
        /// The smallest `seen` index that is accepted.
        horizon: u64,
    },
    /// `Release` or `Cancel`: the lease has ended.
    Released,
    /// `Release` or `Cancel`: the waiter has left the queue.
    LeftQueue,
    /// `Release` or `Cancel`: the lease id was unknown. An acquire with it will be refused.
    CancelledInAdvance,
    /// `Expire`: the number of targets that still matched and have ended.
    Expired { count: u64 },
    /// `Expire`: it was proposed in another term than the entry's. Nothing changed.
    WrongTerm { entry_term: u64 },
    /// `Transfer`: another agent holds the name now.
    Transferred { to: NewHolder },
    /// `Transfer`: no such agent waits, or its lease would not be compatible with the other holders. The
    /// holder keeps its lease, and duplicates of this attempt have no effect.
    ///
    /// `Revoke`: the chosen successor doesn't wait. Nothing changed.
    NoSuchWaiter,
    /// `Transfer`: the lease id waits, or is unknown. Nothing changed.
    NotHolder,
    /// `Revoke`: the lease can't be renewed any more. It ends when its holder releases it, or when it
    /// expires.
    Revoked,
    /// `Revoke`: the lease was revoked before. Nothing changed.
    AlreadyRevoked,
    /// `Revoke`: no lease on the name has this token. Nothing changed.
    NotHeld,
    /// The command is not possible.
    Refused(CommandError),
    /// `SetMemoryBudget`: the budget has this size, by this command or by an earlier copy of it.
    MemoryBudgetSet,
    /// `Acquire`: the job has run in this slot or period, or runs now. The lease id can't be used again.
    AlreadyRan(Box<RunInfo>),
    /// `Acquire` of any one of several names: the lease id holds this one.
    GrantedAny {
        name: Name,
        token: Token,
        /// See [`Outcome::of_first_copy`].
        #[serde(with = "Since::<FIRST_GRANT_VERSION>")]
        is_first: bool,
    },
    /// The same as `Held` for an acquire with a set, of which this name is not free.
    SetHeld { name: Name, holder: Box<HolderInfo> },
    /// The same as `InLockDelay` for an acquire with a set.
    SetInLockDelay { name: Name, lock_delay: LockDelayInfo },
    /// `Acquire`: its slot has not begun by the leader's clock. Nothing changed, and a later copy may be granted.
    SlotNotBegun { leader_unix_ms: u64 },
    /// `Acquire`: its slot will never be granted. The lease id can't be used again.
    SlotMissed(MissReason),
    /// `RetireJob`: the run with this token is hidden, or is not the job's last one any more.
    JobRetired,
    /// This `Acquire` doesn't wait, and only waiters are in its way. Without a verdict, nothing changed. The leader finds the answer
    /// for the caller (`sets/obstacles.rs`), so this is never sent.
    #[serde(skip)]
    BehindWaiters(Box<Acquire>),
    /// `Grant`: whether none of its lease ids waits any more. It is never sent either.
    #[serde(skip)]
    Swept { is_complete: bool },
}

impl Outcome {
    /// Marks a grant to the command that has brought its lease id into the table. Every leader counts the ttl from after that
    /// command was proposed, and not from an earlier copy. So its sender needs no renewal to know a deadline (rule L1).
    pub(super) fn of_first_copy(mut self) -> Self {
        if let Self::Granted { is_first, .. } | Self::GrantedAny { is_first, .. } = &mut self {
            *is_first = true;
        }
        self
    }
}

/// How a lease id ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FinalState {
    /// The holder released the lease.
    Released,
    /// The acquisition was cancelled, as a holder or as a waiter.
    Cancelled,
    /// It was not renewed in time, as a holder or as a waiter.
    Expired,
    /// The holder transferred the lease to a waiter.
    Transferred,
    /// The lease was revoked, and then released or expired.
    Revoked,
    /// It was released or cancelled before its acquire arrived.
    CancelledInAdvance,
    /// Its acquire was refused, because the name was not free or a limit was reached.
    Refused,
    /// It waited when the cluster ran out of tokens.
    OutOfTokens,
}

/// The agent that holds a name after a transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NewHolder {
    /// The agent.
    pub agent: AgentName,
    /// The fencing token of its lease. It is larger than the token of the transferred lease.
    pub token: Token,
}

/// Why a command is not possible. A refused command grants and queues nothing.
///
/// Some reasons for refusing an acquire are temporary: a full table, no memory, a missing bootstrap, a wrong `seen`.
/// After such a refusal, the lease id can't be used again. Otherwise a late duplicate could be granted
/// although the first copy was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("the cluster is not bootstrapped yet; try again later")]
    NotBootstrapped,
    #[error("the ttl is {ttl_ms} ms; it must be from 1 ms to {} ms", TTL_MAX.as_millis())]
    Ttl { ttl_ms: u64 },
    #[error(
        "the metadata has {bytes} bytes, the limit is {METADATA_BYTES_MAX}; store it elsewhere and keep a reference"
    )]
    Metadata { bytes: u64 },
    #[error("{}", mistakes::reason(*bytes))]
    Reason { bytes: u64 },
    #[error("the lease id is in use for another name or by another agent; use a new random one")]
    LeaseIdTaken,
    /// The acquire claims that it has seen an index that was not applied before it.
    #[error(
        "the request claims to have seen log index {seen}, but its own index is {index}; read the applied index from a member of this cluster"
    )]
    SeenAhead { seen: u64, index: u64 },
    #[error("the cluster has {max} leases and waiters, which is the limit; release some")]
    TableFull { max: u64 },
    #[error("{max} agents wait for this name, which is the limit; try again later")]
    QueueFull { max: u64 },
    #[error("the cluster has used up all fencing tokens; bootstrap a new cluster")]
    OutOfTokens,
    #[error("the command expires {count} leases; the limit is {EXPIRE_MAX}")]
    ExpireTooLong { count: u64 },
    #[error("log index {index} came after {applied}; each entry is applied once, in order")]
    IndexNotAfter { index: u64, applied: u64 },
    #[error("the number of permits is {of}; it must be from 1 to {PERMITS_MAX}")]
    Permits { of: u32 },
    #[error("{}", mistakes::lock_delay(Duration::from_millis(*lock_delay_ms), *mode))]
    LockDelay { lock_delay_ms: u64, mode: Mode },
    #[error(
        "the cluster's leases, waiters and remembered runs of jobs take {} MiB of memory, and its memory budget is {} MiB; raise it with `leasehold memory-budget`, or use fewer names: the last run of each job stays after its release",
        .used.div_ceil(1 << 20),
        .budget >> 20
    )]
    MemoryUsedUp { used: u64, budget: u64 },
    #[error("the memory budget was changed by another request at the same time; look at it, and try again")]
    MemoryBudgetChanged,
    #[error("{}", mistakes::period(Duration::from_millis(*period_ms), *mode))]
    Period { period_ms: u64, mode: Mode },
    #[error(
        "the cluster remembers the last runs of {max} scheduled jobs, which is the limit; it forgets a run only when its slot is over, so give jobs fewer names"
    )]
    RunsFull { max: u64 },
    #[error(
        "several names and subtrees need format version {SETS_VERSION}, which the cluster uses only when all of its members know it; upgrade every agent, and check with `leasehold status`"
    )]
    NoSetsYet,
    #[error("{0}")]
    InvalidSet(String),
}
