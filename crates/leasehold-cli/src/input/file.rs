//! Reads a file up to its size limit. It may be a pipe, as in `<(command)`.
//!
//! An error is a cause and a remedy. The caller adds which file it is.

use std::{
    fs::{File, OpenOptions},
    io::{self, ErrorKind, Read as _},
    os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _},
    path::Path,
};

use leasehold::{diagnostics::Diagnostic, text};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{OFlags, fcntl_setfl},
};

/// The largest file of `--config`.
pub(crate) const CONFIG_BYTES_MAX: usize = 1 << 20;
/// The largest file of `--permissions`: 10,000 clients with 400 bytes each. The parser needs about 50 times as much memory.
pub(crate) const PERMISSIONS_BYTES_MAX: usize = 4 << 20;
/// The largest file with a token or a ticket.
pub(crate) const TOKEN_FILE_BYTES_MAX: usize = 64 << 10;
/// How long to wait for a program to open a named pipe for writing. After that, it may take any time to write.
const WRITER_TIMEOUT: Timespec = Timespec { tv_sec: 3, tv_nsec: 0 };

/// The text of a file. Its lines may end with CRLF.
pub(crate) fn read_text(path: &Path, bytes_max: usize) -> Result<String, Diagnostic> {
    text::decode(&read(path, bytes_max)?).map(String::from).map_err(|cause| Diagnostic::of(cause.to_string()))
}

/// The bytes of a file.
pub(crate) fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Diagnostic> {
    let bytes = read_at_most(path, bytes_max + 1).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => Diagnostic::of(error).help("let this user read it"),
        ErrorKind::IsADirectory => Diagnostic::of("it is a directory").help("give the path of a file"),
        ErrorKind::UnexpectedEof => Diagnostic::of("it is a pipe that no program writes to")
            .help("start that program first, or use a file"),
        ErrorKind::NotFound if path.is_relative() => match std::env::current_dir() {
            Ok(directory) => {
                Diagnostic::of(error).help(format!("check the path, which is relative to {directory:?}"))
            }
            Err(_) => Diagnostic::of(error).help("check the path"),
        },
        _ => Diagnostic::of(error).help("check the path"),
    })?;
    if bytes.len() > bytes_max {
        let limit = if bytes_max < 1 << 20 {
            format!("{} KiB", bytes_max >> 10)
        } else {
            format!("{} MiB", bytes_max >> 20)
        };
        return Err(Diagnostic::of(format!("it has more than {bytes_max} bytes, and the limit is {limit}"))
            .help("check that it is the right file"));
    }
    Ok(bytes)
}

fn read_at_most(path: &Path, count: usize) -> io::Result<Vec<u8>> {
    // Otherwise a named pipe without a writer would block for ever.
    let flags = (OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed();
    let file: File = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    let is_silent_pipe = file.metadata()?.file_type().is_fifo()
        && poll(&mut [PollFd::new(&file, PollFlags::IN)], Some(&WRITER_TIMEOUT)) == Ok(0);
    // From now on, a read waits for a writer that has the pipe open, and returns nothing if there is none.
    fcntl_setfl(&file, OFlags::empty())?;
    let mut bytes = Vec::new();
    file.take(count as u64).read_to_end(&mut bytes)?;
    if is_silent_pipe && bytes.is_empty() { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(bytes) }
}
