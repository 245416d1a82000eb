//! Keeps one record in sled, durably: the state at the start of the oldest log file that counts ([`HeadRecord`]). It
//! changes when old log files are released. This is the only file that uses sled.
//!
//! In sled 0.34.7, `flush()` writes its buffer with `pwrite` and `sync_file_range`. That makes neither the new size of
//! the file durable, nor what is in the device's cache. Only an fsync does. So [`SledStore::write_head`] calls `flush()`
//! and then `fdatasync`.
//!
//! It uses a file handle of its own, which was opened before sled's. sled also syncs the file, on its own threads, and
//! may ignore an error. The system reports a failed write only once to each open handle, so sled's next sync would
//! succeed without the lost data. Ours fails.
//!
//! sled ignores many kinds of damage to its files, and returns an older record. Then log files are missing that were
//! used again since, and the log is refused. Other damage makes sled panic, on this thread or on one of its own;
//! [`catch_panic`] turns the former into an error.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

use super::{durable_files, error::StorageError, head_record::HeadRecord, private_files};
use crate::{codec::CodecError, types::limits::SLED_SEGMENT_BYTES};

const HEAD_KEY: &[u8] = b"head";
const DB: &str = "db";
const CONF: &str = "conf";
/// A copy of the database, which exists only while the original is opened.
const COPY: &str = "copy";
/// The end of the names of incomplete recovery snapshots of sled.
const UNFINISHED: &str = ".generating";
/// sled's page cache, which has room for one record.
const CACHE_BYTES: u64 = 1024 * 1024;

/// An open sled database.
#[derive(Debug)]
pub(super) struct SledStore {
    db: sled::Db,
    dir: PathBuf,
    db_file: File,
}

impl SledStore {
    /// Creates a database with an empty head record in an empty directory. The caller syncs the directory.
    pub(super) fn create(dir: &Path, segment_bytes: usize) -> Result<(), StorageError> {
        catch_panic(|| {
            let db = config(dir, segment_bytes).open()?;
            let _ = db.insert(HEAD_KEY, HeadRecord::default().encode())?;
            db.flush()
        })
        .map_err(StorageError::io("create the log in", dir))?;
        wait_until_closed(&dir.join(DB))?;
        private_files::restrict_content(dir);
        Ok(())
    }

    /// Opens a database that [`create`](Self::create) made. All writes of earlier processes are durable when this returns.
    ///
    /// [`close`](Self::close) it, also after an error: sled panics if it is dropped and can't sync.
    pub(super) fn open(dir: &Path, segment_bytes: usize) -> Result<Self, StorageError> {
        let db_path = dir.join(DB);
        check_files_exist(dir)?;
        remove_leftovers(dir)?;
        wait_until_closed(&db_path)?;
        let mut db_file = File::options()
            .read(true)
            .write(true)
            .open(&db_path)
            .map_err(StorageError::io("open", &db_path))?;
        // sled takes all that it reads for durable, and may overwrite older copies of it at once.
        durable_files::write_again(&db_path, &mut db_file).map_err(StorageError::io("write", &db_path))?;
        let written = write_sled_snapshot(dir, segment_bytes);
        // Also after an error: the disk may be full.
        durable_files::remove_dir_if_exists(&dir.join(COPY))?;
        written?;
        let db = catch_panic(|| config(dir, segment_bytes).open()).map_err(open_error(&db_path))?;
        private_files::restrict_content(dir);
        Ok(Self { db, dir: dir.to_owned(), db_file })
    }

    pub(super) fn read_head(&self) -> Result<HeadRecord, StorageError> {
        let db_path = self.dir.join(DB);
        let found = catch_panic(|| self.db.get(HEAD_KEY)).map_err(|error| {
            StorageError::corrupted(&db_path, format!("its head record can't be read ({error})"))
        })?;
        decode_head(&db_path, found.as_deref())
    }

    /// Replaces the head record, durably.
    pub(super) fn write_head(&self, head: &HeadRecord) -> io::Result<()> {
        let _ = catch_panic(|| self.db.insert(HEAD_KEY, head.encode()))?;
        let _ = catch_panic(|| self.db.flush())?;
        self.db_file.sync_data()
    }

    /// Closes the files. They can be opened again when this returns.
    pub(super) fn close(self) -> io::Result<()> {
        let db_path = self.dir.join(DB);
        let dropped = catch_panic(|| {
            drop(self);
            Ok(())
        });
        wait_until_closed(&db_path).map_err(io::Error::other)?;
        dropped
    }
}

