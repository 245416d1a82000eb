//! [`LeaderRoute`]: sends a request to the leader until it is answered. If this node leads, `leader_handler.rs` is next;
//! otherwise `forwarder.rs`.
//!
//! A request to the leader can be repeated without harm. [`Attempts`] explains why, and decides what is known about
//! the request if the timeout passes without a response.

use std::{future::pending, sync::Arc, time::Duration};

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

/// openraft reports the leader in two places, one after the other. A retry at once could find them different again and again, and
/// keep openraft from running.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// The pause between the retries of a join or a stop doubles once for this many agents that may be retrying, too.
const AGENTS_PER_DOUBLING: usize = 8;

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
    /// Each join or stop that is being retried has a clone, which counts them.
    retrying: Arc<()>,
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
            retrying: Arc::default(),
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
        let (mut attempts, mut missed) = (Attempts::new(now, timeout), 0);
        let mut failures = 0;
        let mut pause_for_new_leader = PAUSE_MIN;
        let mut retrying: Option<Arc<()>> = None;
        while let Some(left) = attempts.remaining(now) {
            let (leader, updated) = (self.consensus.leadership().leader, attempts.updated(request));
            let within = left.min(ANSWER_TIME_MAX);
            attempts.start(async move {
                let attempt = self.ask_once(updated.as_deref().unwrap_or(request), leader, within);
                self.answer_times.measure(request, attempt).await
            });
            let mut waited = attempts.wait(self.wait_until_missed(request, leader, missed)).await;
            missed += u32::from(matches!(waited, Waited::Due));
            if matches!(waited, Waited::Failed(_)) {
                failures += 1;
                // A whole fleet may join or stop at once, and a new leader makes all of them wait. Leases can't afford long pauses.
                let mut rounds = 1;
                if matches!(
                    request,
                    Request::Join { .. } | Request::StepDown { .. } | Request::RemoveSelf { .. }
                ) {
                    let waiting = Arc::strong_count(retrying.get_or_insert_with(|| self.retrying.clone()));
                    let crowd = waiting.max(self.consensus.count_members());
                    rounds = usize::min(failures, 1 + crowd / AGENTS_PER_DOUBLING);
                }

                // A new leader refuses commands until a quorum has answered it, and a request can be faster than that answer.
                let mut longest = attempts.pause(rounds);
                if leader.is_some() && matches!(waited, Waited::Failed(RequestError::NotLeader { .. })) {
                    longest = longest.min(pause_for_new_leader);
                    pause_for_new_leader = pause_for_new_leader.saturating_mul(2);
                }

                let pause = async {
                    runtime::sleep(PAUSE_MIN).await;
                    runtime::timeout(longest, self.wait_for_leader_other_than(leader)).await
                };
                waited = attempts.wait(pause).await;
            }
            if let Waited::Answered(answer) = waited {
                return answer;
            }
            now = self.clock.now();
        }
        // Boxed, because it is rare, and would make the futures of all requests larger.
        Box::pin(attempts.time_out("no leader", &[])).await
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
            return Err(RequestError::Stopped(reason));
        }
        let leader = leader.ok_or(RequestError::NotLeader { leader: None })?;
        if leader == self.node_id {
            let arrived = self.clock.now();
            let result = runtime::timeout(timeout, self.handler.handle(request.clone(), arrived)).await;
            return result.map(|response| response?.into_result()).unwrap_or_else(|runtime::TimedOut| {
                let timeout = round_to_ms(timeout);
                Err(match request {
                    Request::Renew { .. } | Request::ReadIndex => RequestError::Unavailable(
                        format!("no majority confirmed the leader within {timeout:?}").into(),
                    ),
                    _ => RequestError::Unknown(format!("not committed within {timeout:?}").into()),
                })
            });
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
        let overdue = async {
            // Nothing gets lost inside this process.
            let Some(node) = leader.filter(|leader| *leader != self.node_id) else { return pending().await };
            let late = self.answer_times.hedge_delay(request, moment, 0);
            runtime::sleep(late.saturating_sub(head_start)).await;
            if let Some(address) = self.consensus.address_of(node) {
                self.transport.suspect(&Peer { address, node: Some(node) });
            }
            let hedge_delay = self.answer_times.hedge_delay(request, self.hedge_delay_min, missed);
            runtime::sleep(hedge_delay.saturating_sub(late)).await;
        };
        Box::pin(runtime::select2(self.wait_for_leader_other_than(leader), overdue)).await;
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
