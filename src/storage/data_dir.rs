//! A data directory: one process uses it at a time, and it belongs to one member for ever.
//!
//! ```text
//! identity        which member this is; written first, and synced
//! lock            locked while an agent runs
//! log/            log entries and votes (log_files.rs), and the state before them, in sled's files (sled_store.rs)
//! snapshots/      the newest snapshot (snapshot_files.rs)
//! seal            shows a restored backup; not synced (seal.rs)
//! history         past events, for display; not synced (record_file.rs)
//! ```
//!
//! Disaster recovery and migration replace identity, log and snapshots in one atomic step (atomic_replace.rs).
//!
//! A member that starts under its old id without its vote or its log is dangerous: it can help to elect a second
//! leader, or lose an entry that a majority was counted to have. So an agent never starts empty under an old id:
//!
//! - A directory that has files but no identity is refused.
//! - The identity says whether the log was created. From then on a missing log is an error.
//! - An identity with a wrong checksum or another format version is an error. It is never replaced by a new one.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::{
    atomic_replace::{self, BeforeStep},
    durable_files,
    error::StorageError,
    format_3::{FORMAT_3, has_format_3},
    identity_file::{FileId, IdentityFile, IdentityStore, LastStart, StoredIdentity},
    owner::copy_owner,
    private_files::{self, private},
    seal::{self, SEAL, SEAL_TEMPORARY},
};
use crate::types::{AgentName, NodeId};

pub(super) const IDENTITY: &str = "identity";
const IDENTITY_TEMPORARY: &str = "identity.new";
pub(super) const LOCK: &str = "lock";
pub(super) const LOG: &str = "log";
const LOG_TEMPORARY: &str = "log.new";
pub(super) const SNAPSHOTS: &str = "snapshots";
/// If this process starts a program while it closes the directory, the new process has the lock for a moment, too.
const LOCK_WAIT_MS: u32 = 200;

/// A data directory, locked by this process until [`unlock`](Self::unlock) or drop.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    state: Mutex<DataDirState>,
}

#[derive(Debug)]
struct DataDirState {
    /// `None` after [`DataDir::unlock`].
    lock: Option<File>,
    /// The content of the identity file. `None` until it was read.
    identity_file: Option<IdentityFile>,
    /// Set when the identity file is read.
    last_start: LastStart,
    /// Whether the directory has passed the check for old copies. A node draws its start number only after that.
    is_checked: bool,
}

impl DataDir {
    /// Locks the directory, and creates it if it doesn't exist. Blocks on the disk.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), and [`StorageError::FormatVersion`] if the directory must be migrated.
    pub(crate) fn open(path: &Path) -> Result<Self, StorageError> {
        let directory = Self::lock(path)?;
        // Before a replacement is finished: `format_3.rs` says why.
        if has_format_3(path)? {
            return Err(StorageError::format_version(&path.join(IDENTITY), FORMAT_3));
        }
        directory.finish_replacement()?;
        Ok(directory)
    }

    /// Only the first step of [`open`](Self::open): the directory may have any format, and an unfinished replacement.
    ///
    /// # Errors
    /// [`StorageError::NotADataDir`], [`StorageError::Locked`] and [`StorageError::Io`].
    pub(crate) fn lock(path: &Path) -> Result<Self, StorageError> {
        durable_files::create_dir(path)?;
        // Checked before anything is written, so that a directory of another program stays as it is.
        let found = unexpected_files(path)?;
        let has_identity = durable_files::exists(&path.join(IDENTITY))?;
        if !has_identity && !found.is_empty() && !atomic_replace::is_committed(path)? && !has_format_3(path)?
        {
            return Err(StorageError::NotADataDir { path: path.to_owned(), found: found.join(", ") });
        }

        let lock_path = path.join(LOCK);
        let has_lock_file = durable_files::exists(&lock_path)?;
        let lock = private(&mut crate::runtime::file_system::lock_file_options())
            .open(&lock_path)
            .map_err(StorageError::io("open", &lock_path))?;
        // A backup may lack the file, and root may be the first to open it.
        if has_identity && !has_lock_file {
            let _ = copy_owner(&path.join(IDENTITY), &lock_path);
        }

        if !durable_files::lock_within(&lock, LOCK_WAIT_MS).map_err(StorageError::io("lock", &lock_path))? {
            return Err(StorageError::Locked { path: path.to_owned() });
        }
        private_files::restrict_content(path);

        let state = DataDirState {
            lock: Some(lock),
            identity_file: None,
            last_start: LastStart::default(),
            is_checked: false,
        };
        Ok(Self { path: path.to_owned(), state: Mutex::new(state) })
    }

    /// Whether the directory doesn't exist, or has nothing that an agent would keep. Creates nothing.
    pub(crate) fn is_empty(path: &Path) -> Result<bool, StorageError> {
        Ok(!durable_files::exists(path)? || unexpected_files(path)?.is_empty())
    }

