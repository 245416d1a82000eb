//! Tests that a data directory is refused with a clear error if it is damaged, in use, or belongs to another program.
//! An agent never starts with an empty log instead.

use std::{thread, time::Duration};

use super::*;
use crate::{
    codec::FORMAT_VERSION,
    storage::{DataDir, IdentityStore as _, LastStart, StoredIdentity, durable_files},
    types::{AgentName, ClusterId, NodeId},
};

/// A data directory with a log, a vote and a snapshot, and its content.
async fn used_data_dir() -> (tempfile::TempDir, RecoveredState) {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path()).unwrap();
    for group in 0..60 {
        append(&journal, entries(group * 10..group * 10 + 10, 1)).await.unwrap();
    }
    journal.truncate_after(Some(590)).await.unwrap();
    append(&journal, entries(591..600, 2)).await.unwrap();
    journal.save_snapshot(bytes("meta"), write_all(Bytes::from(vec![7; 50_000]))).await.unwrap();
    journal.purge(20, bytes("log id")).await.unwrap();
    journal.save_vote(bytes("vote")).await.unwrap();
    journal.close().await.unwrap();
    let (journal, recovered) = open(dir.path()).unwrap();
    journal.close().await.unwrap();
    assert_eq!(recovered.entries.len(), 579);
    (dir, recovered)
}

#[tokio::test]
async fn data_dir_is_refused_while_another_agent_uses_it() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path()).unwrap();
    let error = open_error(dir.path());
    assert!(matches!(error, StorageError::Locked { .. }), "{error}");
    let shown = error.to_string();
    assert!(
        shown.contains(dir.path().to_str().unwrap()) && shown.contains("another agent is running"),
        "{shown}"
    );
    journal.close().await.unwrap();
    open(dir.path()).unwrap();
}

