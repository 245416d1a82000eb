//! `status`: how safe a cluster is, its agents, and what is wrong with them.

mod jobs;
mod silent_aliases;
mod summary;
mod survey;
mod wait;

use std::collections::BTreeSet;

use chrono::Datelike as _;
use leasehold::{
    diagnostics::{Diagnostic, user},
    errors::ReadError,
    http::json,
    leases::look_alike::escape,
    limits::tls::TLS_EXPIRY_WARNING,
    members::{MemberStatus, Slowdown, StatusReport},
};
use serde_json::{Value, json};

use self::survey::{Answer, StatusResult, Survey, has_quorum, statuses};
use crate::{
    args::StatusArgs,
    connect::Connector,
    error::{CliError, NO_MAJORITY},
    output::{self, Table},
    runtime,
};

pub(crate) const HELP: &str = "\
The summary begins with whether the cluster grants, and how many more failures
it survives. Lines with `!` say what is wrong, and what to do. The summary warns
if the cluster survives fewer failures than --expect or --voters-min implies,
or if the answering agents show that it has data directories, but would not
survive a power cut. It warns if the loss of one of several zones would stop the
cluster. It promises the opposite only if all voters have --zone, and then names
the zones with their votes. It warns of a failing query for DNS records, which
would block the next bootstrap. It also shows the time left of a bootstrap wait.
One line names the jobs that have failed or are overdue; see `leasehold jobs`.
None of these changes the exit code.
Without a quorum, it names the voters that must return, as far as the answering
agents know; those agents may only be cut off.

The connected agent asks the members that this command can't reach, as behind a
load balancer. The output names those members. `history` and `leave` reach
members in the same way.

Slow parts, with the times of the default profile:
  disk      a write takes three heartbeats (300 ms); it hangs after 4 s. The
            time shown is that of the last write in the past 10 s, or the time
            for which no write has ended
  link      a round trip between the leader and a member takes one heartbeat
            (100 ms; 500 ms with --profile wan)
  cut_link  a third agent relays the messages
  lookup    the running DNS lookup, or the last in the past minute, takes 1 s
Each agent also reports its own slow parts: in its log after 2 s, in /readyz, in
/v1/status and on its dashboard. Look at the leader first, because an idle
follower may not notice that its messages are relayed. Rust has Agent::slowdowns
and Client::slowdowns_of.

Fields of --json, for each agent: address, reachable. If it is reachable:
agent, node, cluster, version, format_version (the one that the cluster uses),
role, term, leader, has_quorum (whether it heard a majority of the voters a
moment ago), applied, behind (the committed log entries that it lacks), leases,
waiters, memory_used and memory_budget (in bytes; see `memory-budget`), durable,
stopped (the reason, or null), ttl_ms, certificate_expires (null without TLS,
and for an agent of another cluster), slowdowns, direct (false if another agent
has asked it), survives_zone_loss (null if unknown, or with one zone),
zone_votes (the reachable votes of each zone), warnings (of zones, name lookups
and a second cluster), and grants, grants_in_ms, failure_tolerance and
expected_failure_tolerance (all four null without a quorum).
Otherwise: detail, waiting_for, member (with its name, and voter). Fencing
tokens and node ids are strings, because many JSON parsers round large numbers.

A monitoring system should check that:
  - the exit code is 0, and grants is true;
  - failure_tolerance is at least expected_failure_tolerance;
  - every agent is reachable, stopped is null, has_quorum is true, and slowdowns
    is empty;
  - term is stable, because every election increases it;
  - certificate_expires is at least 30 days away;
  - memory_used is below 80 % of memory_budget;
  - in `leasehold members --json`, last_contact_ms is below 1000, and stalled_ms
    is null or below 60000;
  - in `leasehold jobs --json`, failed and overdue are false.

With --wait, the expected number of voters is the larger of --expect and
--voters-min, at most --voters-max, rounded down to an odd number. With --lan,
the command doesn't wait for learners that are asleep.

