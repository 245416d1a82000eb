//! The durable state of a member: log, vote, identity and newest snapshot. It is on disk, in sled and plain files, or
//! in memory. Entries, votes and log ids are opaque bytes here.
//!
//! # Durability
//!
//! Raft counts a vote or an entry as soon as a member has acknowledged it. So a member acknowledges a write only when
//! it is *on the device* and survives a power loss, not only a crash. These are not enough:
//!
//! - A write that returned. The data is in the operating system's cache.
//! - A `flush()` of sled that returned. On Linux it calls `sync_file_range`, which makes neither the file's size
//!   durable nor the data in the device's cache. sled never syncs its file `conf`, the files in `blobs/`, or its
//!   directory.
//! - An fsync that succeeds after one that failed. The operating system may have dropped the data of the first.
//!
//! The files below make writes durable:
//!
//! 1. `log_and_vote_writer.rs`: one thread writes all log entries and votes in the order of the calls. So a power loss
//!    leaves a prefix of the calls, and every acknowledged call is in it. After the first failure nothing is
//!    acknowledged any more ([`FirstFailure`]).
//! 2. `log_files.rs` appends each group of changes to the log, and syncs it before the changes are acknowledged.
//!    Everything is a change in the log: an entry, a vote, a truncation, a purge.
//! 3. `log_format.rs` and `log_recovery.rs` repeat the changes on opening, and detect lost data.
//! 4. `sled_store.rs` keeps the state at the start of the log, when old parts of it are purged.
//! 5. `snapshot_files.rs` and `identity_file.rs` write whole files: sync, rename, sync the directory.
//! 6. `data_dir.rs` lets one process at a time use the directory, and never starts empty under an old id.
//!    `identity_file.rs` and `seal.rs` notice a copy and a restored backup.
//! 7. `atomic_replace.rs` replaces everything at once, for disaster recovery, a migration and a new member.
//!
//! The log is read only once, on opening ([`RecoveredState`]). The caller keeps it in memory. Snapshots are read and
//! written piece by piece, because they can be as large as the rest of the process.

mod atomic_replace;
#[cfg(any(target_os = "linux", all(feature = "tls", target_vendor = "apple")))]
mod boot_id;
mod checksum;
mod data_dir;
mod disk_journal;
#[cfg(feature = "http")]
mod disk_usage;
mod durable_files;
mod error;
mod first_failure;
pub(crate) mod format_3;
#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
mod head_record;
mod identity_file;
mod journal_state;
mod log_and_vote_writer;
mod log_files;
mod log_format;
mod log_recovery;
#[cfg(any(test, feature = "test-support"))]
#[path = "tests/memory_journal.rs"]
mod memory_journal;
mod no_journal;
mod owner;
mod private_files;
mod record_file;
mod seal;
mod sled_store;
mod snapshot_files;
mod stored_snapshot;
#[cfg(any(test, feature = "test-support"))]
#[path = "tests/testing.rs"]
pub(crate) mod testing;
#[cfg(test)]
pub(crate) mod tests;

use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;

#[cfg(target_os = "linux")]
pub(crate) use self::boot_id::boot_id;
#[cfg(feature = "http")]
pub(crate) use self::disk_usage::DiskUsage;
pub use self::error::StorageError;
#[cfg(feature = "chaos")]
pub(crate) use self::identity_file::{FileId, IdentityFile};
#[cfg(any(test, feature = "chaos", feature = "test-support"))]
pub(crate) use self::journal_state::JournalState;
pub(crate) use self::{
    atomic_replace::move_into_place,
    checksum::verify_checksum,
    data_dir::DataDir,
    disk_journal::{DiskJournal, read_journal, write_journal},
    durable_files::{replace_file, try_lock},
    first_failure::FirstFailure,
    identity_file::{IdentityStore, LastStart, StoredIdentity},
    no_journal::NoJournal,
    record_file::RecordFile,
    sled_store::{TreeContent, read_trees},
    stored_snapshot::StoredSnapshot,
};
#[cfg(all(feature = "tls", any(target_os = "linux", target_vendor = "apple")))]
pub(crate) use self::{boot_id::parse_uuid, sled_store::restore_log_settings};
#[cfg(any(test, feature = "test-support"))]
pub(crate) use self::{log_files::LogSettings, memory_journal::MemoryJournal};

