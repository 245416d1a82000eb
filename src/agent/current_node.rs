//! [`CurrentNode`]: leads the calls of an agent's handles to its present node. There is none while the agent starts for the
//! first time. `lifecycle/restart_loop.rs` sets the node, and replaces it when its cluster is lost.

pub(super) mod shutdown;

use std::{
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex, atomic::AtomicBool},
    time::Duration,
};

use self::shutdown::Progress;
use super::{
    forming::belonging::protocol::Loss, live_state::LiveState, node::Node, settings::AgentSettings,
    startup::StartHandle, status_report,
};
use crate::{
    admission::{Class, Tenant},
    config::Timing,
    error::StartError,
    lease::{Answer, Requester, UsualAnswers},
    rpc::{Cause, Request, RequestError, StatusReport},
    runtime::{self, BoxFuture, Tasks, clock::Clock, lock, watch},
    types::{AgentName, ClusterId, NodeId},
};

/// Why an agent that is starting can't answer.
pub(super) const STARTING: &str = "this agent is still starting, and waits for a majority of the others";

/// See the module's documentation.
pub(crate) struct CurrentNode {
    settings: Arc<AgentSettings>,
    live: Arc<LiveState>,
    /// Wakes its receivers only for a new node.
    slot: watch::Sender<Slot>,
    /// The latest start of a node. It may have ended.
    start: Mutex<StartHandle>,
    /// Why the last cluster was lost.
    loss: Mutex<Option<Loss>>,
    /// Tasks that continue when the node changes.
    tasks: Tasks,
    has_begun_shutdown: AtomicBool,
    progress: watch::Sender<Progress>,
}

/// The place of the present node.
enum Slot {
    /// No node has been ready yet. After an error, none will be.
    Empty(Option<StartError>),
    /// The node may have stopped.
    Node(Arc<Node>),
    /// The node has lost its cluster. Requests wait for the next one.
    Lost(Arc<Node>),
}

impl CurrentNode {
    pub(super) fn new(live: Arc<LiveState>, start: StartHandle) -> Arc<Self> {
        let slot = watch::Sender::new(Slot::Empty(None));
        Arc::new(Self {
            settings: live.settings.clone(),
            live,
            slot,
            start: Mutex::new(start),
            loss: Mutex::default(),
            tasks: Tasks::new(),
            has_begun_shutdown: AtomicBool::new(false),
            progress: watch::Sender::new(Progress::Open),
        })
    }

    pub(super) fn set_start(&self, start: StartHandle) {
        *lock(&self.start) = start;
    }

    pub(super) fn start(&self) -> StartHandle {
        lock(&self.start).clone()
    }

    /// What the start of a node is waiting for. `None` while there is a node, and after the agent has stopped.
    pub(super) fn waiting_for(&self) -> Option<String> {
        let has_node = matches!(*self.slot.borrow(), Slot::Node(_));
        (!has_node && !self.is_stopping()).then(|| self.start().progress.description())
    }

    pub(super) fn live(&self) -> &Arc<LiveState> {
        &self.live
    }

    pub(super) fn settings(&self) -> &Arc<AgentSettings> {
        &self.settings
    }

    /// The agent's own tasks. They stop when it is shut down.
    pub(super) fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    /// Sends all requests to this node from now on.
    pub(super) fn set_node(&self, node: Arc<Node>) {
        self.slot.send_replace(Slot::Node(node));
    }

    /// Makes requests wait for the node after this one.
    pub(super) fn mark_lost(&self, node: Arc<Node>, loss: Loss) {
        *lock(&self.loss) = Some(loss);
        self.set_without_waking(Slot::Lost(node));
    }

    /// The error for a request to a cluster that was lost.
    fn lost(&self, detail: &str) -> RequestError {
        let cause = lock(&self.loss).map_or_else(String::new, |loss| format!(": {loss}"));
        RequestError::Unavailable(format!("the cluster was lost{cause} | {detail}").into())
    }

    /// Stops the agent, because its first start has failed.
    pub(super) fn stop_without_node(&self, error: StartError) {
        self.set_without_waking(Slot::Empty(Some(error)));
        self.tasks.stop();
    }

    fn set_without_waking(&self, new: Slot) {
        self.slot.send_if_modified(|slot| {
            *slot = new;
            false
        });
    }

    /// The latest node. It may have stopped. `None` until the first start has succeeded.
    pub(super) fn get(&self) -> Option<Arc<Node>> {
        match &*self.slot.borrow() {
            Slot::Node(node) | Slot::Lost(node) => Some(node.clone()),
            Slot::Empty(_) => None,
        }
    }

    /// Why the first start failed.
    fn start_error(&self) -> Option<StartError> {
        match &*self.slot.borrow() {
            Slot::Empty(error) => error.clone(),
            Slot::Node(_) | Slot::Lost(_) => None,
        }
    }

    /// Waits for a node that has not lost its cluster. After the agent has stopped, returns the last one. Cancel-safe.
    ///
    /// # Errors
    /// Why the agent did not start.
    pub(super) async fn ready(&self) -> Result<Arc<Node>, StartError> {
        let mut slot = self.slot.subscribe();
        runtime::select2(slot.wait_for(|slot| matches!(slot, Slot::Node(_))), self.tasks.stopping()).await;
        self.get().ok_or_else(|| self.start_error().unwrap_or(StartError::Stopped))
    }

