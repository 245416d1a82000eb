//! Bootstrap: agents that know only each other's addresses form a cluster, once.
//!
//! All founders have the same list of addresses. The founder with the smallest address is the *coordinator*.
//! `bootstrap/agreement.rs` contacts the others, and this file answers them.
//!
//! Agents with discovery choose their founders in another way (`belonging/newcomer.rs`), and share the promises of steps 2 and 3.
//!
//! 1. Each founder contacts the others until all of them have answered with the same list.
//! 2. The coordinator creates a plan: the id of the cluster, and the node ids and addresses of its members. It stores
//!    the plan, and asks each founder to promise to join it. A founder stores its promise before it answers. It
//!    promises to join only one plan in the life of its data directory.
//! 3. When all founders have promised, the coordinator writes the members into the first log entry. The others receive
//!    it by replication.
//!
//! A founder that lost its data learns from the others that they promised a plan without it. Then it joins their
//! cluster as a new member, when one of them shows that the cluster was formed. From then on it promises nothing.
//!
//! # Why there are never two clusters
//!
//! A cluster needs the promise of every founder in its list, and each founder gives only one promise. So two lists with
//! a common founder lead to at most one cluster, and the error names the founder with the other list.
//!
//! A coordinator that crashes after some founders have promised continues with the same plan, if it restarts with its
//! data directory. If it lost the directory, no cluster exists, and the old promises can't create one. The error says
//! what to do.
//!
//! Rejected: letting the first agent form the cluster alone. One typing error would make two clusters.
//!
//! # Missing founders
//!
//! A broken machine must not keep the others from starting. But the others can't know whether it is broken, or cut off
//! with the data of a cluster that they have lost. So an operator says it, in the settings of all others.
//!
//! - **There are still never two clusters from one list.** Fewer than half of the founders may be missing, so any two
//!   plans have a founder in common. A founder promises only a plan that leaves out nobody but those in its own settings.
//! - **A founder that answers isn't missing.** It is asked as the others are, and takes part. If it knows an existing
//!   cluster, the others join that one.
//! - **There is one coordinator.** The founders that may be missing don't count. If the settings differ, nobody creates a
//!   plan, and the log says which founders to start again.
//! - **It comes back as a new member.** The others answer that their plan doesn't contain it, as if it had lost its data.
//!
//! If the operator is wrong, and it has the data of an older cluster, then all other founders have lost theirs. So that
//! cluster has lost its majority.
//!
//! # Leases of an earlier cluster
//!
//! A new cluster may follow another one: it was in memory, or its data directories were deleted. Clients may still rely on
//! its leases. Their last renewal was before a majority ended, so before the founders promised. So the new cluster grants
//! nothing until the longest ttl, and the drift of the clocks, has passed since the promise: only then does its leader
//! propose the bootstrap entry (`src/agent/lessor/leadership.rs`). A durable cluster may have no limit
//! (`fleet/ttl_limit.rs`). A longer lease is then only safe while not all members lose their directories, or if the new
//! cluster is told of it (`fleet/older_leases.rs`).
//!
//! # Clusters in memory
//!
//! Without a data directory, each start of an agent is a new member, and a promise ends with the process. Such a cluster
//! survives restarts in two ways.
//!
//! **While a majority lives,** a restarted agent joins it, and has started only when it has taken the place of its former
//! self (`registration.rs`). So agents that are restarted one after the other, each after the one before has started,
//! never lose the majority.
//!
//! **When a majority has ended,** the founders form a new cluster, as at the first start. The others first have to forget
//! the old one: an agent that hears no leader, and finds that a majority of the voters has ended, starts again as a new
//! member (`belonging/member.rs`). That ends its leases, its vote and its connections. It is the same as a crash, which is
//! safe at any time. So a wrong decision, or a late one, can cost leases, but never creates a second leader.
//!
//! The assumption is that no two agents with the same name run at the same time. An address proves nothing, because
//! another agent may have taken it.
//!
//! - **There are never two clusters that grant leases.** The new cluster needs the promise of every founder. A founder
//!   that belongs to a cluster promises nothing. So each founder that promises has forgotten the old cluster, or is a new
//!   process, and its former self has ended. Then the old cluster has lost all founders, and its majority with
//!   them (`membership/planner/founders_majority.rs`). A founder that is only cut off doesn't answer, so the others wait for it.
//! - **No name has two holders,** because the new cluster waits until the leases of the old one have expired (see above).
//! - **Tokens increase,** because they start at the time of the bootstrap (`fleet/first_token.rs`).
//! - **A restarted founder joins a cluster that lives.** Each member says whether it hears a leader. If it does, the
//!   founder joins. If not, the founder waits until the member hears one again, or has forgotten the cluster.

