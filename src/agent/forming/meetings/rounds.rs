//! Asks the agents that may have another cluster than this one, once.
//!
//! With discovery, these are the listed agents that are no members, which are usually none, and the contacts. Every leader asks the
//! members that are silent: one of them may have forgotten the cluster, or have joined another one. Without a leader, a member asks all
//! that it knows.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;

use super::Meetings;
use crate::{
    agent::{
        fleet::{
            discovery::{Discovery, Resolver},
            loopback,
        },
        forming::belonging::{
            contacts::{Hints, Turn},
            kinship::{View, share_a_name},
            round::{ListKind, Listing, Round, Settling},
        },
    },
    lease::try_call_once,
    raft::{Consensus, Seat},
    rpc::{Call, Introduction},
    types::{ClusterId, limits::MEMBERS_MAX},
};

/// Why an agent among the hints is of no use.
const OTHER_NAME: &str = "it doesn't have the cluster name of this agent";

/// The addresses of the members, as a running node sees them.
#[derive(Default)]
struct Members {
    /// Those that are in its cluster. Empty without a leader.
    known: BTreeSet<String>,
    /// The others.
    missed: BTreeSet<String>,
}

impl Meetings {
    /// One round. If this agent itself answers, and not at its present address, it takes the new one. Cancel-safe.
    pub(crate) async fn round(&self, running: Option<&Consensus>) -> Round {
        let first_answer_time = self.measured_answer_time();
        let members = running.map(|consensus| self.members(consensus)).unwrap_or_default();
        let mut round = match &self.live.resolver {
            Some(resolver) => self.round_with_discovery(resolver, members).await,
            None => self.round_with_fixed_list(running, members).await,
        };
        round.lacks_address = self.settings.is_unspecified(&self.live.address.get());
        round.was_too_short = !(round.silent.is_empty() && round.useless_hints.is_empty())
            && self.measured_answer_time() > 2 * first_answer_time;
        round
    }

    /// Whether that agent is this one, or a clone. A recovery keeps the node id, so another generation can have it, too.
    fn is_same_member(&self, agent: &Introduction) -> bool {
        agent.node == self.node_id
            && agent.cluster.zip(self.bootstrapper.cluster()).is_none_or(|(theirs, own)| theirs.id == own)
    }

    fn members(&self, consensus: &Consensus) -> Members {
        let has_leader = consensus.has_quorum();
        let (replication, _) = consensus.replication();
        let is_recent = |age: Duration| age < self.settings.timing.reachable_within();
        let mut members = Members::default();
        for (node, Seat { member, .. }) in consensus.membership().members {
            let is_known =
                has_leader && replication.get(&node).is_none_or(|it| it.last_ack_age.is_some_and(is_recent));
            let group = if is_known { &mut members.known } else { &mut members.missed };
            group.insert(member.addr);
        }
        members
    }

    async fn round_with_fixed_list(
        &self,
        running: Option<&Consensus>,
        Members { known, missed }: Members,
    ) -> Round {
        let Self { settings, live, .. } = self;
        let listed: BTreeSet<String> = settings.start_mode.addresses().into_iter().collect();
        let mut round =
            Round { listing: Listing { list: ListKind::Fixed, ..Listing::default() }, ..Round::default() };
        let callers = live.belonging.lock().contacts().callers();
        // These calls name no cluster. Otherwise two clusters would call each other back for ever, and an agent of another fleet at a
        // retired address would form none.
        let mut unnamed = callers.clone();
        let mut hosts = match running {
            None => &listed | &live.belonging.lock().contacts().beyond_hints(),
            Some(consensus) if consensus.replica_age() >= settings.timing.reachable_within() => {
                let voters =
                    consensus.other_voters().into_iter().filter_map(|voter| consensus.address_of(voter));
                voters.chain(listed.clone()).collect()
            }
            // An election is no reason to ask.
            Some(_) if known.is_empty() => return round,
            Some(_) => {
                let now = settings.clock.now();
                let mut belonging = live.belonging.lock();
                // The call also tells an agent without a cluster where this one is.
                let mut hosts = if settings.fixed_membership { BTreeSet::new() } else { missed };
                if belonging.conflict().is_some() {
                    hosts.extend(listed.clone());
                } else if belonging.contacts().is_rare_turn(now) {
                    unnamed.extend(&listed - &known);
                }
                &hosts - &known
            }
        };
        hosts.remove(&live.address.get());
        let ask = |host| self.meet_as(host, self.bootstrapper.cluster().filter(|_| hosts.contains(host)));
        let answers = join_all(hosts.union(&unnamed).map(String::as_str).map(ask)).await;
        for (host, answer) in hosts.union(&unnamed).zip(answers) {
            if callers.contains(host) {
                live.belonging.lock().contacts().note_answer(host, false);
            }
            round.beyond_source.extend((!listed.contains(host)).then(|| host.clone()));
            match answer {
                Ok(agent) if self.is_same_member(&agent) => {}
                Ok(agent) => drop(round.agents.insert(host.clone(), agent)),
                Err(reason) => drop(round.silent.insert(host.clone(), reason)),
            }
        }
        round
    }