Exit codes: 0 if an agent in --connect is healthy: it heard a majority a moment
ago, and has caught up. 1 otherwise, and if agents of different clusters answer;
within 2 s on fast links. To check one agent, give only its address.
With --wait: 0 when the cluster is ready, and 1 at the timeout, with a message
that says what is missing.

Example:
  leasehold status --connect app:7100";

const START_WITH_DATA: &str = "start the missing agents with their data (with an empty directory, an agent is not its former member), \
    or check the network between them";
const START_IN_MEMORY: &str = "start the missing agents again, or check the network between them; if most voters have ended without data \
    directories, a new cluster forms when they run again, or when discovery lists others in their place";
const RECOVER: &str = "start those agents with their old data directories; if these are lost, see `leasehold disaster-recovery --help`";

/// Shows the given agents, and all other members that they know. Fails if none of the given agents is healthy, or if the wait times out.
pub(crate) async fn status(StatusArgs { wait, query }: StatusArgs) -> Result<(), CliError> {
    let connector = Connector::new(&query.connect, None)?;
    if let Some(limit) = wait {
        let (survey, result) = Box::pin(wait::until_ready(&connector, limit)).await;
        return print_survey(&survey, query.json).and(result);
    }
    let survey = Survey::take(&connector, async |_, _| {}).await;
    print_survey(&survey, query.json)?;
    match survey.failure {
        Some(failure) => Err(failure.error),
        None => check_health(&survey),
    }
}

fn print_survey(survey: &Survey, json: bool) -> Result<(), CliError> {
    let results = &survey.results;
    if results.is_empty() {
        return Ok(());
    }
    if json {
        return output::print_json_lines(
            results.iter().map(|(address, result)| status_json(survey, address, result)),
        );
    }
    status_table(survey).print()?;
    output::print_line(&summary::answer(survey))?;
    summary::describe_zones(survey).map_or(Ok(()), |line| output::print_line(&line))?;
    describe_cluster(survey).map_or(Ok(()), |line| output::print_line(&line))?;
    let indirect = results.iter().flat_map(|(_, result)| result).filter(|answer| !answer.is_direct);
    let indirect: Vec<&str> = indirect.map(|answer| answer.status.agent.as_str()).collect();
    if !indirect.is_empty() {
        output::print_line(&format!(
            "this host doesn't reach the address of {}; the connected agent has passed the status on",
            escape(&indirect.join(", "))
        ))?;
    }
    let of_agents = find_problems(survey).into_iter().map(|problem| problem.to_string());
    let mut problems = summary::find_problems(survey).into_iter().chain(of_agents);
    problems.try_for_each(|problem| output::print_line(&format!("! {problem}")))?;
    survey.jobs.as_ref().and_then(jobs::describe).map_or(Ok(()), |line| output::print_line(&line))
}

/// Whether this agent runs, and has not got the log entry that makes it a member yet.
fn is_joining(status: &StatusReport) -> bool {
    status.stopped.is_none() && !status.members.iter().any(|member| member.node == status.node)
}

/// Whether this agent lacks a majority, and its cluster has one.
fn is_cut_off(status: &StatusReport, results: &[(String, StatusResult)]) -> bool {
    let works = |other: &StatusReport| {
        other.cluster == status.cluster && other.is_healthy() && has_quorum(other, results)
    };
    status.stopped.is_none() && !status.has_quorum && statuses(results).any(|(_, other)| works(other))
}

fn describe_cut_off(status: &StatusReport) -> Diagnostic {
    let agent = user(&status.agent);
    if is_joining(status) {
        return Diagnostic::of(format!("{agent} at {} is joining the cluster", status.address))
            .help("if this lasts, see its log");
    }
    Diagnostic::of(format!(
        "{agent} at {} has no contact to the majority, which works without it",
        status.address
    ))
    .help("check the network between them")
}

