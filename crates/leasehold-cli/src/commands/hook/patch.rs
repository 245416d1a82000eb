//! The files of a patch in the format of `apply_patch`, which may stand in a shell command.

use std::path::{Path, PathBuf};

use super::input::EditedFile;
use crate::commands::claims::shell_words::shell_words;

const BEGIN: &str = "*** Begin Patch";
const END: &str = "*** End Patch";
/// The lines that name a file, and whether that file must exist.
const HEADERS: [(&str, bool); 4] = [
    ("*** Add File:", false),
    ("*** Update File:", true),
    ("*** Delete File:", true),
    ("*** Move to:", false),
];
const PROGRAMS: [&str; 2] = ["apply_patch", "applypatch"];
/// How much of a command before a patch is searched for `cd`.
const SCRIPT_BYTES_MAX: usize = 16 << 10;
/// The longest path of Linux. No command works in a folder with a longer one.
const FOLDER_BYTES_MAX: usize = 4_096;

pub(super) fn files_of_patch(text: &str) -> Vec<EditedFile> {
    let patch = text.split_once(BEGIN).map_or("", |(_, patch)| patch);
    headers(patch).map(|(path, _)| EditedFile::at(path)).collect()
}

/// The files of all patches that a command applies, if it starts in this folder. A file that isn't there is searched for,
/// because the folder may be another one.
pub(super) fn files_of_command(command: &str, folder: &Path) -> Vec<EditedFile> {
    if !PROGRAMS.iter().any(|program| command.contains(program)) {
        return Vec::new();
    }
    let (mut folder, mut rest, mut files) = (folder.to_owned(), command, Vec::new());
    while let Some((script, after)) = rest.split_once(BEGIN) {
        follow_cd(script, &mut folder);
        // The text of a file may contain the mark, but not at the start of a line.
        let patch;
        (patch, rest) = after.split_once(&format!("\n{END}")).unwrap_or((after, ""));
        let file =
            |(path, is_searched)| EditedFile { folder: folder.clone(), is_searched, ..EditedFile::at(path) };
        files
            .extend(headers(patch).map(file).take((super::input::FILES_MAX + 1).saturating_sub(files.len())));
    }
    files
}

/// Whether the command does nothing but apply one patch.
pub(super) fn is_only_patch(command: &str) -> bool {
    let (Some((before, _)), Some((_, after))) = (command.split_once(BEGIN), command.split_once(END)) else {
        return false;
    };
    let mut words =
        before.split(|c: char| c.is_whitespace() || "<-'\"".contains(c)).filter(|word| !word.is_empty());
    words.next().is_some_and(|word| PROGRAMS.contains(&word))
        && words.count() <= 1
        && after.split_whitespace().count() <= 1
}

fn headers(patch: &str) -> impl Iterator<Item = (&str, bool)> {
    patch.lines().filter_map(|line| {
        let mut paths = HEADERS
            .iter()
            .filter_map(|(header, exists)| Some((line.trim().strip_prefix(header)?.trim(), *exists)));
        paths.find(|(path, _)| !path.is_empty())
    })
}

fn follow_cd(script: &str, folder: &mut PathBuf) {
    if script.len() > SCRIPT_BYTES_MAX {
        return;
    }
    let mut words = shell_words(script);
    // The script of `bash -c` is one word.
    if let Some(inner) = words.pop_if(|word| PROGRAMS.iter().any(|program| word.contains(program))) {
        words.extend(shell_words(&inner));
    }
    let mut words = words.iter();
    while words.any(|word| word == "cd" || word == "pushd") && folder.as_os_str().len() < FOLDER_BYTES_MAX {
        folder.extend(words.find(|word| !word.starts_with('-')));
    }
}
