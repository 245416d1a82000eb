//! The file `identity`: which member a data directory belongs to.
//!
//! ```text
//! "leasehld"   8 bytes
//! body         encoded by the codec; its first byte is the format version
//! crc32        4 bytes, little endian, over everything before it
//! ```
//!
//! The checksum comes last and covers everything in every format version. So damage can be distinguished from an old
//! version.

use std::{
    fs::{File, Metadata},
    io,
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    checksum::{append_checksum, verify_checksum},
    error::StorageError,
};
use crate::{
    codec::{self, CodecError},
    runtime,
    types::{AgentName, ClusterId, NodeId},
};

/// The largest difference between two start numbers.
const START_STEP_MAX: u64 = 1 << 20;
/// Whether a copy of a file can have the original's time of creation on this system.
const COPY_KEEPS_CREATION_TIME: bool = cfg!(target_os = "macos");
const MAGIC: &[u8; 8] = b"leasehld";

/// The member that a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredIdentity {
    /// The member's id, given when the directory was first used.
    pub(crate) node_id: NodeId,
    /// The cluster that the member belongs to. `None` until it is founded or joined.
    pub(crate) cluster_id: Option<ClusterId>,
    /// The agent's name.
    pub(crate) agent: AgentName,
    /// The bootstrap plan that this member has promised to join. Opaque here, empty if there is none.
    pub(crate) bootstrap_plan: Bytes,
}

impl StoredIdentity {
    /// The identity of a new member.
    pub(crate) fn new(node_id: NodeId, agent: &AgentName) -> Self {
        Self { node_id, cluster_id: None, agent: agent.clone(), bootstrap_plan: Bytes::new() }
    }
}

/// The member's last start with this directory, as the directory knows it. A copy may have forgotten later ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LastStart {
    /// Each start has a larger number than the one before. 0 if there was none.
    pub(crate) number: u64,
    /// Whether the directory was copied or restored after it: its identity file is another file than the one that was
    /// written, or its seal is broken.
    pub(crate) is_copy: bool,
}

/// Where the identity of a member is stored: a data directory, or a simulated disk. Everything here blocks on the disk,
/// and is durable when it returns.
pub(crate) trait IdentityStore: Send + Sync + 'static {
    /// Replaces the identity.
    ///
    /// # Errors
    /// [`StorageError::OtherMember`] if the node id is not the stored one, and [`StorageError::Io`]. The old identity
    /// stays then.
    fn save_identity(&self, identity: &StoredIdentity) -> Result<(), StorageError>;

    /// The last start, from when the identity was read.
    fn last_start(&self) -> LastStart;

    /// Draws a larger start number, and stores it.
    ///
    /// # Errors
    /// [`StorageError::Io`].
    fn next_start_number(&self) -> Result<u64, StorageError>;
}

/// The content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdentityFile {
    pub(crate) identity: StoredIdentity,
    /// The log was created: from now on a missing log is lost data.
    pub(crate) log_created: bool,
    /// The number of the member's last start. Each start has a larger one; 0 before the first.
    pub(crate) start_number: u64,
    /// Only a part of the format: releases up to 0.2.0 have stored the boot of the machine here.
    pub(crate) boot: Option<String>,
    /// The file that this content was written to.
    pub(crate) file: FileId,
    /// The format version that the cluster uses. Programs that don't know it can't use the directory.
    pub(crate) version: u8,
}

/// Identifies a file on its disk. A copy of the file has another id, even if it preserves all times that a program can
/// set. A snapshot of the whole disk has the same.
///
/// Device numbers don't count: they can change when the machine restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileId {
    /// When the file was created, in nanoseconds since 1970. Not all file systems know it.
    pub(crate) created_ns: Option<u64>,
    /// Its number in the file system. Not all operating systems have it.
    pub(crate) inode: Option<u64>,
}

impl FileId {
    pub(super) fn of(file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let created_ns = creation_time(file)?.and_then(|time| u64::try_from(time.as_nanos()).ok());
        Ok(Self { created_ns, inode: inode(&metadata) })
    }

    pub(super) fn at(path: &Path) -> io::Result<Self> {
        Self::of(&File::open(path)?)
    }

    /// Whether both are the same file.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.is_same_where(other, COPY_KEEPS_CREATION_TIME)
    }

    /// The time alone decides if it is known and no copy keeps it, because some network file systems change their inodes.
    fn is_same_where(&self, other: &Self, copy_keeps_creation_time: bool) -> bool {
        let is_same_inode = self.inode == other.inode;
        match (self.created_ns, other.created_ns) {
            (Some(ours), Some(theirs)) => ours == theirs && (is_same_inode || !copy_keeps_creation_time),
            _ => is_same_inode,
        }
    }
}

