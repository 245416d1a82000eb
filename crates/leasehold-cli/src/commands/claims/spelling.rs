//! What language models write instead of a path: URLs, patterns, lists and ranges of lines.
//!
//! As the name of a lease, such a text would protect nothing. So it leads to the file or folder that it means, or is refused
//! with advice. A file that exists under exactly that text always wins.

use leasehold::leases::Name;
use percent_encoding::percent_decode_str;

use super::{
    file_list::FileList,
    project::{NoTarget, Project},
    target::{Extent, Target, fold},
    url::Url,
};

/// The longest text that is looked at, in bytes.
const WRITTEN_BYTES_MAX: usize = 4_096;
/// How many words or characters of one text are tried as files.
const TRIES_MAX: usize = 32;
const USE_PATH: &str = "Use the path from the root of the repository, such as \"src/main.rs\".";
/// Ends that mean everything in a folder.
const FOLDER_ENDS: [&str; 4] = ["/**/*", "/**", "/*", "/..."];
/// What begins a position after the name of a file. The first two are rare in names of files.
const MARKS: [char; 10] = [':', '#', '(', ' ', ',', ';', '@', '[', '!', '\t'];
/// Ends of host names, which are not extensions of files. `db.example.com:5432` has a port, and not a line.
const DOMAINS: [&str; 8] = ["com", "org", "net", "io", "dev", "local", "internal", "test"];

impl Project {
    /// The target that a caller means, or advice.
    pub(crate) fn resolve(&self, written: &str) -> Result<Target, String> {
        self.resolve_below_root(written)?.ok_or_else(|| {
            format!(
                "{written:?} is the whole project, which has no claim of its own. Name folders and files in it, such as \
                 \"src/\". To see all claims, call `list`."
            )
        })
    }

    /// `None` for the root.
    pub(crate) fn resolve_below_root(&self, written: &str) -> Result<Option<Target>, String> {
        if written.len() > WRITTEN_BYTES_MAX {
            return Err(format!("A name has {} bytes, which is too long. {USE_PATH}", written.len()));
        }
        let refuse = |why: String| format!("{written:?} {why}");
        if let Some(url) = Url::parse(written) {
            return self.resolve_url(written, &url).map(Some).map_err(refuse);
        }
        let hint = if written.contains("://") { " For a task, give its URL and nothing else." } else { "" };
        let path = self.to_path(written).map_err(|why| refuse(why + hint))?;
        let meant = if self.has(&path) { path.clone() } else { self.interpret(&path).map_err(refuse)? };
        let mut target = match self.locate(&meant) {
            Ok(target) => target,
            Err(NoTarget::Root) => return Ok(None),
            Err(NoTarget::Outside) => {
                return Err(refuse(format!(
                    "is outside of the project in {:?}, or a symbolic link leads there. {USE_PATH} For something \
                     outside, agree on a name with the other agents, such as \"shared:config\".",
                    self.root()
                )));
            }
            Err(NoTarget::Invalid(why)) => return Err(refuse(format!("can't be claimed: {why}."))),
        };
        written.clone_into(&mut target.written);
        let plain_name = format!("{}{written}", self.prefix());
        if is_plain_name(written) && Name::new(&plain_name).is_ok() {
            target.add(Extent::plain(&plain_name));
        }
        Ok(Some(target))
    }

    /// The task that has this address.
    fn resolve_url(&self, written: &str, url: &Url<'_>) -> Result<Target, String> {
        let last = url.path.rsplit('/').next().unwrap_or_default();
        if url.query.is_empty()
            && has_extension(last)
            && !FileList::read(self.root()).ending_with(last).is_empty()
        {
            return Err(format!(
                "looks like the address of a file of this project, and a claim on it would not protect that file. {USE_PATH}"
            ));
        }
        let path = url.to_name();
        let key = Extent::plain(format!("{}{}", self.prefix(), fold(&path)));
        Name::new(&key.name).map_err(|error| format!("can't be claimed: {error}."))?;
        let extents = vec![key.clone()];
        // It counts as existing, because it can't be a new file or folder.
        Ok(Target { written: written.to_owned(), path, key, other_key: None, extents, exists: true })
    }