pub(crate) mod agreement;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::belonging::Stance;
use crate::{
    agent::fleet::first_token::SeenToken,
    codec::{self, Since},
    error::StartError,
    raft::{FLEET_VERSION, Member},
    rpc::BOOTSTRAP,
    runtime::{self, watch},
    storage::StorageError,
    transport::{CallError, ConnectionClass, Payload, Peer, Transport},
    types::{ClusterId, NodeId, map_of},
};

/// The shortest and the longest pause between two attempts.
pub(crate) const RETRY_PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(150));
/// The timeout of one request to another agent.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an agent waits before it stops, so that its last response is sent.
pub(crate) const RESPONSE_GRACE: Duration = Duration::from_millis(300);

/// The plan of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootstrapPlan {
    /// The id of the new cluster.
    pub(crate) cluster: ClusterId,
    /// The cluster's tokens start above this time, in milliseconds since 1970: usually when the plan was created
    /// (`fleet/first_token.rs`).
    pub(crate) created_unix_ms: u64,
    /// The founder that created the plan, and forms the cluster.
    pub(crate) coordinator: NodeId,
    /// The founders.
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// The addresses of founders that were missing. They join later.
    pub(crate) missing: Vec<String>,
    /// If the founders have discovered each other.
    #[serde(with = "Since::<FLEET_VERSION>")]
    pub(crate) fleet: Option<FleetPlan>,
}

/// The part of a plan that only agents with discovery have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FleetPlan {
    /// The founders that vote. The others join the cluster when it is formed.
    pub(crate) voters: BTreeSet<NodeId>,
    /// How long the cluster grants nothing.
    pub(crate) grants_in: Duration,
}

impl BootstrapPlan {
    /// Whether the first log entry has this founder.
    pub(crate) fn has_voter(&self, node: &NodeId) -> bool {
        self.fleet.as_ref().map_or(self.members.contains_key(node), |fleet| fleet.voters.contains(node))
    }

    /// The members in the first log entry.
    pub(crate) fn voters(&self) -> BTreeMap<NodeId, Member> {
        let voters = self.members.iter().filter(|(node, _)| self.has_voter(node));
        map_of(voters.map(|(node, member)| (*node, member.clone())))
    }
}

/// A request from one founder to another. Part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BootstrapRequest {
    /// Introduces a founder.
    Hello {
        /// Its list of founders, sorted.
        founders: Vec<String>,
        /// Its node id.
        node: NodeId,
    },
    /// Asks for the promise to join this plan.
    Promise(BootstrapPlan),
    /// Asks which agent is there. From members that hear no leader.
    Identify,
}

/// The response to a [`BootstrapRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BootstrapResponse {
    /// To `Hello`, from a founder with the same list; to `Identify`.
    Hello {
        /// Its node id.
        node: NodeId,
        /// The name of its agent.
        agent: String,
        /// The cluster that it promised to join, or belongs to.
        cluster: Option<ClusterId>,
        /// Whether the plan of that cluster contains the sender of the request.
        includes_sender: bool,
        /// Whether it has no data directory.
        in_memory: bool,
        /// Whether it may forget that cluster, because it hears no leader, and has nothing of it on a disk.
        may_forget: bool,
        /// The founders that may be missing according to its settings.
        missing: Vec<String>,
    },
    /// To `Hello`, from a founder with another list.
    DifferentFounders {
        /// Its list.
        founders: Vec<String>,
    },
    /// To `Promise`: the promise is stored.
    Promised,
    /// To `Promise`: refused, because the agent has promised another plan, or belongs to a cluster.
    OtherCluster {
        /// The cluster of that plan.
        cluster: ClusterId,
    },
    /// To `Promise`: the promise could not be stored.
    StorageFailed {
        /// The error.
        detail: String,
    },
    /// To `Promise`: refused, because the plan has another node at the address of this founder.
    NotInPlan {
        /// The node id of this founder.
        node: NodeId,
    },
    /// To `Promise`: refused, because the plan leaves out a founder that this one waits for.
    NotMissing {
        /// The address of that founder.
        founder: String,
    },
}

