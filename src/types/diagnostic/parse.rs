//! The one place that parses the text of an error.
//!
//! The wire, the `String` fields of released types and the records of a log can't carry parts, so they carry the line of a
//! [`Diagnostic`]. The writer of such a line puts a user's text in double quotes, with `{:?}` or
//! [`quote_if_needed`](Diagnostic::quote_if_needed), and nothing here looks between them. Parsing loses nothing: the parts of any
//! text give that text again.

use std::{fmt, ops::Range};

use super::{
    BEFORE_CAUSE, BEFORE_DETAIL, BEFORE_REMEDY, Diagnose as _, Diagnostic, Part, SettingNames, Span,
    VARIABLES_NOTE,
};

/// The types whose methods are settings.
const OWNERS: [&str; 5] = ["AgentBuilder::", "ClientBuilder::", "Client::", "LeaseRequest::", "Secret::"];
/// The fields of a log record that have the line of an error. All others have values, such as names and paths.
const LOG_FIELDS: [&str; 5] = ["message", "error", "reason", "detail", "failure"];

impl Diagnostic {
    /// Parses a line from the wire, or from a `String` field. For any other text or error, use [`of`](Self::of).
    pub fn new(text: impl fmt::Display) -> Self {
        let text = text.to_string();
        let causes = split(&text, BEFORE_REMEDY)[0];
        let remedy = text[causes.len()..].strip_prefix(BEFORE_REMEDY);
        let parts = split(causes, BEFORE_DETAIL);
        let summary: Vec<_> =
            split(parts[0], BEFORE_CAUSE).into_iter().map(|text| parse_part(text).0).collect();

        Self {
            summary: Part(summary.join(&Span::BeforeCause)),
            details: parts[1..].iter().copied().map(parse_part).collect(),
            remedy: remedy.map(parse_part),
        }
    }

    /// Parses only the settings in such a line, which stays one part.
    pub(crate) fn unsplit(text: impl fmt::Display) -> Self {
        parse_part(&text.to_string()).diagnostic()
    }

    /// Parses such a line, and adds it as a [`detail`](Self::detail).
    pub fn with_cause(self, cause: impl fmt::Display) -> Self {
        self.detail(Self::new(cause))
    }

    /// A name, a reason or a path of the user, for a line that will be parsed. It gets quotes if it could be misread.
    pub fn quote_if_needed(text: impl fmt::Display) -> String {
        let text = text.to_string();
        let mut marks = OWNERS.into_iter().chain([BEFORE_CAUSE, VARIABLES_NOTE.trim()]);
        if has_punctuation(&text)
            || text.contains(super::controls_layout)
            || marks.any(|mark| text.contains(mark))
        {
            return format!("{text:?}");
        }
        text
    }
}

impl SettingNames {
    /// A line from the wire or from a `String` field, with these names. A setting that only Rust has keeps its name.
    #[must_use]
    pub fn translate(self, text: &str) -> String {
        Diagnostic::unsplit(text).with_names(self).to_string()
    }

    /// The value of a field of a log record, with these names.
    #[must_use]
    pub fn translate_field(self, field: &str, value: &str) -> String {
        if LOG_FIELDS.contains(&field) { self.translate(value) } else { value.to_owned() }
    }
}

/// Whether a part of a user's text could pass for a separator, or hide one.
pub(super) fn has_punctuation(text: &str) -> bool {
    // The message may have a space on each side of it.
    let spaced = format!(" {text} ");
    let open_parentheses = text.chars().try_fold(0_usize, |depth, char| match char {
        '(' => Some(depth + 1),
        ')' => depth.checked_sub(1),
        _ => Some(depth),
    });
    open_parentheses != Some(0)
        || [BEFORE_DETAIL, BEFORE_REMEDY, "\"", "`"].iter().any(|mark| spaced.contains(mark))
}

/// A text of the same length, in which each byte between double quotes is a quote, too. A quote without an end hides nothing.
fn hide_quoted(text: &str) -> String {
    let mut hidden = String::with_capacity(text.len());
    let mut opened_at = None;
    let mut chars = text.char_indices();
    while let Some((at, char)) = chars.next() {
        match (opened_at, char) {
            (None, '"') => opened_at = Some(at),
            (None, _) => hidden.push(char),
            (Some(_), '\\') => drop(chars.next()),
            (Some(start), '"') => {
                hidden.extend((start..=at).map(|_| '"'));
                opened_at = None;
            }
            (Some(_), _) => {}
        }
    }
    hidden + opened_at.map_or("", |start| &text[start..])
}

/// Splits at a separator outside of quotes, backticks and parentheses. The result is never empty.
fn split<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    let searched = hide_quoted(text);
    let mut parts = Vec::new();
    let mut start = 0;
    let mut depth = 0_usize;
    let mut is_code = false;
    for (at, char) in searched.char_indices() {
        match char {
            '`' => is_code = !is_code,
            _ if is_code => {}
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            _ if depth == 0 && at >= start && searched[at..].starts_with(separator) => {
                parts.push(&text[start..at]);
                start = at + separator.len();
            }
            _ => {}
        }
    }

    parts.push(&text[start..]);
    parts
}

/// Finds the settings in one part.
fn parse_part(text: &str) -> Part {
    let searched = hide_quoted(text);
    let mut spans = Vec::new();
    let mut start = 0;
    for (at, _) in searched.char_indices() {
        if at < start {
            continue;
        }

        if let Some(note) = variables_at(&searched, at) {
            spans.push(Span::Words(text[start..at].to_owned()));
            start = note.end;
            spans.push(Span::OtherNames(text[note].to_owned()));
        } else if let Some(method) = setting_at(&searched, at) {
            spans.push(Span::Words(text[start..at].to_owned()));
            spans.push(Span::Setting(method.to_owned()));
            start = at + method.len();
        }
    }

    spans.push(Span::Words(text[start..].to_owned()));
    Part(spans)
}

/// The note of [`Diagnostic::with_variables`], if it begins here.
fn variables_at(text: &str, at: usize) -> Option<Range<usize>> {
    let variables = text[at..].strip_prefix(VARIABLES_NOTE)?.strip_prefix("LEASEHOLD_")?;
    let rest = variables.trim_start_matches(|char| !matches!(char, '(' | ')')).strip_prefix(')')?;
    Some(at..text.len() - rest.len())
}

/// The setting that begins here. A part of a longer word or of a file's path is no setting.
fn setting_at(text: &str, at: usize) -> Option<&str> {
    if text[..at].ends_with(|char: char| char.is_alphanumeric() || "_/:".contains(char)) {
        return None;
    }
    let method = OWNERS.into_iter().find_map(|owner| text[at..].strip_prefix(owner))?;
    let rest = method.trim_start_matches(|char: char| char.is_ascii_lowercase() || char == '_');
    Some(&text[at..text.len() - rest.len()])
}
