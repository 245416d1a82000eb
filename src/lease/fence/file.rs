//! [`FenceFile`]: the largest token of a fence, in a file that several processes and users can share.
//!
//! # Why a fence in a file survives crashes
//!
//! - The largest token only grows. It is stored durably *before* the token is admitted. So after a crash at any
//!   point, no smaller token is admitted.
//! - The file is replaced as a whole: write a new file, fsync it, rename it, fsync the folder. So after a crash it
//!   contains the old token or the new one, and anything else is damage. A damaged fence admits nothing, because it
//!   may have lost a larger token.
//! - A process may have been killed between the rename and the fsync of the folder. So each fence syncs the folder
//!   once for a token that it finds in the file, before it relies on this token.
//!
//! # Why two calls never overlap
//!
//! Nothing is cached. Every call takes these locks of the operating system in this order, and keeps them until it ends:
//!
//! 1. *The file `.lock`.* Windows has only this lock. Elsewhere it isn't enough, because a cleaner may delete the file
//!    during a call.
//! 2. *The token's own file.* Nobody can delete that file without deleting the fence.
//! 3. *The file `.new`,* if the token changes. The rename makes it the token's file, which is thus locked from its first
//!    moment. Only the owner of this lock renames, so it also decides who creates a fence.
//!
//! # Rejected alternatives
//!
//! - *Two slots that are written in turn.* This saves an fsync. But a slot that is damaged later looks like a slot
//!   whose write was interrupted, and the other slot contains an older token. The fence would admit tokens that it
//!   must refuse.
//! - *A missing file counts as a new fence.* If someone deleted the file, the fence would forget its token unnoticed.
//!   So the file is created when the fence is opened, and later it is an error if the file is missing.
//! - *A lock on the folder.* Two fences in one folder would block each other.

use std::{
    cell::Cell,
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
};

use super::{FenceError, refuse_stale};
use crate::{
    runtime::{
        file_system,
        locked_file::{LockedFile, open_for_locking, open_lock_file, share_with_writers_of},
    },
    types::Token,
};

/// The first bytes of the file. The last one is the version of the format.
const MAGIC: [u8; 8] = *b"LHFENCE\x01";
/// The magic bytes, the token (little endian), and the CRC-32 of both.
pub(super) const FILE_BYTES: usize = 8 + 8 + 4;
/// How often a call may find that the file which it has just locked has lost its name.
const LOCK_ATTEMPTS_MAX: u32 = 1000;

/// The largest admitted token, as the file contains it. A new fence has 0.
///
/// So `Token::new(0)` looks like no token. This is harmless: no cluster grants it, and it refuses no other token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StoredToken(pub(super) u64);

impl StoredToken {
    const NONE: Self = Self(0);

    fn new(token: Token) -> Self {
        Self(token.get())
    }

    fn token(self) -> Option<Token> {
        (self != Self::NONE).then(|| Token::new(self.0))
    }

