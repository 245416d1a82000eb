//! `--config`: reads flags from a TOML file.
//!
//! A value from the file becomes the *default* of its flag, and then clap parses the command line as usual. So the
//! precedence is clap's own: command line, environment, default. clap also reports missing and invalid flags, with or
//! without a file.
//!
//! The whole file is checked, including the settings of other commands. A typo is reported on the first use of the
//! file, not on the day when its command is needed.

use std::{
    any::TypeId,
    collections::BTreeMap,
    ffi::OsString,
    ops::Range,
    path::{Path, PathBuf},
};

use clap::{
    Arg, ArgAction, ArgMatches, CommandFactory as _, FromArgMatches as _,
    builder::{PathBufValueParser, Resettable, TypedValueParser as _},
    error::ContextKind,
    error::ContextValue,
    error::ErrorKind,
    parser::ValueSource,
    value_parser,
};
use leasehold::{
    diagnostics::{Diagnose, Diagnostic},
    environment::values::{contains_secret, expand_path},
};
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use crate::{
    args::Cli,
    credentials,
    error::{CliError, print_error},
    input::{file, path, toml_syntax},
    local_variable, variables,
};

const CONFIG: &str = "config";
const CONFIG_VARIABLE: &str = "LEASEHOLD_CONFIG";
const DATA_DIR: &str = "data-dir";
/// A known key is suggested for an unknown one if they differ by at most this many typos.
const SUGGESTION_TYPOS_MAX: usize = 2;
/// No known key is longer, and comparing a very long one is slow.
const KEY_CHARS_MAX: usize = 64;

/// The definition of the command line, with `--config` for each command that connects to a cluster or is an agent.
pub(crate) fn definition() -> clap::Command {
    let config = Arg::new(CONFIG)
        .long(CONFIG)
        .env(CONFIG_VARIABLE)
        .value_name("FILE")
        .value_parser(value_parser!(PathBuf))
        .help("Read flags from a TOML file");
    let definition = Cli::command().mut_subcommands(|command| {
        if accepts_file(&command) { command.arg(config.clone()) } else { command }
    });
    crate::args::help_layout::apply_to(accept_usual_input(variables::add_to(definition)))
}

/// Lets all flags of this command and of its subcommands accept input as people write it.
fn accept_usual_input(command: clap::Command) -> clap::Command {
    command.mut_subcommands(accept_usual_input).mut_args(|arg| {
        if is_path(&arg) {
            arg.value_parser(PathBufValueParser::new().try_map(expand_path))
        } else {
            let has_choices = arg.get_action().takes_values() && !arg.get_possible_values().is_empty();
            arg.ignore_case(has_choices)
        }
    })
}

fn is_path(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == TypeId::of::<PathBuf>()
}

fn accepts_file(command: &clap::Command) -> bool {
    command.get_name() == "agent" || find_flag(command, "connect").is_some()
}

fn find_flag<'a>(command: &'a clap::Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some(name))
}

/// The names of the flags that a file may set.
fn flag_names(command: &clap::Command) -> impl Iterator<Item = &str> {
    command.get_arguments().filter_map(Arg::get_long).filter(|&name| name != CONFIG && name != "help")
}

