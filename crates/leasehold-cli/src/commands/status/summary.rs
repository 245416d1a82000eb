//! Says whether the cluster grants, how many more failures it survives, and what would make it safe again.

use std::time::Duration;

use leasehold::{
    leases::look_alike::escape,
    members::{ClusterHealth, MemberStatus},
};

use super::survey::{Survey, has_quorum, statuses};
use crate::output::{self, counted};

fn hears_majority(survey: &Survey) -> bool {
    let cluster = survey.latest.as_ref().map(|latest| latest.cluster);
    statuses(&survey.results)
        .any(|(_, status)| Some(status.cluster) == cluster && has_quorum(status, &survey.results))
}

/// Rounded up, so that a wait never has 0 s left.
fn time_left(left: Duration) -> String {
    output::format_span(left.saturating_add(Duration::from_secs(1)))
}

/// The first line of the summary.
pub(super) fn answer(survey: &Survey) -> String {
    let Some(ClusterHealth { failure_tolerance, voters, reachable_voters, grants_in, .. }) = survey.health
    else {
        let text = if survey.latest.is_none() {
            "the agents that answer grant nothing: they are still starting"
        } else if hears_majority(survey) {
            "it is unknown whether the cluster grants: no majority has confirmed it"
        } else if survey.members().any(|member| survey.is_missing(member)) {
            "the agents that answer grant nothing: they hear no majority of the voters"
        } else {
            "the cluster grants nothing: no majority of the voters is connected"
        };
        return text.to_owned();
    };
    let grants =
        grants_in.map_or("grants".to_owned(), |left| format!("grants nothing for {}", time_left(left)));
    let failures = counted(failure_tolerance, "more failure");
    format!(
        "the cluster {grants}, and survives {failures} ({reachable_voters} of {} up)",
        counted(voters, "voter")
    )
}

/// The second line, if the cluster survives the loss of a zone. It names the zones, so that an operator notices a wrong label.
pub(super) fn describe_zones(survey: &Survey) -> Option<String> {
    let health = survey.health.as_ref().filter(|health| health.survives_zone_loss == Some(true))?;
    let describe =
        |(zone, votes): (&String, &usize)| format!("{}: {}", escape(zone), counted(*votes, "vote"));
    let zones = Vec::from_iter(health.zone_votes.iter().map(describe)).join(", ");
    Some(format!("it survives the loss of any one zone ({zones})"))
}

pub(super) fn describe_wait(left: Duration) -> String {
    format!(
        "the cluster waits until the leases of an older one have ended, and grants by itself in {}",
        time_left(left)
    )
}

/// The problems of the whole cluster, and their remedies.
pub(super) fn find_problems(survey: &Survey) -> Vec<String> {
    let Some(health) = &survey.health else {
        return if hears_majority(survey) {
            Vec::new()
        } else {
            Vec::from_iter(describe_missing_voters(survey))
        };
    };
    let expected = health.expected_failure_tolerance();
    let too_few = health.expected_voters.filter(|_| health.failure_tolerance < expected).map(|voters| {
        format!(
            "the cluster survives {} instead of {expected}: --expect or --voters-min implies {voters} voters; start the missing agents, or add others",
            counted(health.failure_tolerance, "failure")
        )
    });
    let power_cut = describe_votes_in_memory(survey);
    let warnings = health.all_warnings().into_iter();
    let wait = health.grants_in.map(describe_wait);
    wait.into_iter().chain(too_few).chain(power_cut).chain(warnings).collect()
}

/// Warns if a power cut would leave data directories without a majority of the votes. Only an agent that answers tells its storage.
fn describe_votes_in_memory(survey: &Survey) -> Option<String> {
    let is_durable = |member: &MemberStatus| {
        let answer = statuses(&survey.results).find(|(_, status)| status.node == member.node);
        answer.map(|(_, status)| status.durable)
    };

    // A cluster without any data directory is not meant to survive.
    if !survey.members().any(|member| is_durable(member) == Some(true)) {
        return None;
    }

    let voters = || survey.members().filter(|member| member.voter);
    let in_memory = voters().filter(|voter| is_durable(voter) == Some(false));
    let names: Vec<&str> = in_memory.map(|voter| voter.agent.as_str()).collect();
    if 2 * names.len() < voters().count() {
        return None;
    }

    Some(format!(
        "the cluster would not survive a power cut: it has {} of {} in memory ({}); give all agents that may vote --data-dir, or none",
        names.len(),
        counted(voters().count(), "vote"),
        escape(&names.join(", "))
    ))
}

/// For agents without a majority. During a change, both the old and the new voters are listed as voters.
fn describe_missing_voters(survey: &Survey) -> Option<String> {
    let voters = || survey.members().filter(|member| member.voter);
    let name = |voter: &MemberStatus| escape(&format!("{} at {}", voter.agent, voter.address)).to_string();
    let missing: Vec<String> = voters().filter(|voter| survey.is_missing(voter)).map(name).collect();
    let names = missing.join(", ");
    let needed = (voters().count() / 2 + 1).saturating_sub(voters().count() - missing.len());
    (!missing.is_empty()).then(|| match needed {
        0 => format!("most voters answer, but have formed no majority; if that lasts, check the network between them, and start these voters: {names}"),
        _ => format!("unless the agents that answer are only cut off, {needed} of these voters must return: {names}"),
    })
}