    async fn round_with_discovery(&self, resolver: &Resolver, mut members: Members) -> Round {
        let live = &self.live;
        let discovery = &*resolver.discovery;
        let mut round = Round { listing: resolver.list(&*self.transport).await, ..Round::default() };
        if let Some(lan) = live.lan.as_ref().filter(|_| members.known.is_empty()) {
            lan.search_again();
        }
        // A network may not lead an agent back to its own public address.
        if live.address.is_advertised {
            round.own_hosts = round.listing.hosts_of(&*self.transport, &live.address.get()).await;
        }
        let turn = self.choose_hosts(discovery, &mut members, &mut round);
        // A call back names no cluster. Otherwise the agents of two fleets would call each other back for ever.
        let calls = turn.addresses.iter().map(|host| {
            let cluster = if turn.callers.contains(host) { None } else { self.bootstrapper.cluster() };
            self.meet_as(host, cluster)
        });
        let answers = join_all(calls).await;
        let own = self.introduction(None);
        let mut silent = BTreeSet::new();
        for (host, answer) in turn.addresses.into_iter().zip(answers) {
            silent.extend(answer.is_err().then(|| host.clone()));
            if let Some(agent) = answer.as_ref().ok().filter(|agent| self.is_same_member(agent)) {
                live.belonging.lock().contacts().note_answer(&host, false);
                if agent.standing.is_none_or(|it| it.start != self.start) {
                    round.clones.insert(host);
                } else if round.listing.hosts.contains(&host) {
                    round.own_hosts.push(host);
                }
            } else if round.hosts.contains(&host) {
                add_listed(resolver, &mut round, host, answer);
            } else {
                let is_kin =
                    add_unlisted(&own, &mut round, (&host, turn.former_members.contains(&host)), answer);
                live.belonging.lock().contacts().note_answer(&host, is_kin);
            }
        }
        live.belonging.lock().contacts().silent = silent;
        if round.listing.is_complete() {
            live.belonging.lock().contacts().listed_by_others = listed_by_others(&own, &round);
        } else {
            round
                .useless_hints
                .extend(discovery.fault_of_hints().map(|fault| ("the hints".to_owned(), fault)));
            round.useless_hints.extend(live.lan_failure());
        }
        self.follow_own_address(discovery, &mut round, &members.known);
        self.ask_witnesses(&own, &mut round).await;
        round
    }

    /// The listed hosts, the missed members, and the contacts whose turn it is.
    fn choose_hosts(&self, discovery: &Discovery, members: &mut Members, round: &mut Round) -> Turn {
        let has_leader = !members.known.is_empty();
        let hints = discovery.has_hints().then(|| discovery.hints());
        let hints = hints.map(|addresses| Hints {
            is_offline: !has_leader && !round.listing.is_complete() && self.is_offline(&addresses),
            addresses,
        });
        let own_address = self.live.address.get();
        let now = self.settings.clock.now();
        let mut belonging = self.live.belonging.lock();
        let contacts = belonging.contacts();
        // An agent of another cluster may have the address of a member.
        let callers = contacts.callers();
        members.known.retain(|member| *member == own_address || !callers.contains(member));
        round.hosts = &round.listing.hosts | &contacts.listed_by_others;
        let is_known = |host: &String| {
            members.known.contains(host) || round.hosts.contains(host) || *host == own_address
        };
        let mut turn = contacts.next_turn(now, hints, is_known, has_leader);
        turn.addresses.extend(members.missed.iter().filter(|member| !is_known(member)).cloned());
        round.beyond_source = turn.addresses.iter().filter(|host| !contacts.is_hint(host)).cloned().collect();
        turn.addresses.extend(
            round.hosts.difference(&members.known).filter(|host| !round.own_hosts.contains(host)).cloned(),
        );
        round.former_cluster = contacts.former_cluster();
        round.settling = turn.settling;
        round.asked = turn.addresses.len();
        turn
    }

    /// See [`Hints::is_offline`]. False if the agent can't know it, as on the program's own network.
    fn is_offline(&self, hints: &BTreeSet<String>) -> bool {
        let backends = &self.settings.backends;
        if !backends.is_tcp() {
            return backends.simulated_address().is_some_and(|address| loopback::is_loopback(&address));
        }
        let lacks_link = || self.live.lan.as_ref().is_some_and(|lan| lan.is_offline());
        loopback::has_route(hints).map_or_else(lacks_link, |has_route| !has_route)
    }