/// Parses the command line, with the configuration file that it names. For `--help` or a mistake on the command line,
/// clap prints a message and ends the process.
///
/// # Errors
/// There is a mistake in a variable or in the file; the message names the variable or the line.
pub(crate) fn parse(args: Vec<OsString>) -> Result<Cli, CliError> {
    credentials::check_arguments(&args)?;
    let (definition, turned_off) = variables::select(definition(), &args)?;
    let explain = |error: &clap::Error| {
        explain_variable(error, &definition, &args).or_else(|| explain_missing_separator(error, &args))
    };
    let Some((command, path, given_by)) = find_config(&definition, &args) else {
        let matches = definition.clone().try_get_matches_from(&args);
        let matches = matches.map_err(|error| explain(&error).unwrap_or_else(|| error.exit()))?;
        variables::refuse_misspelt(&definition, &matches, |_| false)?;
        local_variable::check(&definition, &matches, None)?;
        return Ok(into_cli(&matches));
    };
    let text = file::read_text(&path, file::CONFIG_BYTES_MAX).map_err(|cause| {
        CliError::usage(format!("can't read {path:?}, given by {given_by}")).because(cause)
    })?;
    let file = ConfigFile { path: &path, text: &text };
    if let Some(index) = text.lines().position(contains_secret) {
        let advice = credentials::WHERE_SECRETS_BELONG;
        return Err(
            file.error(index + 1, format!("this file must contain no secret and no ticket; {advice}"))
        );
    }
    let mut settings = file.settings_of(&command, &definition)?;
    settings.retain(|name, _| !turned_off.contains(name));
    loop {
        let matches = match with_defaults(&definition, &command, &settings).try_get_matches_from(&args) {
            Ok(matches) => matches,
            Err(error) => {
                let explained = explain(&error).or_else(|| file.explain(&error, &settings));
                return Err(explained.unwrap_or_else(|| error.exit()));
            }
        };
        let Some(overridden) = find_overridden(&definition, &command, &matches, &settings) else {
            variables::refuse_misspelt(&definition, &matches, |flag| settings.contains_key(flag))?;
            local_variable::check(&definition, &matches, Some((&path, &file.keys()?)))?;
            file.warn_about_data_dir(&matches, &settings);
            return Ok(into_cli(&matches));
        };
        settings.remove(&overridden);
    }
}

/// Names the variable if clap has rejected its value; `None` for any other error.
fn explain_variable(error: &clap::Error, definition: &clap::Command, args: &[OsString]) -> Option<CliError> {
    let (name, value, why) = rejected_value(error)?;
    // The definition has only the variables that this command line uses.
    let variable = find_flag(definition.find_subcommand(args.get(1)?)?, name)?.get_env()?;
    Some(variables::wrong_value(variable, value, why))
}

/// Without `--`, clap takes a command for further names, and then misses it. `None` for any other error.
fn explain_missing_separator(error: &clap::Error, args: &[OsString]) -> Option<CliError> {
    let Some(ContextValue::Strings(missing)) = error.get(ContextKind::InvalidArg) else { return None };
    let lacks_command = error.kind() == ErrorKind::MissingRequiredArgument && missing == &["<COMMAND>..."];
    let lacks_separator = args.iter().all(|arg| arg != "--");
    (lacks_command && lacks_separator && args.get(1)? == "run").then(|| {
        CliError::usage("there is no command to run")
            .help("write `--` before it, as in `leasehold run NAME -- COMMAND`")
    })
}

/// The flag, its value and the reason, if clap has rejected a value.
fn rejected_value(error: &clap::Error) -> Option<(&str, &str, String)> {
    if !matches!(error.kind(), ErrorKind::ValueValidation | ErrorKind::InvalidValue) {
        return None;
    }
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    };
    let (arg, value) = (context(ContextKind::InvalidArg)?, context(ContextKind::InvalidValue)?);
    let name = arg.strip_prefix("--")?.split(' ').next()?;
    let why = match (std::error::Error::source(error), error.get(ContextKind::ValidValue)) {
        (Some(source), _) => source.to_string(),
        (None, _) if value.is_empty() => "it is empty; give a value, or remove the line".to_owned(),
        (None, Some(ContextValue::Strings(valid))) => format!("use one of {}", valid.join(", ")),
        (None, _) => "see --help".to_owned(),
    };
    Some((name, value, why))
}

fn into_cli(matches: &ArgMatches) -> Cli {
    Cli::from_arg_matches(matches).unwrap_or_else(|error| error.exit())
}

/// The command, the path of its configuration file if it has one, and what gave that path. Other mistakes are reported
/// later.
fn find_config(definition: &clap::Command, args: &[OsString]) -> Option<(String, PathBuf, &'static str)> {
    let matches = definition.clone().ignore_errors(true).try_get_matches_from(args).ok()?;
    let (command, matches) = matches.subcommand()?;
    let path = matches.try_get_one::<PathBuf>(CONFIG).ok()??;
    let is_variable = matches.value_source(CONFIG) == Some(ValueSource::EnvVariable);
    Some((command.to_owned(), path.clone(), if is_variable { CONFIG_VARIABLE } else { "--config" }))
}

