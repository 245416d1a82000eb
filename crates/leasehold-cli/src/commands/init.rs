//! `init`: lets agents that have found each other form a cluster.

use std::time::Duration;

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
certificate. The new cluster grants leases at once.

Danger: if there was a cluster before, whose agents have lost their data, all
its leases must have ended, and none of its agents may run. Otherwise a name can
have two holders. So never put this command into a start script.

Fields of --json: cluster.

Exit codes: 0 if the cluster was formed; 1 if an agent knows a cluster already,
if no cluster was formed within 30 s, and for other errors.

Example:
  leasehold init --connect app:7100";

/// Longer than that of a query, because the agents may have been started a moment ago, and all of them must answer.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn init(args: QueryArgs) -> Result<(), CliError> {
    let Some(builder) = Connector::new(&args.connect, None)?.builder() else {
        return Err(CliError::usage("the cluster of --local forms by itself").help("use it without `init`"));
    };
    let cluster = builder.connect_within(INIT_TIMEOUT).init().await?.to_string();
    print_error(
        "note: this cluster grants leases at once; if it replaces an older cluster, the leases of that one must have ended before you use it, or a name can have two holders",
    );
    output::print_line(&if args.json {
        json!({ "cluster": cluster }).to_string()
    } else {
        format!("formed the cluster {cluster}")
    })
}
