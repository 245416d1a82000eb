//! Internal parts that tests and benchmarks outside `src/` use (feature `test-support`):
//!
//! - the storage, for `tests/integration/power_loss`, which kills a writing process and removes everything that was not
//!   synced;
//! - the lease table, for `benches/table.rs`;
//! - the check of the planner, for `tests/chaos`;
//! - the artificial format version, for tests with agents of two releases;
//! - tokio's paused clock, for integration tests in simulated time;
//! - the fuzz targets, for the fuzzer and `tests/fuzz_corpora.rs`.

use std::{io, path::Path};

use bytes::Bytes;

use crate::{
    Agent, agent, codec, lease, migration, raft, state_machine,
    storage::{
        self, DiskJournal, Journal as _, LogSettings, StorageError,
        testing::{open_journal, read_all, write_all},
    },
    transport,
    types::{ClusterId, LeaseId},
    write_lease,
};
pub use crate::{agent::every_cluster::check_planner_on_every_cluster, state_machine::bench::TableBench};

/// A format version that only exists in tests. `src/codec/tests/artificial_version.rs` says what it changes.
pub const ARTIFICIAL_VERSION: u8 = codec::artificial_version::ARTIFICIAL_VERSION;

/// Makes this thread part of a program that knows this format version as the newest one: the present one, or the
/// artificial one.
pub fn set_newest_version(version: u8) {
    codec::artificial_version::set_newest_version(version);
}

/// Sends the command that the artificial version adds: the next grant skips this many tokens.
///
/// # Errors
/// The agent doesn't lead, or the cluster doesn't use the artificial version yet.
pub async fn skip_tokens(agent: &Agent, count: u64) -> Result<(), String> {
    agent.skip_tokens(count).await
}

/// Makes the agents and clients that this thread starts follow the paused clock of its tokio runtime.
/// `src/runtime/tests/paused_clock.rs` has the conditions.
#[cfg(feature = "chaos")]
pub fn follow_paused_clock(seed: u64) {
    crate::runtime::paused_clock::follow(seed);
}

/// A function that must return for all bytes.
pub type FuzzTarget = fn(&[u8]);

/// All fuzz targets with their names.
pub const FUZZ_TARGETS: &[(&str, FuzzTarget)] = &[
    ("frames", transport::fuzz::frames),
    ("handshake", transport::fuzz::handshake),
    ("messages", agent::fuzz::messages),
    ("migration", migration::fuzz::directory),
    ("records", records),
    ("snapshots", snapshots),
    ("table", state_machine::fuzz::table),
    ("texts", texts),
];

fn records(bytes: &[u8]) {
    match bytes.split_first() {
        Some((..=207, rest)) => storage::fuzz::record(rest),
        Some((208..=223, rest)) => lease::fuzz::fence_file(rest),
        Some((_, rest)) => raft::fuzz::log(rest),
        None => {}
    }
}

fn snapshots(bytes: &[u8]) {
    match bytes.split_first() {
        Some((..=223, rest)) => state_machine::fuzz::snapshot(rest),
        Some((_, rest)) => storage::fuzz::snapshot_file(rest),
        None => {}
    }
}

/// The formats that have a parser of their own, instead of the codec.
fn texts(bytes: &[u8]) {
    match bytes.split_first() {
        Some((1, rest)) => ids(&String::from_utf8_lossy(rest)),
        Some((2, rest)) => lease::fuzz::worker_metadata(rest),
        #[cfg(feature = "object_store-0_14")]
        Some((3, rest)) => lease::fuzz::fenced_object(rest),
        #[cfg(feature = "tls")]
        Some((4, rest)) => transport::fuzz::credentials(rest),
        #[cfg(all(feature = "tls", any(target_os = "linux", target_vendor = "apple")))]
        Some((5, rest)) => crate::local::fuzz::host_line(rest),
        #[cfg(all(feature = "tls", any(target_os = "linux", target_vendor = "apple")))]
        Some((6, rest)) => crate::local::fuzz::endpoint_file(&String::from_utf8_lossy(rest)),
        Some((8, rest)) => write_lease::fuzz::token_file(rest),
        #[cfg(feature = "http")]
        Some((9, rest)) => crate::http::fuzz::request_part(rest),
        Some((10, rest)) => crate::will::fuzz::will_file(rest),
        _ => {}
    }
}

