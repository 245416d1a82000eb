//! `status`, `holder` and `leases`: read-only queries.

use std::{collections::BTreeSet, time::Duration};

use chrono::{DateTime, Datelike as _, Utc};
use leasehold::{
    Clock as _, HolderInfo, Mode, Name, ReadError, StatusReport, SystemClock, WaiterInfo, http::json,
    limits::TLS_EXPIRY_WARNING, look_alike::escape,
};
use serde_json::{Value, json};

use crate::{
    args::{HolderArgs, LeasesArgs, QueryArgs},
    connect::{Connector, connect},
    error::{CliError, NO_MAJORITY, NO_MAJORITY_IN_MEMORY},
    output::{self, Table},
    runtime,
};

/// `status` takes at most about this long, also if agents are silent. A cluster with long timeouts gets more time.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_800);
/// The time for finding the first agent. The rest is for the others.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_400);
/// The number of leases in one request.
const PAGE_SIZE: usize = 1_000;

/// An agent's status, and the expiry of the certificate that it presented.
type StatusResult = Result<(StatusReport, Option<DateTime<Utc>>), ReadError>;

/// Shows the given agents, and all other members that they know. Fails if none of the given agents is healthy.
pub(crate) async fn status(args: QueryArgs) -> Result<(), CliError> {
    let start = SystemClock.now();
    let connector = Connector::new(&args.connect, None)?;
    let client =
        match connector.connect(|builder| builder.short_lived().connect_within(CONNECT_TIMEOUT)).await {
            Ok(client) => client,
            Err(failure) => {
                return Err(show_waiting_agents(&connector, args.json).await?.unwrap_or(failure.error));
            }
        };
    // A cluster with longer timeouts has a slower network.
    let within = STATUS_TIMEOUT.max(client.timing().election_timeout_max * 2);
    let remaining =
        || within.saturating_sub(SystemClock.now().since(start)).max(client.timing().election_timeout_min);
    let silent = || ReadError::Unavailable {
        detail: format!(
            "no answer within {} ms; check that the agent runs, and the network to it",
            json::milliseconds(within)
        ),
    };
    let mut addresses: BTreeSet<String> = client.addresses().iter().cloned().collect();
    let first = runtime::timeout(remaining(), client.status()).await.ok_or_else(silent)??;
    addresses.extend(first.members.into_iter().map(|member| member.address));
    let requests = addresses.into_iter().map(async |address| {
        let status = runtime::timeout(remaining(), client.status_of(&address)).await;
        let status = status.unwrap_or_else(|| Err(silent()));
        let expiry = client.certificate_of(&address).map(|certificate| certificate.expires);
        (address, status.map(|status| (status, expiry)))
    });
    let results = futures_util::future::join_all(requests).await;
    client.close().await;
    print_statuses(&results, args.json)?;
    check_health(client.addresses(), &results)
}

fn print_statuses(results: &[(String, StatusResult)], json: bool) -> Result<(), CliError> {
    if json {
        return output::print_json_lines(
            results.iter().map(|(address, result)| status_json(address, result)),
        );
    }
    status_table(results).print()?;
    describe_cluster(results).map_or(Ok(()), |line| output::print_line(&line))?;
    find_problems(results).iter().try_for_each(|problem| output::print_line(&format!("! {problem}")))
}

/// Shows agents that have no cluster yet, and returns the error of the command. `None` if there is no such agent.
async fn show_waiting_agents(connector: &Connector, json: bool) -> Result<Option<CliError>, CliError> {
    let Some(builder) = connector.builder() else { return Ok(None) };
    let asked = builder.short_lived().connect_within(STATUS_TIMEOUT - CONNECT_TIMEOUT).statuses().await;
    let without_expiry =
        |(address, result): (_, Result<_, _>)| (address, result.map(|status| (status, None)));
    let results: Vec<(String, StatusResult)> = asked.into_iter().flatten().map(without_expiry).collect();
    let Some(wait) = results.iter().find_map(|(_, result)| result.as_ref().err()?.waiting_for()) else {
        return Ok(None);
    };
    print_statuses(&results, json)?;
    Ok(Some(CliError::new(format!("no agent is ready: {wait}"))))
}

