//! A backup that is restored over a data directory counts as a copy, and a healthy directory never does.

use std::path::PathBuf;

use super::*;
use crate::{
    storage::{
        DataDir, IdentityStore as _, StoredIdentity,
        identity_file::{FileId, IdentityFile},
        seal,
    },
    types::{AgentName, ClusterId, NodeId},
};

/// A data directory, and a place for its backup.
struct Disk {
    root: tempfile::TempDir,
    data: PathBuf,
    backup: PathBuf,
}

impl Disk {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        Self { data: root.path().join("data"), backup: root.path().join("backup"), root }
    }

    /// The steps of a start before the check of the directory.
    fn open(&self) -> (Arc<DataDir>, DiskJournal) {
        let directory = Arc::new(DataDir::open(&self.data).unwrap());
        directory.load_or_create_identity(NodeId::from_bits(1), &AgentName::new("a").unwrap()).unwrap();
        let (journal, _) = DiskJournal::open(&directory).unwrap();
        (directory, journal)
    }

    /// Starts a member, takes the backup while it runs, and stores a later vote.
    async fn run_beyond_backup(&self) -> (Arc<DataDir>, DiskJournal) {
        let (directory, journal) = self.open();
        directory.next_start_number().unwrap();
        let identity = directory.load_identity().unwrap();
        directory
            .save_identity(&StoredIdentity { cluster_id: Some(ClusterId::from_bits(5)), ..identity })
            .unwrap();

        copy_dir(&self.data, &self.backup);
        journal.save_vote(bytes("later vote")).await.unwrap();
        self.wait_for_a_new_creation_time();
        (directory, journal)
    }

    /// The clock of a file system ticks only every few milliseconds.
    fn wait_for_a_new_creation_time(&self) {
        let first = tempfile::tempfile_in(&self.root).unwrap();
        let next = || FileId::of(&tempfile::tempfile_in(&self.root).unwrap()).unwrap();
        while next().is_same(&FileId::of(&first).unwrap()) {}
    }

    fn replace_log_by_backup(&self) {
        copy_dir(&self.backup.join("log"), &self.root.path().join("log"));
        fs::remove_dir_all(self.data.join("log")).unwrap();
        fs::rename(self.root.path().join("log"), self.data.join("log")).unwrap();
    }

    /// Puts the backup's content into the existing files.
    fn overwrite(&self, names: &[&str]) {
        for name in names {
            fs::write(self.data.join(name), fs::read(self.backup.join(name)).unwrap()).unwrap();
        }
    }

    /// Opens and closes the directory, as a refused start does.
    async fn is_copy(&self) -> bool {
        let (directory, journal) = self.open();
        journal.close().await.unwrap();
        directory.last_start().is_copy
    }
}

#[tokio::test]
async fn replaced_log_is_a_copy_also_after_a_crash_until_it_is_accepted() {
    let disk = Disk::new();
    let (directory, journal) = disk.run_beyond_backup().await;
    // Without the lock, it leaves the seal as a crash does.
    directory.unlock();
    journal.close().await.unwrap();
    assert!(!disk.is_copy().await);

    disk.replace_log_by_backup();
    assert!(disk.is_copy().await);
    assert!(disk.is_copy().await, "the refused start has accepted the backup");

    let (directory, journal) = disk.open();
    directory.accept_copy().unwrap();
    journal.close().await.unwrap();
    assert!(!disk.is_copy().await);
}

#[tokio::test]
async fn backup_that_is_written_into_the_files_is_a_copy_after_a_stop() {
    for names in [&["identity", "seal", "log/acknowledged"][..], &["log/acknowledged"]] {
        let disk = Disk::new();
        disk.run_beyond_backup().await.1.close().await.unwrap();
        assert!(!disk.is_copy().await);

        disk.overwrite(names);
        fs::remove_file(disk.data.join("log/segment-0")).unwrap();
        assert!(disk.is_copy().await, "{names:?}");
        assert!(disk.is_copy().await, "{names:?}: the refused start has accepted the backup");
    }
}

