//! Recognizes a data directory of format 3, which only `src/migration/` reads.
//!
//! The program that wrote format 3 doesn't know `replacement/` (`atomic_replace.rs`). It can use the directory as long as
//! its identity is there, also after an interrupted migration. Then it acknowledges votes and entries that the prepared
//! content lacks. So a migration counts only when the old identity was moved aside. Until then, no replacement may be
//! finished, and the next migration begins again.

use std::{fs, path::Path};

use super::{data_dir::IDENTITY, durable_files, error::StorageError, identity_file::IdentityFile};

/// Format versions are not in the order of the releases: this one is older than format 1.
pub(crate) const FORMAT_3: u8 = 3;
/// The directory with the committed content of an interrupted disaster recovery in format 3.
pub(crate) const RECOVERED_CONTENT: &str = "successor";

/// Whether the directory has an intact identity of format 3.
pub(crate) fn has_format_3(data_dir: &Path) -> Result<bool, StorageError> {
    for path in [data_dir.join(IDENTITY), data_dir.join(RECOVERED_CONTENT).join(IDENTITY)] {
        if path.parent().is_some_and(Path::is_dir) && durable_files::exists(&path)? {
            let bytes = fs::read(&path).map_err(StorageError::io("read", &path))?;
            return Ok(IdentityFile::format_of(&bytes) == Some(FORMAT_3));
        }
    }
    Ok(false)
}
