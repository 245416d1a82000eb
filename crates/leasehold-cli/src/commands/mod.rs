//! One module for each command, or for a few that belong together.

mod agent;
pub(crate) mod certs;
pub(crate) mod chaos;
#[cfg(feature = "mcp")]
mod claims;
pub(crate) mod disaster_recovery;
pub(crate) mod history;
#[cfg(feature = "mcp")]
pub(crate) mod hook;
pub(crate) mod host_agent;
pub(crate) mod init;
pub(crate) mod is_current;
pub(crate) mod jobs;
pub(crate) mod local_server;
pub(crate) mod manual;
#[cfg(feature = "mcp")]
pub(crate) mod mcp;
pub(crate) mod members;
pub(crate) mod memory_budget;
pub(crate) mod migrate;
pub(crate) mod query;
pub(crate) mod revoke;
pub(crate) mod run;
pub(crate) mod secret;
pub(crate) mod status;
pub(crate) mod watch;

use std::process::ExitCode;

use leasehold::environment::unknown_variables;

use crate::{
    args::Command,
    error::{CliError, print_error},
    input::names,
};

impl Command {
    /// Whether it runs until something ends it. It must be able to end even if its messages have no reader.
    pub(crate) fn is_long_running(&self) -> bool {
        match self {
            Self::Agent(_) | Self::Run(_) | Self::Watch(_) => true,
            #[cfg(feature = "mcp")]
            Self::Mcp(_) => true,
            _ => false,
        }
    }
}

pub(crate) async fn execute(command: Command) -> Result<ExitCode, CliError> {
    let mut warnings = names::warnings(&command);
    // An agent logs them.
    if !matches!(command, Command::Agent(_)) {
        warnings.extend(unknown_variables().iter().map(|warning| format!("warning: {warning}")));
    }
    // `run` reports them itself, perhaps as JSON.
    if !matches!(command, Command::Run(_)) {
        warnings.iter().for_each(|warning| print_error(warning));
    }
    match command {
        Command::Agent(args) => agent::agent(*args).await?,
        Command::Secret(args) => secret::secret(&args)?,
        Command::Ticket(args) => secret::ticket(&args)?,
        Command::Init(args) => init::init(args).await?,
        Command::Status(args) => status::status(args).await?,
        Command::Holder(args) => query::holder(args).await?,
        Command::IsCurrent(args) => return is_current::is_current(args).await,
        Command::Leases(args) => query::leases(args).await?,
        Command::Jobs(args) => jobs::jobs(args).await?,
        Command::History(args) => history::history(args).await?,
        Command::Watch(args) => watch::watch(args).await?,
        Command::Run(args) => return run::run(args, &warnings).await.map(ExitCode::from),
        #[cfg(feature = "mcp")]
        Command::Mcp(args) => mcp::mcp(args).await?,
        #[cfg(feature = "mcp")]
        Command::Hook(args) => hook::hook(args).await.map_err(CliError::for_log)?,
        Command::Revoke(args) => revoke::revoke(args).await?,
        Command::Transfer(args) => revoke::transfer(args).await?,
        Command::Members(args) => members::members(args).await?,
        Command::Promote(args) => members::promote(args).await?,
        Command::Remove(args) => members::remove(args).await?,
        Command::Leave(args) => members::leave(args).await?,
        Command::MemoryBudget(args) => memory_budget::memory_budget(args).await?,
        Command::DisasterRecovery(args) => disaster_recovery::disaster_recovery(args).await?,
        Command::Migrate(args) => migrate::migrate(&args)?,
        Command::Chaos(args) => chaos::chaos(args).await?,
        Command::Certs(args) => certs::certs(args)?,
        Command::Completions(args) => manual::completions(&args)?,
        Command::Man(args) => manual::man(&args)?,
    }
    Ok(ExitCode::SUCCESS)
}