/// Fails if none of the asked agents is healthy, or if another cluster has replaced theirs.
fn check_health(asked_addresses: &[String], results: &[(String, StatusResult)]) -> Result<(), CliError> {
    let statuses =
        || results.iter().filter_map(|(address, result)| Some((address, &result.as_ref().ok()?.0)));
    // An agent still hears a leader that has lost the majority, from time to time.
    let has_quorum = |status: &StatusReport| {
        let mut leaders = statuses().filter(|(_, other)| Some(other.node) == status.leader);
        status.has_quorum && leaders.all(|(_, leader)| leader.has_quorum)
    };
    let asked: Vec<&StatusReport> = statuses()
        .filter(|(address, _)| asked_addresses.contains(address))
        .map(|(_, status)| status)
        .collect();
    // An agent of another cluster may have taken over the address of a lost member. That is no reason to fail.
    let other_cluster = asked.iter().find_map(|status| {
        let is_later = |other: &StatusReport| other.cluster.generation() > status.cluster.generation();
        let mut others = statuses().filter(|(_, other)| other.cluster != status.cluster);
        Some((
            status,
            others.find(|(address, other)| asked_addresses.contains(address) || is_later(other))?.1,
        ))
    });
    if let Some((one, other)) = other_cluster {
        let describe = |status: &StatusReport| {
            format!("{} (generation {})", status.cluster, status.cluster.generation())
        };
        return Err(CliError::new(format!(
            "agent {} belongs to cluster {}, but agent {} to {}; if the cluster was recovered by force, stop the agents of the earlier generation at once; otherwise, give only addresses of one cluster",
            one.agent,
            describe(one),
            other.agent,
            describe(other),
        )));
    }
    if asked.iter().any(|status| status.is_healthy() && has_quorum(status)) {
        return Ok(());
    }
    Err(CliError::new(match asked.iter().find(|status| status.stopped.is_none() && has_quorum(status)) {
        _ if asked.is_empty() => "no agent answered; check that the agents run and can be reached".to_owned(),
        Some(status) => {
            format!("agent {} lacks {} log entries; wait until it has caught up", status.agent, status.behind)
        }
        None if asked.iter().all(|status| !status.durable) => NO_MAJORITY_IN_MEMORY.to_owned(),
        None => NO_MAJORITY.to_owned(),
    }))
}

/// The role of an agent, or why it has none now.
fn describe_role(status: &StatusReport) -> String {
    match status {
        StatusReport { stopped: Some(_), .. } => "stopped".to_owned(),
        StatusReport { has_quorum: false, .. } => "no majority".to_owned(),
        StatusReport { role, .. } => role.to_string(),
    }
}

/// A size in KiB or MiB, rounded to one decimal place.
fn format_size(bytes: u64) -> String {
    let (unit, name) = if bytes < 1 << 20 { (1 << 10, "KiB") } else { (1 << 20, "MiB") };
    let tenths = (u128::from(bytes) * 10 + unit / 2) / unit;
    match (tenths / 10, tenths % 10) {
        (whole, 0) => format!("{whole} {name}"),
        (whole, tenths) => format!("{whole}.{tenths} {name}"),
    }
}

fn status_table(results: &[(String, StatusResult)]) -> Table {
    let has_tls = results.iter().any(|(_, result)| matches!(result, Ok((_, Some(_)))));
    let mut table = Table::new(&["AGENT", "ADDRESS", "ROLE", "BEHIND", "STORAGE", "VERSION", "CERT UNTIL"]);
    for (address, result) in results {
        match result {
            Ok((status, expiry)) => table.add_row([
                status.agent.to_string(),
                address.clone(),
                describe_role(status),
                status.behind.to_string(),
                if status.durable { "disk" } else { "memory" }.to_owned(),
                status.version.clone(),
                expiry.map_or_else(
                    || if has_tls { "unknown" } else { "none" }.to_owned(),
                    // A certificate from a secret has the last date that X.509 can express.
                    |time| {
                        if time.year() < 9999 {
                            output::format_date(time).to_string()
                        } else {
                            "no end".to_owned()
                        }
                    },
                ),
            ]),
            Err(error) if error.waiting_for().is_some() => {
                table.add_row(["?".to_owned(), address.clone(), "starting".to_owned()]);
            }
            Err(_) => table.add_row(["?".to_owned(), address.clone(), "no answer".to_owned()]),
        }
    }
    table
}

