//! [`Meetings`]: asks other agents who they are, whichever cluster they belong to, and answers the same question.
//!
//! The handshake keeps clusters apart. So this has a transport of its own, which names no cluster. It carries no Raft message and
//! no request for a lease.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::SocketAddr,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use futures_util::future::join_all;

use super::{
    contacts::Turn,
    discovery::{Discovery, Listing},
    kinship::{self, COMPLETE_PEERS, View, share_a_name},
    loopback,
};
use crate::{
    agent::{
        membership::bootstrap::{BootstrapRequest, BootstrapResponse, Bootstrapper, send_request},
        progress_log::Failures,
        settings::AgentSettings,
    },
    codec,
    lease::{slow_link_allowance, try_call_once},
    raft::{Consensus, Member, Replica},
    rpc::{Call, Introduction, KnownCluster, OlderLeases, RequestError},
    runtime::{clock, lock, watch},
    transport::{Caller, LocalIdentity, Role, Transport},
    types::{ClusterId, NodeId, Token, limits::MEMBERS_MAX},
};

/// The shortest time that an agent has for its answer.
const ANSWER_TIME_MIN: Duration = Duration::from_secs(1);
/// Why an agent among the hints is of no use.
const OTHER_NAME: &str = "it doesn't have the cluster name of this agent";

/// See the module's documentation.
pub(crate) struct Meetings {
    settings: Arc<AgentSettings>,
    node_id: NodeId,
    /// The socket that the agent listens on.
    bound: Option<SocketAddr>,
    bootstrapper: Arc<Bootstrapper>,
    transport: Arc<dyn Transport>,
    /// It never changes. The transport needs its sender to live.
    _identity: watch::Sender<LocalIdentity>,
    /// [`Introduction::listed`], while the agent has no cluster.
    listed: Mutex<Option<Vec<String>>>,
    /// The hosts that other agents of the fleet listed in the last round, if they and this one are looking for a cluster.
    listed_by_others: Mutex<BTreeSet<String>>,
    /// The last token in the data directory, for the time before the replica has it.
    stored_token: OnceLock<Token>,
    /// The listed hosts that didn't answer in the last round.
    silent: Mutex<BTreeSet<String>>,
}

/// What an agent has learned by asking the listed hosts once.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(crate) listing: Listing,
    /// The hosts of the listing, and those that other agents list.
    pub(crate) hosts: BTreeSet<String>,
    /// The hosts of the listing that are this agent.
    pub(crate) own_hosts: Vec<String>,
    /// The other agents that answered, by host. An unlisted one is here only if it [counts](View::counts_although_unlisted).
    pub(crate) agents: BTreeMap<String, Introduction>,
    /// The listed hosts that didn't answer, and why. With only hints, the former members that didn't.
    pub(crate) silent: Failures,
    /// With only hints: those at which no agent of this fleet has answered, and why. Only for messages.
    pub(crate) useless_hints: Failures,
    /// See [`Turn`].
    pub(crate) has_unsettled_hints: bool,
    /// The same.
    pub(crate) former_cluster: Option<ClusterId>,
    /// The number of addresses that were asked.
    pub(crate) asked: usize,
    /// Further voters of [contested](View::contested) clusters.
    pub(crate) witnesses: Vec<Introduction>,
    /// How many voters of each such cluster didn't answer.
    pub(crate) silent_voters: BTreeMap<ClusterId, usize>,
}

impl Round {
    pub(crate) fn has_met_itself(&self) -> bool {
        !self.own_hosts.is_empty()
    }
}

impl Meetings {
    pub(crate) fn new(
        settings: Arc<AgentSettings>,
        node_id: NodeId,
        bound: Option<SocketAddr>,
        bootstrapper: Arc<Bootstrapper>,
    ) -> Arc<Self> {
        let (identity, identity_changes) = watch::channel(LocalIdentity {
            cluster: None,
            node: Some(node_id),
            role: Role::Member,
            agent: settings.name.clone(),
            cluster_name: settings.cluster_name.clone(),
            version: codec::newest_version(),
        });
        let transport = settings.backends.caller(&settings.listen, &settings.timing, identity_changes);
        let (listed, listed_by_others, stored_token, silent) = Default::default();
        Arc::new(Self {
            settings,
            node_id,
            bound,
            bootstrapper,
            transport,
            _identity: identity,
            listed,
            listed_by_others,
            stored_token,
            silent,
        })
    }

    /// Describes this agent. `running` is its Raft node and its replica, once they exist.
    pub(crate) fn introduction(&self, running: Option<(&Consensus, &Replica)>) -> Introduction {
        let cluster = self.bootstrapper.cluster().map(|id| {
            let stored = self.stored_token.get().copied();
            let Some((consensus, replica)) = running else {
                return KnownCluster { id, has_leader: false, tokens_above: stored };
            };
            let last_token = replica.read().table().last_token().or(stored);
            // A new cluster that is still waiting will start above the present time.
            let is_new = || consensus.has_recent_quorum_ack() && !consensus.has_commands();
            let tokens_above =
                last_token.or_else(|| is_new().then(|| Token::floor_at(clock::wall_unix_ms())));
            KnownCluster { id, has_leader: consensus.has_quorum(), tokens_above }
        });
        let discovery = self.settings.discovery();
        let listed = match cluster {
            Some(_) => discovery.map(Discovery::last_hosts).filter(|hosts| !hosts.is_empty()),
            None => lock(&self.listed).clone(),
        };
        Introduction {
            node: self.node_id,
            member: self.settings.member(),
            timing: self.settings.timing,
            discover: self.names(),
            expect: discovery.and_then(|discovery| discovery.expect).map(|expect| expect as u64),
            listed,
            cluster,
        }
    }

