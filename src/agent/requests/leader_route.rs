//! [`LeaderRoute`]: sends a request to the leader until it is answered. If this node leads, `leader_handler.rs` is next;
//! otherwise `forwarder.rs`.
//!
//! A request to the leader can be repeated without harm. [`RetryState`] explains why, and decides what is known about
//! the request if the timeout passes without a response.

use std::{sync::Arc, time::Duration};

use super::{forwarder::Forwarder, leader_handler::LeaderHandler};
use crate::{
    agent::context::NodeContext,
    config::Timing,
    lease::{FinalResponse, RetryState},
    raft::{Consensus, LeaderInfo, Replica},
    rpc::{Call, Request, RequestError, Response},
    runtime::{self, Either, clock::Clock},
    types::{NodeId, round_to_ms},
};

/// See the module's documentation.
pub(crate) struct LeaderRoute {
    node_id: NodeId,
    timing: Timing,
    /// The timeout of the first attempt.
    attempt_timeout: Duration,
    clock: Arc<dyn Clock>,
    consensus: Consensus,
    replica: Arc<Replica>,
    handler: LeaderHandler,
    forwarder: Arc<Forwarder>,
}

impl LeaderRoute {
    pub(crate) fn new(context: &NodeContext, handler: LeaderHandler) -> Arc<Self> {
        let NodeContext { settings, node_id, consensus, replica, .. } = context.clone();
        Arc::new(Self {
            node_id,
            timing: settings.timing,
            attempt_timeout: settings.attempt_timeout(),
            clock: settings.clock.clone(),
            consensus,
            replica,
            handler,
            forwarder: Forwarder::new(context),
        })
    }

    /// The end of the route on this node, also for requests that others have forwarded.
    pub(super) fn handler(&self) -> &LeaderHandler {
        &self.handler
    }

    /// [Asks the leader](Self::ask), and returns its reply.
    pub(crate) async fn call<R>(&self, call: &Call<R>, timeout: Duration) -> Result<R, RequestError> {
        call.reply(self.ask(call.request(), timeout).await.response)
    }

    /// Asks the leader until it answers or the timeout passes. If the future is dropped, it is not sent again, but a
    /// request that is on its way may still take effect.
    pub(super) async fn ask(&self, request: &Request, timeout: Duration) -> FinalResponse {
        let mut began = self.clock.now();
        let mut retries = RetryState::new(began, timeout);
        let mut attempt_timeout = self.attempt_timeout;
        loop {
            let Some(left) = retries.remaining(began) else {
                return retries.time_out("no leader");
            };
            let updated = retries.updated(request);
            match self.ask_once(updated.as_deref().unwrap_or(request), left.min(attempt_timeout)).await {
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

    async fn ask_once(&self, request: &Request, timeout: Duration) -> Result<Response, RequestError> {
        if let Some(reason) = self.consensus.stop_reason() {
            return Err(RequestError::Stopped(reason));
        }
        let leader = self.consensus.leadership().leader.ok_or(RequestError::NotLeader { leader: None })?;
        if leader == self.node_id {
            let arrived = self.clock.now();
            let result = runtime::timeout(timeout, self.handler.handle(request.clone(), arrived)).await;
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
        runtime::sleep(self.timing.election_timeout_min.saturating_sub(self.consensus.replica_age())).await;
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
        let ask = || self.ask_once(&Request::ReadIndex, self.timing.heartbeat);
        match ask().await {
            // The connection for requests may have broken, too. The next request makes a new one.
            Err(RequestError::Unknown(_)) => ask().await.is_err(),
            result => result.is_err(),
        }
    }

    /// Waits until this replica has applied everything that was acknowledged before the call. After that, local reads
    /// are linearizable.
    pub(crate) async fn catch_up(&self, within: Duration) -> Result<(), RequestError> {
        let start = self.clock.now();
        let index = self.call(&Call::read_index(), within).await?;
        let left = within.saturating_sub(self.clock.now().since(start));
        runtime::timeout(left, self.replica.wait_for_applied(index)).await.map_err(|runtime::TimedOut| {
            let within = round_to_ms(within);
            RequestError::Unavailable(format!("this agent did not apply log index {index} within {within:?}"))
        })
    }
}
