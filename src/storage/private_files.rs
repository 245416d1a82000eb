//! Keeps the content of a data directory from other users. It has metadata, and lease ids, with which anybody can
//! release a lease.
//!
//! The directory itself keeps the mode that an operator, systemd or Kubernetes gave it. So everything in it is created
//! private, and is made private at each opening: an earlier release, a restore and sled leave readable files.
//!
//! On Windows, a new file inherits the rights of its directory.

use std::{
    fs::{DirBuilder, File, OpenOptions},
    io,
    path::Path,
};

/// Makes these options create a file that only its owner can use.
pub(super) fn private(options: &mut OpenOptions) -> &mut OpenOptions {
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(options, 0o600);
    options
}

/// As [`File::create`].
pub(super) fn create_file(path: impl AsRef<Path>) -> io::Result<File> {
    private(File::options().write(true).create(true).truncate(true)).open(path)
}

/// As [`std::fs::create_dir`].
pub(super) fn create_dir(path: &Path) -> io::Result<()> {
    let builder = &mut DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(builder, 0o700);
    builder.create(path)
}

/// Takes all rights on the content of a directory from the group and from others. Only logs a failure, because some file
/// systems have no modes, and an agent may use files of another owner through its group.
pub(super) fn restrict_content(dir: &Path) {
    #[cfg(unix)]
    if let Err(error) = unix::restrict_content(dir) {
        tracing::warn!(
            %error,
            path = ?dir,
            "other users may be able to read the data directory; give its files to the agent's user, or restrict the \
             directory itself"
        );
    }
    #[cfg(not(unix))]
    let _ = dir;
}

#[cfg(unix)]
mod unix {
    use std::{
        fs::{DirEntry, File, Permissions},
        io,
        os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
        path::Path,
    };

    use rustix::fs::OFlags;

    const GROUP_AND_OTHERS: u32 = 0o077;

    /// Goes on after a failure, and returns the first one.
    pub(super) fn restrict_content(dir: &Path) -> io::Result<()> {
        let mut result = Ok(());
        for item in dir.read_dir()? {
            let restricted = item.and_then(|item| restrict(&item));
            result = result.and(restricted);
        }
        result
    }

    fn restrict(item: &DirEntry) -> io::Result<()> {
        // `lost+found` belongs to the file system.
        let found = item.metadata()?;
        if !(found.is_file() || found.is_dir()) || item.file_name() == "lost+found" {
            return Ok(());
        }

        if found.permissions().mode() & GROUP_AND_OTHERS != 0 {
            // Root may run this in a directory of the agent's user, who could put a link here in the meantime.
            let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
            let file = File::options().read(true).custom_flags(flags).open(item.path())?;
            let mode = file.metadata()?.permissions().mode();
            file.set_permissions(Permissions::from_mode(mode & !GROUP_AND_OTHERS))?;
        }

        // The folder is private now, so a failure inside it leaks nothing.
        if found.is_dir() {
            let _ = restrict_content(&item.path());
        }
        Ok(())
    }
}
