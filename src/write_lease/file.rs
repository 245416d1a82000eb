//! A write lease in a file, for the processes of one machine.
//!
//! The holder keeps an exclusive lock of the operating system on the file. The system removes the lock when the process
//! ends, however it ends, so the next writer doesn't wait for a ttl. The fencing token is in a second file, which is
//! replaced and synced before a lease is granted.
//!
//! - A paused process keeps its lock. A bare `LeaseGuard` expires when the process goes on, and the guard of an `Access` not at all.
//! - A lock belongs to a file, not to its name. If somebody deletes the lock file, another process can create and lock a
//!   new one. So the provider checks that the locked file still has its name: when it acquires, and at each heartbeat.
//! - A process that forks without `exec` shares the lock with its child. So the end of a lease unlocks the file, instead
//!   of only closing it.

use std::{
    ffi::OsStr,
    fs,
    io::{self, Write as _},
    path::Path,
    sync::Arc,
};

use async_trait::async_trait;

use super::{
    local_expiry::LocalExpiry,
    small_file,
    store::{BoxError, Store, StoreLease, StoreRequest, next_token, refusal},
};
use crate::{
    error::StoreError,
    lease::Result,
    runtime::{
        self,
        clock::{Clock as _, SystemClock},
        locked_file::{LockedFile, open_lock_file, share_with_writers_of},
        paths::StatePath,
    },
    storage::{replace_file, try_lock},
    types::Token,
};

/// The largest token file. A token has at most 20 digits.
const TOKEN_FILE_BYTES_MAX: usize = 1024;

impl StoreLease {
    /// The write lease of the processes that use this file. It needs no server.
    ///
    /// The file is created when it doesn't exist, in a directory that must exist. The fencing token is in a file beside
    /// it, whose name ends in `.token`, and which has at most 1 KiB. Don't delete either of them. The directory must be
    /// on a local disk: a network file system may grant a lock twice.
    ///
    /// A process that is killed frees the lease at once. The guard of an [`Access`](crate::write_leases::Access) keeps it for as long
    /// as it lives, as with `flock`, unless it has a [watchdog](crate::write_leases::Access::watchdog).
    ///
    /// # Errors
    /// [`StoreError::Configuration`] if the path has no file name, or can't be used as a [name](Self::name).
    pub fn file(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let file_name = path.file_name().and_then(OsStr::to_str);
        let (Some(file_name), Some(text)) = (file_name, path.to_str()) else {
            let detail = "the path must end in a file name and be valid UTF-8".to_owned();
            return Err(StoreError::Configuration { lease: format!("{path:?}"), detail }.into());
        };
        let paths = Paths {
            lock: StatePath::new(path.to_owned()),
            token_name: format!("{file_name}.token"),
            temporary_name: format!("{file_name}.token.new"),
        };
        Self::new("file", text, FileStore { paths: Arc::new(paths), held: LocalExpiry::default() })
    }
}

struct FileStore {
    paths: Arc<Paths>,
    held: LocalExpiry<LockedFile>,
}

struct Paths {
    lock: StatePath,
    token_name: String,
    /// The name of the token file while it is written.
    temporary_name: String,
}

impl Paths {
    fn dir(&self) -> &Path {
        self.lock.get().parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }

    /// Locks the file and takes the next token. `None` if the file is locked.
    fn try_acquire(&self) -> io::Result<Option<(LockedFile, Token)>> {
        self.lock.check().map_err(|cause| io::Error::new(io::ErrorKind::InvalidData, cause.to_string()))?;
        let file = open_lock_file(self.lock.get(), self.dir())?;
        if !try_lock(&file)? {
            return Ok(None);
        }
        let Some(file) = LockedFile::if_in_place(file, self.lock.get())? else {
            // Somebody has deleted the file since it was opened. The caller tries again later.
            return Ok(None);
        };

        // A process of another user may have died and left this file, which this user can't overwrite.
        drop(fs::remove_file(self.dir().join(&self.temporary_name)));
        let token = next_token(self.last_token()?);
        let text = format!("{token}\n");
        replace_file(self.dir(), &self.temporary_name, &self.token_name, |file| {
            share_with_writers_of(self.dir(), file);
            file.write_all(text.as_bytes())
        })?;
        Ok(Some((file, token)))
    }

    fn last_token(&self) -> io::Result<Option<Token>> {
        let path = self.dir().join(&self.token_name);
        let bytes = match small_file::read(&path, TOKEN_FILE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        match parse_token_file(&bytes) {
            Some(token) => Ok(Some(token)),
            None => {
                let detail = format!("{path:?} contains no fencing token; restore it, or delete it");
                Err(io::Error::new(io::ErrorKind::InvalidData, detail))
            }
        }
    }

    /// Turns an error that stays into a refusal.
    fn classify(&self, error: io::Error) -> BoxError {
        use io::ErrorKind::{
            InvalidData, IsADirectory, NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem,
        };
        match error.kind() {
            InvalidData => refusal(error.to_string()),
            // Windows also denies access while another program, such as a virus scanner, has the file open.
            PermissionDenied if cfg!(windows) => error.into(),
            IsADirectory | NotADirectory | NotFound | PermissionDenied | ReadOnlyFilesystem => {
                refusal(format!(
                    "{error}; the lease must be a file in a directory that exists and is writable: {:?}",
                    self.dir()
                ))
            }
            _ => error.into(),
        }
    }
}

pub(super) fn parse_token_file(bytes: &[u8]) -> Option<Token> {
    // An editor may have added a byte order mark when the file was restored.
    String::from_utf8_lossy(bytes).trim_start_matches('\u{feff}').trim_end().parse().ok().map(Token::new)
}

#[async_trait]
impl Store for FileStore {
    fn locked_files(&self) -> Option<&LocalExpiry<LockedFile>> {
        Some(&self.held)
    }

    async fn acquire(&self, request: &StoreRequest) -> Result<Option<Token>, BoxError> {
        self.held.remove_expired();
        let deadline = SystemClock.now() + request.ttl;
        let paths = self.paths.clone();
        // If this future is dropped, the result is dropped too, and the file is unlocked.
        let acquired = runtime::spawn_blocking(move || paths.try_acquire()).await?;
        let Some((file, token)) = acquired.map_err(|error| self.paths.classify(error))? else {
            return Ok(None);
        };
        #[cfg(feature = "chaos")]
        runtime::program_event::emit(|| {
            runtime::program_event::ProgramEvent::Locked(Arc::downgrade(&file.0))
        });
        self.held.insert(request.id, deadline, file);
        Ok(Some(token))
    }

    async fn renew(&self, request: &StoreRequest, _: Token) -> Result<bool, BoxError> {
        let deadline = SystemClock.now() + request.ttl;
        let Some(file) = self.held.find(request.id) else { return Ok(false) };
        let paths = self.paths.clone();
        let is_in_place = runtime::spawn_blocking(move || file.is_in_place(paths.lock.get())).await??;
        Ok(is_in_place && self.held.renew(request.id, deadline))
    }

    async fn release(&self, request: &StoreRequest, _: Token) -> Result<(), BoxError> {
        if let Some(file) = self.held.remove(request.id) {
            // A heartbeat may still use the file, so dropping it here would not always unlock it.
            file.0.unlock()?;
        }
        Ok(())
    }
}
