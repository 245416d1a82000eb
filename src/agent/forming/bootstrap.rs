//! Bootstrap: the plan of a new cluster, and the promises to join it.
//!
//! `belonging/newcomer.rs` decides when a cluster forms, and chooses its *founders* and their *coordinator*.
//! `bootstrap/coordinator.rs` asks the others, and this file answers.
//!
//! 1. The coordinator creates a plan: the id of the cluster, and the node ids and addresses of its members. It stores
//!    the plan, and asks each founder to promise to join it. A founder stores its promise before it answers. A node
//!    promises to join only one plan, and none if it belongs to a cluster.
//! 2. When all founders have promised, the coordinator writes the voters into the first log entry. The others receive
//!    it by replication.
//!
//! So two plans with a common founder lead to at most one cluster. If a promise is missing, the coordinator starts again
//! as a new node. The others then see that its plan has ended, and do the same.
//!
//! Rejected: letting the first agent form the cluster alone. One typing error would make two clusters.
//!
//! # Leases of an earlier cluster
//!
//! A new cluster may follow another one: it was in memory, or its data directories were deleted. Clients may still rely on
//! its leases. Their last renewal was before a majority ended, so before the founders promised. So the new cluster grants
//! nothing until the longest ttl, and the drift of the clocks, has passed since the promise: only then does its leader
//! propose the bootstrap entry (`src/agent/lessor/leadership.rs`). A durable cluster that `init` forms may have no limit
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
//! **When a majority has ended,** a new cluster forms, as at the first start. The survivors first have to forget
//! the old one: an agent that hears no leader, and finds that a majority of the voters has ended, starts again as a new
//! member (`belonging/member.rs`). That ends its leases, its vote and its connections. It is the same as a crash, which is
//! safe at any time. So a wrong decision, or a late one, can cost leases, but never creates a second leader.
//!
//! The assumption is that no two agents with the same name run at the same time. An address proves nothing, because
//! another agent may have taken it.

pub(crate) mod coordinator;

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
    /// Only releases before 0.3.0 have stored addresses here.
    pub(crate) missing: Vec<String>,
    /// `None` in the plans of the fixed founders of releases before 0.3.0, who all voted.
    #[serde(with = "Since::<FLEET_VERSION>")]
    pub(crate) fleet: Option<FleetPlan>,
}

/// The part of a plan that format 5 has added.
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

/// A request about a bootstrap. Part of the wire format, so it keeps the variants and fields that no agent uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BootstrapRequest {
    /// Only keeps its position.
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
    /// To `Identify`.
    Hello {
        /// Its node id.
        node: NodeId,
        /// The name of its agent.
        agent: String,
        /// The cluster that it promised to join, or belongs to.
        cluster: Option<ClusterId>,
        /// Always false.
        includes_sender: bool,
        /// Whether it has no data directory.
        in_memory: bool,
        /// Whether it may forget that cluster, because it hears no leader, and has nothing of it on a disk.
        may_forget: bool,
        /// Always empty.
        missing: Vec<String>,
    },
    /// Only keeps its position.
    DifferentFounders {
        /// Always empty.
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
    /// To `Promise`: refused, because the plan has another node at the address of this founder, or this one takes part in none.
    NotInPlan {
        /// The node id of this founder.
        node: NodeId,
    },
    /// Only keeps its position.
    NotMissing {
        /// The address of a founder.
        founder: String,
    },
}

/// Stores the cluster of this member, and the plan that it promised to join, if it is a founder. Durable if there is a
/// data directory.
pub(crate) type SaveCluster =
    Box<dyn Fn(ClusterId, Option<&BootstrapPlan>) -> Result<(), StorageError> + Send + Sync>;

/// Has the cluster of one node, or its promise to join a plan.
pub(crate) struct Bootstrapper {
    node: NodeId,
    agent: String,
    save_cluster: SaveCluster,
    in_memory: bool,
    seen_token: Arc<SeenToken>,
    /// The existing cluster that this agent joins or has joined. Locked while this, or a promise, is being stored.
    joined: Mutex<Option<ClusterId>>,
    /// The plan that this founder promised to join.
    plan: watch::Sender<Option<BootstrapPlan>>,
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
        Member { agent, in_memory, .. }: Member,
        (plan, joined): (Option<BootstrapPlan>, Option<ClusterId>),
        save_cluster: SaveCluster,
        seen_token: Arc<SeenToken>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node,
            agent,
            save_cluster,
            in_memory,
            seen_token,
            joined: Mutex::new(joined),
            plan: watch::channel(plan).0,
        })
    }

    /// The plan that this founder promised to join.
    pub(crate) fn plan(&self) -> Option<BootstrapPlan> {
        self.plan.borrow().clone()
    }

    /// Handles a request of another agent. Blocks while it stores a promise.
    pub(crate) fn handle(&self, request: BootstrapRequest, stance: &Stance) -> BootstrapResponse {
        match request {
            BootstrapRequest::Hello { .. } | BootstrapRequest::Identify => self.introduce(stance),
            // An agent that has started again is a new node, and can't keep the promise of the old one.
            BootstrapRequest::Promise(plan) if !plan.members.contains_key(&self.node) => {
                BootstrapResponse::NotInPlan { node: self.node }
            }
            // The coordinator's last round may be older than that.
            BootstrapRequest::Promise(_) if stance.is_kept_out => {
                BootstrapResponse::NotInPlan { node: self.node }
            }
            BootstrapRequest::Promise(plan) => match self.promise(plan) {
                Ok(()) => BootstrapResponse::Promised,
                Err(PromiseError::OtherCluster(cluster)) => BootstrapResponse::OtherCluster { cluster },
                Err(PromiseError::Storage(error)) => {
                    BootstrapResponse::StorageFailed { detail: error.to_string() }
                }
            },
        }
    }

    fn introduce(&self, stance: &Stance) -> BootstrapResponse {
        // Locked, so that a cluster that is being joined counts.
        let joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        BootstrapResponse::Hello {
            node: self.node,
            agent: self.agent.clone(),
            cluster: self.plan().map(|plan| plan.cluster).or(*joined),
            includes_sender: false,
            in_memory: self.in_memory,
            may_forget: stance.may_forget,
            missing: Vec::new(),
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
        (self.save_cluster)(plan.cluster, Some(&plan)).map_err(PromiseError::Storage)?;
        self.plan.send_replace(Some(plan));
        Ok(())
    }

    /// Stores that this agent joins an existing cluster. From then on it promises no plan. Returns false if it has
    /// promised one in the meantime. Blocks.
    pub(crate) fn join_cluster(&self, cluster: ClusterId) -> Result<bool, StorageError> {
        let mut joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        if self.plan().is_some() {
            return Ok(false);
        }
        if *joined != Some(cluster) {
            (self.save_cluster)(cluster, None)?;
            *joined = Some(cluster);
        }
        Ok(true)
    }
}

enum PromiseError {
    OtherCluster(ClusterId),
    Storage(StorageError),
}

/// Sleeps for a random time between these.
pub(crate) async fn sleep_between((min, max): (Duration, Duration)) {
    runtime::sleep(runtime::random_between(min, max)).await;
}
