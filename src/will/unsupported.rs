//! Other systems than Linux have no wills, because nothing there is known to keep a file lock when a process closes its descriptors.

use std::time::Duration;

use super::{EndedWill, Entry};
use crate::types::{ClusterId, Diagnostic, text};

pub(crate) enum Slot {}

impl Slot {
    pub(super) async fn write(_: Entry) -> Result<Self, Diagnostic> {
        Err(text!["only Linux can prove that a process has ended"].help("choose a short ttl"))
    }
}

pub(crate) struct Folder;

impl Folder {
    pub(super) fn of_this_process() -> Self {
        Self
    }

    pub(super) async fn ended_wills(&self, _: ClusterId) -> Vec<EndedWill> {
        Vec::new()
    }

    pub(super) async fn remove_entries(&self, _: Vec<u128>, _: ClusterId) {}
}

pub(crate) struct Watch;

impl Watch {
    pub(super) fn start(_: &Folder, _: bool) -> Self {
        Self
    }

    pub(super) fn refresh(&mut self) -> Option<Duration> {
        None
    }

    pub(super) async fn changed(&mut self) {
        std::future::pending().await
    }
}
