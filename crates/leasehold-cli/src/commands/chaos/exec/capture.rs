//! Reads the output of a command, as lines of plain text.

use std::{
    io::{self, PipeReader, PipeWriter, Read as _},
    process::Command,
    sync::Arc,
};

/// The rest of a longer line is left out.
const LINE_BYTES_MAX: usize = 1_000;
/// One call reads what a pipe usually holds. So a command that prints without end waits, and doesn't hold up the faults.
const READ_BYTES_MAX: usize = 64 << 10;

/// A pipe for the standard output and standard error of a command, over all its starts.
pub(super) struct Capture {
    reader: PipeReader,
    pub(super) sink: Sink,
    lines: LineSplitter,
    buffer: Vec<u8>,
}

#[derive(Clone)]
pub(super) struct Sink(Arc<PipeWriter>);

impl Sink {
    pub(super) fn attach(&self, mut command: Command) -> io::Result<Command> {
        command.stdout(self.0.try_clone()?).stderr(self.0.try_clone()?);
        Ok(command)
    }
}

impl Capture {
    pub(super) fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        rustix::io::ioctl_fionbio(&reader, true)?;
        let (lines, buffer) = (LineSplitter::default(), vec![0; READ_BYTES_MAX]);
        Ok(Self { reader, sink: Sink(Arc::new(writer)), lines, buffer })
    }

    /// The lines that have arrived. Never waits.
    pub(super) fn read_lines(&mut self) -> Vec<String> {
        let length = self.reader.read(&mut self.buffer).unwrap_or(0);
        self.lines.push(&self.buffer[..length])
    }

    /// The last line of a command that has ended, if it lacks its line end.
    pub(super) fn unfinished_line(&mut self) -> Option<String> {
        (!self.lines.line.is_empty()).then(|| self.lines.take())
    }
}

#[derive(Default)]
struct LineSplitter {
    line: Vec<u8>,
    is_cut: bool,
}

impl LineSplitter {
    fn push(&mut self, bytes: &[u8]) -> Vec<String> {
        let mut lines = Vec::new();
        for (number, part) in bytes.split(|&byte| byte == b'\n').enumerate() {
            if number > 0 {
                lines.push(self.take());
            }
            let room = LINE_BYTES_MAX - self.line.len();
            self.is_cut |= part.len() > room;
            self.line.extend(&part[..part.len().min(room)]);
        }
        lines
    }

    /// Control characters are written out, because the report shows these lines in a terminal.
    fn take(&mut self) -> String {
        let Self { line, is_cut } = std::mem::take(self);
        let mut text = String::new();
        for c in String::from_utf8_lossy(&line).trim_end_matches('\r').chars() {
            if c.is_control() && c != '\t' { text.extend(c.escape_default()) } else { text.push(c) }
        }
        if is_cut { text + "…" } else { text }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_joined_bounded_and_free_of_control_characters() {
        let mut splitter = LineSplitter::default();
        assert_eq!(splitter.push(b"one\r\n\ngr\xc3"), ["one", ""]);
        assert_eq!(splitter.push(b"\xbcn \x1b[2J\xff\n"), ["grün \\u{1b}[2J\u{fffd}"]);
        assert!(splitter.push(&[b'x'; 5 * LINE_BYTES_MAX]).is_empty());
        assert_eq!(splitter.push(b"x\nnext\n"), ["x".repeat(LINE_BYTES_MAX) + "…", "next".to_owned()]);
    }
}
