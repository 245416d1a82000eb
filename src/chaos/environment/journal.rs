//! A journal on a [`SimDisk`]. As on a real disk, one writer takes all queued calls as a group, writes them, syncs
//! them, and answers in order. The writer is a task of the machine: it stops while the machine is paused, and ends with
//! the process. Calls that were not written before that are lost.
//!
//! It replaces the log files and sled, because their writers have threads of their own. The tests in
//! `tests/integration/power_loss/` cover them with real files.

use std::{io, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::disk::{JournalCall, SimDisk};
use crate::{
    runtime::{
        self,
        failpoint::failpoint,
        injected_bug::{InjectedBug, injected, is_injected},
    },
    state_machine::LeaseTable,
    storage::{
        FirstFailure, Journal, JournalState, RecoveredState, StorageError, WriteCallback, WriteSnapshot,
        closed_error,
    },
    types::limits::STORAGE_QUEUE_MAX,
};

/// One opening of a disk.
pub(crate) struct SimJournal {
    disk: SimDisk,
    queue: mpsc::Sender<QueuedCall>,
    failure: Arc<FirstFailure>,
    /// One snapshot is written at a time.
    snapshots: tokio::sync::Mutex<()>,
}

struct QueuedCall {
    /// `None` closes the journal.
    call: Option<JournalCall>,
    callback: Option<WriteCallback>,
}

impl SimJournal {
    /// Opens the disk, and starts its writer in the current process.
    pub(crate) fn open(disk: &SimDisk) -> Result<(Self, RecoveredState), StorageError> {
        let (opening, content) = disk.open()?;
        let recovered = (&content).into();
        let (queue, receiver) = mpsc::channel(STORAGE_QUEUE_MAX);
        let failure = Arc::new(FirstFailure::default());
        let writer = SimJournalWriter { disk: disk.clone(), opening, failure: failure.clone(), content };
        drop(runtime::spawn(writer.run(receiver)));
        Ok((Self { disk: disk.clone(), queue, failure, snapshots: Default::default() }, recovered))
    }

    async fn send(&self, call: Option<JournalCall>, callback: Option<WriteCallback>) -> io::Result<()> {
        let room = self.queue.reserve().await.map_err(|_| closed_error())?;
        room.send(QueuedCall { call, callback });
        Ok(())
    }

    /// Queues the call, and waits until it is durable.
    async fn write(&self, call: JournalCall) -> io::Result<()> {
        self.failure.check()?;
        self.call(Some(call)).await
    }

    async fn call(&self, call: Option<JournalCall>) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.send(call, Some(Box::new(move |outcome| drop(sender.send(outcome))))).await?;
        receiver.await.unwrap_or_else(|_| Err(closed_error()))
    }
}

#[async_trait]
impl Journal for SimJournal {
    async fn append(&self, entries: Vec<(u64, Bytes)>, callback: WriteCallback) -> io::Result<()> {
        self.failure.check()?;
        self.send(Some(JournalCall::Append(entries)), Some(callback)).await
    }

    async fn save_vote(&self, vote: Bytes) -> io::Result<()> {
        injected!(VoteNotSaved => return Ok(()));
        self.write(JournalCall::Vote(vote)).await
    }

    async fn save_committed(&self, committed: Bytes) -> io::Result<()> {
        self.failure.check()?;
        self.send(Some(JournalCall::Committed(committed)), None).await
    }

    async fn truncate_after(&self, last: Option<u64>) -> io::Result<()> {
        self.write(JournalCall::TruncateAfter(last)).await
    }

    async fn purge(&self, last_index: u64, log_id: Bytes) -> io::Result<()> {
        self.write(JournalCall::Purge(last_index, log_id)).await
    }

    async fn save_snapshot(&self, meta: Bytes, write: WriteSnapshot) -> io::Result<()> {
        let mut data = Vec::new();
        write(&mut data)?;
        let data = Bytes::from(LeaseTable::snapshot_with_bug(&data).unwrap_or(data));
        let _turn = self.snapshots.lock().await;
        self.failure.check()?;
        // The snapshot is in its own file, whose write delays no other call. The log then refers to it.
        runtime::sleep(self.disk.snapshot_time(meta.len() + data.len())).await;
        self.write(JournalCall::Snapshot(meta, data)).await
    }

