//! [`Checkout`]: what the files of git say about a folder. The program `git` need not be installed.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::input::file;

/// The longest file in which git keeps a path.
const GIT_FILE_BYTES_MAX: usize = 8 << 10;

/// A folder of a repository, which each worktree has once.
#[derive(Clone)]
pub(crate) struct Checkout {
    /// The git directory that all worktrees share.
    pub(crate) repository: PathBuf,
    /// The path from the top of a worktree. Usually it is empty.
    pub(crate) below_top: PathBuf,
}

impl Checkout {
    pub(super) fn of(folder: &Path) -> Option<Self> {
        folder.ancestors().find_map(|top| {
            Some(Self { repository: repository(top)?, below_top: folder.strip_prefix(top).ok()?.to_owned() })
        })
    }

    /// Whether this is the folder, in any worktree.
    pub(super) fn is_at(&self, folder: &Path) -> bool {
        let top = folder.ancestors().nth(self.below_top.components().count());
        folder.ends_with(&self.below_top)
            && top.and_then(repository).is_some_and(|git| git == self.repository)
    }

    /// The folder in every worktree. The main one is first.
    pub(crate) fn in_all_worktrees(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.repository.join("worktrees")).into_iter().flatten().flatten();
        let link = |entry: fs::DirEntry| Some(entry.path().join(read(&entry.path().join("gitdir"))?.trim()));
        let mut links: Vec<PathBuf> = entries.filter_map(link).collect();
        links.sort();
        let tops = std::iter::once(&self.repository).chain(&links).filter_map(|git| git.parent());
        let folders = tops.filter_map(|top| top.join(&self.below_top).canonicalize().ok());
        folders.filter(|folder| self.is_at(folder)).collect()
    }
}

/// The git directory that all worktrees share, if this folder is the top of one. A submodule is a part of its parent.
pub(crate) fn repository(folder: &Path) -> Option<PathBuf> {
    let git = folder.join(".git");
    if !git.is_file() {
        return git.canonicalize().ok();
    }
    let text = read(&git)?;
    let own = text.strip_prefix("gitdir:")?.trim();
    let own_path = folder.join(own);
    match read(&own_path.join("commondir")) {
        Some(common) => own_path.join(common.trim()).canonicalize().ok(),
        None if own.contains("/modules/") => None,
        None => own_path.canonicalize().ok(),
    }
}

/// Whether this folder is the top of a checkout of git, Mercurial or Jujutsu.
pub(crate) fn is_top(folder: &Path) -> bool {
    repository(folder).is_some() || [".hg", ".jj"].iter().any(|name| folder.join(name).exists())
}

/// The address of the remote `origin` in this git directory, or else that of the first remote.
pub(crate) fn remote(repository: &Path) -> Option<String> {
    let config = file::read_text(&repository.join("config"), file::CONFIG_BYTES_MAX).ok()?;
    let (mut section, mut remotes) = ("", Vec::new());
    for line in config.lines().map(str::trim) {
        if line.starts_with('[') {
            section = line;
        } else if let Some((key, value)) = line.split_once('=')
            && section.starts_with("[remote ")
            && key.trim().eq_ignore_ascii_case("url")
        {
            remotes.push((section.contains("\"origin\""), value.trim().trim_matches('"')));
        }
    }
    remotes.iter().find(|(is_origin, _)| *is_origin).or(remotes.first()).map(|(_, url)| (*url).to_owned())
}

fn read(path: &Path) -> Option<String> {
    file::read_text(path, GIT_FILE_BYTES_MAX).ok()
}
