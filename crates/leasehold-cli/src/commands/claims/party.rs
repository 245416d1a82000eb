//! [`Party`]: the caller behind a lease or a waiter, and the [`Note`] in which others find it.

use leasehold::members::NodeId;
use serde::{Deserialize, Serialize};

/// Begins the last line of the metadata, if there is more to say than the purpose.
const MARK: &str = "\nleasehold-mcp ";
/// The longest name of a caller. With a node id, it must be a valid name of a program.
pub(crate) const CALLER_BYTES_MAX: usize = 100;

/// Begins the name of every caller that the hook has named.
pub(crate) const CALLER_START: &str = "session:";
/// Stands between a session and a name that the model has given. The hook can't tell which of these callers edits.
pub(crate) const GIVEN_NAME_MARK: &str = "/as:";
/// The value of `caller` that asks for a name.
pub(crate) const NEW_CALLER: &str = "new";

/// One of the conversations that share a server. All calls without a name are one caller.
pub(crate) type Caller = Option<String>;

/// A caller of one server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Party {
    pub(crate) node: String,
    pub(crate) caller: Caller,
}

impl Party {
    pub(crate) fn new(node: NodeId, caller: &Caller) -> Self {
        Self { node: node.to_string(), caller: caller.clone() }
    }
}

pub(crate) fn is_caller_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_.:/".contains(c)
}

pub(crate) fn is_named_by_hook(caller: &Caller) -> bool {
    caller.as_ref().is_some_and(|name| name.starts_with(CALLER_START))
}

pub(crate) fn has_given_name(caller: &Caller) -> bool {
    caller.as_ref().is_some_and(|name| name.contains(GIVEN_NAME_MARK))
}

/// Whether the caller is this one, or one of its subagents.
pub(crate) fn is_within(caller: &Caller, outer: &str) -> bool {
    let rest = caller.as_ref().and_then(|name| name.strip_prefix(outer));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The metadata of a claim. Usually that is the purpose alone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Note {
    #[serde(skip)]
    pub(crate) purpose: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) caller: Caller,
    /// `host/pid` of a server that has the name of its ticket or certificate, as other servers do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) server: Option<String>,
}

impl Note {
    pub(crate) fn parse(metadata: &[u8]) -> Self {
        let text = String::from_utf8_lossy(metadata);
        let parsed = text.rsplit_once(MARK).and_then(|(purpose, json)| {
            Some(Self { purpose: purpose.to_owned(), ..serde_json::from_str(json).ok()? })
        });
        parsed.unwrap_or_else(|| Self { purpose: text.into_owned(), ..Self::default() })
    }

    pub(crate) fn to_metadata(&self) -> String {
        if self.caller.is_none() && self.server.is_none() && !self.purpose.contains(MARK) {
            return self.purpose.clone();
        }
        format!("{}{MARK}{}", self.purpose, serde_json::to_string(self).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purpose_stays_text_and_never_names_a_caller() {
        let plain = Note { purpose: "fix it".to_owned(), ..Note::default() };
        assert_eq!(plain.to_metadata(), "fix it");
        let named = Note { caller: Some("a".to_owned()), server: Some("h/1".to_owned()), ..plain.clone() };
        let quoting = Note { purpose: named.to_metadata(), ..Note::default() };
        for note in [plain, named, quoting] {
            assert_eq!(Note::parse(note.to_metadata().as_bytes()), note);
        }
    }
}
