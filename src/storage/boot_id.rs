//! Identifies the boot of this machine. A free file lock proves the end of a process only within one boot: otherwise the disk may
//! have come from another machine, on which the process still runs.

use std::{
    fs,
    process::{Command, Stdio},
    sync::OnceLock,
};

/// On Linux, this file has a new random id after each boot.
const LINUX_FILE: &str = "/proc/sys/kernel/random/boot_id";
/// On macOS, this command prints such an id. The system call would need unsafe code.
const MACOS_COMMAND: [&str; 3] = ["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"];

/// `None` if the system doesn't tell it. Blocks.
pub(crate) fn boot_id() -> Option<String> {
    static OF_MACOS: OnceLock<Option<String>> = OnceLock::new();
    if cfg!(target_os = "macos") {
        return OF_MACOS.get_or_init(|| printed_by(MACOS_COMMAND)).clone();
    }
    parse_uuid(&fs::read_to_string(LINUX_FILE).ok()?)
}

fn printed_by([program, arguments @ ..]: [&str; 3]) -> Option<String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().ok()?;
    parse_uuid(str::from_utf8(&output.stdout).ok()?).filter(|_| output.status.success())
}

/// Accepts only a UUID that isn't zero. Any other text could be the same on two machines.
pub(crate) fn parse_uuid(text: &str) -> Option<String> {
    let id = text.trim();
    let number = u128::from_str_radix(&id.replace('-', ""), 16).ok()?;
    (id.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && number != 0).then(|| id.to_owned())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn only_a_uuid_from_a_successful_command_is_a_boot_id() {
        const ID: &str = "3F2504E0-4F89-41D3-9A0C-0305E82C3301";
        let of_script = |script: &str| printed_by(["sh", "-c", script]);
        assert_eq!(of_script(&format!("echo {ID}")).as_deref(), Some(ID));
        assert_eq!(of_script(&format!("echo {ID}; exit 1")), None);
        for text in ["", "unknown oid", "1", "00000000-0000-0000-0000-000000000000"] {
            assert_eq!(of_script(&format!("echo {text}")), None, "{text}");
        }
        assert_eq!(printed_by(["/missing/sysctl", "-n", "name"]), None);
    }
}
