//! [`Fence`]: lets a protected resource reject writers whose lease has ended.
//!
//! # The problem
//!
//! No clock protects a process that is stopped between `check()` and its write. When it continues, another agent may
//! hold the lease and may have written already. Only the resource can tell the two writers apart. Each grant has a
//! larger token (rule L2), so the resource remembers the largest token that it has admitted, and refuses smaller
//! ones.
//!
//! `fence/file.rs` says why a fence in a file survives crashes, and why its calls never overlap.

mod file;
#[cfg(feature = "test-support")]
#[path = "tests/fuzz_fence.rs"]
pub(crate) mod fuzz;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Mutex,
};

use self::file::FenceFile;
use crate::{
    runtime::lock,
    types::{Diagnose, Diagnostic, Token, text, user},
};

/// Why a token was not admitted. Don't write to the resource after any of these errors.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum FenceError {
    /// A larger token was admitted before. So the writer's lease has ended, and another writer has held one since. Or the
    /// fence is wrongly used for two lease names.
    Stale {
        /// The token that was refused.
        token: Token,
        /// The largest admitted token.
        largest: Token,
    },
    /// The file is damaged, or is not the file of a fence. It may have contained any token, so nothing is admitted.
    Damaged {
        /// The file.
        path: PathBuf,
        /// The damage.
        detail: String,
    },
    /// The file was deleted after the fence was opened.
    Gone {
        /// The file.
        path: PathBuf,
    },
    /// The file could not be locked, read or written. After a failed write, the file may already contain the new
    /// token. This only refuses older tokens, so it is harmless. Try again, unless a permission is missing.
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The operation that failed.
        operation: &'static str,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl Diagnose for FenceError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Stale { token, largest } => {
                text!["token {token} is stale, because {largest} was admitted before"]
                    .help("stop writing, and acquire the lease again; if two lease names share this fence, give each its own")
            }
            Self::Damaged { path, detail } => {
                text!["the fence's file ", user(path.display()), " is damaged ({detail})"].help(
                    "restore a copy that is not older than the last write to the resource, or find the \
                     largest token in the resource itself, remove the file, and admit that token first",
                )
            }
            Self::Gone { path } => {
                text!["the fence's file ", user(path.display()), " is missing, and with it the largest token"]
                    .help(
                        "restore the file, or open the fence again and first admit the largest token in the \
                         resource",
                    )
            }
            Self::Io { path, operation, source } => {
                text!["the fence can't {operation} ", user(path.display())]
                    .because(text!["{source}"])
                    .help(io_remedy(source))
            }
        }
    }
}

crate::error::readable_debug!(FenceError);

impl FenceError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Io { source, .. } if !lacks_permission(source))
    }
}

/// Windows also denies access for a moment, while another program such as a virus scanner has the file open.
fn lacks_permission(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied && !cfg!(windows)
}

fn io_remedy(error: &io::Error) -> &'static str {
    if lacks_permission(error) {
        "give each user of the fence access to its files, and write access to their folder, which must not have the sticky bit as /tmp has"
    } else if error.kind() == io::ErrorKind::NotFound {
        "create the fence's folder, or correct the path; if the fence existed before, mount or restore its folder, because a new fence admits every token"
    } else {
        "remove the cause and try again"
    }
}

/// Admits a fencing token unless a larger one was admitted before. It belongs to the protected resource.
///
/// Each lease name needs its own fence. Write inside of [`admit_then`](Self::admit_then). A new holder also reads there, or
/// calls [`admit`](Self::admit) before its first read. Otherwise a late write can arrive after the read.
///
/// All calls block: on a mutex, and with a file also on a lock that other processes use. The first call with a new
/// token also needs two fsyncs if the fence is in a file. So async code should call a fence on a thread that may
/// block. A signal doesn't end a wait.
///
/// Dropping a fence in a file keeps the largest token. A fence in memory forgets it.
///
/// ```
/// use leasehold::{Fence, Token, errors::FenceError};
///
/// let fence = Fence::in_memory();
/// let mut count = 0;
/// fence.admit_then(Token::new(7), || count += 1)?;
///
/// fence.admit(Token::new(9))?; // The next holder, before it reads.
/// let seen = count;
/// assert!(matches!(fence.admit_then(Token::new(7), || count += 1), Err(FenceError::Stale { .. })));
/// fence.admit_then(Token::new(9), || count = seen + 1)?;
/// assert_eq!(count, 2);
/// # Ok::<(), FenceError>(())
/// ```
///
/// # Tested stores
///
/// The tests run this fence, and the others of [the guide](crate::guide::fencing), on these stores:
///
/// | | tested | untested |
/// | --- | --- | --- |
/// | `Fence` | a local disk on Linux | NFS, SMB, macOS, Windows |
/// | SQL | SQLite 3.40, PostgreSQL 15, MariaDB 10.11, MySQL 8.4, PgBouncer 1.18 with transaction pooling | other poolers, replicas and failovers, other databases |
/// | Redis | one server of Redis 7.0, also as a Redis Cluster | a cluster of several servers, Sentinel, Valkey |
/// | `FencedObject` | one server each of MinIO 2025-01-20, SeaweedFS 4.18 and Ceph 16.2; Ceph also over HTTPS | Amazon S3, Google Cloud Storage, Azure, all others |
#[derive(Debug)]
pub struct Fence {
    store: Store,
    on_signal: OnSignal,
}

