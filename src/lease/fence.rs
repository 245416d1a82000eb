//! [`Fence`]: lets a protected resource reject writers whose lease has ended.
//!
//! # The problem
//!
//! No clock protects a process that is stopped between `check()` and its write. When it continues, another agent may
//! hold the lease and may have written already. Only the resource can tell the two writers apart. Each grant has a
//! larger token (rule L2), so the resource remembers the largest token that it has admitted, and refuses smaller
//! ones.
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
//! - Every call reads, compares and replaces the token under a lock of the operating system. The lock is on a
//!   separate file that is never renamed. So several processes, or several fences in one process, can share a file.
//!   Nothing is cached.
//!
//! # Rejected alternatives
//!
//! - *Two slots that are written in turn.* This saves an fsync. But a slot that is damaged later looks like a slot
//!   whose write was interrupted, and the other slot contains an older token. The fence would admit tokens that it
//!   must refuse.
//! - *A missing file counts as a new fence.* If someone deleted the file, the fence would forget its token unnoticed.
//!   So the file is created when the fence is opened, and later it is an error if the file is missing.

use std::{
    cell::Cell,
    fs::File,
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
    sync::Mutex,
};

use fs2::FileExt;

use crate::{
    runtime::{file_system, lock},
    types::Token,
};

/// The first bytes of the file. The last one is the version of the format.
const MAGIC: [u8; 8] = *b"LHFENCE\x01";
/// The magic bytes, the token (little endian), and the CRC-32 of both.
const FILE_BYTES: usize = 8 + 8 + 4;

/// Why a token was not admitted. Don't write to the resource after any of these errors.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum FenceError {
    /// A larger token was admitted before. So the writer's lease has ended, and another writer has held one since.
    #[error(
        "token {token} is stale, because {largest} was admitted before; stop writing, and acquire the lease again"
    )]
    Stale {
        /// The token that was refused.
        token: Token,
        /// The largest admitted token.
        largest: Token,
    },
    /// The file is damaged, or is not the file of a fence. It may have contained any token, so nothing is admitted.
    #[error(
        "the fence's file {} is damaged ({detail}); restore a copy that is not older than the last write to the resource, or find the largest token in the resource itself, remove the file, and admit that token first",
        path.display()
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The damage.
        detail: String,
    },
    /// The file was deleted after the fence was opened.
    #[error(
        "the fence's file {} is missing, and with it the largest token; restore the file, or open the fence again and first admit the largest token in the resource",
        path.display()
    )]
    Gone {
        /// The file.
        path: PathBuf,
    },
    /// The file could not be locked, read or written. After a failed write, the file may already contain the new
    /// token. This only refuses older tokens, so it is harmless. Try again.
    #[error("the fence can't {operation} {}: {source}; remove the cause and try again", path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The operation that failed.
        operation: &'static str,
        /// The error of the operating system.
        source: io::Error,
    },
}

crate::error::readable_debug!(FenceError);

impl FenceError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Io { .. })
    }
}

/// Admits a fencing token unless a larger one was admitted before. It belongs to the protected resource.
///
/// Call it with the token of each write, in the order in which the writes reach the resource. If other processes can
/// write in between, write inside of [`admit_then`](Self::admit_then).
///
/// All calls block: on a mutex, and with a file also on a lock that other processes use. The first call with a new
/// token also needs two fsyncs if the fence is in a file. So async code should call a fence on a thread that may
/// block.
///
/// Dropping a fence in a file keeps the largest token. A fence in memory forgets it.
///
/// ```
/// use leasehold::{Fence, Token, errors::FenceError};
///
/// let fence = Fence::in_memory();
/// fence.admit(Token::new(7))?;
/// fence.admit(Token::new(7))?; // The same holder writes again.
/// fence.admit(Token::new(9))?; // The next holder.
/// assert!(matches!(fence.admit(Token::new(7)), Err(FenceError::Stale { .. })));
/// # Ok::<(), FenceError>(())
/// ```
#[derive(Debug)]
pub struct Fence {
    store: Store,
}

/// Where the largest admitted token is stored.
#[derive(Debug)]
enum Store {
    Memory(Mutex<Option<Token>>),
    File(Mutex<FenceFile>),
}

impl Fence {
    /// A new fence in memory, for a resource that doesn't outlive this process.
    #[must_use]
    pub fn in_memory() -> Self {
        Self { store: Store::Memory(Mutex::new(None)) }
    }

    /// A fence in this file, which is as durable as its file system. If the file doesn't exist, it is created; its
    /// folder must exist. A second file next to it, with the suffix `.lock`, is used for locking.
    ///
    /// Keep the two files with the resource: without them, the largest token is forgotten. Processes that share the
    /// fence must use the same path, on a file system with locks. For NFS, see the manual of your system.
    ///
    /// # Errors
    /// [`FenceError::Damaged`] if the file is not a valid file of a fence. [`FenceError::Io`] if it can't be read or
    /// created.
    pub fn in_file(path: impl AsRef<Path>) -> Result<Self, FenceError> {
        Ok(Self { store: Store::File(Mutex::new(FenceFile::open(path.as_ref())?)) })
    }

    /// Admits the token unless a larger one was admitted before. Stores the token first.
    ///
    /// # Errors
    /// [`FenceError::Stale`] for a smaller token. With a file, also the other variants.
    pub fn admit(&self, token: Token) -> Result<(), FenceError> {
        self.admit_then(token, || ())
    }

