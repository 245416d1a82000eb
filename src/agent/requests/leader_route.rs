//! [`LeaderRoute`]: sends a request to the leader until it is answered. If this node leads, `leader_handler.rs` is next;
//! otherwise `forwarder.rs`.
//!
//! A request to the leader can be repeated without harm. [`Attempts`] explains why, and decides what is known about
//! the request if the timeout passes without a response. `leader_route/backoff.rs` decides how long to pause after a failure.

mod backoff;

use std::{future::pending, sync::Arc, time::Duration};

use self::backoff::{Backoff, Crowd, Failure, PAUSE_MIN};
use super::{forwarder::Forwarder, leader_handler::LeaderHandler};
use crate::{
    agent::context::NodeContext,
    config::{Timing, timers::ANSWER_TIME_MAX},
    lease::{Answer, AnswerTimes, Attempts, UsualAnswers, Waited},
    raft::{Consensus, LeaderInfo, Replica},
    rpc::{Call, Request, RequestError, Response},
    runtime::{self, clock::Clock},
    transport::{Peer, Transport},
    types::{Deadline, NodeId, round_to_ms},
};

/// See the module's documentation.
pub(crate) struct LeaderRoute {
    node_id: NodeId,
    timing: Timing,
    /// The shortest time between two copies of a request.
    hedge_delay_min: Duration,
    answer_times: AnswerTimes,
    transport: Arc<dyn Transport>,
    clock: Arc<dyn Clock>,
    consensus: Consensus,
    replica: Arc<Replica>,
    handler: LeaderHandler,
    forwarder: Forwarder,
    crowd: Crowd,
}

impl LeaderRoute {
    pub(crate) fn new(context: &NodeContext, handler: LeaderHandler) -> Arc<Self> {
        let NodeContext { settings, node_id, consensus, replica, transport, .. } = context.clone();
        Arc::new(Self {
            node_id,
            timing: settings.timing,
            hedge_delay_min: settings.attempt_timeout(),
            answer_times: AnswerTimes::default(),
            transport,
            clock: settings.clock.clone(),
            consensus,
            replica,
            handler,
            forwarder: Forwarder::new(context),
            crowd: Crowd::default(),
        })
    }

    /// The end of the route on this node, also for requests that others have forwarded.
    pub(super) fn handler(&self) -> &LeaderHandler {
        &self.handler
    }

    /// [Asks the leader](Self::ask), and returns its reply.
    pub(crate) async fn call<R>(&self, call: &Call<R>, timeout: Duration) -> Result<R, RequestError> {
        call.reply(self.ask(call.request(), timeout).await.result?)
    }

    /// Asks the leader until it answers or the timeout passes. If the future is dropped, it is not sent again, but a
    /// request that is on its way may still take effect.
    pub(super) async fn ask(&self, request: &Request, timeout: Duration) -> Answer {
        let mut now = self.clock.now();
        let mut attempts = Attempts::new(now, timeout);
        let mut backoff = Backoff::new(request, &self.crowd);
        let mut missed_answers = 0;

        while let Some(left) = attempts.remaining(now) {
            let leader = self.consensus.leadership().leader;
            attempts.start(async move {
                self.answer_times
                    .measure(request, self.ask_once(request, leader, left.min(ANSWER_TIME_MAX)))
                    .await
            });

            match attempts.wait(self.wait_until_missed(request, leader, missed_answers)).await {
                Waited::Answered(answer) => return answer,
                Waited::Due => missed_answers += 1,
                Waited::Failed(error) => {
                    let pause =
                        backoff.next_pause(Failure::of(&error, leader), self.consensus.count_members());
                    let longest = attempts.pause(pause.rounds).min(pause.at_most);

                    // An earlier copy may be answered during the pause.
                    if let Waited::Answered(answer) = attempts.wait(self.pause(longest, leader)).await {
                        return answer;
                    }
                }
            }
            now = self.clock.now();
        }

        // Boxed, because it is rare, and would make the futures of all requests larger.
        Box::pin(attempts.time_out("no leader", &[])).await
    }

    /// Pauses after a copy to this leader has failed. Another leader ends the pause early.
    async fn pause(&self, longest: Duration, leader: Option<NodeId>) {
        runtime::sleep(PAUSE_MIN).await;
        let _ = runtime::timeout(longest, self.wait_for_leader_other_than(leader)).await;
    }

    /// How long the leader's answers have taken lately.
    pub(crate) fn usual_answers(&self) -> UsualAnswers {
        let (usual, commit) = (self.answer_times.usual(), self.consensus.commit_delay());
        UsualAnswers { change: usual.change.max(commit), ..usual }
    }

