//! [`Diagnostic`]: the parts of an error's message.
//!
//! Each error builds its parts from its fields ([`Diagnose`]): what failed, why, details, and one remedy. A layer that passes the
//! error on adds what it knows. The layer that shows it writes [each part on a line](Diagnostic::to_lines).
//!
//! `Display` writes all parts on one line, for a log, the wire, and the `String` fields of errors:
//!
//! ```text
//! what failed: why | a detail | another detail; the remedy
//! ```
//!
//! Nothing reads such a line again: the next layer takes it as a single part. So a user's text can be anything.

use std::{fmt, io};

const BEFORE_DETAIL: &str = " | ";
const BEFORE_REMEDY: &str = "; ";
const BEFORE_CAUSE: &str = ": ";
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
    /// What failed, and its causes.
    pub(crate) summary: String,
    /// Where each cause begins in the summary, with its separator.
    cause_offsets: Vec<usize>,
    pub(crate) details: Vec<String>,
    pub(crate) remedy: Option<String>,
}

/// Joins format strings and [`user`] texts: `text!["can't {verb} ", user(path)]`.
macro_rules! text {
    (@one $format:literal) => { format_args!($format).to_string() };
    (@one $other:expr) => { $other };
    ($first:expr $(, $rest:expr)* $(,)?) => {
        $crate::types::Diagnostic::of($crate::types::text!(@one $first))
            $(.and($crate::types::text!(@one $rest)))*
    };
}
pub(crate) use text;

/// A name, a path, an address or a reason, as it was typed. Quotes show where it ends, if a part of it looks like a separator.
pub fn user(text: impl fmt::Display) -> Diagnostic {
    let text = text.to_string();
    if text.contains(controls_layout) {
        Diagnostic::of(format!("{text:?}"))
    } else if text.contains([';', '|']) {
        Diagnostic::of(format!("\"{text}\""))
    } else {
        Diagnostic::of(text)
    }
}

/// A line break could forge a line of the message, an escape sequence could control the terminal, and a mark of
/// direction could reverse the words after it.
fn controls_layout(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

impl Diagnostic {
    /// Begins a message with what has failed.
    pub fn of(what: impl Diagnose) -> Self {
        what.diagnostic()
    }

    /// Continues the summary, and takes over the details of the rest. Its remedy counts if there is none yet.
    pub(crate) fn and(mut self, rest: impl Diagnose) -> Self {
        let rest = rest.diagnostic();
        self.cause_offsets.extend(rest.cause_offsets.iter().map(|offset| self.summary.len() + offset));
        self.summary.push_str(&rest.summary);
        self.details.extend(rest.details);
        self.remedy = self.remedy.or(rest.remedy);
        self
    }

    /// Adds the cause to the summary. Its remedy counts if there is none yet.
    pub fn because(mut self, cause: impl Diagnose) -> Self {
        self.cause_offsets.push(self.summary.len());
        self.and(BEFORE_CAUSE).and(cause)
    }

    /// Adds a detail, which may be the failure of an inner layer. Its remedy counts if there is none yet.
    pub fn detail(mut self, detail: impl Diagnose) -> Self {
        let detail = detail.diagnostic();
        self.details.push(detail.summary);
        self.details.extend(detail.details);
        self.remedy = self.remedy.or(detail.remedy);
        self
    }

    /// Sets the remedy. It replaces that of an inner layer, which knows less.
    pub fn help(self, remedy: impl Diagnose) -> Self {
        Self { remedy: Some(remedy.diagnostic().to_string()), ..self }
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
        let last = self.remedy.as_mut().or(self.details.last_mut()).unwrap_or(&mut self.summary);
        last.push_str(&end.diagnostic().to_string());
        self
    }

    /// The form for people. A text that has several lines already stays as it is.
    #[must_use]
    pub fn to_lines(&self) -> String {
        let line = self.to_string();
        if line.contains('\n') {
            return line;
        }

        let mut lines = self.summary_lines();
        lines.extend(self.details.iter().map(String::as_str));
        let lines = lines.join("\n  ");
        match &self.remedy {
            Some(remedy) => format!("{lines}\nhelp: {remedy}"),
            None => lines,
        }
    }

    /// The first line of the summary, and the cause that doesn't fit into it.
    fn summary_lines(&self) -> Vec<&str> {
        // The last break that fits is the best, or else the first one.
        let mut breaks = self.cause_offsets.iter().copied().filter(|at| *at >= FIRST_LINE_BYTES_MIN);
        let best = breaks.clone().rfind(|at| *at <= FIRST_LINE_BYTES_MAX).or_else(|| breaks.next());

        match best {
            Some(at) if self.summary.len() > FIRST_LINE_BYTES_MAX => {
                vec![&self.summary[..at], &self.summary[at + BEFORE_CAUSE.len()..]]
            }
            _ => vec![&self.summary],
        }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary)?;
        for detail in &self.details {
            write!(f, "{BEFORE_DETAIL}{detail}")?;
        }
        match &self.remedy {
            Some(remedy) => write!(f, "{BEFORE_REMEDY}{remedy}"),
            None => Ok(()),
        }
    }
}

