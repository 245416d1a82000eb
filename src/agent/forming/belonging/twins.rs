//! Tells the clusters of two fleets apart that have the same secret and the same names, such as production and staging. Pure.
//!
//! Such *twins* meet when an address moves from one fleet to the other, because a leader asks at the address of its silent member. Only
//! their lists differ. A complete list has every running agent of its fleet. So two clusters with complete lists are strangers if neither
//! lists an address at which a member of the other answers. That needs no leader, so it also holds in an election and at a start.
//!
//! A listing keeps a host for some seconds after it has left the answers (`fleet/answers.rs`), and the twin may get the address sooner.
//! An agent knows which of its own hosts are only remembered, but not which of another agent's. So such a [`Tie::Weak`] counts only
//! when it has outlasted that memory.
//!
//! Hints lead to twins as to any other peer, and so does a stale list, or one of capped answers, which keeps a host for minutes. Then twins
//! look like one fleet.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Context, Streak,
    kinship::{SeenCluster, View, has_complete_list},
    protocol::{Action, Meeting, Notice},
};
use crate::{agent::fleet::answers::MISSING_FROM_LISTS, types::ClusterId};

/// Beside [`MISSING_FROM_LISTS`], an agent needs some rounds to forget a host. In multiples of the pause between two rounds.
const FORGETTING_ROUNDS: u32 = 6;
/// How often a twin is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// What the lists say about another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tie {
    /// This agent's source of peers leads to a member, a member's settings name this agent, or the lists can't tell.
    Firm,
    /// Only a remembered host or the list of another agent connects the two.
    Weak,
    /// The cluster is that of another fleet.
    None,
}

pub(super) fn tie(view: View<'_>, cluster: ClusterId) -> Tie {
    let View { own, round } = view;
    let members = || view.members_of(cluster);

    // The id proves more than any list.
    let has_same_origin = own.cluster.is_some_and(|known| known.id.has_same_origin(cluster));
    if has_same_origin || round.former_cluster == Some(cluster) {
        return Tie::Firm;
    }

    // Only a complete list proves that an agent is absent.
    if !round.listing.is_complete() || !members().any(|(_, member)| has_complete_list(member)) {
        return Tie::Firm;
    }

    let is_listed =
        |host: &String| round.listing.hosts.contains(host) && !round.listing.remembered.contains(host);
    let is_hint = |host: &String| !round.hosts.contains(host) && !round.beyond_source.contains(host);
    if members().any(|(host, _)| is_listed(host) || is_hint(host)) {
        return Tie::Firm;
    }

    // An address in the settings of a member is no leftover of an earlier DNS answer.
    if members().any(|(_, member)| member.discover.contains(&own.member.addr)) {
        return Tie::Firm;
    }

    let mut their_hosts = members().filter_map(|(_, member)| member.listed_hosts()).flatten();
    if members().any(|(host, _)| round.hosts.contains(host)) || their_hosts.any(|host| is_ours(view, host)) {
        return Tie::Weak;
    }
    Tie::None
}

/// Whether this agent or a member of its cluster answers at this host. The membership doesn't count: it still has the address that
/// has gone to the twin.
fn is_ours(view: View<'_>, host: &String) -> bool {
    let View { own, round } = view;
    let mut members = own.cluster.into_iter().flat_map(|known| view.members_of(known.id));
    *host == own.member.addr || round.own_hosts.contains(host) || members.any(|(at, _)| at == host)
}

/// Follows the ties from one round to the next, in every state.
#[derive(Default)]
pub(super) struct TwinWatch {
    /// The weak ties of the last round.
    weak_ties: BTreeMap<ClusterId, Streak>,
    /// Since the last warning.
    unlogged: Option<Streak>,
}

impl TwinWatch {
    /// Sets [`Round::possible_twins`](super::round::Round::possible_twins), before a state judges the round.
    pub(super) fn handle_round(&mut self, context: &mut Context, Meeting { own, round, .. }: &mut Meeting) {
        let view = View { own, round };
        let memory = MISSING_FROM_LISTS + context.rules.timing.reachable_within() * FORGETTING_ROUNDS;
        let mut earlier_ties = std::mem::take(&mut self.weak_ties);
        let mut has_other_choice = own.cluster.is_some() || round.listing.hosts.len() > round.own_hosts.len();
        let mut possible_twins = Vec::new();

        for seen in view.clusters() {
            let cluster = seen.known.id;
            match tie(view, cluster) {
                Tie::Firm => has_other_choice = true,
                Tie::Weak => {
                    let mut streak = earlier_ties.remove(&cluster).unwrap_or_default();
                    if streak.length(context.now) < memory {
                        possible_twins.push(cluster);
                    }
                    self.weak_ties.insert(cluster, streak);
                }
                Tie::None => self.dismiss(context, &seen),
            }
        }

        // A weak tie counts at once for an agent without another choice: it has no cluster, lists only itself, and sees
        // no cluster with a firm tie. Say that a has restarted in memory, and its DNS answer has only a. The leader
        // still lists a, and calls it. That call is the only way back, so a joins without waiting.
        if has_other_choice {
            round.possible_twins = possible_twins;
        }
    }

    /// Takes a twin out of the contacts, and warns of it.
    fn dismiss(&mut self, context: &mut Context, twin: &SeenCluster<'_>) {
        for host in &twin.hosts {
            context.contacts.note_answer(host, false);
        }

        if self.unlogged.as_mut().is_none_or(|streak| streak.length(context.now) >= LOG_INTERVAL) {
            self.unlogged = Some(Streak::since(context.now));
            context.act(Action::Log(Notice::Twin { other: twin.known.id, hosts: twin.addresses() }));
        }
    }
}
