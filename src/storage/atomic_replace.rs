//! Replaces the whole content of a data directory atomically: for disaster recovery, and for an agent that comes back
//! as a new member, because its directory is an old copy.
//!
//! ```text
//! replacement.new/        new content that is being prepared; the next opening removes it
//! replacement/            new content that is complete and durable: identity, log, snapshots; it counts from now on
//! before-generation-1/    the old content, kept for the operator; `before-member-…` if a new member begins
//! ```
//!
//! The new content is prepared beside the old one and synced. One rename, from `replacement.new` to `replacement`,
//! commits it. After that, [`finish`] moves the old parts aside and the new parts in their places. It renames one part
//! at a time, in an order that the next opening can continue from any point. So after a power loss the directory has
//! the old content or the new one, and a mixture of both can't be used before it is finished.
//!
//! The old identity is moved first and the new one last. In between the directory has files but no identity, so a
//! program that doesn't know about replacements refuses it as well.
//!
//! Rejected: renaming the data directory itself. It may be a mount point, and an agent that starts between two renames
//! would find no directory and begin as a new member.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{
    data_dir::{IDENTITY, LOCK, LOG, SNAPSHOTS},
    durable_files,
    error::StorageError,
    identity_file::IdentityFile,
};
use crate::types::ClusterId;

const STAGING: &str = "replacement.new";
const COMMITTED: &str = "replacement";

/// Called before each step that changes the disk, with the name of the step. An error interrupts the replacement there.
/// Tests use this for every step.
pub(crate) type BeforeStep<'a> = &'a mut (dyn FnMut(&str) -> io::Result<()> + Send);

/// The directory in which new content is prepared.
pub(super) fn staging_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(STAGING)
}

/// Whether new content was committed and is not in its place yet.
pub(super) fn is_committed(data_dir: &Path) -> Result<bool, StorageError> {
    durable_files::exists(&data_dir.join(COMMITTED).join(IDENTITY))
}

/// Removes new content that was not committed.
pub(super) fn remove_staging_dir(data_dir: &Path) -> Result<(), StorageError> {
    durable_files::remove_dir_if_exists(&staging_dir(data_dir))
}

/// Commits the new content. The caller holds the directory's lock, and nothing in the directory is open.
pub(super) fn commit(data_dir: &Path, before_step: BeforeStep<'_>) -> Result<(), StorageError> {
    let (staging, committed) = (staging_dir(data_dir), data_dir.join(COMMITTED));
    let failed = |path: &Path| StorageError::io("write", path);
    durable_files::remove_file_if_exists(&staging.join(LOCK))?;
    before_step("sync the new content").map_err(failed(&staging))?;
    durable_files::sync_tree(&staging)?;
    before_step("rename the new content").map_err(failed(&staging))?;
    durable_files::rename(&staging, &committed)
        .map_err(StorageError::io("rename to \"replacement\"", &staging))?;
    before_step("sync the directory").map_err(failed(&committed))?;
    durable_files::sync_dir(data_dir).map_err(StorageError::io("sync", data_dir))
}

/// Moves committed content in its place, if there is any. Returns the directory that the old content is kept in. The
/// caller holds the directory's lock, and nothing in the directory is open.
pub(super) fn finish(data_dir: &Path, before_step: BeforeStep<'_>) -> Result<Option<PathBuf>, StorageError> {
    let committed = data_dir.join(COMMITTED);
    let new_identity = committed.join(IDENTITY);
    if !durable_files::exists(&new_identity)? {
        // Removing the empty directory is the last step, which may have been interrupted.
        if durable_files::exists(&committed)? {
            fs::remove_dir(&committed).map_err(StorageError::io("remove the leftover", &committed))?;
        }
        return Ok(None);
    }
    // The commit may have been just before a power loss. Make the rename durable before relying on it.
    durable_files::sync_dir(data_dir).map_err(StorageError::io("sync", data_dir))?;
    let bytes = fs::read(&new_identity).map_err(StorageError::io("read", &new_identity))?;
    let IdentityFile { identity, log_created, .. } = IdentityFile::decode(&new_identity, &bytes)?;
    let old_content = data_dir.join(match identity.cluster_id.map(ClusterId::generation) {
        Some(generation) => format!("before-generation-{generation}"),
        None => format!("before-member-{}", identity.node_id),
    });
    durable_files::create_dir(&old_content)?;

    let mut move_part = |from: PathBuf, to: PathBuf| {
        before_step("rename").map_err(StorageError::io("rename", &from))?;
        durable_files::rename(&from, &to).map_err(StorageError::io("rename", &from))?;
        // The next rename must not become durable before this one.
        for dir in [to.parent(), from.parent()].into_iter().flatten() {
            durable_files::sync_dir(dir).map_err(StorageError::io("sync", dir))?;
        }
        Ok::<(), StorageError>(())
    };
    if durable_files::exists(&data_dir.join(IDENTITY))? {
        move_part(data_dir.join(IDENTITY), old_content.join(IDENTITY))?;
    }
    for part in [LOG, SNAPSHOTS] {
        // If the new part was moved already, the one in the data directory is the new one.
        if durable_files::exists(&committed.join(part))? {
            if durable_files::exists(&data_dir.join(part))? {
                move_part(data_dir.join(part), old_content.join(part))?;
            }
            move_part(committed.join(part), data_dir.join(part))?;
        } else if !log_created && durable_files::exists(&data_dir.join(part))? {
            // The new member has no log yet, so this one is the old one.
            move_part(data_dir.join(part), old_content.join(part))?;
        }
    }
    move_part(new_identity, data_dir.join(IDENTITY))?;
    fs::remove_dir(&committed).map_err(StorageError::io("remove the leftover", &committed))?;
    tracing::warn!(path = ?data_dir, ?old_content, "the content of the data directory was replaced");
    Ok(Some(old_content))
}