#[tokio::test]
async fn directory_of_another_program_is_refused_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("thesis.tex"), "years of work").unwrap();
    let error = open_error(dir.path());
    assert!(matches!(error, StorageError::NotADataDir { .. }), "{error}");
    assert!(error.to_string().contains("thesis.tex"), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn file_is_refused_as_a_data_dir() {
    let file = tempfile::NamedTempFile::new().unwrap();
    assert!(matches!(open(file.path()), Err(StorageError::Io { .. })));
}

#[tokio::test]
async fn data_dir_is_refused_when_its_identity_is_missing() {
    let (dir, _) = used_data_dir().await;
    fs::remove_file(dir.path().join("identity")).unwrap();
    assert!(matches!(open(dir.path()), Err(StorageError::NotADataDir { .. })));
}

#[tokio::test]
async fn data_dir_is_refused_when_its_log_is_missing() {
    for part in ["log", "log/db", "log/conf", "log/acknowledged"] {
        let (dir, _) = used_data_dir().await;
        let path = dir.path().join(part);
        if path.is_dir() {
            fs::remove_dir_all(&path).unwrap()
        } else {
            fs::remove_file(&path).unwrap()
        }
        let error = open_error(dir.path());
        assert!(matches!(error, StorageError::Missing { .. }), "{part}: {error}");
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[tokio::test]
async fn data_dir_is_refused_when_its_identity_is_damaged() {
    let (dir, _) = used_data_dir().await;
    let path = dir.path().join("identity");
    let good = fs::read(&path).unwrap();
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x20;
        fs::write(&path, bad).unwrap();
        let shown = open_error(dir.path()).to_string();
        assert!(shown.contains("identity") && shown.contains("damaged"), "byte {at}: {shown}");
    }
    for cut in 0..good.len() {
        fs::write(&path, &good[..cut]).unwrap();
        assert!(matches!(open(dir.path()), Err(StorageError::Corrupted { .. })), "{cut} bytes");
    }
    fs::write(&path, good).unwrap();
    open(dir.path()).unwrap();
}

#[tokio::test]
async fn identity_of_another_format_version_is_refused() {
    let (dir, _) = used_data_dir().await;
    let path = dir.path().join("identity");
    let mut form = fs::read(&path).unwrap();
    form[8] = FORMAT_VERSION + 1;
    let body = form.len() - 4;
    let crc = crc32fast::hash(&form[..body]);
    form[body..].copy_from_slice(&crc.to_le_bytes());
    fs::write(&path, form).unwrap();
    let error = open_error(dir.path());
    assert!(
        matches!(error, StorageError::FormatVersion { found, supported: FORMAT_VERSION, .. } if found == FORMAT_VERSION + 1),
        "{error}"
    );
}

#[tokio::test]
async fn data_dir_is_refused_when_its_snapshot_is_damaged() {
    let (dir, _) = used_data_dir().await;
    let path = fs::read_dir(dir.path().join("snapshots")).unwrap().next().unwrap().unwrap().path();
    let good = fs::read(&path).unwrap();
    for at in (0..40).chain([good.len() / 2, good.len() - 1]) {
        let mut bad = good.clone();
        bad[at] ^= 1;
        fs::write(&path, bad).unwrap();
        let shown = open_error(dir.path()).to_string();
        assert!(shown.contains("snapshot-") && shown.contains("damaged"), "byte {at}: {shown}");
    }
    fs::write(&path, &good[..good.len() - 1]).unwrap();
    assert!(matches!(open(dir.path()), Err(StorageError::Corrupted { .. })));
    fs::remove_file(&path).unwrap();
    assert!(matches!(open(dir.path()), Err(StorageError::Missing { .. })));
}

/// The log files, oldest first.
fn log_files(dir: &Path) -> Vec<std::path::PathBuf> {
    let files = fs::read_dir(dir.join("log")).unwrap().map(|item| item.unwrap().path());
    let mut files: Vec<_> = files.filter(|path| path.to_str().unwrap().contains("segment-")).collect();
    files.sort_by_key(|path| fs::read(path).unwrap()[9..17].iter().rev().copied().collect::<Vec<_>>());
    files
}

/// Damages bytes all over the files. Some of them are no longer in use, and then nothing is lost.
#[tokio::test]
async fn damaged_log_is_refused_or_recovered_in_full() {
    let (dir, content) = used_data_dir().await;
    let pristine = tempfile::tempdir().unwrap();
    copy_dir(dir.path(), pristine.path());
    let (mut refused, mut complete) = (0, 0);
    let files = fs::read_dir(dir.path().join("log")).unwrap().map(Result::unwrap);
    let files: Vec<_> = files.filter(|item| item.path().is_file()).map(|item| item.file_name()).collect();
    for file in files.iter().map(|name| format!("log/{}", name.to_str().unwrap())) {
        let good = fs::read(pristine.path().join(&file)).unwrap();
        let used = good.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        let tries = if file.contains("segment-") { 40 } else { 10 };
        for attempt in 0..tries {
            let at = used * attempt / tries;
            let mut bad = good.clone();
            bad[at] ^= 0x41;
            let damaged = tempfile::tempdir().unwrap();
            copy_dir(pristine.path(), damaged.path());
            fs::write(damaged.path().join(&file), bad).unwrap();
            match open(damaged.path()) {
                Ok((journal, recovered)) => {
                    assert_eq!(recovered, content, "byte {at} of {file}");
                    journal.close().await.unwrap();
                    complete += 1;
                }
                Err(error) => {
                    assert!(error.to_string().contains("log"), "byte {at} of {file}: {error}");
                    refused += 1;
                }
            }
        }
    }
    assert!(refused > 10, "refused {refused}, recovered in full {complete}");
}

#[tokio::test]
async fn log_is_refused_when_its_end_is_missing() {
    let (dir, _) = used_data_dir().await;
    let last = log_files(dir.path()).pop().unwrap();
    let good = fs::read(&last).unwrap();
    let used = good.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    for part in [0, 1, 30, 90, 99] {
        let mut bad = good.clone();
        bad[used * part / 100..].fill(0);
        fs::write(&last, &bad).unwrap();
        let error = open_error(dir.path());
        assert!(matches!(error, StorageError::Corrupted { .. }), "{part} %: {error}");
        bad.truncate(used * part / 100);
        fs::write(&last, &bad).unwrap();
        assert!(matches!(open(dir.path()), Err(StorageError::Corrupted { .. })), "{part} %");
    }
}

#[tokio::test]
async fn log_is_refused_when_a_file_is_missing_or_old() {
    let (dir, content) = used_data_dir().await;
    let pristine = tempfile::tempdir().unwrap();
    copy_dir(dir.path(), pristine.path());
    let files = log_files(dir.path());
    assert!(files.len() > 2, "{files:?}");
    for file in &files {
        let good = fs::read(file).unwrap();
        fs::remove_file(file).unwrap();
        let error = open_error(dir.path());
        assert!(matches!(error, StorageError::Corrupted { .. }), "{file:?}: {error}");
        assert!(error.to_string().contains("writes were acknowledged"), "{error}");
        fs::write(file, good).unwrap();
    }
    let (journal, recovered) = open(dir.path()).unwrap();
    assert_eq!(recovered, content);
    // The oldest file is used again, and the record in sled changes. If sled returns the old record, or the old file
    // comes back, data is missing.
    journal.purge(500, bytes("log id")).await.unwrap();
    for index in 600..1_200 {
        append(&journal, entries(index..index + 1, 2)).await.unwrap();
    }
    journal.close().await.unwrap();
    let (journal, recovered) = open(dir.path()).unwrap();
    assert_eq!(recovered.entries.len(), 699);
    journal.close().await.unwrap();
    let snapshot = fs::read_dir(dir.path().join("log")).unwrap().map(|item| item.unwrap().path());
    for path in snapshot.filter(|path| path.to_str().unwrap().contains("snap.")) {
        fs::remove_file(path).unwrap();
    }
    for old in fs::read_dir(pristine.path().join("log")).unwrap().map(|item| item.unwrap().file_name()) {
        let name = old.to_str().unwrap();
        if name == "db" || name.contains("snap.") {
            fs::copy(pristine.path().join("log").join(name), dir.path().join("log").join(name)).unwrap();
        }
    }
    assert!(matches!(open(dir.path()), Err(StorageError::Corrupted { .. })));
}

#[tokio::test]
async fn journal_fails_for_good_after_a_failed_write() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path()).unwrap();
    append(&journal, entries(0..1, 1)).await.unwrap();
    // The next file can't be created.
    let obstacle = dir.path().join("log/segment-1");
    fs::create_dir(&obstacle).unwrap();
    let mut end = 1;
    let error = loop {
        match append(&journal, entries(end..end + 1, 1)).await {
            Ok(()) => end += 1,
            Err(error) => break error,
        }
    };
    assert_ne!(error.kind(), io::ErrorKind::InvalidInput);
    // The failure is final, although its cause is removed.
    fs::remove_dir(&obstacle).unwrap();
    assert!(journal.failure().is_some());
    let (callback, result) = result_callback();
    assert!(journal.append(entries(end..end + 1, 2), callback).await.is_err());
    assert!(result.try_recv().is_err(), "the callback was called");
    assert!(journal.save_vote(bytes("v")).await.is_err());
    assert!(journal.save_committed(bytes("v")).await.is_err());
    assert!(journal.truncate_after(Some(30)).await.is_err());
    assert!(journal.purge(30, bytes("m")).await.is_err());
    assert!(journal.save_snapshot(bytes("m"), write_all(bytes("d"))).await.is_err());
    assert!(journal.close().await.is_err());
    // Closing unlocks the directory even after a failure.
    assert_eq!(open(dir.path()).unwrap().1.entries, entries(0..end, 1));
}

