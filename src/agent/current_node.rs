//! The present node of an agent. There is none while the agent starts for the first time. The node changes when an agent
//! without a data directory has lost its cluster: then the agent starts again as a new member, and its handles continue
//! with the new node.

#[cfg(feature = "http")]
use std::path::Path;
use std::{
    future::Future,
    pin::Pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use super::{
    node::Node,
    startup::{self, AgentSettings, Startup},
};
use crate::{
    config::Timing,
    error::StartError,
    lease::{FinalResponse, Requester},
    rpc::{MemberRole, Request, RequestError, Response, StatusReport},
    runtime::{self, BoxFuture, Either, Tasks, clock::Clock, watch},
    transport::Security,
    types::{AgentName, ClusterId, NodeId},
};

/// Why an agent that is starting can't answer.
pub(super) const STARTING: &str = "this agent is still starting, and waits for a majority of the others";
/// The pause after a failed start.
const START_PAUSE: Duration = Duration::from_secs(1);

/// See the module's documentation.
pub(super) struct CurrentNode {
    settings: Arc<AgentSettings>,
    /// `None` until the first start has succeeded.
    node: watch::Sender<Option<Arc<Node>>>,
    /// Why the first start failed.
    start_error: OnceLock<StartError>,
    /// Tasks that continue when the node changes.
    tasks: Tasks,
}

impl CurrentNode {
    /// Starts the first node in the background. `within` is the timeout.
    pub(super) fn start(
        settings: Arc<AgentSettings>,
        startup: Startup,
        within: Option<Duration>,
    ) -> Arc<Self> {
        let (node, start_error) = (watch::Sender::new(None), OnceLock::new());
        let current = Arc::new(Self { settings, node, start_error, tasks: Tasks::new() });
        current.tasks.spawn_with_cleanup(current.clone().run(startup, within));
        current
    }

    /// The present node. It may have stopped. `None` until the first start has succeeded.
    pub(super) fn get(&self) -> Option<Arc<Node>> {
        self.node.borrow().clone()
    }

    /// Starts the first node, and then a new one whenever the cluster of the present one is lost. Ends when the agent stops.
    async fn run(self: Arc<Self>, startup: Startup, within: Option<Duration>) {
        let mut node = match startup::start(startup, &self.tasks, within).await {
            Ok(node) => node,
            Err(error) => {
                let _ = self.start_error.set(error);
                return self.tasks.stop();
            }
        };
        loop {
            node.warn_of_other_storage();
            self.node.send_replace(Some(node.clone()));
            if node.is_durable {
                return;
            }
            let stopped = runtime::select2(self.tasks.stopping(), node.wait_until_stopped());
            if let Either::First(_) = runtime::select2(stopped, node.wait_until_cluster_is_lost()).await {
                return;
            }
            tracing::warn!(
                agent = %self.settings.name,
                "a majority of the voters has ended, and they had no data directories; \
                 the leases are lost, and this agent joins or forms a new cluster"
            );
            node.give_up_cluster().await;
            let listen = node.transport.address().unwrap_or(&self.settings.listen).to_owned();
            node = loop {
                let started = match Startup::new(self.settings.clone(), &listen).await {
                    Ok(startup) => startup::start(startup, &self.tasks, None).await,
                    Err(error) => Err(error),
                };
                match started {
                    Ok(next) => break next,
                    Err(_) if self.tasks.is_stopping() => return,
                    Err(error) => {
                        tracing::error!(agent = %self.settings.name, %error, "can't join a new cluster; trying again");
                        runtime::select2(self.tasks.stopping(), runtime::sleep(START_PAUSE)).await;
                    }
                }
            };
            node.renewer.resume();
        }
    }

    /// Waits for a node that has not lost its cluster. After the agent has stopped, returns the last one. Cancel-safe.
    ///
    /// # Errors
    /// Why the agent did not start.
    pub(super) async fn ready(&self) -> Result<Arc<Node>, StartError> {
        let is_ready = |node: &Option<Arc<Node>>| node.as_ref().is_some_and(|node| !node.has_lost_cluster());
        let mut nodes = self.node.subscribe();
        runtime::select2(nodes.wait_for(is_ready), self.tasks.stopping()).await;
        self.get().ok_or_else(|| self.start_error.get().cloned().unwrap_or(StartError::Stopped))
    }

    /// The same for a request.
    pub(super) async fn node_within(&self, within: Duration) -> Result<Arc<Node>, RequestError> {
        if let Some(node) = self.get().filter(|node| !node.has_lost_cluster()) {
            return Ok(node);
        }
        match runtime::timeout(within, self.ready()).await {
            Ok(Ok(node)) => Ok(node),
            Ok(Err(error)) => Err(RequestError::Stopped(error.to_string())),
            Err(runtime::TimedOut) if self.get().is_some() => Err(lost("there is no new one yet")),
            Err(runtime::TimedOut) => Err(RequestError::Unavailable(STARTING.to_owned())),
        }
    }

    /// Waits until the agent has stopped, and returns the reason. Cancel-safe.
    pub(super) async fn wait_until_stopped(&self) -> String {
        loop {
            let node = match self.ready().await {
                Ok(node) => node,
                Err(error) => return error.to_string(),
            };
            let reason = node.wait_until_stopped().await;
            if !node.has_lost_cluster() || self.tasks.is_stopping() {
                return reason;
            }
        }
    }

    /// The status of the agent.
    pub(super) fn status(&self) -> StatusReport {
        if let Some(node) = self.get() {
            return node.status();
        }
        StatusReport {
            agent: self.settings.name.clone(),
            node: NodeId::default(),
            cluster: ClusterId::from_bits(0),
            address: self.settings.address.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: MemberRole::Learner,
            term: 0,
            leader: None,
            applied: 0,
            members: Vec::new(),
            leases: 0,
            waiters: 0,
            memory_used: 0,
            memory_budget: 0,
            durable: self.settings.backends.is_durable(),
            timing: self.settings.timing,
            stopped: self.start_error.get().map(ToString::to_string),
            format_version: 0,
            has_quorum: false,
            behind: 0,
        }
    }

    pub(super) fn security(&self) -> &Security {
        &self.settings.backends.security
    }

    #[cfg(feature = "http")]
    pub(super) fn data_dir(&self) -> Option<&Path> {
        self.settings.backends.data_dir.as_deref()
    }

    /// Whether [`shut_down`](Self::shut_down) was called.
    pub(super) fn is_stopping(&self) -> bool {
        self.tasks.is_stopping()
    }

    /// Stops the agent, and waits until its port and its data directory are free.
    pub(super) async fn shut_down(&self) {
        self.tasks.stop();
        self.tasks.wait().await;
        if let Some(node) = self.get() {
            node.shut_down().await;
        }
    }

    /// Stops the agent in the background.
    pub(super) fn shut_down_detached(self: &Arc<Self>) {
        let current = self.clone();
        self.tasks.spawn_detached(async move { current.shut_down().await });
    }
}

fn lost(detail: &str) -> RequestError {
    RequestError::Unavailable(format!("the cluster was lost, because it is in memory; {detail}"))
}

impl Requester for CurrentNode {
    fn clock(&self) -> &Arc<dyn Clock> {
        &self.settings.clock
    }

    fn timing(&self) -> Timing {
        self.settings.timing
    }

    fn agent_name(&self) -> &AgentName {
        &self.settings.name
    }

    fn node_id(&self) -> NodeId {
        self.get().map_or(NodeId::default(), |node| node.owner.node)
    }

    fn applied_index(&self, within: Duration) -> BoxFuture<'_, Result<u64, RequestError>> {
        Box::pin(async move {
            loop {
                let node = self.node_within(within).await?;
                match node.applied_index(within).await {
                    Err(RequestError::Stopped(_)) if node.has_lost_cluster() && !self.is_stopping() => {}
                    result => return result,
                }
            }
        })
    }

    fn ask<'a>(&'a self, request: &'a Request, within: Duration) -> BoxFuture<'a, FinalResponse> {
        Box::pin(async move {
            let start = self.settings.clock.now();
            let node = match self.node_within(within).await {
                Ok(node) => node,
                Err(error) => return FinalResponse::new(Response::Failed(error), false),
            };
            let left = within.saturating_sub(self.settings.clock.now().since(start));
            // The lease id of an acquire, and its index, belong to one cluster.
            if matches!(request, Request::Acquire(acquire) if acquire.owner.node != node.owner.node) {
                return FinalResponse::for_old_cluster(lost("ask again"), false);
            }
            let answer = node.ask(request, left).await;
            let has_stopped = matches!(answer.response, Response::Failed(RequestError::Stopped(_)));
            if !has_stopped || !node.has_lost_cluster() || self.is_stopping() {
                return answer;
            }
            FinalResponse::for_old_cluster(lost("ask again"), false)
        })
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        match self.get() {
            Some(node) => node.lease_tasks.spawn(task),
            None => self.tasks.spawn(task),
        }
    }

    fn spawn_abortable(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tasks.spawn(task);
    }
}
