//! Paths as people write them where no shell expands them: in files, in variables, and after `--flag=`.
//!
//! A path that exists as it is written always means that file. So a data directory is never exchanged for another one.

use std::{
    ffi::OsString,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use nix::unistd::{Uid, User};

/// Removes spaces and quotes around a path, and expands `~`, `~user` or `$VARIABLE` at its start.
pub(crate) fn resolve(path: PathBuf) -> Result<PathBuf, String> {
    let Some(text) = path.to_str().filter(|_| !may_exist(&path)) else { return Ok(path) };
    let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    let unquote = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    let text = unquote('"').or_else(|| unquote('\'')).unwrap_or(text);
    let text = text.strip_prefix("file://").unwrap_or(text);
    if text.is_empty() {
        return Err("it is empty; give a path".to_owned());
    }
    let expanded = expand(text)?;
    if may_exist(&expanded) {
        return Ok(expanded);
    }
    let with_slashes = expand(&text.replace('\\', "/")).ok();
    Ok(with_slashes.filter(|path| path.exists()).unwrap_or(expanded))
}

/// The file beside `settings`, if a relative path in that file names nothing in the working directory.
pub(crate) fn beside(settings: &Path, path: &Path) -> Option<PathBuf> {
    let path = resolve(path.to_owned()).ok().filter(|path| path.is_relative() && !may_exist(path))?;
    resolve(settings.parent()?.join(path)).ok().filter(|path| path.exists())
}

/// Also true if the permissions hide the answer.
fn may_exist(path: &Path) -> bool {
    !path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

fn expand(text: &str) -> Result<PathBuf, String> {
    let (first, rest) = text.split_at(text.find('/').unwrap_or(text.len()));
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let home = |user: nix::Result<Option<User>>| Some(user.ok()??.dir.into_os_string());
    let start = if first == "~" {
        let found = variable("HOME").or_else(|| home(User::from_uid(Uid::effective())));
        found.ok_or("~ stands for the home directory, but HOME is not set; write the whole path")?
    } else if let Some(name) = variable_name(first) {
        variable(name)
            .ok_or_else(|| format!("the variable {name} is not set; set it, or write the whole path"))?
    } else {
        let found = first.strip_prefix('~').and_then(|name| home(User::from_name(name)));
        found.unwrap_or_else(|| first.into())
    };
    Ok([start, rest.into()].into_iter().collect::<OsString>().into())
}

/// The name in `$NAME` or `${NAME}`.
fn variable_name(text: &str) -> Option<&str> {
    let name = text.strip_prefix('$')?;
    let name = name.strip_prefix('{').and_then(|name| name.strip_suffix('}')).unwrap_or(name);
    (!name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')).then_some(name)
}
