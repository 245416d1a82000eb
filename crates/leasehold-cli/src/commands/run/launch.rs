//! Starts the command in the guard, under its watchdog.

use std::{ffi::OsString, io, os::fd::OwnedFd, process::Command, time::Duration};

use leasehold::time::Moment;
use rustix::{io::Errno, process::Pid};

use super::{
    guard_protocol::{FromGuard, Sender},
    job_pipe::JobPipe,
    watchdog::Watchdog,
};
use crate::args::GuardArgs;

/// A command that has started.
pub(super) struct Launched {
    pub(super) process: Pid,
    pub(super) pipe: JobPipe,
    /// The watchdog, or the number of the error that prevents one.
    pub(super) watchdog: Result<Watchdog, i32>,
}

/// Starts the command, and tells `run` the result. `None` if the command has not started.
pub(super) fn launch(
    args: &GuardArgs,
    streams: [OwnedFd; 3],
    deadline: Moment,
    to_run: &mut Sender,
) -> Option<Launched> {
    let mut started = start(&args.command, &streams, args, deadline);

    // A script without `#!` is for the shell, as under flock and cron. Only some C libraries see to that themselves.
    if matches!(started, Err(FromGuard::NotStarted(errno)) if errno == Errno::NOEXEC.raw_os_error()) {
        let shell = ["/bin/sh", "-c", r#"exec "$0" "$@""#].map(OsString::from);
        started = start(&[&shell[..], &args.command].concat(), &streams, args, deadline);
    }

    match started {
        Ok(launched) => {
            let watchdog = launched.watchdog.as_ref();
            to_run.send(watchdog.map_or_else(|&errno| FromGuard::Unwatched(errno), |_| FromGuard::Started));
            Some(launched)
        }
        Err(failure) => {
            to_run.send(failure);
            None
        }
    }
}

fn start(
    words: &[OsString],
    streams: &[OwnedFd; 3],
    args: &GuardArgs,
    deadline: Moment,
) -> Result<Launched, FromGuard> {
    let number = |error: io::Error| error.raw_os_error().unwrap_or(0);
    let mut command = command(words, streams).map_err(number).map_err(FromGuard::NotStarted)?;

    // Before the start, so that the command never runs without it. A guard that runs has killed all processes a whole
    // margin before the deadline.
    let watchdog = Watchdog::arm(deadline, Duration::from_millis(args.margin_ms) / 2).map_err(number);
    if let Err(errno) = watchdog
        && args.needs_watchdog
    {
        return Err(FromGuard::NoWatchdog(errno));
    }

    let (pipe, _inherited) = JobPipe::new().map_err(number).map_err(FromGuard::NotStarted)?;
    let child = command.spawn().map_err(number).map_err(FromGuard::NotStarted)?;
    Ok(Launched { process: Pid::from_child(&child), pipe, watchdog })
}

fn command(words: &[OsString], [stdin, stdout, stderr]: &[OwnedFd; 3]) -> io::Result<Command> {
    let [program, args @ ..] = words else { return Err(io::ErrorKind::NotFound.into()) };
    let mut command = Command::new(program);
    command.args(args).stdin(stdin.try_clone()?).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    Ok(command)
}
