//! The messages between `run` and its [guard](super::guard): lines on a socket.
//!
//! Neither side ever waits for the other to read. The other one may be stopped, and a process that waits can't watch
//! the clock.

use std::{
    fmt,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    str::FromStr,
};

use leasehold::time::Moment;
use rustix::{
    io::{FdFlags, fcntl_setfd},
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recvmsg, sendmsg,
    },
};
use tokio::net::{UnixStream, unix::OwnedWriteHalf};

/// Standard input, output and error.
const STREAMS: usize = 3;
/// The first message is shorter than this.
const FIRST_MESSAGE_BYTES_MAX: usize = 64;
/// Messages wait for a stopped reader up to this size.
const UNSENT_BYTES_MAX: usize = 4096;

/// From `run` to the guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ToGuard {
    /// The lease ends at this moment, unless a later deadline follows. Both processes read the same clock.
    Deadline(Moment),
    /// End the command now.
    EndCommand,
    /// Send this signal to the command alone.
    SignalCommand(i32),
}

/// From the guard to `run`.
#[derive(Debug, Clone, PartialEq, Eq)]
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
    HasDeadline(Moment),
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

impl fmt::Display for ToGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deadline(deadline) => write!(f, "deadline {}", deadline.as_nanos()),
            Self::EndCommand => f.write_str("end-command"),
            Self::SignalCommand(signal) => write!(f, "signal-command {signal}"),
        }
    }
}

impl FromStr for ToGuard {
    type Err = ();

    fn from_str(line: &str) -> Result<Self, ()> {
        match line.split_once(' ') {
            None if line == "end-command" => Ok(Self::EndCommand),
            Some(("signal-command", signal)) => signal.parse().map(Self::SignalCommand).map_err(drop),
            Some(("deadline", nanos)) => {
                nanos.parse().map(|nanos| Self::Deadline(Moment::from_nanos(nanos))).map_err(drop)
            }
            _ => Err(()),
        }
    }
}

impl fmt::Display for FromGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started => f.write_str("started"),
            Self::NotStarted(errno) => write!(f, "not-started {errno}"),
            Self::Unwatched(errno) => write!(f, "unwatched {errno}"),
            Self::NoWatchdog(errno) => write!(f, "no-watchdog {errno}"),
            Self::HasDeadline(deadline) => write!(f, "has-deadline {}", deadline.as_nanos()),
            Self::TooLate => f.write_str("too-late"),
            Self::WantsTerminal => f.write_str("wants-terminal"),
            Self::StopRequested => f.write_str("stop-requested"),
            Self::Stopped(signal) => write!(f, "stopped {signal}"),
            Self::Exited(code) => write!(f, "exited {code}"),
            Self::Killed(signal) => write!(f, "killed {signal}"),
            Self::Received(signal) => write!(f, "received {signal}"),
            Self::DeadlineNear => f.write_str("deadline-near"),
            Self::LetGo(processes) => write!(f, "let-go {processes}"),
            Self::Lingering(processes) => write!(f, "lingering {processes}"),
            Self::CutShort(processes) => write!(f, "cut-short {processes}"),
            Self::LeftBehind(count) => write!(f, "left-behind {count}"),
            Self::AllEnded => f.write_str("all-ended"),
        }
    }
}

impl FromStr for FromGuard {
    type Err = ();

    fn from_str(line: &str) -> Result<Self, ()> {
        let (kind, value) = line.split_once(' ').unwrap_or((line, ""));
        let number = || value.parse().map_err(drop);
        Ok(match kind {
            "started" => Self::Started,
            "not-started" => Self::NotStarted(number()?),
            "unwatched" => Self::Unwatched(number()?),
            "no-watchdog" => Self::NoWatchdog(number()?),
            "has-deadline" => Self::HasDeadline(Moment::from_nanos(value.parse().map_err(drop)?)),
            "too-late" => Self::TooLate,
            "wants-terminal" => Self::WantsTerminal,
            "stop-requested" => Self::StopRequested,
            "stopped" => Self::Stopped(number()?),
            "exited" => Self::Exited(number()?),
            "killed" => Self::Killed(number()?),
            "received" => Self::Received(number()?),
            "deadline-near" => Self::DeadlineNear,
            "let-go" => Self::LetGo(value.to_owned()),
            "lingering" => Self::Lingering(value.to_owned()),
            "cut-short" => Self::CutShort(value.to_owned()),
            "left-behind" => Self::LeftBehind(number()?),
            "all-ended" => Self::AllEnded,
            _ => return Err(()),
        })
    }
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
    pub(super) fn send(&mut self, message: impl fmt::Display) -> bool {
        let line = format!("{message}\n");
        if self.unsent.len() + line.len() <= UNSENT_BYTES_MAX {
            self.unsent.extend_from_slice(line.as_bytes());
        } else {
            tracing::debug!(%message, "dropped: the other process doesn't read");
        }
        self.flush()
    }

    /// Sends the message only if it can be sent now. For messages that will be repeated, or are useless later.
    pub(super) fn send_now_or_never(&mut self, message: impl fmt::Display) {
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
    message: impl fmt::Display,
    streams: [BorrowedFd<'_>; STREAMS],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(STREAMS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&streams));
    // An empty socket has room for the whole message.
    let line = format!("{message}\n");
    sendmsg(socket, &[IoSlice::new(line.as_bytes())], &mut control, SendFlags::empty())?;
    Ok(())
}

/// Receives the first message and the streams that the command will have. `None` if anything is wrong with them.
pub(super) fn receive_with_streams<M: FromStr>(socket: impl AsFd) -> Option<(M, [OwnedFd; STREAMS])> {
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
    Some((line.trim_end().parse().ok()?, streams.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_message_is_parsed_as_it_was_sent() {
        for message in
            [ToGuard::Deadline(Moment::from_nanos(u64::MAX)), ToGuard::EndCommand, ToGuard::SignalCommand(1)]
        {
            assert_eq!(message.to_string().parse(), Ok(message));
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
            assert_eq!(message.to_string().parse(), Ok(message));
        }
        assert_eq!("nonsense".parse::<FromGuard>(), Err(()));
        assert_eq!("deadline soon".parse::<ToGuard>(), Err(()));
    }
}