    fn follow_own_address(&self, discovery: &Discovery, round: &mut Round, known: &BTreeSet<String>) {
        let own_address = &self.live.address;
        let present = own_address.get();
        let found = match self.bound {
            _ if own_address.is_advertised => None,
            _ if round.listing.is_complete() => {
                let is_unasked = known.contains(&present) && round.listing.hosts.contains(&present);
                round
                    .own_hosts
                    .first()
                    .filter(|_| !is_unasked && !round.own_hosts.contains(&present))
                    .cloned()
            }
            None if discovery.founders.is_empty() => {
                self.settings.backends.simulated_address().filter(|it| *it != present)
            }
            Some(bound) if bound.ip().is_unspecified() => {
                let peers = round.agents.keys().chain(known.iter().filter(|member| **member != present));
                loopback::own_address((bound, &present), peers, discovery.hints().iter())
            }
            // The system has chosen the port.
            bound => bound.filter(|_| present.ends_with(":0")).map(|bound| bound.to_string()),
        };
        if let Some(address) = found {
            tracing::info!(agent = %self.settings.name, address, "discovery has found the address of this agent");
            own_address.set(address);
            // The machine may be on another network now.
            if !round.listing.is_complete() {
                let now = self.settings.clock.now();
                self.live.belonging.lock().contacts().unsettle(now);
                round.settling = Settling::NewHints;
            }
        }
    }

    /// Asks the voters of contested clusters that have not answered in this round.
    async fn ask_witnesses(&self, own: &Introduction, round: &mut Round) {
        let contested = View { own, round }.contested().into_iter();
        let contested: Vec<(ClusterId, String)> =
            contested.filter_map(|it| Some((it.known.id, (*it.hosts.first()?).clone()))).collect();
        for (cluster, host) in contested {
            let members = match try_call_once(&*self.transport, &host, &Call::status(), self.answer_time())
                .await
            {
                Ok(Ok(status)) if status.cluster == cluster && !status.members.is_empty() => status.members,
                _ => {
                    round.silent_voters.insert(cluster, 1);
                    continue;
                }
            };
            let has_answered = |node| round.agents.values().any(|agent| agent.node == node);
            let voters: Vec<_> =
                members.iter().filter(|member| member.voter && !has_answered(member.node)).collect();
            let answers = join_all(voters.iter().map(|voter| self.meet(&voter.address))).await;
            for (voter, answer) in voters.into_iter().zip(answers) {
                match answer {
                    Ok(agent) if agent.node == voter.node => round.witnesses.push(agent),
                    _ => *round.silent_voters.entry(cluster).or_default() += 1,
                }
            }
        }
    }
}

fn add_listed(resolver: &Resolver, round: &mut Round, host: String, answer: Result<Introduction, String>) {
    match answer {
        Ok(agent) => {
            if round.listing.hosts.contains(&host) {
                resolver.note_answer(&agent.member.addr, &host);
            }
            round.agents.insert(host, agent);
        }
        Err(reason) => drop(round.silent.insert(host, reason)),
    }
}

/// Adds the answer of a contact. Returns whether it is another agent of this fleet.
fn add_unlisted(
    own: &Introduction,
    round: &mut Round,
    (host, was_member): (&str, bool),
    answer: Result<Introduction, String>,
) -> bool {
    let view = View { own, round };
    let (reason, is_silent_member) = match answer {
        Ok(agent) if view.is_kin(&agent) => {
            if view.counts_although_unlisted(&agent) {
                round.agents.insert(host.to_owned(), agent);
            }
            return true;
        }
        Ok(_) => (OTHER_NAME.to_owned(), false),
        Err(reason) => (reason, was_member),
    };
    if !round.listing.is_complete() {
        let failures = if is_silent_member { &mut round.silent } else { &mut round.useless_hints };
        failures.insert(host.to_owned(), reason);
    }
    false
}

/// The hosts to ask in the next round, besides the own listing. Each agent passes on only what its own name service has said. Otherwise
/// two of them would keep a host that is gone in each other's lists.
fn listed_by_others(own: &Introduction, round: &Round) -> BTreeSet<String> {
    let is_looking = |agent: &&Introduction| {
        own.cluster.is_none() && agent.cluster.is_none() && share_a_name(&own.discover, &agent.discover)
    };
    let hosts = round.agents.values().filter(is_looking).flat_map(|agent| agent.listed.iter().flatten());
    hosts.collect::<BTreeSet<_>>().into_iter().take(MEMBERS_MAX).cloned().collect()
}
