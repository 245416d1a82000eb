//! The events in the history of a name. They are part of the wire format and of the file in the data directory.

use std::{collections::BTreeMap, fmt, time::Duration};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};

use crate::{
    codec::{self, Since},
    state_machine::{
        Acquire, DIAGNOSIS_VERSION, EndReason, Event, ExpiryCause, FinalState, Revocation, SETS_VERSION,
        time_of, unix_ms,
    },
    types::{AgentName, Name, SetInfo, Token, limits::REASON_BYTES_MAX, sort_by_key},
};

/// Something that happened to a name, with the time at which it happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PastEvent {
    /// The wall clock of the leader at that time, or of the agent `seen_by`.
    #[serde(with = "unix_ms")]
    pub time: DateTime<Utc>,
    /// The index of the log entry. `None` if the event is not in the log.
    pub index: Option<u64>,
    /// The agent that saw an event that is not in the log.
    pub seen_by: Option<AgentName>,
    /// The name.
    pub name: Name,
    /// The agent or client that held the name, waited for it or requested it.
    pub agent: AgentName,
    /// The kind of the event.
    pub kind: PastEventKind,
    /// Present if the lease or the request has a subtree or several names. Each of them has an event of its own.
    #[serde(with = "Since::<SETS_VERSION>")]
    pub set: Option<SetInfo>,
    /// Why the lease or the waiter has expired, also after a revocation. `None` for everything else, and if the cluster
    /// still had a format from before 0.2.0.
    #[serde(with = "Since::<DIAGNOSIS_VERSION>")]
    pub cause: Option<ExpiryCause>,
}

/// The kind of a [`PastEvent`].
///
/// Encoded by position: append variants, never move or remove one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PastEventKind {
    /// It joined the queue.
    Queued,
    /// It got the lease, with this token.
    Granted(Token),
    /// Its lease ended.
    Ended {
        /// The token of the lease.
        token: Token,
        /// Why the lease ended.
        reason: EndReason,
        /// The exit code of a scheduled job.
        exit_code: Option<i32>,
    },
    /// It left the queue without a lease.
    LeftQueue(LeaveReason),
    /// Its lease was revoked.
    Revoked {
        /// The agent that revoked the lease.
        by: AgentName,
        /// The reason that it gave.
        reason: String,
    },
    /// Its lease expired, and only this agent could acquire the name for this time.
    LockDelayStarted(Duration),
    /// It didn't get the lease, for this reason.
    NotAcquired(String),
}

/// Why a waiter left the queue without a lease.
///
/// Encoded by position: append variants, never move or remove one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum LeaveReason {
    /// It gave up, for example because its timeout was over, or because it got another one of several names.
    GaveUp,
    /// It sent no renewals, or its process had ended. [`ExpiryCause`] tells the two apart.
    Expired,
    /// It waited to run a scheduled job, and another host ran that.
    AlreadyRan,
    /// The cluster ran out of tokens.
    OutOfTokens,
}

impl PastEventKind {
    /// What an event means for one of its names, and for which agent.
    fn new<'a>(event: &'a Event, set: Option<&SetInfo>) -> Option<(&'a AgentName, Self)> {
        let (owner, kind) = match event {
            Event::Bootstrapped { .. } | Event::LockDelayEnded { .. } => return None,
            Event::Queued { owner, .. } => (owner, Self::Queued),
            Event::Granted { owner, .. } if set.is_some_and(|set| set.is_any) => {
                (owner, Self::LeftQueue(LeaveReason::GaveUp))
            }
            Event::Granted { owner, token, .. } => (owner, Self::Granted(*token)),
            Event::Ended { owner, token, reason, exit_code, .. } => {
                (owner, Self::Ended { token: *token, reason: reason.clone(), exit_code: *exit_code })
            }
            Event::LeftQueue { owner, reason, .. } => {
                let reason = match reason {
                    FinalState::Expired => LeaveReason::Expired,
                    FinalState::Refused => LeaveReason::AlreadyRan,
                    FinalState::OutOfTokens => LeaveReason::OutOfTokens,
                    _ => LeaveReason::GaveUp,
                };
                (owner, Self::LeftQueue(reason))
            }
            Event::Revoked { owner, revocation, .. } => {
                (owner, Self::Revoked { by: revocation.by.clone(), reason: revocation.reason.clone() })
            }
            Event::LockDelayStarted { owner, delay_ms, .. } => {
                (owner, Self::LockDelayStarted(Duration::from_millis(*delay_ms)))
            }
        };
        Some((&owner.agent, kind))
    }

    /// The [size](PastEvent::size) of its event, without the names.
    fn size(&self) -> usize {
        match self {
            Self::NotAcquired(reason)
            | Self::Revoked { reason, .. }
            | Self::Ended { reason: EndReason::Revoked(Revocation { reason, .. }), .. } => {
                PastEvent::FIXED_SIZE + reason.len()
            }
            _ => PastEvent::FIXED_SIZE,
        }
    }
}

impl PastEvent {
    /// The [size](Self::size) of an event without its texts.
    pub(crate) const FIXED_SIZE: usize = 256;

