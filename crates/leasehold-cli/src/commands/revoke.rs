//! `revoke` and `transfer`: take a lease away from its holder.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _},
    time::Duration,
};

use leasehold::{
    Client, Token,
    errors::RevokeError,
    events::{ChangeKind, Watch},
    http,
    leases::{HolderInfo, Name, NameReport, look_alike::escape},
    members::AgentName,
};
use serde_json::{Value, json};

use crate::{
    args::{RevocationArgs, RevokeArgs, TransferArgs},
    connect::connect,
    error::{CliError, print_error},
    output, runtime,
};

pub(crate) const REVOKE_HELP: &str = "\
The holder can no longer renew a revoked lease. As soon as it learns of the
revocation, its checks fail. The name is free when the holder has ended its work
and released the lease, or else when the lease expires, at most one ttl after
the last renewal. Exit code 1 if the lease has no holder.

A holder with a watchdog is killed, unless it gives the lease up in time. The
command warns of that on standard error, also if it is unknown whether the
holder has one. At a terminal it then asks, unless you give --yes or --json.

If the name is a part of a set or a subtree, that whole lease is revoked.

Each lease of a shared name is revoked separately. Some of these revocations can
fail, for example if a lease also covers names that you may not revoke. The
command then prints the revoked leases, names the others, and exits with 1.
With --json, the field remaining lists the others.

Fields of --json: name, revoked (a list, as printed by `leases`) and, with
--wait, next (the new holders in the same form; null if the wait was too
short, with exit code 1).

Example:
  leasehold revoke orders --reason 'host maintenance' --connect app:7100";

pub(crate) const TRANSFER_HELP: &str = "\
This revokes the lease, like `revoke`. The chosen waiter gets it next, before
all other waiters. Exit code 1 if the lease has no holder, if several agents
share it, or if the chosen agent isn't waiting for it.

Fields of --json: the same as for `revoke`.

Example:
  leasehold transfer orders --to standby --wait 30s --connect app:7100";

/// Revokes all leases on a name.
pub(crate) async fn revoke(args: RevokeArgs) -> Result<(), CliError> {
    revoke_for(None, &args.name, &args.reason, &args.revocation).await
}

/// Revokes the lease on a name in favour of a waiter.
pub(crate) async fn transfer(args: TransferArgs) -> Result<(), CliError> {
    let to = AgentName::new(&args.to)
        .map_err(|error| CliError::usage(format!("can't transfer to {:?}", args.to)).because(error))?;
    revoke_for(Some(&to), &args.name, &args.reason, &args.revocation).await
}

async fn revoke_for(
    to: Option<&AgentName>,
    name: &str,
    reason: &str,
    args: &RevocationArgs,
) -> Result<(), CliError> {
    let name = Name::new(name).map_err(CliError::usage)?;
    let client = connect(&args.query.connect, args.revoked_by.as_deref()).await?;
    let result = revoke_and_report(&client, &name, reason, to, args).await;
    client.close().await;
    result
}

async fn revoke_and_report(
    client: &Client,
    name: &Name,
    reason: &str,
    to: Option<&AgentName>,
    args: &RevocationArgs,
) -> Result<(), CliError> {
    warn_of_watchdogs(client, name, args).await?;

    // Start to watch before the revocation, so that its end isn't missed.
    let watch = match args.wait {
        Some(wait) => Some((client.watch(name.as_str()).await?, wait)),
        None => None,
    };
    let result = match to {
        Some(to) => client.transfer(name.as_str(), to, reason).await,
        None => client.revoke(name.as_str(), reason).await,
    };
    let (json, shown) = (args.query.json, escape(name.as_str()));
    let list = |holders: &[HolderInfo]| {
        holders.iter().map(|holder| http::json::lease(name, holder)).collect::<Value>()
    };
    match &result {
        Err(RevokeError::Partial { revoked, remaining, .. }) if json => {
            let answer =
                json!({ "name": name.as_str(), "revoked": list(revoked), "remaining": list(remaining) });
            output::print_line(&answer.to_string())?;
        }
        Err(RevokeError::Partial { revoked, .. }) => print_revoked(name, revoked, to)?,
        _ => {}
    }
    let revoked = result?;
    if revoked.is_empty() {
        return Err(CliError::new(format!("{name:?} has no holder, so nothing was revoked"))
            .help("`leasehold leases` lists all leases"));
    }
    if !json {
        print_revoked(name, &revoked, to)?;
    }
    let next = match watch {
        Some((mut watch, wait)) => Some(next_holders(client, name, &mut watch, &revoked, wait).await),
        None => None,
    };
    if json {
        let mut answer = json!({ "name": name.as_str(), "revoked": list(&revoked) });
        if let Some(next) = &next {
            // The lease is revoked even if the next holder is unknown, so print that in any case.
            answer["next"] = next.as_ref().map_or(Value::Null, |next| list(next));
        }
        output::print_line(&answer.to_string())?;
    }
    let Some(next) = next.transpose()? else { return Ok(()) };
    if !json {
        for holder in &next {
            let (agent, token) = (escape(holder.agent.as_str()), holder.token);
            let set = output::set_suffix(holder.set.as_ref());
            output::print_line(&format!("granted: {shown}, held by {agent} with token {token}{set}"))?;
        }
        if next.is_empty() {
            output::print_line(&format!("free: {shown}"))?;
        }
    }
    Ok(())
}

