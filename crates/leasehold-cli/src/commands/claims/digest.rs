//! A short stand-in for a long text.

/// Sixteen hexadecimal digits, by FNV-1a. Prefixes and names of files contain them, so all releases must compute the same.
pub(crate) fn digest(text: &str) -> String {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{:016x}", text.bytes().fold(0xcbf2_9ce4_8422_2325, step))
}

#[cfg(test)]
mod tests {
    #[test]
    fn digest_has_the_published_values() {
        assert_eq!(["", "foobar"].map(super::digest), ["cbf29ce484222325", "85944171f73967e8"]);
    }
}