    /// The same for a request.
    pub(super) async fn node_within(&self, within: Duration) -> Result<Arc<Node>, RequestError> {
        if let Slot::Node(node) = &*self.slot.borrow() {
            return Ok(node.clone());
        }
        // Boxed, because it is rare, and would make the futures of all requests larger.
        match Box::pin(runtime::timeout(within, self.ready())).await {
            Ok(Ok(node)) => Ok(node),
            Ok(Err(error)) => Err(RequestError::Stopped(error.to_string().into())),
            Err(runtime::TimedOut) if self.get().is_some() => {
                Err(self.lost(&format!("there is no new one yet: {}", self.start().progress.description())))
            }
            Err(runtime::TimedOut) => {
                let wait = self.start().progress.description();
                Err(RequestError::Unavailable(
                    Cause::Starting.with(format_args!("this agent is still starting: {wait}")),
                ))
            }
        }
    }

    /// Waits until the agent has stopped, and returns the reason. Cancel-safe.
    pub(super) async fn wait_until_stopped(&self) -> String {
        let reason = self.wait_until_node_stopped().await;
        self.tasks.probe_dropped_runtime().map_or(reason, Into::into)
    }

    async fn wait_until_node_stopped(&self) -> String {
        loop {
            let node = match self.ready().await {
                Ok(node) => node,
                Err(error) => return error.to_string(),
            };
            let reason = node.lifecycle().wait_until_stopped().await;
            if !node.lifecycle().has_lost_cluster() || self.tasks.is_stopping() {
                return reason;
            }
        }
    }

    /// A node only knows that one of its tasks is gone. If the runtime has dropped it, the error must say so.
    pub(super) fn name_dropped_runtime(&self, failure: RequestError) -> RequestError {
        match failure {
            RequestError::Stopped(reason) => {
                RequestError::Stopped(self.tasks.probe_dropped_runtime().map_or(reason, Into::into))
            }
            other => other,
        }
    }

    /// The status of the agent.
    pub(super) fn status(&self) -> StatusReport {
        match self.get() {
            Some(node) => node.router().status(),
            None => status_report::without_node(&self.live, self.start_error().as_ref()),
        }
    }

    /// Whether the agent stops or has stopped. The grace periods of its leases come before that.
    pub(super) fn is_stopping(&self) -> bool {
        self.tasks.is_stopping()
    }
}

impl Requester for CurrentNode {
    fn agent_stopped(&self) -> BoxFuture<'_, String> {
        Box::pin(self.wait_until_stopped())
    }

    fn close_owner(self: Arc<Self>, _: Arc<crate::lease::Renewer>) -> BoxFuture<'static, ()> {
        // The error is in the log.
        Box::pin(async move { drop(self.shut_down().await) })
    }

    fn allows_rollout(&self) -> bool {
        self.live().belonging.allows_rollout() && self.stop_reason().is_none()
    }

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
        match &*self.slot.borrow() {
            Slot::Node(node) | Slot::Lost(node) => node.id(),
            Slot::Empty(_) => NodeId::default(),
        }
    }

    fn cluster_id(&self) -> ClusterId {
        self.get().map_or(ClusterId::NONE, |node| node.router().cluster_id())
    }

    fn stop_reason(&self) -> Option<String> {
        let reason = match &*self.slot.borrow() {
            Slot::Node(node) | Slot::Lost(node) => node
                .lifecycle()
                .stop_reason()
                .filter(|_| !node.lifecycle().has_lost_cluster() || self.is_stopping()),
            Slot::Empty(Some(error)) => Some(error.to_string()),
            Slot::Empty(None) => self.is_stopping().then(|| StartError::Stopped.to_string()),
        };
        self.tasks.dropped_runtime().map(str::to_owned).or(reason)
    }

    fn probe_dropped_runtime(&self) -> Option<&'static str> {
        self.tasks.probe_dropped_runtime()
    }

    fn usual_answers(&self) -> UsualAnswers {
        self.get().map(|node| node.router().usual_answers()).unwrap_or_default()
    }

    fn applied_index(&self, within: Duration) -> BoxFuture<'_, Result<u64, RequestError>> {
        Box::pin(async move {
            loop {
                let node = self.node_within(within).await?;
                match node.router().applied_index(within).await {
                    Err(RequestError::Stopped(_))
                        if node.lifecycle().has_lost_cluster() && !self.is_stopping() => {}
                    result => return result,
                }
            }
        })
    }

    fn ask<'a>(
        &'a self,
        request: &'a Request,
        within: Duration,
        patience: Option<Duration>,
    ) -> BoxFuture<'a, Answer> {
        Box::pin(async move {
            let start = self.settings.clock.now();
            let node = match self.node_within(within).await {
                Ok(node) => node,
                Err(error) => return Answer::new(Err(error), false),
            };
            let left = || within.saturating_sub(self.settings.clock.now().since(start));
            // Only tasks send acquires. Other requests may be in futures of the program, which could keep a turn without being polled.
            let _ticket = if Class::of(request) == Class::Acquire {
                match self.live.admission.admit(Tenant::Own, request, left()).await {
                    Ok(ticket) => Some(ticket),
                    Err(overloaded) => return Answer::new(Err(overloaded.into()), false),
                }
            } else {
                None
            };
            // The lease id of an acquire, and its index, belong to one cluster.
            if request.has_acquire_of_other_than(node.id()) {
                return Answer::for_old_cluster(self.lost("ask again"), false);
            }
            let answer = node.router().ask(request, left(), patience).await;
            let has_stopped = matches!(answer.result, Err(RequestError::Stopped(_)));
            if !has_stopped || !node.lifecycle().has_lost_cluster() || self.is_stopping() {
                let result = answer.result.map_err(|failure| self.name_dropped_runtime(failure));
                return Answer { result, ..answer };
            }
            Answer::for_old_cluster(self.lost("ask again"), false)
        })
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        match self.get() {
            Some(node) => node.router().spawn(task),
            None => self.tasks.spawn(task),
        }
    }

    fn spawn_abortable(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tasks.spawn(task);
    }
}