/// Warns if the revocation can kill a holder. At a terminal, it goes on only if the operator agrees.
async fn warn_of_watchdogs(client: &Client, name: &Name, args: &RevocationArgs) -> Result<(), CliError> {
    let report = client.inspect(name.as_str()).await.map_err(RevokeError::from)?;
    let warnings = watchdog_warnings(&report);
    warnings.iter().for_each(|warning| print_error(warning));
    let is_at_terminal = io::stdin().is_terminal() && io::stderr().is_terminal();
    if warnings.is_empty() || args.yes || args.query.json || !is_at_terminal {
        return Ok(());
    }

    print_error("revoke it? [y/N]");
    let typed = runtime::run_blocking(|| io::stdin().lines().next()?.ok()).await.flatten();
    if !typed.is_some_and(|typed| matches!(typed.trim().to_lowercase().as_str(), "y" | "yes")) {
        return Err(CliError::new("nothing was revoked").help("answer y, or give --yes"));
    }

    // The answer can take minutes, and is only for the holders that the operator has seen.
    let now = client.inspect(name.as_str()).await.map_err(RevokeError::from)?;
    let is_seen = |holder: &HolderInfo| report.holders.iter().any(|seen| seen.token == holder.token);
    if !now.holders.iter().all(is_seen) {
        return Err(CliError::new(format!(
            "nothing was revoked, because {name:?} has another holder by now"
        ))
        .help("run the command again"));
    }
    Ok(())
}

fn watchdog_warnings(report: &NameReport) -> Vec<String> {
    let warning = |holder: &HolderInfo| {
        let agent = escape(holder.agent.as_str());
        let what = match holder.watchdog {
            Some(false) => return None,
            Some(true) => format!("{agent} has a watchdog"),
            None => format!("{agent} may have a watchdog"),
        };
        Some(format!("warning: {what}, which kills it unless it gives {:?} up in time", report.name))
    };
    // A second revocation changes nothing for a holder.
    let mut warnings: Vec<_> =
        report.holders.iter().filter(|holder| !holder.revoked).filter_map(warning).collect();

    let unlisted = report.holder_count.saturating_sub(report.holders.len() as u64);
    if unlisted > 0 {
        warnings.push(format!("warning: {unlisted} more holders may have a watchdog, which can kill them"));
    }
    warnings
}

fn print_revoked(name: &Name, revoked: &[HolderInfo], to: Option<&AgentName>) -> Result<(), CliError> {
    let (shown, next) = (
        escape(name.as_str()),
        to.map_or_else(String::new, |to| format!(", will go to {}", escape(to.as_str()))),
    );
    revoked.iter().try_for_each(|HolderInfo { agent, token, set, .. }| {
        let set = set.as_ref().map_or_else(String::new, |set| format!(" {set}; the whole lease ends"));
        let agent = escape(agent.as_str());
        output::print_line(&format!("revoked: {shown}, held by {agent} with token {token}{set}{next}"))
    })
}

/// Waits until the revoked leases have ended, and returns the holders after that.
async fn next_holders(
    client: &Client,
    name: &Name,
    watch: &mut Watch,
    revoked: &[HolderInfo],
    wait: Duration,
) -> Result<Vec<HolderInfo>, CliError> {
    let all_ended = async {
        let mut left: BTreeSet<Token> = revoked.iter().map(|holder| holder.token).collect();
        while !left.is_empty() {
            match watch.next().await.map(|change| change.kind) {
                Some(ChangeKind::Ended { token, .. }) => {
                    left.remove(&token);
                }
                Some(ChangeKind::CurrentLeases { leases, .. }) => {
                    left.retain(|token| leases.iter().any(|(_, holder)| holder.token == *token));
                }
                Some(_) => {}
                None => break,
            }
        }
    };
    if runtime::timeout(wait, all_ended).await.is_none() {
        let ttl = revoked.iter().map(|holder| holder.ttl).max().unwrap_or_default();
        return Err(CliError::new(format!(
            "{name:?} is revoked, but its holder has not released it within {wait:?}"
        ))
        .help(format!("the lease expires at most {ttl:?} after its last renewal")));
    }
    // The log entry that ends the last revoked lease also grants the next one.
    let unknown =
        |error| CliError::new(format!("{name:?} is revoked, but its next holder is unknown")).because(error);
    Ok(client.inspect(name.as_str()).await.map_err(unknown)?.holders)
}
