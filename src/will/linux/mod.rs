//! Wills as files, on Linux.

mod folder;
#[cfg(feature = "ends-with-process")]
mod holder;
#[cfg(test)]
#[path = "../tests/files.rs"]
mod tests;
mod watch;

#[cfg(feature = "ends-with-process")]
pub(super) use self::holder::Slot;
pub(super) use self::{folder::Folder, watch::Watch};

/// A build without the feature can execute wills, but can't write one.
#[cfg(not(feature = "ends-with-process"))]
pub(crate) enum Slot {}

#[cfg(not(feature = "ends-with-process"))]
impl Slot {
    pub(super) fn write(_: super::Entry) -> Result<Self, crate::types::Diagnostic> {
        Err(crate::types::text!["this build of the library can't prove that its process has ended"]
            .help("enable the cargo feature `ends-with-process`"))
    }
}
