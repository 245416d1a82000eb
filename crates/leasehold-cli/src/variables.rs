//! Environment variables as flags. Every flag of `agent` has a variable, and so has every flag for connections.
//!
//! clap reads them. But it takes a variable for a flag that was given, so a variable would conflict with a flag that
//! should take precedence. Such variables are taken out of the definition before it parses.

use std::ffi::{OsStr, OsString};

use clap::{Arg, ArgAction, ArgMatches, parser::ValueSource};
use leasehold::environment::values::{describe_empty_quotes, parse_switch, refuse_misspelt_variables};

use crate::{config_file::conflict, credentials, error::CliError};

/// The value of a variable. An empty one (`LEASEHOLD_CONNECT= leasehold …`) counts as not set, also with the line end of a
/// file from Windows.
pub(crate) fn value(name: impl AsRef<OsStr>) -> Option<String> {
    let value = std::env::var_os(name)?.to_string_lossy().trim().to_owned();
    (!value.is_empty()).then_some(value)
}

/// Adds the variables of `agent` to the definition of the command line.
pub(crate) fn add_to(definition: clap::Command) -> clap::Command {
    definition.mut_subcommands(|command| {
        let is_agent = command.get_name() == "agent";
        command.mut_args(|flag| {
            let flag = match flag.get_long().filter(|_| is_agent).map(agent_variable) {
                Some(variable) => flag.env(variable),
                None => flag,
            };
            match flag.get_env() {
                Some(_) if is_switch(&flag) => flag.hide_env_values(true).value_parser(parse_switch),
                Some(_) => flag.hide_env_values(true),
                None => flag,
            }
        })
    })
}

pub(crate) fn agent_variable(flag: &str) -> String {
    // `run` gives LEASEHOLD_NAME to its command, as the name of the lease.
    let flag = if flag == "name" { "agent-name" } else { flag };
    format!("LEASEHOLD_{}", flag.to_uppercase().replace('-', "_"))
}

fn is_switch(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::SetTrue)
}

fn is_set(flag: &Arg) -> bool {
    flag.get_env().and_then(value).is_some()
}

fn is_turned_off(flag: &Arg) -> bool {
    is_switch(flag) && flag.get_env().and_then(value).is_some_and(|text| parse_switch(&text) == Ok(false))
}

fn check_switch(flag: &Arg) -> Result<(), CliError> {
    if is_switch(flag)
        && let Some(variable) = flag.get_env()
        && let Some(text) = value(variable)
        && let Err(why) = parse_switch(&text)
    {
        return Err(wrong_value(variable, &text, why));
    }
    Ok(())
}

/// The definition with only those variables that apply to this command line, and the flags that a variable turns off.
///
/// # Errors
/// Two variables contradict each other, one contains a secret, or a switch is neither true nor false.
pub(crate) fn select(
    definition: clap::Command,
    args: &[OsString],
) -> Result<(clap::Command, Vec<String>), CliError> {
    // Mistakes are reported later.
    let matches = definition.clone().ignore_errors(true).try_get_matches_from(args).unwrap_or_default();
    let found =
        matches.subcommand().and_then(|(name, matches)| Some((definition.find_subcommand(name)?, matches)));
    let Some((command, matches)) = found else { return Ok((definition, Vec::new())) };
    credentials::check_variables(command)?;
    let is_given =
        |flag: &Arg| matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine);
    let is_overridden = |flag: &Arg| {
        is_given(flag)
            || command.get_arguments().any(|other| is_given(other) && conflict(command, flag, other))
    };
    let used: Vec<&Arg> = command
        .get_arguments()
        .filter(|flag| is_set(flag) && !is_turned_off(flag) && !is_overridden(flag))
        .collect();

    // A switch that can't be read may be meant as false, and would then contradict nothing.
    used.iter().copied().try_for_each(check_switch)?;
    for one in &used {
        if let Some(other) = used.iter().find(|other| conflict(command, one, other)) {
            let [one, other] = [one, other].map(|flag| flag.get_env().unwrap_or_default().to_string_lossy());
            return Err(contradiction(&one, &other));
        }
    }

    let used: Vec<clap::Id> = used.into_iter().map(|flag| flag.get_id().clone()).collect();
    let turned_off = command.get_arguments().filter(|flag| is_turned_off(flag)).filter_map(Arg::get_long);
    let (turned_off, name) = (turned_off.map(str::to_owned).collect(), command.get_name().to_owned());
    // The configuration file is checked with the other commands, too, and no variable may hide its values there.
    let definition = definition.mut_subcommands(|command| {
        let used = if command.get_name() == name { &used[..] } else { &[] };
        command.mut_args(|flag| if used.contains(flag.get_id()) { flag } else { flag.env(None) })
    });
    Ok((definition, turned_off))
}

/// Keeps an agent from starting without a setting whose variable is misspelt. `is_in_file` tells whether the
/// configuration file sets a flag.
pub(crate) fn refuse_misspelt(
    definition: &clap::Command,
    matches: &ArgMatches,
    is_in_file: impl Fn(&str) -> bool,
) -> Result<(), CliError> {
    let Some((agent, matches)) = definition.find_subcommand("agent").zip(matches.subcommand_matches("agent"))
    else {
        return Ok(());
    };

    let mut given = Vec::new();
    for flag in agent.get_arguments() {
        let Some(name) = flag.get_long() else { continue };
        if is_in_file(name) || matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine)
        {
            given.push(agent_variable(name));
        }
    }
    refuse_misspelt_variables(|variable| given.iter().any(|other| other == variable)).map_err(CliError::usage)
}

/// The error for a variable whose value can't be read.
pub(crate) fn wrong_value(variable: &OsStr, value: &str, why: String) -> CliError {
    CliError::usage(format!("{} can't be {value:?}", variable.display())).because(why)
}

/// The error for two settings that exclude each other, if neither takes precedence.
pub(crate) fn contradiction(one: &str, other: &str) -> CliError {
    let error = CliError::usage(format!("{one} and {other} can't be used together"));
    match [one, other].into_iter().find_map(describe_empty_quotes) {
        Some(cause) => error.because(cause),
        None => error.help("remove one of them"),
    }
}
