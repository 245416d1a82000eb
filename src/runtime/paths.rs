//! Paths that are used after the call that took them. The program may change its working directory meanwhile.

use std::path::PathBuf;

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