fn with_defaults(
    definition: &clap::Command,
    command: &str,
    settings: &BTreeMap<String, Setting>,
) -> clap::Command {
    definition.clone().mut_subcommand(command, |mut command| {
        for (name, setting) in settings {
            let id = find_flag(&command, name).map(|arg| arg.get_id().clone());
            if let Some(id) = id {
                let values = setting.values.clone();
                command = command.mut_arg(id, |arg| arg.required(false).default_values(values));
            }
        }
        // For clap, a default doesn't fulfil a requirement.
        if settings.contains_key("http") {
            for id in ["http_token_file", "http_reader_token_file"] {
                command = command.mut_arg(id, |arg| arg.requires(Resettable::Reset));
            }
        }
        command
    })
}

/// A setting that conflicts with a flag of the command line or the environment, which takes precedence. clap doesn't
/// look for conflicts among defaults.
fn find_overridden(
    definition: &clap::Command,
    command: &str,
    matches: &ArgMatches,
    settings: &BTreeMap<String, Setting>,
) -> Option<String> {
    let mut definition = definition.clone();
    definition.build();
    let command = definition.find_subcommand(command)?;
    let matches = matches.subcommand_matches(command.get_name())?;
    let is_given = |arg: &Arg| {
        let source = matches.value_source(arg.get_id().as_str());
        matches!(source, Some(ValueSource::CommandLine | ValueSource::EnvVariable))
    };
    let is_overridden = |arg: &Arg| {
        let mut others = command.get_arguments().filter(|other| other.get_id() != arg.get_id());
        // Given together, they make a learner that joins the founders. But the flag turns a learner's file into a founder's.
        let is_made_founder = arg.get_id() == "learner_only"
            && matches.value_source("founders") == Some(ValueSource::CommandLine);
        !is_given(arg)
            && (is_made_founder || others.any(|other| is_given(other) && conflict(command, arg, other)))
    };
    settings.keys().find(|name| find_flag(command, name).is_some_and(is_overridden)).cloned()
}

pub(crate) fn conflict(command: &clap::Command, one: &Arg, other: &Arg) -> bool {
    let declares =
        |a: &Arg, b: &Arg| command.get_arg_conflicts_with(a).iter().any(|arg| arg.get_id() == b.get_id());
    declares(one, other) || declares(other, one)
}

/// A flag as the file sets it.
struct Setting {
    /// Empty for `flag = false`.
    values: Vec<String>,
    line: usize,
}

struct ConfigFile<'a> {
    path: &'a Path,
    text: &'a str,
}