    /// The same for another agent. A member without discovery adds its cluster name, by which peers with hints know it.
    pub(crate) fn answer(&self, running: Option<(&Consensus, &Replica)>) -> Introduction {
        let mut own = self.introduction(running);
        if own.discover.is_empty() && own.cluster.is_some() {
            own.discover = kinship::fleet_names(&[], self.settings.cluster_name.as_ref());
        }
        own
    }

    fn names(&self) -> Vec<String> {
        let Some(discovery) = self.settings.discovery() else { return Vec::new() };
        let mut names = kinship::fleet_names(&discovery.names, self.settings.cluster_name.as_ref());
        names.extend(discovery.has_complete_peers().then(|| COMPLETE_PEERS.to_owned()));
        names
    }

    pub(crate) fn set_stored_token(&self, token: Token) {
        self.stored_token.get_or_init(|| token);
    }

    /// Sets [`Introduction::listed`].
    pub(crate) fn set_listed(&self, hosts: Option<Vec<String>>) {
        *lock(&self.listed) = hosts;
    }

    /// Notes an agent that has asked who this one is. If it has another cluster, the next round asks it, too.
    pub(crate) fn note_caller(&self, address: &str, cluster: Option<ClusterId>) {
        let Some(address) = self.settings.backends.address_kind().normalize(address) else { return };
        if let Some(discovery) = self.settings.discovery() {
            discovery.note_caller(&address);
        }
        if cluster.is_some() && cluster != self.bootstrapper.cluster() {
            self.settings.contacts.note_caller(address);
        }
    }

    /// See [`Discovery::list_new_agents`]. Never resolves.
    pub(crate) async fn list_new_agents(&self) -> Infallible {
        if let Some(discovery) = self.settings.discovery() {
            discovery.list_new_agents(&*self.transport).await;
        }
        std::future::pending().await
    }

    /// Notes any call. While a member of a cluster calls, an agent without a cluster advises no new one.
    pub(crate) fn note_call(&self, caller: &Caller, cluster: Option<ClusterId>) {
        if let (Some(discovery), Role::Member, Some(cluster)) =
            (self.settings.discovery(), caller.role, cluster)
            && caller.agent != self.settings.name
        {
            let description = format!("{}, a member of cluster {cluster}, calls from there", caller.agent);
            discovery.contacts.note_call(self.settings.clock.now(), &caller.remote, description);
        }
    }

    /// Asks all listed hosts, and the contacts whose turn it is. If this agent itself answers, and not at its present address, it takes
    /// the new one. Cancel-safe.
    pub(crate) async fn round(&self, discovery: &Discovery) -> Round {
        self.round_of_member(discovery, &BTreeSet::new(), BTreeSet::new()).await
    }

    /// The same without the members that are `known` to be in this cluster, and with those that are `missed`.
    pub(crate) async fn round_of_member(
        &self,
        discovery: &Discovery,
        known: &BTreeSet<String>,
        missed: BTreeSet<String>,
    ) -> Round {
        let mut round = Round { listing: discovery.list(&*self.transport).await, ..Round::default() };
        round.hosts = round.listing.hosts.union(&lock(&self.listed_by_others)).cloned().collect();
        if let Some(lan) = self.settings.lan.as_ref().filter(|_| known.is_empty()) {
            lan.search_again();
        }
        let own_address = self.settings.address.get();
        // A network may not lead an agent back to its own public address.
        if self.settings.address.is_advertised {
            round.own_hosts = round.listing.hosts_of(&*self.transport, &own_address).await;
        }
        let is_known =
            |host: &String| known.contains(host) || round.hosts.contains(host) || *host == own_address;
        discovery.contacts.note_known(is_known);
        let Turn { mut addresses, former_members, former_cluster, has_unsettled_hints } =
            discovery.contacts.next_turn(self.settings.clock.now(), is_known, !known.is_empty());
        addresses.extend(missed.into_iter().filter(|member| !is_known(member)));
        let is_asked = |host: &&String| !known.contains(*host) && !round.own_hosts.contains(host);
        let hosts: Vec<String> = round.hosts.union(&addresses).filter(is_asked).cloned().collect();
        (round.former_cluster, round.has_unsettled_hints, round.asked) =
            (former_cluster, has_unsettled_hints, hosts.len());
        let answers = join_all(hosts.iter().map(|host| self.meet(host))).await;
        *lock(&self.silent) =
            hosts.iter().zip(&answers).filter(|(_, it)| it.is_err()).map(|(host, _)| host.clone()).collect();
        let (listed, unlisted): (Vec<_>, Vec<_>) =
            hosts.into_iter().zip(answers).partition(|(host, _)| round.hosts.contains(host));
        for (host, answer) in listed {
            self.add_listed(discovery, &mut round, host, answer);
        }
        let own = self.introduction(None);
        for (host, answer) in unlisted {
            let is_kin = add_unlisted(&own, &mut round, (&host, former_members.contains(&host)), answer);
            discovery.contacts.note_answer(&host, is_kin);
        }
        if round.listing.has_only_hints {
            round
                .useless_hints
                .extend(discovery.contacts.fault().map(|fault| ("the hints".to_owned(), fault)));
            round.useless_hints.extend(self.settings.lan_failure());
        } else {
            *lock(&self.listed_by_others) = listed_by_others(&own, &round);
        }
        self.follow_own_address(discovery, &round, known);
        self.ask_witnesses(&own, &mut round).await;
        round
    }

