//! [`DirectoryLock`]: the lock of a data directory. It may be [kept](KeptLock) after its agent has stopped. Then it refuses other
//! processes, and the next agent in this process takes it over.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Weak},
};

use super::{durable_files, identity_file::FileId};
use crate::runtime::{KeptLock, lock};

/// If this process starts a program while it closes the directory, the new process has the lock for a moment, too.
const WAIT_MS: u32 = 200;

/// The locks that are kept, and that no agent uses.
static UNUSED: Mutex<Vec<(LockId, Weak<KeptLock>)>> = Mutex::new(Vec::new());

#[derive(Debug, Clone, PartialEq, Eq)]
struct LockId {
    /// A forked child has the list of its parent.
    process: u32,
    path: PathBuf,
    file: FileId,
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    id: LockId,
    pub(super) kept: Arc<KeptLock>,
    /// Whether this process has had the lock before. Then work under the leases of the last start may still run.
    pub(super) is_taken_over: bool,
}

impl DirectoryLock {
    /// Locks this file at this path. `None` if another process or agent has the lock. Blocks.
    pub(super) fn take(file: File, path: &Path) -> io::Result<Option<Self>> {
        let absolute = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let id = LockId { process: std::process::id(), path: absolute, file: FileId::of(&file)? };
        if !durable_files::try_lock(&file)? {
            let unused = lock(&UNUSED).extract_if(.., |(other, _)| *other == id).last();
            if let Some(kept) = unused.and_then(|(_, kept)| kept.upgrade()) {
                return Ok(Some(Self { id, kept, is_taken_over: true }));
            }
            if !durable_files::lock_within(&file, WAIT_MS)? {
                return Ok(None);
            }
        }
        Ok(Some(Self { id, kept: KeptLock::new(file), is_taken_over: false }))
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        if Arc::strong_count(&self.kept) > 1 {
            let mut unused = lock(&UNUSED);
            unused.retain(|(_, kept)| kept.strong_count() > 0);
            unused.push((self.id.clone(), Arc::downgrade(&self.kept)));
        }
    }
}
