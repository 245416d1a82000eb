//! `holder` and `leases`: read-only queries.

use std::time::Duration;

use leasehold::{
    http::json,
    leases::{HolderInfo, Mode, Name, WaiterInfo, look_alike::escape},
};

use crate::{
    args::{HolderArgs, LeasesArgs},
    connect::connect,
    error::CliError,
    output::{self, Table},
    runtime,
};

pub(crate) const HOLDER_HELP: &str = "\
The expiry, watchdog and metadata of each holder follow the table of holders.
Names with outer spaces or with characters that can't be seen are quoted and
escaped.

A lease or a waiter is shown under every name that it covers, also through a
subtree. A free name can have waiters: sets that still wait for other names.

AGE is the time since the grant, and LEFT the time until the lease expires
unless it is renewed (? if that is unknown). STATE says if the holder has been
silent for more than half of its ttl, and if it has a watchdog, with which
`revoke` can kill it.

Fields of --json: name, held, holders and waiters (their numbers), held_by and
queue (lists), lock_delay (null, or agent, token and delay_ms), last_run (of a
scheduled job: null, or agent, node, token, started, duration_ms and exit_code,
which are null while it runs, and the start, length and end of its slot as slot,
period_ms and next). Each holder has
agent, node, token, since, ttl_ms, expires_in_ms, watchdog, mode, permits,
revoked, metadata and set (as in `leases`); the first holder's fields are also
at the top level. Each waiter has position (1 is next), agent, node, mode,
permits, ttl_ms, metadata, set and queued_at (a log index, the same under all
names of a set).

Example:
  leasehold holder orders --connect app:7100";

pub(crate) const LEASES_HELP: &str = "\
A lease on a set has a line for each of its names and subtrees, all with the
same token. A subtree above the prefix is listed under the prefix.
`leasehold holder --help` explains the columns.

Fields of --json, for each lease: name, held (true), agent, node, token, since,
ttl_ms, expires_in_ms (unless it is renewed) and watchdog (both null if
unknown), mode (exclusive, shared or permits), permits (their number, or null),
holders and waiters (their numbers for this name), revoked, metadata, set. That
is null for one plain name. Otherwise it has subtree (the root that covers this
name, or null), size (the number of names and subtrees) and any (true for a
request for any one of the names).

Example:
  leasehold leases orders/ --connect app:7100";

/// The number of leases in one request.
const PAGE_SIZE: usize = 1_000;

/// Shows everything about one name.
pub(crate) async fn holder(args: HolderArgs) -> Result<(), CliError> {
    let name = Name::new(&args.name).map_err(CliError::usage)?;
    let client = connect(&args.query.connect, None).await?;
    let report = client.inspect(name.as_str()).await?;
    client.close().await;
    if args.query.json {
        return output::print_line(&json::name(&report).to_string());
    }
    if report.holders.is_empty() {
        let first_set = report.waiters.first().and_then(|waiter| Some((&waiter.agent, waiter.set.as_ref()?)));
        let waiter = first_set.map_or_else(String::new, |(agent, set)| {
            let agent = escape(agent.as_str());
            format!(", but {agent} waits for it {set}; later requests may have to wait behind that")
        });
        output::print_line(&format!("{name:?} is free{waiter}"))?;
    } else {
        let mut table = lease_table();
        report.holders.iter().for_each(|holder| add_lease(&mut table, &name, holder));
        table.print()?;
        report.holders.iter().try_for_each(|holder| output::print_line(&describe_expiry(holder)))?;
        for holder in report.holders.iter().filter(|holder| !holder.metadata.is_empty()) {
            let metadata = String::from_utf8_lossy(&holder.metadata);
            output::print_line(&format!(
                "metadata of {}: {}",
                escape(holder.agent.as_str()),
                escape(&metadata)
            ))?;
        }
    }
    if let Some(delay) = &report.lock_delay {
        output::print_line(&format!(
            "the lease of {} (token {}) on {name:?} expired; its lock delay keeps others out for {:?}",
            escape(delay.agent.as_str()),
            delay.token,
            delay.delay
        ))?;
    }
    if let Some(run) = &report.last_run {
        output::print_line(&format!("{name:?} {run}"))?;
    }
    if !report.waiters.is_empty() {
        let mut header = vec!["POSITION", "WAITER", "MODE", "TTL"];
        header.extend(report.waiters.iter().any(|waiter| waiter.set.is_some()).then_some("SET"));
        let mut table = Table::new(&header);
        for WaiterInfo { position, agent, mode, ttl, set, .. } in &report.waiters {
            let cells = [position.to_string(), agent.to_string(), mode.to_string(), format!("{ttl:?}")];
            table.add_row(cells.into_iter().chain(set.as_ref().map(ToString::to_string)));
        }
        table.print()?;
    }
    for (what, shown, total) in [
        ("holders", report.holders.len(), report.holder_count),
        ("waiters", report.waiters.len(), report.waiter_count),
    ] {
        if total > shown as u64 {
            output::print_line(&format!("… only {shown} of {total} {what} are shown"))?;
        }
    }
    Ok(())
}

