//! [`HostDirectories`]: keeps one cluster for a Mac, whose host name changes with the network.
//!
//! Releases up to 0.1.4 name the directory after the host, so a Mac may have several. It chooses one, and records the choice under
//! the id of its hardware.
//!
//! | entry | is |
//! | --- | --- |
//! | `machine-ID` | the record: a link to the chosen directory |
//! | `host-NAME` | a directory; or a link to the record, which leads an older release to the chosen directory |
//! | `before-host-NAME-…` | a directory that was not chosen, and has made room for that link |
//!
//! A directory of another name is never renamed. On a network's disk it isn't adopted either, because it may be another machine's.
//! The directory of the present name must make room if it loses: an older release opens only that path, and would grant its smaller
//! tokens. Links inside of it wouldn't do, because clients lock the directory itself, and a server replaces the file `endpoint`.
//!
//! No choice can give a name two holders: all of these directories share their claims (`claims.rs`).

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::symlink,
    path::Path,
};

use super::{
    cleaners::is_folder,
    directory::{DATA, SERVER_LOCK},
    reserve::is_lack_of_space,
};
use crate::{
    agent::disaster_recovery,
    error::RecoverError,
    runtime::{self, file_system::sync_dir},
    storage::{self, StorageError},
    types::Token,
};

pub(super) const HOST_PREFIX: &str = "host-";
const RECORD_PREFIX: &str = "machine-";
/// How long a process waits while another one chooses.
const LOCK_WAIT_MS: u32 = 20_000;

/// The directories in a home, as one machine sees them.
pub(super) struct HostDirectories<'a> {
    pub(super) parent: &'a Path,
    /// The entry for the present host name.
    pub(super) host: &'a str,
    pub(super) is_on_local_disk: bool,
}

/// The directory with the highest rank is chosen.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// It is missing, empty or damaged.
    Unusable,
    /// With its last token.
    Idle(Token),
    /// No other cluster could start beside it.
    InUse,
}

/// The name of a directory, and for how long it is chosen.
enum Choice {
    Lasting(String),
    /// Its tokens can't be read now, and another directory may have larger ones.
    WhileInUse(String),
}

