//! [`Meetings`]: asks other agents who they are, whichever cluster they belong to, and answers the same question.
//!
//! The handshake keeps clusters apart. So this has a transport of its own, which names no cluster. It carries no Raft message and
//! no request for a lease.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use futures_util::future::join_all;

use super::{
    discovery::{Discovery, Listing},
    kinship::{self, View, share_a_name},
};
use crate::{
    agent::{
        membership::bootstrap::{BootstrapRequest, BootstrapResponse, Bootstrapper, send_request},
        progress_log::Failures,
        settings::AgentSettings,
    },
    codec, config,
    lease::{slow_link_allowance, try_call_once},
    raft::{Consensus, Member, Replica},
    rpc::{Call, Introduction, KnownCluster, OlderLeases, RequestError},
    runtime::{clock, lock, watch},
    transport::{LocalIdentity, Role, Transport},
    types::{ClusterId, NodeId, Token, limits::MEMBERS_MAX},
};

/// The shortest time that an agent has for its answer.
const ANSWER_TIME_MIN: Duration = Duration::from_secs(1);
/// The most agents of other clusters that are remembered.
const CALLERS_MAX: usize = 16;

/// See the module's documentation.
pub(crate) struct Meetings {
    settings: Arc<AgentSettings>,
    node_id: NodeId,
    bootstrapper: Arc<Bootstrapper>,
    transport: Arc<dyn Transport>,
    /// It never changes. The transport needs its sender to live.
    _identity: watch::Sender<LocalIdentity>,
    /// [`Introduction::listed`], while the agent has no cluster.
    listed: Mutex<Option<Vec<String>>>,
    /// The hosts that other agents of the fleet listed in the last round, if they and this one are looking for a cluster.
    listed_by_others: Mutex<BTreeSet<String>>,
    /// The addresses of agents that have called from another cluster with the same discovery. Discovery may hide them from this one.
    callers: Mutex<BTreeSet<String>>,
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
    /// The other agents that answered, by host. An unlisted one is here only if its cluster has a leader.
    pub(crate) agents: BTreeMap<String, Introduction>,
    /// The listed hosts that didn't answer, and why.
    pub(crate) silent: Failures,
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
        let (listed, listed_by_others, callers, stored_token, silent) = Default::default();
        Arc::new(Self {
            settings,
            node_id,
            bootstrapper,
            transport,
            _identity: identity,
            listed,
            listed_by_others,
            callers,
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

    fn names(&self) -> Vec<String> {
        let names = |it: &Discovery| kinship::fleet_names(&it.names, self.settings.cluster_name.as_ref());
        self.settings.discovery().map(names).unwrap_or_default()
    }

    pub(crate) fn set_stored_token(&self, token: Token) {
        self.stored_token.get_or_init(|| token);
    }

    /// Sets [`Introduction::listed`].
    pub(crate) fn set_listed(&self, hosts: Option<Vec<String>>) {
        *lock(&self.listed) = hosts;
    }

    /// Notes an agent that has asked who this one is. If it has another cluster, the next round asks it, too.
    pub(crate) fn note_caller(&self, address: &str, cluster: Option<ClusterId>, names: &[String]) {
        if share_a_name(&self.names(), names)
            && cluster.is_some()
            && cluster != self.bootstrapper.cluster()
            && let Some(address) = config::normalize_address(address, false)
        {
            let mut callers = lock(&self.callers);
            if callers.len() < CALLERS_MAX {
                callers.insert(address);
            }
        }
    }

    /// Asks all listed hosts, except the `known` ones. If this agent itself answers, and not at its present address, it takes the new
    /// one. Cancel-safe.
    pub(crate) async fn round(&self, discovery: &Discovery, known: &BTreeSet<String>) -> Round {
        let mut round = Round { listing: discovery.list(&*self.transport).await, ..Round::default() };
        round.hosts = round.listing.hosts.union(&lock(&self.listed_by_others)).cloned().collect();
        let own_address = &self.settings.address;
        // A network may not lead an agent back to its own public address.
        if own_address.is_advertised {
            round.own_hosts = round.listing.hosts_of(&*self.transport, &own_address.get()).await;
        }
        let callers = lock(&self.callers).clone();
        let is_asked = |host: &&String| !known.contains(*host) && !round.own_hosts.contains(host);
        let hosts: Vec<String> = round.hosts.union(&callers).filter(is_asked).cloned().collect();
        let answers = join_all(hosts.iter().map(|host| self.meet(host))).await;
        let own = self.introduction(None);
        let own_cluster = own.cluster.map(|cluster| cluster.id);
        let leads_other = |agent: &Introduction| {
            agent.cluster.is_some_and(|it| it.has_leader && Some(it.id) != own_cluster)
        };
        for (host, answer) in hosts.into_iter().zip(answers) {
            let is_listed = round.hosts.contains(&host);
            match answer {
                Ok(agent) if agent.node == self.node_id => {
                    round.own_hosts.extend(Some(host).filter(|host| round.listing.hosts.contains(host)));
                }
                Ok(agent) if is_listed || leads_other(&agent) => drop(round.agents.insert(host, agent)),
                Err(reason) if is_listed => drop(round.silent.insert(host, reason)),
                Ok(_) | Err(_) => {}
            }
        }
        lock(&self.callers)
            .retain(|host| !callers.contains(host) || round.agents.get(host).is_some_and(leads_other));
        *lock(&self.silent) = round.silent.keys().cloned().collect();
        *lock(&self.listed_by_others) = listed_by_others(&own, &round);
        self.follow_own_address(&round, known);
        self.ask_witnesses(&own, &mut round).await;
        round
    }

    fn follow_own_address(&self, round: &Round, known: &BTreeSet<String>) {
        let own_address = &self.settings.address;
        let present = own_address.get();
        let is_unasked = known.contains(&present) && round.listing.hosts.contains(&present);
        let is_outdated = !own_address.is_advertised && !is_unasked && !round.own_hosts.contains(&present);
        if let Some(address) = round.own_hosts.first().filter(|_| is_outdated) {
            tracing::info!(agent = %self.settings.name, address, "discovery has found the address of this agent");
            own_address.set(address.clone());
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

/// The hosts to ask in the next round, besides the own listing. Each agent passes on only what its own name service has said. Otherwise
/// two of them would keep a host that is gone in each other's lists.
fn listed_by_others(own: &Introduction, round: &Round) -> BTreeSet<String> {
    let is_looking = |agent: &&Introduction| {
        own.cluster.is_none() && agent.cluster.is_none() && share_a_name(&own.discover, &agent.discover)
    };
    let hosts = round.agents.values().filter(is_looking).flat_map(|agent| agent.listed.iter().flatten());
    hosts.collect::<BTreeSet<_>>().into_iter().take(MEMBERS_MAX).cloned().collect()
}
