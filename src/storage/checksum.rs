//! Files and records that end with their crc32, little endian.

const CHECKSUM_BYTES: usize = 4;

pub(super) fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32fast::hash(bytes).to_le_bytes()
}

/// Appends the checksum of all bytes.
pub(super) fn append_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(checksum(&bytes));
    bytes
}

/// Returns the bytes before the checksum, or why they are damaged.
pub(crate) fn verify_checksum(bytes: &[u8]) -> Result<&[u8], String> {
    match bytes.split_last_chunk::<CHECKSUM_BYTES>() {
        None => Err(format!("it has only {} bytes", bytes.len())),
        Some((content, checksum)) if crc32fast::hash(content) != u32::from_le_bytes(*checksum) => {
            Err("its checksum does not match its content".to_owned())
        }
        Some((content, _)) => Ok(content),
    }
}