impl HostDirectories<'_> {
    /// The name of the directory for the machine with this id. The directory may not exist yet. Blocks.
    pub(super) fn choose(&self, machine: Option<&str>) -> io::Result<String> {
        let Some(record) = self.own_record(machine)? else { return Ok(self.host.to_owned()) };
        if let Some(recorded) = self.link_target(&record)
            && (recorded == self.host || self.link_target(self.host).as_ref() == Some(&record))
        {
            return Ok(recorded);
        }

        let _lock = self.lock()?;
        let mut records = self.records()?;
        let recorded = records.remove(&record);
        let is_claimed = |name: &str| records.values().any(|other| other == name);
        let mut unclaimed = self.names(HOST_PREFIX)?;
        unclaimed.retain(|name| is_folder(&self.parent.join(name)) && !is_claimed(name));
        let is_host_unclaimed = unclaimed.iter().any(|name| name == self.host);
        let may_replace_host = is_host_unclaimed && self.is_on_local_disk;

        let choice = match recorded {
            Some(recorded) if may_replace_host && recorded != self.host => self.recorded_or_host(recorded)?,
            Some(recorded) => Choice::Lasting(recorded),
            None if self.is_on_local_disk && !unclaimed.is_empty() => self.best_of(unclaimed)?,
            None if is_host_unclaimed => Choice::Lasting(self.host.to_owned()),
            // No other machine will get this name from its network.
            None => Choice::Lasting(format!("{HOST_PREFIX}{record}")),
        };
        let (Choice::Lasting(chosen) | Choice::WhileInUse(chosen)) = &choice;

        if let Choice::Lasting(_) = choice {
            match self.link(&record, chosen) {
                // The job that frees a full disk must run. The next start chooses the same directory.
                Err(error) if is_lack_of_space(&error) => return Ok(chosen.clone()),
                result => result?,
            }
        }

        // Another machine's record keeps its name, also if the directory was deleted.
        if chosen != self.host && !is_claimed(self.host) {
            let linked = match choice {
                Choice::Lasting(_) => self.link_host(&record, may_replace_host),
                Choice::WhileInUse(_) => self.link_host(chosen, false),
            };
            if let Err(error) = linked {
                tracing::warn!(%error, "releases up to 0.1.4 won't find the local cluster under this host name");
            }
        }
        Ok(chosen.clone())
    }

    /// A sandbox may hide the id. Then the only record on a local disk is this machine's.
    fn own_record(&self, machine: Option<&str>) -> io::Result<Option<String>> {
        if let Some(id) = machine {
            return Ok(Some(format!("{RECORD_PREFIX}{id}")));
        }
        let mut records = self.names(RECORD_PREFIX)?;
        Ok(if self.is_on_local_disk && records.len() == 1 { records.pop() } else { None })
    }

    /// Lets one process at a time compare directories. On a network's disk, none does.
    fn lock(&self) -> io::Result<File> {
        let lock = File::open(self.parent)?;
        if self.is_on_local_disk && !storage::lock_within(&lock, LOCK_WAIT_MS)? {
            return Err(io::Error::other(
                "another process has locked it; if that process is suspended, resume or end it",
            ));
        }
        Ok(lock)
    }

    fn best_of(&self, names: Vec<String>) -> io::Result<Choice> {
        if let [only] = &names[..] {
            return Ok(Choice::Lasting(only.clone()));
        }

        let mut ranked = Vec::new();
        for name in names {
            ranked.push((self.rank(&name)?, name));
        }
        let usable = ranked.iter().filter(|(rank, _)| *rank != Rank::Unusable).count();
        Ok(match ranked.into_iter().max() {
            Some((Rank::InUse, name)) if usable > 1 => Choice::WhileInUse(name),
            Some((_, name)) => Choice::Lasting(name),
            None => Choice::Lasting(self.host.to_owned()),
        })
    }

    /// Since the choice, an older release may have begun a cluster with larger tokens under this host name.
    fn recorded_or_host(&self, recorded: String) -> io::Result<Choice> {
        // Its last token is unknown. Only a new cluster in its place certainly has larger ones.
        if self.rank(&recorded)? == Rank::Unusable {
            return Ok(Choice::Lasting(recorded));
        }
        self.best_of(vec![recorded, self.host.to_owned()])
    }

    fn rank(&self, name: &str) -> io::Result<Rank> {
        let path = self.parent.join(name);
        if lock_if_idle(&path)?.is_none() {
            return Ok(Rank::InUse);
        }
        match disaster_recovery::survey_blocking(&path.join(DATA)) {
            Ok(survey) => Ok(Rank::Idle(survey.last_token)),
            Err(RecoverError::Storage(StorageError::Locked { .. })) => Ok(Rank::InUse),
            // This may pass, and the choice would last.
            Err(error @ RecoverError::Storage(StorageError::Io { .. })) => Err(io::Error::other(error)),
            Err(_) => Ok(Rank::Unusable),
        }
    }

    /// Leads older releases from the present host name to `target`, unless a directory must stay there.
    fn link_host(&self, target: &str, may_replace: bool) -> io::Result<()> {
        let path = self.parent.join(self.host);
        if is_folder(&path) {
            if !may_replace {
                return Ok(());
            }
            let Some(_locks) = lock_if_idle(&path)? else { return Ok(()) };
            fs::rename(
                &path,
                self.parent.join(format!("before-{}-{:016x}", self.host, runtime::random_u64())),
            )?;
        }
        self.link(self.host, target)
    }

    /// Creates or replaces a link in one durable step.
    fn link(&self, name: &str, target: &str) -> io::Result<()> {
        if self.link_target(name).as_deref() == Some(target) {
            return Ok(());
        }
        let temporary = self.parent.join(format!("link-{:016x}.new", runtime::random_u64()));
        symlink(target, &temporary)?;
        fs::rename(&temporary, self.parent.join(name))?;
        sync_dir(self.parent)
    }

    fn link_target(&self, name: &str) -> Option<String> {
        fs::read_link(self.parent.join(name)).ok()?.into_os_string().into_string().ok()
    }

    /// The records of all machines, each with the name of its directory.
    fn records(&self) -> io::Result<BTreeMap<String, String>> {
        let mut records = BTreeMap::new();
        for name in self.names(RECORD_PREFIX)? {
            let target = fs::read_link(self.parent.join(&name))?;
            records.insert(name, target.to_string_lossy().into_owned());
        }
        Ok(records)
    }

    fn names(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for item in fs::read_dir(self.parent)? {
            names.push(item?.file_name().to_string_lossy().into_owned());
        }
        names.retain(|name| name.starts_with(prefix));
        Ok(names)
    }
}

/// The locks that keep clients and servers out of a directory. `None` if one of them runs.
fn lock_if_idle(directory: &Path) -> io::Result<Option<Vec<File>>> {
    // A child that is being started has the locks of its parent for a moment.
    const WAIT_MS: u32 = 200;
    let mut locks = Vec::new();
    for path in [directory, &directory.join(SERVER_LOCK)] {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        if !storage::lock_within(&file, WAIT_MS)? {
            return Ok(None);
        }
        locks.push(file);
    }
    Ok(Some(locks))
}

#[cfg(test)]
#[path = "tests/host_directories.rs"]
mod tests;
