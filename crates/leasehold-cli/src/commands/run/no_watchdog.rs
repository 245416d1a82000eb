//! `watchdog.rs` for systems other than Linux, which have no watchdog.

use std::{collections::BTreeSet, io, time::Duration};

use leasehold::time::Moment;

pub(super) enum Watchdog {}

impl Watchdog {
    pub(super) fn arm(_: Moment, _: Duration) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn cover(&mut self, _: &BTreeSet<i32>) {
        match *self {}
    }

    pub(super) fn postpone(&mut self, _: Moment) {
        match *self {}
    }
}