    /// Replaces a URL, a home directory and backslashes.
    pub(crate) fn to_path(&self, written: &str) -> Result<String, String> {
        let mut path = written.trim().replace('\\', "/");
        if path.is_empty() {
            return Err(format!("is empty. {USE_PATH}"));
        }
        if let Some((scheme, rest)) = path.split_once(':')
            && scheme.eq_ignore_ascii_case("file")
            && rest.starts_with('/')
        {
            let rest = rest.strip_prefix("//localhost").or_else(|| rest.strip_prefix("//")).unwrap_or(rest);
            path = percent_decode_str(rest).decode_utf8_lossy().into_owned();
        }
        if let (Some(rest), Ok(home)) = (path.strip_prefix("~/"), std::env::var("HOME")) {
            path = format!("{home}/{rest}");
        }
        let has_drive = matches!(path.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic());
        let has_variable = path.starts_with(['$', '%']);
        let is_foreign = path.starts_with('~') || (has_drive || has_variable) && path.contains('/');
        if (is_foreign || path.contains("://")) && !self.has(&path) {
            return Err(format!(
                "is no path in this project, or means another one on other machines. {USE_PATH}"
            ));
        }
        Ok(path)
    }

    /// The path that is meant by a text which is no existing file.
    fn interpret(&self, text: &str) -> Result<String, String> {
        if self.is_list(text) {
            return Err("looks like several files. Give each of them as an item of `names`.".to_owned());
        }
        if matches!(text, "*" | "**" | "**/*") {
            return Ok("./".to_owned());
        }
        let folder = FOLDER_ENDS.iter().find_map(|end| text.trim_end_matches('/').strip_suffix(end));
        let path =
            folder.map_or_else(|| self.without_position(text).to_owned(), |folder| format!("{folder}/"));
        if self.has(&path) {
            return Ok(path);
        }
        let mut folders = path.match_indices('/').map(|(at, _)| &path[..at]).take(TRIES_MAX);
        if let Some(file) = folders.find(|folder| self.has_file(folder)) {
            return Err(format!("is below {file:?}, which is a file. Claim that file."));
        }
        if self.is_pattern(&path) && self.may_match(&path) {
            return Err(
                "is a pattern, and a claim on it would protect no file. Give the files in `names`, or their \
                        folder, such as \"src/\"."
                    .to_owned(),
            );
        }
        if path.split('/').any(is_short_name) {
            return Err(format!("has a short name of Windows in it. {USE_PATH}"));
        }
        let decoded = percent_decode_str(path.trim_start_matches('@')).decode_utf8_lossy();
        if path.starts_with(['"', '\'', '`', '<']) || path.starts_with("[\"") || self.has(&decoded) {
            return Err(format!("has quotes, escapes or marks that are no part of the name. {USE_PATH}"));
        }
        Ok(path)
    }

    fn has(&self, path: &str) -> bool {
        !path.is_empty() && self.locate(path).is_ok_and(|target| target.exists)
    }

    fn has_file(&self, path: &str) -> bool {
        self.locate(path).is_ok_and(|target| target.exists && !target.is_folder())
    }

    /// Whether one of the folders that the path names exists.
    fn has_folder_of(&self, path: &str) -> bool {
        let mut folders = path.match_indices('/').map(|(at, _)| &path[..=at]).take(TRIES_MAX);
        folders.any(|folder| self.has(folder) || matches!(self.locate(folder), Err(NoTarget::Root)))
    }

    /// Names of files and of tasks have spaces, commas and dots, too. So at least two items must look like paths, and the
    /// project must have one of them, or the folders of two.
    fn is_list(&self, text: &str) -> bool {
        let items = |separators: &[char]| -> Vec<&str> {
            let items = text.split(separators).map(|item| item.trim_matches([' ', '"', '\'', '`', '[', ']']));
            items.filter(|item| !item.is_empty()).take(TRIES_MAX).collect()
        };
        let are_paths = |items: &[&str], is_path: &dyn Fn(&str) -> bool| {
            let paths = || items.iter().filter(|item| is_path(item));
            paths().count() > 1
                && (paths().any(|path| self.has(path))
                    || paths().filter(|path| self.has_folder_of(path)).count() > 1)
        };
        let is_path = |item: &str| item.contains('/') || has_extension(item) || self.has(item);
        let words = items(&[' ', '\t']);
        !text.contains('{') && are_paths(&items(&[',', ';', '|', '\n']), &is_path)
            || are_paths(&words, &has_extension)
            || words.len() > 1 && words.iter().all(|word| word.ends_with('/') || self.has(word))
    }

