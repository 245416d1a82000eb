//! Sorts the answers to the calls of a [`Round`] into it, and notes which contacts lead to this fleet.

use std::collections::BTreeSet;

use super::{
    contacts::Contacts,
    kinship::{View, share_a_name},
    reasons::Hindrance,
    round::Round,
    round_calls::RoundCalls,
};
use crate::{rpc::Introduction, types::limits::MEMBERS_MAX};

/// Who an agent is, or why it didn't say so.
pub(crate) type MeetResult = Result<Introduction, Hindrance>;

pub(super) fn sort(
    contacts: &mut Contacts,
    own: &Introduction,
    calls: RoundCalls,
    answers: Vec<MeetResult>,
) -> Round {
    let mut round = calls.round;
    for (host, answer) in calls.hosts.into_iter().zip(answers) {
        match answer {
            Ok(agent) if is_same_member(own, &agent) => {
                contacts.note_answer(&host, false);
                add_same_member(own, &mut round, host, &agent);
            }
            answer if round.hosts.contains(&host) => add_listed(&mut round, host, answer),
            answer => add_contact(contacts, own, &mut round, host, answer),
        }
    }

    if round.listing.is_complete() {
        contacts.listed_by_others = listed_by_others(own, &round);
    }
    round
}

/// Adds the agents that only a secondary host leads to, if they know a cluster or may form one by a list of their own. No other answer
/// counts there.
pub(super) fn add_secondary(
    contacts: &mut Contacts,
    own: &Introduction,
    round: &mut Round,
    answers: Vec<(String, Introduction)>,
) {
    for (host, agent) in answers {
        let is_known = round.agents.values().chain([own]).any(|known| is_same_member(known, &agent));
        if is_known || agent.cluster.is_none() && !agent.is_ready_to_form() {
            continue;
        }

        // No listed host may lead to its cluster, so an agent that joins it needs this contact.
        contacts.note_answer(&host, agent.cluster.is_some() && View { own, round }.is_kin(&agent));
        round.agents.insert(host, agent);
    }
}

/// Whether that agent is this one, or a clone. A recovery keeps the node id, so another generation can have it, too.
fn is_same_member(own: &Introduction, agent: &Introduction) -> bool {
    agent.node == own.node && agent.cluster.zip(own.cluster).is_none_or(|(theirs, ours)| theirs.id == ours.id)
}

fn add_same_member(own: &Introduction, round: &mut Round, host: String, agent: &Introduction) {
    let start_of = |agent: &Introduction| agent.standing.map(|standing| standing.start);
    if start_of(agent) != start_of(own) {
        round.clones.insert(host);
    } else if round.listing.hosts.contains(&host) {
        round.own_hosts.push(host);
    }
}

fn add_listed(round: &mut Round, host: String, answer: MeetResult) {
    match answer {
        Ok(agent) => drop(round.agents.insert(host, agent)),
        Err(reason) => drop(round.silent.insert(host, reason)),
    }
}

fn add_contact(
    contacts: &mut Contacts,
    own: &Introduction,
    round: &mut Round,
    host: String,
    answer: MeetResult,
) {
    let view = View { own, round };
    let is_kin = answer.as_ref().is_ok_and(|agent| view.is_kin(agent));
    contacts.note_answer(&host, is_kin);

    match answer {
        Ok(agent) if is_kin && view.counts_although_unlisted(&agent) => {
            drop(round.agents.insert(host, agent))
        }
        // Beside a complete list, no decision waits for a contact.
        Ok(agent) if round.listing.is_complete() => drop(round.outsiders.insert(host, agent)),
        Err(_) if round.listing.is_complete() => {}
        Ok(_) => drop(round.useless_hints.insert(host, Hindrance::OtherClusterName)),
        Err(reason) if contacts.was_member(&host) => drop(round.silent.insert(host, reason)),
        Err(reason) => drop(round.useless_hints.insert(host, reason)),
    }
}

/// The hosts to ask in the next round, besides the own listing. Each agent passes on only what its own name service has said. Otherwise
/// two of them would keep a host that is gone in each other's lists.
fn listed_by_others(own: &Introduction, round: &Round) -> BTreeSet<String> {
    let is_looking = |agent: &&Introduction| {
        own.cluster.is_none() && agent.cluster.is_none() && share_a_name(&own.discover, &agent.discover)
    };
    let hosts = round.agents.values().filter(is_looking).filter_map(Introduction::listed_hosts).flatten();
    hosts.collect::<BTreeSet<_>>().into_iter().take(MEMBERS_MAX).cloned().collect()
}
