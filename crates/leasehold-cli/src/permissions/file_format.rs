//! Parses the file of `--permissions`.

use std::{collections::BTreeMap, path::PathBuf};

use leasehold::diagnostics::{Diagnose as _, Diagnostic};
use serde::Deserialize;

use crate::input::toml_syntax;

pub(super) type Names = Vec<Box<str>>;
type Entries = BTreeMap<String, Entry>;

/// The file of `--permissions`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PermissionsFile {
    /// Without this list, every member is accepted.
    pub(super) members: Option<Names>,
    #[serde(default)]
    pub(super) client: Entries,
    #[serde(default)]
    pub(super) reader: Entries,
    #[serde(default)]
    pub(super) token: Entries,
}

/// The permissions of a certificate or a token.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with a name, such as [client.billing]")]
pub(super) struct Entry {
    /// The file with the token.
    pub(super) file: Option<PathBuf>,
    #[serde(default)]
    pub(super) acquire: Option<Names>,
    #[serde(default)]
    pub(super) revoke: Option<Names>,
    #[serde(default)]
    pub(super) read: Option<Names>,
}

impl PermissionsFile {
    /// An error has the line of the mistake, and its description.
    pub(super) fn parse(text: &str) -> Result<Self, (usize, Diagnostic)> {
        let table = toml_syntax::parse(text)?;
        Self::deserialize(toml::de::Deserializer::from(table)).map_err(|cause| {
            let line = cause.span().map_or(1, |span| toml_syntax::line_number(text, span.start));
            (line, cause.message().replace("a sequence", "a list, such as [\"a\", \"b\"]").diagnostic())
        })
    }
}
