//! The trace of a run: everything that happened, in order, and a hash of it, by which two runs are compared.
//!
//! The trace has every message, every write to a disk, and every applied entry. So two runs with the same hash did the
//! same, byte by byte. The hash also covers the [schedule_hash](super::executor) of the executor, and so everything in
//! between.
//!
//! The hash covers all events, but only the last [`TRACE_EVENTS_MAX`] are kept.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    hash::{Hash, Hasher},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use super::executor::{Clocks, START};
use crate::runtime::failpoint::Failpoint;

/// The maximum number of events in a trace.
pub const TRACE_EVENTS_MAX: usize = 100_000;

/// An event in a trace. Agents are identified by their numbers, from 0.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TraceEvent {
    /// The process of an agent was started.
    Started {
        /// The agent.
        agent: usize,
        /// The number of the agent's process, from 1.
        incarnation: u32,
    },
    /// An agent is ready.
    Ready {
        /// The agent.
        agent: usize,
    },
    /// An agent failed to start.
    NotStarted {
        /// The agent.
        agent: usize,
        /// The reason.
        error: String,
    },
    /// An agent applied an entry that sets the membership.
    Reconfigured {
        /// The agent.
        agent: usize,
        /// The index of the entry.
        index: u64,
        /// The number of voters. Two numbers for a joint configuration.
        voters: Vec<usize>,
        /// The number of members.
        members: usize,
    },
    /// The nemesis performed an operation.
    Nemesis(
        /// The operation.
        String,
    ),
    /// A message was sent. It may still be lost.
    Sent {
        /// The number of the message. Its response and its duplicates have the same number.
        message: u64,
        /// The kind of message.
        kind: MessageKind,
        /// The agent that sent it.
        from: usize,
        /// The agent that it was sent to.
        to: usize,
        /// The transport's method.
        method: u8,
        /// The length of the payload.
        bytes: usize,
        /// A digest of the payload.
        digest: u64,
    },
    /// A message arrived.
    Arrived {
        /// The number of the message.
        message: u64,
        /// The kind of message.
        kind: MessageKind,
    },
    /// A message was lost.
    Lost {
        /// The number of the message.
        message: u64,
        /// The kind of message.
        kind: MessageKind,
        /// The reason.
        cause: DropCause,
    },
    /// Writes were passed to the disk of an agent.
    Written {
        /// The agent.
        agent: usize,
        /// The number of calls.
        calls: usize,
        /// A digest of their content.
        digest: u64,
    },
    /// The disk of an agent reported that all earlier writes are durable.
    Synced {
        /// The agent.
        agent: usize,
        /// Whether the disk ignored the sync.
        ignored: bool,
    },
    /// A write or a sync failed.
    DiskFailed {
        /// The agent.
        agent: usize,
        /// The error.
        error: String,
    },
    /// A power loss decided which writes survived that were not synced.
    PowerCut {
        /// The agent.
        agent: usize,
        /// The number of calls that survived.
        survived: usize,
        /// The number of calls that were lost.
        lost: usize,
    },
    /// An agent applied a committed entry.
    Applied {
        /// The agent.
        agent: usize,
        /// The index of the entry.
        index: u64,
        /// The term of the entry.
        term: u64,
        /// A digest of the changes to the table.
        digest: u64,
    },
    /// A lease changed in the table of an agent.
    Lease {
        /// The agent.
        agent: usize,
        /// The index of the entry.
        index: u64,
        /// The change.
        change: String,
    },
    /// An agent installed a snapshot.
    Installed {
        /// The agent.
        agent: usize,
        /// The index of the last entry in the snapshot.
        index: u64,
    },
    /// The script or the nemesis added a note.
    Note(
        /// The note.
        String,
    ),
    /// A fault happened to an agent at a failpoint.
    #[doc(hidden)]
    Failpoint {
        /// The agent.
        agent: usize,
        /// The failpoint.
        failpoint: Failpoint,
        /// The fault.
        effect: String,
    },
}

/// The kind of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MessageKind {
    /// A request.
    Request,
    /// A copy of a request, as from a caller that retried.
    Duplicate,
    /// A response.
    Response,
}

/// The reason why a message was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DropCause {
    /// The link is cut.
    Cut,
    /// The conditions on the link have random loss.
    Loss,
    /// The receiver does not run.
    NoReceiver,
}