#[tokio::test]
async fn data_dir_opens_when_the_first_start_was_interrupted() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("lock"), "").unwrap();
    fs::write(dir.path().join("identity.new"), "half").unwrap();
    fs::create_dir(dir.path().join("lost+found")).unwrap();
    open(dir.path()).unwrap().0.close().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Arc::new(DataDir::open(dir.path()).unwrap());
    data_dir.load_or_create_identity(NodeId::from_bits(1), &AgentName::new("a").unwrap()).unwrap();
    fs::create_dir_all(dir.path().join("log.new/blobs")).unwrap();
    fs::write(dir.path().join("log.new/db"), "half").unwrap();
    DiskJournal::open(&data_dir).unwrap();
}

#[test]
fn data_dir_keeps_its_identity() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a/b");
    let agent = AgentName::new("agent-a").unwrap();
    let data_dir = Arc::new(DataDir::open(&path).unwrap());
    let first = data_dir.load_or_create_identity(NodeId::from_bits(1), &agent).unwrap();
    assert_eq!(first.node_id, NodeId::from_bits(1));
    let founded = StoredIdentity {
        cluster_id: Some(ClusterId::from_bits(5)),
        bootstrap_plan: bytes("promise"),
        ..first.clone()
    };
    data_dir.save_identity(&founded).unwrap();
    // The log is created after the identity was read. Saving the identity again must not forget that there is a log.
    let (journal, _) = DiskJournal::open(&data_dir).unwrap();
    data_dir.save_identity(&founded).unwrap();
    let other = StoredIdentity { node_id: NodeId::from_bits(2), ..founded.clone() };
    assert!(matches!(data_dir.save_identity(&other), Err(StorageError::OtherMember { .. })));
    drop(journal);
    data_dir.unlock();
    assert!(data_dir.save_identity(&founded).is_err());
    drop(data_dir);

    let data_dir = DataDir::open(&path).unwrap();
    let loaded =
        data_dir.load_or_create_identity(NodeId::from_bits(9), &AgentName::new("other").unwrap()).unwrap();
    assert_eq!(loaded, founded);
    drop(data_dir);
    fs::remove_dir_all(path.join("log")).unwrap();
    let data_dir = Arc::new(DataDir::open(&path).unwrap());
    data_dir.load_or_create_identity(NodeId::from_bits(9), &agent).unwrap();
    assert!(matches!(DiskJournal::open(&data_dir), Err(StorageError::Missing { .. })));
}

