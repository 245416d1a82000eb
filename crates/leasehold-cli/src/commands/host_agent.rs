//! `host-agent`: the agent that the workers of `per_host()` share. It is `agent` with the settings in the environment, and ends by
//! itself. The library starts it, and the help doesn't show it.

use std::ffi::OsString;

use leasehold::{
    diagnostics::{Diagnose as _, Diagnostic},
    errors::{BindError, StartError},
    local::HostAgent,
};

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
    let result = agent::serve_until(*args, explain, async |agent| host.serve(agent).await).await;
    if let Err(error) = &result {
        tracing::error!("{}", error.diagnostic());
    }
    host.close().await;
    result
}

/// For a port that is taken, the library advises `per_host()`, which this caller uses already.
fn explain(error: StartError) -> CliError {
    let StartError::Bind(BindError::AddressInUse { address }) = error else { return error.into() };
    let user = rustix::process::geteuid().as_raw();
    let message = Diagnostic::of(format!("can't listen on {address}"))
        .because("another process does")
        .detail(format!("it may be the agent of another user, and this is user {user}"))
        .detail("processes share an agent only if they have the same user and LEASEHOLD_DISCOVER")
        .help("run this program as the user of that agent, connect to it as a client, or stop that process");
    CliError::new(message)
}