/// Fails if none of the asked agents is healthy, or if another cluster has replaced theirs or is its rival.
fn check_health(survey: &Survey) -> Result<(), CliError> {
    let Survey { asked: asked_addresses, results, .. } = survey;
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
        return Err(CliError::new("the agents belong to different clusters")
            .detail(format!("agent {} belongs to cluster {}", one.agent, describe(one)))
            .detail(format!("agent {} belongs to cluster {}", other.agent, describe(other)))
            .help(
                "if the cluster was recovered by force, stop the agents of the earlier generation at once, \
                 or those of the recovery if it was a rehearsal; otherwise, give only addresses of one \
                 cluster",
            ));
    }
    if let Some(rival) = survey.health.as_ref().and_then(|health| health.rival_generation) {
        return Err(CliError::new("split brain after a disaster recovery")
            .because(format!(
                "the rival cluster {rival} (generation {}) has a quorum too",
                rival.generation()
            ))
            .help(
                "if the recovery was a rehearsal or a mistake, stop its agents; otherwise stop all agents \
                 of the earlier generation, and then start them again",
            ));
    }
    if asked.iter().any(|status| status.is_healthy() && has_quorum(status)) {
        return Ok(());
    }

    Err(CliError::new(match asked.iter().find(|status| status.stopped.is_none() && has_quorum(status)) {
        _ if asked.is_empty() => {
            Diagnostic::of("no agent answered").help("check that the agents run and can be reached")
        }
        Some(status) => Diagnostic::of(format!("agent {} lacks {} log entries", status.agent, status.behind))
            .help("wait until it has caught up"),
        None => match asked.iter().find(|status| is_cut_off(status, results)) {
            Some(status) => describe_cut_off(status),
            None => describe_missing_majority(survey, asked.iter().any(|status| status.durable)),
        },
    }))
}

/// Silence doesn't show that data is lost. Only a voter's address at which another node answers does.
fn describe_missing_majority(survey: &Survey, is_durable: bool) -> Diagnostic {
    let voters = || survey.members().filter(|member| member.voter);
    let is_replaced = |voter: &&MemberStatus| {
        let mut others = statuses(&survey.results).filter(|(_, status)| status.node != voter.node);
        survey.is_missing(voter) && others.any(|(address, _)| *address == voter.address)
    };
    let replaced: BTreeSet<String> = voters()
        .filter(is_replaced)
        .map(|voter| {
            format!(
                "{}: the agent there lacks the data of the voter with this address",
                escape(&voter.address)
            )
        })
        .collect();
    let is_lost = !replaced.is_empty() && 2 * replaced.len() >= voters().count();
    let is_silent = |result: &StatusResult| result.as_ref().is_err_and(|error| error.waiting_for().is_none());
    let doubt = survey.results.iter().any(|(_, result)| is_silent(result)) && !is_lost;
    let doubt = doubt.then_some("unless only this host is cut off from the agents that don't answer");
    let details = doubt.into_iter().chain(replaced.iter().map(String::as_str));
    details.fold(Diagnostic::of(NO_MAJORITY), Diagnostic::detail).help(match (is_durable, is_lost) {
        (false, _) => START_IN_MEMORY,
        (true, false) => START_WITH_DATA,
        (true, true) => RECOVER,
    })
}

