//! [`Diagnostic`]: the parts of an error's message.
//!
//! Each error builds its parts from its fields ([`Diagnose`]): what failed, why, details, and one remedy. A layer that passes the
//! error on adds what it knows. The layer that shows it chooses the [names of settings](Diagnostic::with_names), and writes
//! [each part on a line](Diagnostic::to_lines). Nothing searches a part, so a user's text can be anything.
//!
//! `Display` writes all parts on one line, for a log, the wire, and the `String` fields of released errors:
//!
//! ```text
//! what failed: why | a detail | another detail; the remedy
//! ```
//!
//! Only `parse.rs` reads such a line again.

mod parse;
mod setting_names;
#[cfg(test)]
mod tests;

use std::{fmt, io, iter::once};

pub use self::setting_names::SettingNames;

const BEFORE_DETAIL: &str = " | ";
const BEFORE_REMEDY: &str = "; ";
const BEFORE_CAUSE: &str = ": ";
/// Begins the note that [`Diagnostic::with_variables`] adds.
const VARIABLES_NOTE: &str = " (from_env reads ";
/// A longer first line is broken before a cause.
const FIRST_LINE_BYTES_MAX: usize = 100;
/// A shorter first line would say too little.
const FIRST_LINE_BYTES_MIN: usize = 32;

/// An error that knows the parts of its message. A string is a single part, whatever it contains.
pub trait Diagnose {
    /// The parts.
    fn diagnostic(&self) -> Diagnostic;
}

/// What failed and why, the details, and at most one remedy. `Display` writes them on one line.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Diagnostic {
    pub(crate) summary: Part,
    pub(crate) details: Vec<Part>,
    pub(crate) remedy: Option<Part>,
}

/// The summary, a detail or the remedy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Part(Vec<Span>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Span {
    /// The same for every reader.
    Words(String),
    /// See [`user`].
    User(String),
    /// See [`setting`].
    Setting(String),
    /// Other names of the settings, for a reader who sees their Rust methods.
    OtherNames(String),
    /// A cause follows, so a long line may be broken here.
    BeforeCause,
}

/// Joins format strings, [`user`] texts and [`setting`]s: `text!["can't {verb} ", user(path)]`.
macro_rules! text {
    (@one $format:literal) => { format_args!($format).to_string() };
    (@one $other:expr) => { $other };
    ($first:expr $(, $rest:expr)* $(,)?) => {
        $crate::types::Diagnostic::of($crate::types::text!(@one $first))
            $(.and($crate::types::text!(@one $rest)))*
    };
}
pub(crate) use text;

/// A name, a path, an address or a reason. People read it as it was typed. `Display` quotes it if `parse.rs` could misread it.
pub(crate) fn user(text: impl fmt::Display) -> Diagnostic {
    Span::User(text.to_string()).diagnostic()
}

/// A setting, by its Rust method, such as `AgentBuilder::discover`. Other callers read [their own name](SettingNames) for it.
pub(crate) fn setting(method: &str) -> Diagnostic {
    Span::Setting(method.to_owned()).diagnostic()
}

/// A [`setting`] in parentheses, after the words that describe it.
pub(crate) fn set_by(method: &str) -> Diagnostic {
    text![" (", setting(method), ")"]
}

impl Diagnostic {
    /// Begins a message with what has failed.
    pub fn of(what: impl Diagnose) -> Self {
        what.diagnostic()
    }

    /// Continues the summary, and takes over the details of the rest. Its remedy counts if there is none yet.
    pub(crate) fn and(mut self, rest: impl Diagnose) -> Self {
        let Self { summary, details, remedy } = rest.diagnostic();
        self.summary.0.extend(summary.0);
        self.details.extend(details);
        self.remedy = self.remedy.or(remedy);
        self
    }

    /// Adds the cause to the summary. Its remedy counts if there is none yet.
    pub fn because(self, cause: impl Diagnose) -> Self {
        self.and(Span::BeforeCause).and(cause)
    }

    /// Adds a detail, which may be the failure of an inner layer. Its remedy counts if there is none yet.
    pub fn detail(mut self, detail: impl Diagnose) -> Self {
        let mut detail = detail.diagnostic();
        self.details.push(std::mem::take(&mut detail.summary));
        self.and(detail)
    }

    /// Sets the remedy. It replaces that of an inner layer, which knows less.
    pub fn help(self, remedy: impl Diagnose) -> Self {
        Self { remedy: Some(remedy.diagnostic().into_line()), ..self }
    }

    /// Sets a general remedy, unless an inner layer has found a particular one.
    pub fn or_help(self, remedy: impl Diagnose) -> Self {
        if self.remedy.is_some() { self } else { self.help(remedy) }
    }

    /// Removes the remedy, so that the next cause can give one.
    pub fn without_remedy(self) -> Self {
        Self { remedy: None, ..self }
    }

    /// Continues the last part, which is the remedy if there is one.
    pub fn ending_with(mut self, end: impl Diagnose) -> Self {
        if let Some(last) = self.parts_mut().last() {
            last.0.extend(end.diagnostic().into_line().0);
        }
        self
    }

