//! [`Project`]: finds a path in the project, as the file system would.
//!
//! A claim names a path from the root. So it is the same in every checkout, and on every machine.

use std::{
    collections::VecDeque,
    fs,
    path::{Path, PathBuf},
};

use leasehold::leases::Name;

use super::{
    checkout::{self, Checkout, repository},
    settings::{entries, has_root_above, has_settings},
    target::{Extent, Target, fold},
};
use crate::error::CliError;

/// How many symbolic links a path may lead through, as on Linux.
const LINKS_MAX: usize = 40;

#[derive(Clone)]
pub(crate) struct Project {
    root: PathBuf,
    /// The working directory of the coding agent.
    directory: PathBuf,
    checkout: Option<Checkout>,
    prefix: String,
}

/// Why a path has no claim.
pub(crate) enum NoTarget {
    Root,
    Outside,
    Invalid(String),
}

impl Project {
    /// The project that contains the directory, unless `root` names another one.
    pub(crate) fn open(directory: &Path, root: Option<&Path>, prefix: &str) -> Result<Self, CliError> {
        let open = |path: &Path| {
            let real = path.canonicalize().and_then(|real| fs::read_dir(&real).map(|_| real));
            real.map_err(|error| {
                CliError::usage(format!("can't open the folder {path:?}"))
                    .because(error)
                    .help("give the project's with --root")
            })
        };
        let (root, directory) = match root {
            Some(root) => {
                let root = open(root)?;
                let (checkout, directory) =
                    (Checkout::of(&root), directory.canonicalize().unwrap_or_default());
                // Each worktree has its own copy of the root.
                match directory.ancestors().find(|folder| is_root(folder, &root, checkout.as_ref())) {
                    Some(own) => (own.to_owned(), directory),
                    None => (root.clone(), root),
                }
            }
            None => {
                let directory = open(directory)?;
                (find_root(&directory).to_owned(), directory)
            }
        };
        Ok(Self { checkout: Checkout::of(&root), root, directory, prefix: prefix.to_owned() })
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn checkout(&self) -> Option<&Checkout> {
        self.checkout.as_ref()
    }

    /// The same for all worktrees of the project, and for no other project on this machine.
    pub(crate) fn identity(&self) -> PathBuf {
        self.checkout()
            .map_or_else(|| self.root.clone(), |checkout| checkout.repository.join(&checkout.below_top))
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// The name of a lease without the prefix.
    pub(crate) fn strip_prefix<'a>(&self, name: &'a str) -> &'a str {
        name.strip_prefix(&self.prefix).filter(|rest| !rest.is_empty()).unwrap_or(name)
    }

    /// The same name, counted from the working directory. `None` if it isn't below that, or that is the root.
    pub(crate) fn shorten(&self, name: &str) -> Option<String> {
        let directory = self.directory.strip_prefix(&self.root).ok()?.to_str()?;
        let below = |directory: &str| self.strip_prefix(name).strip_prefix(directory)?.strip_prefix('/');
        let rest = below(directory).or_else(|| below(&fold(directory)))?;
        Some(format!("{}{rest}", self.prefix))
    }

    /// The target at exactly this path. It need not exist.
    pub(crate) fn locate(&self, written: &str) -> Result<Target, NoTarget> {
        let path = written.replace('\\', "/");
        let is_folder = path.ends_with('/') || path.ends_with("/.");
        let from = |base: &Path| self.locate_absolute(&base.join(&path), written, is_folder);
        if self.directory == self.root || path.starts_with('/') {
            return from(&self.root);
        }
        // An agent that was started in a subfolder may count from there, or from the root.
        if path.split('/').find(|part| *part != ".").is_none_or(|first| matches!(first, "" | "..")) {
            return from(&self.directory);
        }
        let existing_parts = |base: &Path| {
            let parts = Path::new(&path).ancestors().filter(|part| part.file_name().is_some());
            parts.filter(|part| base.join(part).symlink_metadata().is_ok()).count()
        };
        let (below_root, below_directory) = (existing_parts(&self.root), existing_parts(&self.directory));
        if below_directory > below_root {
            let meant = from(&self.directory)?;
            let Ok(mut target) = from(&self.root) else { return Ok(meant) };
            // Waiters queue at the first name. That is the one that `leasehold run` takes, as far as possible.
            meant.extents.iter().for_each(|extent| target.add(extent.clone()));
            return Ok(Target { extents: target.extents, ..meant });
        }
        let mut target = from(&self.root)?;
        // `Dockerfile` may be a new file, and `deploy:staging` is none.
        let may_be_file = below_root > 0 || path.contains('.') || !path.contains(':');
        if below_directory == below_root
            && may_be_file
            && let Ok(other) = from(&self.directory)
        {
            target.other_key = Some(other.key);
            other.extents.into_iter().for_each(|extent| target.add(extent));
        }
        Ok(target)
    }

