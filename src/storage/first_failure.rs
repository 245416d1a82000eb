//! The first failed write is final.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

/// Remembers the first failed write. After it, every write fails.
///
/// After a failed fsync the operating system may have dropped the unwritten pages. A later fsync would succeed without
/// them.
#[derive(Debug, Default)]
pub(crate) struct FirstFailure {
    /// The system's errors name no path. `None` in the simulation.
    directory: Option<PathBuf>,
    first: Mutex<Option<(io::ErrorKind, String)>>,
}

impl FirstFailure {
    /// For the writes to this data directory.
    pub(super) fn in_directory(directory: &Path) -> Self {
        Self { directory: Some(directory.to_owned()), first: Mutex::default() }
    }

    /// Records an error, unless there is one already. Returns the first error, for the caller.
    pub(crate) fn record(&self, error: &io::Error) -> io::Error {
        let mut first = self.first.lock().unwrap_or_else(PoisonError::into_inner);
        let (kind, message) = first.get_or_insert_with(|| {
            let message = match &self.directory {
                Some(directory) => format!("cannot write to {directory:?}: {error}"),
                None => error.to_string(),
            };
            tracing::error!(error = %message, "storage failed; the agent writes nothing more until it is restarted");
            (error.kind(), message)
        });
        io_error(*kind, message)
    }

    /// Returns the first failure as an error, if there is one.
    pub(crate) fn check(&self) -> io::Result<()> {
        match &*self.first.lock().unwrap_or_else(PoisonError::into_inner) {
            Some((kind, message)) => Err(io_error(*kind, message)),
            None => Ok(()),
        }
    }

    /// The message of the first failure.
    pub(crate) fn message(&self) -> Option<String> {
        self.check().err().map(|error| error.to_string())
    }
}

/// `InvalidInput` means that nothing was written and the journal still works. So a failed write gets another kind.
fn io_error(kind: io::ErrorKind, message: &str) -> io::Error {
    let kind = if kind == io::ErrorKind::InvalidInput { io::ErrorKind::Other } else { kind };
    io::Error::new(kind, message.to_owned())
}
