//! A simulated disk with a write cache.
//!
//! It replaces the log files and sled, whose threads can't be simulated. `tests/integration/power_loss/` tests them. The
//! unit here is a call of the [`Journal`](crate::storage::Journal), and the cache is a list of calls, the oldest first:
//!
//! | event | the content of the disk after it |
//! | --- | --- |
//! | a call is written | the call, at the end of the cache |
//! | the cache is synced | all its calls, on the device. Only then are they acknowledged |
//! | the process ends | device and cache, because the operating system has both |
//! | the power is cut | the device, some of the first calls of the cache, and maybe a part of the next one |
//! | the disk is opened | the cache is synced first, so that what is read is durable |
//! | the disk is wiped | nothing, not even an identity |
//! | a [copy](DiskCopy) is put on the disk | what device and cache had when the copy was made |
//!
//! A power cut can leave the first entries of an append. It leaves or drops every other call as a whole. Corruption of
//! unsynced data is found by its checksum and ends the recovered log, as on a real disk. With corrupt synced data the
//! disk can't be opened ([`DiskFault::Corrupt`]).
//!
//! Acknowledged data is there after reopening, unless the disk ignored syncs ([`DiskFault::IgnoreSyncs`]) or is
//! corrupt.
//!
//! The identity file is durable when its write returns: it is small, and replaced by renaming. It has the real content
//! ([`IdentityFile`]) and a simulated [`FileId`].