/// Stores the cluster of this member, and the plan that it promised to join, if it is a founder. Durable if there is a
/// data directory.
pub(crate) type SaveCluster =
    Box<dyn Fn(ClusterId, Option<&BootstrapPlan>) -> Result<(), StorageError> + Send + Sync>;

/// Takes part in the bootstrap, as one founder. An agent that joins an existing cluster has one too: it answers
/// founders.
pub(crate) struct Bootstrapper {
    node: NodeId,
    agent: String,
    address: String,
    /// Sorted, and contains `address`. Empty for an agent that joins an existing cluster.
    founders: Vec<String>,
    /// The founders that the cluster may be formed without. Sorted.
    missing: Vec<String>,
    save_cluster: SaveCluster,
    in_memory: bool,
    seen_token: Arc<SeenToken>,
    /// See [`Member::ttl_max_ms`].
    ttl_max_ms: u64,
    /// The existing cluster that this agent joins or has joined. Locked while this, or a promise, is being stored.
    joined: Mutex<Option<ClusterId>>,
    /// The plan that this founder promised to join.
    plan: watch::Sender<Option<BootstrapPlan>>,
    /// Another founder with a different list: its address and its list.
    conflict: watch::Sender<Option<(String, Vec<String>)>>,
}

/// Sends a request to the agent at this address, and returns the encoded response. If `node` is given, no other node gets
/// the request.
pub(crate) async fn send_request(
    transport: &dyn Transport,
    (address, node): (&str, Option<NodeId>),
    request: &BootstrapRequest,
    within: Duration,
) -> Result<Bytes, CallError> {
    let peer = Peer { address: address.to_owned(), node };
    let encode_for = |version| Bytes::from(codec::encode_for(version, request));
    let payload = Payload::new(&encode_for);
    let within = within + crate::lease::slow_link_allowance(transport);
    transport.call_versioned(&peer, ConnectionClass::Request, BOOTSTRAP, payload, within).await
}

