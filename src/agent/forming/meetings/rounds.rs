//! Makes the calls of one round. The machine chooses them (`belonging/round_calls.rs`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;

use super::Meetings;
use crate::{
    agent::{
        fleet::{
            discovery::{Discovery, Resolver},
            loopback,
        },
        forming::belonging::{
            contacts::Hints,
            kinship::View,
            reasons::Hindrance,
            round::{Round, Settling},
            round_calls::{Members, Situation},
            sampling::SAMPLE_SIZE,
        },
    },
    lease::try_call_once,
    raft::Consensus,
    rpc::{Call, Introduction},
    runtime::lock,
    transport::dual_stack,
    types::ClusterId,
};

impl Meetings {
    /// One round. If this agent itself answers, and not at its present address, it takes the new one. Cancel-safe.
    pub(crate) async fn round(&self, running: Option<&Consensus>) -> Round {
        let first_answer_time = self.measured_answer_time();
        let situation = self.situation(running).await;
        if let Some(bound) = self.bound.filter(|_| running.is_none()) {
            let mut own = loopback::find_local(&situation.listing.secondary, bound.port());
            own.retain(|host| dual_stack::has_no_other_listener(host, bound));
            *lock(&self.secondary_hosts) = own.into_iter().collect();
        }

        let now = self.settings.clock.now();
        let mut calls = self.live.belonging.lock().begin_round(now, situation);
        let known = std::mem::take(&mut calls.known);
        self.settings.backends.routes.set_patient(calls.is_patient());

        let meetings = calls.hosts.iter().map(|host| {
            let cluster = if calls.unnamed.contains(host) { None } else { self.bootstrapper.cluster() };
            self.meet_as(host, cluster, self.measured_answer_time())
        });
        let mut answers = Vec::new();
        let mut refusing = BTreeSet::new();
        let mut late = BTreeSet::new();
        for (answer, host) in join_all(meetings).await.into_iter().zip(&calls.hosts) {
            if let Err(failure) = &answer {
                if failure.is_refusal() {
                    refusing.insert(host.clone());
                } else if self.transport.handshake_state(host).is_open() {
                    late.insert(host.clone());
                }
            }
            answers.push(answer.map_err(|failure| Hindrance::of_call(&failure)));
        }

        let own = self.introduction(None);
        let mut round = self.live.belonging.lock().handle_answers(&own, calls, answers, &late);
        round.refusing = refusing;

        let resolver = &self.live.resolver;
        self.compare_with_sources(resolver, &mut round);
        if !self.keeps_address(resolver, running, &round) {
            self.follow_own_address(&resolver.discovery, &mut round, &known);
        }
        self.ask_secondary_hosts(&own, &mut round).await;
        self.ask_witnesses(&own, &mut round, running.is_none()).await;
        round.lacks_address = self.settings.is_unspecified(&self.live.address.get());
        round.was_too_short = !(round.silent.is_empty() && round.useless_hints.is_empty())
            && self.measured_answer_time() > 2 * first_answer_time;
        round
    }

    /// Reads the membership and the sources of peers.
    async fn situation(&self, running: Option<&Consensus>) -> Situation {
        let mut situation = Situation {
            own_address: self.live.address.get(),
            has_cluster: self.bootstrapper.cluster().is_some(),
            members: running.map(|consensus| self.members(consensus)),
            ..Situation::default()
        };

        let resolver = &self.live.resolver;
        situation.listing = resolver.list(&*self.transport).await;
        if self.live.address.is_advertised {
            situation.own_hosts = situation.listing.hosts_of(&*self.transport, &situation.own_address).await;
        }

        if situation.listing.hosts.len() > SAMPLE_SIZE {
            self.find_needed_hosts(resolver, &mut situation).await;
        }

        let is_in_election = situation.members.as_ref().is_some_and(Members::is_in_election);
        let has_leader = situation.members.as_ref().is_some_and(Members::has_leader);
        if let Some(lan) = &self.live.lan
            && !has_leader
            && !is_in_election
        {
            lan.search_again();
        }
        if resolver.discovery.has_hints() {
            let addresses = resolver.discovery.hints();
            let is_offline = !has_leader && !situation.listing.is_complete() && self.is_offline(&addresses);
            situation.hints = Some(Hints { addresses, is_offline });
        }
        situation
    }

    /// Finds the listed hosts that no sample may leave out.
    async fn find_needed_hosts(&self, resolver: &Resolver, situation: &mut Situation) {
        let listing = &situation.listing;
        if situation.own_hosts.is_empty() && !listing.hosts.contains(&situation.own_address) {
            situation.local_hosts = match self.bound {
                Some(bound) if self.settings.backends.is_tcp() => {
                    loopback::find_local(&listing.hosts, bound.port())
                }
                _ => self.settings.backends.simulated_address().into_iter().collect(),
            };
        }

        let voters = situation.members.iter().flat_map(|members| &members.other_voters);
        let unmet: Vec<&String> =
            voters.filter(|voter| !listing.hosts.contains(*voter) && !resolver.has_answered(voter)).collect();
        for voter in unmet {
            situation.voter_hosts.extend(listing.hosts_of(&*self.transport, voter).await);
        }
    }

