//! What the system tells about this machine. Several machines may share a home directory, and each has its own cluster there.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::host_directories::{HOST_PREFIX, HostDirectories};

/// Prints the hardware's UUID on macOS. The system call would need unsafe code, and `kern.uuid` is the same on many Macs.
const MACOS_COMMAND: [&str; 4] = ["/usr/sbin/ioreg", "-rd1", "-c", "IOPlatformExpertDevice"];

/// This machine's directory in `parent`, which must exist. Blocks.
pub(super) fn directory_in(parent: &Path) -> io::Result<PathBuf> {
    let id = safe_name(&fs::read_to_string("/etc/machine-id").unwrap_or_default());
    if !id.is_empty() {
        return Ok(parent.join(id));
    }

    // On Linux, only the host name tells such containers apart, and it doesn't follow the network.
    let host = format!("{HOST_PREFIX}{}", safe_name(&rustix::system::uname().nodename().to_string_lossy()));
    if !cfg!(target_os = "macos") {
        return Ok(parent.join(host));
    }

    let directories = HostDirectories { parent, host: &host, is_on_local_disk: is_on_local_disk(parent)? };
    Ok(parent.join(directories.choose(hardware_id().as_deref())?))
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
    use super::*;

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
