//! The journal on disk. It queues writes for the writer thread (`log_and_vote_writer.rs`).

use std::{env, fs, io, path::Path, sync::Arc, thread};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::{
    DataDir, FirstFailure, Journal, RecoveredState, StorageError, WriteCallback, WriteSnapshot, closed_error,
    head_record::{Change, HeadRecord},
    journal_state::LogState,
    log_and_vote_writer::{PendingCommitted, QueuedWrite, WriterMessage, WriterThread},
    log_files::{LogFiles, LogSettings},
    log_format, private_files,
    sled_store::{self, SledStore},
    snapshot_files::SnapshotFiles,
};
use crate::{runtime, types::limits::STORAGE_QUEUE_MAX};

/// A journal in a data directory.
///
/// If it is dropped without [`close`](Journal::close), the writer thread still writes what is queued and then ends. The
/// directory stays locked until then.
#[derive(Debug)]
pub(crate) struct DiskJournal {
    queue: mpsc::Sender<WriterMessage>,
    committed: Arc<PendingCommitted>,
    first_failure: Arc<FirstFailure>,
    /// Locked while a snapshot is written. The writer thread doesn't write snapshots: a large one would delay every
    /// vote.
    snapshots: Arc<tokio::sync::Mutex<SnapshotFiles>>,
    data_dir: Arc<DataDir>,
}

impl DiskJournal {
    /// Opens the journal of a directory whose identity was read. Creates it the first time. Blocks on the disk while it
    /// reads the whole log: call it through [`runtime::spawn_blocking`].
    ///
    /// # Errors
    /// [`StorageError`]. A missing or damaged file is always an error, and never replaced by an empty one.
    pub(crate) fn open(data_dir: &Arc<DataDir>) -> Result<(Self, RecoveredState), StorageError> {
        Self::open_with(data_dir, LogSettings::default())
    }

    /// As [`open`](Self::open), with other settings for tests.
    pub(super) fn open_with(
        data_dir: &Arc<DataDir>,
        settings: LogSettings,
    ) -> Result<(Self, RecoveredState), StorageError> {
        ensure_log(data_dir, settings)?;
        let OpenFiles { store, log, head, snapshots, state } = OpenFiles::open(data_dir, settings)?;
        tracing::debug!(path = ?data_dir.path(), group = head.group, recovered = ?state, "the journal is open");

        let first_failure = Arc::new(FirstFailure::in_directory(data_dir.path()));
        let committed = Arc::new(PendingCommitted::default());
        let writer = WriterThread {
            store,
            log,
            head,
            first_failure: Arc::clone(&first_failure),
            committed: Arc::clone(&committed),
            data_dir: Arc::clone(data_dir),
        };
        let (queue, messages) = mpsc::channel(STORAGE_QUEUE_MAX);
        // A thread and not a task, because it blocks on the disk. It ends with `close` or with the last sender.
        let _ = thread::Builder::new()
            .name("leasehold-storage".to_owned())
            .spawn(move || writer.run(messages))
            .map_err(StorageError::io("start the writer thread for", &data_dir.log_dir()))?;
        let snapshots = Arc::new(tokio::sync::Mutex::new(snapshots));
        Ok((Self { queue, committed, first_failure, snapshots, data_dir: Arc::clone(data_dir) }, state))
    }

    /// Queues a write. Waits for room in the queue; if it is dropped meanwhile, nothing is written.
    async fn queue_write(&self, change: Change, callback: WriteCallback) -> io::Result<()> {
        self.first_failure.check()?;
        let permit = self.queue.reserve().await.map_err(|_| closed_error())?;
        let committed = self.committed.take();
        permit.send(WriterMessage::Write(QueuedWrite { committed, change, callback }));
        Ok(())
    }

    /// Queues a write and waits until it is durable.
    async fn write(&self, change: Change) -> io::Result<()> {
        let (callback, result) = result_callback();
        self.queue_write(change, callback).await?;
        result.await.unwrap_or_else(|_| Err(closed_error()))
    }
}