    /// Admits the token and runs `write` before another token can be admitted. So no write of a newer holder can come
    /// between the check and this write, not even from another process that uses the same file.
    ///
    /// `write` must not call the same fence, because it would wait for itself. If `write` panics, the token stays
    /// admitted.
    ///
    /// # Errors
    /// The same as for [`admit`](Self::admit). Then `write` was not run.
    pub fn admit_then<T>(&self, token: Token, write: impl FnOnce() -> T) -> Result<T, FenceError> {
        match &self.store {
            Store::Memory(largest) => {
                let mut largest = lock(largest);
                refuse_stale(token, *largest)?;
                *largest = Some(token);
                Ok(write())
            }
            Store::File(file) => {
                let file = lock(file);
                let _file_lock = file.lock()?;
                let stored = file.read()?.ok_or_else(|| file.missing())?;
                refuse_stale(token, stored.token())?;
                if stored == StoredToken::new(token) {
                    file.make_durable(stored)?;
                } else {
                    file.replace(StoredToken::new(token))?;
                }
                Ok(write())
            }
        }
    }

    /// The largest admitted token. `None` if no token was admitted yet.
    ///
    /// # Errors
    /// If the fence is in a file that is damaged or missing, or can't be read.
    pub fn largest(&self) -> Result<Option<Token>, FenceError> {
        match &self.store {
            Store::Memory(largest) => Ok(*lock(largest)),
            Store::File(file) => {
                let file = lock(file);
                let _file_lock = file.lock()?;
                Ok(file.read()?.ok_or_else(|| file.missing())?.token())
            }
        }
    }
}

fn refuse_stale(token: Token, largest: Option<Token>) -> Result<(), FenceError> {
    match largest {
        Some(largest) if token < largest => Err(FenceError::Stale { token, largest }),
        _ => Ok(()),
    }
}

/// The largest admitted token, as the file contains it. A new fence has 0.
///
/// So `Token::new(0)` looks like no token. This is harmless: no cluster grants it, and it refuses no other token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StoredToken(u64);

impl StoredToken {
    const NONE: Self = Self(0);

    fn new(token: Token) -> Self {
        Self(token.get())
    }

    fn token(self) -> Option<Token> {
        (self != Self::NONE).then(|| Token::new(self.0))
    }

    fn to_bytes(self) -> [u8; FILE_BYTES] {
        let mut bytes = [0; FILE_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..16].copy_from_slice(&self.0.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..16]);
        bytes[16..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// # Errors
    /// A description of the damage.
    fn from_bytes(bytes: &[u8]) -> Result<Self, String> {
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

/// The file with the largest admitted token, and the lock file.
#[derive(Debug)]
struct FenceFile {
    path: PathBuf,
    folder: PathBuf,
    lock_file: File,
    /// The last token whose rename is known to be durable. A `Cell` is enough, because the fence has a mutex.
    durable: Cell<Option<StoredToken>>,
    /// How often the folder was synced.
    #[cfg(test)]
    syncs: Cell<u32>,
}

/// The lock of the operating system, until dropped.
struct FileLock<'a>(&'a File);

impl Drop for FileLock<'_> {
    fn drop(&mut self) {
        if let Err(error) = FileExt::unlock(self.0) {
            tracing::warn!(%error, "could not unlock the file of a fence; closing the fence unlocks it");
        }
    }
}

impl FenceFile {
    fn open(path: &Path) -> Result<Self, FenceError> {
        let path = resolve(path)?;
        if path.is_dir() {
            // Before the lock file is created beside it.
            return Err(io_error(&path, "open")(io::ErrorKind::IsADirectory.into()));
        }
        let folder = path.parent().map(Path::to_path_buf).unwrap_or_default();
        let lock_path = with_suffix(&path, ".lock");
        let lock_file = file_system::lock_file_options()
            .open(&lock_path)
            .map_err(io_error(&lock_path, "open the lock file"))?;
        let file = Self {
            path,
            folder,
            lock_file,
            durable: Cell::new(None),
            #[cfg(test)]
            syncs: Cell::new(0),
        };
        {
            let _file_lock = file.lock()?;
            if file.read()?.is_none() {
                file.replace(StoredToken::NONE)?;
            }
        }
        Ok(file)
    }

    fn lock(&self) -> Result<FileLock<'_>, FenceError> {
        FileExt::lock_exclusive(&self.lock_file).map_err(io_error(&self.path, "lock"))?;
        Ok(FileLock(&self.lock_file))
    }

    fn missing(&self) -> FenceError {
        FenceError::Gone { path: self.path.clone() }
    }

    /// The token in the file, or `None` if there is no file. Call it with the lock held.
    fn read(&self) -> Result<Option<StoredToken>, FenceError> {
        let file = match File::open(&self.path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error(&self.path, "open")(error)),
        };
        let mut bytes = Vec::with_capacity(FILE_BYTES + 1);
        // One byte too many is enough to detect a wrong file. It may have any size.
        file.take(FILE_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(io_error(&self.path, "read"))?;
        match StoredToken::from_bytes(&bytes) {
            Ok(stored) => Ok(Some(stored)),
            Err(detail) => Err(FenceError::Damaged { path: self.path.clone(), detail }),
        }
    }

    /// Replaces the token durably. Call it with the lock held.
    fn replace(&self, stored: StoredToken) -> Result<(), FenceError> {
        let new_path = with_suffix(&self.path, ".new");
        let mut new = File::create(&new_path).map_err(io_error(&new_path, "create"))?;
        new.write_all(&stored.to_bytes()).map_err(io_error(&new_path, "write"))?;
        new.sync_all().map_err(io_error(&new_path, "sync"))?;
        drop(new);
        file_system::rename(&new_path, &self.path).map_err(io_error(&self.path, "replace"))?;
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
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
#[path = "tests/fence.rs"]
mod tests;
