//! Explains syntax errors in TOML. The parser says what it expected; people need to know what they wrote instead.

use leasehold::diagnostics::Diagnostic;
use toml::de::{DeTable, Error};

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
        let number = error.span().map_or(1, |span| line_number(text, span.start));
        let line = text.lines().nth(number - 1).unwrap_or_default().trim_matches([' ', '\t']);
        (number, Diagnostic::of("this is not valid TOML").because(error.message()).help(advice(line, &error)))
    })
}

fn advice(line: &str, error: &Error) -> String {
    // Texts in quotes and comments may contain anything.
    let outside_of_quotes: String = line.split(['"', '\'']).step_by(2).collect();
    let code = outside_of_quotes.split('#').next().unwrap_or_default();
    let value = line.split_once('=').map(|(_, value)| value.trim());
    let advice = if error.message().contains("duplicate") {
        "each key and each table may occur only once"
    } else if code.contains(['“', '”', '„', '‘', '’', '«', '»']) {
        "the line has typographic quotes; use straight ones (\")"
    } else if let Some(c) = code.chars().find(|&c| !c.is_ascii() && !c.is_alphanumeric()) {
        return format!(
            "the line has the character U+{:04X}, which may be invisible; type it again",
            u32::from(c)
        );
    } else if line.starts_with(';') || code.contains("//") && value.is_none_or(|value| value.starts_with('"'))
    {
        "begin comments with #"
    } else if line.contains('\\') && line.contains('"') {
        "a backslash in double quotes begins an escape; write paths with /, or in single quotes"
    } else if line.starts_with("```") {
        "remove the lines with ```, which belong to Markdown"
    } else if line.starts_with(['{', '<']) || line == "---" {
        "the file seems to have another format; write lines such as key = \"value\""
    } else if line.starts_with('[') {
        "write the name of a table as [name], and a part with spaces or slashes in quotes"
    } else if value.is_none() && !line.starts_with(['"', '\'']) {
        "write key = \"value\""
    } else if line.matches('"').count() % 2 == 1 {
        "a quote is missing"
    } else if value
        .is_some_and(|value| value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false"))
    {
        "write true and false in lower case"
    } else if code.contains([',', '[']) || value.is_none() {
        "write a list as [\"a\", \"b\"], with texts in quotes"
    } else {
        "put texts and durations in quotes"
    };
    advice.to_owned()
}