fn decode_head(db_path: &Path, found: Option<&[u8]>) -> Result<HeadRecord, StorageError> {
    let bytes = found.ok_or_else(|| StorageError::corrupted(db_path, "its head record is missing"))?;
    HeadRecord::decode(bytes).map_err(|error| match error {
        CodecError::Version { found } => StorageError::format_version(db_path, found),
        other => StorageError::corrupted(db_path, other.to_string()),
    })
}

/// Reads the head record of the database in `dir`, and changes nothing there. The caller removes what this leaves in `scratch`.
pub(super) fn read_head_from_copy(dir: &Path, scratch: &Path) -> Result<HeadRecord, StorageError> {
    let found = read_copy(dir, &scratch.join(COPY), |db| db.get(HEAD_KEY))?;
    decode_head(&dir.join(DB), found.as_deref())
}

/// The keys and values of a tree, in the order of the keys.
pub(crate) type TreeContent = Vec<(Vec<u8>, Vec<u8>)>;

/// Reads these trees of the database in `dir`, and changes nothing there. sled writes to every database that it opens, so
/// it gets a copy in the new directory `copy`. The caller removes that directory.
pub(crate) fn read_trees<const N: usize>(
    dir: &Path,
    copy: &Path,
    names: [&str; N],
) -> Result<[TreeContent; N], StorageError> {
    read_copy(dir, copy, |db| {
        let mut trees = names.map(|_| TreeContent::new());
        for (name, content) in names.iter().zip(&mut trees) {
            for pair in &db.open_tree(name)? {
                content.push(pair.map(|(key, value)| (key.to_vec(), value.to_vec()))?);
            }
        }
        Ok(trees)
    })
}

fn read_copy<T>(
    dir: &Path,
    copy: &Path,
    read: impl FnOnce(&sled::Db) -> sled::Result<T>,
) -> Result<T, StorageError> {
    check_files_exist(dir)?;
    let copy_files = || {
        fs::create_dir(copy)?;
        let snapshots = sled_snapshots(dir)?;
        let snapshots = snapshots.iter().map(String::as_str).filter(|name| !name.ends_with(UNFINISHED));
        snapshots.chain([DB, CONF]).try_for_each(|name| {
            durable_files::copy_content(&dir.join(name), &mut File::create(copy.join(name))?)
        })
    };
    copy_files().map_err(StorageError::io("copy the log in", dir))?;
    let db_path = dir.join(DB);
    let db = catch_panic(|| config(copy, SLED_SEGMENT_BYTES).open()).map_err(open_error(&db_path))?;
    let found = catch_panic(|| read(&db));
    let closed = catch_panic(|| {
        drop(db);
        Ok(())
    });
    let found = found.map_err(open_error(&db_path))?;
    closed.map_err(StorageError::io("close the copy of the log in", dir))?;
    wait_until_closed(&copy.join(DB))?;
    Ok(found)
}

/// Writes `log/conf` again, if this data directory has lost it. Blocks on the disk.
#[cfg(all(feature = "tls", any(target_os = "linux", target_vendor = "apple")))]
pub(crate) fn restore_log_settings(data_dir: &Path) -> Result<(), StorageError> {
    let dir = &data_dir.join(super::data_dir::LOG);
    if durable_files::exists(&dir.join(CONF))? || !durable_files::exists(&dir.join(DB))? {
        return Ok(());
    }
    let _locked = super::DataDir::open_existing(data_dir)?;

    // The file contains only constants, so that of a new database will do.
    let new = dir.join(COPY);
    durable_files::remove_dir_if_exists(&new)?;
    SledStore::create(&new, SLED_SEGMENT_BYTES)?;

    let copy = |file: &mut File| durable_files::copy_content(&new.join(CONF), file);
    durable_files::replace_file(dir, "conf.new", CONF, copy)
        .map_err(StorageError::io("write", &dir.join(CONF)))?;
    durable_files::remove_dir_if_exists(&new)
}

/// sled would create missing files.
fn check_files_exist(dir: &Path) -> Result<(), StorageError> {
    for path in [dir.join(DB), dir.join(CONF)] {
        if !durable_files::exists(&path)? {
            return Err(StorageError::missing(&path, "it is a part of this member's log"));
        }
    }
    Ok(())
}

