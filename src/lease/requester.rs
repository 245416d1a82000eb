//! [`Requester`]: how this process sends requests to its cluster. All code for leases uses it.
//!
//! `command_queue/batch.rs` sends an acquire with [`Call::send`], which calls [`Requester::ask`]. The implementations:
//!
//! - `src/agent/requests/router.rs`: an agent sends the request to the leader.
//! - `src/agent/current_node.rs`: the same for `Agent`, whose node may be replaced by a new one.
//! - `src/client/failover.rs`: a client sends the request to an agent, which forwards it to the leader.
//!
//! All send it again until it is answered. Next: `retry.rs`, the code for retries that they share.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use super::attempts::UsualAnswers;
use crate::{
    config::Timing,
    error::stopped_before,
    rpc::{Call, Request, RequestError, Response},
    runtime::{BoxFuture, clock::Clock},
    types::{AgentName, NodeId, limits::ACQUIRES_IN_FLIGHT_MAX},
};

/// The response to a request, after all attempts.
#[derive(Debug)]
pub(crate) struct FinalResponse {
    pub(crate) response: Response,
    /// Whether an earlier copy of the request may have taken effect. Then the response may be about that copy.
    pub(crate) repeated: bool,
    /// Whether the request failed because it was for a cluster that this process has left for another one.
    pub(crate) is_for_old_cluster: bool,
}

impl FinalResponse {
    pub(crate) fn new(response: Response, repeated: bool) -> Self {
        Self { response, repeated, is_for_old_cluster: false }
    }

    /// The failure of a request that was for an earlier cluster.
    pub(crate) fn for_old_cluster(failure: RequestError, repeated: bool) -> Self {
        Self { response: Response::Failed(failure), repeated, is_for_old_cluster: true }
    }
}

/// The result of a [`Call`], after all attempts.
pub(crate) struct Answer<R> {
    pub(crate) result: Result<R, RequestError>,
    /// See [`FinalResponse::repeated`].
    pub(crate) repeated: bool,
    /// See [`FinalResponse::is_for_old_cluster`].
    pub(crate) is_for_old_cluster: bool,
    /// Whether the call failed because the response belongs to another kind of request. Asking again won't help.
    pub(crate) is_unexpected: bool,
}

impl<R> Answer<R> {
    pub(super) fn new(result: Result<R, RequestError>, repeated: bool) -> Self {
        Self { result, repeated, is_for_old_cluster: false, is_unexpected: false }
    }

    /// The answer if an attempt before all of its own may have had an effect.
    pub(super) fn after_unknown_attempt(self) -> Self {
        let result = self.result.map_err(|failure| match failure {
            RequestError::Unavailable(detail) if !self.is_for_old_cluster => RequestError::Unknown(detail),
            failure => failure,
        });
        Self { result, repeated: true, ..self }
    }
}

impl<R> Call<R> {
    /// Sends the call with [`Requester::ask`].
    pub(crate) async fn send(&self, requester: &dyn Requester, timeout: Duration) -> Answer<R> {
        self.answer(requester.ask(self.request(), timeout).await)
    }

    /// The answer in the response to this call.
    pub(crate) fn answer(
        &self,
        FinalResponse { response, repeated, is_for_old_cluster }: FinalResponse,
    ) -> Answer<R> {
        let has_failed = matches!(response, Response::Failed(_));
        let result = self.reply(response);
        Answer { is_unexpected: result.is_err() && !has_failed, result, repeated, is_for_old_cluster }
    }
}

/// Sends requests for the leases of this process.
pub(crate) trait Requester: Send + Sync + 'static {
    /// The clock that decides when the leases end.
    fn clock(&self) -> &Arc<dyn Clock>;

    /// The timing of the cluster.
    fn timing(&self) -> Timing;

    /// The name that others see as the holder of the leases.
    fn agent_name(&self) -> &AgentName;

    /// The present node id of this agent or client. It changes with the cluster.
    fn node_id(&self) -> NodeId;

    /// Why the agent or client sends nothing any more. `None` while it runs, and while it releases its leases.
    fn stop_reason(&self) -> Option<String> {
        None
    }

    /// Fails after a stop, with an error that promises no effect. So call it only before the first request of a public call.
    fn check_running(&self) -> Result<(), RequestError> {
        self.stop_reason().map_or(Ok(()), |reason| Err(RequestError::Stopped(stopped_before(&reason))))
    }

    /// Whether its agent takes several commands in one request.
    fn takes_batches(&self) -> bool {
        true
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
    fn ask<'a>(&'a self, request: &'a Request, timeout: Duration) -> BoxFuture<'a, FinalResponse>;

    /// The same for a request that is urgent long before its timeout. Where several agents can be asked, the next one is after
    /// `patience`.
    fn ask_urgently<'a>(
        &'a self,
        request: &'a Request,
        timeout: Duration,
        patience: Duration,
    ) -> BoxFuture<'a, FinalResponse> {
        let _ = patience;
        self.ask(request, timeout)
    }

    /// Spawns a task. When the requester stops, it first waits a limited time for this task.
    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>);

    /// Spawns a task that is dropped as soon as the requester stops.
    fn spawn_abortable(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>);
}
