//! The changes that watchers receive. They are part of the wire format, which golden files check.
//!
//! A change contains the holder and its token, but no lease id, because lease ids are secrets.

use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};

use super::ChangeList;
use crate::{
    codec::Since,
    state_machine::{
        DIAGNOSIS_VERSION, EndReason, Event, ExpiryCause, HolderInfo, Revocation, SETS_VERSION, time_of,
        unix_ms,
    },
    types::{AgentName, Name, NameError, SetInfo, Token, is_below},
};

/// The names whose changes a watcher receives.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Filter {
    Name(Name),
    /// All names that start with this prefix. An empty prefix matches every name.
    Prefix(String),
}

impl Filter {
    /// Matches the names with this prefix.
    ///
    /// # Errors
    /// [`NameError`] if no valid name can start with it.
    pub(crate) fn prefix(prefix: &str) -> Result<Self, NameError> {
        if !prefix.is_empty() {
            Name::new(prefix)?;
        }
        Ok(Self::Prefix(prefix.to_owned()))
    }

    /// Whether it matches this name, or any name of the subtree with this root.
    pub(crate) fn matches(&self, name: &[u8], is_subtree: bool) -> bool {
        let (text, is_match) = match self {
            Self::Name(wanted) => (wanted.as_str(), wanted.as_str().as_bytes() == name),
            Self::Prefix(prefix) => (prefix.as_str(), name.starts_with(prefix.as_bytes())),
        };
        is_match || is_subtree && is_below(text.as_bytes(), name)
    }

    /// The name under which its reader sees a change of this name or subtree, if at all. It is always one that the reader has
    /// asked for: a subtree above them appears under the filter's own name or prefix.
    pub(crate) fn reported_name(&self, name: &Name, set: Option<&SetInfo>) -> Option<Name> {
        let bytes = name.as_str().as_bytes();
        match self {
            _ if self.matches(bytes, false) => Some(name.clone()),
            _ if !self.matches(bytes, set.is_some_and(|set| set.subtree.is_some())) => None,
            Self::Name(wanted) => Some(wanted.clone()),
            Self::Prefix(prefix) => Name::new(prefix).ok(),
        }
    }
}

/// An applied change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Change {
    /// The log index of the command that caused the change. One command can cause several changes, in order. To
    /// continue after this index, at any agent, call [`Watch::since`](crate::events::Watch::since).
    pub index: u64,
    /// When it happened, by the wall clock of the leader. Of [`ChangeKind::CurrentLeases`]: when they were read.
    #[serde(with = "unix_ms")]
    pub time: DateTime<Utc>,
    /// The kind of the change.
    pub kind: ChangeKind,
    /// Present if the lease or the waiter has a subtree or several names. Each of them that the watch matches has a change of
    /// its own, with the same index.
    #[serde(with = "Since::<SETS_VERSION>")]
    pub set: Option<SetInfo>,
    /// Why the lease or the waiter has expired, also after a revocation. `None` for everything else, and if the cluster
    /// still had a format from before 0.2.0.
    #[serde(with = "Since::<DIAGNOSIS_VERSION>")]
    pub cause: Option<ExpiryCause>,
}

/// The kind of a [`Change`].
///
/// Encoded by position: append variants, never move or remove one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ChangeKind {
    /// A lease was granted.
    Granted {
        /// The name of the lease.
        name: Name,
        /// The new holder.
        agent: AgentName,
        /// Its fencing token.
        token: Token,
        /// How long the lease lives without a renewal.
        ttl: Duration,
        /// Data that the holder shows to others.
        metadata: Bytes,
    },
    /// A lease ended.
    Ended {
        /// The name of the lease.
        name: Name,
        /// The former holder.
        agent: AgentName,
        /// Its fencing token.
        token: Token,
        /// Why the lease ended.
        reason: EndReason,
    },
    /// A lease was revoked. It ends when its holder releases it, or when it expires.
    Revoked {
        /// The name of the lease.
        name: Name,
        /// The holder.
        agent: AgentName,
        /// Its fencing token.
        token: Token,
        /// The agent that revoked the lease.
        by: AgentName,
        /// The reason that it gave.
        reason: String,
        /// The agent that gets the name next, if one was chosen.
        successor: Option<AgentName>,
    },
    /// An agent joined the queue.
    Queued {
        /// The name that it waits for.
        name: Name,
        /// The waiter.
        agent: AgentName,
    },
    /// An agent left the queue without a grant.
    LeftQueue {
        /// The name that it waited for.
        name: Name,
        /// The former waiter.
        agent: AgentName,
    },
    /// A lease expired, and its lock delay started: nobody can acquire the name until it ends.
    LockDelayStarted {
        /// The name.
        name: Name,
        /// The last holder.
        agent: AgentName,
        /// The fencing token of the expired lease.
        token: Token,
        /// The length of the delay.
        delay: Duration,
    },
    /// The lock delay of a name ended.
    LockDelayEnded {
        /// The name.
        name: Name,
    },
    /// The leases at this index. The changes after it follow without a gap.
    CurrentLeases {
        /// The names that match the watch and are held, with their holders, in order.
        leases: Vec<(Name, HolderInfo)>,
        /// False if there are more leases than [`WATCH_LEASES_MAX`](crate::types::limits::WATCH_LEASES_MAX).
        /// Then call `leases` to list them.
        complete: bool,
        /// Whether the watcher missed changes before this index, because it was too slow, or because the
        /// agent doesn't remember the index that it asked for. False if it asked for the current leases
        /// ([`Watch::with_current_leases`]).
        ///
        /// [`Watch::with_current_leases`]: crate::events::Watch::with_current_leases
        lagged: bool,
    },
}