fn ensure_log(data_dir: &DataDir, settings: LogSettings) -> Result<(), StorageError> {
    data_dir.ensure_log(|dir| {
        SledStore::create(dir, settings.sled_segment_bytes)?;
        LogFiles::create(dir)
    })
}

fn result_callback() -> (WriteCallback, oneshot::Receiver<io::Result<()>>) {
    let (sender, receiver) = oneshot::channel();
    (Box::new(move |result| drop(sender.send(result))), receiver)
}

/// Reads the whole journal of a directory whose identity was loaded, and changes none of its files. The directory stays locked.
/// Blocks on the disk.
///
/// # Errors
/// As [`DiskJournal::open`].
pub(crate) fn read_journal(data_dir: &DataDir) -> Result<RecoveredState, StorageError> {
    // A container may have no room for temporary files but the data directory.
    let log_dir = data_dir.log_dir();
    let start = match read_start(&log_dir, &env::temp_dir()) {
        Err(StorageError::Io { .. }) => read_start(&log_dir, data_dir.path())?,
        start => start?,
    };

    let log = LogFiles::read(&log_dir, start)?;
    let snapshots = SnapshotFiles::find(data_dir.snapshots_dir(), log.head.snapshot_number)?;
    recovered_state(log, &snapshots)
}

/// Reads the state at the start of the log, from a copy that exists in `parent` for a moment.
fn read_start(log_dir: &Path, parent: &Path) -> Result<HeadRecord, StorageError> {
    let scratch = parent.join(format!("leasehold-{:016x}", runtime::random_u64()));
    private_files::create_dir(&scratch).map_err(StorageError::io("create the directory", &scratch))?;

    let start = sled_store::read_head_from_copy(log_dir, &scratch);
    let _ = fs::remove_dir_all(&scratch);
    start
}

fn recovered_state(log: LogState, snapshots: &SnapshotFiles) -> Result<RecoveredState, StorageError> {
    let HeadRecord { vote, committed, purged, .. } = log.head;
    Ok(RecoveredState { vote, committed, purged, entries: log.entries.into(), snapshot: snapshots.newest()? })
}

/// Creates the journal of a new directory with this content, and closes it. `snapshot` is the description and the content
/// of the snapshot; that of `state` is not used. The directory stays locked. Blocks on the disk.
///
/// # Errors
/// As [`DiskJournal::open`].
pub(crate) fn write_journal(
    data_dir: &DataDir,
    state: &RecoveredState,
    snapshot: Option<(Bytes, Bytes)>,
) -> Result<(), StorageError> {
    const ENTRIES_PER_GROUP: usize = 1_024;
    let settings = LogSettings::default();
    ensure_log(data_dir, settings)?;
    let OpenFiles { store, mut log, mut head, mut snapshots, .. } = OpenFiles::open(data_dir, settings)?;
    let write = || {
        let mut changes = Vec::new();
        if let Some((meta, content)) = snapshot {
            let number = snapshots.write(&meta, Box::new(move |output| output.write_all(&content)))?;
            changes.push(Change::NoteSnapshot(number));
        }
        changes.extend(state.vote.clone().map(Change::SaveVote));
        changes.extend(state.purged.clone().map(|(index, log_id)| Change::Purge(index, log_id)));
        changes.extend(state.entries.chunks(ENTRIES_PER_GROUP).map(|some| Change::Append(some.to_vec())));
        changes.extend(state.committed.clone().map(Change::SaveCommitted));
        for change in changes {
            let (before, mut group) = (head.clone(), Vec::new());
            head.apply(&change)?;
            head.group += 1;
            log_format::encode_change(&change, &mut group);
            log.write_group(&before, &group)?;
        }
        log.write_acknowledged(head.group)
    };
    let written = write();
    written.and(store.close()).and(log.close()).map_err(StorageError::io("write", &data_dir.log_dir()))
}