/// Lists all leases whose names begin with the prefix, page by page.
pub(crate) async fn leases(args: LeasesArgs) -> Result<(), CliError> {
    let client = connect(&args.query.connect, None).await?;
    let mut table = lease_table();
    let (mut last, mut is_empty) = (None, true);
    loop {
        let after = last.as_ref().map(|(name, token)| (name, *token));
        let (leases, more) = client.leases(&args.prefix, after, PAGE_SIZE).await?;
        for (name, holder) in &leases {
            is_empty = false;
            if args.query.json {
                output::print_line(&json::lease(name, holder).to_string())?;
            } else {
                add_lease(&mut table, name, holder);
            }
        }
        last = leases.into_iter().next_back().map(|(name, holder)| (name, holder.token));
        if !more || last.is_none() {
            break;
        }
    }
    client.close().await;
    match (args.query.json, is_empty) {
        (true, _) => Ok(()),
        (false, true) => output::print_line("no lease is held"),
        (false, false) => table.print(),
    }
}

fn lease_table() -> Table {
    Table::new(&["NAME", "HOLDER", "TOKEN", "AGE", "LEFT", "WAITERS", "STATE"])
}

fn add_lease(table: &mut Table, name: &Name, holder: &HolderInfo) {
    let age = runtime::wall_clock().signed_duration_since(holder.since);
    table.add_row([
        name.to_string(),
        holder.agent.to_string(),
        holder.token.to_string(),
        // The clocks of this machine and of the leader can differ.
        output::format_span(age.to_std().unwrap_or_default()),
        holder.expires_in.map_or_else(|| "?".to_owned(), format_left),
        holder.waiters.to_string(),
        describe_state(holder) + &output::set_suffix(holder.set.as_ref()),
    ]);
}

/// A usual ttl is given in seconds, so what is left of it is, too.
fn format_left(left: Duration) -> String {
    match left.as_secs() {
        seconds @ ..1_000 => format!("{seconds}s"),
        _ => output::format_span(left),
    }
}

fn describe_state(holder: &HolderInfo) -> String {
    let mut parts = match holder.mode {
        _ if holder.revoked => vec!["revoked".to_owned()],
        Mode::Shared => vec!["shared".to_owned()],
        Mode::Permits { of } => vec![format!("{} of {of}", holder.holders)],
        _ => Vec::new(),
    };

    // Holders renew after a third of the ttl. A revoked lease can't be renewed.
    if let Some(left) = holder.expires_in.filter(|left| *left < holder.ttl / 2 && !holder.revoked) {
        parts.push(format!("silent for {}", output::format_span(holder.ttl - left)));
    }
    if holder.watchdog == Some(true) {
        parts.push("watchdog".to_owned());
    }
    if parts.is_empty() { "held".to_owned() } else { parts.join(", ") }
}

fn describe_expiry(holder: &HolderInfo) -> String {
    let expiry = match holder.expires_in.map(format_left) {
        Some(left) if holder.revoked => format!("expires in {left}"),
        Some(left) => format!("expires in {left} unless renewed"),
        None => "its expiry is unknown".to_owned(),
    };
    let watchdog = match holder.watchdog {
        Some(true) => "has a watchdog",
        Some(false) => "has no watchdog",
        None => "may have a watchdog",
    };
    format!("{}: {expiry} (ttl {:?}); {watchdog}", escape(holder.agent.as_str()), holder.ttl)
}