#[tokio::test]
async fn unfinished_or_missing_seal_proves_nothing() {
    let disk = Disk::new();
    disk.run_beyond_backup().await.1.close().await.unwrap();
    let path = disk.data.join("seal");
    let whole = fs::read(&path).unwrap();
    for unfinished in [&[], &whole[..whole.len() - 1], &vec![0; whole.len()]] {
        fs::write(&path, unfinished).unwrap();
        assert!(!disk.is_copy().await, "{unfinished:?}");
    }
    fs::remove_file(&path).unwrap();
    assert!(!disk.is_copy().await);
}

/// An older release writes the identity, and leaves the seal as it is.
#[tokio::test]
async fn copy_that_an_older_release_has_accepted_stays_accepted() {
    let disk = Disk::new();
    disk.run_beyond_backup().await.1.close().await.unwrap();
    let moved = Disk::new();
    copy_dir(&disk.data, &moved.data);
    assert!(moved.is_copy().await);

    let (directory, journal) = moved.open();
    directory.accept_copy().unwrap();
    journal.close().await.unwrap();
    fs::copy(disk.data.join("seal"), moved.data.join("seal")).unwrap();
    assert!(!moved.is_copy().await);
}

#[tokio::test]
async fn seal_that_cannot_be_written_fails_neither_a_stop_nor_a_start() {
    let disk = Disk::new();
    let (_, journal) = disk.run_beyond_backup().await;
    fs::create_dir(disk.data.join("seal.new")).unwrap();
    journal.close().await.unwrap();
    assert!(!disk.is_copy().await);

    disk.run_beyond_backup().await.1.close().await.unwrap();
    assert!(!disk.is_copy().await);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn seal_that_hangs_holds_up_neither_the_stop_nor_the_next_start() {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    let disk = Disk::new();
    let (_, journal) = disk.run_beyond_backup().await;

    // The log has this file open. Only the write of the seal opens it again, and that hangs at a pipe without a writer.
    let acknowledged = disk.data.join("log/acknowledged");
    let aside = disk.root.path().join("acknowledged");
    let pipe = disk.root.path().join("pipe");
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).unwrap();
    fs::rename(&acknowledged, &aside).unwrap();
    fs::hard_link(&pipe, &acknowledged).unwrap();
    let closed = crate::runtime::timeout(std::time::Duration::from_secs(60), journal.close()).await;
    assert!(matches!(closed, Ok(Ok(()))), "the stop has failed, or waits for the seal");

    fs::rename(&aside, &acknowledged).unwrap();
    assert!(!disk.is_copy().await);

    // The write goes on. If it sealed the pipe, the log would count as replaced.
    let _writer = fs::File::options().read(true).write(true).open(&pipe).unwrap();
    disk.wait_for_a_new_creation_time();
    assert!(!disk.is_copy().await);
    disk.replace_log_by_backup();
    assert!(disk.is_copy().await, "the seal of the start is lost");
}

#[tokio::test]
async fn late_step_of_a_write_leaves_the_seal_of_the_next_start() {
    for hung_step in 1..=3 {
        let disk = Disk::new();
        disk.run_beyond_backup().await.1.close().await.unwrap();
        let path = disk.data.join("identity");
        let identity = IdentityFile::decode(&path, &fs::read(&path).unwrap()).unwrap();

        // The step begins in time, and takes effect after the next start.
        let mut step = 0;
        let written = seal::write(&disk.data, &identity, None, || {
            step += 1;
            if step == hung_step {
                let next = DataDir::open(&disk.data).unwrap();
                next.load_identity().unwrap();
                assert!(!next.last_start().is_copy, "step {hung_step}");
                next.next_start_number().unwrap();
            }
            if step <= hung_step { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) }
        });
        assert!(written.is_err(), "step {hung_step}");

        assert!(!disk.is_copy().await, "step {hung_step}");
        disk.replace_log_by_backup();
        assert!(disk.is_copy().await, "step {hung_step}");
    }
}

#[tokio::test]
async fn emptied_directory_starts_beside_the_file_of_a_late_write() {
    let disk = Disk::new();
    fs::create_dir(&disk.data).unwrap();
    fs::write(disk.data.join("seal.new"), "").unwrap();
    assert!(!disk.is_copy().await);
}
