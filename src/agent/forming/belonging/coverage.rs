//! Whether the agents that may vote fit together: each list has all of them, and all have the same kind of storage
//! (rule L12). Pure.
//!
//! A bootstrap asks only the agents in a list. Say that a lists only itself, and b and c join it and get votes. When a
//! restarts without data, it forms a new cluster, while b and c are still a quorum of the old one. Both would grant for
//! good.
//!
//! A *candidate* is an agent that has a vote, or may get one. A list *covers* an agent if it has the agent's address, or
//! all entries of the agent's list, in which a candidate must be (`opening.rs`). Equal entries need no lookup, so DNS
//! that is late delays nobody.
//!
//! **Invariant: the list of each candidate with `expect` covers every candidate.** So a bootstrap needs the promise of
//! every voter, and a member promises nothing. An agent checks that before it takes part, and waits outside otherwise:
//!
//! | the agent | its own list must cover | these lists must cover it |
//! | --- | --- | --- |
//! | forms a cluster | all that take part | theirs, which must also cover each other |
//! | joins | the members that run | theirs |
//! | reopens its directory, and a leader is heard | the members that run, and the stored voters | those of the members that run |
//! | reopens, and none is heard | the same | none if it votes, or one wrong file would stop a healthy quorum; else those of all members |
//!
//! Only agents that answer count. Otherwise no list could drop a dead machine. A running member checks nothing.
//!
//! # Storage
//!
//! Agents in memory leave no trace of their cluster. They could form one while the durable agents are stopped, and those
//! would return with smaller tokens. And votes in memory beside durable ones can be lost so that neither kind may go
//! on. So an agent forms or joins a cluster only with candidates of its own kind. A directory always reopens.
//!
//! An agent in memory that has waited outside of durable voters is *kept out*. When those stop, they leave the list, and may still
//! return. So it takes part in no new cluster for the rest of its process.

use std::ptr;

use super::{
    kinship::{View, has_complete_list, list_entries},
    reasons::{Hindrance, Hindrances, Wait, WaitFor},
    succession::has_leader,
    voters::Voters,
};
use crate::{rpc::Introduction, runtime::injected_bug::injected, types::ClusterId};

/// An agent that has answered, with its host.
pub(super) type Answered<'a> = (&'a String, &'a Introduction);

/// A voter says so whatever its settings are (`Stance::has_vote`).
pub(super) fn is_candidate(agent: &Introduction) -> bool {
    !agent.member.learner_only
}

/// An agent that doesn't say whether it runs counts as running.
pub(super) fn is_running(agent: &Introduction) -> bool {
    agent.standing.is_none_or(|standing| standing.is_running)
}

/// Whether the list of `lister` has all entries of that of `agent`.
fn has_entries_of(lister: &Introduction, agent: &Introduction) -> bool {
    has_complete_list(agent) && list_entries(agent).all(|entry| lister.discover.contains(entry))
}

fn has_same_list(one: &Introduction, other: &Introduction) -> bool {
    one.discover == other.discover
}

