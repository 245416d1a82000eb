//! Starts one node, and cleans up if that fails. [`Startup::run_each_phase`] has the order, which carries safety.
//!
//! | phase | file | at its end |
//! | --- | --- | --- |
//! | 1 | `open.rs` | the port and the storage are open; the node has an id |
//! | 2 | `check_directory.rs` | the node knows its own address; the data directory is neither replaced nor an old copy |
//! | 3 | `recover.rs` | the log and the lease table are in memory; the Raft node exists, and is silent |
//! | 4 | `find_cluster.rs` | the node has a cluster: its old one, one that it joins, or one that it forms with others |
//! | 5 | `build.rs` | the parts of the node exist |
//! | 6 | `run_raft.rs` | the node votes, replicates and answers requests |
//! | 7 | `register.rs` | the node is a member, knows a leader, and can acquire leases |
//!
//! `forming/belonging/` decides when phases 2 and 4 end. `lifecycle/restart_loop.rs` decides what follows a [`StartFailure`].

mod build;
mod check_directory;
mod find_cluster;
mod open;
mod recover;
mod register;
mod run_raft;

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use super::{
    forming::{bootstrap::Bootstrapper, driver::StartFailure, init::InitRequests, meetings::Meetings},
    live_state::LiveState,
    node::Node,
    progress_log::ProgressLog,
    settings::AgentSettings,
};
use crate::{
    error::StartError,
    raft::Consensus,
    rpc::{InitReply, RequestError},
    runtime::{self, BoxFuture, Either, Tasks, watch},
    storage::{IdentityStore, Journal, RecoveredState},
    transport::{LocalIdentity, Transport},
    types::{Moment, NodeId},
};

/// The time that a start may take.
#[derive(Clone, Copy)]
pub(super) struct StartLimit {
    pub(super) begin: Moment,
    pub(super) within: Duration,
}

/// A node that is starting. Its port and its storage are open.
pub(crate) struct Startup {
    settings: Arc<AgentSettings>,
    live: Arc<LiveState>,
    node_id: NodeId,
    transport: Arc<dyn Transport>,
    identity: watch::Sender<LocalIdentity>,
    bootstrapper: Arc<Bootstrapper>,
    meetings: Arc<Meetings>,
    init_requests: Arc<InitRequests>,
    journal: Arc<dyn Journal>,
    /// The content of the journal, until the Raft node takes it.
    recovered: RecoveredState,
    /// `None` in memory.
    identity_store: Option<Arc<dyn IdentityStore>>,
    /// The Raft node as soon as it exists, for the clean-up.
    consensus: Option<Consensus>,
    /// The same for the node, from when it runs. It keeps the node alive when the start is cancelled.
    node: Option<Arc<Node>>,
    /// The handle's reference to that node.
    running: Arc<OnceLock<Weak<Node>>>,
    progress: Arc<ProgressLog>,
    tasks: Tasks,
    lease_tasks: Tasks,
}

/// What others can know and ask of a node while it starts.
#[derive(Clone)]
pub(crate) struct StartHandle {
    pub(super) progress: Arc<ProgressLog>,
    /// With the port that the system has chosen.
    pub(super) listen_address: String,
    pub(super) settings: Arc<AgentSettings>,
    pub(super) live: Arc<LiveState>,
    /// Weak, because a data directory stays locked while it lives.
    bootstrapper: Weak<Bootstrapper>,
    running: Arc<OnceLock<Weak<Node>>>,
    init_requests: Arc<InitRequests>,
}

impl StartHandle {
    /// The node from when it runs. It can get a vote before it is ready.
    pub(super) fn node(&self) -> Option<Arc<Node>> {
        self.running.get()?.upgrade()
    }

    /// What a caller is told while the agent has no cluster.
    pub(super) fn refusal(&self) -> String {
        self.progress.summary()
    }

    /// Empty with only hints.
    pub(super) fn discovery_names(&self) -> &[String] {
        &self.settings.discovery.names
    }

