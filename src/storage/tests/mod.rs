//! The contract of [`Journal`](super::Journal), tested on each implementation, and damaged data directories.

mod damaged_files;
mod golden_files;
mod journal_contract;
mod performance;
mod restores;
mod torn_writes;

use std::{
    fs, io,
    path::Path,
    sync::{Arc, mpsc},
};

use bytes::Bytes;

use super::{
    DiskJournal, Journal, LogSettings, MemoryJournal, RecoveredState, StorageError, StoredSnapshot,
    WriteCallback,
    testing::{open_journal, read_all, write_all},
};

/// With small files, so that the log has several. The snapshot is read, so that the contents of two directories can be
/// compared.
fn open(path: &Path) -> Result<(DiskJournal, RecoveredState), StorageError> {
    let settings = LogSettings { file_bytes: 8 * 1024, ..LogSettings::default() };
    let (journal, mut recovered) = open_journal(path, settings)?;
    recovered.snapshot = recovered.snapshot.map(|snapshot| {
        let (meta, content) = read_all(&snapshot).unwrap();
        StoredSnapshot::in_memory(meta, content)
    });
    Ok((journal, recovered))
}

fn open_error(path: &Path) -> StorageError {
    open(path).map(|(_, recovered)| recovered).unwrap_err()
}

fn bytes(text: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(text.as_ref())
}

/// Entries with these indexes. Each contains its index and term.
fn entries(range: std::ops::Range<u64>, term: u64) -> Vec<(u64, Bytes)> {
    range.map(|index| (index, bytes(format!("entry {index} of term {term}")))).collect()
}

/// Copies a directory with everything in it.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for item in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(item.file_name());
        if item.file_type().unwrap().is_dir() {
            copy_dir(&item.path(), &to);
        } else {
            fs::copy(item.path(), to).unwrap();
        }
    }
}

/// A callback, and the receiver of its result.
fn result_callback() -> (WriteCallback, mpsc::Receiver<io::Result<()>>) {
    let (sender, receiver) = mpsc::channel();
    (Box::new(move |result| drop(sender.send(result))), receiver)
}

/// Appends entries and waits until they are durable.
async fn append(journal: &dyn Journal, entries: Vec<(u64, Bytes)>) -> io::Result<()> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    journal.append(entries, Box::new(move |result| drop(sender.send(result)))).await?;
    receiver.await.unwrap()
}

/// A journal that a test can close and open again.
enum TestJournal {
    Disk(tempfile::TempDir, Arc<DiskJournal>),
    Memory(Arc<MemoryJournal>),
    #[cfg(feature = "chaos")]
    Simulated(
        crate::chaos::environment::tests::Environment,
        Arc<crate::chaos::environment::tests::SimJournal>,
    ),
}

impl TestJournal {
    fn on_disk() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (journal, recovered) = open(dir.path()).unwrap();
        assert_eq!(recovered, RecoveredState::default());
        Self::Disk(dir, Arc::new(journal))
    }

    fn in_memory() -> Self {
        Self::Memory(Arc::new(MemoryJournal::new()))
    }

    #[cfg(feature = "chaos")]
    fn simulated(environment: crate::chaos::environment::tests::Environment) -> Self {
        let (journal, recovered) =
            crate::chaos::environment::tests::SimJournal::open(&environment.disk).unwrap();
        assert_eq!(recovered, RecoveredState::default());
        Self::Simulated(environment, Arc::new(journal))
    }

    fn journal(&self) -> Arc<dyn Journal> {
        match self {
            Self::Disk(_, journal) => Arc::clone(journal) as _,
            Self::Memory(journal) => Arc::clone(journal) as _,
            #[cfg(feature = "chaos")]
            Self::Simulated(_, journal) => Arc::clone(journal) as _,
        }
    }

    async fn reopen(&mut self) -> (Arc<dyn Journal>, RecoveredState) {
        let recovered = match self {
            Self::Disk(dir, journal) => {
                journal.close().await.unwrap();
                let (reopened, recovered) = open(dir.path()).unwrap();
                *journal = Arc::new(reopened);
                recovered
            }
            Self::Memory(journal) => {
                let (reopened, recovered) = journal.restart();
                *journal = Arc::new(reopened);
                recovered
            }
            #[cfg(feature = "chaos")]
            Self::Simulated(environment, journal) => {
                journal.close().await.unwrap();
                let (reopened, recovered) =
                    crate::chaos::environment::tests::SimJournal::open(&environment.disk).unwrap();
                *journal = Arc::new(reopened);
                recovered
            }
        };
        (self.journal(), recovered)
    }
}