impl<'a> View<'a> {
    /// All agents that have answered, also at hosts that count for nothing else.
    pub(super) fn answered(self) -> impl Iterator<Item = Answered<'a>> + Clone {
        let witnesses = self.round.witnesses.iter().map(|witness| (&witness.member.addr, witness));
        self.round.agents.iter().chain(&self.round.outsiders).chain(witnesses)
    }

    /// Those of them that are members of this cluster.
    pub(super) fn answered_of(self, cluster: ClusterId) -> impl Iterator<Item = Answered<'a>> + Clone {
        self.answered().filter(move |(_, agent)| agent.cluster.is_some_and(|known| known.id == cluster))
    }

    /// Whether `lister` has a complete list with this address.
    fn has_address(self, lister: &Introduction, address: &String) -> bool {
        let listing = &self.round.listing;
        if ptr::eq(lister, self.own)
            && (listing.hosts.contains(address) || listing.secondary.contains(address))
        {
            return true;
        }
        has_complete_list(lister) && (lister.discover.contains(address) || lister.lists(address))
    }

    /// Whether `lister` has a complete list that covers `agent`. Each is this agent, or one that has answered.
    pub(super) fn covers(self, lister: &Introduction, agent: &Introduction) -> bool {
        if self.has_address(lister, &agent.member.addr) || has_entries_of(lister, agent) {
            return true;
        }

        // The agent may advertise another address than the listed one.
        if ptr::eq(agent, self.own) {
            return self.round.own_hosts.iter().any(|host| self.has_address(lister, host));
        }
        self.answered().any(|(host, other)| other.node == agent.node && self.has_address(lister, host))
    }

    /// Whether the list of `outer` has all hosts of that of `inner`, and so covers all of that one's cluster.
    pub(super) fn has_hosts_of(self, outer: &Introduction, inner: &Introduction) -> bool {
        let hosts = inner.listed_hosts().filter(|_| has_complete_list(inner));
        hosts.is_some_and(|hosts| hosts.iter().all(|host| self.has_address(outer, host)))
    }

    /// Whether `lister` could form a cluster by itself without asking `agent`.
    fn overlooks(self, lister: &Introduction, agent: &Introduction) -> bool {
        injected!(UnlistedAgentsVote => return false);
        lister.expect.is_some() && !self.covers(lister, agent)
    }

    /// The clusters whose other members this agent must ask before it takes part: a round lacks those outside its list.
    pub(crate) fn clusters_to_check(self) -> Vec<(ClusterId, &'a String)> {
        let Self { own, round } = self;
        let mut clusters = self.clusters();
        clusters.retain(|seen| {
            let is_wanted = own.cluster.is_none_or(|known| known.id == seen.known.id);
            let members = || self.members_of(seen.known.id).map(|(_, member)| member);
            let candidates = || members().filter(|member| is_candidate(member) && is_running(member));

            // A member with the same list has passed the same check. That spares a large fleet many calls.
            let is_vouched = members().all(|member| has_same_list(own, member))
                && candidates().any(|member| {
                    member.expect.is_some() || round.is_partial() || !round.listing.is_complete()
                });
            is_candidate(own) && is_wanted && seen.known.has_leader && !is_vouched
        });
        clusters.into_iter().filter_map(|seen| Some((seen.known.id, *seen.hosts.first()?))).collect()
    }
}

/// Why this agent can't form a cluster with these others, which have none.
pub(super) fn wait_to_form<'a>(view: View<'a>, others: impl Iterator<Item = Answered<'a>>) -> Option<Wait> {
    let own = view.own;
    if !is_candidate(own) {
        return None;
    }
    let mut others: Vec<Answered<'_>> = others.filter(|(_, agent)| is_candidate(agent)).collect();
    let other_kind =
        others.iter().copied().filter(|(_, agent)| agent.member.in_memory != own.member.in_memory);
    let for_storage = wait_for_storage(own, other_kind);

    // An agent that isn't ready doesn't tell its hosts, and blocks the cluster anyway.
    others.retain(|(_, agent)| agent.is_ready_to_form());

    // The others promise without a check of their own, so each pair counts.
    let mut gaps = find_gaps(view, others.iter().copied(), others.iter().copied());
    for (host, lister) in others.iter().filter(|(_, lister)| !has_same_list(own, lister)) {
        if let Some((_, lacking)) = others.iter().find(|(_, agent)| view.overlooks(lister, agent)) {
            gaps.entry((*host).clone()).or_insert_with(|| list_lacks(lister, lacking));
        }
    }

    wait_for_lists(view, gaps, false).or(for_storage)
}

/// Whether this agent may vote and is in memory, while candidates of this cluster have data directories.
pub(super) fn is_kept_out_of(view: View<'_>, cluster: ClusterId) -> bool {
    injected!(StorageMixes => return false);
    injected!(DurableVotersForgotten => return false);
    let is_durable_candidate = |(_, member): Answered<'_>| is_candidate(member) && !member.member.in_memory;
    is_candidate(view.own) && view.own.member.in_memory && view.answered_of(cluster).any(is_durable_candidate)
}

