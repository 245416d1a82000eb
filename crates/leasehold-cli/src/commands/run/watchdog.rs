//! `run --watchdog`: the kernel kills the command before the lease ends, even if `run` and the guard are frozen with it.
//!
//! A kernel timer can signal only its own process, and doesn't survive an `exec`. So it takes two steps:
//!
//! 1. The guard has a timer that sends it SIGKILL shortly before the deadline ([`KillTimer`]).
//! 2. The command has SIGKILL as its parent-death signal. To set that without `unsafe` code between `fork` and `exec`, the guard starts
//!    this program once more ([`start`]), which sets the signal and then becomes the command ([`exec`]).
//!
//! The signal comes when the *thread* ends that has started the process, so the guard must call `start` on its main thread. The
//! command's children don't inherit the signal, and the kernel clears it when the command changes its user or group, or runs a
//! program with set-user-id or file capabilities. A guard that cgroup v1 has frozen dies only at the thaw, so the command can then
//! run for a moment.

use std::{
    ffi::OsString,
    io::{self, Read as _, Write as _},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{net::UnixStream, process::CommandExt as _},
    },
    process::{Child, ExitCode},
    time::Duration,
};

use leasehold::{Clock as _, Moment, SystemClock};
use nix::{
    sys::{
        signal::{SigEvent, SigevNotify},
        timer::{Expiration, Timer, TimerSetTimeFlags},
    },
    time::{ClockId, clock_gettime},
};
use rustix::{
    io::Errno,
    process::{Signal, getpid, getppid, set_parent_process_death_signal},
};

use super::{
    guard::{EXEC_COMMAND, command_with_streams},
    guard_handle::this_program,
    guard_protocol::{receive_with_streams, send_with_streams},
};

/// NTP can make the timer's clock 10 % slower than the clock for leases, so the timer gets only this share of the time that is left.
const TIMER_PERCENT: u32 = 90;

/// Kills the guard, unless it is dropped before.
pub(super) struct KillTimer(Timer);

impl KillTimer {
    pub(super) fn new() -> io::Result<Self> {
        let kill = SigevNotify::SigevSignal { signal: nix::sys::signal::Signal::SIGKILL, si_value: 0 };
        Ok(Self(Timer::new(ClockId::CLOCK_BOOTTIME, SigEvent::new(kill))?))
    }

    /// Lets the kill come at this moment at the latest. It comes earlier by a tenth of the time until then, so a guard that runs must
    /// call this again and again.
    pub(super) fn set(&mut self, latest: Moment) -> io::Result<()> {
        // The timer's clock is read first, so a pause in between only makes the kill earlier.
        let now = Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME)?);
        let at = now + latest.since(SystemClock.now()) / 100 * TIMER_PERCENT;
        Ok(self.0.set(Expiration::OneShot(at.into()), TimerSetTimeFlags::TFD_TIMER_ABSTIME)?)
    }
}

/// Starts the command so that it dies with this thread. Returns when the command runs, or with the error of its start.
pub(super) fn start(command: &[OsString], streams: [OwnedFd; 3]) -> io::Result<Child> {
    let (mut socket, child_socket) = UnixStream::pair()?;
    let child = this_program().arg(EXEC_COMMAND).args(command).stdin(OwnedFd::from(child_socket)).spawn()?;
    send_with_streams(&socket, getpid().as_raw_pid(), streams.each_ref().map(OwnedFd::as_fd))?;

    // A successful `exec` closes the socket.
    let mut error = String::new();
    socket.read_to_string(&mut error)?;
    match error.parse() {
        Ok(number) => Err(io::Error::from_raw_os_error(number)),
        Err(_) => Ok(child),
    }
}

/// The process of [`start`]. Returns only if the command can't be started.
pub(crate) fn exec(command: &[OsString]) -> ExitCode {
    let Ok(mut socket) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else {
        return ExitCode::FAILURE;
    };
    let Err(error) = become_command(&socket, command);

    // If this fails, the guard is gone.
    let _ = write!(socket, "{}", error.raw_os_error().unwrap_or(0));
    ExitCode::FAILURE
}

fn become_command(socket: &UnixStream, command: &[OsString]) -> io::Result<std::convert::Infallible> {
    let (guard, streams) = receive_with_streams::<i32>(socket).ok_or(Errno::INVAL)?;
    set_parent_process_death_signal(Some(Signal::KILL))?;

    // A guard that has died before that call sends no signal any more.
    if getppid().map(|parent| parent.as_raw_pid()) != Some(guard) {
        return Err(Errno::SRCH.into());
    }
    Err(command_with_streams(command, streams)?.exec())
}
