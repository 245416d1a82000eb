//! A journal in memory, for tests. It follows the contract of [`Journal`], and keeps its content as long as the value
//! lives: [`MemoryJournal::restart`] stands for a member that restarts with its disk. All work is done on the caller's
//! thread.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use async_trait::async_trait;
use bytes::Bytes;

use super::{Journal, JournalState, WriteCallback, WriteSnapshot, closed_error};

/// A journal without a disk.
#[derive(Debug)]
pub(crate) struct MemoryJournal {
    shared: Arc<Mutex<SharedJournal>>,
    /// The number of this opening. Journals of older openings are closed.
    opening: u64,
}

#[derive(Debug, Default)]
struct SharedJournal {
    state: JournalState,
    /// The number of the newest opening.
    opening: u64,
}

impl MemoryJournal {
    pub(crate) fn new() -> Self {
        Self { shared: Arc::default(), opening: 0 }
    }

    /// Opens the same content again, as a restarted agent would. This journal is closed then.
    #[cfg(test)]
    pub(crate) fn restart(&self) -> (Self, super::RecoveredState) {
        let mut shared = self.lock();
        shared.opening += 1;
        let reopened = Self { shared: Arc::clone(&self.shared), opening: shared.opening };
        (reopened, (&shared.state).into())
    }

    fn lock(&self) -> MutexGuard<'_, SharedJournal> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_open(&self) -> io::Result<MutexGuard<'_, SharedJournal>> {
        let shared = self.lock();
        if shared.opening == self.opening { Ok(shared) } else { Err(closed_error()) }
    }
}

#[async_trait]
impl Journal for MemoryJournal {
    async fn append(&self, entries: Vec<(u64, Bytes)>, callback: WriteCallback) -> io::Result<()> {
        // As on disk, a gap in the log is reported to the callback.
        let result = self.lock_open()?.state.append(entries);
        callback(result);
        Ok(())
    }

    async fn save_vote(&self, vote: Bytes) -> io::Result<()> {
        self.lock_open()?.state.save_vote(vote);
        Ok(())
    }

    async fn save_committed(&self, committed: Bytes) -> io::Result<()> {
        self.lock_open()?.state.save_committed(committed);
        Ok(())
    }

    async fn truncate_after(&self, last_index: Option<u64>) -> io::Result<()> {
        self.lock_open()?.state.truncate_after(last_index)
    }

    async fn purge(&self, last_index: u64, log_id: Bytes) -> io::Result<()> {
        self.lock_open()?.state.purge(last_index, log_id)
    }

    async fn save_snapshot(&self, meta: Bytes, write: WriteSnapshot) -> io::Result<()> {
        let mut content = Vec::new();
        write(&mut content)?;
        self.lock_open()?.state.save_snapshot(meta, content.into());
        Ok(())
    }

    async fn save_version(&self, _version: u8) -> io::Result<bool> {
        Ok(true)
    }

    async fn close(&self) -> io::Result<()> {
        self.lock_open()?.opening += 1;
        Ok(())
    }

    fn failure(&self) -> Option<String> {
        None
    }
}
