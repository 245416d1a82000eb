//! The directory that only this user can enter. It has the user's default secret, and the local cluster.
//!
//! Its place depends on the user database, and not on variables such as `HOME`: those differ between cron, a login shell and the
//! programs that a desktop starts.

use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use nix::unistd::{Uid, User, geteuid};

/// Its place below the home directory. Several machines may share that.
pub(crate) const IN_HOME: &str = ".local/state/leasehold";

/// The home directory, if it exists and belongs to the user. One that can't be read now is an error: in another place, the user would
/// have a second cluster.
pub(crate) fn home_of(uid: Uid) -> io::Result<Option<PathBuf>> {
    let Some(User { dir, .. }) = User::from_uid(uid)? else { return Ok(None) };
    match fs::metadata(&dir) {
        Ok(found) if found.uid() == uid.as_raw() => dir.canonicalize().map(Some),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(_) | Err(_) => Ok(None),
    }
}

pub(crate) fn create_with_parents(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates the directory if it is missing, and keeps other users out.
pub(crate) fn make_private(path: &Path) -> io::Result<()> {
    create_with_parents(path)?;
    // Another user's link could lead to any directory of this one.
    check_owner(&fs::symlink_metadata(path)?)?;
    let found = fs::metadata(path)?;
    check_owner(&found)?;
    if found.mode() & 0o002 != 0 {
        return Err(io::Error::other("every user may write to it; delete it, or choose another directory"));
    }
    if found.mode() & 0o077 != 0 {
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
    }
    Ok(())
}

pub(crate) fn check_owner(found: &fs::Metadata) -> io::Result<()> {
    let (owner, own) = (found.uid(), geteuid().as_raw());
    if owner == own {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "it belongs to user {owner}, and this is user {own}; have it deleted, or choose another directory"
    )))
}