/// An id that is accepted stays the same when it is written and read again.
fn ids(text: &str) {
    if let Ok(id) = text.parse::<ClusterId>() {
        assert_eq!(id.to_string().parse().ok(), Some(id));
    }
    // A lease id is a secret, so its text has only the first digits.
    let _ = text.parse::<LeaseId>();
}

/// Calls the target with this name, if there is one.
pub fn fuzz(target: &str, bytes: &[u8]) {
    for (_, run) in FUZZ_TARGETS.iter().filter(|(name, _)| *name == target) {
        run(bytes);
    }
}

/// A journal on disk: log entries, vote and snapshot.
#[derive(Debug)]
pub struct Journal(DiskJournal);

/// The content of a journal when it was opened.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct RecoveredState {
    /// The last vote.
    pub vote: Option<Bytes>,
    /// The log id of the last committed entry, as far as it was durable.
    pub committed: Option<Bytes>,
    /// The last purged index, with the caller's log id.
    pub purged: Option<(u64, Bytes)>,
    /// The remaining entries.
    pub entries: Vec<(u64, Bytes)>,
    /// The metadata and the content of the snapshot.
    pub snapshot: Option<(Bytes, Bytes)>,
}

impl Journal {
    /// Opens a data directory and its journal, with small log files. Without `fdatasync`, a power loss loses acknowledged
    /// writes.
    ///
    /// # Errors
    /// [`StorageError`] when a file is missing or damaged.
    pub fn open(path: &Path, fdatasync: bool) -> Result<(Self, RecoveredState), StorageError> {
        let settings = LogSettings { file_bytes: 64 * 1024, fdatasync, sled_segment_bytes: 4 * 1024 };
        let (journal, recovered) = open_journal(path, settings)?;
        let snapshot = recovered.snapshot.as_ref().map(read_all).transpose();
        let recovered = RecoveredState {
            vote: recovered.vote,
            committed: recovered.committed,
            purged: recovered.purged,
            entries: recovered.entries,
            snapshot: snapshot.map_err(|source| StorageError::Io {
                path: path.to_owned(),
                operation: "read",
                source: source.into(),
            })?,
        };
        Ok((Self(journal), recovered))
    }

    /// Adds entries. `callback` is called when they are durable.
    ///
    /// # Errors
    /// If a write has failed before, or the journal is closed. This holds for all calls.
    pub async fn append(
        &self,
        entries: Vec<(u64, Bytes)>,
        callback: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> io::Result<()> {
        self.0.append(entries, Box::new(callback)).await
    }

    /// Replaces the vote.
    ///
    /// # Errors
    /// The same as for [`append`](Self::append).
    pub async fn save_vote(&self, vote: Bytes) -> io::Result<()> {
        self.0.save_vote(vote).await
    }

    /// Replaces the log id of the last committed entry. Durable with the next other write.
    ///
    /// # Errors
    /// The same as for [`append`](Self::append).
    pub async fn save_committed(&self, committed: Bytes) -> io::Result<()> {
        self.0.save_committed(committed).await
    }

    /// Removes the entries after this index.
    ///
    /// # Errors
    /// The same as for [`append`](Self::append).
    pub async fn truncate_after(&self, last_index: Option<u64>) -> io::Result<()> {
        self.0.truncate_after(last_index).await
    }

    /// Removes the entries up to and including this index.
    ///
    /// # Errors
    /// The same as for [`append`](Self::append).
    pub async fn purge(&self, last_index: u64, log_id: Bytes) -> io::Result<()> {
        self.0.purge(last_index, log_id).await
    }

    /// Replaces the snapshot.
    ///
    /// # Errors
    /// The same as for [`append`](Self::append).
    pub async fn save_snapshot(&self, meta: Bytes, data: Bytes) -> io::Result<()> {
        self.0.save_snapshot(meta, write_all(data)).await
    }

    /// The message of the first failed write, after which every write fails.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.0.failure()
    }

    /// Writes everything that is queued, and unlocks the directory.
    ///
    /// # Errors
    /// The same as for [`append`](Self::append).
    pub async fn close(&self) -> io::Result<()> {
        self.0.close().await
    }
}
