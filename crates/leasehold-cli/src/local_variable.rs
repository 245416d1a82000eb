//! Decides whether `LEASEHOLD_LOCAL` may stand beside the other settings of a command.
//!
//! The variable often comes from a shell's profile. A private lock in place of the cluster's would exclude nothing. So it doesn't
//! take precedence over the configuration file as other variables do.

use std::path::Path;

use clap::{Arg, ArgMatches, parser::ValueSource};
use leasehold::environment::values::{implies_a_cluster, is_local};

use crate::{error::CliError, variables::agent_variable};

/// The flags that say by themselves which cluster is meant.
const CHOICES: [&str; 7] = ["local", "connect", "ticket-file", "lan", "discover", "founder", "join"];

/// Refuses the variable beside a cluster's setting in a variable, in a flag or in the file, unless a flag chooses the cluster.
/// `file` has the keys that are set anywhere in the configuration file.
pub(crate) fn check(
    definition: &clap::Command,
    matches: &ArgMatches,
    file: Option<(&Path, &[String])>,
) -> Result<(), CliError> {
    let Some((name, matches)) = matches.subcommand() else { return Ok(()) };
    let flags = || definition.find_subcommand(name).into_iter().flat_map(clap::Command::get_arguments);
    let uses_a_cluster = name == "agent" || flags().any(|flag| flag.get_long() == Some("local"));
    let is_given =
        |flag: &&Arg| matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine);
    let given: Vec<&str> = flags().filter(is_given).filter_map(Arg::get_long).collect();
    if !uses_a_cluster || given.iter().any(|flag| CHOICES.contains(flag)) {
        return Ok(());
    }

    // This checks the other variables.
    if !is_local().map_err(CliError::usage)? {
        return Ok(());
    }

    let is_of_a_cluster = |flag: &str| implies_a_cluster(&agent_variable(flag));
    if let Some(flag) = given.iter().find(|flag| is_of_a_cluster(flag)) {
        return Err(refusal(&format!("--{flag}")));
    }
    if let Some((path, keys)) = file
        && let Some(key) = keys.iter().find(|key| is_of_a_cluster(key))
    {
        return Err(refusal(&format!("`{key}` in {path:?}")));
    }
    Ok(())
}

fn refusal(setting: &str) -> CliError {
    CliError::usage(format!("LEASEHOLD_LOCAL and {setting} can't be used together"))
        .because("the leases of this machine exclude nobody in another cluster")
        .help("to use that cluster, unset LEASEHOLD_LOCAL; for a command other than `agent` on this machine alone, give --local")
}
