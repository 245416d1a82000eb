//! The spellings of the release before 0.1.0, commit 5134bc2, so that its scripts and configuration files work. The help
//! doesn't show them. The library's `src/migration/renames.md` lists the spellings without an alias.

use std::ops::Range;

use leasehold::diagnostics::Diagnostic;
use serde_json::Value;
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use crate::{commands, error::CliError, output};

/// Pairs of an alias and the name that it stands for.
type Aliases = &'static [(&'static str, &'static str)];

const COMMANDS: Aliases = &[("danger", "disaster-recovery")];
/// These are keys of a configuration file, too.
const FLAGS: Aliases = &[("observer", "learner-only"), ("present", "current")];
const JSON_KEYS: Aliases = &[
    ("closed", "lock_delay"),
    ("heard_ms_ago", "last_contact_ms"),
    ("heir", "successor"),
    ("kept", "old_content"),
];

/// Adds the aliases of commands and flags to the definition of the command line.
pub(crate) fn add_to(definition: clap::Command) -> clap::Command {
    let of = |aliases: Aliases, name: Option<&str>| -> Vec<&'static str> {
        aliases.iter().filter(|(_, new)| Some(*new) == name).map(|(old, _)| *old).collect()
    };
    definition.mut_subcommands(|command| {
        let aliases = of(COMMANDS, Some(command.get_name()));
        command.aliases(aliases).mut_args(|flag| {
            let aliases = of(FLAGS, flag.get_long());
            flag.aliases(aliases)
        })
    })
}

/// Replaces the aliases among the keys of a configuration file.
///
/// # Errors
/// The place and a message, if a table has a flag under both of its names.
pub(crate) fn rename_keys(table: &mut DeTable<'_>) -> Result<(), (Range<usize>, Diagnostic)> {
    for &(old, new) in FLAGS {
        let Some((key, value)) = table.remove_entry(old) else { continue };
        if table.insert(Spanned::new(key.span(), new.into()), value).is_some() {
            return Err((
                key.span(),
                Diagnostic::of(format!("{old} is another name for {new}")).help("remove one of them"),
            ));
        }
    }
    table.iter_mut().try_for_each(|(_, value)| match value.get_mut() {
        DeValue::Table(inner) => rename_keys(inner),
        _ => Ok(()),
    })
}

/// Repeats the values of a JSON object under the aliases of their keys.
pub(crate) fn with_old_keys(mut object: Value) -> Value {
    for &(old, new) in JSON_KEYS {
        if let Some(value) = object.get(new).cloned() {
            object[old] = value;
        }
    }
    object
}

/// The hidden command `demo`.
pub(crate) async fn demo() -> Result<(), CliError> {
    let print_line = |line: &str| output::print_line(line).map_err(|error| error.message().into());
    commands::demo::demo(print_line).await.map_err(|error| CliError::new(error.to_string()))
}