    /// Converts an event of the lease table: one for each of its names, or none if it says nothing new.
    pub(crate) fn of_event(index: u64, wall_unix_ms: u64, event: &Event) -> impl Iterator<Item = Self> + '_ {
        event.names().filter_map(move |(name, set)| {
            let (agent, kind) = PastEventKind::new(event, set.as_ref())?;
            let (time, name, agent) = (time_of(wall_unix_ms), name.clone(), agent.clone());
            Some(Self {
                time,
                index: Some(index),
                seen_by: None,
                name,
                agent,
                kind,
                set,
                cause: event.cause(),
            })
        })
    }

    /// The encoding of an event of the log that has no set and no cause.
    pub(crate) fn encode_plain(
        index: u64,
        time: DateTime<Utc>,
        name: &str,
        agent: &str,
        kind: &PastEventKind,
    ) -> Vec<u8> {
        codec::encode(&(time.timestamp_millis(), Some(index), None::<&AgentName>, name, agent, kind))
    }

    /// The events that several agents know, in the order in which they happened.
    pub(crate) fn merge(histories: Vec<Vec<Self>>) -> Vec<Self> {
        let (mut entries, mut not_in_log): (BTreeMap<_, Vec<Self>>, Vec<Self>) = Default::default();
        for history in histories {
            let (of_log, others): (Vec<_>, Vec<_>) =
                history.into_iter().partition(|event| event.index.is_some());
            not_in_log.extend(others);
            // All agents have the same events of an entry, but some have forgotten a part of them.
            for events in of_log.chunk_by(|one, other| one.index == other.index) {
                let known = entries.entry(events[0].index).or_default();
                if known.len() < events.len() {
                    *known = events.to_vec();
                }
            }
        }
        // The clocks of two leaders may differ. The events of the log stay in its order nevertheless.
        let mut latest = DateTime::UNIX_EPOCH;
        let of_log = entries.into_values().flatten().map(|event| {
            latest = latest.max(event.time);
            (latest, event)
        });
        let not_in_log = not_in_log.into_iter().map(|event| (event.time, event));
        let mut events: Vec<_> = of_log.chain(not_in_log).collect();
        sort_by_key(&mut events, |(time, _)| *time);
        events.into_iter().map(|(_, event)| event).collect()
    }

    /// An acquire got no lease, for this reason. Of a set, only the name that was in the way has an event, or else the first.
    pub(crate) fn not_acquired(
        wall_unix_ms: u64,
        seen_by: &AgentName,
        acquire: &Acquire,
        name: Option<&Name>,
        mut reason: String,
    ) -> Self {
        let ends = reason.char_indices().map(|(at, char)| at + char.len_utf8());
        let length = ends.take_while(|end| *end <= REASON_BYTES_MAX).last().unwrap_or(0);
        reason.truncate(length);
        let name = name.unwrap_or(&acquire.name);
        Self {
            time: time_of(wall_unix_ms),
            index: None,
            seen_by: Some(seen_by.clone()),
            name: name.clone(),
            agent: acquire.owner.agent.clone(),
            kind: PastEventKind::NotAcquired(reason),
            set: acquire.set.as_ref().and_then(|set| set.info_at(name)),
            cause: None,
        }
    }

    /// The approximate size in bytes, in memory and on the wire.
    pub(crate) fn size(&self) -> usize {
        let root =
            self.set.as_ref().and_then(|set| set.subtree.as_ref()).map_or(0, |root| root.as_str().len());
        self.kind.size() + self.name.as_str().len() + root + self.agent.as_str().len()
    }
}

/// A sentence about the agent, without the time and the name.
impl fmt::Display for PastEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let agent = &self.agent;
        match &self.kind {
            PastEventKind::Queued => write!(f, "{agent} waits for it"),
            PastEventKind::Granted(token) => write!(f, "{agent} got it, with token {token}"),
            PastEventKind::Ended { reason, exit_code, .. } => {
                write!(f, "the lease of {agent} ended: {reason}")?;
                match (reason, self.cause) {
                    (_, None) => {}
                    (EndReason::Expired, Some(cause)) => write!(f, ", because {cause}")?,
                    (_, Some(cause)) => write!(f, ", and expired, because {cause}")?,
                }
                exit_code.map_or(Ok(()), |code| write!(f, ", exit code {code}"))
            }
            PastEventKind::LeftQueue(LeaveReason::GaveUp) => write!(f, "{agent} stopped waiting"),
            PastEventKind::LeftQueue(LeaveReason::Expired) => match self.cause {
                Some(cause) => write!(f, "{agent} was removed from the queue, because {cause}"),
                None => write!(f, "{agent} was removed from the queue, because it sent no renewals"),
            },
            PastEventKind::LeftQueue(LeaveReason::AlreadyRan) => {
                write!(f, "{agent} stopped waiting, because another host has run the job")
            }
            PastEventKind::LeftQueue(LeaveReason::OutOfTokens) => {
                write!(f, "{agent} was removed from the queue, because the cluster is out of tokens")
            }
            PastEventKind::Revoked { by, reason } => {
                write!(f, "{by} revoked the lease of {agent}: {reason}")
            }
            PastEventKind::LockDelayStarted(delay) => {
                write!(f, "it is reserved for {agent} for {delay:?}")
            }
            PastEventKind::NotAcquired(reason) => write!(f, "{agent} didn't get it: {reason}"),
        }?;
        self.set.as_ref().map_or(Ok(()), |set| write!(f, " ({set})"))
    }
}
