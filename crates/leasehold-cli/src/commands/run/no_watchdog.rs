//! `watchdog.rs` for systems other than Linux, on which `run` refuses `--watchdog`.

use std::{ffi::OsString, io, os::fd::OwnedFd, process::Child};

use leasehold::Moment;

pub(super) enum KillTimer {}

impl KillTimer {
    pub(super) fn new() -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn set(&mut self, _: Moment) -> io::Result<()> {
        match *self {}
    }
}

pub(super) fn start(_: &[OsString], _: [OwnedFd; 3]) -> io::Result<Child> {
    Err(io::ErrorKind::Unsupported.into())
}