    fn locate_absolute(&self, path: &Path, written: &str, is_folder: bool) -> Result<Target, NoTarget> {
        let (real, link) = self.follow(path)?;
        // Several links may lead to one file outside, which has no path from the root where their claims could meet.
        let path = &self.relative(&real).ok_or(NoTarget::Outside)?;
        if path.is_empty() {
            return Err(NoTarget::Root);
        }
        let is_subtree = real.is_dir() || is_folder && !real.exists();
        let extent = |path: &str| Extent { name: format!("{}{path}", self.prefix), is_subtree };
        let mut target = Target {
            written: written.to_owned(),
            path: if is_subtree { format!("{path}/") } else { path.clone() },
            key: extent(&fold(path)),
            other_key: None,
            extents: Vec::new(),
            exists: real.exists(),
        };
        for extent in std::iter::once(path).chain(&link).flat_map(|path| [extent(&fold(path)), extent(path)])
        {
            Name::new(&extent.name).map_err(|error| NoTarget::Invalid(error.to_string()))?;
            target.add(extent);
        }
        Ok(target)
    }

    /// Follows `..` and symbolic links, also to a file that doesn't exist yet. If that leads through a link in the project,
    /// also returns the path with that link.
    fn follow(&self, path: &Path) -> Result<(PathBuf, Option<String>), NoTarget> {
        let parts = |path: &Path| -> Vec<PathBuf> { path.iter().map(PathBuf::from).collect() };
        let mut rest = VecDeque::from(parts(path));
        let (mut real, mut first_link, mut links) = (PathBuf::from("/"), None, 0);
        while let Some(part) = rest.pop_front() {
            if part == Path::new("..") {
                real.pop();
                continue;
            }
            let next = find_entry(&real, &part);
            let Ok(destination) = next.read_link() else {
                // This gives the spelling on the disk, where the file system ignores case.
                real = next.canonicalize().unwrap_or(next);
                continue;
            };
            links += 1;
            if links > LINKS_MAX {
                return Err(NoTarget::Invalid("its symbolic links form a loop; repair them".to_owned()));
            }
            if first_link.is_none() && rest.iter().all(|part| part != Path::new("..")) {
                first_link = self.relative(&rest.iter().fold(next, |path, part| path.join(part)));
            }
            rest = parts(&destination).into_iter().chain(rest).collect();
        }
        Ok((real, first_link))
    }

    /// The path from the root, or from another worktree of the same repository.
    fn relative(&self, path: &Path) -> Option<String> {
        let top = path.ancestors().find(|folder| is_root(folder, &self.root, self.checkout()))?;
        Some(path.strip_prefix(top).ok()?.to_string_lossy().into_owned())
    }
}

/// Whether the folder is the root, in any worktree.
fn is_root(folder: &Path, root: &Path, checkout: Option<&Checkout>) -> bool {
    folder == root || checkout.is_some_and(|checkout| checkout.is_at(folder))
}

/// The entry of the folder that has this name on some file system, or else the name as it is.
fn find_entry(folder: &Path, name: &Path) -> PathBuf {
    let exact = folder.join(name);
    if exact.symlink_metadata().is_ok() {
        return exact;
    }
    let folded = fold(&name.to_string_lossy());
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let same = entries.filter(|entry| fold(&entry.file_name().to_string_lossy()) == folded);
    same.map(|entry| entry.path()).min().unwrap_or(exact)
}

/// The top of the checkout, or else the folder with the settings for MCP, or else the directory itself.
fn find_root(directory: &Path) -> &Path {
    // A home directory may have both, and is no project.
    let home = std::env::var_os("HOME").and_then(|home| fs::canonicalize(home).ok());
    let folders = || directory.ancestors().take_while(|folder| Some(*folder) != home.as_deref());
    let checkouts = || folders().filter(|folder| checkout::is_top(folder));
    // A clone inside of the project is a part of it. A worktree of the project has its own root.
    let project = checkouts().find(|folder| has_settings(folder) && !has_root_above(folder));
    let checkout = checkouts().find(|folder| {
        project.is_none_or(|project| {
            *folder == project || repository(project).is_some_and(|git| repository(folder) == Some(git))
        })
    });
    let own = || folders().filter(|folder| !has_root_above(folder));
    checkout
        .or_else(|| own().find(|folder| folder.join(".mcp.json").exists()))
        .or_else(|| own().find(|folder| !entries(folder).is_empty()))
        .unwrap_or(directory)
}
