//! `members`, `promote`, `remove` and `leave`: the membership of the cluster.

use std::time::Duration;

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use leasehold::{
    Client,
    diagnostics::Diagnostic,
    errors::{MemberError, ReadError},
    http,
    members::{ClusterHealth, MemberReport, MemberRole, MemberStatus},
};
use serde_json::json;

use crate::{
    args::{MemberArgs, QueryArgs, VoterArgs},
    connect::connect,
    error::{CliError, NO_MAJORITY},
    output::{self, Table, counted},
    runtime,
};

pub(crate) const MEMBERS_HELP: &str = "\
LAST CONTACT is the age of the last message that the member has acknowledged to
the leader, and BEHIND the number of log entries that it lacks. ZONE is its
--zone, or else the host of its address; without any --zone, that column is left
out. Lines with `!` say what is wrong with a member, and what to do.

A \"learner only\" never votes: it has --learner-only, or it is the agent of
per_host() on a host without worker processes. A voter that \"wants no vote\" has
stopped, or has no worker processes, and votes until a learner can take over.

To give an agent with a data directory another name or address:
  1. Stop it.
  2. Change --name and the certificate, or --listen and --advertise. If the lists
     have addresses, restart the other agents in turn with the new one in theirs.
  3. Start it with its data directory.
  4. Run `leasehold status --wait 2m` with the new address in --connect.
  5. Change the address in the settings of the clients.
Agents know each other by node id, so several can move at once, or swap their
addresses. If a DNS name leads to another host, there is nothing to do: agents
resolve it again when its host is silent or another agent answers.

An agent with the name or address of a running member waits outside the cluster,
and logs why. That happens when a replaced machine returns: stop one of the two.

Fields of --json, for each member: agent, node, address, role (leader, follower
or learner), may_vote, last_contact_ms (or null), log_index, behind, stalled_ms
(or null), problem (why the leader can't connect to it, or null), zone (null if
the leader doesn't know it).

Without a majority, the command prints the last known members after 5 s, with
exit code 1. Then it shows only agent, node, address and role (voter or
learner).

Example:
  leasehold members --connect app:7100";

pub(crate) const PROMOTE_HELP: &str = "\
The leader promotes learners by itself while there are fewer voters than
--voters-max. This command promotes one at once. Exit code 1 if the learner
isn't ready yet, or if there are enough voters.

An even number of voters survives no more failures than one voter less, and
needs --yes.

Example:
  leasehold promote agent-4 --yes --connect app:7100";

pub(crate) const REMOVE_HELP: &str = "\
The leader removes dead members by itself (see --dead-after and --forget-after
of `agent`), except for durable agents that a cluster with agents in memory
needs. This command removes one at once. Exit code 1 if the member can be
reached (use `leave`), or if the others would lose their majority. A member
that comes back joins again.

Example:
  leasehold remove agent-4 --connect app:7100";

pub(crate) const LEAVE_HELP: &str = "\
The agent ends its leases, hands over leadership, leaves the cluster and
exits with code 0. Exit code 1 if it can't leave within 10 s because the
cluster needs its vote; then it keeps running, without its leases. The only
voter waits some seconds for a member that can take over, and is refused if none
comes: stop it instead.

If no other agent can take over its vote, and the cluster survives fewer
failures without it, this needs --yes. A dead voter doesn't prevent it while a
majority is connected: both lose their votes in one change.

Example:
  leasehold leave agent-4 --connect app:7100";

/// How long `members` looks for a leader with a majority. An election takes less.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How many of the given agents are asked for the zones, beside the leader.
const ZONE_SOURCES_MAX: usize = 4;