    /// Locks a directory that already belongs to a member. Creates nothing. Blocks on the disk.
    ///
    /// # Errors
    /// As [`open`](Self::open), and [`StorageError::Missing`] if the directory doesn't exist or is empty.
    pub(crate) fn open_existing(path: &Path) -> Result<Self, StorageError> {
        let detail = "it is not the data directory of a member";
        if !durable_files::exists(path)? {
            return Err(StorageError::missing(path, detail));
        }
        let identity_path = path.join(IDENTITY);
        if !durable_files::exists(&identity_path)? && unexpected_files(path)?.is_empty() {
            return Err(StorageError::missing(&identity_path, detail));
        }
        Self::open(path)
    }

    /// The identity in this directory. `None` if it can't be read: opening the directory says why. Takes no lock.
    pub(crate) fn peek_identity(path: &Path) -> Option<StoredIdentity> {
        read_identity_file(path).ok().map(|(file, _)| file.identity)
    }

    /// Checks that this program can read the identity.
    pub(crate) fn check_identity(&self) -> Result<(), StorageError> {
        read_identity_file(&self.path).map(drop)
    }

    /// Reads the identity of a member that has a log. Creates nothing.
    ///
    /// # Errors
    /// [`StorageError::Missing`] if there is no identity or no log yet, and as
    /// [`load_or_create_identity`](Self::load_or_create_identity).
    pub(crate) fn load_identity(&self) -> Result<StoredIdentity, StorageError> {
        let path = self.path.join(IDENTITY);
        if !durable_files::exists(&path)? {
            return Err(StorageError::missing(&path, "it says which member the directory belongs to"));
        }
        let (file, last_start) = read_identity_file(&self.path)?;
        if !file.log_created {
            return Err(StorageError::missing(&self.log_dir(), "this member has never had a log"));
        }
        let mut state = self.lock_state();
        state.last_start = last_start;
        Ok(state.identity_file.insert(file).identity.clone())
    }

    /// Reads the identity. An empty directory is given to a new member with this id, durably.
    ///
    /// The identity has the agent's name from when the directory was created. To change it, call
    /// [`save_identity`](Self::save_identity).
    ///
    /// # Errors
    /// [`StorageError::Corrupted`], [`StorageError::FormatVersion`] and [`StorageError::Io`].
    pub(crate) fn load_or_create_identity(
        &self,
        new_node_id: NodeId,
        agent: &AgentName,
    ) -> Result<StoredIdentity, StorageError> {
        let path = self.path.join(IDENTITY);
        let mut state = self.lock_state();
        durable_files::remove_file_if_exists(&self.path.join(IDENTITY_TEMPORARY))?;
        let file = if durable_files::exists(&path)? {
            let (file, last_start) = read_identity_file(&self.path)?;
            state.last_start = last_start;
            // The file may have been renamed just before a power loss. Make the rename durable before relying on it.
            durable_files::sync_dir(&self.path).map_err(StorageError::io("sync", &self.path))?;
            file
        } else {
            self.write_identity_file(IdentityFile::new(StoredIdentity::new(new_node_id, agent)))?
        };
        Ok(state.identity_file.insert(file).identity.clone())
    }

    /// The cluster uses this format version from now on. Returns false if the directory has it already. Durable when this
    /// returns. Blocks on the disk.
    ///
    /// # Errors
    /// [`StorageError::Io`].
    pub(super) fn save_version(&self, version: u8) -> Result<bool, StorageError> {
        let mut state = self.lock_state();
        let old = self.writable_identity(&state)?;
        if old.version >= version {
            return Ok(false);
        }
        let new = IdentityFile { version, ..old };
        self.store_identity(&mut state, new)?;
        Ok(true)
    }

    /// Makes this copy the directory of the member. Call [`load_identity`](Self::load_identity) before. Blocks on the
    /// disk.
    ///
    /// # Errors
    /// [`StorageError::Io`].
    pub(crate) fn accept_copy(&self) -> Result<(), StorageError> {
        let mut state = self.lock_state();
        let new = self.writable_identity(&state)?;
        let keep_owner = |new: &Path| copy_owner(&self.path.join(IDENTITY), new);
        state.identity_file = Some(self.write_identity_file_with(new, keep_owner)?);
        durable_files::remove_file_if_exists(&self.path.join(SEAL))
    }

    /// Gives a directory without a cluster, a vote or a log entry to a new member. Blocks on the disk.
    ///
    /// # Errors
    /// [`StorageError::Io`].
    pub(crate) fn replace_unused_identity(&self, identity: StoredIdentity) -> Result<(), StorageError> {
        let mut state = self.lock_state();
        let new = IdentityFile { identity, start_number: 0, ..self.writable_identity(&state)? };
        self.store_identity(&mut state, new)?;
        state.last_start = LastStart::default();
        Ok(())
    }