    fn members(&self, consensus: &Consensus) -> Members {
        let has_leader = consensus.has_quorum();
        let (replication, _) = consensus.replication();
        let is_recent = |age: Duration| age < self.settings.timing.reachable_within();
        let other_voters =
            consensus.other_voters().into_iter().filter_map(|voter| consensus.address_of(voter));
        let mut members = Members {
            other_voters: other_voters.collect(),
            is_leader: consensus.leadership().is_leader,
            is_behind: !is_recent(consensus.replica_age().saturating_sub(consensus.learner_delay())),
            ..Members::default()
        };

        for (node, seat) in consensus.membership().members {
            members.is_voter |= node == self.node_id && seat.is_voter;

            // Only the leader knows which members answer, and a new one doesn't know it before their handshakes.
            let may_yet_answer = || consensus.is_connecting_to(&seat.member.addr);
            let answers = replication
                .get(&node)
                .is_none_or(|state| state.last_ack_age.map_or_else(may_yet_answer, is_recent));
            let group = if has_leader && answers { &mut members.known } else { &mut members.missed };
            group.insert(seat.member.addr);
        }
        members
    }

    /// Tells the resolver which agents run at its hosts, and adds the faults of the hints to the round.
    fn compare_with_sources(&self, resolver: &Resolver, round: &mut Round) {
        for (host, agent) in &round.agents {
            if round.listing.hosts.contains(host) {
                resolver.note_answer(&agent.member.addr, host);
            }
        }

        if !round.listing.is_complete() {
            if let Some(fault) = resolver.discovery.fault_of_hints() {
                round.useless_hints.insert("the hints".to_owned(), Hindrance::failed(fault));
            }
            round.useless_hints.extend(self.live.lan_failure());
        }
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

    /// Whether this member still has its address, and the listing only shows it with the other version of IP. The other members may
    /// not reach that one.
    fn keeps_address(&self, resolver: &Resolver, running: Option<&Consensus>, round: &Round) -> bool {
        let present = self.live.address.get();
        let is_alternative = |host: &String| {
            dual_stack::is_ipv6(host) != dual_stack::is_ipv6(&present)
                && loopback::is_loopback(host) == loopback::is_loopback(&present)
        };
        let Some(host) = round.own_hosts.first() else { return false };
        if self.live.address.is_advertised || !round.own_hosts.iter().all(is_alternative) {
            return false;
        }

        let seat = running.and_then(|consensus| consensus.membership().members.remove(&self.node_id));
        if seat.is_none_or(|seat| seat.member.addr != present) || !loopback::is_of_this_machine(&present) {
            return false;
        }
        resolver.note_answer(&present, host);
        true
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
            None => self.settings.backends.simulated_address().filter(|it| *it != present),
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
                self.live.belonging.lock().handle_new_address(now);
                round.settling = Settling::NewHints;
            }
        }
    }

    async fn ask_secondary_hosts(&self, own: &Introduction, round: &mut Round) {
        let hosts = self.live.belonging.lock().secondary_hosts(View { own, round });
        let within = self.measured_answer_time();
        let meetings = hosts.iter().map(|host| async move {
            match self.meet_as(host, self.bootstrapper.cluster(), within).await {
                Err(failure) if !failure.is_refusal() && dual_stack::has_no_listener(host, within).await => {
                    None
                }
                result => Some(result),
            }
        });
        let results = join_all(meetings).await;

        let mut answers = Vec::new();
        for (host, result) in hosts.into_iter().zip(results) {
            match result {
                Some(Ok(agent)) => answers.push((host, agent)),
                None => {}

                // An agent there may have a cluster, so it blocks a bootstrap as at a listed host.
                Some(Err(failure)) => {
                    if failure.is_refusal() {
                        round.refusing.insert(host.clone());
                    }
                    round.silent.insert(host, Hindrance::of_call(&failure));
                }
            }
        }
        self.live.belonging.lock().handle_secondary_answers(own, round, answers);
    }

    /// Asks members that have not answered in this round: the voters of contested clusters, and the members whose lists an agent
    /// that `is_starting` must check.
    async fn ask_witnesses(&self, own: &Introduction, round: &mut Round, is_starting: bool) {
        let view = View { own, round };
        let contested = view.contested().into_iter();
        let contested: BTreeMap<ClusterId, String> =
            contested.filter_map(|it| Some((it.known.id, (*it.hosts.first()?).clone()))).collect();
        let mut clusters = contested.clone();
        if is_starting {
            clusters
                .extend(view.clusters_to_check().into_iter().map(|(cluster, host)| (cluster, host.clone())));
        }

        for (cluster, host) in clusters {
            let status =
                try_call_once(&*self.transport, &host, &Call::status(), self.measured_answer_time()).await;
            let mut members = match status {
                Ok(Ok(status)) if status.cluster == cluster && !status.members.is_empty() => status.members,
                // A later round must ask again.
                _ => {
                    round.silent_voters.insert(cluster, 1);
                    round.unchecked.insert(cluster);
                    continue;
                }
            };

            // A sample leaves listed learners out on purpose, and no list needs to have the learners of a fleet with hints.
            let asks_learners = is_starting && round.listing.is_complete() && own.expect.is_some();
            members.retain(|member| {
                let mut met = round.agents.values().chain(round.outsiders.values()).chain([own]);
                let is_unlisted = !round.hosts.contains(&member.address);
                (member.voter || asks_learners && is_unlisted) && !met.any(|agent| agent.node == member.node)
            });

            // Only the verdict on a contested cluster is worth a second wait for a silent host.
            let is_contested = contested.contains_key(&cluster);
            members.retain(|member| is_contested || !round.silent.contains_key(&member.address));

            let answers = join_all(members.iter().map(|member| self.meet(&member.address))).await;
            for (member, answer) in members.into_iter().zip(answers) {
                match answer {
                    Ok(agent) if agent.node == member.node => round.witnesses.push(agent),
                    _ if is_contested && member.voter => {
                        *round.silent_voters.entry(cluster).or_default() += 1
                    }
                    _ => {}
                }
            }
        }
    }
}