/// Called once, when a write is durable or has failed. On disk the writer thread calls it, in memory
/// [`Journal::append`] does. It must not block or panic.
pub(crate) type WriteCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Writes the content of a snapshot, piece by piece. It is called on a thread that may block.
pub(crate) type WriteSnapshot = Box<dyn FnOnce(&mut dyn io::Write) -> io::Result<()> + Send>;

/// The durable state of a member: log entries, vote and newest snapshot. Writes reach the disk in the order of the
/// calls, whatever their kind.
///
/// **Errors.** [`io::ErrorKind::InvalidInput`] means that the call was invalid (a gap in the log, for example). Nothing
/// was written then, and the journal still works. Any other error is final: this call and all later ones fail until the
/// process opens the directory again ([`failure`](Self::failure)). After that the failed write may be there or not.
///
/// **Cancelling.** If a call is dropped before it is queued, nothing is written. If it is dropped later, the write
/// still happens. So a call after a dropped one must be correct with and without its write.
#[async_trait]
pub(crate) trait Journal: Send + Sync + 'static {
    /// Adds entries, each with its index. The indexes must be consecutive and continue the log. A log that is empty and
    /// was never purged may start at any index.
    ///
    /// Returns when the entries are queued, and waits for room in the queue. `callback` is called when they are
    /// durable, in the order of the calls. It is not called if this returns an error.
    async fn append(&self, entries: Vec<(u64, Bytes)>, callback: WriteCallback) -> io::Result<()>;

    /// Replaces the vote. It is durable when this returns.
    async fn save_vote(&self, vote: Bytes) -> io::Result<()>;

    /// Replaces the log id of the last committed entry. It becomes durable with the next write of another kind or with
    /// [`close`](Self::close), and may be lost before that.
    async fn save_committed(&self, committed: Bytes) -> io::Result<()>;

    /// Removes the entries after this index; all entries if it is `None`. Durable when it returns.
    async fn truncate_after(&self, last_index: Option<u64>) -> io::Result<()>;

    /// Removes the entries up to and including this index. It may be beyond the end of the log, which then continues
    /// after it. Durable when it returns; the space is freed later.
    ///
    /// `log_id` is the caller's id of the last purged entry. It comes back in [`RecoveredState::purged`]. Nothing
    /// happens if at least as much was purged before.
    async fn purge(&self, last_index: u64, log_id: Bytes) -> io::Result<()>;

    /// Replaces the snapshot. The new one is durable when this returns. The old one is removed after that.
    async fn save_snapshot(&self, meta: Bytes, write: WriteSnapshot) -> io::Result<()>;

    /// The cluster uses this format version from now on. Programs that don't know it can't open the journal again. Returns
    /// false if the journal has the version already. Durable when it returns.
    async fn save_version(&self, version: u8) -> io::Result<bool>;

    /// Writes what is queued, closes the files and unlocks the directory. Later calls fail.
    async fn close(&self) -> io::Result<()>;

    /// The message of the first failed write, after which every write fails.
    fn failure(&self) -> Option<String>;
}

/// The content of a journal when it is opened.
#[derive(Default, Clone, PartialEq, Eq)]
pub(crate) struct RecoveredState {
    /// The last vote.
    pub(crate) vote: Option<Bytes>,
    /// The log id of the last committed entry, as far as it was durable.
    pub(crate) committed: Option<Bytes>,
    /// The last purged index, with the caller's log id.
    pub(crate) purged: Option<(u64, Bytes)>,
    /// The entries after that, without gaps.
    pub(crate) entries: Vec<(u64, Bytes)>,
    /// The newest snapshot.
    pub(crate) snapshot: Option<StoredSnapshot>,
}

impl fmt::Debug for RecoveredState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecoveredState")
            .field("vote", &self.vote)
            .field("committed", &self.committed)
            .field("purged", &self.purged)
            .field("entries", &self.entries.len())
            .field("first_index", &self.entries.first().map(|(index, _)| index))
            .field("snapshot", &self.snapshot)
            .finish()
    }
}

/// The error after [`Journal::close`].
pub(crate) fn closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the journal is closed; open the data directory again")
}

/// The error of an invalid call. Nothing was written.
fn invalid_call(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason.into())
}
