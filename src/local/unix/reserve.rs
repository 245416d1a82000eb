//! [`Reserve`]: disk space that the server keeps for its own start, so that the job that frees a full disk can get its lease.
//!
//! The server deletes the reserve before it starts the agent, and takes back what is left afterwards. An agent that can't write stops,
//! and its next client starts it again. So that also helps an agent that runs while the disk fills up.
//!
//! The reserve has several files, because a disk can run out of inodes, too.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use rustix::fs::{FallocateFlags, fallocate};

use crate::runtime::file_system::free_space;

const PARTS: usize = 8;
/// The agent's log grows in smaller steps.
const PART_BYTES: u64 = 512 * 1024;
/// The parts that stay free for the agent while it runs on a full disk.
const PARTS_IN_USE: usize = 2;

/// See the module's documentation. Only for the process that has locked `server.lock`. Dropping it takes back all that is left.
pub(super) struct Reserve {
    directory: PathBuf,
    parts: usize,
    /// The number of parts before the start. The reserve gets more only if as much space stays free.
    parts_before: usize,
}

fn part(directory: &Path, number: usize) -> PathBuf {
    directory.join(format!("reserve-{number}"))
}

fn allocate(part: &Path) -> io::Result<()> {
    Ok(fallocate(File::create(part)?, FallocateFlags::empty(), 0, PART_BYTES)?)
}

/// The files of a full reserve.
pub(super) fn parts(directory: &Path) -> impl Iterator<Item = PathBuf> {
    (0..PARTS).map(move |number| part(directory, number))
}

/// Deletes one part, for a file that a client must create. Returns whether there was one.
pub(super) fn free_one_part(directory: &Path) -> bool {
    (0..PARTS).rev().any(|number| fs::remove_file(part(directory, number)).is_ok())
}

pub(super) fn is_lack_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether the disk has less space than the start of an agent may need.
pub(super) fn is_disk_full(directory: &Path) -> bool {
    free_space(directory).is_some_and(|free| free < PARTS_IN_USE as u64 * PART_BYTES)
}

impl Reserve {
    /// Frees the reserve of this directory.
    pub(super) fn release(directory: &Path) -> Self {
        let parts_before =
            (0..PARTS).filter(|number| fs::remove_file(part(directory, *number)).is_ok()).count();
        Self { directory: directory.to_owned(), parts: 0, parts_before }
    }

    /// Takes the space back after the start, and leaves some to the agent.
    pub(super) fn restore(&mut self) {
        self.grow(self.parts_before);
        if self.parts < self.parts_before {
            for _ in 0..PARTS_IN_USE.min(self.parts) {
                self.parts -= 1;
                let _ = fs::remove_file(part(&self.directory, self.parts));
            }
        }
        self.grow_if_there_is_room();
    }

    pub(super) fn grow_if_there_is_room(&mut self) {
        self.grow(0);
    }

    /// Takes the last free space for at most so many parts.
    fn grow(&mut self, parts_min: usize) {
        while self.parts < PARTS {
            let needed = (self.parts + 2).max(PARTS_IN_USE + 1) as u64 * PART_BYTES;
            if self.parts >= parts_min && !free_space(&self.directory).is_some_and(|free| free >= needed) {
                return;
            }
            let path = part(&self.directory, self.parts);
            if let Err(error) = allocate(&path) {
                tracing::debug!(%error, "the local cluster can't reserve more disk space");
                let _ = fs::remove_file(path);
                // The file system may be unable to allocate at all.
                if !is_lack_of_space(&error) {
                    self.parts = PARTS;
                }
                return;
            }
            self.parts += 1;
        }
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        self.grow(self.parts_before);
    }
}