impl ChangeKind {
    /// What an event means for one of its names.
    pub(crate) fn new(name: Name, event: &Event, set: Option<&SetInfo>) -> Option<Self> {
        Some(match event {
            Event::Bootstrapped { .. } => return None,
            Event::Queued { owner, .. } => Self::Queued { name, agent: owner.agent.clone() },
            // It has got another one of its names.
            Event::Granted { owner, .. } if set.is_some_and(|set| set.is_any) => {
                Self::LeftQueue { name, agent: owner.agent.clone() }
            }
            Event::Granted { owner, token, ttl_ms, metadata, .. } => {
                let (agent, ttl) = (owner.agent.clone(), Duration::from_millis(*ttl_ms));
                Self::Granted { name, agent, token: *token, ttl, metadata: metadata.clone() }
            }
            Event::Ended { owner, token, reason, .. } => {
                Self::Ended { name, agent: owner.agent.clone(), token: *token, reason: reason.clone() }
            }
            Event::LeftQueue { owner, .. } => Self::LeftQueue { name, agent: owner.agent.clone() },
            Event::Revoked { owner, token, revocation, .. } => {
                let Revocation { by, reason, successor } = revocation.clone();
                Self::Revoked { name, agent: owner.agent.clone(), token: *token, by, reason, successor }
            }
            Event::LockDelayStarted { owner, token, delay_ms, .. } => {
                let delay = Duration::from_millis(*delay_ms);
                Self::LockDelayStarted { name, agent: owner.agent.clone(), token: *token, delay }
            }
            Event::LockDelayEnded { .. } => Self::LockDelayEnded { name },
        })
    }

    /// The name that changed. `None` for [`CurrentLeases`](Self::CurrentLeases).
    #[must_use]
    pub fn name(&self) -> Option<&Name> {
        match self {
            Self::Granted { name, .. }
            | Self::Ended { name, .. }
            | Self::Revoked { name, .. }
            | Self::Queued { name, .. }
            | Self::LeftQueue { name, .. }
            | Self::LockDelayStarted { name, .. }
            | Self::LockDelayEnded { name } => Some(name),
            Self::CurrentLeases { .. } => None,
        }
    }
}

impl Change {
    /// Converts an event of the lease table for a watcher with this filter: one change for each name that matches.
    pub(crate) fn of_event<'a>(
        index: u64,
        wall_unix_ms: u64,
        event: &'a Event,
        filter: &'a Filter,
    ) -> impl Iterator<Item = Self> + 'a {
        event.names().filter_map(move |(name, set)| {
            let kind = ChangeKind::new(filter.reported_name(name, set.as_ref())?, event, set.as_ref())?;
            Some(Self { index, time: time_of(wall_unix_ms), kind, set, cause: event.cause() })
        })
    }

    /// The approximate size on the wire, in bytes.
    pub(crate) fn size(&self) -> usize {
        const FIXED: usize = 256;
        let variable = match &self.kind {
            ChangeKind::Granted { metadata, .. } => metadata.len(),
            ChangeKind::Revoked { reason, .. } => reason.len(),
            _ => 0,
        };
        let names = self.kind.name().into_iter().chain(self.set.iter().flat_map(|set| &set.subtree));
        FIXED + variable + names.map(|name| name.as_str().len()).sum::<usize>()
    }
}

/// All changes up to an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Changes {
    /// In order. Only the first one can be [`ChangeKind::CurrentLeases`].
    pub(crate) changes: ChangeList,
    /// No change up to this index is missing.
    pub(crate) up_to: u64,
}
