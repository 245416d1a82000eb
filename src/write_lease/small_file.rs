//! Reads a small text file, such as a token or a certificate.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::Path,
};

/// The content of a file. Blocks on the disk.
///
/// # Errors
/// [`InvalidData`](io::ErrorKind::InvalidData) if it is no regular file, or has more than `bytes_max` bytes.
pub(super) fn read(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let invalid = |detail: String| io::Error::new(io::ErrorKind::InvalidData, detail);
    // Opening a pipe could block for ever.
    if !fs::metadata(path)?.is_file() {
        return Err(invalid(format!("{path:?} is not a regular file")));
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(u64::try_from(bytes_max + 1).unwrap_or(u64::MAX)).read_to_end(&mut bytes)?;
    if bytes.len() > bytes_max {
        return Err(invalid(format!(
            "{path:?} has more than {bytes_max} bytes; check that it is the right file"
        )));
    }
    Ok(bytes)
}
