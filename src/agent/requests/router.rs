//! Routes the requests of this agent and of its clients: to the leader, which may be another agent, or to the local
//! replica. The requests of clients arrive in `server.rs`. Next: `server.rs` on the leader.
//!
//! A request to the leader can be repeated without harm. [`RetryState`] explains why, and decides what is known about
//! the request if the timeout passes without a response.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use crate::{
    agent::node::Node,
    config::Timing,
    lease::{FinalResponse, Requester, RetryState},
    raft::LeaderInfo,
    rpc::{Call, Request, RequestError, Response},
    runtime::{self, BoxFuture, Either, clock::Clock},
    types::{AgentName, NodeId, round_to_ms},
};

impl Requester for Node {
    fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    fn timing(&self) -> Timing {
        self.timing
    }

    fn agent_name(&self) -> &AgentName {
        &self.owner.agent
    }

    fn node_id(&self) -> NodeId {
        self.owner.node
    }

    fn applied_index(&self, _timeout: Duration) -> BoxFuture<'_, Result<u64, RequestError>> {
        Box::pin(async move {
            match self.stop_reason.borrow().clone() {
                Some(reason) => Err(RequestError::Stopped(reason)),
                None if self.is_closing() => Err(RequestError::Stopped("it is being shut down".to_owned())),
                None => Ok(self.replica.read().index()),
            }
        })
    }

    fn ask<'a>(&'a self, request: &'a Request, timeout: Duration) -> BoxFuture<'a, FinalResponse> {
        Box::pin(async move {
            if request.needs_leader() {
                match runtime::select2(self.ask_leader(request, timeout), self.wait_until_stopped()).await {
                    Either::First(answer) => {
                        if let Request::Acquire(acquire) = request {
                            self.history_log.note_response(self, acquire, &answer.response);
                        }
                        answer
                    }
                    Either::Second(reason) => {
                        FinalResponse::new(Response::Failed(RequestError::Stopped(reason)), true)
                    }
                }
            } else {
                // Boxed, so that the futures of requests to the leader stay small.
                let response = Box::pin(self.handle_locally(request, timeout)).await;
                FinalResponse::new(response.unwrap_or_else(Response::Failed), false)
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

impl Node {
    /// [Asks the leader](Self::ask_leader), and returns its reply.
    pub(crate) async fn call_leader<R>(&self, call: &Call<R>, timeout: Duration) -> Result<R, RequestError> {
        call.reply(self.ask_leader(call.request(), timeout).await.response)
    }

    /// Asks the leader until it answers or the timeout passes. If the future is dropped, it is not sent again, but a
    /// request that is on its way may still take effect.
    pub(crate) async fn ask_leader(&self, request: &Request, timeout: Duration) -> FinalResponse {
        let mut began = self.clock.now();
        let mut retries = RetryState::new(began, timeout);
        let mut attempt_timeout = self.attempt_timeout;
        loop {
            let Some(left) = retries.remaining(began) else {
                return retries.time_out("no leader");
            };
            match self.ask_leader_once(request, left.min(attempt_timeout)).await {
                Err(error @ (RequestError::Stopped(_) | RequestError::Refused(_))) => {
                    return retries.finish(Response::Failed(error));
                }
                Err(error) => retries.note_failure(&error),
                Ok(response) => return retries.finish(response),
            }
            // The leader may need longer, for example because its disk is slow. With the same timeout, no attempt would succeed.
            attempt_timeout = attempt_timeout.max(2 * self.clock.now().since(began));
            let leader = self.consensus.watch_leadership().now().leader;
            runtime::select2(retries.pause(left), self.wait_for_leader_other_than(leader)).await;
            began = self.clock.now();
        }
    }

    async fn ask_leader_once(&self, request: &Request, timeout: Duration) -> Result<Response, RequestError> {
        if let Some(reason) = self.consensus.stop_reason() {
            return Err(RequestError::Stopped(reason));
        }
        let leader = self.consensus.leadership().leader.ok_or(RequestError::NotLeader { leader: None })?;
        if leader == self.owner.node {
            let arrived = self.clock.now();
            let result = runtime::timeout(timeout, self.handle_as_leader(request.clone(), arrived)).await;
            return result.unwrap_or_else(|runtime::TimedOut| {
                Err(RequestError::Unknown(format!("not committed within {:?}", round_to_ms(timeout))))
            });
        }
        let forwarded = self.forwarder.forward(request, leader, timeout);
        match runtime::select2(forwarded, self.wait_for_successor(leader)).await {
            Either::First(result) => result,
            Either::Second(()) => {
                Err(RequestError::Unknown("the leader didn't answer, and was replaced".to_owned()))
            }
        }
    }

    /// Waits until another member leads. A leader that was heard a moment ago only hands over, and gets time to answer.
    async fn wait_for_successor(&self, leader: NodeId) {
        runtime::sleep(self.timing.election_timeout_min.saturating_sub(self.replica_age())).await;
        self.wait_for_leader_other_than(Some(leader)).await;
    }

    /// Never resolves if this node has stopped.
    async fn wait_for_leader_other_than(&self, leader: Option<NodeId>) {
        let is_other = |now: LeaderInfo| now.leader.is_some() && now.leader != leader;
        if !self.consensus.watch_leadership().wait_for(is_other).await {
            std::future::pending::<()>().await;
        }
    }

    /// Asks the leader to confirm its leadership, which makes it send a heartbeat. Returns whether that fails.
    pub(crate) async fn is_leader_gone(&self) -> bool {
        let ask = || self.ask_leader_once(&Request::ReadIndex, self.timing.heartbeat);
        match ask().await {
            // The connection for requests may have broken, too. The next request makes a new one.
            Err(RequestError::Unknown(_)) => ask().await.is_err(),
            result => result.is_err(),
        }
    }
}
