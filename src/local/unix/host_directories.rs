//! [`HostDirectories`]: keeps one cluster for a Mac, whose host name changes with the network.
//!
//! | entry | is |
//! | --- | --- |
//! | `machine-ID` | the record of the machine with this hardware id: a link to its directory |
//! | `host-NAME` | a directory; or a link to the record, for a process that can't read the id |
//!
//! Releases up to 0.1.4 name the directory after the host and write no record, so a Mac without a record may have a directory
//! already. No choice can give a name two holders: all of these directories share their claims (`claims.rs`).

use std::{fs, io, os::unix::fs::symlink, path::Path};

use super::{cleaners::is_folder, reserve::is_lack_of_space};
use crate::runtime::file_system::sync_dir;

pub(super) const HOST_PREFIX: &str = "host-";
const RECORD_PREFIX: &str = "machine-";

/// The directories in a home, as one machine sees them.
pub(super) struct HostDirectories<'a> {
    pub(super) parent: &'a Path,
    /// The entry for the present host name.
    pub(super) host: &'a str,
    pub(super) is_on_local_disk: bool,
}

impl HostDirectories<'_> {
    /// The name of the directory for the machine with this id. The directory may not exist yet. Blocks.
    pub(super) fn choose(&self, machine: Option<&str>) -> io::Result<String> {
        let Some(record) = self.own_record(machine)? else { return Ok(self.host.to_owned()) };
        let records = self.names(RECORD_PREFIX)?;
        let claimed: Vec<String> =
            records.iter().map(|name| self.link_target(name)).collect::<io::Result<_>>()?;

        if !records.contains(&record) {
            // No other machine will get the name of a new directory from its network.
            let chosen =
                self.unclaimed_directory(&claimed)?.unwrap_or_else(|| format!("{HOST_PREFIX}{record}"));
            match symlink(&chosen, self.parent.join(&record)) {
                // Another process of this machine was faster.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                // The job that frees a full disk must run. The next start chooses the same directory.
                Err(error) if is_lack_of_space(&error) => return Ok(chosen),
                result => result?,
            }
            sync_dir(self.parent)?;
        }

        // An entry that exists stays. So does the name in a record, also if its directory was deleted.
        if !claimed.iter().any(|name| name == self.host) {
            let _ = symlink(&record, self.parent.join(self.host));
        }
        self.link_target(&record)
    }

    /// A sandbox may hide the id. Then the only record on a local disk is this machine's.
    fn own_record(&self, machine: Option<&str>) -> io::Result<Option<String>> {
        if let Some(id) = machine {
            return Ok(Some(format!("{RECORD_PREFIX}{id}")));
        }
        let mut records = self.names(RECORD_PREFIX)?;
        Ok(if self.is_on_local_disk && records.len() == 1 { records.pop() } else { None })
    }

    /// The directory that this machine has used without a record.
    fn unclaimed_directory(&self, claimed: &[String]) -> io::Result<Option<String>> {
        let mut names = self.names(HOST_PREFIX)?;
        names.retain(|name| is_folder(&self.parent.join(name)) && !claimed.contains(name));

        // On a network's disk, a directory of another name may be another machine's.
        if !self.is_on_local_disk {
            names.retain(|name| name == self.host);
        }

        // The wrong one would grant smaller tokens than a fence has seen.
        if names.len() > 1 {
            return Err(io::Error::other(format!(
                "each of the directories {} may have the cluster of this machine; keep the one with the largest \
                 token, which `leasehold disaster-recovery survey --data-dir DIRECTORY/data` shows, and move the \
                 others away while no program uses them",
                names.join(", ")
            )));
        }
        Ok(names.pop())
    }

    fn link_target(&self, name: &str) -> io::Result<String> {
        Ok(fs::read_link(self.parent.join(name))?.to_string_lossy().into_owned())
    }

    /// The sorted names of the entries that begin with this prefix.
    fn names(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for item in fs::read_dir(self.parent)? {
            names.push(item?.file_name().to_string_lossy().into_owned());
        }
        names.retain(|name| name.starts_with(prefix));
        names.sort();
        Ok(names)
    }
}

#[cfg(test)]
#[path = "tests/host_directories.rs"]
mod tests;
