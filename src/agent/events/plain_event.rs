//! [`PlainEvent`]: one of the frequent events, in a form that takes no allocation and no encoding.
//!
//! A busy agent has a hundred thousand events each second, and hardly any of them is ever read. So only a reader, or the file of the
//! history, pays for another form.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    raft::EventOrigin,
    rpc::{ChangeKind, LeaveReason, PastEvent, PastEventKind},
    state_machine::{EndReason, Event, FinalState, time_of},
    types::{AgentName, Name, Token},
};

/// A wait for a plain name, its end by the waiter, its grant without metadata, or its release.
///
/// It belongs to a record with its *texts*: the name, and then the name of the agent.
#[derive(Debug, Clone, Copy)]
pub(super) enum PlainEvent {
    Queued { name_len: u16 },
    GaveUp { name_len: u16 },
    Granted { name_len: u16, ttl_ms: u32, token: Token },
    Released { name_len: u16, token: Token },
}

impl PlainEvent {
    /// Also returns its texts. `None` for any other event.
    #[inline(always)]
    pub(super) fn new(event: &Event) -> Option<(Self, [&[u8]; 2])> {
        let name = event.name()?.as_str();
        let name_len = name.len().try_into().ok()?;
        let (plain, owner) = match *event {
            Event::Queued { set: None, ref owner, .. } => (Self::Queued { name_len }, owner),
            Event::LeftQueue { set: None, reason: FinalState::Cancelled, cause: None, ref owner, .. } => {
                (Self::GaveUp { name_len }, owner)
            }
            Event::Granted { set: None, ref owner, ref metadata, ttl_ms, token, .. }
                if metadata.is_empty() =>
            {
                (Self::Granted { name_len, ttl_ms: ttl_ms.try_into().ok()?, token }, owner)
            }
            Event::Ended {
                set: None,
                reason: EndReason::Released,
                exit_code: None,
                ref owner,
                token,
                ..
            } => (Self::Released { name_len, token }, owner),
            _ => return None,
        };
        Some((plain, [name.as_bytes(), owner.agent.as_str().as_bytes()]))
    }

    pub(super) fn name(self, texts: &[u8]) -> &[u8] {
        self.split(texts).0
    }

    fn split(self, texts: &[u8]) -> (&[u8], &[u8]) {
        let (Self::Queued { name_len }
        | Self::GaveUp { name_len }
        | Self::Granted { name_len, .. }
        | Self::Released { name_len, .. }) = self;
        texts.split_at(name_len.into())
    }

    /// The name and the agent. They have been valid names, so this never fails.
    fn read(self, texts: &[u8]) -> Option<(&str, &str)> {
        let (name, agent) = self.split(texts);
        Some((str::from_utf8(name).ok()?, str::from_utf8(agent).ok()?))
    }

    fn read_names(self, texts: &[u8]) -> Option<(Name, AgentName)> {
        let (name, agent) = self.read(texts)?;
        Some((Name::new(name).ok()?, AgentName::new(agent).ok()?))
    }

    /// What a watcher sees of it.
    pub(super) fn to_change(self, texts: &[u8]) -> Option<ChangeKind> {
        let (name, agent) = self.read_names(texts)?;
        Some(match self {
            Self::Queued { .. } => ChangeKind::Queued { name, agent },
            Self::GaveUp { .. } => ChangeKind::LeftQueue { name, agent },
            Self::Granted { ttl_ms, token, .. } => {
                let ttl = Duration::from_millis(ttl_ms.into());
                ChangeKind::Granted { name, agent, token, ttl, metadata: Bytes::new() }
            }
            Self::Released { token, .. } => {
                ChangeKind::Ended { name, agent, token, reason: EndReason::Released }
            }
        })
    }

    /// What the history says of it.
    pub(super) fn to_past_event(self, origin: EventOrigin, texts: &[u8]) -> Option<PastEvent> {
        let (name, agent) = self.read_names(texts)?;
        let (time, index, kind) = (time_of(origin.wall_unix_ms), Some(origin.index), self.past_kind());
        Some(PastEvent { time, index, seen_by: None, name, agent, kind, set: None, cause: None })
    }

    /// The encoding of [that](Self::to_past_event).
    pub(super) fn encode(self, origin: EventOrigin, texts: &[u8]) -> Option<Vec<u8>> {
        let (name, agent) = self.read(texts)?;
        Some(PastEvent::encode_plain(
            origin.index,
            time_of(origin.wall_unix_ms),
            name,
            agent,
            &self.past_kind(),
        ))
    }

    fn past_kind(self) -> PastEventKind {
        match self {
            Self::Queued { .. } => PastEventKind::Queued,
            Self::GaveUp { .. } => PastEventKind::LeftQueue(LeaveReason::GaveUp),
            Self::Granted { token, .. } => PastEventKind::Granted(token),
            Self::Released { token, .. } => {
                PastEventKind::Ended { token, reason: EndReason::Released, exit_code: None }
            }
        }
    }
}