    async fn ask_once(
        &self,
        request: &Request,
        leader: Option<NodeId>,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        if let Some(reason) = self.consensus.stop_reason() {
            return Err(RequestError::Stopped(reason.into()));
        }
        let leader = leader.ok_or(RequestError::NotLeader { leader: None })?;
        if leader == self.node_id {
            let arrived = self.clock.now();
            let result = runtime::timeout(timeout, self.handler.handle(request.clone(), arrived)).await;
            return match result {
                Ok(response) => response?.into_result(),
                Err(runtime::TimedOut) => Err(own_timeout_error(request, timeout)),
            };
        }

        // Boxed, so that the futures of requests at the leader stay small.
        Box::pin(self.forwarder.forward(request, leader, timeout)).await
    }

    /// Waits until another copy of the request may do better than the one to this leader: another member leads, or the answer is
    /// overdue.
    async fn wait_until_missed(&self, request: &Request, leader: Option<NodeId>, missed: u32) {
        // A leader that was heard a moment ago only hands over, and gets time to answer.
        let moment = self.timing.election_timeout_min;
        let head_start = match leader {
            Some(leader) if leader != self.node_id => moment.saturating_sub(self.consensus.silence()),
            _ => moment,
        };
        runtime::sleep(head_start).await;

        let overdue = self.wait_until_overdue(request, leader, missed, head_start);
        Box::pin(runtime::select2(self.wait_for_leader_other_than(leader), overdue)).await;
    }

    /// Waits until the answer to a copy is overdue that was sent `elapsed` ago. Each answer that was `missed` before makes that later.
    async fn wait_until_overdue(
        &self,
        request: &Request,
        leader: Option<NodeId>,
        missed: u32,
        elapsed: Duration,
    ) {
        // Nothing gets lost inside this process.
        let Some(node) = leader.filter(|leader| *leader != self.node_id) else { return pending().await };

        // The transport gets time to look for a relay before the next copy needs one.
        let suspect_after = self.answer_times.hedge_delay(request, self.timing.election_timeout_min, 0);
        runtime::sleep(suspect_after.saturating_sub(elapsed)).await;
        if let Some(address) = self.consensus.address_of(node) {
            self.transport.suspect(&Peer { address, node: Some(node) });
        }

        let overdue_after = self.answer_times.hedge_delay(request, self.hedge_delay_min, missed);
        runtime::sleep(overdue_after.saturating_sub(suspect_after)).await;
    }

    /// Never resolves if this node has stopped.
    async fn wait_for_leader_other_than(&self, leader: Option<NodeId>) {
        let is_other = |now: LeaderInfo| now.leader.is_some() && now.leader != leader;
        if !self.consensus.watch_leadership().wait_for(is_other).await {
            pending::<()>().await;
        }
    }

    /// Asks the leader to confirm its leadership, which makes it send a heartbeat. Returns whether that fails.
    pub(crate) async fn is_leader_gone(&self) -> bool {
        let within = self.timing.heartbeat + 4 * self.consensus.round_trip();
        let ask = || self.ask_once(&Request::ReadIndex, self.consensus.leadership().leader, within);
        match ask().await {
            // The connection for requests may have broken, too. The next request makes a new one.
            Err(RequestError::Unknown(_)) => ask().await.is_err(),
            result => result.is_err(),
        }
    }

    /// Waits until this replica has applied everything that was acknowledged before the call. After that, local reads
    /// are linearizable.
    pub(crate) async fn catch_up(&self, within: Duration) -> Result<(), RequestError> {
        let mut deadline = Deadline::new(self.clock.now(), within);
        let index = self.call(&Call::read_index(), within).await?;
        let left = deadline.remaining(self.clock.now()).unwrap_or_default();
        runtime::timeout(left, self.replica.wait_for_applied(index)).await.map_err(|runtime::TimedOut| {
            let within = round_to_ms(within);
            RequestError::Unavailable(
                format!("this agent did not apply log index {index} within {within:?}").into(),
            )
        })
    }
}

/// The error if this node leads, and has not handled the request in time.
fn own_timeout_error(request: &Request, timeout: Duration) -> RequestError {
    let timeout = round_to_ms(timeout);
    match request {
        Request::Renew { .. } | Request::ReadIndex => {
            RequestError::Unavailable(format!("no majority confirmed the leader within {timeout:?}").into())
        }
        _ => RequestError::Unknown(format!("not committed within {timeout:?}").into()),
    }
}
