//! [`Meetings`]: asks other agents who they are, whichever cluster they belong to, and answers the same question.
//!
//! The handshake keeps clusters apart. So this has a transport of its own, which names no cluster. It carries no Raft message and
//! no request for a lease.

mod rounds;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;

use super::{
    belonging::kinship::{self, COMPLETE_PEERS},
    bootstrap::Bootstrapper,
};
use crate::{
    agent::{live_state::LiveState, settings::AgentSettings},
    codec,
    lease::{slow_link_allowance, try_call_once},
    raft::{Consensus, Member, Replica},
    rpc::{Call, Introduction, KnownCluster, MEET, OlderLeases, Standing, StartId, call_method},
    runtime::{self, clock, lock, watch},
    transport::{CallError, Caller, LocalIdentity, Role, Transport},
    types::{ClusterId, NodeId, Token},
};

/// The shortest time that an agent has for its answer.
const ANSWER_TIME_MIN: Duration = Duration::from_secs(1);

/// See the module's documentation.
pub(crate) struct Meetings {
    settings: Arc<AgentSettings>,
    live: Arc<LiveState>,
    node_id: NodeId,
    /// The socket that the agent listens on.
    bound: Option<SocketAddr>,
    bootstrapper: Arc<Bootstrapper>,
    transport: Arc<dyn Transport>,
    /// It never changes. The transport needs its sender to live.
    _identity: watch::Sender<LocalIdentity>,
    pub(crate) start: StartId,
    /// See [`Introduction::secondary_hosts`]. The last round has found them.
    secondary_hosts: Mutex<Vec<String>>,
}

impl Meetings {
    pub(crate) fn new(
        live: Arc<LiveState>,
        node_id: NodeId,
        bound: Option<SocketAddr>,
        bootstrapper: Arc<Bootstrapper>,
    ) -> Arc<Self> {
        let settings = live.settings.clone();
        let (identity, identity_changes) = watch::channel(LocalIdentity {
            cluster: None,
            node: Some(node_id),
            role: Role::Member,
            agent: settings.name.clone(),
            cluster_name: settings.cluster_name.clone(),
            version: codec::newest_version(),
        });
        let transport = settings.backends.caller(&settings.listen, &settings.timing, identity_changes);
        let start = StartId(runtime::random_u64());
        Arc::new(Self {
            settings,
            live,
            node_id,
            bound,
            bootstrapper,
            transport,
            _identity: identity,
            start,
            secondary_hosts: Mutex::default(),
        })
    }

    /// Describes this agent. `running` is its Raft node and its replica, once they exist.
    pub(crate) fn introduction(&self, running: Option<(&Consensus, &Replica)>) -> Introduction {
        let stance = self.live.belonging.stance();
        let mut standing =
            Standing { start: self.start, is_running: running.is_some(), ..Standing::default() };
        let cluster = self.bootstrapper.cluster().map(|id| {
            let stored = stance.stored_token;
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
        standing.is_forming = stance.is_forming && cluster.is_none();
        let mut member = self.live.member();
        member.learner_only &= !stance.has_vote;
        let listed = match cluster {
            Some(_) => Some(self.live.resolver.last_hosts()).filter(|hosts| !hosts.is_empty()),
            None => stance.readiness.to_wire(),
        };
        Introduction {
            node: self.node_id,
            member,
            timing: self.live.settings.timing,
            discover: self.names(),
            expect: self.settings.discovery.expect.map(|expect| expect as u64),
            listed,
            cluster,
            secondary_hosts: lock(&self.secondary_hosts).clone(),
            is_continuous: false,
            is_only_voter: stance.is_only_voter,
            standing: Some(standing),
        }
    }

    fn names(&self) -> Vec<String> {
        let discovery = &self.settings.discovery;
        let mut names = kinship::fleet_names(&discovery.names, self.settings.cluster_name.as_ref());
        names.extend(discovery.has_complete_peers().then(|| COMPLETE_PEERS.to_owned()));
        names
    }

    /// Notes an agent that has asked who this one is. If it has another cluster, the next round asks it, too.
    pub(crate) fn note_caller(&self, address: &str, cluster: Option<ClusterId>) {
        let Some(address) = self.settings.backends.address_kind().normalize(address) else { return };
        self.live.resolver.note_caller(&address);
        let has_other_cluster = cluster.is_some() && cluster != self.bootstrapper.cluster();
        self.live.belonging.lock().handle_caller(address, has_other_cluster);
    }

    /// See [`Resolver::list_new_agents`](crate::agent::fleet::discovery::Resolver::list_new_agents). Never resolves.
    pub(crate) async fn list_new_agents(&self) -> Infallible {
        self.live.resolver.list_new_agents(&*self.transport).await;
        std::future::pending().await
    }

    /// Notes any call. While a member of a cluster calls, an agent without a cluster advises no new one.
    pub(crate) fn note_call(&self, caller: &Caller, cluster: Option<ClusterId>) {
        if let (Role::Member, Some(cluster)) = (caller.role, cluster)
            && caller.agent != *self.settings.name
        {
            let now = self.settings.clock.now();
            self.live.belonging.lock().handle_call_of_member(
                now,
                &caller.remote,
                caller.agent.to_string(),
                cluster,
            );
        }
    }

    /// Asks the agent at this address who it is. The error is the reason why it didn't say so.
    pub(crate) async fn meet(&self, address: &str) -> Result<Introduction, String> {
        let answer = self.meet_as(address, self.bootstrapper.cluster(), self.measured_answer_time()).await;
        answer.map_err(|failure| failure.reason())
    }

    /// The same as an agent of this cluster.
    async fn meet_as(
        &self,
        address: &str,
        cluster: Option<ClusterId>,
        within: Duration,
    ) -> Result<Introduction, CallError> {
        let question = (self.live.address.get(), cluster);
        let (introduction, standing) =
            call_method(&*self.transport, address, MEET, &question, within).await?;
        Ok(Introduction { standing, ..introduction })
    }

    /// The voters of the plan that this agent has promised to join, if any.
    pub(crate) fn planned_voters(&self) -> BTreeMap<NodeId, Member> {
        self.bootstrapper.plan().map(|plan| plan.voters()).unwrap_or_default()
    }

    /// Tells the agents at these addresses of the leases of an older cluster, once. Cancel-safe.
    pub(crate) async fn report(&self, addresses: &[String], leases: OlderLeases) {
        let call = Call::older_leases(leases);
        let tell = |address| try_call_once(&*self.transport, address, &call, self.answer_time());
        join_all(addresses.iter().map(String::as_str).map(tell)).await;
    }

    /// The time that an agent has for its answer, with the allowance for the links that were slow so far.
    fn measured_answer_time(&self) -> Duration {
        self.answer_time() + slow_link_allowance(&*self.transport)
    }

    fn answer_time(&self) -> Duration {
        self.settings.timing.election_timeout_max.max(ANSWER_TIME_MIN)
    }

    pub(crate) async fn shutdown(&self) {
        self.transport.shutdown().await;
    }
}
