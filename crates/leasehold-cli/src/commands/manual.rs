//! `completions` and `man`: texts for shells and for `man`, generated from the definition of the command line.

use clap_mangen::Man;

use crate::{
    args::{CompletionsArgs, ManArgs},
    config_file,
    error::CliError,
    output,
};

pub(crate) const COMPLETIONS_HELP: &str = "\
Example:
  leasehold completions bash > leasehold.bash";

pub(crate) const MAN_HELP: &str = "\
Example:
  leasehold man run > leasehold-run.1";

/// Prints a completion script.
pub(crate) fn completions(args: &CompletionsArgs) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut config_file::definition(), "leasehold", &mut script);
    output::print_bytes(&script)
}

/// Prints a man page.
pub(crate) fn man(args: &ManArgs) -> Result<(), CliError> {
    let mut definition = config_file::definition();
    definition.build();
    let command = match &args.command {
        None => definition,
        Some(name) => {
            let Some(command) = definition.find_subcommand(name) else {
                let known: Vec<_> = definition.get_subcommands().map(clap::Command::get_name).collect();
                return Err(CliError::usage(format!("there is no command {name:?}"))
                    .help(format!("the commands are {}", known.join(", "))));
            };
            let title = format!("leasehold-{name}");
            command.clone().name(title).version(env!("CARGO_PKG_VERSION"))
        }
    };
    let mut page = Vec::new();
    Man::new(command)
        .manual("leasehold")
        .render(&mut page)
        .map_err(|error| CliError::new(format!("can't generate the man page: {error}")))?;
    output::print_bytes(&page)
}