    async fn save_version(&self, version: u8) -> io::Result<bool> {
        self.failure.check()?;
        if self.disk.version() < version {
            runtime::sleep(self.disk.sync_time()).await;
            self.disk.stall().await;
        }
        self.disk.save_version(version).map_err(|error| self.failure.record(&error))
    }

    async fn close(&self) -> io::Result<()> {
        let _turn = self.snapshots.lock().await;
        self.call(None).await
    }

    fn failure(&self) -> Option<String> {
        self.failure.message()
    }
}

struct SimJournalWriter {
    disk: SimDisk,
    opening: u64,
    failure: Arc<FirstFailure>,
    /// The content after all calls so far. New calls are checked against it.
    content: JournalState,
}

impl SimJournalWriter {
    async fn run(mut self, mut queue: mpsc::Receiver<QueuedCall>) {
        let mut closed = None;
        // The last committed log id is written with the next call of another kind.
        let mut pending_commits = Vec::new();
        while closed.is_none() {
            let Some(first) = queue.recv().await else { break };
            let mut calls = std::mem::take(&mut pending_commits);
            let mut callbacks = Vec::new();
            let mut next = Some(first);
            while let Some(QueuedCall { call, callback }) = next {
                let Some(call) = call else {
                    closed = Some(callback);
                    break;
                };
                if let (JournalCall::Committed(_), Some(JournalCall::Committed(_))) = (&call, calls.last()) {
                    calls.pop();
                }
                calls.push(call);
                callbacks.extend(callback.map(|callback| (calls.len() - 1, callback)));
                next = if calls.len() < STORAGE_QUEUE_MAX { queue.try_recv().ok() } else { None };
            }
            if callbacks.is_empty() && closed.is_none() {
                pending_commits = calls;
                continue;
            }
            let answers = self.write_group(calls).await;
            for (at, callback) in callbacks {
                callback(match &answers {
                    Ok(refused) => refused
                        .iter()
                        .find(|(call, _)| *call == at)
                        .map_or(Ok(()), |(_, error)| Err(io::Error::new(error.kind(), error.to_string()))),
                    Err(_) => self.failure.check(),
                });
            }
        }
        self.stop(queue, closed.flatten());
    }

    /// Writes and syncs a group of calls. Returns the refused calls, by their positions in the group.
    async fn write_group(&mut self, calls: Vec<JournalCall>) -> io::Result<Vec<(usize, io::Error)>> {
        self.failure.check()?;
        let mut refused = Vec::new();
        let mut accepted = Vec::new();
        for (at, call) in calls.into_iter().enumerate() {
            match call.clone().apply(&mut self.content) {
                Ok(()) => accepted.push(call),
                Err(error) => refused.push((at, error)),
            }
        }
        if accepted.is_empty() {
            return Ok(refused);
        }
        runtime::sleep(self.disk.write_time()).await;
        self.disk.write(self.opening, accepted).map_err(|error| self.failure.record(&error))?;
        failpoint!(BeforeSync);
        runtime::sleep(self.disk.sync_time()).await;
        self.disk.stall().await;
        if !is_injected(InjectedBug::WritesNotSynced) {
            self.disk.sync(self.opening).map_err(|error| self.failure.record(&error))?;
        }
        failpoint!(AfterSync);
        Ok(refused)
    }

    /// Closes the disk, and refuses the calls that are still queued.
    fn stop(self, mut queue: mpsc::Receiver<QueuedCall>, close_callback: Option<WriteCallback>) {
        queue.close();
        self.disk.close(self.opening);
        if let Some(callback) = close_callback {
            callback(self.failure.check());
        }
        while let Ok(op) = queue.try_recv() {
            if let Some(callback) = op.callback {
                callback(Err(closed_error()));
            }
        }
    }
}