    /// Removes what follows the name of a file, such as `:10-20`, `#L10`, `::parse` or ` (lines 1 to 9)`.
    fn without_position<'a>(&self, text: &'a str) -> &'a str {
        let cuts = || text.match_indices(MARKS).take(TRIES_MAX).map(|(at, _)| text.split_at(at));
        let is_rare = |rest: &str| rest.starts_with(&MARKS[..2]);
        // `LICENSE (old).txt` and `report.final (2).pdf` are one name each.
        let is_whole = has_extension(text) || text.ends_with('/');
        let is_existing_file = |(path, rest): &(&str, &str)| {
            (is_rare(rest) || !is_whole || has_extension(path)) && self.has_file(path)
        };
        // `upgrade Node.js now` is a task, `host.example:80/a` an address, and `lib/v1.x@2/a` in a folder.
        let is_new_file = |(path, rest): &(&str, &str)| {
            has_extension(path)
                && if is_rare(rest) {
                    path.contains('/') || !rest.contains('/') || rest.starts_with("::")
                } else {
                    !is_whole && path.contains('/') && !path.contains(' ') && !rest.contains('/')
                }
        };
        let existing = cuts().filter(is_existing_file).last();
        existing.or_else(|| cuts().find(is_new_file)).map_or(text, |(path, _)| path)
    }

    /// Whether a pattern is about files of the project, unlike `GET /api/users?id=1`, `deploy:*` or `is v1.2 ready?`.
    fn may_match(&self, pattern: &str) -> bool {
        let start = pattern.split(['*', '?', '[', '{']).next().unwrap_or_default();
        if start.contains('/') {
            return self.has_folder_of(start);
        }
        !start.contains(':') && (!start.contains(' ') || pattern.contains('*'))
    }

    fn is_pattern(&self, path: &str) -> bool {
        let between = |open: char, close: char| {
            let (before, rest) = path.split_once(open)?;
            rest.split_once(close).map(|(inside, after)| (before, inside, after))
        };
        // Web frameworks have files such as `pages/[id].tsx`.
        let has_class = between('[', ']').is_some_and(|(before, class, after)| {
            matches!(class.as_bytes(), [_, b'-', _] | [b'!' | b'^', ..])
                || class.chars().take(TRIES_MAX).any(|c| self.has(&format!("{before}{c}{after}")))
        });
        let has_choice = between('{', '}').is_some_and(|(_, choices, _)| choices.contains(','));
        path.contains('*') || path.contains(['/', '.']) && (path.contains('?') || has_class || has_choice)
    }
}

pub(super) fn has_extension(path: &str) -> bool {
    path.rsplit_once('.').is_some_and(|(_, extension)| {
        extension.starts_with(|c: char| c.is_ascii_alphabetic())
            && extension.chars().all(|c| c.is_ascii_alphanumeric())
            && (path.contains('/') || !DOMAINS.contains(&extension))
    })
}

/// Such as `PROGRA~1` or `LONGFI~2.TXT`.
fn is_short_name(part: &str) -> bool {
    matches!(
        part.as_bytes(),
        [_, _, _, _, _, _, b'~', b'1'..=b'9'] | [_, _, _, _, _, _, b'~', b'1'..=b'9', b'.', ..]
    ) && !part.contains(char::is_lowercase)
}

/// Whether a claim also locks the name that is spelt exactly like this text, which `run` would lock.
fn is_plain_name(text: &str) -> bool {
    text.trim() == text
        && !text.starts_with('~')
        && !text.contains('\\')
        && !text.split('/').any(|part| matches!(part, "" | "." | ".."))
}

#[cfg(test)]
#[path = "tests/spelling.rs"]
mod tests;