/// The state that all agents share, according to the one that has applied most.
fn describe_cluster(results: &[(String, StatusResult)]) -> Option<String> {
    let statuses = results.iter().filter_map(|(_, result)| Some(&result.as_ref().ok()?.0));
    let status = statuses.max_by_key(|status| (status.has_quorum, status.applied))?;
    Some(format!(
        "cluster {}, term {}\nleases: {}, waiters: {}, memory: {} of {}",
        status.cluster,
        status.term,
        status.leases,
        status.waiters,
        format_size(status.memory_used),
        format_size(status.memory_budget)
    ))
}

/// The problems of single agents, and their remedies.
fn find_problems(results: &[(String, StatusResult)]) -> Vec<String> {
    let mut problems = Vec::new();
    for (address, result) in results {
        if let Some(wait) = result.as_ref().err().and_then(ReadError::waiting_for) {
            problems.push(format!("{address} is starting: {wait}"));
            continue;
        }
        match result {
            Err(ReadError::Unavailable { detail }) => {
                problems.push(format!("{address} doesn't answer: {detail}"))
            }
            Err(error) => problems.push(format!("{address}: {error}")),
            Ok((status, expiry)) => {
                let agent = &status.agent;
                if let Some(reason) = &status.stopped {
                    problems
                        .push(format!("{agent} has stopped ({reason}); fix the cause, and start it again"));
                }
                let remaining =
                    expiry.map(|expiry| (expiry - runtime::wall_clock()).to_std().unwrap_or_default());
                if let Some(remaining) = remaining.filter(|remaining| *remaining < TLS_EXPIRY_WARNING) {
                    problems.push(format!(
                        "the certificate of {agent} expires in {}; issue a new one with `leasehold certs issue {agent} \
                         --dir DIR --replace`, and copy it to the agent",
                        output::format_span(remaining)
                    ));
                }
            }
        }
    }
    problems
}

fn status_json(address: &str, result: &StatusResult) -> Value {
    match result {
        Ok((status, expiry)) => {
            let mut json = json::status(status);
            json["address"] = address.into();
            json["reachable"] = true.into();
            json["certificate_expires"] = expiry.map(json::time).into();
            json
        }
        Err(error) => {
            json!({ "address": address, "reachable": false, "detail": error.to_string(), "waiting_for": error.waiting_for() })
        }
    }
}

/// Shows everything about one name.
pub(crate) async fn holder(args: HolderArgs) -> Result<(), CliError> {
    let name = Name::new(&args.name).map_err(CliError::usage)?;
    let client = connect(&args.query.connect, None).await?;
    let report = client.inspect(name.as_str()).await?;
    client.close().await;
    if args.query.json {
        return output::print_line(&crate::aliases::with_old_keys(json::name(&report)).to_string());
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
            delay.agent, delay.token, delay.delay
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
    Table::new(&["NAME", "HOLDER", "TOKEN", "HELD FOR", "WAITERS", "STATE"])
}

fn add_lease(table: &mut Table, name: &Name, holder: &HolderInfo) {
    let held_for = runtime::wall_clock().signed_duration_since(holder.since);
    let state = match holder.mode {
        _ if holder.revoked => "revoked".to_owned(),
        Mode::Shared => "shared".to_owned(),
        Mode::Permits { of } => format!("{} of {of}", holder.holders),
        _ => "held".to_owned(),
    };
    table.add_row([
        name.to_string(),
        holder.agent.to_string(),
        holder.token.to_string(),
        // The clocks of this machine and of the leader can differ.
        output::format_span(held_for.to_std().unwrap_or_default()),
        holder.waiters.to_string(),
        state + &output::set_suffix(holder.set.as_ref()),
    ]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_rounded_to_the_nearest_tenth() {
        for (bytes, text) in [
            (0, "0 KiB"),
            (1_030, "1 KiB"),
            (1_536, "1.5 KiB"),
            (1 << 20, "1 MiB"),
            ((1 << 20) + 60_000, "1.1 MiB"),
            (256 << 20, "256 MiB"),
            (u64::MAX, "17592186044416 MiB"),
        ] {
            assert_eq!(format_size(bytes), text);
        }
    }
}
