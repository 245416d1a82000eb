//! The changes that an applied entry caused, in order. Watchers, holders and the leader's deadlines follow
//! these events.
//!
//! Events carry lease ids. A lease id is a secret, so events never leave the process: watchers get a
//! [`Change`](crate::events::Change) instead.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{command::Owner, outcome::FinalState};
use crate::types::{AgentName, LeaseId, Name, NameSet, SetInfo, Token};

/// One change. The caller of `apply` knows its log index.
///
/// A lease id with a `set` has one event for all of its names, and `name` is the first of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    /// The cluster was bootstrapped.
    Bootstrapped {
        /// All tokens are larger than this one.
        tokens_above: Token,
    },
    /// An agent joined a queue. The leader starts its deadline.
    Queued { name: Name, lease_id: LeaseId, owner: Owner, ttl_ms: u64, set: Option<NameSet> },
    /// A lease was granted. The leader starts its deadline.
    Granted {
        name: Name,
        lease_id: LeaseId,
        token: Token,
        owner: Owner,
        ttl_ms: u64,
        /// Whether it waited before.
        from_queue: bool,
        metadata: Bytes,
        /// If it has waited for any one of these names, it has got `name`, and has left the other queues.
        set: Option<NameSet>,
    },
    /// A lease ended.
    Ended {
        name: Name,
        lease_id: LeaseId,
        token: Token,
        owner: Owner,
        reason: EndReason,
        /// The result of a scheduled job.
        exit_code: Option<i32>,
        set: Option<NameSet>,
        cause: Option<ExpiryCause>,
    },
    /// A waiter left the queue without a grant.
    LeftQueue {
        name: Name,
        lease_id: LeaseId,
        owner: Owner,
        reason: FinalState,
        set: Option<NameSet>,
        cause: Option<ExpiryCause>,
    },
    /// A lease expired, and its lock delay started. The leader starts a deadline for it.
    LockDelayStarted {
        name: Name,
        /// The expired lease.
        lease_id: LeaseId,
        token: Token,
        /// `Expire` names it to end the delay.
        key: Token,
        owner: Owner,
        delay_ms: u64,
    },
    /// A lock delay ended: every agent can acquire the name.
    LockDelayEnded {
        name: Name,
        /// The lease whose expiry started the delay.
        lease_id: LeaseId,
    },
    /// A lease was revoked. It has not ended yet: its holder releases it when it learns of this.
    Revoked {
        name: Name,
        lease_id: LeaseId,
        token: Token,
        owner: Owner,
        revocation: Revocation,
        set: Option<NameSet>,
    },
}

impl Event {
    /// The name that changed; `None` for [`Bootstrapped`](Self::Bootstrapped).
    pub(crate) fn name(&self) -> Option<&Name> {
        match self {
            Self::Bootstrapped { .. } => None,
            Self::Queued { name, .. }
            | Self::Granted { name, .. }
            | Self::Ended { name, .. }
            | Self::LeftQueue { name, .. }
            | Self::LockDelayStarted { name, .. }
            | Self::LockDelayEnded { name, .. }
            | Self::Revoked { name, .. } => Some(name),
        }
    }

    pub(crate) fn set(&self) -> Option<&NameSet> {
        match self {
            Self::Queued { set, .. }
            | Self::Granted { set, .. }
            | Self::Ended { set, .. }
            | Self::LeftQueue { set, .. }
            | Self::Revoked { set, .. } => set.as_ref(),
            Self::Bootstrapped { .. } | Self::LockDelayStarted { .. } | Self::LockDelayEnded { .. } => None,
        }
    }

    /// Why its lease or waiter has expired, if the log says that.
    pub(crate) fn cause(&self) -> Option<ExpiryCause> {
        match self {
            Self::Ended { cause, .. } | Self::LeftQueue { cause, .. } => *cause,
            _ => None,
        }
    }

    /// Each name and root that changed, with what a report says of the set there.
    pub(crate) fn names(&self) -> impl Iterator<Item = (&Name, Option<SetInfo>)> {
        let plain = self.name().filter(|_| self.set().is_none()).map(|name| (name, None));
        plain.into_iter().chain(self.set().into_iter().flat_map(NameSet::infos).map(move |(name, info)| {
            let is_plain_lease =
                info.is_any && matches!(self, Self::Granted { .. }) && self.name() == Some(name);
            (name, (!is_plain_lease).then_some(info))
        }))
    }

    /// The approximate size in memory, in bytes.
    #[inline]
    pub(crate) fn size(&self) -> usize {
        const FIXED: usize = 256;
        let variable = match self {
            Self::Granted { metadata, .. } => metadata.len(),
            Self::Revoked { revocation, .. } | Self::Ended { reason: EndReason::Revoked(revocation), .. } => {
                revocation.reason.len()
            }
            _ => 0,
        };
        match self.set() {
            Some(set) => FIXED + variable + 48 * set.len() + set.bytes(),
            None => FIXED + variable + self.name().map_or(0, |name| name.as_str().len()),
        }
    }
}

/// Why a lease ended.
///
/// Encoded by position: append variants, never move or remove one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum EndReason {
    /// The holder released it.
    Released,
    /// The acquisition was cancelled after the lease had been granted.
    Cancelled,
    /// It was not renewed in time, or its process had ended. [`ExpiryCause`] tells the two apart.
    Expired,
    /// The holder transferred it to a waiter.
    Transferred,
    /// It was revoked, and then released or expired.
    Revoked(Revocation),
}

impl EndReason {
    /// Whether the lease was taken from its holder.
    pub(crate) fn is_loss(&self) -> bool {
        matches!(self, Self::Expired | Self::Revoked(_))
    }

    /// The part that the table remembers. It has a bounded size, so names and texts are left out.
    pub(crate) fn final_state(&self) -> FinalState {
        match self {
            Self::Released => FinalState::Released,
            Self::Cancelled => FinalState::Cancelled,
            Self::Expired => FinalState::Expired,
            Self::Transferred => FinalState::Transferred,
            Self::Revoked(_) => FinalState::Revoked,
        }
    }
}

impl fmt::Display for EndReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Released => f.pad("released"),
            Self::Cancelled => f.pad("cancelled"),
            Self::Expired => f.pad("expired"),
            Self::Transferred => f.pad("transferred"),
            Self::Revoked(Revocation { by, reason, .. }) => write!(f, "revoked by {by} ({reason})"),
        }
    }
}

/// Why a lease or a waiter has expired. [`PastEvent`](crate::events::PastEvent) and [`Change`](crate::events::Change) have it.
///
/// Encoded by position: append variants, never move or remove one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ExpiryCause {
    /// Neither a renewal nor a release arrived for a whole ttl. The process may have been dead, paused or cut off.
    Silent,
    /// A free file lock proved that its process had ended, so the cluster didn't wait for the ttl.
    ProcessEnded,
}

/// A clause about the holder or waiter.
impl fmt::Display for ExpiryCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Silent => "it fell silent",
            Self::ProcessEnded => "its process had ended",
        })
    }
}

/// The revocation of a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Revocation {
    /// The agent that revoked the lease.
    pub by: AgentName,
    /// The reason that it gave.
    pub reason: String,
    /// The agent that gets the name next, if one was chosen.
    pub successor: Option<AgentName>,
}
