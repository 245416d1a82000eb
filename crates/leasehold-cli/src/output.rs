//! Standard output: lines, aligned tables for people, JSON for programs.

use std::{
    fmt,
    io::{self, Write as _},
    time::Duration,
};

use chrono::{DateTime, Utc};
use leasehold::leases::{SetInfo, look_alike::escape};
use rustix::fs::{FileType, Mode};
use serde_json::Value;
use unicode_width::UnicodeWidthStr as _;

use crate::error::CliError;

/// Prints a line. A closed pipe (`| head`) is not an error.
pub(crate) fn print_line(text: &str) -> Result<(), CliError> {
    ignore_closed_pipe(try_print_line(text))
}

/// Prints a secret or a ticket. A shell creates the file of `> FILE` readable for everybody, so this makes it private
/// first. A file that is already closed to others was prepared on purpose, and keeps the rights of its group.
pub(crate) fn print_confidential(text: &str) -> Result<(), CliError> {
    let make_private = || {
        let found = rustix::fs::fstat(io::stdout())?;
        let mode = Mode::from_raw_mode(found.st_mode);
        if FileType::from_raw_mode(found.st_mode) == FileType::RegularFile && mode.intersects(Mode::RWXO) {
            rustix::fs::fchmod(io::stdout(), mode & Mode::RWXU)?;
        }
        Ok::<(), io::Error>(())
    };
    make_private().map_err(|error| {
        CliError::new("nothing was written, because standard output is a file that can't be made private")
            .because(error)
            .help("run `chmod 600` on the file as its owner, then run the command again")
    })?;
    print_line(text)
}

/// Prints a line, and reports a closed pipe as well.
pub(crate) fn try_print_line(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{text}").and_then(|()| stdout.flush())
}

/// Prints the content of a file.
pub(crate) fn print_bytes(bytes: &[u8]) -> Result<(), CliError> {
    let mut stdout = io::stdout().lock();
    ignore_closed_pipe(stdout.write_all(bytes).and_then(|()| stdout.flush()))
}

/// Any other failure is an error: half of an answer must not look like a whole one.
fn ignore_closed_pipe(written: io::Result<()>) -> Result<(), CliError> {
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(CliError::new("can't write to standard output")
                .because(error)
                .help("fix that, then run the command again"))
        }
        _ => Ok(()),
    }
}

/// Whether to use colours on this stream: on a terminal, unless NO_COLOR is set.
pub(crate) fn use_colour(stream: &impl io::IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// A time in tables and messages.
pub(crate) fn format_time(time: DateTime<Utc>) -> impl fmt::Display {
    time.format("%Y-%m-%dT%H:%M:%SZ")
}

/// A date in tables.
pub(crate) fn format_date(time: DateTime<Utc>) -> impl fmt::Display {
    time.format("%Y-%m-%d")
}

/// A span in tables, with its two largest units.
pub(crate) fn format_span(span: Duration) -> String {
    let seconds = span.as_secs();
    match (seconds / 86_400, seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60) {
        (0, 0, 0, seconds) => format!("{seconds}s"),
        (0, 0, minutes, seconds) => format!("{minutes}m {seconds}s"),
        (0, hours, minutes, _) => format!("{hours}h {minutes}m"),
        (days, hours, ..) => format!("{days}d {hours}h"),
    }
}

/// A number and its noun, in the plural unless the number is 1.
pub(crate) fn counted(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// What else a lease or a waiter covers, for the end of a line; empty for one plain name.
pub(crate) fn set_suffix(set: Option<&SetInfo>) -> String {
    set.map_or_else(String::new, |set| format!(" ({set})"))
}

/// One word of a command that a shell will read.
#[cfg(any(feature = "mcp", target_os = "linux"))]
pub(crate) fn quote_for_shell(word: &str) -> String {
    // Only a zero byte can't be quoted, and no argument, variable or path has one.
    shlex::try_quote(word).unwrap_or_default().into_owned()
}

/// Prints each item as a JSON object on a line of its own.
pub(crate) fn print_json_lines(items: impl IntoIterator<Item = Value>) -> Result<(), CliError> {
    items.into_iter().try_for_each(|item| print_line(&item.to_string()))
}

/// Rows under a header, with aligned columns.
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A table with this header, and no rows.
    pub(crate) fn new(header: &[&str]) -> Self {
        Self { rows: vec![header.iter().map(|&cell| cell.to_owned()).collect()] }
    }

    /// Adds a row. Cells that would look like others are escaped.
    pub(crate) fn add_row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().map(|cell| escape(&cell).into_owned()).collect());
    }

    pub(crate) fn print(&self) -> Result<(), CliError> {
        let bold_header = use_colour(&io::stdout());
        for (number, line) in self.lines().into_iter().enumerate() {
            print_line(&if number == 0 && bold_header { format!("\x1b[1m{line}\x1b[0m") } else { line })?;
        }
        Ok(())
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell: &String| cell.width()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();
        let align = |row: &Vec<String>| {
            let cells = row
                .iter()
                .zip(&widths)
                .map(|(cell, &width)| cell.clone() + &" ".repeat(width - cell.width()));
            cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
        };
        self.rows.iter().map(align).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_has_its_two_largest_units() {
        let format = |seconds| format_span(Duration::from_secs(seconds));
        assert_eq!([0, 59, 60, 7_325].map(format), ["0s", "59s", "1m 0s", "2h 2m"]);
        assert_eq!(format(200_000), "2d 7h");
    }

    #[test]
    fn table_columns_are_as_wide_as_their_widest_cell() {
        let mut table = Table::new(&["NAME", "TOKEN"]);
        table.add_row(["größer".to_owned(), "1".to_owned()]);
        table.add_row(["x".to_owned(), "22".to_owned()]);
        assert_eq!(table.lines(), ["NAME    TOKEN", "größer  1", "x       22"]);
        table.add_row(["注文管理".to_owned(), "3".to_owned()]);
        assert_eq!(table.lines()[2..], ["x         22", "注文管理  3"]);
    }
}