#[test]
fn copied_data_dir_is_recognized_until_it_is_accepted() {
    let folder = tempfile::tempdir().unwrap();
    let (path, copy) = (folder.path().join("a"), folder.path().join("copy"));
    let agent = AgentName::new("agent-a").unwrap();
    let open = |path: &Path| {
        let data_dir = DataDir::open(path).unwrap();
        data_dir.load_or_create_identity(NodeId::from_bits(1), &agent).unwrap();
        data_dir
    };
    let data_dir = open(&path);
    assert_eq!(data_dir.last_start(), LastStart::default());
    data_dir.ensure_log(|_| Ok(())).unwrap();
    let number = data_dir.next_start_number().unwrap();
    drop(data_dir);
    copy_dir(&path, &copy);
    fs::rename(&path, folder.path().join("renamed")).unwrap();
    let renamed = open(&folder.path().join("renamed"));
    assert_eq!(renamed.last_start(), LastStart { number, is_copy: false });
    assert!(renamed.next_start_number().unwrap() > number);

    let copied = open(&copy);
    assert_eq!(copied.last_start(), LastStart { number, is_copy: true });
    copied.accept_copy().unwrap();
    drop(copied);
    let accepted = open(&copy);
    assert_eq!(accepted.last_start(), LastStart { number, is_copy: false });

    // A new member begins without the old log, which is kept.
    let old_content = accepted.begin_new_member(NodeId::from_bits(2), &agent).unwrap();
    assert!(old_content.join("log").exists() && old_content.join("identity").exists());
    assert!(!copy.join("log").exists() && !copy.join("snapshots").exists());
    let new = DataDir::open(&copy).unwrap();
    let identity = new.load_or_create_identity(NodeId::from_bits(3), &agent).unwrap();
    assert_eq!((identity.node_id, new.last_start()), (NodeId::from_bits(2), LastStart::default()));
}

#[test]
#[expect(clippy::disallowed_methods, reason = "runs on a real thread: nothing simulated waits here")]
fn directory_opens_although_another_handle_has_its_lock_for_a_moment() {
    let dir = tempfile::tempdir().unwrap();
    drop(DataDir::open(dir.path()).unwrap());
    let lock = std::fs::File::open(dir.path().join("lock")).unwrap();
    assert!(durable_files::try_lock(&lock).unwrap());
    let other = thread::spawn(move || {
        thread::sleep(Duration::from_millis(5));
        drop(lock);
    });
    DataDir::open(dir.path()).unwrap();
    other.join().unwrap();
}