/// The files of a journal after recovery, and what is in them.
struct OpenFiles {
    store: SledStore,
    log: LogFiles,
    head: HeadRecord,
    snapshots: SnapshotFiles,
    state: RecoveredState,
}

impl OpenFiles {
    fn open(data_dir: &DataDir, settings: LogSettings) -> Result<Self, StorageError> {
        let log_dir = data_dir.log_dir();
        let store = SledStore::open(&log_dir, settings.sled_segment_bytes)?;
        let recover = || {
            let (log, content) = LogFiles::open(&log_dir, store.read_head()?, settings)?;
            let head = content.head.clone();
            let snapshots = SnapshotFiles::open(data_dir.snapshots_dir(), head.snapshot_number)?;
            let state = recovered_state(content, &snapshots)?;
            Ok((log, head, snapshots, state))
        };
        match recover() {
            Ok((log, head, snapshots, state)) => Ok(Self { store, log, head, snapshots, state }),
            Err(error) => {
                let _ = store.close();
                Err(error)
            }
        }
    }
}

#[async_trait]
impl Journal for DiskJournal {
    async fn append(&self, entries: Vec<(u64, Bytes)>, callback: WriteCallback) -> io::Result<()> {
        self.queue_write(Change::Append(entries), callback).await
    }

    async fn save_vote(&self, vote: Bytes) -> io::Result<()> {
        self.write(Change::SaveVote(vote)).await
    }

    async fn save_committed(&self, committed: Bytes) -> io::Result<()> {
        self.first_failure.check()?;
        if self.queue.is_closed() {
            return Err(closed_error());
        }
        self.committed.set(committed);
        Ok(())
    }

    async fn truncate_after(&self, last_index: Option<u64>) -> io::Result<()> {
        self.write(Change::TruncateAfter(last_index)).await
    }

    async fn purge(&self, last_index: u64, log_id: Bytes) -> io::Result<()> {
        self.write(Change::Purge(last_index, log_id)).await
    }

    async fn save_snapshot(&self, meta: Bytes, write: WriteSnapshot) -> io::Result<()> {
        let mut snapshots = Arc::clone(&self.snapshots).lock_owned().await;
        self.first_failure.check()?;
        let (first_failure, queue) = (Arc::clone(&self.first_failure), self.queue.clone());
        // The lock moves into the blocking task: if this future is dropped, the next caller still waits for the task.
        let written = runtime::spawn_blocking(move || {
            // The writer thread unlocks the directory when the last sender is dropped.
            let _queue = queue;
            let number = snapshots.write(&meta, write).map_err(|error| first_failure.record(&error))?;
            io::Result::Ok((number, snapshots))
        });
        let (number, snapshots) =
            written.await.map_err(|error| self.first_failure.record(&io::Error::other(error)))??;
        self.write(Change::NoteSnapshot(number)).await?;
        // The new snapshot counts. If an old one can't be removed, the next opening tries again.
        let queue = self.queue.clone();
        let removal = runtime::spawn_blocking(move || {
            let _queue = queue;
            snapshots.remove_older()
        });
        if let Ok(Err(error)) = removal.await {
            runtime::log_limited!(warn, %error, "an old snapshot could not be removed");
        }
        Ok(())
    }

    async fn save_version(&self, version: u8) -> io::Result<bool> {
        let data_dir = Arc::clone(&self.data_dir);
        let saved = runtime::spawn_blocking(move || data_dir.save_version(version).map_err(io::Error::other));
        let saved = saved.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        saved.map_err(|error| self.first_failure.record(&error))
    }

    async fn close(&self) -> io::Result<()> {
        // Wait for a snapshot that is being written: another process may use the directory after this.
        let _snapshots = self.snapshots.lock().await;
        let (callback, result) = result_callback();
        // This is sent after a failure as well, to end the thread and unlock the directory.
        self.queue.send(WriterMessage::Close(callback)).await.map_err(|_| closed_error())?;
        result.await.unwrap_or_else(|_| Err(closed_error()))
    }

    fn failure(&self) -> Option<String> {
        self.first_failure.message()
    }
}
