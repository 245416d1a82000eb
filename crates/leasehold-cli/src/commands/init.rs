//! `init`: lets agents that have found each other form a cluster.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::{
    args::QueryArgs,
    connect::Connector,
    error::{CliError, print_error},
    output,
};

pub(crate) const HELP: &str = "\
Agents with --lan, or with --discover and without --expect, wait for this
command. Run it once, when they have started. It needs the secret or a member's
certificate. It forms no cluster while a listed agent is silent.

The new cluster grants its first lease after --ttl-max, when all leases of an
earlier cluster have ended. `leasehold status --wait 30s` waits for that.

Danger: with --lan or other hints, a cluster may run out of reach of these
agents. So never put this command into a start script there.

Fields of --json: cluster.

Exit codes: 0 if the cluster was formed; 1 if an agent knows a cluster already,
if no cluster was formed within 30 s, and for other errors.

Example:
  leasehold init --connect app:7100";

/// Longer than that of a query, because the agents may have been started a moment ago, and all of them must answer.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(crate) struct InitArgs {
    /// Grant at once: you vouch that no lease of an earlier cluster is held
    #[arg(long)]
    holders_gone: bool,
    #[command(flatten)]
    query: QueryArgs,
}

pub(crate) async fn init(InitArgs { holders_gone, query: args }: InitArgs) -> Result<(), CliError> {
    let Some(builder) = Connector::new(&args.connect, None)?.builder() else {
        return Err(CliError::usage("the cluster of --local forms by itself").help("use it without `init`"));
    };

    let builder = builder.connect_within(INIT_TIMEOUT);
    let cluster =
        if holders_gone { builder.init_holders_gone().await } else { builder.init().await }?.to_string();
    if !holders_gone {
        print_error("note: the cluster grants its first lease after the agents' --ttl-max, by default 10 s");
    }

    output::print_line(&if args.json {
        json!({ "cluster": cluster }).to_string()
    } else {
        format!("formed the cluster {cluster}")
    })
}
