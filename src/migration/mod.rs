//! Converts a data directory of format 3 to format 1, which every later release opens. Only `lib.rs` imports this folder.
//!
//! | file | contents |
//! | --- | --- |
//! | `old_files.rs`, `old_log.rs` | read and verify the files of format 3 |
//! | `raft_state.rs`, `lease_table.rs` | convert each stored value |
//!
//! # Why each directory can be converted on its own
//!
//! The members of a stopped cluster differ. Some are behind, some have entries that will never be committed, their
//! snapshots end at different indexes, and none knows for sure which entries are committed. So a migration decides
//! nothing. It keeps the node id, the vote, the commit mark, and every entry under its log id, and it applies no entry.
//! For Raft it is a restart: elections and replication settle the differences afterwards (rule L9).
//!
//! A converted value depends only on the old value. So entries with one log id stay equal on all members. For the same
//! reason, the fields that format 3 lacks get constants, even where one directory knows better.
//!
//! # Why all replicas stay equal
//!
//! One member has the effect of an entry in its snapshot, by the old rules. Another one applies that entry after the
//! migration, by the new rules. Both must get the same table (rule L8), and it must be the table that clients were told
//! about. For the commands of format 3, the rules and limits of format 1 are the same, with two additions:
//!
//! - **The memory budget** would refuse acquires that were granted. So a migrated cluster has a budget that no table of
//!   format 3 can exceed. The entry at index 1 sets it: that is the blank entry of the first leader in every log. A
//!   snapshot gets the budget as that entry leaves it. No later entry could set the default again, because the members
//!   don't agree where the old log ends.
//! - **The format version of the table** follows from the members' versions. Each converted member has version 1, and so
//!   has each converted snapshot. Newer rules begin only after the members have registered their programs.
//!
//! # Crashes
//!
//! The old files are only read. The new content is written beside them, read back, and put in their place by
//! `src/storage/atomic_replace.rs`. `src/storage/format_3.rs` says from which moment it counts.

#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
mod lease_table;
mod old_files;
mod old_log;
mod raft_state;
#[cfg(test)]
mod tests;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use self::old_files::OldJournal;
use crate::{
    codec,
    raft::StoppedMember,
    storage::{
        self, DataDir, IdentityStore as _, RecoveredState, StorageError, StoredIdentity,
        format_3::{FORMAT_3, has_format_3},
    },
};

/// The format that is written.
const FORMAT_1: u8 = 1;
/// The directory in which the old content is kept.
const OLD_CONTENT: &str = "before-migration";

/// What [`migrate`] has found, and done.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Migration {
    /// The directory had format 3, and an agent can start with it now.
    #[non_exhaustive]
    Migrated {
        /// The directory with the old content. The agent doesn't need it.
        old_content: PathBuf,
    },
    /// The directory has a format that this program opens.
    AlreadyCurrent,
    /// The directory is empty, or doesn't exist.
    Empty,
}

/// Converts the data directory of a stopped agent from format 3, which an agent refuses with
/// [`StorageError::FormatVersion`]. Leases, queues, tokens and members stay as they are.
///
/// Stop all agents of the cluster, and convert the directory of each: programs of format 3 can't talk to later ones. A
/// directory in a current format is not changed, so a program can call this before each start of its agent.
/// `leasehold migrate --help` has the steps.
///
/// Hazard: convert the directory that the agent used last, never a backup or a copy. With an older state, a lease can be granted
/// twice with the same token.
///
/// Blocks on the disk. After an error or a crash, the directory has its old or its new content; call this again.
///
/// # Errors
/// [`StorageError`] if the directory is in use, damaged, in an unknown format, or not that of an agent.
///
/// ```
/// # let data_dir = tempfile::tempdir().unwrap();
/// use leasehold::upgrades::{Migration, migrate};
///
/// if let Migration::Migrated { old_content, .. } = migrate(&data_dir)? {
///     println!("the old content is in {old_content:?}");
/// }
/// # Ok::<(), leasehold::errors::StorageError>(())
/// ```
///
/// [Restarting and upgrading](crate::operations::upgrades) has the steps for the data of later releases.
pub fn migrate(data_dir: impl AsRef<Path>) -> Result<Migration, StorageError> {
    migrate_path(data_dir.as_ref())
}