/// Why this agent can't join this cluster.
pub(super) fn wait_to_join(view: View<'_>, cluster: ClusterId) -> Option<Wait> {
    let own = view.own;
    if !is_candidate(own) {
        return None;
    }

    if view.round.unchecked.contains(&cluster) {
        return Some(WaitFor::WholeRound.into());
    }

    // A member that waits outside blocks nobody. It checks its list when it goes on.
    let members = view.answered_of(cluster).filter(|(_, member)| is_candidate(member) && is_running(member));
    let gaps = find_gaps(view, members.clone(), members.clone());

    // A cluster of an earlier release may have both kinds. Then it counts as durable.
    let is_in_memory = members.clone().all(|(_, member)| member.member.in_memory);
    let other_kind = members.filter(|(_, member)| {
        is_in_memory != own.member.in_memory && member.member.in_memory != own.member.in_memory
    });
    wait_for_lists(view, gaps, false).or_else(|| wait_for_storage(own, other_kind))
}

/// Why this agent can't go on in the cluster of its data directory, which has these voters. `has_lost_vote`: the other members
/// know better.
pub(super) fn wait_to_reopen(
    view: View<'_>,
    cluster: ClusterId,
    voters: &Voters,
    has_lost_vote: bool,
) -> Option<Wait> {
    if !is_candidate(view.own) {
        return None;
    }
    let votes = |agent: &Introduction| voters.members.contains_key(&agent.node);
    let members = view.answered_of(cluster).filter(|(_, member)| is_candidate(member) || votes(member));
    let needed = members.clone().filter(|(_, member)| is_running(member) || votes(member));

    let works = has_leader(view, cluster)
        || members.clone().any(|(_, member)| member.cluster.is_some_and(|known| known.has_leader));
    let has_vote = votes(view.own) && !has_lost_vote;
    let listers = members.filter(|(_, member)| if works { is_running(member) } else { !has_vote });
    wait_for_lists(view, find_gaps(view, needed, listers), votes(view.own))
}

/// Those of the `needed` agents that this agent's list lacks, and those of the `listers` whose lists lack this agent.
fn find_gaps<'a>(
    view: View<'a>,
    needed: impl Iterator<Item = Answered<'a>>,
    listers: impl Iterator<Item = Answered<'a>>,
) -> Hindrances {
    let mut gaps = Hindrances::new();
    for (host, agent) in needed.filter(|(_, agent)| view.overlooks(view.own, agent)) {
        gaps.insert(host.clone(), Hindrance::NotInOwnList { name: agent.member.agent.clone() });
    }
    for (host, lister) in listers.filter(|(_, lister)| view.overlooks(lister, view.own)) {
        gaps.insert(host.clone(), list_lacks(lister, view.own));
    }
    gaps
}

fn list_lacks(lister: &Introduction, agent: &Introduction) -> Hindrance {
    Hindrance::ListLacks { list: list_entries(lister).cloned().collect(), address: agent.member.addr.clone() }
}

fn wait_for_lists(view: View<'_>, gaps: Hindrances, has_vote: bool) -> Option<Wait> {
    if gaps.is_empty() {
        return None;
    }
    Some(WaitFor::CoveringLists { list: list_entries(view.own).cloned().collect(), has_vote }.at(gaps))
}

fn wait_for_storage<'a>(own: &Introduction, other_kind: impl Iterator<Item = Answered<'a>>) -> Option<Wait> {
    injected!(StorageMixes => return None);
    let describe = |(host, agent): Answered<'_>| {
        (host.clone(), Hindrance::OtherStorage { in_memory: agent.member.in_memory })
    };
    let hosts: Hindrances = other_kind.map(describe).collect();
    if hosts.is_empty() {
        return None;
    }
    Some(WaitFor::SameStorage { in_memory: own.member.in_memory }.at(hosts))
}