    fn add_listed(
        &self,
        discovery: &Discovery,
        round: &mut Round,
        host: String,
        answer: Result<Introduction, String>,
    ) {
        let is_in_listing = round.listing.hosts.contains(&host);
        match answer {
            Ok(agent) if agent.node == self.node_id => round.own_hosts.extend(is_in_listing.then_some(host)),
            Ok(agent) => {
                if is_in_listing {
                    discovery.note_answer(&agent.member.addr, &host);
                }
                round.agents.insert(host, agent);
            }
            Err(reason) => drop(round.silent.insert(host, reason)),
        }
    }

    fn follow_own_address(&self, discovery: &Discovery, round: &Round, known: &BTreeSet<String>) {
        let own_address = &self.settings.address;
        let present = own_address.get();
        let found = match self.bound {
            _ if own_address.is_advertised => None,
            _ if !round.listing.has_only_hints => {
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
                loopback::own_address((bound, &present), peers, discovery.contacts.hints().iter())
            }
            // The system has chosen the port.
            bound => bound.filter(|_| present.ends_with(":0")).map(|bound| bound.to_string()),
        };
        if let Some(address) = found {
            tracing::info!(agent = %self.settings.name, address, "discovery has found the address of this agent");
            own_address.set(address);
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

    /// Whether this host didn't answer in the last round.
    pub(crate) fn was_silent(&self, host: &str) -> bool {
        lock(&self.silent).contains(host)
    }

    /// Asks the agent at this address who it is. The error is the reason why it didn't say so.
    pub(crate) async fn meet(&self, address: &str) -> Result<Introduction, String> {
        let call = Call::meet(self.settings.address.get(), self.bootstrapper.cluster(), self.names());
        match try_call_once(&*self.transport, address, &call, self.answer_time()).await {
            Ok(Ok(introduction)) => Ok(introduction),
            Ok(Err(RequestError::Refused(reason))) => self.meet_older_release(address).await.ok_or(reason),
            Ok(Err(error)) => Err(error.to_string()),
            Err(error) => Err(error.reason()),
        }
    }

    /// Release 0.1.0 says less, but enough to join its cluster.
    async fn meet_older_release(&self, address: &str) -> Option<Introduction> {
        let request = BootstrapRequest::Identify;
        let response =
            send_request(&*self.transport, (address, None), &request, self.answer_time()).await.ok()?;
        let (BootstrapResponse::Hello { node, agent, cluster, in_memory, may_forget, .. }, version) =
            codec::decode_with_version(&response).ok()?
        else {
            return None;
        };
        Some(Introduction {
            node,
            member: Member { agent, addr: address.to_owned(), in_memory, version, ..Member::default() },
            // The registration compares the real one.
            timing: self.settings.timing,
            discover: Vec::new(),
            expect: None,
            listed: None,
            cluster: cluster.map(|id| KnownCluster { id, has_leader: !may_forget, tokens_above: None }),
        })
    }

    /// Tells the agents at these addresses of the leases of an older cluster, once. Cancel-safe.
    pub(crate) async fn report(&self, addresses: &[String], leases: OlderLeases) {
        let call = Call::older_leases(leases);
        let tell = |address| try_call_once(&*self.transport, address, &call, self.answer_time());
        join_all(addresses.iter().map(String::as_str).map(tell)).await;
    }

    /// The time that an agent has for its answer, with the allowance for the links that were slow so far.
    pub(crate) fn measured_answer_time(&self) -> Duration {
        self.answer_time() + slow_link_allowance(&*self.transport)
    }

    fn answer_time(&self) -> Duration {
        self.settings.timing.election_timeout_max.max(ANSWER_TIME_MIN)
    }

    pub(crate) async fn shutdown(&self) {
        self.transport.shutdown().await;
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
        Ok(agent) if agent.node == own.node => return false,
        Ok(agent) if view.is_kin(&agent) => {
            if view.counts_although_unlisted(&agent) {
                round.agents.insert(host.to_owned(), agent);
            }
            return true;
        }
        Ok(_) => (OTHER_NAME.to_owned(), false),
        Err(reason) => (reason, was_member),
    };
    if round.listing.has_only_hints {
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
