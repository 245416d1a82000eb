//! `status`: the agents of a cluster, and what is wrong with them.

use std::{collections::BTreeSet, pin::pin, time::Duration};

use chrono::{DateTime, Datelike as _, Utc};
use futures_util::future::{join, join_all};
use leasehold::{
    Client, Clock as _, MemberStatus, ReadError, StatusReport, SystemClock, http::json,
    limits::TLS_EXPIRY_WARNING, look_alike::escape, members::Slowdown,
};
use serde_json::{Value, json};

use crate::{
    args::QueryArgs,
    connect::Connector,
    error::{CliError, NO_MAJORITY, NO_MAJORITY_IN_MEMORY},
    output::{self, Table},
    runtime::{self, Either, select2},
};

/// `status` takes at most about this long, also if agents are silent. A cluster with long timeouts or slow links gets more time.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_800);
/// The time for finding the first agent. The rest is for the others.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_400);
/// A new connection with TLS and its first answer take this many round trips, and one more is spare.
const ROUND_TRIPS: u32 = 5;
/// A round trip that is longer by this much belongs to another link, and not to jitter.
const SLOWER_LINK: Duration = Duration::from_millis(100);
/// How long the address of a member may be silent until the connected agent asks it as well.
const DIRECT_WAIT: Duration = Duration::from_millis(100);

/// What an agent has answered.
struct Answer {
    status: StatusReport,
    /// The expiry of the certificate that it presented.
    expiry: Option<DateTime<Utc>>,
    slowdowns: Vec<Slowdown>,
    /// Whether it has answered at its address. Otherwise another agent has passed the answer on.
    is_direct: bool,
}

type StatusResult = Result<Answer, ReadError>;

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
    // The wait for mDNS says nothing about the agents.
    let start = if connector.uses_lan() { SystemClock.now() } else { start };
    // A cluster with longer timeouts has a slower network.
    let within = STATUS_TIMEOUT.max(client.timing().election_timeout_max * 2);
    let remaining =
        || within.saturating_sub(SystemClock.now().since(start)).max(client.timing().election_timeout_min);
    let silent = || ReadError::Unavailable {
        detail: format!(
            "no answer within {} ms; check that the agent runs, and the network to it",
            json::milliseconds(within + ROUND_TRIPS * client.round_trip())
        ),
    };
    let mut asked: BTreeSet<String> = client.hosts().into_iter().collect();
    let first = timeout_on_links(&client, remaining(), client.status()).await.ok_or_else(silent)??;
    let addresses: BTreeSet<String> =
        first.members.iter().map(|member| member.address.clone()).chain(asked.iter().cloned()).collect();
    let requests = addresses.into_iter().map(async |address| {
        let answer = {
            let mut direct = pin!(async {
                let answer = timeout_on_links(&client, remaining(), ask(&client, &address)).await;
                answer.unwrap_or_else(|| Err(silent()))
            });
            let indirect = ask_through_agent(&client, &first.members, &address);
            let mut indirect = pin!(timeout_on_links(&client, remaining(), indirect));
            let (direct, indirect) = match select2(direct.as_mut(), indirect.as_mut()).await {
                Either::First(direct) if is_final(&direct, &first, asked.contains(&address)) => {
                    (direct, None)
                }
                Either::First(direct) => (direct, indirect.await.flatten()),
                Either::Second(indirect) => (direct.await, indirect.flatten()),
            };
            indirect.filter(|_| !is_final(&direct, &first, asked.contains(&address))).map_or(direct, Ok)
        };
        (address, answer)
    });
    let mut results = join_all(requests).await;
    client.close().await;
    remove_aliases(&mut results, &mut asked);
    print_statuses(&results, args.json)?;
    check_health(&asked, &results)
}

/// Whether this answer from a member's address counts. In the network of this host, the address may belong to something else.
fn is_final(direct: &StatusResult, first: &StatusReport, is_asked: bool) -> bool {
    direct.as_ref().is_ok_and(|answer| is_asked || answer.status.cluster == first.cluster)
}

/// Lets the connected agent ask the member with this address. A load balancer or a NAT may be this host's only way to the cluster.
async fn ask_through_agent(client: &Client, members: &[MemberStatus], address: &str) -> Option<Answer> {
    runtime::sleep(DIRECT_WAIT).await;
    // A member that has lost its data is listed twice for a while.
    let requests = members.iter().filter(|member| member.address == address).map(async |member| {
        let (status, slowdowns) =
            join(client.status_of_member(member.node), client.slowdowns_of_member(member.node)).await;
        Some(Answer {
            status: status.ok()?,
            expiry: None,
            slowdowns: slowdowns.unwrap_or_default(),
            is_direct: false,
        })
    });
    join_all(requests).await.into_iter().flatten().next()
}

