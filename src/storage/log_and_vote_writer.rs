//! The writer thread: writes log entries and votes to disk.
//!
//! It takes all queued changes as one group, writes and syncs them once, and then calls the callbacks in order (group
//! commit). A group grows while the disk is busy with the one before. So all changes that wait for a sync share it.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;
use tokio::sync::mpsc::Receiver;

use super::{
    DataDir, FirstFailure, WriteCallback, closed_error,
    head_record::{Change, HeadRecord},
    log_files::LogFiles,
    log_format,
    sled_store::SledStore,
};
use crate::types::limits::STORAGE_QUEUE_MAX;

pub(super) enum WriterMessage {
    Write(QueuedWrite),
    Close(WriteCallback),
}

pub(super) struct QueuedWrite {
    /// The newest committed log id when the write was queued.
    pub(super) committed: Option<Bytes>,
    pub(super) change: Change,
    pub(super) callback: WriteCallback,
}

/// The newest committed log id. It is written together with the next other write, because it needs no sync of its own.
#[derive(Debug, Default)]
pub(super) struct PendingCommitted(Mutex<Option<Bytes>>);

impl PendingCommitted {
    pub(super) fn set(&self, committed: Bytes) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(committed);
    }

    pub(super) fn take(&self) -> Option<Bytes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

pub(super) struct WriterThread {
    pub(super) store: SledStore,
    pub(super) log: LogFiles,
    /// The state after the last group.
    pub(super) head: HeadRecord,
    pub(super) first_failure: Arc<FirstFailure>,
    pub(super) committed: Arc<PendingCommitted>,
    pub(super) data_dir: Arc<DataDir>,
}

impl WriterThread {
    /// Writes until a `Close` arrives or all senders are dropped.
    pub(super) fn run(mut self, mut queue: Receiver<WriterMessage>) {
        let mut close_callback = None;
        while close_callback.is_none()
            && let Some(first) = queue.blocking_recv()
        {
            close_callback = self.commit_group(first, &mut queue);
        }
        self.stop(queue, close_callback);
    }

    /// Writes the first message and all that are queued behind it. Returns the callback of a `Close` among them.
    fn commit_group(
        &mut self,
        first: WriterMessage,
        queue: &mut Receiver<WriterMessage>,
    ) -> Option<WriteCallback> {
        let before = self.head.clone();
        let mut group = Vec::new();
        let mut callbacks = Vec::new();
        let mut close_callback = None;
        let mut next = Some(first);
        while let Some(message) = next {
            let QueuedWrite { committed, change, callback } = match message {
                WriterMessage::Write(write) => write,
                WriterMessage::Close(callback) => {
                    close_callback = Some(callback);
                    break;
                }
            };
            if let Some(committed) = committed {
                let _ = self.add_change(&Change::SaveCommitted(committed), &mut group);
            }
            callbacks.push((callback, self.add_change(&change, &mut group)));
            next = if callbacks.len() < STORAGE_QUEUE_MAX { queue.try_recv().ok() } else { None };
        }
        let outcome = self.run_unless_failed(|writer| writer.write_group(&before, &group));
        for (callback, result) in callbacks {
            callback(outcome.as_ref().map_or_else(|_| self.first_failure.check(), |()| result));
        }
        // No caller waits for this. A failure is remembered.
        let _ = self.run_unless_failed(|writer| {
            writer.log.write_acknowledged(writer.head.group)?;
            writer.log.release_purged(&writer.head, &writer.store)
        });
        close_callback
    }

    /// Runs some writes, unless a write has failed before, here or in the snapshot files. If one fails elsewhere
    /// meanwhile, these fail, too.
    fn run_unless_failed(&mut self, write: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        self.first_failure.check()?;
        let outcome = catch_unwind(AssertUnwindSafe(|| write(self)))
            .unwrap_or_else(|_| Err(io::Error::other("the storage thread panicked")));
        outcome.map_err(|error| self.first_failure.record(&error))?;
        self.first_failure.check()
    }

    /// Adds a change to a group. An invalid one is an error, and adds nothing.
    fn add_change(&mut self, change: &Change, group: &mut Vec<u8>) -> io::Result<()> {
        self.head.apply(change)?;
        log_format::encode_change(change, group);
        Ok(())
    }

    /// Makes a group of changes durable. `before` is the state without them.
    fn write_group(&mut self, before: &HeadRecord, group: &[u8]) -> io::Result<()> {
        if group.is_empty() {
            return Ok(());
        }
        self.head.group += 1;
        self.log.write_group(before, group)
    }

    /// Closes the files, unlocks the directory, and fails the writes that are still queued.
    fn stop(mut self, mut queue: Receiver<WriterMessage>, close_callback: Option<WriteCallback>) {
        queue.close();
        // It was not written with another write.
        let before = self.head.clone();
        let mut group = Vec::new();
        if let Some(committed) = self.committed.take() {
            let _ = self.add_change(&Change::SaveCommitted(committed), &mut group);
        }
        let synced = self.run_unless_failed(|writer| {
            writer.write_group(&before, &group)?;
            writer.log.write_acknowledged(writer.head.group)
        });

        let Self { store, log, head, first_failure, data_dir, .. } = self;
        let closed = [log.close(), store.close()].into_iter().collect::<io::Result<()>>();
        let outcome = closed.map_err(|error| first_failure.record(&error)).and(synced);

        // After a failure, the last group may not be durable.
        data_dir.seal_closed_log(if outcome.is_ok() { Some(head.group) } else { None });
        data_dir.unlock();

        if let Some(callback) = close_callback {
            callback(outcome);
        }
        while let Ok(message) = queue.try_recv() {
            let (WriterMessage::Write(QueuedWrite { callback, .. }) | WriterMessage::Close(callback)) =
                message;
            callback(Err(closed_error()));
        }
    }
}
