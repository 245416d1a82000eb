//! Reads a file up to its size limit, in the encodings that editors use. It may be a pipe, as in `<(command)`.
//!
//! An error is a cause and a remedy. The caller adds which file it is.

use std::{
    fs::{File, OpenOptions},
    io::{self, ErrorKind, Read as _},
    os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _},
    path::Path,
};

use leasehold::diagnostics::Diagnostic;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{OFlags, fcntl_setfl},
};

/// The largest file of `--config`.
pub(crate) const CONFIG_BYTES_MAX: usize = 1 << 20;
/// The largest file of `--permissions`.
pub(crate) const PERMISSIONS_BYTES_MAX: usize = 16 << 20;
/// The largest file with a token or a ticket.
pub(crate) const TOKEN_FILE_BYTES_MAX: usize = 64 << 10;
/// How long to wait for a program to open a named pipe for writing. After that, it may take any time to write.
const WRITER_TIMEOUT: Timespec = Timespec { tv_sec: 3, tv_nsec: 0 };

/// The text of a file, with `\n` at the ends of its lines.
pub(crate) fn read_text(path: &Path, bytes_max: usize) -> Result<String, Diagnostic> {
    decode(&read(path, bytes_max)?)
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

/// Decodes UTF-8, UTF-16 or UTF-32. Without a byte order mark, the zeros in the first character show the encoding.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, Diagnostic> {
    let text = match bytes {
        [0xFF, 0xFE, 0, 0, ..] | [1..=0xFF, 0, 0, 0, ..] => decode_utf32(bytes, u32::from_le_bytes)?,
        [0, 0, 0xFE, 0xFF, ..] | [0, 0, 0, 1..=0xFF, ..] => decode_utf32(bytes, u32::from_be_bytes)?,
        [0xFF, 0xFE, ..] | [1..=0xFF, 0, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0xFE, 0xFF, ..] | [0, 1..=0xFF, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => decode_utf8(bytes)?,
    };
    // Some programs for Windows end a text with Ctrl-Z.
    let text = text.trim_start_matches('\u{feff}').trim_end_matches('\u{1a}');
    if text.contains('\0') {
        return Err(Diagnostic::of("it is not a text file, because it has zero bytes")
            .help("check that it is the right file"));
    }
    // Files that were joined have a byte order mark each.
    Ok(text.replace("\r\n", "\n").replace('\r', "\n").replace("\n\u{feff}", "\n"))
}

fn decode_utf8(bytes: &[u8]) -> Result<String, Diagnostic> {
    std::str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
        let line = bytes.iter().take(error.valid_up_to()).filter(|&&byte| byte == b'\n').count() + 1;
        Diagnostic::of(format!(
            "line {line} is not in UTF-8, but perhaps in the encoding ANSI (Windows-1252)"
        ))
        .help("save the file as UTF-8")
    })
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Diagnostic> {
    let (units, rest) = bytes.as_chunks();
    let text: Result<String, _> = char::decode_utf16(units.iter().copied().map(unit)).collect();
    text.ok().filter(|_| rest.is_empty()).ok_or_else(|| mixed_encodings("UTF-16"))
}

fn decode_utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32) -> Result<String, Diagnostic> {
    let (units, rest) = bytes.as_chunks();
    let text: Option<String> = units.iter().copied().map(unit).map(char::from_u32).collect();
    text.filter(|_| rest.is_empty()).ok_or_else(|| mixed_encodings("UTF-32"))
}

fn mixed_encodings(encoding: &str) -> Diagnostic {
    Diagnostic::of(format!("it begins like a text in {encoding}, but goes on differently"))
        .help("save the whole file as UTF-8")
}