/// A timeout that grows with the round trip. The client may measure a slow link only while it connects over it.
async fn timeout_on_links<T>(
    client: &Client,
    within: Duration,
    answer: impl Future<Output = T>,
) -> Option<T> {
    let (start, mut answer) = (SystemClock.now(), pin!(answer));
    loop {
        let limit = within + ROUND_TRIPS * client.round_trip();
        let left = limit.checked_sub(SystemClock.now().since(start))?;
        if let Some(answer) = runtime::timeout(left, answer.as_mut()).await {
            return Some(answer);
        }
    }
}

fn print_statuses(results: &[(String, StatusResult)], json: bool) -> Result<(), CliError> {
    if json {
        return output::print_json_lines(
            results.iter().map(|(address, result)| status_json(address, result)),
        );
    }
    status_table(results).print()?;
    describe_cluster(results).map_or(Ok(()), |line| output::print_line(&line))?;
    let indirect = results.iter().flat_map(|(_, result)| result).filter(|answer| !answer.is_direct);
    let indirect: Vec<&str> = indirect.map(|answer| answer.status.agent.as_str()).collect();
    if !indirect.is_empty() {
        output::print_line(&format!(
            "this host doesn't reach the address of {}; the connected agent has passed the status on",
            escape(&indirect.join(", "))
        ))?;
    }
    find_problems(results).iter().try_for_each(|problem| output::print_line(&format!("! {problem}")))
}

/// Shows agents that have no cluster yet, and returns the error of the command. `None` if there is no such agent.
async fn show_waiting_agents(connector: &Connector, json: bool) -> Result<Option<CliError>, CliError> {
    let Some(builder) = connector.builder() else { return Ok(None) };
    let asked = builder.short_lived().connect_within(STATUS_TIMEOUT - CONNECT_TIMEOUT).statuses().await;
    let answer = |status| Answer { status, expiry: None, slowdowns: Vec::new(), is_direct: true };
    let results: Vec<(String, StatusResult)> =
        asked.into_iter().flatten().map(|(address, result)| (address, result.map(answer))).collect();
    let Some(wait) = results.iter().find_map(|(_, result)| result.as_ref().err()?.waiting_for()) else {
        return Ok(None);
    };
    print_statuses(&results, json)?;
    Ok(Some(CliError::new(format!("no agent is ready: {wait}"))))
}

async fn ask(client: &Client, address: &str) -> StatusResult {
    let ask_once = || join(client.status_of(address), client.slowdowns_of(address));
    let known_round_trip = client.round_trip();
    let (status, slowdowns) = match ask_once().await {
        // Its own timeout was set for a quicker link.
        (Err(_), _) if client.round_trip() > known_round_trip + SLOWER_LINK => ask_once().await,
        answers => answers,
    };
    let expiry = client.certificate_of(address).map(|certificate| certificate.expires);
    // An agent of another cluster tells only its status.
    Ok(Answer { status: status?, expiry, slowdowns: slowdowns.unwrap_or_default(), is_direct: true })
}

fn statuses(results: &[(String, StatusResult)]) -> impl Iterator<Item = (&String, &StatusReport)> {
    results.iter().filter_map(|(address, result)| Some((address, &result.as_ref().ok()?.status)))
}

/// Keeps one result for each agent: that at its own address, which counts as asked if a name for it was.
fn remove_aliases(results: &mut Vec<(String, StatusResult)>, asked: &mut BTreeSet<String>) {
    let mut aliases = BTreeSet::new();
    for (address, status) in statuses(results) {
        let same = statuses(results)
            .filter(|(_, other)| (other.cluster, other.node) == (status.cluster, status.node));
        let kept = same.map(|(at, _)| at).min_by_key(|at| **at != status.address).unwrap_or(address);
        if kept != address {
            aliases.insert(address.clone());
            asked.extend(asked.contains(address).then(|| kept.clone()));
        }
    }
    results.retain(|(address, _)| !aliases.contains(address));
}

/// Whether the agent belongs to a majority. One that hears a leader of release 0.1.1 may not know that this one has lost it.
fn has_quorum(status: &StatusReport, results: &[(String, StatusResult)]) -> bool {
    let mut leaders = statuses(results).filter(|(_, other)| Some(other.node) == status.leader);
    status.has_quorum && leaders.all(|(_, leader)| leader.has_quorum)
}