    /// Gives the directory to a new member with this id. Returns the directory that the old content is kept in. Nothing
    /// in this directory may be open. Blocks on the disk.
    ///
    /// # Errors
    /// As [`replace_content`](Self::replace_content).
    pub(crate) fn begin_new_member(self, node: NodeId, agent: &AgentName) -> Result<PathBuf, StorageError> {
        let new = Self::open(&self.staging_dir())?;
        new.load_or_create_identity(node, agent)?;
        drop(new);
        self.replace_content(&mut |_| Ok(()))
    }

    /// Renews the seal at a stop. `last_group` is the last group of the log, if that was closed without an error.
    pub(super) fn seal_closed_log(&self, last_group: Option<u64>) {
        let state = self.lock_state();
        if let Some(identity) = self.identity_to_seal(&state) {
            seal::renew_at_stop(&self.path, identity, last_group);
        }
    }

    /// Lets another process use the directory. The identity can't be saved after this.
    pub(crate) fn unlock(&self) {
        self.lock_state().lock = None;
    }

    /// The directory itself.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The directory of the log.
    pub(super) fn log_dir(&self) -> PathBuf {
        self.path.join(LOG)
    }

    /// The directory of the snapshots.
    pub(super) fn snapshots_dir(&self) -> PathBuf {
        self.path.join(SNAPSHOTS)
    }

    /// Calls `create` if this member never had a log, and otherwise checks that the log exists.
    ///
    /// The log is created under a temporary name and renamed when it is complete. So a directory with the name `log`
    /// was complete once, and is never removed.
    pub(super) fn ensure_log(
        &self,
        create: impl FnOnce(&Path) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut state = self.lock_state();
        let old = self.writable_identity(&state)?;
        let log_dir = self.log_dir();
        let log_exists = durable_files::exists(&log_dir)?;
        if old.log_created {
            let detail = "it contained this member's votes and log entries";
            return if log_exists { Ok(()) } else { Err(StorageError::missing(&log_dir, detail)) };
        }
        if !log_exists {
            let temporary = self.path.join(LOG_TEMPORARY);
            durable_files::remove_dir_if_exists(&temporary)?;
            durable_files::create_dir(&temporary)?;
            create(&temporary)?;
            durable_files::sync_tree(&temporary)?;
            durable_files::rename(&temporary, &log_dir)
                .map_err(StorageError::io("rename to \"log\"", &temporary))?;
        }
        durable_files::create_dir(&self.snapshots_dir())?;
        durable_files::sync_dir(&self.path).map_err(StorageError::io("sync", &self.path))?;
        let new = IdentityFile { log_created: true, ..old };
        self.store_identity(&mut state, new)
    }