/// What a call does when a signal handler interrupts its wait for the lock of a file.
#[derive(Debug, Clone, Copy, PartialEq)]
enum OnSignal {
    KeepWaiting,
    Fail,
}

impl OnSignal {
    fn run<T>(self, mut call: impl FnMut() -> Result<T, FenceError>) -> Result<T, FenceError> {
        loop {
            match call() {
                Err(FenceError::Io { source, .. })
                    if source.kind() == io::ErrorKind::Interrupted && self == Self::KeepWaiting => {}
                result => return result,
            }
        }
    }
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
        Self { store: Store::Memory(Mutex::new(None)), on_signal: OnSignal::KeepWaiting }
    }

    /// A fence in this file, which is as durable as its file system. If the file doesn't exist, it is created; its
    /// folder must exist. A second file next to it, with the suffix `.lock`, is used for locking.
    ///
    /// Keep the file with the resource: without it, the largest token is forgotten. Processes that share the fence must
    /// use the same path, on a file system with locks. A deleted lock file does no harm.
    ///
    /// Several users can share a fence in a folder that all of them may write. There, the files are readable whatever the
    /// umask is, and never more writable than it allows. The folder must not have the sticky bit, as `/tmp` has, because
    /// that bit forbids replacing another user's file. On NFS, each user also needs write access to the lock file, which must
    /// then not be deleted.
    ///
    /// # Errors
    /// [`FenceError::Damaged`] if the file is not a valid file of a fence. [`FenceError::Io`] if it can't be read or
    /// created.
    pub fn in_file(path: impl AsRef<Path>) -> Result<Self, FenceError> {
        Self::open(path.as_ref(), OnSignal::KeepWaiting)
    }

    /// For the Python package, whose signal handlers run only between calls. A signal ends each wait for the file with
    /// [`io::ErrorKind::Interrupted`].
    #[doc(hidden)]
    pub fn in_file_interruptible(path: impl AsRef<Path>) -> Result<Self, FenceError> {
        Self::open(path.as_ref(), OnSignal::Fail)
    }

    fn open(path: &Path, on_signal: OnSignal) -> Result<Self, FenceError> {
        let file = on_signal.run(|| FenceFile::open(path))?;
        Ok(Self { store: Store::File(Mutex::new(file)), on_signal })
    }

    /// Admits the token unless a larger one was admitted before. Stores the token first.
    ///
    /// Call it before a new holder's first read. It doesn't protect a write that follows it, because the next holder can come
    /// in between: use [`admit_then`](Self::admit_then).
    ///
    /// # Errors
    /// [`FenceError::Stale`] for a smaller token. With a file, also the other variants.
    pub fn admit(&self, token: Token) -> Result<(), FenceError> {
        self.admit_then(token, || ())
    }

    /// Admits the token and runs `write` before another token can be admitted. So no write of a newer holder can come
    /// between the check and this write, not even from another process that uses the same file.
    ///
    /// **The write must be complete when `write` returns.** A future that it returns, as `|| async { … }` does, runs
    /// *outside* the fence, and so does a task that it spawns or a buffer that it doesn't flush. In async code, call this
    /// method in `spawn_blocking`, and write with blocking calls or `Handle::block_on`.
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
                let _locks = self.on_signal.run(|| file.admit(token))?;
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
            Store::File(file) => self.on_signal.run(|| lock(file).largest()),
        }
    }
}

fn refuse_stale(token: Token, largest: Option<Token>) -> Result<(), FenceError> {
    match largest {
        Some(largest) if token < largest => Err(FenceError::Stale { token, largest }),
        _ => Ok(()),
    }
}

#[cfg(test)]
#[path = "tests/fence.rs"]
mod tests;
