//! The file operations that differ between Unix and Windows.

use std::{fs::TryLockError, io};

pub(crate) use self::system::{lock_file_options, rename, sync_dir, sync_file};

/// Whether a lock on a file was granted. False if another one is in the way.
pub(crate) fn is_granted(attempt: Result<(), TryLockError>) -> io::Result<bool> {
    match attempt {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// The bytes that a user without privileges can still write to the disk of this path. `None` if that is unknown.
#[cfg(any(feature = "http", all(feature = "tls", any(target_os = "linux", target_vendor = "apple"))))]
pub(crate) fn free_space(path: &std::path::Path) -> Option<u64> {
    cfg_select! {
        // Neither std nor rustix can ask Windows.
        windows => {
            let _ = path;
            None
        }
        _ => {
            let disk = rustix::fs::statvfs(path).ok()?;
            Some(disk.f_bavail.saturating_mul(disk.f_frsize))
        }
    }
}

#[cfg(not(windows))]
mod system {
    use std::{
        fs::{self, File, OpenOptions},
        io,
        path::Path,
    };

    /// Makes the names in a directory durable: files created, renamed and removed.
    pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    /// Makes the content of a file durable that is not open.
    pub(crate) fn sync_file(path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    /// Renames a file or a directory. A file replaces one with the new name, and keeps its time of creation.
    pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    /// Opens or creates a file that exists only to be locked.
    pub(crate) fn lock_file_options() -> OpenOptions {
        let mut options = File::options();
        options.create(true).truncate(false).write(true);
        options
    }
}

#[cfg(windows)]
mod system {
    use std::{
        fs::{self, File, FileTimes, OpenOptions},
        io,
        os::windows::fs::{FileTimesExt as _, OpenOptionsExt as _},
        path::Path,
        thread,
        time::Duration,
    };

    /// Without this flag, a directory can't be opened.
    const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
    const FILE_SHARE_READ: u32 = 1;
    const FILE_SHARE_WRITE: u32 = 2;

    const ERROR_INVALID_FUNCTION: i32 = 1;
    const ERROR_ACCESS_DENIED: i32 = 5;
    const ERROR_SHARING_VIOLATION: i32 = 32;
    const ERROR_NOT_SUPPORTED: i32 = 50;
    const ERROR_INVALID_PARAMETER: i32 = 87;

    /// How often a file that another program has open is tried again, and the pause before each attempt.
    const RETRIES_MAX: u32 = 100;
    const RETRY_PAUSE: Duration = Duration::from_millis(10);

    /// Windows flushes only handles that may write. It doesn't promise to flush a directory, and some file systems
    /// refuse. Then their journal has to keep the names.
    pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
        const REFUSALS: [i32; 4] =
            [ERROR_INVALID_FUNCTION, ERROR_ACCESS_DENIED, ERROR_NOT_SUPPORTED, ERROR_INVALID_PARAMETER];
        let open = || File::options().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(dir);
        match open().and_then(|dir| dir.sync_all()) {
            Err(error) if error.raw_os_error().is_some_and(|code| REFUSALS.contains(&code)) => Ok(()),
            result => result,
        }
    }

    pub(crate) fn sync_file(path: &Path) -> io::Result<()> {
        open_for_writing(path)?.sync_all()
    }

    /// A file that takes the name of another one inherits that one's time of creation ("tunneling"). This sets its own
    /// time again, because an identity file with another time counts as a copy. The sync includes the new name.
    pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
        let before = fs::metadata(from)?;
        retry_while_in_use(|| fs::rename(from, to))?;
        if before.is_dir() {
            return Ok(());
        }
        let file = open_for_writing(to)?;
        file.set_times(FileTimes::new().set_created(before.created()?))?;
        file.sync_all()
    }

    /// No process can delete or rename the file while it is open. So its name always leads to the file that is locked.
    pub(crate) fn lock_file_options() -> OpenOptions {
        let mut options = File::options();
        options.create(true).truncate(false).write(true).share_mode(FILE_SHARE_READ | FILE_SHARE_WRITE);
        options
    }

    fn open_for_writing(path: &Path) -> io::Result<File> {
        retry_while_in_use(|| File::options().write(true).open(path))
    }

    /// Virus scanners and indexers open new files for a moment, and keep others from renaming or writing them.
    #[expect(clippy::disallowed_methods, reason = "runs on a real thread: nothing simulated waits here")]
    fn retry_while_in_use<T>(operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        for _ in 0..RETRIES_MAX {
            match operation() {
                Err(error)
                    if matches!(
                        error.raw_os_error(),
                        Some(ERROR_ACCESS_DENIED | ERROR_SHARING_VIOLATION)
                    ) =>
                {
                    thread::sleep(RETRY_PAUSE);
                }
                result => return result,
            }
        }
        operation()
    }
}