    /// The directory in which new content is prepared for [`replace_content`](Self::replace_content). It is a data
    /// directory itself.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        atomic_replace::staging_dir(&self.path)
    }

    /// Gives everything in [`staging_dir`](Self::staging_dir) to the user of the agent.
    pub(crate) fn give_new_content_to_owner(&self) -> Result<(), StorageError> {
        let staging = self.staging_dir();
        copy_owner(&self.path.join(IDENTITY), &staging)
            .map_err(StorageError::io("change the owner of", &staging))
    }

    /// Removes new content that was not put in place.
    pub(crate) fn remove_staging_dir(&self) -> Result<(), StorageError> {
        atomic_replace::remove_staging_dir(&self.path)
    }

    /// Finishes a replacement that was committed and then interrupted, and removes one that was not committed. Returns
    /// the directory that the old content is kept in, if it has finished one.
    pub(crate) fn finish_replacement(&self) -> Result<Option<PathBuf>, StorageError> {
        let old_content = atomic_replace::finish(&self.path, &mut |_| Ok(()))?;
        self.remove_staging_dir()?;
        Ok(old_content)
    }

    /// Removes new content, even if it was committed. The old identity must still be in its place.
    pub(crate) fn discard_replacement(&self) -> Result<(), StorageError> {
        atomic_replace::discard(&self.path)
    }

    /// Makes the next replacement keep the old content in the directory with this name. Call it when the new content is
    /// in [`staging_dir`](Self::staging_dir).
    pub(crate) fn keep_old_content_as(&self, name: &str) -> Result<(), StorageError> {
        atomic_replace::name_old_content(&self.path, name)
    }

    /// Replaces identity, log and snapshots by those in [`staging_dir`](Self::staging_dir), which must be closed.
    /// Returns the directory that the old ones are kept in. Nothing in this directory may be open. Blocks on the disk.
    ///
    /// # Errors
    /// Either the old or the new content is there then. The next opening decides which.
    pub(crate) fn replace_content(self, before_step: BeforeStep<'_>) -> Result<PathBuf, StorageError> {
        if self.lock_state().lock.is_none() {
            return Err(self.write_error("the directory is closed"));
        }
        atomic_replace::commit(&self.path, before_step)?;
        let old_content = atomic_replace::finish(&self.path, before_step)?;
        old_content.ok_or_else(|| self.write_error("the new content is missing"))
    }

    /// The identity, if it may be changed now.
    fn writable_identity(&self, state: &DataDirState) -> Result<IdentityFile, StorageError> {
        let file = state.identity_file.clone().filter(|_| state.lock.is_some());
        file.ok_or_else(|| self.write_error("the identity was not read before, or the directory is closed"))
    }

    /// Replaces the identity, and the seal that belongs to it.
    fn store_identity(&self, state: &mut DataDirState, new: IdentityFile) -> Result<(), StorageError> {
        state.identity_file = Some(self.write_identity_file(new)?);
        if let Some(identity) = self.identity_to_seal(state) {
            seal::renew(&self.path, &identity);
        }
        Ok(())
    }

    /// A new seal would hide a restore that the check has yet to judge, or has refused.
    fn identity_to_seal(&self, state: &DataDirState) -> Option<IdentityFile> {
        if state.is_checked { self.writable_identity(state).ok() } else { None }
    }

    /// Returns the content with the id of its new file.
    fn write_identity_file(&self, content: IdentityFile) -> Result<IdentityFile, StorageError> {
        self.write_identity_file_with(content, |_| Ok(()))
    }

    /// `prepare` gets the new file before it replaces the old one.
    fn write_identity_file_with(
        &self,
        mut content: IdentityFile,
        prepare: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<IdentityFile, StorageError> {
        let write = |new: &mut File| {
            prepare(&self.path.join(IDENTITY_TEMPORARY))?;
            content.file = FileId::of(new)?;
            new.write_all(&content.encode())
        };
        durable_files::replace_private_file(&self.path, IDENTITY_TEMPORARY, IDENTITY, write)
            .map_err(StorageError::io("write", &self.path.join(IDENTITY)))?;
        Ok(content)
    }

    fn write_error(&self, reason: &'static str) -> StorageError {
        StorageError::io("write", &self.path.join(IDENTITY))(io::Error::other(reason))
    }

    /// A panic can't leave the state half changed: it is replaced only after the file is.
    fn lock_state(&self) -> MutexGuard<'_, DataDirState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl IdentityStore for DataDir {
    fn save_identity(&self, identity: &StoredIdentity) -> Result<(), StorageError> {
        let mut state = self.lock_state();
        let old = self.writable_identity(&state)?;
        if old.identity.node_id != identity.node_id {
            return Err(StorageError::OtherMember {
                path: self.path.join(IDENTITY),
                stored: old.identity.node_id,
                given: identity.node_id,
            });
        }
        let new = IdentityFile { identity: identity.clone(), ..old };
        self.store_identity(&mut state, new)
    }

    fn last_start(&self) -> LastStart {
        self.lock_state().last_start
    }

    fn next_start_number(&self) -> Result<u64, StorageError> {
        let mut state = self.lock_state();
        let new = self.writable_identity(&state)?.next_start();
        let number = new.start_number;
        state.is_checked = true;
        self.store_identity(&mut state, new)?;
        Ok(number)
    }
}

fn read_identity_file(dir: &Path) -> Result<(IdentityFile, LastStart), StorageError> {
    let path = &dir.join(IDENTITY);
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|mut file| {
        file.read_to_end(&mut bytes)?;
        FileId::of(&file)
    });
    let found = read.map_err(StorageError::io("read", path))?;
    let content = IdentityFile::decode(path, &bytes)?;

    // A restore in place keeps the identity file, so only the seal shows it.
    let mut last_start = content.last_start(&found);
    last_start.is_copy |= seal::is_broken(dir, &content);
    Ok((content, last_start))
}

/// The names of the first few files that a new data directory doesn't have.
fn unexpected_files(path: &Path) -> Result<Vec<String>, StorageError> {
    const SHOWN: usize = 3;
    let failed = || StorageError::io("list", path);
    let mut found = Vec::new();
    for item in fs::read_dir(path).map_err(failed())? {
        let name = item.map_err(failed())?.file_name();
        // An agent that was killed during its first start leaves the lock and a part of an identity. The root of a file
        // system has `lost+found`. A late write of the seal may create its file in a directory that was emptied.
        if [LOCK, IDENTITY_TEMPORARY, SEAL_TEMPORARY, "lost+found"].iter().all(|expected| name != *expected) {
            found.push(format!("{name:?}"));
        }
    }
    found.sort();
    if found.len() > SHOWN {
        let more = found.len() - SHOWN;
        found.truncate(SHOWN);
        found.push(format!("{more} more"));
    }
    Ok(found)
}
