//! [`Requester`]: how this process sends requests to its cluster. All code for leases uses it.
//!
//! `command_queue/batch.rs` sends an acquire with [`Call::send`], which calls [`Requester::ask`]. The implementations:
//!
//! - `src/agent/requests/router.rs`: an agent sends the request to the leader.
//! - `src/agent/current_node.rs`: the same for `Agent`, whose node may be replaced by a new one.
//! - `src/client/failover.rs`: a client sends the request to an agent, which forwards it to the leader.
//!
//! All send it again until it is answered. Next: `attempts.rs`, the code for retries that they share.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use super::answer_times::UsualAnswers;
use crate::{
    config::Timing,
    rpc::{Call, Detail, Request, RequestError, Response},
    runtime::{BoxFuture, clock::Clock},
    types::{AgentName, ClusterId, NodeId, limits::ACQUIRES_IN_FLIGHT_MAX},
};

/// The result of a request, after all attempts.
#[derive(Debug)]
pub(crate) struct Answer<R = Response> {
    pub(crate) result: Result<R, RequestError>,
    /// Whether an earlier copy of the request may have taken effect. Then the result may be about that copy.
    pub(crate) repeated: bool,
    /// Whether the request failed because it was for a cluster that this process has left for another one.
    pub(crate) is_for_old_cluster: bool,
}

impl<R> Answer<R> {
    pub(crate) fn new(result: Result<R, RequestError>, repeated: bool) -> Self {
        Self { result, repeated, is_for_old_cluster: false }
    }

    /// The failure of a request that was for an earlier cluster.
    pub(crate) fn for_old_cluster(failure: RequestError, repeated: bool) -> Self {
        Self { result: Err(failure), repeated, is_for_old_cluster: true }
    }

    pub(crate) fn and_then<T>(self, convert: impl FnOnce(R) -> Result<T, RequestError>) -> Answer<T> {
        let Self { result, repeated, is_for_old_cluster } = self;
        Answer { result: result.and_then(convert), repeated, is_for_old_cluster }
    }
}

impl<R> Call<R> {
    /// Sends the call with [`Requester::ask`].
    pub(crate) async fn send(&self, requester: &dyn Requester, timeout: Duration) -> Answer<R> {
        requester.ask(self.request(), timeout, None).await.and_then(|response| self.reply(response))
    }
}

/// Sends requests for the leases of this process.
pub(crate) trait Requester: Send + Sync + 'static {
    /// The clock that decides when the leases end.
    fn clock(&self) -> &Arc<dyn Clock>;

    /// The timing of the cluster.
    fn timing(&self) -> Timing;

    /// The longest ttl, if this side has a limit of its own.
    fn own_ttl_max(&self) -> Option<Duration> {
        None
    }

    /// Shuts down the agent or closes the client. The inner requesters, which no program gets, have nothing to close.
    fn close_owner(self: Arc<Self>, _renewer: Arc<super::Renewer>) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Resolves with the reason when the agent has stopped. A client never stops by itself.
    fn agent_stopped(&self) -> BoxFuture<'_, String> {
        Box::pin(std::future::pending())
    }

    /// The name that others see as the holder of the leases.
    fn agent_name(&self) -> &AgentName;

    /// The present node id of this agent or client. It changes with the cluster.
    fn node_id(&self) -> NodeId;

    /// The present cluster. [`ClusterId::NONE`] before the first one.
    fn cluster_id(&self) -> ClusterId;

    /// Waits while [`timing`](Self::timing) is only a guess, because a client still looks for its first cluster. Cancel-safe.
    fn wait_for_timing(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// See [`ClusterHandle::allows_rollout`](super::ClusterHandle::allows_rollout).
    fn allows_rollout(&self) -> bool {
        true
    }

    /// Why the agent or client sends nothing any more. `None` while it runs, and while it releases its leases.
    fn stop_reason(&self) -> Option<String> {
        None
    }

    /// See [`Tasks::probe_dropped_runtime`](crate::runtime::Tasks::probe_dropped_runtime).
    fn probe_dropped_runtime(&self) -> Option<&'static str> {
        None
    }

    /// The error of a request that a stop has ended.
    fn stop_error(&self) -> RequestError {
        let reason = self.probe_dropped_runtime().map(str::to_owned).or_else(|| self.stop_reason());
        RequestError::Stopped(reason.unwrap_or_else(|| "it is being stopped".to_owned()).into())
    }

    /// Fails after a stop, with an error that promises no effect. So call it only before the first request of a public call.
    fn check_running(&self) -> Result<(), RequestError> {
        self.stop_reason()
            .map_or(Ok(()), |reason| Err(RequestError::Stopped(Detail::already_stopped(&reason))))
    }

    /// How many acquires it should send at a time.
    fn acquires_max(&self) -> usize {
        ACQUIRES_IN_FLIGHT_MAX
    }

    /// Whether it asks an agent in another process, also for the applied index and for grants.
    fn is_remote(&self) -> bool {
        false
    }

    /// How long answers have taken lately. Short timeouts grow by it.
    fn usual_answers(&self) -> UsualAnswers;

    /// The index of the last log entry that an agent had applied at some time during this call. An acquire contains
    /// it as `seen`.
    fn applied_index(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, RequestError>>;

    /// Sends the request until it is answered or the time is over. Retries are the same request, so leader changes
    /// and lost responses are harmless. Acquires come back earlier if they have had no effect, and an agent is
    /// [overloaded](RequestError::is_overload).
    ///
    /// After dropping the future, it is not sent again. A copy that is on its way may still take effect.
    ///
    /// `patience` is for a request that is urgent long before its timeout. Where several agents can be asked, the next one is after
    /// that time.
    fn ask<'a>(
        &'a self,
        request: &'a Request,
        timeout: Duration,
        patience: Option<Duration>,
    ) -> BoxFuture<'a, Answer>;

    /// Spawns a task. When the requester stops, it first waits a limited time for this task.
    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>);

    /// Spawns a task that is dropped as soon as the requester stops.
    fn spawn_abortable(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>);
}
