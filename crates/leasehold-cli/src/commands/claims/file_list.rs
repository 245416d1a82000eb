//! [`FileList`]: finds the files whose paths have a given end.

use std::{
    collections::{BTreeMap, VecDeque},
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

/// How many folders are read. Gemini CLI reads 50, but skips those that git ignores.
const FOLDERS_MAX: usize = 5_000;
/// How many files are listed, and how many of them one search returns.
const FILES_MAX: usize = 200_000;
const NAMESAKES_MAX: usize = 256;
const SKIPPED: [&str; 4] = [".git", ".hg", ".jj", "node_modules"];

/// The paths of the files below a folder, by their names.
pub(crate) struct FileList(BTreeMap<OsString, Vec<PathBuf>>);

impl FileList {
    /// Reads the nearest folders first. It follows no symbolic link to a folder.
    pub(crate) fn read(folder: &Path) -> Self {
        let mut files: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let (mut folders, mut folder_count, mut file_count) = (VecDeque::from([folder.to_owned()]), 1, 0);
        while let Some(folder) = folders.pop_front() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten().take(FILES_MAX - file_count) {
                if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    file_count += 1;
                    files.entry(entry.file_name()).or_default().push(entry.path());
                } else if folder_count < FOLDERS_MAX && !SKIPPED.iter().any(|name| entry.file_name() == *name)
                {
                    folder_count += 1;
                    folders.push_back(entry.path());
                }
            }
        }
        Self(files)
    }

    /// A `./` or `../` at the start of the path is ignored.
    pub(crate) fn ending_with(&self, mut path: &str) -> Vec<PathBuf> {
        while let Some(rest) = path.strip_prefix("./").or_else(|| path.strip_prefix("../")) {
            path = rest;
        }
        let namesakes = Path::new(path).file_name().and_then(|name| self.0.get(name)).into_iter().flatten();
        namesakes.filter(|file| file.to_string_lossy().ends_with(path)).take(NAMESAKES_MAX).cloned().collect()
    }
}
