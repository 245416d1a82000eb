//! Parses TOML, and says where a mistake is. No error quotes the line, which may have a token, and goes into the log.

use leasehold::diagnostics::Diagnostic;
use toml::de::DeTable;

/// The number of the line with this byte.
pub(crate) fn line_number(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|&byte| byte == b'\n').count() + 1
}

/// Parses a file.
///
/// # Errors
/// The line of the first mistake, and its description.
pub(crate) fn parse(text: &str) -> Result<toml::Spanned<DeTable<'_>>, (usize, Diagnostic)> {
    DeTable::parse(text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let (before, after) = text.split_at_checked(offset).unwrap_or((text, ""));
        let column = before.chars().rev().take_while(|&c| c != '\n').count() + 1;

        // In this form, a typographic quote or an invisible character shows.
        let found = after.chars().next().map_or_else(|| "the end".to_owned(), |c| format!("{c:?}"));
        let what = format!("this is not valid TOML at {found} in column {column}");
        (line_number(text, offset), Diagnostic::of(what).because(error.message()))
    })
}
