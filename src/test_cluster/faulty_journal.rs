//! The slow and stalled disks of a test cluster, in a journal around each agent's journal.
//!
//! Writes reach the real disk at once, and only the news of their end is held back. For the agent, that is a slow sync.

use std::{
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::faults::Process;
use crate::{
    runtime::{
        self, Spawner,
        clock::{Clock as _, SystemClock},
        lock,
    },
    storage::{Journal, WriteCallback, WriteSnapshot, closed_error},
    types::{Moment, limits::STORAGE_QUEUE_MAX},
};

/// How long [`FaultyJournal::detach`] waits for the real disk.
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

/// When the real disk has finished a write, and the function that tells the agent.
type FinishedWrite = (Moment, Box<dyn FnOnce() + Send>);

pub(super) struct FaultyJournal {
    journal: Arc<dyn Journal>,
    /// One queue for all kinds of writes, because they must end in the order of the calls.
    finished: mpsc::Sender<FinishedWrite>,
    is_detached: Arc<AtomicBool>,
}

impl FaultyJournal {
    /// Its task ends after the last write of the dropped journal.
    pub(super) fn wrap(process: Arc<Process>, journal: Arc<dyn Journal>) -> Arc<dyn Journal> {
        let (finished, mut writes) = mpsc::channel::<FinishedWrite>(STORAGE_QUEUE_MAX);
        let faulty = Arc::new(Self { journal, finished, is_detached: Arc::default() });
        *lock(&process.journal) = Arc::downgrade(&faulty);

        Spawner::current().spawn(async move {
            while let Some((finished_at, report)) = writes.recv().await {
                process.wait_for_disk(finished_at).await;
                report();
            }
        });
        faulty
    }

    /// Closes the files of a killed agent, and blocks until then. Later writes succeed without a disk: nobody hears of them.
    #[expect(clippy::disallowed_methods, reason = "a destructor calls it, and the disk has its own thread")]
    pub(super) fn detach(&self) {
        self.is_detached.store(true, Ordering::SeqCst);

        let deadline = SystemClock.now() + DETACH_TIMEOUT;
        let mut close = pin!(async { drop(self.journal.close().await) });
        while !runtime::is_ready(close.as_mut()) && SystemClock.now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Makes a call of the real journal. One that [`detach`](Self::detach) has overtaken succeeds.
    async fn unless_detached<T: Default>(&self, call: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        if !self.is_detached.load(Ordering::SeqCst) {
            let result = call.await;
            if !self.is_detached.load(Ordering::SeqCst) {
                return result;
            }
        }
        Ok(T::default())
    }

    /// Returns the result of a write when the faulty disk has finished it, too.
    async fn delayed<T: Default>(&self, write: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let result = self.unless_detached(write).await;
        let (report, reported) = oneshot::channel();
        // The receiver is gone if the caller has given up.
        let report = Box::new(move || report.send(()).unwrap_or(()));
        self.finished.send((SystemClock.now(), report)).await.map_err(|_| closed_error())?;
        reported.await.map_err(|_| closed_error())?;
        result
    }
}

#[async_trait]
impl Journal for FaultyJournal {
    async fn append(&self, entries: Vec<(u64, Bytes)>, callback: WriteCallback) -> io::Result<()> {
        let place = self.finished.clone().reserve_owned().await.map_err(|_| closed_error())?;
        let is_detached = self.is_detached.clone();
        let delayed = move |result: io::Result<()>| {
            let result = if is_detached.load(Ordering::SeqCst) { Ok(()) } else { result };
            drop(place.send((SystemClock.now(), Box::new(move || callback(result)))));
        };
        self.unless_detached(self.journal.append(entries, Box::new(delayed))).await
    }

    async fn save_vote(&self, vote: Bytes) -> io::Result<()> {
        self.delayed(self.journal.save_vote(vote)).await
    }

    /// This doesn't wait for a sync.
    async fn save_committed(&self, committed: Bytes) -> io::Result<()> {
        self.unless_detached(self.journal.save_committed(committed)).await
    }

    async fn truncate_after(&self, last_index: Option<u64>) -> io::Result<()> {
        self.delayed(self.journal.truncate_after(last_index)).await
    }

    async fn purge(&self, last_index: u64, log_id: Bytes) -> io::Result<()> {
        self.delayed(self.journal.purge(last_index, log_id)).await
    }

    async fn save_snapshot(&self, meta: Bytes, write: WriteSnapshot) -> io::Result<()> {
        self.delayed(self.journal.save_snapshot(meta, write)).await
    }

    async fn save_version(&self, version: u8) -> io::Result<bool> {
        self.delayed(self.journal.save_version(version)).await
    }

    async fn close(&self) -> io::Result<()> {
        self.unless_detached(self.journal.close()).await
    }

    fn failure(&self) -> Option<String> {
        self.journal.failure()
    }
}
