//! Paths as people write them where no shell expands them: in files, in variables, and after `--flag=`.
//!
//! An agent creates a data directory that is missing, and has then forgotten its votes. So a path that exists as it is
//! written always means that file, and a missing path that looks like a mistake is refused.

use std::{
    env::{self, VarError},
    io::ErrorKind,
    path::{Path, PathBuf},
};

/// Expands `~` at the start of a path, and each `$NAME` or `${NAME}`.
pub(crate) fn resolve(path: PathBuf) -> Result<PathBuf, String> {
    let Some(text) = path.to_str().filter(|_| !may_exist(&path)) else { return Ok(path) };
    if text.is_empty() {
        return Err("it is empty; give a path".to_owned());
    }

    // Below `~` or `$NAME`, too, a folder that exists with a `$` in its name is that folder.
    let (start, rest) = text.split_at(text.find('/').unwrap_or(text.len()));
    let with_start_expanded = PathBuf::from(expand(start)? + rest);
    if may_exist(&with_start_expanded) {
        return Ok(with_start_expanded);
    }

    let expanded = PathBuf::from(expand(text)?);
    check_missing_parts(&expanded)?;
    Ok(expanded)
}

/// The file beside `settings`, if a relative path in that file names nothing in the working directory.
pub(crate) fn beside(settings: &Path, path: &Path) -> Option<PathBuf> {
    let path = resolve(path.to_owned()).ok().filter(|path| path.is_relative() && !may_exist(path))?;
    Some(settings.parent()?.join(path)).filter(|path| path.exists())
}

/// Also true if the permissions hide the answer.
fn may_exist(path: &Path) -> bool {
    !path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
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

/// Refuses the names that nobody wants for a new file or folder. The path was meant to lead elsewhere, perhaps to existing data.
fn check_missing_parts(path: &Path) -> Result<(), String> {
    let is_space = |c: char| c.is_whitespace() || c == '\u{feff}';
    let missing = path.ancestors().take_while(|part| !may_exist(part)).filter_map(Path::file_name);

    for name in missing.map(|name| name.to_string_lossy()) {
        let mistake = if name.starts_with('~') {
            "~ stands only for your own home directory, at the start of a path, and needs HOME; write the whole path"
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
        return Err(format!("{path:?} doesn't exist, and {mistake}"));
    }
    Ok(())
}
