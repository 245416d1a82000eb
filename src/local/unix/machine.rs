//! What the system tells about this machine. Several machines may share a home directory, and each has its own cluster there.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::host_directories::{HOST_PREFIX, HostDirectories};
use crate::runtime::private_directory::create_with_parents;

/// Prints the hardware's UUID on macOS. The system call would need unsafe code, and `kern.uuid` is the same on many Macs.
const MACOS_COMMAND: [&str; 4] = ["/usr/sbin/ioreg", "-rd1", "-c", "IOPlatformExpertDevice"];
/// A file, because a directory on the network can't be locked exclusively.
const CREATION_LOCK: &str = "create.lock";
const MACHINE_ID_CHARS: usize = 32;

/// This machine's directory in `parent`, which must exist. Blocks.
pub(super) fn directory_in(parent: &Path) -> io::Result<PathBuf> {
    let id = safe_name(&fs::read_to_string("/etc/machine-id").unwrap_or_default());
    if !id.is_empty() {
        return Ok(parent.join(id));
    }

    // On Linux, the host name doesn't follow the network.
    let host = format!("{HOST_PREFIX}{}", safe_name(&rustix::system::uname().nodename().to_string_lossy()));
    if !cfg!(target_os = "macos") {
        return directory_of_host(parent, &host);
    }

    let directories = HostDirectories { parent, host: &host, is_on_local_disk: is_on_local_disk(parent)? };
    Ok(parent.join(directories.choose(hardware_id().as_deref())?))
}

/// The directory of this host name. Creates it only if no other machine has one: a new container has a new host name, and its own
/// cluster would run each job again.
fn directory_of_host(parent: &Path, host: &str) -> io::Result<PathBuf> {
    let own = parent.join(host);
    if own.try_exists()? {
        return Ok(own);
    }

    // Two containers may start at once.
    let lock = File::options().create(true).append(true).mode(0o600).open(parent.join(CREATION_LOCK))?;
    lock.lock()?;

    let others = directories_of_machines(parent)?;
    if others.is_empty() || others.contains(&own) {
        create_with_parents(&own)?;
        return Ok(own);
    }

    let others = Vec::from_iter(others.iter().map(|other| format!("{other:?}"))).join(", ");
    Err(io::Error::other(format!(
        "this system has no /etc/machine-id and a new host name, so its cluster may be one of these: {others}; on the \
         same machine, as in a new container, set LEASEHOLD_LOCAL_DIR to that directory; on another machine, set it to \
         a new one"
    )))
}

/// The directories that are named after a host or a machine id, sorted.
fn directories_of_machines(parent: &Path) -> io::Result<Vec<PathBuf>> {
    let mut directories = Vec::new();
    for entry in fs::read_dir(parent)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_machine_id = name.len() == MACHINE_ID_CHARS && name.chars().all(|c| c.is_ascii_hexdigit());
        if entry.file_type()?.is_dir() && (is_machine_id || name.starts_with(HOST_PREFIX)) {
            directories.push(entry.path());
        }
    }
    directories.sort();
    Ok(directories)
}

fn safe_name(name: &str) -> String {
    name.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-').collect()
}

/// `None` if a sandbox hides it.
fn hardware_id() -> Option<String> {
    let [program, arguments @ ..] = MACOS_COMMAND;
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().ok()?;
    parse_hardware_id(&String::from_utf8_lossy(&output.stdout))
}

fn parse_hardware_id(printed: &str) -> Option<String> {
    let (_, rest) = printed.split_once("\"IOPlatformUUID\" = \"")?;
    let (id, _) = rest.split_once('"')?;
    crate::storage::parse_uuid(id)
}

#[cfg(target_os = "macos")]
fn is_on_local_disk(path: &Path) -> io::Result<bool> {
    Ok(rustix::fs::statfs(path)?.f_flags & nix::libc::MNT_LOCAL.cast_unsigned() != 0)
}

/// Only macOS asks.
#[cfg(not(target_os = "macos"))]
fn is_on_local_disk(_: &Path) -> io::Result<bool> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use std::{sync::Barrier, thread};

    use super::*;

    #[test]
    fn new_host_name_is_refused_beside_the_directory_of_another_machine() {
        for other in ["host-old", "3f2504e04f8941d39a0c0305e82c3301"] {
            let parent = tempfile::tempdir().unwrap();
            fs::create_dir(parent.path().join(other)).unwrap();

            let refusal = directory_of_host(parent.path(), "host-new").unwrap_err().to_string();
            assert!(refusal.contains(&format!("{:?}", parent.path().join(other))), "{refusal}");
            assert!(!parent.path().join("host-new").exists());
        }
    }

    #[test]
    fn hosts_keep_the_directories_that_they_have() {
        let parent = tempfile::tempdir().unwrap();
        let directories = ["host-a", "host-b"].map(|host| parent.path().join(host));
        directories.iter().for_each(|directory| fs::create_dir(directory).unwrap());

        assert_eq!(
            ["host-a", "host-b"].map(|host| directory_of_host(parent.path(), host).unwrap()),
            directories
        );
    }

    #[test]
    fn only_one_of_several_host_names_creates_a_directory() {
        const HOSTS: [&str; 4] = ["host-a", "host-b", "host-a", "host-b"];
        for _ in 0..50 {
            let (parent, start) = (tempfile::tempdir().unwrap(), Barrier::new(HOSTS.len()));
            fs::write(parent.path().join("default-secret"), "").unwrap();
            let choose = |host| {
                start.wait();
                directory_of_host(parent.path(), host).is_ok()
            };

            let accepted = thread::scope(|scope| {
                HOSTS.map(|host| scope.spawn(move || choose(host))).map(|thread| thread.join().unwrap())
            });
            assert!(
                matches!(accepted, [true, false, true, false] | [false, true, false, true]),
                "{accepted:?}"
            );
        }
    }

    #[test]
    fn hardware_id_is_the_platform_uuid_and_nothing_else() {
        const ID: &str = "3F2504E0-4F89-41D3-9A0C-0305E82C3301";
        let printed = |id| {
            format!(
                "{{\n  \"model\" = <\"Mac14,2\">\n  \"IOPlatformUUID\" = \"{id}\"\n  \"name\" = <\"/\">\n}}"
            )
        };
        assert_eq!(parse_hardware_id(&printed(ID)).as_deref(), Some(ID));
        assert_eq!(parse_hardware_id(&printed("../other")), None);
        assert_eq!(parse_hardware_id(""), None);
    }
}