impl ConfigFile<'_> {
    fn error(&self, line: usize, message: impl Diagnose) -> CliError {
        CliError::usage(format!("{}, line {line}", self.path.display())).because(message)
    }

    fn line_of(&self, span: Range<usize>) -> usize {
        toml_syntax::line_number(self.text, span.start)
    }

    /// Unlike a file, a data directory is not searched for beside this file: it may be that of another agent.
    fn warn_about_data_dir(&self, matches: &ArgMatches, settings: &BTreeMap<String, Setting>) {
        let Some((setting, (_, matches))) = settings.get(DATA_DIR).zip(matches.subcommand()) else { return };
        let is_used = matches.value_source("data_dir") == Some(ValueSource::DefaultValue);
        let value = setting.values.first().filter(|_| is_used);
        if let Some(other) = value.and_then(|value| path::beside(self.path, Path::new(value))) {
            print_error(&format!(
                "warning: {}, line {}: {DATA_DIR} is relative to the working directory, so a new directory is used instead of {other:?}; write an absolute path",
                self.path.display(),
                setting.line
            ));
        }
    }

    /// The flags that the file sets for any command. A switch that is off says nothing.
    fn keys(&self) -> Result<Vec<String>, CliError> {
        let table = toml_syntax::parse(self.text).map_err(|(line, message)| self.error(line, message))?;
        let inner = table.get_ref().values().filter_map(|value| value.get_ref().as_table());
        let entries = inner.chain([table.get_ref()]).flatten();
        let set = entries
            .filter(|(_, value)| !matches!(value.get_ref(), DeValue::Boolean(false) | DeValue::Table(_)));
        Ok(set.map(|(key, _)| key.get_ref().to_string()).collect())
    }

    /// Checks the whole file, and returns the settings of one command.
    fn settings_of(
        &self,
        command_name: &str,
        definition: &clap::Command,
    ) -> Result<BTreeMap<String, Setting>, CliError> {
        let table = toml_syntax::parse(self.text).map_err(|(line, message)| self.error(line, message))?;
        let commands: Vec<&clap::Command> =
            definition.get_subcommands().filter(|command| accepts_file(command)).collect();
        // Settings at the top of the file, and those in the command's own table.
        let (mut common, mut own) = (BTreeMap::new(), BTreeMap::new());
        for (key, value) in table.get_ref() {
            let line = self.line_of(key.span());
            let key: &str = key.get_ref();
            if let DeValue::Table(inner) = value.get_ref() {
                let Some(command) = commands.iter().find(|command| command.get_name() == key) else {
                    let known = commands.iter().map(|command| command.get_name());
                    return Err(self.unknown_key(line, "command with a configuration", key, known));
                };
                let settings = self.table(definition, command, inner)?;
                if key == command_name {
                    own = settings;
                }
                continue;
            }
            let users: Vec<_> =
                commands.iter().filter(|command| flag_names(command).any(|name| name == key)).collect();
            if users.is_empty() {
                let known = commands.iter().flat_map(|command| flag_names(command));
                return Err(self.unknown_key(line, "flag", key, known));
            }
            for command in users {
                let setting = self.setting(command, key, value, line)?;
                let setting = self.check_value(definition, command, key, setting)?;
                // At the top, `wait` is the wait for a lease. Health checks with such a file must still answer at once.
                if command.get_name() == command_name && (command_name, key) != ("status", "wait") {
                    common.insert(key.to_owned(), setting);
                }
            }
        }
        let command = definition.find_subcommand(command_name);
        self.check_conflicts(command, &own)?;
        // The command's own table takes precedence.
        common.retain(|name, _| {
            let is_overridden = |command: &clap::Command, other: &String| {
                find_flag(command, name).zip(find_flag(command, other)).is_some_and(|(one, other)| {
                    one.get_id() == other.get_id() || conflict(command, one, other)
                })
            };
            command.is_none_or(|command| !own.keys().any(|other| is_overridden(command, other)))
        });
        self.check_conflicts(command, &common)?;
        common.extend(own);
        common.retain(|_, setting| !setting.values.is_empty());
        Ok(common)
    }

    fn table(
        &self,
        definition: &clap::Command,
        command: &clap::Command,
        table: &DeTable<'_>,
    ) -> Result<BTreeMap<String, Setting>, CliError> {
        let mut settings = BTreeMap::new();
        for (key, value) in table {
            let line = self.line_of(key.span());
            let key: &str = key.get_ref();
            if !flag_names(command).any(|name| name == key) {
                let what = format!("flag of `{}`", command.get_name());
                return Err(self.unknown_key(line, &what, key, flag_names(command)));
            }
            let setting = self.setting(command, key, value, line)?;
            settings.insert(key.to_owned(), self.check_value(definition, command, key, setting)?);
        }
        Ok(settings)
    }

    fn unknown_key<'k>(
        &self,
        line: usize,
        what: &str,
        key: &str,
        known: impl IntoIterator<Item = &'k str>,
    ) -> CliError {
        let usual: String = key
            .trim_start_matches('-')
            .to_lowercase()
            .replace('_', "-")
            .chars()
            .take(KEY_CHARS_MAX)
            .collect();
        let typos = |word: &&str| strsim::damerau_levenshtein(word, &usual);
        let nearest = known.into_iter().min_by_key(typos).filter(|word| typos(word) <= SUGGESTION_TYPOS_MAX);
        let advice =
            nearest.map_or_else(|| "see --help".to_owned(), |word| format!("did you mean {word:?}?"));
        self.error(line, format!("there is no {what} {key:?}")).help(advice)
    }

    fn setting(
        &self,
        command: &clap::Command,
        key: &str,
        value: &Spanned<DeValue<'_>>,
        line: usize,
    ) -> Result<Setting, CliError> {
        let action = find_flag(command, key).map(Arg::get_action);
        let is_switch = matches!(action, Some(ArgAction::SetTrue));
        let is_list = matches!(action, Some(ArgAction::Append));
        let is_file = key != DATA_DIR && find_flag(command, key).is_some_and(is_path);
        let text = |value: &DeValue<'_>| match value {
            DeValue::String(text) if is_file => match path::beside(self.path, Path::new(text.as_ref())) {
                Some(beside) => Some(beside.to_string_lossy().into_owned()),
                None => Some(text.as_ref().to_owned()),
            },
            DeValue::String(text) => Some(text.as_ref().to_owned()),
            DeValue::Integer(number) if number.radix() == 10 => Some(number.as_str().to_owned()),
            DeValue::Integer(number) => {
                u64::from_str_radix(number.as_str(), number.radix()).ok().map(|n| n.to_string())
            }
            _ => None,
        };
        let (values, expected) = match value.get_ref() {
            DeValue::Boolean(value) if is_switch => {
                (Some(if *value { vec!["true".to_owned()] } else { Vec::new() }), "")
            }
            _ if is_switch => (None, "true or false"),
            DeValue::Array(items) if is_list => {
                let texts: Option<Vec<_>> = items.iter().map(|item| text(item.get_ref())).collect();
                (texts.filter(|texts| !texts.is_empty()), "a list of at least one text")
            }
            one if is_list => (text(one).map(|text| vec![text]), "a text in quotes, or a list of texts"),
            one => (text(one).map(|text| vec![text]), "a text in quotes, or a whole number"),
        };
        let found = value.get_ref().type_str();
        let error = || self.error(line, format!("{key} must be {expected}, not a value of type {found}"));
        Ok(Setting { values: values.ok_or_else(error)?, line })
    }

    /// Returns the setting if its flag accepts the value.
    fn check_value(
        &self,
        definition: &clap::Command,
        command: &clap::Command,
        key: &str,
        setting: Setting,
    ) -> Result<Setting, CliError> {
        // A path may contain a variable that is set only when its own command runs.
        let is_path = find_flag(command, key).is_some_and(is_path);
        if setting.values.iter().all(|value| is_path && !value.is_empty()) {
            return Ok(setting);
        }
        let only = BTreeMap::from([(key.to_owned(), setting)]);
        // Other mistakes, such as missing flags, matter only when this command runs.
        let parsed = with_defaults(definition, command.get_name(), &only)
            .try_get_matches_from(["leasehold", command.get_name()]);
        if let Some(error) = parsed.err().and_then(|error| self.explain(&error, &only)) {
            return Err(error);
        }
        only.into_values().next().ok_or_else(|| self.error(1, format!("{key} has no value")))
    }

    fn check_conflicts(
        &self,
        command: Option<&clap::Command>,
        settings: &BTreeMap<String, Setting>,
    ) -> Result<(), CliError> {
        let Some(command) = command else { return Ok(()) };
        let given: Vec<_> = settings.iter().filter(|(_, setting)| !setting.values.is_empty()).collect();
        for (one, setting) in &given {
            for (other, _) in given.iter().filter(|(other, _)| other > one) {
                let flags = find_flag(command, one).zip(find_flag(command, other));
                if flags.is_some_and(|(one, other)| conflict(command, one, other)) {
                    let message = Diagnostic::of(format!("{one} and {other} can't be used together"))
                        .help("remove one of them");
                    return Err(self.error(setting.line, message));
                }
            }
        }
        Ok(())
    }

    /// Names the line of the file if clap has rejected a value from it; `None` for any other error.
    fn explain(&self, error: &clap::Error, settings: &BTreeMap<String, Setting>) -> Option<CliError> {
        let (name, value, why) = rejected_value(error)?;
        let setting = settings.get(name).filter(|setting| setting.values.iter().any(|one| one == value))?;
        Some(self.error(setting.line, format!("{name} can't be {value:?}")).because(why))
    }
}
