//! The prefix that `--install` writes: one for all checkouts of a project, and another one for every other project.
//!
//! A new prefix comes from the remote of the repository. Rejected: the name of the folder, which unrelated projects share.

use std::path::{Path, PathBuf};

use crate::commands::claims::{
    checkout::{self, Checkout},
    digest::digest,
    project::Project,
    settings::{self, Entry},
    url::Url,
};

/// How many clones of clones on this machine are followed.
const CLONES_MAX: usize = 8;
const DIGEST_DIGITS: usize = 8;

/// The prefix, and what the user must know about it. A prefix in any settings of the project comes before a new one.
pub(super) fn choose(project: &Project, given: Option<&str>) -> (String, Vec<String>) {
    let worktrees = project.checkout().map(Checkout::in_all_worktrees).unwrap_or_default();
    let folders =
        [project.root(), project.directory()].into_iter().chain(worktrees.iter().map(PathBuf::as_path));
    let entries: Vec<Entry> = folders.flat_map(settings::entries).collect();
    let Some(prefix) = given.or(entries.first().map(Entry::prefix)) else {
        let prefix = derive(project);
        let remark = format!(
            "The prefix {prefix:?} is new. Older clones of this project need the same one, or they don't see its claims: if \
             one has settings for leasehold, remove those here or there, and install again with the other one's --prefix."
        );
        return (prefix, vec![remark]);
    };
    let warn = |entry: &Entry| {
        format!(
            "Warning: {:?} has the prefix {:?}, and not {prefix:?}. Its agents don't see the claims of these settings; give \
             both the same --prefix.",
            entry.file,
            entry.prefix()
        )
    };
    let mut warnings: Vec<String> =
        entries.iter().filter(|entry| entry.prefix() != prefix).map(warn).collect();
    warnings.sort();
    warnings.dedup();
    (prefix.to_owned(), warnings)
}

/// The name of the project, and a digest of the place that its clones come from.
fn derive(project: &Project) -> String {
    let source = match project.checkout() {
        Some(checkout) => Path::new(&source_of(&checkout.repository)).join(&checkout.below_top),
        None => PathBuf::from(on_this_host(project.root())),
    };
    let source = source.to_string_lossy();
    let source = source.trim_end_matches('/');
    format!("{}-{}/", source.rsplit('/').next().unwrap_or_default(), &digest(source)[..DIGEST_DIGITS])
}

/// The first commit would not do: a shallow clone lacks it, and projects from one template share it.
fn source_of(repository: &Path) -> String {
    let mut repository = repository.to_owned();
    for _ in 0..CLONES_MAX {
        let Some(remote) = checkout::remote(&repository) else { break };
        if let Some(address) = network_address(&remote) {
            return address;
        }
        let top = repository.parent().filter(|_| repository.ends_with(".git")).unwrap_or(&repository);
        let path = top.join(remote.strip_prefix("file://").unwrap_or(&remote));
        repository = checkout::repository(&path).or_else(|| path.canonicalize().ok()).unwrap_or(path);
    }
    on_this_host(&repository)
}

/// The host and the path, which are the same with SSH and with HTTPS.
fn network_address(remote: &str) -> Option<String> {
    let (host, path) = match Url::parse(remote) {
        Some(url) => (url.host.split(':').next()?, url.path),
        None if remote.contains("://") => return None,
        None => remote.split_once(':').filter(|(host, _)| !host.contains('/'))?,
    };
    Some(without_git(&format!("{}/{}", host.rsplit('@').next()?, path.trim_matches('/'))).to_lowercase())
}

fn on_this_host(path: &Path) -> String {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    format!("{host}:{}", without_git(&path.to_string_lossy()))
}

fn without_git(path: &str) -> &str {
    path.strip_suffix(".git").unwrap_or(path).trim_end_matches('/')
}
