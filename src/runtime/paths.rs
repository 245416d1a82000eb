//! Paths that are used after the call that took them. The program may change its working directory meanwhile.
//!
//! Also paths from settings, which no shell may have expanded. An agent creates a data directory that is missing, and has then
//! forgotten its votes. So a path that exists always means that file, and a missing path that looks like a mistake is refused.

use std::{
    env::{self, VarError},
    io::ErrorKind,
    path::{Path, PathBuf},
};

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

/// Names the directory that replaces the private one in the user's home.
#[cfg(feature = "tls")]
pub(crate) const PRIVATE_DIRECTORY_VARIABLE: &str = "LEASEHOLD_LOCAL_DIR";

/// The folder in a variable through which processes find each other. It isn't expanded, because their environments differ.
/// An empty variable counts as not set.
pub(crate) fn path_from_variable(variable: &str) -> Result<Option<PathBuf>, String> {
    let Some(path) = trim(env::var_os(variable).unwrap_or_default().into()) else { return Ok(None) };
    check_missing_parts(&path, &path)?;
    Ok(Some(path))
}

/// The path that the text of any other setting means. `None` if it is empty.
pub fn path_from_text(written: PathBuf) -> Result<Option<PathBuf>, String> {
    trim(written).map(expand_path).transpose()
}

fn trim(written: PathBuf) -> Option<PathBuf> {
    match written.to_str().map(str::trim) {
        Some("") => None,
        Some(trimmed) if !may_exist(&written) => Some(trimmed.into()),
        _ => Some(written),
    }
}

/// Expands `~` at the start of a path, and each `$NAME` or `${NAME}`.
pub fn expand_path(path: PathBuf) -> Result<PathBuf, String> {
    let Some(text) = path.to_str().filter(|_| !may_exist(&path)) else { return Ok(path) };
    if text.is_empty() {
        return Err("it is empty; give a path".to_owned());
    }

    // Below `~` or `$NAME`, too, a whole path that exists with a `$` in it stays as it is.
    let (start, rest) = text.split_at(text.find('/').unwrap_or(text.len()));
    let with_start_expanded = PathBuf::from(expand(start)? + rest);
    if may_exist(&with_start_expanded) {
        return Ok(with_start_expanded);
    }

    let expanded = PathBuf::from(expand(text)?);
    check_missing_parts(&expanded, &path)?;
    Ok(expanded)
}

/// An empty value counts as none, or `$NAME/data` would be `/data`.
fn expand(text: &str) -> Result<String, String> {
    let home = || env::home_dir()?.into_os_string().into_string().ok().filter(|home| !home.is_empty());
    let variable = |name: &str| match env::var(name) {
        Ok(value) if !value.is_empty() => Ok(Some(value)),
        Ok(_) | Err(VarError::NotPresent) => Err("is not set"),
        Err(VarError::NotUnicode(_)) => Err("is not in UTF-8"),
    };

    shellexpand::full_with_context(text, home, variable).map(String::from).map_err(|error| {
        format!("the variable {} {}; set it, or write the whole path", error.var_name, error.cause)
    })
}

/// Also true if the permissions hide the answer.
#[must_use]
pub fn may_exist(path: &Path) -> bool {
    !path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Refuses the names that nobody wants for a new file or folder. The path was meant to lead elsewhere, perhaps to existing data.
/// The error quotes it as it was `written`, because a variable in it may have a secret.
fn check_missing_parts(path: &Path, written: &Path) -> Result<(), String> {
    let is_space = |c: char| c.is_whitespace() || c == '\u{feff}';
    let missing = path.ancestors().take_while(|part| !may_exist(part)).filter_map(Path::file_name);

    for name in missing.map(|name| name.to_string_lossy()) {
        let mistake = if name.starts_with('~') {
            "no shell has expanded its ~, which stands only for your own home directory, at the start of a path; write the whole path"
        } else if name.contains('$') {
            "no shell has expanded its $; write the whole path"
        } else if name.starts_with(['"', '\'']) {
            "the quotes are a part of it; remove them"
        } else if name.starts_with(is_space) || name.ends_with(is_space) {
            "a part of it begins or ends with a space, a line end or a byte order mark; remove that"
        } else if name.contains('\\') {
            "it has a backslash; write / between its parts"
        } else if name == "file:" {
            "it is a URL; remove file://"
        } else {
            continue;
        };
        return Err(format!("{written:?} doesn't exist, and {mistake}"));
    }
    Ok(())
}

/// [`absolute_path`], but a plain name stays as it is, for the search in `PATH`.
#[cfg(feature = "tls")]
pub(crate) fn program_path(path: PathBuf) -> PathBuf {
    if path.components().count() == 1 { path } else { absolute_path(path) }
}

/// The absolute form of this path. Symbolic links stay, because mounted secrets are replaced through them.
pub(crate) fn absolute_path(path: PathBuf) -> PathBuf {
    // After `sudo -u`, a process may use its working directory, but none above it. Then only the relative path works.
    let is_reachable = || env::current_dir().is_ok_and(|directory| directory.exists());
    if path.is_absolute() || !is_reachable() {
        return path;
    }

    // An empty path gets its error where it is used.
    std::path::absolute(&path).unwrap_or(path)
}
