//! [`LockedFile`]: a lock of the operating system on a file that other processes and users share.
//!
//! A lock belongs to a file, not to its name. If somebody deletes or replaces the file, another process can lock the new
//! file of that name. So a lock counts only if the file still has its name after it was locked.

use std::{
    fs::{self, File, OpenOptions},
    io,
    path::Path,
    sync::Arc,
};

use super::file_system::lock_file_options;

/// An open file with its lock. Dropping it unlocks the file. Closing is not enough, because a forked child shares the lock.
#[derive(Debug)]
pub(crate) struct LockedFile(pub(crate) Arc<File>);

impl LockedFile {
    /// Takes a file that the caller has opened at this path, and has locked. `None` if it has lost its name meanwhile.
    pub(crate) fn if_in_place(file: File, path: &Path) -> io::Result<Option<Self>> {
        let locked = Self(Arc::new(file));
        if locked.is_in_place(path)? { Ok(Some(locked)) } else { Ok(None) }
    }

    /// Whether this path still leads to the file.
    pub(crate) fn is_in_place(&self, path: &Path) -> io::Result<bool> {
        match fs::metadata(path) {
            Ok(named) => Ok(system::is_same_file(&named, &self.0.metadata()?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl Drop for LockedFile {
    fn drop(&mut self) {
        if let Err(error) = self.0.unlock() {
            tracing::debug!(%error, "a file was not unlocked; closing it has the same effect");
        }
    }
}

/// Opens or creates a file in this folder that exists only to be locked.
pub(crate) fn open_lock_file(path: &Path, folder: &Path) -> io::Result<File> {
    // Only a new file gets other permissions: an existing name may be another user's link to any file.
    if let Ok(file) = lock_file_options().read(true).create_new(true).open(path) {
        share_with_writers_of(folder, &file);
        return Ok(file);
    }
    open_for_locking(lock_file_options(), path)
}

/// Opens a file for reading, and also for writing if this user may. Only NFS needs write access for an exclusive lock.
pub(crate) fn open_for_locking(mut options: OpenOptions, path: &Path) -> io::Result<File> {
    match options.read(true).write(true).open(path) {
        Err(denial) if denial.kind() == io::ErrorKind::PermissionDenied => {
            options.write(false).create(false).open(path).map_err(|_| denial)
        }
        opened => opened,
    }
}

/// Makes a new file readable despite the umask, if other users may replace the files of its folder. They must read the file
/// to lock it. It holds at most a token, which is no secret. Write access stays as it is.
pub(crate) fn share_with_writers_of(folder: &Path, file: &File) {
    // Some file systems have no permissions. If another user needs them, that user gets the error.
    if let Err(error) = system::share_with_writers_of(folder, file) {
        tracing::debug!(%error, ?folder, "a file was not made readable for the other users of its folder");
    }
}

#[cfg(unix)]
mod system {
    use std::{
        fs::{self, File, Metadata, Permissions},
        io,
        os::unix::fs::{MetadataExt as _, PermissionsExt as _},
        path::Path,
    };

    const GROUP_AND_OTHERS_READ: u32 = 0o044;
    const GROUP_OR_OTHERS_WRITE: u32 = 0o022;
    /// In a folder with this bit, only the owner of a file or of the folder may replace the file.
    const STICKY: u32 = 0o1000;
    const ROOT: u32 = 0;

    pub(super) fn is_same_file(a: &Metadata, b: &Metadata) -> bool {
        a.dev() == b.dev() && a.ino() == b.ino()
    }

    pub(super) fn share_with_writers_of(folder: &Path, file: &File) -> io::Result<()> {
        let folder = fs::metadata(folder)?;
        let created = file.metadata()?;

        let has_other_owner = folder.uid() != created.uid() && folder.uid() != ROOT;
        let has_other_writers = folder.mode() & GROUP_OR_OTHERS_WRITE != 0 && folder.mode() & STICKY == 0;
        if has_other_owner || has_other_writers {
            file.set_permissions(Permissions::from_mode(created.mode() | GROUP_AND_OTHERS_READ))?;
        }
        Ok(())
    }
}

#[cfg(not(unix))]
mod system {
    use std::{
        fs::{File, Metadata},
        io,
        path::Path,
    };

    /// On Windows, an open lock file can't be deleted or renamed.
    pub(super) fn is_same_file(_: &Metadata, _: &Metadata) -> bool {
        true
    }

    /// On Windows, a file inherits the permissions of its folder.
    pub(super) fn share_with_writers_of(_: &Path, _: &File) -> io::Result<()> {
        Ok(())
    }
}
