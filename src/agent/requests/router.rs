//! [`Router`]: routes the requests of this agent and of its clients, to the leader (`leader_route.rs`) or to the local replica
//! (`replica_handler.rs`). The requests of clients arrive in `server.rs`.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use super::{
    early_expiry, leader_handler::upgrade_needed, leader_route::LeaderRoute, replica_handler::ReplicaHandler,
    replica_state::ReplicaState,
};
use crate::{
    agent::{
        context::NodeContext,
        events::{apply_notifier::ApplyNotifier, history::HistoryLog},
        lifecycle::Lifecycle,
        settings::AgentSettings,
    },
    codec::OLDEST_FORMAT_VERSION,
    config::Timing,
    lease::{Answer, Requester, UsualAnswers},
    raft::Replica,
    rpc::{Cause, Request, RequestError, Response, StatusReport},
    runtime::{self, BoxFuture, Either, Tasks, clock::Clock},
    state_machine::HolderInfo,
    types::{AgentName, ClusterId, LeaseId, LeaseScope, LeaseUse, Name, NodeId, Rights},
};
#[cfg(feature = "http")]
use crate::{
    lease::call_once,
    rpc::{Call, ClusterHistory, Page, PastEvent},
    transport::Transport,
};

/// See the module's documentation.
pub(crate) struct Router {
    settings: Arc<AgentSettings>,
    node_id: NodeId,
    cluster: ClusterId,
    lifecycle: Arc<Lifecycle>,
    replica: Arc<Replica>,
    leader: Arc<LeaderRoute>,
    local: ReplicaHandler,
    history: Arc<HistoryLog>,
    #[cfg(feature = "http")]
    transport: Arc<dyn Transport>,
    tasks: Tasks,
    lease_tasks: Tasks,
}

impl Router {
    pub(crate) fn new(
        context: &NodeContext,
        leader: Arc<LeaderRoute>,
        notifier: Arc<ApplyNotifier>,
        history: Arc<HistoryLog>,
    ) -> Arc<Self> {
        let NodeContext { settings, node_id, lifecycle, replica, tasks, lease_tasks, .. } = context.clone();
        Arc::new(Self {
            settings,
            node_id,
            cluster: context.cluster,
            lifecycle,
            replica,
            local: ReplicaHandler::new(context, leader.clone(), notifier, history.clone()),
            leader,
            history,
            #[cfg(feature = "http")]
            transport: context.transport.clone(),
            tasks,
            lease_tasks,
        })
    }

    /// The route to the leader. Unlike [`ask`](Self::ask), a request on it goes on when this node stops.
    pub(crate) fn leader(&self) -> &LeaderRoute {
        &self.leader
    }

    /// The status of this node.
    pub(crate) fn status(&self) -> StatusReport {
        self.local.status()
    }

    /// Sends waits, watches and reads to the replica that can answer them.
    pub(crate) fn set_replica_state(&self, state: ReplicaState) {
        self.local.set_state(state);
    }

    /// The lease that this id holds. Linearizable.
    pub(crate) async fn find(
        &self,
        id: LeaseId,
        within: Duration,
    ) -> Result<Option<(Name, HolderInfo)>, RequestError> {
        self.local.find(id, within).await
    }

    /// Checks that a caller may revoke all names of the lease. Its request has only one of them. Cancel-safe.
    pub(crate) async fn check_revoke(
        &self,
        request: &Request,
        rights: &Rights,
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let Request::Revoke { name, token, .. } = request else { return Ok(()) };
        if rights.check_leases(LeaseUse::Revoke, LeaseScope::Prefix("")).is_ok() {
            return Ok(());
        }
        self.catch_up(timeout).await?;
        let reading = self.replica.read();
        let denial = match reading.table().set_with_token(*token) {
            Some(set) if set.covers(name.as_str()) && rights.check_set(LeaseUse::Revoke, set).is_err() => {
                "covers more names, and the caller may not revoke all of them; ask for the permission (`permissions`, --permissions)"
            }
            // It could be that of a set by the time at which the request is applied.
            None if reading.table().last_token() < Some(*token) => {
                "has not been granted; ask for the present holder"
            }
            _ => return Ok(()),
        };
        Err(RequestError::Refused(format!("the lease on {name:?} with token {token} {denial}").into()))
    }

    /// Refuses a request while the cluster has an older format version than it needs. Its leader might not understand it.
    async fn check_version(&self, request: &Request, timeout: Duration) -> Result<(), RequestError> {
        let needed = request.version_min();
        let is_too_old = || self.replica.version() < needed;
        if needed == OLDEST_FORMAT_VERSION || !is_too_old() {
            return Ok(());
        }
        self.catch_up(timeout).await?;
        if !is_too_old() {
            return Ok(());
        }

        Err(RequestError::Refused(Cause::OldFormat.with(upgrade_needed(needed))))
    }

    /// Catches up with the leader before a request is sent, which has no effect if this fails.
    fn catch_up(&self, timeout: Duration) -> BoxFuture<'_, Result<(), RequestError>> {
        // Boxed, because it is rare, and would make the futures of all requests larger.
        Box::pin(async move { self.leader.catch_up(timeout).await.map_err(RequestError::of_read) })
    }

    /// The history of all members, also without a majority. Cancel-safe.
    #[cfg(feature = "http")]
    pub(crate) async fn cluster_history(&self, call: &Call<Page<PastEvent>>) -> ClusterHistory {
        /// The page asks every few seconds, and an agent may have been silent for long.
        const MEMBER_TIMEOUT: Duration = Duration::from_millis(500);
        let ask = |node, address: String| async move {
            if node == self.node_id {
                call.send(self, MEMBER_TIMEOUT).await.result
            } else {
                call_once(self.transport.as_ref(), &address, call, MEMBER_TIMEOUT).await
            }
        };
        ClusterHistory::collect(self.status().members, ask).await
    }
}

impl Requester for Router {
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
        self.node_id
    }

    fn cluster_id(&self) -> ClusterId {
        self.cluster
    }

    fn usual_answers(&self) -> UsualAnswers {
        self.leader.usual_answers()
    }

    fn applied_index(&self, _timeout: Duration) -> BoxFuture<'_, Result<u64, RequestError>> {
        Box::pin(async move {
            self.lifecycle.check_acquiring()?;
            Ok(self.local.known_index())
        })
    }

    fn ask<'a>(
        &'a self,
        request: &'a Request,
        timeout: Duration,
        _: Option<Duration>,
    ) -> BoxFuture<'a, Answer> {
        Box::pin(async move {
            if !request.needs_leader() {
                // Boxed, so that the futures of requests to the leader stay small.
                return Answer::new(Box::pin(self.local.handle(request, timeout)).await, false);
            }
            if let Request::ExpireNow { leases } = request {
                let expired =
                    Box::pin(early_expiry::expire(&self.leader, &self.replica, leases, timeout)).await;
                return Answer::new(expired.map(|()| Response::Done), false);
            }
            if let Err(error) = self.check_version(request, timeout).await {
                return Answer::new(Err(error), false);
            }
            match runtime::select2(self.leader.ask(request, timeout), self.lifecycle.wait_until_stopped())
                .await
            {
                Either::First(answer) => {
                    self.history.note_response(request, answer.result.as_ref());
                    answer
                }
                Either::Second(reason) => Answer::new(Err(RequestError::Stopped(reason.into())), true),
            }
        })
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.lease_tasks.spawn(task);
    }

    fn spawn_abortable(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tasks.spawn(task);
    }
}