    /// Lists the variables of its settings at the end. An error doesn't know whether its builder came from `from_env`.
    pub(crate) fn with_variables(mut self) -> Self {
        let mut variables = Vec::new();
        for part in self.parts_mut() {
            // An inner error may have listed some of them.
            part.0.retain(|span| !matches!(span, Span::OtherNames(_)));
            for span in &part.0 {
                if let Span::Setting(method) = span
                    && let Some(variable) = SettingNames::Variables.name_of(method)
                    && !variables.contains(&variable)
                {
                    variables.push(variable);
                }
            }
        }

        if variables.is_empty() {
            return self;
        }
        self.ending_with(Span::OtherNames(format!("{VARIABLES_NOTE}{})", variables.join(", "))))
    }

    /// The message for a person who has these names for settings. It is final: nothing may parse its line.
    pub fn with_names(mut self, names: SettingNames) -> Self {
        for span in self.parts_mut().flat_map(|part| &mut part.0) {
            let words = match &*span {
                Span::Setting(method) => names.name_of(method).unwrap_or_else(|| method.clone()),
                Span::OtherNames(_) => String::new(),
                Span::User(text) => as_typed(text),
                Span::Words(_) | Span::BeforeCause => continue,
            };
            *span = Span::Words(words);
        }
        self
    }

    /// The form for people. A text that has several lines already stays as it is.
    #[must_use]
    pub fn to_lines(&self) -> String {
        let line = self.to_string();
        if line.contains('\n') {
            return line;
        }

        let mut lines = break_before_cause(&self.summary.0);
        lines.extend(self.details.iter().map(|detail| for_people(&detail.0)));
        let lines = lines.join("\n  ");
        match &self.remedy {
            Some(remedy) => format!("{lines}\nhelp: {}", for_people(&remedy.0)),
            None => lines,
        }
    }

    fn parts_mut(&mut self) -> impl Iterator<Item = &mut Part> {
        once(&mut self.summary).chain(&mut self.details).chain(&mut self.remedy)
    }

    /// All parts as one, with their separators.
    fn into_line(self) -> Part {
        let details = self.details.into_iter().map(|detail| (BEFORE_DETAIL, detail));
        let remedy = self.remedy.map(|remedy| (BEFORE_REMEDY, remedy));
        let mut line = self.summary;
        for (separator, part) in details.chain(remedy) {
            line.0.push(Span::Words(separator.to_owned()));
            line.0.extend(part.0);
        }
        line
    }
}

/// The first line of a summary, and the cause that doesn't fit into it.
fn break_before_cause(summary: &[Span]) -> Vec<String> {
    let mut length = 0;
    let mut best = None;
    for (index, span) in summary.iter().enumerate() {
        // The last break that fits is the best, or else the first one.
        let is_better = length <= FIRST_LINE_BYTES_MAX || best.is_none();
        if *span == Span::BeforeCause && length >= FIRST_LINE_BYTES_MIN && is_better {
            best = Some(index);
        }
        length += span.for_people().len();
    }

    match best {
        Some(index) if length > FIRST_LINE_BYTES_MAX => {
            vec![for_people(&summary[..index]), for_people(&summary[index + 1..])]
        }
        _ => vec![for_people(summary)],
    }
}

fn for_people(spans: &[Span]) -> String {
    spans.iter().map(Span::for_people).collect()
}

/// A user's text for people. Quotes show where it ends, if its punctuation looks like that of the message.
fn as_typed(text: &str) -> String {
    if text.contains(controls_layout) {
        format!("{text:?}")
    } else if parse::has_punctuation(text) {
        format!("\"{text}\"")
    } else {
        text.to_owned()
    }
}

/// A line break could forge a line of the message, an escape sequence could control the terminal, and a mark of
/// direction could reverse the words after it.
fn controls_layout(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

impl Span {
    fn for_people(&self) -> String {
        if let Self::User(text) = self { as_typed(text) } else { self.to_string() }
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Words(text) | Self::Setting(text) | Self::OtherNames(text) => f.write_str(text),
            Self::User(text) => f.write_str(&Diagnostic::quote_if_needed(text)),
            Self::BeforeCause => f.write_str(BEFORE_CAUSE),
        }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|span| span.fmt(f))
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.clone().into_line().fmt(f)
    }
}

impl Diagnose for Diagnostic {
    fn diagnostic(&self) -> Diagnostic {
        self.clone()
    }
}

impl Diagnose for Part {
    fn diagnostic(&self) -> Diagnostic {
        Diagnostic { summary: self.clone(), details: Vec::new(), remedy: None }
    }
}

impl Diagnose for Span {
    fn diagnostic(&self) -> Diagnostic {
        Part(vec![self.clone()]).diagnostic()
    }
}

impl Diagnose for str {
    fn diagnostic(&self) -> Diagnostic {
        Span::Words(self.to_owned()).diagnostic()
    }
}

impl Diagnose for String {
    fn diagnostic(&self) -> Diagnostic {
        self.as_str().diagnostic()
    }
}

impl Diagnose for io::Error {
    fn diagnostic(&self) -> Diagnostic {
        self.to_string().diagnostic()
    }
}

impl<T: Diagnose + ?Sized> Diagnose for &T {
    fn diagnostic(&self) -> Diagnostic {
        (**self).diagnostic()
    }
}
