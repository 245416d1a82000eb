//! The messages between `run` and its [guard](super::guard): lines on a socket.
//!
//! Neither side ever waits for the other to read. The other one may be stopped, and a process that waits can't watch
//! the clock.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use leasehold::time::Moment;
use rustix::{
    io::{FdFlags, fcntl_setfd},
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recvmsg, sendmsg,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::net::{UnixStream, unix::OwnedWriteHalf};

/// Standard input, output and error.
const STREAMS: usize = 3;
/// The first message is shorter than this.
const FIRST_MESSAGE_BYTES_MAX: usize = 64;
/// Messages wait for a stopped reader up to this size.
const UNSENT_BYTES_MAX: usize = 4096;

/// From `run` to the guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ToGuard {
    /// The lease ends at this moment, unless a later deadline follows. Both processes read the same clock.
    Deadline(#[serde(with = "nanos")] Moment),
    /// End the command now.
    EndCommand,
    /// Send this signal to the command alone.
    SignalCommand(i32),
}

/// From the guard to `run`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum FromGuard {
    /// The command has started, under a watchdog.
    Started,
    /// The command has started, but the system has refused its watchdog, with this error number.
    Unwatched(i32),
    /// The system could not start the command, with this error number.
    NotStarted(i32),
    /// The guard has not started the command, because the system has refused its watchdog, with this error number.
    NoWatchdog(i32),
    /// The guard has not started the command, because the deadline is too near.
    TooLate,
    /// The guard has read this deadline.
    HasDeadline(#[serde(with = "nanos")] Moment),
    /// A process of the command wants to use the terminal.
    WantsTerminal,
    /// The command's group has received SIGTSTP.
    StopRequested,
    /// This signal has stopped the command.
    Stopped(i32),
    /// The command has exited with this code. After a success, its leftovers have ended, too.
    Exited(i32),
    /// This signal has ended the command.
    Killed(i32),
    /// The command's group has received this signal at some time. Sent before the end of the command is.
    Received(i32),
    /// The deadline is near, and the guard begins to end the command.
    DeadlineNear,
    /// The job is over, and these processes go on without the lease.
    LetGo(String),
    /// The command has succeeded, and the guard waits for these processes.
    Lingering(String),
    /// The guard has stopped waiting for these processes, and ends them.
    CutShort(String),
    /// The command has exited, but this number of its processes hasn't. The guard ends them.
    LeftBehind(i32),
    /// No process of the command is left, except those that the guard lets go.
    AllEnded,
}

/// A [`Moment`] can't be serialized, because it means nothing on another machine.
mod nanos {
    use leasehold::time::Moment;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(moment: &Moment, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(moment.as_nanos())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Moment, D::Error> {
        u64::deserialize(deserializer).map(Moment::from_nanos)
    }
}

/// The line of a message: the name of its variant, and its value if it has one, as in `not-started 2`.
fn encode(message: impl Serialize) -> String {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let message = json!(message);
    match message.as_object().and_then(|variant| variant.iter().next()) {
        Some((name, value)) => format!("{name} {}\n", text(value)),
        None => format!("{}\n", text(&message)),
    }
}

/// The message in a line without its end.
pub(super) fn decode<M: DeserializeOwned>(line: &str) -> Option<M> {
    let message = match line.split_once(' ') {
        Some((name, value)) => json!({ name: value.parse().map_or_else(|_| json!(value), Value::Number) }),
        None => json!(line),
    };
    serde_json::from_value(message).ok()
}

/// Sends messages without ever blocking.
pub(super) struct Sender {
    socket: OwnedWriteHalf,
    /// Bytes that the socket had no room for. They may begin in the middle of a message.
    unsent: Vec<u8>,
}

impl Sender {
    pub(super) fn new(socket: OwnedWriteHalf) -> Self {
        Self { socket, unsent: Vec::new() }
    }

    pub(super) fn socket(&self) -> &UnixStream {
        self.socket.as_ref()
    }

    /// Sends the message now, or later with [`flush`](Self::flush). Returns whether everything is sent. Drops the
    /// message if too many are waiting: the reader has been stopped for long, and a repetition of earlier messages
    /// doesn't help it.
    pub(super) fn send(&mut self, message: impl Serialize) -> bool {
        let line = encode(message);
        if self.unsent.len() + line.len() <= UNSENT_BYTES_MAX {
            self.unsent.extend_from_slice(line.as_bytes());
        } else {
            tracing::debug!(line, "dropped: the other process doesn't read");
        }
        self.flush()
    }

    /// Sends the message only if it can be sent now. For messages that will be repeated, or are useless later.
    pub(super) fn send_now_or_never(&mut self, message: impl Serialize) {
        if self.flush() {
            self.send(message);
        }
    }

    /// Sends what is waiting. Returns whether nothing is left. A closed socket is not an error here; the reading side
    /// notices it.
    pub(super) fn flush(&mut self) -> bool {
        while !self.unsent.is_empty() {
            // Not `try_write`: it fails until the runtime has polled the socket once.
            match rustix::io::write(self.socket(), &self.unsent) {
                Ok(count) if count > 0 => drop(self.unsent.drain(..count)),
                _ => return false,
            }
        }
        true
    }
}

/// Sends the first message on a socket, together with the streams that the command will have.
pub(super) fn send_with_streams(
    socket: impl AsFd,
    message: ToGuard,
    streams: [BorrowedFd<'_>; STREAMS],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(STREAMS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&streams));
    // An empty socket has room for the whole message.
    sendmsg(socket, &[IoSlice::new(encode(message).as_bytes())], &mut control, SendFlags::empty())?;
    Ok(())
}

/// Receives the first message and the streams that the command will have. `None` if anything is wrong with them.
pub(super) fn receive_with_streams(socket: impl AsFd) -> Option<(ToGuard, [OwnedFd; STREAMS])> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(STREAMS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut bytes = [0; FIRST_MESSAGE_BYTES_MAX];
    let received =
        recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::empty()).ok()?;
    let streams: Vec<OwnedFd> = control
        .drain()
        .filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(streams) => Some(streams),
            _ => None,
        })
        .flatten()
        .collect();
    // Otherwise the command would inherit each stream twice. macOS has no flag of `recvmsg` for this, and the guard has no
    // other thread that could start a process in between.
    streams.iter().try_for_each(|stream| fcntl_setfd(stream, FdFlags::CLOEXEC)).ok()?;
    let line = std::str::from_utf8(bytes.get(..received.bytes)?).ok()?;
    Some((decode(line.trim_end())?, streams.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_message_is_parsed_as_it_was_sent() {
        for message in
            [ToGuard::Deadline(Moment::from_nanos(u64::MAX)), ToGuard::EndCommand, ToGuard::SignalCommand(1)]
        {
            assert_eq!(decode(encode(message).trim_end()), Some(message));
        }
        for message in [
            FromGuard::Started,
            FromGuard::NotStarted(2),
            FromGuard::Unwatched(11),
            FromGuard::NoWatchdog(11),
            FromGuard::HasDeadline(Moment::from_nanos(u64::MAX)),
            FromGuard::Lingering(r#""a b" (7)"#.to_owned()),
            FromGuard::CutShort(r#""gzip" (7), "tee" (8)"#.to_owned()),
            FromGuard::LetGo(r#""ssh" (7)"#.to_owned()),
            FromGuard::TooLate,
            FromGuard::WantsTerminal,
            FromGuard::StopRequested,
            FromGuard::Stopped(20),
            FromGuard::Exited(255),
            FromGuard::Killed(9),
            FromGuard::Received(2),
            FromGuard::DeadlineNear,
            FromGuard::AllEnded,
        ] {
            assert_eq!(decode(encode(&message).trim_end()), Some(message));
        }
        assert_eq!(decode::<FromGuard>("nonsense"), None);
        assert_eq!(decode::<ToGuard>("deadline soon"), None);
    }

    #[test]
    fn a_line_has_the_name_and_the_bare_value() {
        assert_eq!(encode(ToGuard::Deadline(Moment::from_nanos(7))), "deadline 7\n");
        assert_eq!(encode(ToGuard::EndCommand), "end-command\n");
        assert_eq!(encode(FromGuard::LetGo(r#""ssh" (7)"#.to_owned())), "let-go \"ssh\" (7)\n");
    }
}