impl fmt::Display for TraceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started { agent, incarnation } => {
                write!(f, "agent {agent} starts, process {incarnation}")
            }
            Self::Ready { agent } => write!(f, "agent {agent} is ready"),
            Self::NotStarted { agent, error } => write!(f, "agent {agent} did not start: {error}"),
            Self::Reconfigured { agent, index, voters, members } => {
                write!(f, "agent {agent} applies entry {index}: {voters:?} vote, of {members}")
            }
            Self::Nemesis(text) => write!(f, "nemesis: {text}"),
            Self::Sent { message, kind, from, to, method, bytes, digest } => write!(
                f,
                "#{message} {kind}, method {method}, from {from} to {to}: {bytes} bytes, {digest:016x}"
            ),
            Self::Arrived { message, kind } => write!(f, "#{message} {kind} arrived"),
            Self::Lost { message, kind, cause } => write!(f, "#{message} {kind} lost: {cause:?}"),
            Self::Written { agent, calls, digest } => {
                write!(f, "agent {agent} wrote {calls} calls, {digest:016x}")
            }
            Self::Synced { agent, ignored: false } => write!(f, "agent {agent} synced"),
            Self::Synced { agent, ignored: true } => write!(f, "the disk of agent {agent} ignored a sync"),
            Self::DiskFailed { agent, error } => write!(f, "the disk of agent {agent} failed: {error}"),
            Self::PowerCut { agent, survived, lost } => {
                write!(
                    f,
                    "the disk of agent {agent} kept {survived} calls that were not synced, and lost {lost}"
                )
            }
            Self::Applied { agent, index, term, digest } => {
                write!(f, "agent {agent} applied {index} of term {term}, {digest:016x}")
            }
            Self::Lease { agent, index, change } => write!(f, "agent {agent}, entry {index}: {change}"),
            Self::Installed { agent, index } => write!(f, "agent {agent} installed a snapshot up to {index}"),
            Self::Note(text) => write!(f, "note: {text}"),
            Self::Failpoint { agent, failpoint, effect } => write!(f, "agent {agent}, {failpoint}: {effect}"),
        }
    }
}

impl fmt::Display for MessageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Request => "request",
            Self::Duplicate => "duplicate",
            Self::Response => "response",
        })
    }
}

/// FNV-1a with 64 bits, but whole numbers are mixed in at once. The standard library's hasher differs from process to
/// process.
#[derive(Debug, Clone)]
pub(crate) struct Digest(u64);

impl Digest {
    fn mix(&mut self, number: u64) {
        // A multiplication only affects higher bits. The rotation brings them back down.
        self.0 = (self.0 ^ number).wrapping_mul(0x0100_0000_01b3).rotate_left(27);
    }
}

impl Default for Digest {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Hasher for Digest {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.mix(u64::from(*byte)));
    }

    fn write_u32(&mut self, number: u32) {
        self.mix(u64::from(number));
    }

    fn write_u64(&mut self, number: u64) {
        self.mix(number);
    }

    fn write_usize(&mut self, number: usize) {
        self.mix(number as u64);
    }

    fn write_isize(&mut self, number: isize) {
        self.mix(number as u64);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// The digest of one value.
pub(crate) fn digest(value: &(impl Hash + ?Sized)) -> u64 {
    let mut digest = Digest::default();
    value.hash(&mut digest);
    digest.finish()
}

/// The numbers of requests by caller, callee and method.
pub(crate) type CallCounts = BTreeMap<(usize, usize, u8), usize>;

#[derive(Default)]
struct TraceState {
    last_events: VecDeque<(Duration, TraceEvent)>,
    count: u64,
    digest: Digest,
    /// `None` unless a test counts them. A large cluster makes more calls in a moment than the trace keeps.
    calls: Option<CallCounts>,
}

/// Records the trace. Clones write to the same one.
#[derive(Clone)]
pub(crate) struct Tracer {
    clocks: Arc<Clocks>,
    state: Arc<Mutex<TraceState>>,
}

impl Tracer {
    pub(crate) fn new(clocks: &Arc<Clocks>) -> Self {
        Self { clocks: Arc::clone(clocks), state: Arc::default() }
    }

    /// The true time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        Duration::from_nanos(self.clocks.now() - START)
    }

    /// Adds an event that happens now.
    pub(crate) fn note(&self, event: TraceEvent) {
        let now = self.now();
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        (now, &event).hash(&mut state.digest);
        state.count += 1;
        if let Some(calls) = &mut state.calls
            && let TraceEvent::Sent { kind: MessageKind::Request, from, to, method, .. } = &event
        {
            *calls.entry((*from, *to, *method)).or_default() += 1;
        }
        if state.last_events.len() == TRACE_EVENTS_MAX {
            state.last_events.pop_front();
        }
        state.last_events.push_back((now, event));
    }

    /// The calls since the last use of this method. The first use begins the count.
    #[cfg(feature = "test-support")]
    pub(crate) fn take_calls(&self) -> CallCounts {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.calls.replace(CallCounts::new()).unwrap_or_default()
    }

    /// The trace so far.
    pub(crate) fn trace(&self, schedule_hash: u64) -> Trace {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let hash = digest(&(state.digest.finish(), state.count, schedule_hash));
        Trace { events: state.last_events.iter().cloned().collect(), count: state.count, hash }
    }

    /// The trace, at the end of the run. Takes the events.
    pub(crate) fn finish(&self, schedule_hash: u64) -> Trace {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let hash = digest(&(state.digest.finish(), state.count, schedule_hash));
        Trace { events: std::mem::take(&mut state.last_events).into(), count: state.count, hash }
    }
}

/// The trace of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Trace {
    /// The last events, at most [`TRACE_EVENTS_MAX`], with the true time since the start.
    pub events: Vec<(Duration, TraceEvent)>,
    /// The number of all events.
    pub count: u64,
    /// The hash of everything that happened. All runs of a program with the same seed have the same hash.
    pub hash: u64,
}

/// Each event on its own line.
impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.events.iter().try_for_each(|(at, event)| writeln!(f, "{:13.6} {event}", at.as_secs_f64()))
    }
}
