//! How a process proves who it is: with a secret, a ticket or certificates.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use clap::parser::ValueSource;
use leasehold::{
    diagnostics::Diagnose,
    environment::values::contains_secret,
    security::{Secret, Ticket, Tls},
};

use crate::{
    args::{ConnectArgs, SecretFileArgs, TlsArgs},
    error::CliError,
    input::file,
    variables,
};

const SECRET: &str = "LEASEHOLD_SECRET";
const TICKET: &str = "LEASEHOLD_TICKET";
/// The end of a message about a secret or a ticket in the wrong place.
pub(crate) const WHERE_SECRETS_BELONG: &str = "put a secret into LEASEHOLD_SECRET or into the file of --secret-file, and a ticket into LEASEHOLD_TICKET or into the file of --ticket-file";

/// Refuses a secret or a ticket in an argument, before an error or a log can quote it.
pub(crate) fn check_arguments(args: &[OsString]) -> Result<(), CliError> {
    let is_run = args.get(1).is_some_and(|command| command == "run");
    let mut own_args = args.iter().take_while(|arg| !(is_run && *arg == "--"));
    if let Some(index) = own_args.position(|arg| contains_secret(&arg.to_string_lossy())) {
        return Err(CliError::usage(format!(
            "argument {index} contains a secret or a ticket, and other users of this machine can read \
             arguments"
        ))
        .help(WHERE_SECRETS_BELONG));
    }
    Ok(())
}

/// The same for the variables that this command reads.
pub(crate) fn check_variables(command: &clap::Command) -> Result<(), CliError> {
    let mut names =
        command.get_arguments().filter_map(clap::Arg::get_env).chain([crate::connect::DISCOVER.as_ref()]);
    match names.find(|name| variables::value(name).is_some_and(|value| contains_secret(&value))) {
        Some(name) => Err(CliError::usage(format!("{} contains a secret or a ticket", name.display()))
            .help(WHERE_SECRETS_BELONG)),
        None => Ok(()),
    }
}

/// A text that is in a variable or in a file.
enum Place<'a> {
    Variable(String),
    File(&'a Path),
}

/// The place that takes precedence.
fn place<'a>(
    variable: &str,
    file: Option<&'a PathBuf>,
    origin: Option<ValueSource>,
) -> Result<Option<Place<'a>>, CliError> {
    match (variables::value(variable), origin) {
        (Some(_), Some(ValueSource::EnvVariable)) => {
            Err(variables::contradiction(variable, &format!("{variable}_FILE")))
        }
        (None, _) | (_, Some(ValueSource::CommandLine)) => Ok(file.map(|path| Place::File(path))),
        (Some(text), _) => Ok(Some(Place::Variable(text))),
    }
}

/// The cluster's secret, if this process has it.
pub(crate) fn secret(args: &SecretFileArgs) -> Result<Option<Secret>, CliError> {
    let read = |place| match place {
        Place::Variable(text) => text.parse().map_err(|error| unusable(SECRET, error)),
        Place::File(path) => Secret::from_file(path).map_err(CliError::usage),
    };
    place(SECRET, args.secret_file.as_ref(), args.origins.of("secret_file"))?.map(read).transpose()
}

/// Where the ticket was given, if there is one.
pub(crate) fn ticket_origin(args: &ConnectArgs) -> Option<ValueSource> {
    args.origins.of("ticket_file").max(variables::value(TICKET).map(|_| ValueSource::EnvVariable))
}

/// The ticket, unless a secret or a certificate takes precedence. Among equals the ticket does, because it permits less.
pub(crate) fn ticket(args: &ConnectArgs) -> Result<Option<Ticket>, CliError> {
    let secret_variable = variables::value(SECRET).map(|_| ValueSource::EnvVariable);
    if ticket_origin(args)
        < args.origins.of("secret_file").max(secret_variable).max(args.origins.of("tls_cert"))
    {
        return Ok(None);
    }
    let read = |place| match place {
        Place::Variable(text) => text.parse().map_err(|error| unusable(TICKET, error)),
        Place::File(path) => {
            let what = format!("the ticket file {path:?}");
            let text =
                file::read_text(path, file::TOKEN_FILE_BYTES_MAX).map_err(|error| unusable(&what, error))?;
            // A pipe and standard input can be read only once.
            let is_once = !path.is_file() || path.starts_with("/dev/fd") || path == Path::new("/dev/stdin");
            if is_once { text.parse() } else { Ticket::from_file(path) }
                .map_err(|error| unusable(&what, error))
        }
    };
    place(TICKET, args.ticket_file.as_ref(), args.origins.of("ticket_file"))?.map(read).transpose()
}

fn unusable(what: &str, error: impl Diagnose) -> CliError {
    CliError::usage(format!("{what} can't be used")).because(error)
}

/// The certificates of this process, if it has any.
pub(crate) fn certificates(args: &TlsArgs) -> Result<Option<Tls>, CliError> {
    let flags = [("--tls-ca", &args.tls_ca), ("--tls-cert", &args.tls_cert), ("--tls-key", &args.tls_key)];
    if let [(_, Some(ca)), (_, Some(cert)), (_, Some(key))] = flags {
        return Ok(Some(Tls::from_files(ca, cert, key)));
    }
    let missing: Vec<&str> = flags.iter().filter(|(_, path)| path.is_none()).map(|(flag, _)| *flag).collect();
    if missing.len() == flags.len() {
        return Ok(None);
    }
    Err(CliError::usage("TLS needs all of --tls-ca, --tls-cert and --tls-key")
        .help(format!("add {}", missing.join(" and "))))
}