/// The role of an agent, or why it has none now.
fn describe_role(status: &StatusReport) -> String {
    match status {
        StatusReport { stopped: Some(_), .. } => "stopped".to_owned(),
        StatusReport { has_quorum: false, .. } if is_joining(status) => "joining".to_owned(),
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

fn voter_or_learner(member: &MemberStatus) -> &'static str {
    if member.voter { "voter" } else { "learner" }
}

fn status_table(survey: &Survey) -> Table {
    let results = &survey.results;
    let has_tls = results.iter().any(|(_, result)| matches!(result, Ok(Answer { expiry: Some(_), .. })));
    let generations: BTreeSet<_> = statuses(results).map(|(_, status)| status.cluster.generation()).collect();
    let has_generations = generations.len() > 1;
    let mut header = vec!["AGENT", "ADDRESS", "ROLE", "BEHIND", "STORAGE", "VERSION", "CERT UNTIL"];
    header.extend(has_generations.then_some("GENERATION"));
    let mut table = Table::new(&header);
    for (address, result) in results {
        match result {
            Ok(Answer { status, expiry, is_direct, .. }) => table.add_row(
                [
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
                ]
                .into_iter()
                .chain(has_generations.then(|| status.cluster.generation().to_string())),
            ),
            Err(error) if error.waiting_for().is_some() => {
                table.add_row(["?".to_owned(), address.clone(), "starting".to_owned()]);
            }
            Err(_) => table.add_row(match survey.member_at(address) {
                Some(member) => [
                    member.agent.clone(),
                    address.clone(),
                    format!("{}, no answer", voter_or_learner(member)),
                ],
                None => ["?".to_owned(), address.clone(), "no answer".to_owned()],
            }),
        }
    }
    table
}

/// The state that all agents share, according to the one that has applied most.
fn describe_cluster(survey: &Survey) -> Option<String> {
    let status = survey.latest.as_ref()?;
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
fn find_problems(survey: &Survey) -> Vec<Diagnostic> {
    let results = &survey.results;
    let mut problems = Vec::new();
    for (address, result) in results {
        if let Some(wait) = result.as_ref().err().and_then(ReadError::waiting_for) {
            problems.push(Diagnostic::of(format!("{address} is starting")).because(wait));
            continue;
        }
        match result {
            Err(ReadError::Unavailable { detail }) => {
                let silence = Diagnostic::of(format!("{address} doesn't answer")).because(detail);
                problems.push(silence.or_help("check that the agent runs, and the network to it"));
            }
            Err(error) => problems.push(Diagnostic::of(address).because(error)),
            Ok(Answer { status, expiry, .. }) => {
                let agent = user(&status.agent);
                if is_cut_off(status, results) {
                    problems.push(describe_cut_off(status));
                }
                if let Some(reason) = &status.stopped {
                    let stop = Diagnostic::of(format!("{agent} has stopped ({reason})"));
                    problems.push(stop.help("fix the cause, and start it again"));
                }
                let remaining =
                    expiry.map(|expiry| (expiry - runtime::wall_clock()).to_std().unwrap_or_default());
                if let Some(remaining) = remaining.filter(|remaining| *remaining < TLS_EXPIRY_WARNING) {
                    let span = output::format_span(remaining);
                    let remedy = format!(
                        "issue a new one with `leasehold certs issue {agent} --dir DIR --replace`, and copy it to the agent; if its log names an intermediate certificate, replace that one"
                    );
                    problems.push(
                        Diagnostic::of(format!("the certificate of {agent} expires in {span}")).help(remedy),
                    );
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
    problems.extend(slow.iter().map(|slowdown| Diagnostic::of(escape(&slowdown.to_string()).to_string())));
    problems
}

fn status_json(survey: &Survey, address: &str, result: &StatusResult) -> Value {
    match result {
        Ok(Answer { status, expiry, slowdowns, is_direct }) => {
            let mut json = json::status_with_health(status, survey.health_for(status));
            json["slowdowns"] = slowdowns.iter().map(json::slowdown).collect();
            json["address"] = address.into();
            json["reachable"] = true.into();
            json["direct"] = (*is_direct).into();
            json["certificate_expires"] = expiry.map(json::time).into();
            json
        }
        Err(error) => {
            json!({
                "address": address,
                "reachable": false,
                "detail": error.to_string(),
                "waiting_for": error.waiting_for(),
                "member": survey.member_at(address).map(json::member_status),
            })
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
