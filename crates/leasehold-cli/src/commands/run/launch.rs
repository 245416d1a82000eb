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
    pub(super) watchdog: Option<Watchdog>,
}

/// Starts the command, and tells `run` so. The error is the message that says why it has not started.
pub(super) fn launch(
    args: &GuardArgs,
    streams: [OwnedFd; 3],
    deadline: Moment,
    to_run: &mut Sender,
) -> Result<Launched, FromGuard> {
    let number = |error: &io::Error| error.raw_os_error().unwrap_or(0);
    let not_started = |error| FromGuard::NotStarted(number(&error));

    // Before the start, so that the command never runs without it. A guard that runs has killed all processes a whole
    // margin before the deadline.
    let watchdog = Watchdog::arm(deadline, Duration::from_millis(args.margin_ms) / 2);
    let report = match &watchdog {
        Ok(_) => FromGuard::Started,
        Err(error) if args.needs_watchdog => return Err(FromGuard::NoWatchdog(number(error))),
        Err(error) => FromGuard::Unwatched(number(error)),
    };

    let (pipe, _inherited) = JobPipe::new().map_err(not_started)?;
    let mut started = spawn(&args.command, &streams);

    // A script without `#!` is for the shell, as under flock and cron. Only some C libraries see to that themselves.
    if started.as_ref().is_err_and(|error| number(error) == Errno::NOEXEC.raw_os_error()) {
        let shell = ["/bin/sh", "-c", r#"exec "$0" "$@""#].map(OsString::from);
        started = spawn(&[&shell[..], &args.command].concat(), &streams);
    }

    let process = started.map_err(not_started)?;
    to_run.send(report);
    Ok(Launched { process, pipe, watchdog: watchdog.ok() })
}

fn spawn(words: &[OsString], [stdin, stdout, stderr]: &[OwnedFd; 3]) -> io::Result<Pid> {
    let [program, args @ ..] = words else { return Err(io::ErrorKind::NotFound.into()) };
    let mut command = Command::new(program);
    command.args(args).stdin(stdin.try_clone()?).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    Ok(Pid::from_child(&command.spawn()?))
}
