//! `is-current`: whether a fencing token belongs to a lease that is held now.

use std::process::ExitCode;

use clap::Args;
use leasehold::{Token, errors::ReadError, leases::Name};
use serde_json::json;

use crate::{
    args::QueryArgs,
    connect::{Connector, NotConnected, QUERY_CONNECT_TIMEOUT},
    error::{CliError, LEASE_LOST, UNAVAILABLE},
    output,
};

pub(crate) const HELP: &str = "\
A token is current if its lease covers the name, and has neither ended nor been
revoked. A majority of the cluster confirms the answer. This is for a resource
that can't remember the largest token itself. It is weaker than such a fence:
the lease can end right after the answer, before your write arrives.

Fields of --json: name, token, current (true or false).

Exit codes: 0 if the token is current; 76 if it is not; 69 if no agent answered,
or no majority is connected; 2 for a wrong command line; 1 for other errors.

Example:
  leasehold is-current orders \"$LEASEHOLD_TOKEN\" --connect app:7100";

#[derive(Args)]
pub(crate) struct IsCurrentArgs {
    /// The name that the token should protect
    pub(crate) name: String,
    /// The fencing token
    token: u64,
    #[command(flatten)]
    query: QueryArgs,
}

pub(crate) async fn is_current(args: IsCurrentArgs) -> Result<ExitCode, CliError> {
    let (name, token) = (Name::new(&args.name).map_err(CliError::usage)?, Token::new(args.token));
    let client = Connector::new(&args.query.connect, None)?
        .connect(|builder| builder.short_lived().connect_within(QUERY_CONNECT_TIMEOUT))
        .await
        .map_err(NotConnected::into_unavailable)?;
    let answer = client.is_current(name.as_str(), token).await;
    client.close().await;
    let is_current = answer.map_err(|error| match error {
        ReadError::Unavailable { .. } => CliError::with_exit_code(UNAVAILABLE, CliError::from(error)),
        error => error.into(),
    })?;
    output::print_line(&if args.query.json {
        json!({ "name": name.as_str(), "token": token.to_string(), "current": is_current }).to_string()
    } else {
        format!("token {token} is {} for {name:?}", if is_current { "current" } else { "not current" })
    })?;
    Ok(if is_current { ExitCode::SUCCESS } else { ExitCode::from(LEASE_LOST) })
}
