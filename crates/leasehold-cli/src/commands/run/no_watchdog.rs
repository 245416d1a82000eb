//! `watchdog.rs` for systems other than Linux, which have no watchdog.

use std::{io, process::Command, time::Duration};

use leasehold::time::Moment;

pub(super) enum Watchdog {}

impl Watchdog {
    pub(super) fn arm(_: &mut Command, _: Moment, _: Duration) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn postpone(&mut self, _: Moment) {
        match *self {}
    }
}