/// The time since 1970, if it is known. Asks the kernel, because std doesn't with musl. The inode alone would miss many copies:
/// ext4 gives a new file the number of a deleted one.
#[cfg(target_os = "linux")]
fn creation_time(file: &File) -> io::Result<Option<Duration>> {
    use rustix::fs::{AtFlags, StatxFlags, statx};

    // An old kernel lacks the call, and a sandbox may forbid it.
    let Ok(found) = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::BTIME) else { return Ok(None) };
    if found.stx_mask & StatxFlags::BTIME.bits() == 0 {
        return Ok(None);
    }
    let seconds = u64::try_from(found.stx_btime.tv_sec).ok();
    Ok(seconds.map(|seconds| Duration::new(seconds, found.stx_btime.tv_nsec)))
}

#[cfg(not(target_os = "linux"))]
fn creation_time(file: &File) -> io::Result<Option<Duration>> {
    Ok(file.metadata()?.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok()))
}

#[cfg(unix)]
fn inode(metadata: &Metadata) -> Option<u64> {
    Some(std::os::unix::fs::MetadataExt::ino(metadata))
}

#[cfg(not(unix))]
fn inode(_: &Metadata) -> Option<u64> {
    None
}

impl IdentityFile {
    /// The content for a new member.
    pub(crate) fn new(identity: StoredIdentity) -> Self {
        let file = FileId::default();
        Self { identity, log_created: false, start_number: 0, boot: None, file, version: 0 }
    }

    /// The last start according to this content. `found` is the file in which it was found.
    pub(crate) fn last_start(&self, found: &FileId) -> LastStart {
        LastStart { number: self.start_number, is_copy: !self.file.is_same(found) }
    }

    /// The content for the next start. The steps are random, so that two agents that start with copies of one directory
    /// get different numbers.
    pub(crate) fn next_start(self) -> Self {
        let start_number = self.start_number.saturating_add(1 + runtime::random_u64() % START_STEP_MAX);
        Self { start_number, boot: None, ..self }
    }

    /// The bytes of the file.
    pub(super) fn encode(&self) -> Vec<u8> {
        append_checksum([&MAGIC[..], &codec::encode(self)].concat())
    }

    /// The format version in the bytes of a file, whichever it is. `None` if they are damaged.
    pub(super) fn format_of(bytes: &[u8]) -> Option<u8> {
        verify_checksum(bytes).ok()?.strip_prefix(MAGIC)?.first().copied()
    }

    /// Decodes the bytes of the file. `path` is for the error.
    pub(super) fn decode(path: &Path, bytes: &[u8]) -> Result<Self, StorageError> {
        let content = verify_checksum(bytes).map_err(|detail| StorageError::corrupted(path, detail))?;
        let Some(body) = content.strip_prefix(MAGIC) else {
            return Err(StorageError::corrupted(path, "it does not start like an identity file"));
        };
        let file: Self = codec::decode(body).map_err(|error| match error {
            CodecError::Version { found } => StorageError::format_version(path, found),
            other => StorageError::corrupted(path, other.to_string()),
        })?;
        if file.version > codec::newest_version() {
            return Err(StorageError::format_version(path, file.version));
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Older releases have stored the time from std.
    #[test]
    #[cfg(not(target_env = "musl"))]
    fn time_of_creation_equals_that_of_std() {
        let file = tempfile::tempfile().unwrap();
        let created = creation_time(&file).unwrap().map(|time| std::time::UNIX_EPOCH + time);
        assert_eq!(created, file.metadata().unwrap().created().ok());
    }

    #[test]
    fn inode_tells_a_copy_only_where_the_time_of_creation_does_not() {
        let original = FileId { created_ns: Some(1), inode: Some(2) };
        // The time, the inode, and whether it is the same file on Linux and on macOS.
        for (created_ns, inode, expected) in [
            (Some(1), 2, [true, true]),
            (Some(1), 3, [true, false]),
            (Some(9), 2, [false, false]),
            (None, 2, [true, true]),
            (None, 3, [false, false]),
        ] {
            let found = FileId { created_ns, inode: Some(inode) };
            assert_eq!(
                [false, true].map(|keeps| original.is_same_where(&found, keeps)),
                expected,
                "{found:?}"
            );
            assert_eq!(original.is_same(&found), expected[usize::from(cfg!(target_os = "macos"))]);
        }
    }
}
