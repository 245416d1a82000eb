//! Paths that are used after the call that took them. The program may change its working directory meanwhile.

use std::path::{Path, PathBuf};

use crate::types::{Diagnostic, text};

/// The path of a data directory or a lock file, which one call takes and a later one opens.
#[derive(Debug, Clone)]
pub(crate) struct StatePath {
    written: PathBuf,
    absolute: PathBuf,
}

impl StatePath {
    pub(crate) fn new(written: PathBuf) -> Self {
        Self { absolute: absolute_path(written.clone()), written }
    }

    pub(crate) fn get(&self) -> &Path {
        &self.absolute
    }

    /// Refuses a missing path that exists in the present working directory. Release 0.1.8 uses that one, and an empty one in its place
    /// would forget votes and holders.
    pub(crate) fn check(&self) -> Result<(), Diagnostic> {
        let present = absolute_path(self.written.clone());
        if present == self.absolute || self.absolute.exists() || !present.exists() {
            return Ok(());
        }
        let absolute = &self.absolute;
        Err(text!["{absolute:?} is missing, but {present:?} exists in the new working directory"]
            .help("give the absolute path of the one that you mean"))
    }
}

/// The directory that replaces the private one in the user's home.
#[cfg(feature = "tls")]
pub(crate) fn chosen_private_directory() -> Option<PathBuf> {
    std::env::var_os("LEASEHOLD_LOCAL_DIR").filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// [`absolute_path`], but a plain name stays as it is, for the search in `PATH`.
#[cfg(feature = "tls")]
pub(crate) fn program_path(path: PathBuf) -> PathBuf {
    if path.components().count() == 1 { path } else { absolute_path(path) }
}

/// The absolute form of this path. Symbolic links stay, because mounted secrets are replaced through them.
pub(crate) fn absolute_path(path: PathBuf) -> PathBuf {
    // After `sudo -u`, a process may use its working directory, but none above it. Then only the relative path works.
    let is_reachable = || std::env::current_dir().is_ok_and(|directory| directory.exists());
    if path.is_absolute() || !is_reachable() {
        return path;
    }

    // An empty path gets its error where it is used.
    std::path::absolute(&path).unwrap_or(path)
}
