//! [`JobPipe`]: the pipe that the command inherits. `guard/leftovers.rs` says what for.

use std::{
    fs::File,
    io::{self, Read as _},
    os::{fd::OwnedFd, unix::fs::MetadataExt as _},
    path::PathBuf,
};

use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd, ioctl_fionbio};

/// The least number of the command's descriptor. Scripts use the small ones for files of their own, as in `exec 3>log`.
const DESCRIPTOR_MIN: i32 = 30;

/// The end of the pipe that only the guard has.
pub(super) struct JobPipe(File);

impl JobPipe {
    /// Also returns the other end, which each process inherits that starts before it is dropped.
    pub(super) fn new() -> io::Result<(Self, OwnedFd)> {
        let (reader, writer) = io::pipe()?;
        ioctl_fionbio(&reader, true)?;

        // The limit for open files may be lower.
        let inherited = fcntl_dupfd_cloexec(&writer, DESCRIPTOR_MIN).unwrap_or_else(|_| writer.into());
        fcntl_setfd(&inherited, FdFlags::empty())?;
        Ok((Self(OwnedFd::from(reader).into()), inherited))
    }

    /// Whether any process has the other end.
    pub(super) fn is_open(&self) -> bool {
        !matches!((&self.0).read(&mut [0; 4096]), Ok(0))
    }

    /// Where the links in `/proc/<pid>/fd` to this pipe lead.
    pub(super) fn link_target(&self) -> Option<PathBuf> {
        Some(format!("pipe:[{}]", self.0.metadata().ok()?.ino()).into())
    }
}