impl Diagnose for Diagnostic {
    fn diagnostic(&self) -> Diagnostic {
        self.clone()
    }
}

impl Diagnose for str {
    fn diagnostic(&self) -> Diagnostic {
        Diagnostic { summary: self.to_owned(), cause_offsets: Vec::new(), details: Vec::new(), remedy: None }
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Texts of users that look like pieces of a message.
    const LOOK_ALIKES: [&str; 7] = [
        "keys; old | new",
        "ends with;",
        "| begins",
        "a long name of a folder with a colon: and enough behind that colon for a second line of the message",
        ") swapped (",
        "5\" disk\\",
        "tick ` ü",
    ];

    #[test]
    fn people_read_a_text_as_it_was_typed() {
        for typed in LOOK_ALIKES {
            let message = text!["no ", user(typed), " here"].detail(text!["see `ls ", user(typed), "`"]);
            let lines = message.help("create it").to_lines();
            assert_eq!(
                lines.replace(typed, "X").replace('"', ""),
                "no X here\n  see `ls X`\nhelp: create it"
            );
            assert_eq!(Diagnostic::of(typed).to_lines(), typed);
        }
    }

    #[test]
    fn only_a_text_with_a_separator_gets_quotes() {
        assert_eq!(user("ci; job | 7").to_string(), "\"ci; job | 7\"");
        assert_eq!(user("ci (job 7)").to_string(), "ci (job 7)");
    }

    #[test]
    fn line_break_of_a_user_forges_no_remedy() {
        assert_eq!(user("a\nhelp: b").help("wait").to_lines(), "\"a\\nhelp: b\"\nhelp: wait");
    }

    #[test]
    fn layers_add_causes_and_leave_one_remedy() {
        let inner = text!["no leader answered"].detail("a: no connection").or_help("start a");
        let outer = text!["no lease"].detail(&inner).or_help("try again");
        assert_eq!(outer.to_string(), "no lease | no leader answered | a: no connection; start a");
        assert_eq!(
            outer.help("see the status").to_lines(),
            "no lease\n  no leader answered\n  a: no connection\nhelp: see the status"
        );
    }

    #[test]
    fn long_first_line_is_broken_before_a_cause() {
        let why = "the certificate of the agent there is not signed by an authority that this side trusts";
        let failure = |cause| text!["can't connect to 127.0.0.1:7101"].because(cause).to_lines();
        let what = "can't connect to 127.0.0.1:7101: no TLS connection";
        assert_eq!(failure(text!["no TLS connection"].because(why)), format!("{what}\n  {why}"));
        assert_eq!(failure(text!["no TLS connection"]), what);
    }
}
