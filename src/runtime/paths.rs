//! Paths that are used after the call that took them. The program may change its working directory meanwhile.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::OnceLock,
};

/// A path that one call takes, and a later one uses first.
#[derive(Clone)]
pub(crate) struct GivenPath {
    written: PathBuf,
    when_given: PathBuf,
    chosen: OnceLock<PathBuf>,
}

impl GivenPath {
    pub(crate) fn new(written: PathBuf) -> Self {
        Self { when_given: absolute_path(written.clone()), written, chosen: OnceLock::new() }
    }

    /// The same, but a plain name stays as it is, for the search in `PATH`.
    #[cfg(feature = "tls")]
    pub(crate) fn of_program(written: PathBuf) -> Self {
        let mut path = Self::new(written);
        if path.written.components().count() == 1 {
            path.chosen = path.written.clone().into();
        }
        path
    }

    /// The path to use. The first call decides it.
    pub(crate) fn resolve(&self) -> &Path {
        self.chosen.get_or_init(|| {
            let present = absolute_path(self.written.clone());
            if present == self.when_given || self.when_given.exists() || !present.exists() {
                return self.when_given.clone();
            }

            // Release 0.1.6 resolves a path at its use. A new directory or lock file in its place would forget votes and holders.
            tracing::warn!(
                "{:?} is missing, so {present:?} in the new working directory is used; give an absolute path",
                self.when_given
            );
            present
        })
    }
}

/// Decides nothing, so that a line in the log doesn't change the path.
impl fmt::Debug for GivenPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.chosen.get().unwrap_or(&self.written).fmt(f)
    }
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