fn migrate_path(path: &Path) -> Result<Migration, StorageError> {
    if DataDir::is_empty(path)? {
        return Ok(Migration::Empty);
    }
    let directory = DataDir::lock(path)?;
    if !has_format_3(path)? {
        let old_content = directory.finish_replacement()?;
        directory.check_identity()?;
        return Ok(match old_content {
            Some(old_content) if has_format_3(&old_content)? => Migration::Migrated { old_content },
            _ => Migration::AlreadyCurrent,
        });
    }
    directory.discard_replacement()?;
    old_files::finish_recovery(path)?;
    if let Err(error) = prepare(&directory) {
        // If this fails, the next migration removes it.
        let _ = directory.remove_staging_dir();
        return Err(error);
    }
    let old_content = directory.replace_content(&mut |_| Ok(()))?;
    Ok(Migration::Migrated { old_content })
}

/// Writes the complete new content beside the old one.
fn prepare(directory: &DataDir) -> Result<(), StorageError> {
    let (path, staging) = (directory.path(), directory.staging_dir());
    let (identity, has_log) = old_files::read_identity(path)?;
    let old = if has_log { old_files::read_journal(path, &staging)? } else { OldJournal::default() };
    directory.remove_staging_dir()?;
    let (state, snapshot) =
        raft_state::convert_journal(old).map_err(|detail| StorageError::corrupted(path, detail))?;

    let new = DataDir::open(&staging)?;
    new.load_or_create_identity(identity.node_id, &identity.agent)?;
    new.save_identity(&identity)?;
    storage::write_journal(&new, &state, snapshot)?;
    read_back(path, &new, &identity, &state)?;
    drop(new);

    directory.keep_old_content_as(&unused_name(path)?)?;
    directory.give_new_content_to_owner()
}

/// Reads the new content as an agent does. That also checks the invariants of the table in the snapshot.
fn read_back(
    path: &Path,
    new: &DataDir,
    identity: &StoredIdentity,
    written: &RecoveredState,
) -> Result<(), StorageError> {
    let found = storage::read_journal(new)?;
    let failed = || StorageError::io("read the new content of", path);
    if new.load_identity()? != *identity || *written != (RecoveredState { snapshot: None, ..found.clone() }) {
        return Err(failed()(io::Error::other("it differs from what was written")));
    }
    match StoppedMember::read(&found) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(StorageError::corrupted(path, error.to_string()))
        }
        Err(error) => Err(failed()(error)),
    }
}

/// A name for the old content. An operator may have copied an earlier one back, and kept it.
fn unused_name(path: &Path) -> Result<String, StorageError> {
    let (mut name, mut number) = (OLD_CONTENT.to_owned(), 1_u64);
    loop {
        let dir = path.join(&name);
        let is_used = match fs::read_dir(&dir) {
            Ok(mut files) => files.next().is_some(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(StorageError::io("list", &dir)(error)),
        };
        if !is_used {
            return Ok(name);
        }
        number += 1;
        name = format!("{OLD_CONTENT}-{number}");
    }
}

/// Decodes a value of format 3. The error describes the damage.
///
/// Both formats encode values in the same way, but the codec refuses the number 3.
fn decode_old<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, String> {
    let Some((&FORMAT_3, body)) = bytes.split_first() else {
        return Err(format!("{what} does not have format {FORMAT_3}"));
    };
    codec::decode(&[&[FORMAT_1], body].concat()).map_err(|error| format!("{what} can't be decoded ({error})"))
}

fn encode_new<T: Serialize>(value: &T) -> Bytes {
    codec::encode_for(FORMAT_1, value).into()
}