fn config(dir: &Path, segment_bytes: usize) -> sled::Config {
    sled::Config::new()
        .path(dir)
        .cache_capacity(CACHE_BYTES)
        .segment_size(segment_bytes)
        .mode(sled::Mode::HighThroughput)
        // Only the writer thread flushes, never a timer.
        .flush_every_ms(None)
}

/// Calls sled, and turns a panic into an error. The caller stops using sled at the first error, so it never uses a
/// state that a panic left half changed.
fn catch_panic<T>(call: impl FnOnce() -> sled::Result<T>) -> io::Result<T> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(sled::Error::Io(error))) => Err(error),
        Ok(Err(other)) => Err(io::Error::other(other.to_string())),
        Err(panic) => {
            let message = panic.downcast_ref::<String>().map(String::as_str);
            let message = message.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            Err(io::Error::other(format!("sled panicked: {message}")))
        }
    }
}

/// An error of the operating system (no permission, disk full) doesn't mean that the file is damaged.
fn open_error(db_path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    move |error| match error.raw_os_error() {
        Some(_) => StorageError::io("open", db_path)(error),
        None => StorageError::corrupted(db_path, format!("sled cannot open it ({error})")),
    }
}

/// Writes sled's recovery snapshot, durably, before sled opens the database.
///
/// On opening, sled writes a snapshot of what it has recovered, and then overwrites the segments that it doesn't need
/// any more. It doesn't sync the directory in between. If a power loss takes only the snapshot, sled finds a gap in its
/// log and recovers nothing. So sled opens a copy first, and its snapshot is put beside the original. Then sled finds
/// that snapshot on opening the original, and writes none.
fn write_sled_snapshot(dir: &Path, segment_bytes: usize) -> Result<(), StorageError> {
    let copy = dir.join(COPY);
    let copy_files = || {
        fs::create_dir(&copy)?;
        durable_files::copy_content(&dir.join(DB), &mut File::create(copy.join(DB))?)?;
        let old = sled_snapshots(dir)?;
        old.iter().try_for_each(|name| fs::write(copy.join(name), fs::read(dir.join(name))?))?;
        Ok(old)
    };
    let old = copy_files().map_err(StorageError::io("copy the log in", dir))?;
    let db = catch_panic(|| config(&copy, segment_bytes).open()).map_err(open_error(&dir.join(DB)))?;
    // sled panics if it can't sync the copy. That doesn't mean that the log is damaged.
    let closed = catch_panic(|| {
        drop(db);
        Ok(())
    });
    closed.map_err(StorageError::io("close the copy of the log in", dir))?;
    wait_until_closed(&copy.join(DB))?;
    let replace_snapshots = || {
        let new = sled_snapshots(&copy)?;
        for name in &new {
            let content = fs::read(copy.join(name))?;
            durable_files::replace_file(dir, &format!("{name}{UNFINISHED}"), name, |file| {
                file.write_all(&content)
            })?;
        }
        old.iter().filter(|name| !new.contains(name)).try_for_each(|name| fs::remove_file(dir.join(name)))
    };
    replace_snapshots().map_err(StorageError::io("write the recovery snapshot in", dir))
}

/// The names of sled's recovery snapshots. sled uses the last one in alphabetical order.
fn sled_snapshots(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for item in fs::read_dir(dir)? {
        names.extend(item?.file_name().into_string().ok().filter(|name| name.starts_with("snap.")));
    }
    Ok(names)
}

/// Removes what an interrupted opening left: a copy of the database, and snapshots that were not completed. sled would
/// take an incomplete snapshot for the newest.
fn remove_leftovers(dir: &Path) -> Result<(), StorageError> {
    durable_files::remove_dir_if_exists(&dir.join(COPY))?;
    for name in sled_snapshots(dir).map_err(StorageError::io("list", dir))? {
        if name.ends_with(UNFINISHED) {
            durable_files::remove_file_if_exists(&dir.join(name))?;
        }
    }
    Ok(())
}

/// Waits until sled's threads have closed its file, which they do a little after its handle is dropped. No other
/// process has the file open, because the data directory is locked.
fn wait_until_closed(db_path: &Path) -> Result<(), StorageError> {
    let file = File::open(db_path).map_err(StorageError::io("open", db_path))?;
    if durable_files::lock_within(&file, 5_000).map_err(StorageError::io("lock", db_path))? {
        Ok(())
    } else {
        Err(StorageError::Locked { path: db_path.to_owned() })
    }
}
