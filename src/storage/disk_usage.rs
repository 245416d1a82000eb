//! How much space a data directory takes, for monitoring.

use std::{fs, io, path::Path};

use crate::runtime::file_system::free_space;

/// The use of a disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    /// The size of all files in the data directory.
    pub(crate) used: u64,
    /// The space that the agent can still use, if the system tells it.
    pub(crate) free: Option<u64>,
}

impl DiskUsage {
    /// Measures a data directory. Blocks.
    pub(crate) fn of(dir: &Path) -> io::Result<Self> {
        // A directory that is gone has no size, not a size of zero.
        fs::metadata(dir)?;
        Ok(Self { used: size_of(dir), free: free_space(dir) })
    }
}

/// The size of all files below this path. A file that disappears meanwhile counts as empty.
fn size_of(path: &Path) -> u64 {
    let Ok(metadata) = fs::symlink_metadata(path) else { return 0 };
    if !metadata.is_dir() {
        return metadata.len();
    }
    fs::read_dir(path).into_iter().flatten().flatten().map(|entry| size_of(&entry.path())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_below_the_directory_count() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("log")).unwrap();
        fs::write(dir.path().join("identity"), [0; 10]).unwrap();
        fs::write(dir.path().join("log/db"), [0; 100]).unwrap();
        let usage = DiskUsage::of(dir.path()).unwrap();
        assert!(usage.used == 110 && usage.free.is_some_and(|free| free > 0) == cfg!(unix), "{usage:?}");
        assert!(DiskUsage::of(&dir.path().join("missing")).is_err());
    }
}
