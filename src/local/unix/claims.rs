//! Locks that survive the deletion of the cluster's directory: read locks on single bytes of a directory above it.
//!
//! Each cluster directory has a range of offsets there. The server claims the first one, and clients claim one that stands for
//! their cluster id. A process first locks its offset, and then looks for other locks. So of two that conflict, at least one sees
//! the other.
//!
//! On Linux a lock belongs to the open file. On macOS it belongs to the process, which loses it when it closes any file of that
//! directory.

use std::{fs::File, io, ops::Range, path::PathBuf};

use nix::{
    fcntl::{FcntlArg, fcntl},
    libc::{self, off_t},
};

use crate::types::ClusterId;

/// The number of ranges, and of offsets in each one. Their product is a valid offset.
const SIZE: off_t = 1 << (off_t::BITS / 2 - 1);

/// The range of one cluster directory.
#[derive(Clone)]
pub(super) struct Claims {
    anchor: PathBuf,
    start: off_t,
}

/// Ends when it is dropped.
pub(super) struct Claim(File);

impl Claims {
    /// `key` tells this cluster directory from others below the anchor.
    pub(super) fn new(anchor: PathBuf, key: &[u8]) -> Self {
        Self { anchor, start: hash(key, SIZE) * SIZE }
    }

    /// Whether another server runs. Its directory may have been deleted.
    pub(super) fn has_server(&self) -> io::Result<bool> {
        self.open()?.sees_lock(self.start..self.start + 1)
    }

    /// `None` if another server runs.
    pub(super) fn claim_server(&self) -> io::Result<Option<Claim>> {
        let claim = self.open()?;
        claim.lock(self.start)?;
        Ok((!claim.sees_lock(self.start..self.start + 1)?).then_some(claim))
    }

    /// `None` if a client of another cluster runs.
    pub(super) fn claim_cluster(&self, cluster: ClusterId) -> io::Result<Option<Claim>> {
        // Neither of the ranges beside it is empty: a length of 0 would mean all offsets.
        let own = self.start + 2 + hash(cluster.to_string().as_bytes(), SIZE - 3);
        let claim = self.open()?;
        claim.lock(own)?;
        let has_others =
            claim.sees_lock(self.start + 1..own)? || claim.sees_lock(own + 1..self.start + SIZE)?;
        Ok((!has_others).then_some(claim))
    }

    fn open(&self) -> io::Result<Claim> {
        File::open(&self.anchor).map(Claim)
    }
}

impl Claim {
    /// Nothing can be in the way: a write lock would need a directory that is open for writing.
    fn lock(&self, offset: off_t) -> io::Result<()> {
        let lock = byte_lock(false, offset..offset + 1);
        #[cfg(target_os = "linux")]
        fcntl(&self.0, FcntlArg::F_OFD_SETLK(&lock))?;
        #[cfg(not(target_os = "linux"))]
        fcntl(&self.0, FcntlArg::F_SETLK(&lock))?;
        Ok(())
    }

    /// Whether there is a lock in this range, other than this one.
    fn sees_lock(&self, range: Range<off_t>) -> io::Result<bool> {
        let mut lock = byte_lock(true, range);
        #[cfg(target_os = "linux")]
        fcntl(&self.0, FcntlArg::F_OFD_GETLK(&mut lock))?;
        #[cfg(not(target_os = "linux"))]
        fcntl(&self.0, FcntlArg::F_GETLK(&mut lock))?;
        Ok(lock.l_type != libc::F_UNLCK as libc::c_short)
    }
}

fn byte_lock(is_write: bool, range: Range<off_t>) -> libc::flock {
    libc::flock {
        l_type: (if is_write { libc::F_WRLCK } else { libc::F_RDLCK }) as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: range.start,
        l_len: range.end - range.start,
        l_pid: 0,
    }
}

/// A number below `limit`. All releases must compute the same.
fn hash(bytes: &[u8], limit: off_t) -> off_t {
    (crc32fast::hash(bytes) >> 1) as off_t % limit
}
