//! Whom an agent asks in a round.
//!
//! These are the listed agents that are no members, which are usually none, and the contacts. Every leader asks the
//! members that are silent: one of them may have forgotten the cluster, or have joined another one. Without a leader, every member is
//! worth asking. If that gives many hosts, `sampling.rs` may choose a few of them.
//!
//! This decides how soon two clusters meet. A member makes about one round a second. In each, the leader asks every listed agent that is
//! no member, and [`HINTS_PER_ROUND_OF_MEMBER`] hints. A follower with more such hosts than a sample has asks two of them,
//! or none until its next turn.

use std::collections::BTreeSet;

use super::{
    Context,
    contacts::{HINTS_PER_ROUND, HINTS_PER_ROUND_OF_MEMBER, Hints},
    round::{Listing, Round},
    sampling::Asker,
};

/// What an agent knows at the beginning of a round.
#[derive(Default)]
pub(crate) struct Situation {
    pub(crate) listing: Listing,
    pub(crate) hints: Option<Hints>,
    pub(crate) own_address: String,
    /// The listed hosts to which its advertised address leads. A network may not lead an agent back to them.
    pub(crate) own_hosts: Vec<String>,
    /// The listed hosts that have an address of its machine, and its port.
    pub(crate) local_hosts: BTreeSet<String>,
    /// The listed hosts of voters that advertise a name, and have not answered there. A roll call must know them when the name is gone.
    pub(crate) voter_hosts: BTreeSet<String>,
    /// Whether it belongs to a cluster, or has promised to join one.
    pub(crate) has_cluster: bool,
    /// `None` unless its node runs.
    pub(crate) members: Option<Members>,
}

impl Situation {
    /// Whether the agent may form or reopen a cluster although a host is silent. A newcomer with a complete list waits for each host.
    fn may_decide_without_silent_host(&self) -> bool {
        self.members.is_none() && (self.has_cluster || !self.listing.is_complete())
    }
}

/// The addresses of the members, as a running node sees them.
#[derive(Default)]
pub(crate) struct Members {
    /// Those that are in its cluster. Empty without a leader.
    pub(crate) known: BTreeSet<String>,
    /// The others.
    pub(crate) missed: BTreeSet<String>,
    pub(crate) other_voters: BTreeSet<String>,
    pub(crate) is_voter: bool,
    pub(crate) is_leader: bool,
    /// Whether its replica is older than an election explains.
    pub(crate) is_behind: bool,
}

impl Members {
    pub(crate) fn has_leader(&self) -> bool {
        !self.known.is_empty()
    }

    /// Whether the node has lost its leader only a moment ago.
    pub(crate) fn is_in_election(&self) -> bool {
        !self.has_leader() && !self.is_behind
    }
}

/// The calls of one round.
pub(crate) struct RoundCalls {
    pub(crate) hosts: BTreeSet<String>,
    /// The hosts whose calls name no cluster. Otherwise two clusters would call each other back for ever, and an agent of another
    /// fleet at a retired address would form none.
    pub(crate) unnamed: BTreeSet<String>,
    /// The members that need no call.
    pub(crate) known: BTreeSet<String>,
    /// The agents that have called from another cluster.
    pub(super) callers: BTreeSet<String>,
    /// Without its answers.
    pub(super) round: Round,
    /// Whether a host whose answer comes too late may be left out of a decision to form or reopen a cluster.
    needs_quick_answers: bool,
}

impl RoundCalls {
    /// Whether a silent host gets more time before the agent asks relays for it.
    ///
    /// Many hosts are due while a large fleet starts or has no leader. Then most silent peers are only busy, and relays would add to
    /// their work.
    pub(crate) fn is_patient(&self) -> bool {
        self.round.has_many_hosts() && !self.needs_quick_answers
    }
}

/// Chooses the calls of a round. Without an `asker`, the round is whole.
pub(super) fn choose(context: &mut Context, mut situation: Situation, asker: Option<Asker>) -> RoundCalls {
    let mut needed = std::mem::take(&mut situation.local_hosts);
    let own_host = needed.first().unwrap_or(&situation.own_address).clone();
    needed.insert(situation.own_address.clone());
    needed.extend(context.sampler.own_hosts.iter().cloned());
    needed.append(&mut situation.voter_hosts);
    let electing = match &situation.members {
        Some(members) if members.is_in_election() => members.missed.clone(),
        _ => BTreeSet::new(),
    };

    let mut calls = all_due(context, situation, asker);
    let Some(asker) = asker else { return calls };

    // An election is no reason to ask the members. Nor to ask this agent itself: all members would do so at the same moment.
    needed.retain(|host| !electing.contains(host));

    // A call back costs no more than the call did, and the caller knows a cluster.
    needed.extend(calls.callers.iter().cloned());
    needed.extend(context.contacts.remaining_hints(context.now));

    let optional = calls.hosts.iter().filter(|host| !needed.contains(*host) && !electing.contains(*host));
    let sample = context.sampler.draw(context.now, asker, optional.cloned().collect(), &own_host);
    let due = calls.hosts.len();
    calls.hosts.retain(|host| needed.contains(host) || sample.contains(host));
    calls.round.unasked = due - calls.hosts.len();

    context.contacts.note_asked(&calls.hosts);
    if calls.round.is_partial() {
        context.contacts.repeat_rare_turn();
    }
    calls
}

/// The listed hosts, the missed members, and the contacts whose turn it is.
fn all_due(context: &mut Context, situation: Situation, asker: Option<Asker>) -> RoundCalls {
    let needs_quick_answers = situation.may_decide_without_silent_host();
    let Situation { listing, hints, own_address, own_hosts, members, .. } = situation;
    let has_leader = members.as_ref().is_some_and(Members::has_leader);
    let Members { mut known, missed, .. } = members.unwrap_or_default();
    let contacts = &mut context.contacts;

    // An agent of another cluster may have the address of a member.
    let callers = contacts.callers();
    known.retain(|member| *member == own_address || !callers.contains(member));

    let listed = &listing.hosts | &contacts.listed_by_others;
    let is_known = |host: &String| known.contains(host) || listed.contains(host) || *host == own_address;
    let hints_max = match asker {
        Some(_) => None,
        None if has_leader => Some(HINTS_PER_ROUND_OF_MEMBER),
        None => Some(HINTS_PER_ROUND),
    };
    let due = contacts.next_turn(context.now, hints, is_known, hints_max);
    let mut hosts = due.addresses;
    hosts.extend(missed.into_iter().filter(|member| !is_known(member)));

    // An agent that has only called this one may be a rehearsed recovery, which must not replace this cluster.
    let is_in_source = |host: &String| contacts.is_hint(host) || listing.secondary.contains(host);
    let beyond_source = hosts.iter().filter(|host| !is_in_source(host)).cloned().collect();
    hosts.extend(listed.difference(&known).filter(|host| !own_hosts.contains(host)).cloned());

    let round = Round {
        listing,
        hosts: listed,
        own_hosts,
        beyond_source,
        former_cluster: contacts.former_cluster(),
        settling: due.settling,
        due: hosts.len(),
        ..Round::default()
    };
    RoundCalls { hosts, unnamed: due.callers, known, callers, round, needs_quick_answers }
}
