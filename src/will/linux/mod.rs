//! Wills as files, on Linux.

mod folder;
mod holder;
#[cfg(test)]
#[path = "../tests/files.rs"]
mod tests;
mod watch;

pub(super) use self::{folder::Folder, holder::Slot, watch::Watch};
