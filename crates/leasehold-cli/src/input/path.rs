//! Paths as people write them where no shell expands them: in files, in variables, and after `--flag=`.
//!
//! The library decides which paths are mistakes, as it does for its own variables.

use std::{
    env::{self, VarError},
    path::{Path, PathBuf},
};

use leasehold::environment::values::{check_missing_parts, may_exist};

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