impl Bootstrapper {
    pub(crate) fn new(
        node: NodeId,
        Member { agent, addr: address, in_memory, ttl_max_ms, .. }: Member,
        (founders, missing): (Vec<String>, Vec<String>),
        (plan, joined): (Option<BootstrapPlan>, Option<ClusterId>),
        save_cluster: SaveCluster,
        seen_token: Arc<SeenToken>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node,
            agent,
            address,
            founders,
            missing,
            save_cluster,
            in_memory,
            seen_token,
            ttl_max_ms,
            joined: Mutex::new(joined),
            plan: watch::channel(plan).0,
            conflict: watch::channel(None).0,
        })
    }

    /// The plan that this founder promised to join.
    pub(crate) fn plan(&self) -> Option<BootstrapPlan> {
        self.plan.borrow().clone()
    }

    /// Handles a request of another founder. Blocks while it stores a promise.
    pub(crate) fn handle(&self, request: BootstrapRequest, from: &str, stance: &Stance) -> BootstrapResponse {
        match request {
            // As an agent that joins, so that the others wait.
            BootstrapRequest::Hello { .. } if stance.looks_for_cluster && self.cluster().is_none() => {
                BootstrapResponse::DifferentFounders { founders: Vec::new() }
            }
            BootstrapRequest::Hello { founders, .. }
                if founders != self.founders && !self.is_member_without_list() =>
            {
                if self.plan.borrow().is_none() {
                    self.conflict.send_replace(Some((from.to_owned(), founders)));
                }
                BootstrapResponse::DifferentFounders { founders: self.founders.clone() }
            }
            BootstrapRequest::Hello { node, .. } => self.introduce(Some(node), stance),
            BootstrapRequest::Identify => self.introduce(None, stance),
            BootstrapRequest::Promise(plan) => match self.promise(plan) {
                Ok(()) => BootstrapResponse::Promised,
                Err(PromiseError::OtherCluster(cluster)) => BootstrapResponse::OtherCluster { cluster },
                Err(PromiseError::Storage(error)) => {
                    BootstrapResponse::StorageFailed { detail: error.to_string() }
                }
                Err(PromiseError::NotMissing(founder)) => BootstrapResponse::NotMissing { founder },
                Err(PromiseError::NotInPlan) => BootstrapResponse::NotInPlan { node: self.node },
            },
        }
    }

    fn introduce(&self, to: Option<NodeId>, stance: &Stance) -> BootstrapResponse {
        // Locked, so that a cluster that is being joined counts.
        let joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        let plan = self.plan();
        BootstrapResponse::Hello {
            node: self.node,
            agent: self.agent.clone(),
            cluster: plan.as_ref().map(|plan| plan.cluster).or(*joined),
            includes_sender: plan.is_some_and(|plan| to.is_some_and(|node| plan.members.contains_key(&node))),
            in_memory: self.in_memory,
            may_forget: stance.may_forget,
            missing: self.missing.clone(),
        }
    }

    /// The cluster that this agent belongs to, or has promised to join. Blocks while that is being stored.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        let joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        self.plan.borrow().as_ref().map(|plan| plan.cluster).or(*joined)
    }

    /// Waits until this agent has promised to join a plan. Cancel-safe.
    pub(crate) async fn wait_for_promise(&self) -> Option<BootstrapPlan> {
        self.plan.subscribe().wait_for(Option::is_some).await.ok().and_then(|plan| plan.clone())
    }

    /// Stores the promise to join this plan.
    fn promise(&self, plan: BootstrapPlan) -> Result<(), PromiseError> {
        let joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cluster) = *joined {
            return Err(PromiseError::OtherCluster(cluster));
        }
        match self.plan() {
            Some(old) if old == plan => return Ok(()),
            Some(old) => return Err(PromiseError::OtherCluster(old.cluster)),
            None => {}
        }
        // A founder that lost its data is a new node, and can't keep the promise of the old one.
        if plan
            .members
            .get(&self.node)
            .is_none_or(|member| member.addr != self.address && plan.fleet.is_none())
        {
            return Err(PromiseError::NotInPlan);
        }
        if let Some(founder) = plan.missing.iter().find(|founder| !self.missing.contains(founder)) {
            return Err(PromiseError::NotMissing(founder.clone()));
        }
        (self.save_cluster)(plan.cluster, Some(&plan)).map_err(PromiseError::Storage)?;
        self.plan.send_replace(Some(plan));
        Ok(())
    }

    /// Stores that this agent joins an existing cluster. From then on it promises no plan. Blocks.
    ///
    /// # Errors
    /// [`StartError::AlreadyBootstrapped`] if the agent promised a plan in the meantime.
    pub(crate) fn join_cluster(&self, cluster: ClusterId) -> Result<(), StartError> {
        let mut joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(plan) = self.plan() {
            return Err(StartError::AlreadyBootstrapped { by: self.address.clone(), cluster: plan.cluster });
        }
        if *joined != Some(cluster) {
            (self.save_cluster)(cluster, None)?;
            *joined = Some(cluster);
        }
        Ok(())
    }

    /// Whether this agent belongs to a cluster, and was started without a list of founders.
    fn is_member_without_list(&self) -> bool {
        let joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        self.founders.is_empty() && (joined.is_some() || self.plan.borrow().is_some())
    }
}

enum PromiseError {
    OtherCluster(ClusterId),
    /// The plan leaves out this founder.
    NotMissing(String),
    NotInPlan,
    Storage(StorageError),
}

/// Sleeps for a random time between these.
pub(crate) async fn sleep_between((min, max): (Duration, Duration)) {
    runtime::sleep(runtime::random_between(min, max)).await;
}
