//! Parses the file of `--permissions`. A large file is parsed in [pieces](crate::input::toml_pieces), which are joined here.
//!
//! A repeated entry or key is refused across pieces, too. Only a repeated outer table, such as `[client]`, goes unnoticed there.

use std::{collections::BTreeMap, path::PathBuf};

use leasehold::diagnostics::{Diagnose as _, Diagnostic};
use serde::Deserialize;
use toml::Spanned;

use crate::input::{
    toml_pieces::{Piece, Pieces},
    toml_syntax,
};

/// The parser needs about a megabyte for so many tokens.
const TOKENS_PER_PIECE: usize = 4_000;

pub(super) type Names = Vec<Box<str>>;
type Entries = BTreeMap<String, Spanned<Box<Entry>>>;
/// The line of a mistake, and its description.
type Mistake = (usize, Diagnostic);

/// The file of `--permissions`.
#[derive(Debug, Default, PartialEq, Deserialize)]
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
#[derive(Debug, Default, PartialEq, Deserialize)]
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
    /// Whether only keys such as `billing.read` define it. Unlike a table, those may be spread over the file.
    #[serde(skip)]
    is_dotted: bool,
}

/// Two pieces define the same key.
struct Duplicate;

impl PermissionsFile {
    pub(super) fn parse(text: &str) -> Result<Self, Mistake> {
        Self::from_pieces(Pieces::new(text, TOKENS_PER_PIECE))
    }

    fn from_pieces(pieces: Pieces<'_>) -> Result<Self, Mistake> {
        let mut file = Self::default();
        for piece in pieces {
            file.join(&piece).map_err(|(line, message)| (piece.line_in_file(line), message))?;
        }
        Ok(file)
    }

    fn from_document(text: &str) -> Result<Self, Mistake> {
        let table = toml_syntax::parse(text)?;
        let mut file = Self::deserialize(toml::de::Deserializer::from(table)).map_err(|cause| {
            let line = cause.span().map_or(1, |span| toml_syntax::line_number(text, span.start));
            (line, cause.message().replace("a sequence", "a list, such as [\"a\", \"b\"]").diagnostic())
        })?;

        for entry in file.client.values_mut().chain(file.reader.values_mut()).chain(file.token.values_mut()) {
            entry.get_mut().is_dotted = !text[entry.span()].starts_with(['[', '{']);
        }
        Ok(file)
    }

    fn join(&mut self, piece: &Piece) -> Result<(), Mistake> {
        let next = Self::from_document(&piece.text)?;
        let context = Self::from_document(&piece.context)?;
        let duplicate = |key: &str, offset| {
            let line = toml_syntax::line_number(&piece.text, offset);
            (
                line,
                Diagnostic::of("this is not valid TOML")
                    .because(format!("{key:?} or one of its keys is a duplicate")),
            )
        };

        join_lists(&mut self.members, next.members, context.members.is_some())
            .map_err(|Duplicate| duplicate("members", piece.text.find("members").unwrap_or(0)))?;

        for (entries, next, mut context) in [
            (&mut self.client, next.client, context.client),
            (&mut self.reader, next.reader, context.reader),
            (&mut self.token, next.token, context.token),
        ] {
            for (name, entry) in next {
                let Some(earlier) = entries.get_mut(&name) else {
                    entries.insert(name, entry);
                    continue;
                };
                let offset = entry.span().start;
                let context = context.remove(&name).map(|entry| *entry.into_inner());
                let joined = earlier.get_mut().join(*entry.into_inner(), context);
                joined.map_err(|Duplicate| duplicate(&name, offset))?;
            }
        }
        Ok(())
    }
}

impl Entry {
    /// Adds the part in a later piece. `context` exists if the cut before that piece goes through this entry.
    fn join(&mut self, next: Self, context: Option<Self>) -> Result<(), Duplicate> {
        // A second table of the same name must not widen the permissions of the first.
        let context = match context {
            Some(context) => context,
            None if self.is_dotted && next.is_dotted => Self::default(),
            None => return Err(Duplicate),
        };

        if let Some(file) = next.file
            && self.file.replace(file).is_some()
        {
            return Err(Duplicate);
        }
        join_lists(&mut self.acquire, next.acquire, context.acquire.is_some())?;
        join_lists(&mut self.revoke, next.revoke, context.revoke.is_some())?;
        join_lists(&mut self.read, next.read, context.read.is_some())
    }
}

/// Only a list that was cut may be in two pieces.
fn join_lists(list: &mut Option<Names>, next: Option<Names>, was_cut: bool) -> Result<(), Duplicate> {
    match (list.as_mut(), next) {
        (None, next) => *list = next,
        (Some(_), None) => {}
        (Some(names), Some(more)) if was_cut => names.extend(more),
        (Some(_), Some(_)) => return Err(Duplicate),
    }
    Ok(())
}

#[cfg(test)]
#[path = "tests/file_format.rs"]
mod tests;