/// Lists the members as the leader sees them. Without a majority, lists the last known ones, and fails.
pub(crate) async fn members(args: QueryArgs) -> Result<(), CliError> {
    let client = connect(&args.connect, None).await?;
    let Some(members) = runtime::timeout(LEADER_TIMEOUT, members_with_majority(&client)).await else {
        let status = client.status().await?;
        client.close().await;
        print_last_known(&status.members, args.json)?;
        return Err(CliError::new("these are the last known members").because(NO_MAJORITY));
    };
    let members = members?;
    let health = ask_for_zones(&client, &members).await;
    client.close().await;
    if args.json {
        let members = members.iter().map(|member| http::json::member_with_zone(member, health.as_ref()));
        return output::print_json_lines(members);
    }
    let zones = health.map(|health| health.zones).unwrap_or_default();

    // A zone without a label is the host in the address. A column with only those would make each line wrap.
    let has_labels = members.iter().any(|member| {
        let host = member.address.rsplit_once(':').map_or(member.address.as_str(), |(host, _)| host);
        zones.get(&member.node).is_some_and(|zone| zone != host)
    });
    let header = ["AGENT", "ADDRESS", "ROLE", "LAST CONTACT", "BEHIND", "NODE", "ZONE"];
    let columns = if has_labels { header.len() } else { header.len() - 1 };

    let mut table = Table::new(&header[..columns]);
    for member in &members {
        let last_contact = member.last_contact;
        let cells = [
            member.agent.clone(),
            member.address.clone(),
            match member.role {
                role if member.may_vote => role.to_string(),
                MemberRole::Learner => "learner only".to_owned(),
                role => format!("{role}, wants no vote"),
            },
            match last_contact {
                None => "none yet".to_owned(),
                Some(ago) if ago < Duration::from_secs(1) => format!("{} ms ago", ago.as_millis()),
                Some(ago) => format!("{} ago", output::format_span(ago)),
            },
            // A new leader doesn't know what a silent member has.
            last_contact.map_or("?".to_owned(), |_| member.behind.to_string()),
            member.node.to_string(),
            zones.get(&member.node).map_or("?", String::as_str).to_owned(),
        ];
        table.add_row(cells.into_iter().take(columns));
    }
    table.print()?;
    let mut problems = members.iter().filter_map(|member| describe_problem(member, &members));
    problems.try_for_each(|problem| output::print_line(&problem))
}

/// The first answer with zones. This host may not reach the leader's address.
async fn ask_for_zones(client: &Client, members: &[MemberReport]) -> Option<ClusterHealth> {
    let leader = members.iter().filter(|member| member.role == MemberRole::Leader);
    let given = client.hosts().into_iter().take(ZONE_SOURCES_MAX);
    let addresses = Vec::from_iter(leader.map(|leader| leader.address.clone()).chain(given));

    let mut answers = FuturesUnordered::from_iter(addresses.iter().map(|at| client.cluster_health_at(at)));
    while let Some(answer) = answers.next().await {
        // A stale address can lead to another cluster.
        if let Ok(health) = answer
            && members.iter().any(|member| health.zones.contains_key(&member.node))
        {
            return Some(health);
        }
    }
    None
}

/// The problem of a member, and its remedy.
fn describe_problem(member: &MemberReport, members: &[MemberReport]) -> Option<String> {
    let MemberReport { agent, problem, stalled_for, behind, .. } = member;
    let last_contact = |member: &MemberReport| member.last_contact.unwrap_or(Duration::MAX);
    let is_successor = |other: &MemberReport| {
        other.agent == *agent && other.address == member.address && last_contact(other) < last_contact(member)
    };
    if members.iter().any(is_successor) {
        return Some(format!(
            "{agent} came back as a new member; the leader removes its old node {}",
            member.node
        ));
    }
    match (problem, stalled_for) {
        (Some(problem), _) => Some(format!("! the leader can't reach {agent}: {problem}")),
        (None, Some(span)) => Some(format!(
            "! {agent} lacks {behind} log entries, and has got none for {}; check its disk and its network",
            output::format_span(*span)
        )),
        (None, None) => None,
    }
}

/// Waits for a leader that has heard a majority of the voters. One that was cut off still answers.
async fn members_with_majority(client: &Client) -> Result<Vec<MemberReport>, ReadError> {
    loop {
        let members = client.members().await?;
        let is_reachable = |member: &&MemberReport| is_voter(member) && member.is_reachable(&client.timing());
        let has_majority = members.iter().filter(is_reachable).count() > count_voters(&members) / 2;
        // During a change of voters, the list shows the old ones. The cluster also needs a majority of the new ones.
        if has_majority && client.status().await?.has_quorum {
            return Ok(members);
        }
        runtime::sleep(RETRY_PAUSE).await;
    }
}

