//! File operations that are durable when they return.
//!
//! An fsync of a file makes its bytes durable. An fsync of its directory makes its name durable. Small files are
//! replaced as a whole: write a temporary file, sync it, rename it over the old one, sync the directory. After a power
//! loss the old file or the new one is there, perhaps with the temporary file beside it.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::Path,
    thread,
    time::Duration,
};

use super::{error::StorageError, private_files};
use crate::runtime::file_system::{is_granted, sync_file};
pub(super) use crate::runtime::file_system::{rename, sync_dir};

/// Writes the file `name` in `dir`, by way of the file `temporary_name`. `write` writes its content.
///
/// The new file is durable when this returns. After an error the old file is still there.
pub(crate) fn replace_file(
    dir: &Path,
    temporary_name: &str,
    name: &str,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    fill_and_rename(File::create(dir.join(temporary_name))?, dir, temporary_name, name, write)
}

/// As [`replace_file`], for a file that only its owner may read.
pub(super) fn replace_private_file(
    dir: &Path,
    temporary_name: &str,
    name: &str,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    fill_and_rename(private_files::create_file(dir.join(temporary_name))?, dir, temporary_name, name, write)
}

fn fill_and_rename(
    mut file: File,
    dir: &Path,
    temporary_name: &str,
    name: &str,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    write(&mut file)?;
    file.sync_all()?;
    drop(file);
    rename(&dir.join(temporary_name), &dir.join(name))?;
    sync_dir(dir)
}

/// Creates a private directory if it doesn't exist, and makes its name durable.
pub(super) fn create_dir(dir: &Path) -> Result<(), StorageError> {
    let created =
        dir.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| private_files::create_dir(dir));
    if !dir.is_dir() {
        created.map_err(StorageError::io("create the directory", dir))?;
    }

    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    // A parent that this user can't read can't be synced. Such a parent is older than the agent, and so are its names.
    match sync_dir(parent.unwrap_or(Path::new("."))) {
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => {
            Err(StorageError::io("sync the parent directory of", dir)(error))
        }
        _ => Ok(()),
    }
}

/// Syncs every file and directory below `root`, and `root` itself.
pub(super) fn sync_tree(root: &Path) -> Result<(), StorageError> {
    let failed = |path: &Path| StorageError::io("sync", path);
    for item in fs::read_dir(root).map_err(failed(root))? {
        let item = item.map_err(failed(root))?;
        let path = item.path();
        if item.file_type().map_err(failed(&path))?.is_dir() {
            sync_tree(&path)?;
        } else {
            sync_file(&path).map_err(failed(&path))?;
        }
    }
    sync_dir(root).map_err(failed(root))
}

/// Makes durable what an earlier process wrote to a file. `file` is the same file, just opened for writing.
///
/// A sync isn't enough. After a failed one, Linux keeps the new content in its cache, but never writes it to the
/// device. The next process reads it, and its syncs succeed. So this writes everything once more.
pub(super) fn write_again(path: &Path, file: &mut File) -> io::Result<()> {
    copy_content(path, file)?;
    file.sync_all()
}

/// Writes the content of the file `from` to another file, or to the same one.
pub(super) fn copy_content(from: &Path, to: &mut File) -> io::Result<()> {
    const CHUNK_BYTES: usize = 1024 * 1024;
    let mut from = File::open(from)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match from.read(&mut chunk)? {
            0 => return Ok(()),
            len => to.write_all(&chunk[..len])?,
        }
    }
}

/// Removes a file, if it exists.
pub(super) fn remove_file_if_exists(path: &Path) -> Result<(), StorageError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(StorageError::io("remove the leftover", path)(error))
        }
        _ => Ok(()),
    }
}

/// Removes a directory with all that is in it, if it exists.
pub(super) fn remove_dir_if_exists(path: &Path) -> Result<(), StorageError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(StorageError::io("remove the leftover", path)(error))
        }
        _ => Ok(()),
    }
}

/// Whether the path exists. A path that can't be examined is an error, and doesn't count as missing.
pub(super) fn exists(path: &Path) -> Result<bool, StorageError> {
    path.try_exists().map_err(StorageError::io("examine", path))
}

/// As [`try_lock`], but waits for another process or handle for up to so many milliseconds.
#[expect(clippy::disallowed_methods, reason = "runs on a real thread: nothing simulated waits here")]
pub(super) fn lock_within(file: &File, milliseconds: u32) -> io::Result<bool> {
    for _ in 0..milliseconds {
        if try_lock(file)? {
            return Ok(true);
        }
        thread::sleep(Duration::from_millis(1));
    }
    try_lock(file)
}

/// Locks the file for as long as it stays open. `false` if another process or handle has the lock.
pub(crate) fn try_lock(file: &File) -> io::Result<bool> {
    is_granted(file.try_lock())
}