/// Whether this agent lacks a majority, and its cluster has one.
fn is_cut_off(status: &StatusReport, results: &[(String, StatusResult)]) -> bool {
    let works = |other: &StatusReport| {
        other.cluster == status.cluster && other.is_healthy() && has_quorum(other, results)
    };
    status.stopped.is_none() && !status.has_quorum && statuses(results).any(|(_, other)| works(other))
}

fn describe_cut_off(status: &StatusReport) -> String {
    format!(
        "{} at {} has no contact to the majority, which works without it; check the network between them",
        status.agent, status.address
    )
}

/// Fails if none of the asked agents is healthy, or if another cluster has replaced theirs.
fn check_health(
    asked_addresses: &BTreeSet<String>,
    results: &[(String, StatusResult)],
) -> Result<(), CliError> {
    let statuses = || statuses(results);
    let has_quorum = |status| has_quorum(status, results);
    let asked: Vec<&StatusReport> = statuses()
        .filter(|(address, _)| asked_addresses.contains(*address))
        .map(|(_, status)| status)
        .collect();
    // An agent of another cluster may have taken over the address of a lost member. That is no reason to fail.
    let other_cluster = asked.iter().find_map(|status| {
        let is_later = |other: &StatusReport| other.cluster.generation() > status.cluster.generation();
        let mut others = statuses().filter(|(_, other)| other.cluster != status.cluster);
        Some((
            status,
            others.find(|(address, other)| asked_addresses.contains(*address) || is_later(other))?.1,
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
    let no_majority =
        if asked.iter().any(|status| status.durable) { NO_MAJORITY } else { NO_MAJORITY_IN_MEMORY };
    Err(CliError::new(match asked.iter().find(|status| status.stopped.is_none() && has_quorum(status)) {
        _ if asked.is_empty() => "no agent answered; check that the agents run and can be reached".to_owned(),
        Some(status) => {
            format!("agent {} lacks {} log entries; wait until it has caught up", status.agent, status.behind)
        }
        None => match asked.iter().find(|status| is_cut_off(status, results)) {
            Some(status) => describe_cut_off(status),
            None if results.iter().any(|(_, result)| result.is_err()) => {
                format!("unless only this host is cut off from the agents that don't answer, {no_majority}")
            }
            None => no_majority.to_owned(),
        },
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
    let has_tls = results.iter().any(|(_, result)| matches!(result, Ok(Answer { expiry: Some(_), .. })));
    let mut table = Table::new(&["AGENT", "ADDRESS", "ROLE", "BEHIND", "STORAGE", "VERSION", "CERT UNTIL"]);
    for (address, result) in results {
        match result {
            Ok(Answer { status, expiry, is_direct, .. }) => table.add_row([
                status.agent.to_string(),
                address.clone(),
                describe_role(status),
                status.behind.to_string(),
                if status.durable { "disk" } else { "memory" }.to_owned(),
                status.version.clone(),
                expiry.map_or_else(
                    || if has_tls || !is_direct { "unknown" } else { "none" }.to_owned(),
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
    let (_, status) = statuses(results).max_by_key(|(_, status)| (status.has_quorum, status.applied))?;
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
            Ok(Answer { status, expiry, .. }) => {
                let agent = &status.agent;
                problems.extend(is_cut_off(status, results).then(|| describe_cut_off(status)));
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
    // Both ends report a link, and the leader reports the disks of others.
    let mut slow: Vec<&Slowdown> = Vec::new();
    for slowdown in results.iter().flat_map(|(_, result)| result).flat_map(|answer| &answer.slowdowns) {
        if !slow.iter().any(|known| known.is_same_part(slowdown)) {
            slow.push(slowdown);
        }
    }
    problems.extend(slow.iter().map(|slowdown| escape(&slowdown.to_string()).to_string()));
    problems
}

fn status_json(address: &str, result: &StatusResult) -> Value {
    match result {
        Ok(Answer { status, expiry, slowdowns, is_direct }) => {
            let mut json = json::status(status);
            json["slowdowns"] = slowdowns.iter().map(json::slowdown).collect();
            json["address"] = address.into();
            json["reachable"] = true.into();
            json["direct"] = (*is_direct).into();
            json["certificate_expires"] = expiry.map(json::time).into();
            json
        }
        Err(error) => {
            json!({ "address": address, "reachable": false, "detail": error.to_string(), "waiting_for": error.waiting_for() })
        }
    }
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
