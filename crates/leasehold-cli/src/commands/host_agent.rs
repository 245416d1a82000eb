//! `host-agent`: the agent that the workers of `per_host()` share. It is `agent` with the settings in the environment, and ends by
//! itself. The library starts it, and the help doesn't show it.

use std::ffi::OsString;

use leasehold::{diagnostics::Diagnose as _, local::HostAgent};

use super::agent;
use crate::{args::Command, config_file, error::CliError, log};

fn misused() -> CliError {
    CliError::usage(
        "`host-agent` is started by per_host(), and has the settings of `agent` in its environment",
    )
    .help("see `leasehold agent --help`")
}

/// Somebody who has found the process may ask it for help.
pub(crate) fn check_no_arguments(args: &[OsString]) -> Result<(), CliError> {
    if args.is_empty() { Ok(()) } else { Err(misused()) }
}

pub(crate) async fn host_agent() -> Result<(), CliError> {
    let Command::Agent(args) = config_file::parse(["leasehold", "agent"].map(Into::into).to_vec())?.command
    else {
        return Err(misused());
    };
    let claimed =
        HostAgent::claim().map_err(|error| CliError::new(format!("can't open its socket: {error}")))?;
    // Another worker has started one at the same moment.
    let Some(host) = claimed else { return Ok(()) };
    log::init_with(host.logger());
    let result = agent::serve_until(*args, async |agent| host.serve(agent).await).await;
    if let Err(error) = &result {
        tracing::error!("{}", error.diagnostic());
    }
    host.close().await;
    result
}