use std::{
    collections::VecDeque,
    hash::{Hash, Hasher},
    io,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::Notify;

use crate::{
    chaos::{
        executor::{Probability, Rng, RngStream},
        trace::{Digest, TraceEvent, Tracer, digest},
    },
    runtime::{self, injected_bug::injected},
    storage::{
        FileId, IdentityFile, IdentityStore, JournalState, LastStart, StorageError, StoredIdentity,
        closed_error,
    },
    types::{AgentName, ClusterId, NodeId},
};

/// How long a disk takes. Each time is random between its two bounds.
#[derive(Debug, Clone, PartialEq)]
pub struct DiskLatency {
    /// A group of writes to the cache. Default 10 µs to 100 µs.
    pub write: (Duration, Duration),
    /// A sync. Default 200 µs to 1 ms.
    pub sync: (Duration, Duration),
    /// The share of slow syncs, from 0 to 1. Default 0.01.
    pub slow: f64,
    /// A slow sync. Default 5 ms to 50 ms.
    pub slow_sync: (Duration, Duration),
}

impl Default for DiskLatency {
    fn default() -> Self {
        let us = Duration::from_micros;
        Self {
            write: (us(10), us(100)),
            sync: (us(200), us(1_000)),
            slow: 0.01,
            slow_sync: (us(5_000), us(50_000)),
        }
    }
}

/// A fault of a disk. Each lasts until it is changed, or until the disk is [repaired](Self::Repair).
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub enum DiskFault {
    /// Everything takes this many times as long.
    Slow(u32),
    /// The next sync takes this much longer, but not longer than until the disk is repaired.
    Stall(Duration),
    /// Writes fail, because the disk is full.
    Full(bool),
    /// This share of the writes and syncs fails, from 0 to 1.
    FailSome(f64),
    /// Syncs report success without doing anything. A power cut then loses acknowledged data.
    IgnoreSyncs(bool),
    /// A power cut corrupts this share of the unsynced calls that it leaves, from 0 to 1.
    CorruptUnsynced(f64),
    /// Synced data is corrupt, and the disk can't be opened.
    Corrupt(bool),
    /// Ends all faults.
    Repair,
    /// Each sync takes this much longer.
    SyncTime(Duration),
}

/// A call of the journal that changes its content.
#[derive(Debug, Clone, Hash)]
pub(super) enum JournalCall {
    Append(Vec<(u64, Bytes)>),
    Vote(Bytes),
    Committed(Bytes),
    TruncateAfter(Option<u64>),
    Purge(u64, Bytes),
    Snapshot(Bytes, Bytes),
}

impl JournalCall {
    /// An invalid call changes nothing.
    pub(super) fn apply(self, content: &mut JournalState) -> io::Result<()> {
        match self {
            Self::Append(entries) => return content.append(entries),
            Self::Vote(vote) => content.save_vote(vote),
            Self::Committed(committed) => content.save_committed(committed),
            Self::TruncateAfter(last) => return content.truncate_after(last),
            Self::Purge(last_index, log_id) => return content.purge(last_index, log_id),
            Self::Snapshot(meta, data) => content.save_snapshot(meta, data),
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct ActiveFaults {
    slow: u32,
    stall: Duration,
    sync_time: Duration,
    full: bool,
    fail_some: Probability,
    ignores_syncs: bool,
    corrupt_unsynced: Probability,
    is_corrupt: bool,
}

/// How a disk is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CopyMethod {
    /// File by file, as a backup. The copies are other files.
    Files,
    /// As a whole, as a snapshot of a volume or the image of a machine. The copy can't be told from the original.
    Volume,
}

/// The content of a disk at one moment.
#[derive(Clone, PartialEq)]
pub(super) struct DiskCopy {
    content: JournalState,
    identity: Option<SimIdentityFile>,
}

impl DiskCopy {
    /// The member whose data it is, and the number of its last start.
    pub(super) fn last_start(&self) -> Option<(NodeId, u64)> {
        self.identity
            .as_ref()
            .map(|SimIdentityFile { content, .. }| (content.identity.node_id, content.start_number))
    }
}

#[derive(Clone, PartialEq)]
struct SimIdentityFile {
    content: IdentityFile,
    /// The file that it is in.
    file: FileId,
}

struct DiskState {
    agent: usize,
    device: JournalState,
    cache: VecDeque<JournalCall>,
    identity: Option<SimIdentityFile>,
    /// From when the identity was read.
    last_start: LastStart,
    /// The number of files that were created.
    files: u64,
    /// Whether it is a copy with which no member has started yet.
    is_unchecked_copy: bool,
    /// The number of the current opening.
    opening: u64,
    faults: ActiveFaults,
    latency: DiskLatency,
    rng: Rng,
}

/// The disk of one machine. Clones are the same disk.
#[derive(Clone)]
pub(crate) struct SimDisk {
    agent: usize,
    tracer: Tracer,
    state: Arc<Mutex<DiskState>>,
    repaired: Arc<Notify>,
    /// Locked by the sync that stalls. All others wait behind it.
    stalled: Arc<tokio::sync::Mutex<()>>,
}

impl SimDisk {
    /// An empty disk.
    pub(crate) fn new(seed: u64, agent: usize, latency: DiskLatency, tracer: Tracer) -> Self {
        let state = DiskState {
            agent,
            device: JournalState::default(),
            cache: VecDeque::new(),
            identity: None,
            last_start: LastStart::default(),
            files: 0,
            is_unchecked_copy: false,
            opening: 0,
            faults: ActiveFaults::default(),
            latency,
            rng: Rng::of_each(seed, RngStream::Disk, agent, 0),
        };
        Self {
            agent,
            tracer,
            state: Arc::new(Mutex::new(state)),
            repaired: Arc::default(),
            stalled: Arc::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note_failure(&self, error: &io::Error) {
        self.tracer.note(TraceEvent::DiskFailed { agent: self.agent, error: error.to_string() });
    }

    /// Starts or ends a fault.
    pub(crate) fn fault(&self, fault: DiskFault) {
        let faults = &mut self.state().faults;
        match fault {
            DiskFault::Slow(times) => faults.slow = times,
            DiskFault::Stall(span) => faults.stall = span,
            DiskFault::SyncTime(span) => faults.sync_time = span,
            DiskFault::Full(full) => faults.full = full,
            DiskFault::FailSome(share) => faults.fail_some = Probability::of(share),
            DiskFault::IgnoreSyncs(ignores) => faults.ignores_syncs = ignores,
            DiskFault::CorruptUnsynced(share) => faults.corrupt_unsynced = Probability::of(share),
            DiskFault::Corrupt(corrupt) => faults.is_corrupt = corrupt,
            DiskFault::Repair => {
                *faults = ActiveFaults::default();
                self.repaired.notify_waiters();
            }
        }
    }

    /// Cuts the power: drops calls of the cache.
    pub(crate) fn cut_power(&self) {
        let mut state = self.state();
        let DiskState { device, cache, faults, rng, .. } = &mut *state;
        let calls = cache.len();
        let whole = rng.below(calls as u64 + 1);
        let mut survived = 0;
        for (at, call) in cache.drain(..).enumerate() {
            // This call is corrupt, or the record that ends it.
            if at as u64 > whole || rng.happens(faults.corrupt_unsynced) {
                break;
            }
            let survives = match call {
                call if (at as u64) < whole => Some(call),
                JournalCall::Append(mut entries) => {
                    entries.truncate(rng.below(entries.len() as u64) as usize);
                    (!entries.is_empty()).then_some(JournalCall::Append(entries))
                }
                _ => None,
            };
            if let Some(call) = survives {
                // This can't fail: the call was valid when it was written, and all calls before it are there.
                let _ = call.apply(device);
                survived = at + 1;
            }
        }
        drop(state);
        self.tracer.note(TraceEvent::PowerCut { agent: self.agent, survived, lost: calls - survived });
    }

    /// Opens the disk, and closes every earlier opening. Returns the number of this opening and the content.
    pub(super) fn open(&self) -> Result<(u64, JournalState), StorageError> {
        let mut state = self.state();
        if state.faults.is_corrupt {
            return Err(StorageError::Corrupted {
                path: self.path("log"),
                detail: "the simulated disk is corrupt".to_owned(),
            });
        }
        let DiskState { device, cache, opening, .. } = &mut *state;
        for call in cache.drain(..) {
            let _ = call.apply(device);
        }
        *opening += 1;
        Ok((*opening, device.clone()))
    }

    /// Closes an opening.
    pub(super) fn close(&self, opening: u64) {
        let mut state = self.state();
        if state.opening == opening {
            state.opening += 1;
        }
    }

    /// Replaces the disk by an empty one. Its faults stay.
    pub(crate) fn wipe(&self) {
        self.put(DiskCopy { content: JournalState::default(), identity: None }, CopyMethod::Volume);
    }

    /// Copies the device, with all calls in the cache.
    pub(super) fn copy(&self) -> DiskCopy {
        let state = self.state();
        let mut content = state.device.clone();
        for call in state.cache.iter().cloned() {
            let _ = call.apply(&mut content);
        }
        DiskCopy { content, identity: state.identity.clone() }
    }

    /// Replaces the content of the disk by this copy. Its faults stay.
    pub(super) fn put(&self, copy: DiskCopy, method: CopyMethod) {
        let mut state = self.state();
        state.device = copy.content;
        state.cache.clear();
        state.identity = copy.identity;
        state.opening += 1;
        state.is_unchecked_copy = state.identity.is_some();
        if method == CopyMethod::Files {
            let file = state.create_file();
            state.identity.iter_mut().for_each(|identity| identity.file = file.clone());
        }
    }

    /// Whether the disk is a copy, and no member has started with it yet.
    pub(crate) fn is_unchecked_copy(&self) -> bool {
        self.state().is_unchecked_copy
    }

    /// See [`Journal::save_version`](crate::storage::Journal::save_version).
    pub(super) fn save_version(&self, version: u8) -> io::Result<bool> {
        let is_new = self.version() < version;
        if is_new {
            self.change_identity(|old| IdentityFile { version, ..old }).map_err(io::Error::other)?;
        }
        Ok(is_new)
    }

    /// The format version that a program must know to use the disk.
    pub(crate) fn version(&self) -> u8 {
        self.state().identity.as_ref().map_or(0, |identity| identity.content.version)
    }

    /// The member whose data is on the disk.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.state().identity.as_ref().map(|identity| identity.content.identity.node_id)
    }

    /// The cluster to which the data on the disk belongs.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.state().identity.as_ref()?.content.identity.cluster_id
    }

    fn path(&self, what: &str) -> PathBuf {
        PathBuf::from(format!("agent-{}/{what}", self.agent))
    }

    /// The identity on the disk. An unused disk gets this node id.
    pub(super) fn identity(&self, name: &AgentName, new_node_id: NodeId) -> StoredIdentity {
        let mut state = self.state();
        injected!(EmptyDiskKeepsNodeId => let new_node_id = NodeId::from_bits(digest(name.as_str())));
        let SimIdentityFile { content, file } = match state.identity.clone() {
            Some(identity) => identity,
            None => state.write_identity(IdentityFile::new(StoredIdentity::new(new_node_id, name))),
        };
        state.last_start = content.last_start(&file);
        content.identity
    }

    /// Changes the content of the identity file.
    fn change_identity(
        &self,
        change: impl FnOnce(IdentityFile) -> IdentityFile,
    ) -> Result<SimIdentityFile, StorageError> {
        let written = {
            let mut state = self.state();
            let old = state.identity.as_ref().map(|identity| identity.content.clone());
            match (state.write_fails(), old) {
                (None, Some(old)) => {
                    let new = change(old);
                    Ok(state.write_identity(new))
                }
                (error, _) => Err(error.unwrap_or_else(closed_error)),
            }
        };
        written.map_err(|source| {
            self.note_failure(&source);
            StorageError::Io { path: self.path("identity"), operation: "write", source: source.into() }
        })
    }

    /// How long the next group of writes takes.
    pub(super) fn write_time(&self) -> Duration {
        let mut state = self.state();
        let latency = state.latency.write;
        state.span(latency)
    }

    /// How long the next sync takes.
    pub(super) fn sync_time(&self) -> Duration {
        let mut state = self.state();
        let slow = Probability::of(state.latency.slow);
        let latency = if state.rng.happens(slow) { state.latency.slow_sync } else { state.latency.sync };
        state.span(latency) + state.faults.sync_time
    }

    /// Waits while the disk stalls.
    pub(super) async fn stall(&self) {
        let _turn = self.stalled.lock().await;
        let stall = std::mem::take(&mut self.state().faults.stall);
        if !stall.is_zero() {
            runtime::select2(self.repaired.notified(), runtime::sleep(stall)).await;
        }
    }

    /// How long writing a snapshot of this size takes.
    pub(super) fn snapshot_time(&self, bytes: usize) -> Duration {
        // 100 MB a second.
        Duration::from_nanos(bytes as u64 * 10) * self.state().faults.slow.max(1)
    }

    /// Writes calls to the cache. When it fails, some of the first calls may be written.
    pub(super) fn write(&self, opening: u64, calls: Vec<JournalCall>) -> io::Result<()> {
        let mut digest = Digest::default();
        calls.hash(&mut digest);
        let count = calls.len();
        {
            let mut state = self.state();
            if state.opening != opening {
                return Err(closed_error());
            }
            if let Some(error) = state.write_fails() {
                let some = state.rng.below(count as u64) as usize;
                state.cache.extend(calls.into_iter().take(some));
                drop(state);
                self.note_failure(&error);
                return Err(error);
            }
            state.cache.extend(calls);
        }
        self.tracer.note(TraceEvent::Written { agent: self.agent, calls: count, digest: digest.finish() });
        Ok(())
    }

    /// Makes the cache durable. When it fails, the cache may be lost.
    pub(super) fn sync(&self, opening: u64) -> io::Result<()> {
        let mut state = self.state();
        if state.opening != opening {
            return Err(closed_error());
        }
        let DiskState { device, cache, faults, rng, .. } = &mut *state;
        if rng.happens(faults.fail_some) {
            if rng.below(2) == 0 {
                cache.clear();
            }
            drop(state);
            let error = io::Error::other("a simulated sync failed");
            self.note_failure(&error);
            return Err(error);
        }
        let ignored = faults.ignores_syncs;
        if !ignored {
            for call in cache.drain(..) {
                let _ = call.apply(device);
            }
        }
        drop(state);
        self.tracer.note(TraceEvent::Synced { agent: self.agent, ignored });
        Ok(())
    }
}

impl IdentityStore for SimDisk {
    fn save_identity(&self, identity: &StoredIdentity) -> Result<(), StorageError> {
        self.change_identity(|old| IdentityFile { identity: identity.clone(), ..old }).map(drop)
    }

    fn last_start(&self) -> LastStart {
        self.state().last_start
    }

    fn next_start_number(&self) -> Result<u64, StorageError> {
        let new = self.change_identity(IdentityFile::next_start)?;
        self.state().is_unchecked_copy = false;
        Ok(new.content.start_number)
    }
}

impl DiskState {
    /// A new file, different from all others in the simulation.
    fn create_file(&mut self) -> FileId {
        self.files += 1;
        FileId { created_ns: Some((self.agent as u64) << 32 | self.files), inode: None }
    }

    fn write_identity(&mut self, content: IdentityFile) -> SimIdentityFile {
        let file = self.create_file();
        let content = IdentityFile { file: file.clone(), ..content };
        self.identity.insert(SimIdentityFile { content, file }).clone()
    }

    fn span(&mut self, (least, most): (Duration, Duration)) -> Duration {
        let nanos = |span: Duration| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        let span = Duration::from_nanos(self.rng.between(nanos(least), nanos(most)));
        span * self.faults.slow.max(1)
    }

    fn write_fails(&mut self) -> Option<io::Error> {
        if self.faults.full {
            return Some(io::Error::new(io::ErrorKind::StorageFull, "the simulated disk is full"));
        }
        let fails = self.rng.happens(self.faults.fail_some);
        fails.then(|| io::Error::other("a simulated write failed"))
    }
}
