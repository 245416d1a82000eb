//! Systems other than Linux have no such timer.

use std::time::Duration;

use crate::types::{Diagnostic, text};

#[derive(Clone, Copy)]
pub(crate) enum ProcessTimer {}

pub(crate) struct Alarm(ProcessTimer);

impl ProcessTimer {
    pub(super) fn start() -> Result<Self, Diagnostic> {
        Err(text!["it needs a timer that only Linux has"]
            .help("run the program on Linux, or protect the resource with a fence instead"))
    }

    pub(super) fn arm(self, _: impl FnOnce() -> Duration) -> Alarm {
        Alarm(self)
    }
}

impl Alarm {
    pub(super) fn postpone(&mut self, _: impl FnOnce() -> Duration) {
        match self.0 {}
    }
}