/// Prints the members that an agent without a leader knows.
fn print_last_known(members: &[MemberStatus], json: bool) -> Result<(), CliError> {
    let role = |member: &MemberStatus| if member.voter { "voter" } else { "learner" };
    if json {
        return output::print_json_lines(members.iter().map(|member| {
            json!({
                "agent": member.agent,
                "node": member.node.to_string(),
                "address": member.address,
                "role": role(member),
            })
        }));
    }
    let mut table = Table::new(&["AGENT", "ADDRESS", "ROLE", "NODE"]);
    for member in members {
        let MemberStatus { agent, address, node, .. } = member;
        table.add_row([agent.clone(), address.clone(), role(member).to_owned(), node.to_string()]);
    }
    table.print()
}

/// Makes a learner a voter.
pub(crate) async fn promote(VoterArgs { member: args, yes }: VoterArgs) -> Result<(), CliError> {
    let (client, member, members) = find_member(&args).await?;
    if is_voter(&member) {
        return finish(&args, client, &member, "already votes", Ok(())).await;
    }
    let voters = count_voters(&members);
    if !yes && voters % 2 == 1 {
        client.close().await;
        return Err(CliError::new(format!(
            "with {}, the cluster has {} voters, which survive no more failures than {voters}",
            member.agent,
            voters + 1
        ))
        .help("add another agent, so that the leader promotes two, or give --yes"));
    }
    let result = client.promote(member.node).await;
    finish(&args, client, &member, "promoted", result).await
}

/// Removes a member that can't be reached.
pub(crate) async fn remove(args: MemberArgs) -> Result<(), CliError> {
    let (client, member, _) = find_member(&args).await?;
    let result = client.remove(member.node).await;
    finish(&args, client, &member, "removed", result).await
}

/// Tells an agent to leave the cluster.
pub(crate) async fn leave(VoterArgs { member: args, yes }: VoterArgs) -> Result<(), CliError> {
    let (client, member, members) = find_member(&args).await?;
    let voters = count_voters(&members);
    // The leader takes the votes of dead voters away in the same change, so they count neither before nor after it.
    let live = members.iter().filter(|other| is_voter(other) && other.is_reachable(&client.timing())).count();
    let (survived_now, survived_then) = (live.saturating_sub(voters / 2 + 1), live.saturating_sub(2) / 2);
    // The leader gives the vote to such a learner.
    let has_successor = members
        .iter()
        .any(|other| other.may_vote && !is_voter(other) && other.is_reachable(&client.timing()));
    if !yes && is_voter(&member) && !has_successor && survived_then < survived_now {
        client.close().await;
        return Err(CliError::new(format!(
            "without {}, the cluster survives {} instead of {survived_now}",
            member.agent,
            counted(survived_then, "failure")
        ))
        .help("add another agent first, or give --yes"));
    }
    let result = client.leave(member.node).await;
    finish(&args, client, &member, "left", result).await
}

fn is_voter(member: &MemberReport) -> bool {
    member.role != MemberRole::Learner
}

fn count_voters(members: &[MemberReport]) -> usize {
    members.iter().filter(|member| is_voter(member)).count()
}

/// The member with this agent name, address or node id; and all members.
async fn find_member(args: &MemberArgs) -> Result<(Client, MemberReport, Vec<MemberReport>), CliError> {
    let client = connect(&args.query.connect, None).await?;
    let members = client.members().await?;
    let is_match = |member: &&MemberReport| {
        [&member.agent, &member.address, &member.node.to_string()].contains(&&args.member)
    };
    let mut matches = members.iter().filter(is_match);
    let error = match (matches.next(), matches.next()) {
        (Some(member), None) => return Ok((client, member.clone(), members)),
        (None, _) => {
            let names: Vec<&str> = members.iter().map(|member| member.agent.as_str()).collect();
            Diagnostic::of(format!("there is no member {:?}", args.member))
                .help(format!("the members are {}", names.join(", ")))
        }
        (Some(one), Some(other)) => Diagnostic::of(format!("several members are called {:?}", args.member))
            .help(format!("give a node id, such as {} or {}", one.node, other.node)),
    };
    client.close().await;
    Err(CliError::new(error))
}

async fn finish(
    args: &MemberArgs,
    client: Client,
    member: &MemberReport,
    done: &str,
    result: Result<(), MemberError>,
) -> Result<(), CliError> {
    client.close().await;
    result?;
    let node = member.node.to_string();
    output::print_line(&if args.query.json {
        json!({ "done": done, "agent": member.agent, "node": node }).to_string()
    } else {
        format!("{done}: {} (node {node})", member.agent)
    })
}
