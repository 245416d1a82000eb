//! Protects the directory from cleaners of old files, such as systemd-tmpfiles in `/var/tmp`.
//!
//! A cleaner judges each file on its own, and the agent writes some files only once. So the server gives all of them the present
//! time. A cleaner then takes nothing of a cluster in use, and all of an unused one, which is the same as deleting the directory.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};

use super::directory::Directory;
use crate::{
    agent::Agent,
    runtime::{self, Tasks, clock},
    storage::{self, StorageError},
};

/// How often the files get new times while the agent writes to the disk anyway.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// The same while it doesn't.
const IDLE_INTERVAL: Duration = Duration::from_secs(600);

/// Keeps the files of a running server new, until it is dropped.
pub(super) struct Refresher {
    directory: Directory,
    tasks: Tasks,
}

impl Refresher {
    pub(super) fn start(directory: &Directory, agent: &Agent) -> Self {
        let tasks = Tasks::new();
        tasks.spawn(keep_refreshing(directory.clone(), agent.clone()));
        Self { directory: directory.clone(), tasks }
    }

    /// Gives all files the same age, after the agent has closed them.
    pub(super) async fn finish(self) {
        refresh(self.directory.clone()).await;
    }
}

impl Drop for Refresher {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

async fn keep_refreshing(directory: Directory, agent: Agent) {
    loop {
        let applied = agent.status().applied;
        refresh(directory.clone()).await;

        runtime::sleep(BUSY_INTERVAL).await;
        let mut waited = BUSY_INTERVAL;
        while waited < IDLE_INTERVAL && agent.status().applied == applied {
            runtime::sleep(BUSY_INTERVAL).await;
            waited += BUSY_INTERVAL;
        }
    }
}

async fn refresh(directory: Directory) {
    let _ = runtime::spawn_blocking(move || refresh_blocking(&directory)).await;
}

fn refresh_blocking(directory: &Directory) {
    for path in directory.entries().flat_map(tree) {
        // Some files exist only at times.
        if let Err(error) = touch(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::debug!(%error, ?path, "can't renew the times of a file of the local cluster");
        }
    }
}

fn touch(path: &Path) -> io::Result<()> {
    // If the clock was set back, macOS would move the time of creation back, too. The directory would then count as a copy.
    let found = fs::symlink_metadata(path)?;
    let now = clock::wall_now();
    if (found.mtime(), found.mtime_nsec()) >= (now.timestamp(), now.timestamp_subsec_nanos().into()) {
        return Ok(());
    }

    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let times = Timestamps { last_access: now, last_modification: now };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Before the agent starts: mends what a cleaner has left, if it has taken no data or all of it, and renews the times. Only for the
/// process that has locked `server.lock`.
pub(super) fn prepare_start(directory: &Directory) -> Result<(), StorageError> {
    // Some cleaners take the files, and leave the folders. An agent would refuse those.
    let left = tree(directory.data_dir());
    if left.iter().all(|path| is_folder(path)) {
        for folder in left {
            let _ = fs::remove_dir(folder);
        }
    }

    // An older release doesn't renew the times, and this file is the first that it loses.
    storage::restore_log_settings(&directory.data_dir())?;
    refresh_blocking(directory);
    Ok(())
}

/// Everything below a path, and then the path itself. Follows no link.
fn tree(root: PathBuf) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    if is_folder(&root)
        && let Ok(items) = fs::read_dir(&root)
    {
        paths.extend(items.flatten().flat_map(|item| tree(item.path())));
    }
    paths.push(root);
    paths
}

/// False for a link.
pub(super) fn is_folder(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}