    /// Handles an operator's command to form a cluster.
    pub(super) async fn init(&self, holders_gone: bool, within: Duration) -> Result<InitReply, RequestError> {
        let Some(bootstrapper) = self.bootstrapper.upgrade() else {
            return Err(RequestError::Unavailable("the agent is not running".into()));
        };

        // An agent without a vote gets no heartbeat during the wait of a new cluster. But only a leader can tell it to wait.
        let stance = self.live.belonging.stance();
        match bootstrapper.cluster() {
            Some(cluster) if stance.may_forget && !stance.is_put_off => Err(RequestError::Unavailable(
                format!("the agent belongs to cluster {cluster}, and hears no leader").into(),
            )),
            Some(cluster) => Ok(InitReply::Exists(cluster)),
            None => {
                drop(bootstrapper);
                self.init_requests.request(holders_gone, within).await
            }
        }
    }
}

impl Startup {
    /// The first phase. It is a call of its own, because the program waits for it also if it starts the agent in the background.
    pub(super) fn open(live: Arc<LiveState>, listen: &str) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(open::run(live, listen))
    }

    /// The address that the node listens on, with the port that the system has chosen.
    pub(super) fn listen_address(&self) -> &str {
        self.transport.address().unwrap_or(&self.settings.listen)
    }

    pub(super) fn handle(&self) -> StartHandle {
        StartHandle {
            progress: self.progress.clone(),
            listen_address: self.listen_address().to_owned(),
            settings: self.settings.clone(),
            live: self.live.clone(),
            bootstrapper: Arc::downgrade(&self.bootstrapper),
            running: self.running.clone(),
            init_requests: self.init_requests.clone(),
        }
    }

    /// Runs the other phases, and returns when the node can serve requests. After a failure, nothing keeps running. When the
    /// agent's tasks stop, the failure is [`StartError::Stopped`].
    pub(super) async fn start(
        mut self,
        agent_tasks: &Tasks,
        limit: Option<StartLimit>,
    ) -> Result<Arc<Node>, StartFailure> {
        let failure = match runtime::select2(agent_tasks.stopping(), self.run_phases_within(limit)).await {
            Either::First(()) => StartError::Stopped.into(),
            Either::Second(Ok(node)) => return Ok(node),
            Either::Second(Err(failure)) => failure,
        };
        if let Some(node) = &self.node {
            self.live.seen_token.note(node.replica().read().table().last_token());
        }
        // The node may have got a vote already.
        if let (Some(node), StartFailure::Error(_)) = (self.node.take(), &failure) {
            node.lifecycle().transition_to_leaving();
            node.depart().await;
        }
        self.clean_up().await;
        Err(failure)
    }

    async fn run_phases_within(&mut self, limit: Option<StartLimit>) -> Result<Arc<Node>, StartFailure> {
        let Some(StartLimit { begin, within }) = limit else { return self.run_phases().await };
        let left = within.saturating_sub(self.settings.clock.now().since(begin));
        runtime::timeout(left, self.run_phases()).await.unwrap_or_else(|runtime::TimedOut| {
            Err(StartError::NotReady { within, waiting_for: self.progress.description() }.into())
        })
    }

    /// Boxed, so that each future around it doesn't get its own code to drop all phases.
    fn run_phases(&mut self) -> BoxFuture<'_, Result<Arc<Node>, StartFailure>> {
        Box::pin(self.run_each_phase())
    }

    async fn run_each_phase(&mut self) -> Result<Arc<Node>, StartFailure> {
        let checked = check_directory::run(self).await?;
        let raft = recover::run(self).await?;
        let cluster = find_cluster::run(self, &checked.driver, raft.has_log).await?;
        let (context, node) = build::run(self, &checked, &raft, &cluster);
        run_raft::run(&context, &node, &checked, raft.has_log, &cluster).await?;
        self.node = Some(node.clone());
        let _ = self.running.set(Arc::downgrade(&node));
        register::run(self, &node, &cluster).await?;
        node.lifecycle().transition_to_running();
        let listening = self.transport.address().unwrap_or_default();
        tracing::info!(agent = %self.settings.name, node = %self.node_id, cluster = %cluster.id, listening, "the agent is ready");
        Ok(node)
    }

    /// Stops everything that was started.
    async fn clean_up(&mut self) {
        self.tasks.stop();
        self.lease_tasks.stop();
        self.transport.shutdown().await;
        self.meetings.shutdown().await;
        if let Some(consensus) = self.consensus.take() {
            consensus.shutdown().await;
        }
        if let Err(error) = self.journal.close().await {
            tracing::debug!(%error, "the storage was not closed cleanly after a failed start");
        }
        self.tasks.wait().await;
    }
}
