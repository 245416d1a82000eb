//! Keeps the owner of a data directory. An operator may migrate it as root, and the agent must be able to write to it.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, lchown},
    path::Path,
};

use crate::storage::StorageError;

/// Gives `new`, and everything in it, to the user and the group of `old`.
pub(super) fn copy_owner(old: &Path, new: &Path) -> Result<(), StorageError> {
    let old = fs::metadata(old).map_err(StorageError::io("examine", old))?;
    match set_owner(new, old.uid(), old.gid()) {
        // Only root may give files away. Other users have reached the directory as its owner, or through a shared group.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result.map_err(StorageError::io("change the owner of", new)),
    }
}

fn set_owner(path: &Path, user: u32, group: u32) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    if found.is_dir() {
        for item in fs::read_dir(path)? {
            set_owner(&item?.path(), user, group)?;
        }
    }
    if (found.uid(), found.gid()) == (user, group) { Ok(()) } else { lchown(path, Some(user), Some(group)) }
}