    pub(super) fn to_bytes(self) -> [u8; FILE_BYTES] {
        let mut bytes = [0; FILE_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..16].copy_from_slice(&self.0.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..16]);
        bytes[16..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// # Errors
    /// A description of the damage.
    pub(super) fn from_bytes(bytes: &[u8]) -> Result<Self, String> {
        if bytes.len() >= MAGIC.len() && bytes[..7] == MAGIC[..7] && bytes[7] != MAGIC[7] {
            return Err(format!(
                "its format is version {}, but this program supports version {}",
                bytes[7], MAGIC[7]
            ));
        }
        let Ok(bytes) = <&[u8; FILE_BYTES]>::try_from(bytes) else {
            return Err(format!("its length is not {FILE_BYTES} bytes"));
        };
        if bytes[..8] != MAGIC {
            return Err("its first bytes are not those of a fence's file".to_owned());
        }
        let mut word = [0; 8];
        word.copy_from_slice(&bytes[8..16]);
        if crc32fast::hash(&bytes[..16]).to_le_bytes() != bytes[16..] {
            return Err("its checksum does not match its content".to_owned());
        }
        Ok(Self(u64::from_le_bytes(word)))
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct FenceFile {
    path: PathBuf,
    lock_path: PathBuf,
    new_path: PathBuf,
    folder: PathBuf,
    /// The last token whose rename is known to be durable. A `Cell` is enough, because the fence has a mutex.
    durable: Cell<Option<StoredToken>>,
    /// How often the folder was synced.
    #[cfg(test)]
    pub(super) syncs: Cell<u32>,
}

/// Keeps all other calls waiting, until dropped.
pub(super) struct FenceLocks {
    token_file: LockedFile,
    _lock_file: LockedFile,
}

impl FenceFile {
    pub(super) fn open(path: &Path) -> Result<Self, FenceError> {
        let path = resolve(path)?;
        if path.is_dir() {
            // Before the lock file is created beside it.
            return Err(io_error(&path, "open")(io::ErrorKind::IsADirectory.into()));
        }
        let file = Self {
            lock_path: with_suffix(&path, ".lock"),
            new_path: with_suffix(&path, ".new"),
            folder: path.parent().map(Path::to_path_buf).unwrap_or_default(),
            path,
            durable: Cell::new(None),
            #[cfg(test)]
            syncs: Cell::new(0),
        };

        if !file.exists()? {
            file.create()?;
        }
        // Damage is reported now, and not at the first write.
        file.largest()?;
        Ok(file)
    }

    pub(super) fn largest(&self) -> Result<Option<Token>, FenceError> {
        let locks = self.lock()?;
        Ok(self.read(&locks)?.token())
    }

    /// Stores the token durably, unless it is stale. No other token is admitted until the result is dropped.
    pub(super) fn admit(&self, token: Token) -> Result<FenceLocks, FenceError> {
        let mut locks = self.lock()?;
        let stored = self.read(&locks)?;
        refuse_stale(token, stored.token())?;

        // The process that stored this token may have died before it synced the folder.
        if stored == StoredToken::new(token) {
            self.make_durable(stored)?;
            return Ok(locks);
        }

        // The old file stays locked until it has lost its name. Windows can't always replace an open file, and there the
        // lock file is enough, because nobody can delete it.
        let old_file = std::mem::replace(&mut locks.token_file, self.lock_new_file()?);
        if cfg!(windows) {
            drop(old_file);
        }
        self.replace(&locks.token_file, StoredToken::new(token))?;
        Ok(locks)
    }

    fn exists(&self) -> Result<bool, FenceError> {
        self.path.try_exists().map_err(io_error(&self.path, "open"))
    }

    fn create(&self) -> Result<(), FenceError> {
        let _lock_file = self.lock_the_lock_file()?;
        let new_file = self.lock_new_file()?;

        // Another process may have created the fence and stored a token while this one has waited.
        if self.exists()? {
            return fs::remove_file(&self.new_path).map_err(io_error(&self.new_path, "remove"));
        }
        self.replace(&new_file, StoredToken::NONE)
    }

    fn lock(&self) -> Result<FenceLocks, FenceError> {
        let locks = self
            .lock_the_lock_file()
            .and_then(|_lock_file| Ok(FenceLocks { token_file: self.lock_token_file()?, _lock_file }));
        match locks {
            Err(FenceError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Err(FenceError::Gone { path: self.path.clone() })
            }
            locks => locks,
        }
    }

    fn lock_the_lock_file(&self) -> Result<LockedFile, FenceError> {
        let locked = until_in_place(|| {
            let file = open_lock_file(&self.lock_path, &self.folder)?;
            match file.lock() {
                Err(error) if needs_write_access(&error) => Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    "this file system locks a file only for users who may write to it",
                )),
                Err(error) => Err(error),
                Ok(()) => LockedFile::if_in_place(file, &self.lock_path),
            }
        });
        locked.map_err(io_error(&self.lock_path, "open the lock file"))
    }

    fn lock_token_file(&self) -> Result<LockedFile, FenceError> {
        until_in_place(|| lock_existing(&self.path)).map_err(io_error(&self.path, "open"))
    }

    /// Creates and locks the file that will replace the token's file.
    fn lock_new_file(&self) -> Result<LockedFile, FenceError> {
        let locked = until_in_place(|| match File::create_new(&self.new_path) {
            Ok(file) => {
                share_with_writers_of(&self.folder, &file);
                file.lock()?;
                LockedFile::if_in_place(file, &self.new_path)
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.remove_leftover()?;
                Ok(None)
            }
            Err(error) => Err(error),
        });
        locked.map_err(io_error(&self.new_path, "create"))
    }

    /// Removes the new file of a process that has died. It may belong to another user, so it can't be overwritten.
    fn remove_leftover(&self) -> io::Result<()> {
        match lock_existing(&self.new_path) {
            Ok(Some(_leftover)) => fs::remove_file(&self.new_path),
            // Its process was alive, and has renamed it.
            Ok(None) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn read(&self, locks: &FenceLocks) -> Result<StoredToken, FenceError> {
        let file: &File = &locks.token_file.0;
        let mut bytes = Vec::with_capacity(FILE_BYTES + 1);
        // One byte too many is enough to detect a wrong file. It may have any size.
        file.take(FILE_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(io_error(&self.path, "read"))?;
        StoredToken::from_bytes(&bytes)
            .map_err(|detail| FenceError::Damaged { path: self.path.clone(), detail })
    }

    /// Replaces the token durably.
    fn replace(&self, new_file: &LockedFile, stored: StoredToken) -> Result<(), FenceError> {
        let mut file: &File = &new_file.0;
        file.write_all(&stored.to_bytes()).map_err(io_error(&self.new_path, "write"))?;
        file.sync_all().map_err(io_error(&self.new_path, "sync"))?;

        if let Err(error) = file_system::rename(&self.new_path, &self.path) {
            // In a folder with the sticky bit, the fence's owner could not remove this file, and would be shut out.
            drop(fs::remove_file(&self.new_path));
            return Err(io_error(&self.path, "replace")(error));
        }
        self.make_durable(stored)
    }

    /// Syncs the folder, unless the rename that brought this token is known to be durable.
    fn make_durable(&self, stored: StoredToken) -> Result<(), FenceError> {
        if self.durable.get() != Some(stored) {
            self.sync_folder()?;
            self.durable.set(Some(stored));
        }
        Ok(())
    }

    fn sync_folder(&self) -> Result<(), FenceError> {
        #[cfg(test)]
        self.syncs.set(self.syncs.get() + 1);
        file_system::sync_dir(&self.folder).map_err(io_error(&self.folder, "sync the folder"))
    }
}

/// Repeats an attempt to lock a file, until the locked file has kept its name.
fn until_in_place(attempt: impl Fn() -> io::Result<Option<LockedFile>>) -> io::Result<LockedFile> {
    for _ in 0..LOCK_ATTEMPTS_MAX {
        if let Some(locked) = attempt()? {
            return Ok(locked);
        }
    }
    Err(io::Error::other("its name never leads to the file that was just locked"))
}

/// Waits for the lock of a file with a token. `None` if the file has lost its name meanwhile.
fn lock_existing(path: &Path) -> io::Result<Option<LockedFile>> {
    let file = open_for_locking(File::options(), path)?;
    match file.lock() {
        // A shared lock still excludes the user who has stored the token. The lock file excludes all others.
        Err(error) if needs_write_access(&error) => file.lock_shared()?,
        locked => locked?,
    }
    LockedFile::if_in_place(file, path)
}

/// Whether NFS has refused an exclusive lock, because the file is open only for reading.
fn needs_write_access(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::BADF.raw_os_error())
}

fn io_error(path: &Path, operation: &'static str) -> impl FnOnce(io::Error) -> FenceError {
    let path = path.to_path_buf();
    move |source| FenceError::Io { path, operation, source }
}

/// The absolute path of the file, without symbolic links. All fences of one file must use the same lock file, even if
/// they were opened with different paths, or the working directory has changed.
fn resolve(path: &Path) -> Result<PathBuf, FenceError> {
    match path.canonicalize() {
        Ok(path) => return Ok(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(io_error(path, "find")(error)),
    }
    if path.is_symlink() {
        // The target of the link doesn't exist, unless another process has just created it. A rename to this path
        // would replace the link and not create the target.
        return path.canonicalize().map_err(io_error(path, "find the target of the symbolic link"));
    }
    let Some(name) = path.file_name() else {
        let error = io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name");
        return Err(io_error(path, "create")(error));
    };
    let folder = match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    };
    let folder = folder.canonicalize().map_err(io_error(folder, "find the folder"))?;
    Ok(folder.join(name))
}

/// Appends the suffix to the file name.
pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
