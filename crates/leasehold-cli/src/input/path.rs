//! Relative paths in files of settings.

use std::path::{Path, PathBuf};

use leasehold::environment::values::{expand_path, may_exist};

/// The file beside `settings`, if a relative path in that file names nothing in the working directory.
pub(crate) fn beside(settings: &Path, path: &Path) -> Option<PathBuf> {
    let path = expand_path(path.to_owned()).ok().filter(|path| path.is_relative() && !may_exist(path))?;
    Some(settings.parent()?.join(path)).filter(|path| path.exists())
}
