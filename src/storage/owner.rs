//! Keeps the owner of a data directory. An operator may migrate or recover it as root, and the agent must still be able to use it.

use std::{io, path::Path};

/// Gives `new`, and everything in it, to the user and the group of `old`. Follows no link at or below `new`.
#[cfg(unix)]
pub(super) fn copy_owner(old: &Path, new: &Path) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt as _;

    // Only root may give files away. Other users have reached the directory as its owner, or through a shared group.
    let old = old.metadata()?;
    let is_required = rustix::process::geteuid().is_root() && old.uid() != 0;
    match set_owner(new, old.uid(), old.gid()) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !is_required => Ok(()),
        result => result,
    }
}

/// On Windows, a new file inherits the rights of its directory.
#[cfg(not(unix))]
pub(super) fn copy_owner(_: &Path, _: &Path) -> io::Result<()> {
    Ok(())
}

#[cfg(unix)]
fn set_owner(path: &Path, user: u32, group: u32) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt as _, lchown};

    let found = path.symlink_metadata()?;
    if found.is_dir() {
        for item in path.read_dir()? {
            set_owner(&item?.path(), user, group)?;
        }
    }
    if (found.uid(), found.gid()) == (user, group) { Ok(()) } else { lchown(path, Some(user), Some(group)) }
}
