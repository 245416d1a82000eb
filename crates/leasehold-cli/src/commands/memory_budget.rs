//! `memory-budget`: limits the memory of all leases and waiters.

use serde_json::json;

use crate::{args::MemoryBudgetArgs, connect::connect, error::CliError, output};

pub(crate) const HELP: &str = "\
Every agent keeps all leases and waiters in memory. Each counts 1 KiB, plus its
name, its holder's name and its metadata. With several names or a subtree, each
of those counts 256 bytes more. Requests for leases beyond the budget are
refused. If more than the new budget is in use, no lease is taken away. The
budget of a new cluster is 256 MiB; `status` shows how much is in use. With TLS,
this command needs the secret or a member's certificate.

Fields of --json: memory_budget, in bytes.

Example:
  leasehold memory-budget 512 --connect app:7100";

pub(crate) async fn memory_budget(args: MemoryBudgetArgs) -> Result<(), CliError> {
    let client = connect(&args.query.connect, None).await?;
    let bytes = u64::from(args.mib) << 20;
    let result = client.set_memory_budget(bytes).await;
    client.close().await;
    result?;
    output::print_line(&if args.query.json {
        json!({ "memory_budget": bytes }).to_string()
    } else {
        format!("the memory budget of the cluster is {} MiB", args.mib)
    })
}
