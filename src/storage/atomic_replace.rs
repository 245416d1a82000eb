//! Replaces the whole content of a data directory atomically: for disaster recovery, for a migration, and for an agent
//! that comes back as a new member, because its directory is an old copy.
//!
//! ```text
//! replacement.new/        new content that is being prepared; the next opening removes it
//! replacement/            new content that is complete and durable: identity, log, snapshots; it counts from now on
//! before-generation-1/    the old content, kept for the operator; `before-member-…` if a new member begins, or the
//!                         name that the new content has in its file `old-content`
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
    owner::copy_owner,
};
use crate::{runtime, types::ClusterId};

const STAGING: &str = "replacement.new";
const COMMITTED: &str = "replacement";
/// An optional file of the new content, with the name of the directory for the old content.
const OLD_CONTENT_NAME: &str = "old-content";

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
    let staging = staging_dir(data_dir);
    match durable_files::remove_dir_if_exists(&staging) {
        // An interrupted command of root has left it. The agent may rename it, but not empty it.
        Err(StorageError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
            let abandoned = data_dir.join(format!("abandoned-{:016x}", runtime::random_u64()));
            durable_files::rename(&staging, &abandoned).map_err(StorageError::io("rename", &staging))?;
            tracing::warn!(path = ?abandoned, "an interrupted command of another user has left files; delete them");
            Ok(())
        }
        result => result,
    }
}

/// Removes new content, whether it was committed or not. No part of the old content may have been moved yet.
pub(super) fn discard(data_dir: &Path) -> Result<(), StorageError> {
    remove_staging_dir(data_dir)?;
    let committed = data_dir.join(COMMITTED);
    if !durable_files::exists(&committed)? {
        return Ok(());
    }
    // A rename first, so that a part of it never counts as committed.
    durable_files::rename(&committed, &staging_dir(data_dir))
        .map_err(StorageError::io("rename", &committed))?;
    durable_files::sync_dir(data_dir).map_err(StorageError::io("sync", data_dir))?;
    remove_staging_dir(data_dir)
}

/// Chooses the directory for the old content. The name is a part of the new content, because another process may finish
/// the replacement.
pub(super) fn name_old_content(data_dir: &Path, name: &str) -> Result<(), StorageError> {
    let path = staging_dir(data_dir).join(OLD_CONTENT_NAME);
    fs::write(&path, name).map_err(StorageError::io("write", &path))
}

/// The name that [`name_old_content`] has chosen, if it was called.
fn chosen_name(committed: &Path) -> Result<Option<String>, StorageError> {
    let path = committed.join(OLD_CONTENT_NAME);
    if !durable_files::exists(&path)? {
        return Ok(None);
    }
    let name = fs::read_to_string(&path).map_err(StorageError::io("read", &path))?;
    if Path::new(&name).file_name() != Some(name.as_ref()) {
        return Err(StorageError::corrupted(&path, format!("{name:?} is not the name of a directory")));
    }
    Ok(Some(name))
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
        // Removing the directory is the last step, which may have been interrupted.
        if durable_files::exists(&committed)? {
            remove_emptied(&committed)?;
        }
        return Ok(None);
    }
    let bytes = fs::read(&new_identity).map_err(StorageError::io("read", &new_identity))?;
    let IdentityFile { identity, log_created, .. } = IdentityFile::decode(&new_identity, &bytes)?;
    let default_name = || match identity.cluster_id.map(ClusterId::generation) {
        Some(generation) => format!("before-generation-{generation}"),
        None => format!("before-member-{}", identity.node_id),
    };
    let old_content = data_dir.join(chosen_name(&committed)?.unwrap_or_else(default_name));
    move_into_place(data_dir, &committed, &old_content, log_created, before_step)?;
    tracing::warn!(path = ?data_dir, ?old_content, "the content of the data directory was replaced");
    Ok(Some(old_content))
}

/// Moves the parts of the data directory to `old_content`, and those of `committed` in their places. Continues where an
/// earlier call was interrupted. `log_created` says whether the new content has a log.
pub(crate) fn move_into_place(
    data_dir: &Path,
    committed: &Path,
    old_content: &Path,
    log_created: bool,
    before_step: BeforeStep<'_>,
) -> Result<(), StorageError> {
    // The commit may have been just before a power loss. Make the rename durable before relying on it.
    durable_files::sync_dir(data_dir).map_err(StorageError::io("sync", data_dir))?;

    // If root is interrupted from here on, the agent finishes the replacement. It can't write to an empty directory that root has left.
    let _ = fs::remove_dir(old_content);
    durable_files::create_dir(old_content)?;
    copy_owner(committed, old_content).map_err(StorageError::io("change the owner of", old_content))?;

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
    move_part(committed.join(IDENTITY), data_dir.join(IDENTITY))?;
    remove_emptied(committed)
}

/// Removes the directory of the new content, after all parts were moved out of it.
fn remove_emptied(committed: &Path) -> Result<(), StorageError> {
    durable_files::remove_file_if_exists(&committed.join(OLD_CONTENT_NAME))?;
    fs::remove_dir(committed).map_err(StorageError::io("remove the leftover", committed))
}
