//! Identifies the boot of this machine. A free file lock proves the end of a process only within one boot: otherwise the disk may
//! have come from another machine, on which the process still runs.

/// A random id, which is new after each boot. `None` if the system doesn't tell it.
#[cfg(target_os = "linux")]
pub(crate) fn boot_id() -> Option<String> {
    parse_uuid(&std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?)
}

/// Accepts only a UUID that isn't zero. Any other text could be the same on two machines.
pub(crate) fn parse_uuid(text: &str) -> Option<String> {
    let id = text.trim();
    let number = u128::from_str_radix(&id.replace('-', ""), 16).ok()?;
    (id.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && number != 0).then(|| id.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_uuid_is_an_id() {
        const ID: &str = "3F2504E0-4F89-41D3-9A0C-0305E82C3301";
        assert_eq!(parse_uuid(&format!("{ID}\n")).as_deref(), Some(ID));
        for text in ["", "unknown oid", "1", "00000000-0000-0000-0000-000000000000"] {
            assert_eq!(parse_uuid(text), None, "{text}");
        }
    }
}
