//! [`FailoverClient`]: sends the requests of a client to one agent after another, until one answers.
//!
//! The client stays with one agent while that one answers. If it is unreachable, silent, stopped or without a leader,
//! the client moves on to the next address. This applies to all requests, and the failed request is sent again. After a failure it
//! also looks its DNS names up again (`hosts.rs`), and for another agent behind the same address (`failover/reconnections.rs`).
//!
//! An agent can be silent although the connection is not broken, for example after a SIGSTOP. So when an answer is overdue, the
//! next agent is asked as well (`src/lease/attempts.rs`). That happens after half of the remaining time, and for a renewal after a
//! twelfth of the ttl. But agents may also be slow because of their links, or because thousands of clients have just come to them. Therefore
//! the client waits for twice the usual answer if that is longer, and moves on only when the next agent has answered first.
//! Its other requests then follow, without waiting for their own time.
//!
//! An agent that refuses acquires because it is overloaded is not left at once: the others have the same leader. The client sends
//! fewer instead (`src/admission/concurrency_limit.rs`).
//!
//! An answer is as good as the leader's. The asked agent forwards writes and renewals to the leader. It answers
//! linearizable reads from its replica after that has caught up. `AwaitGrant` and `Watch` are answered from a replica
//! that may be behind, which costs time but no safety: a waiter counts its ttl from before its request or a renewal, and
//! a watcher names the last index that it knows.
//!
//! If agents refuse the client because they belong to another cluster, [`FailoverClient::follow_cluster`] looks whether
//! that one has replaced the client's (`connection.rs`). Then the leases are lost, and the client continues with the new
//! cluster. A request that refers to a lease or to a log index is not repeated at another one.

mod following;
mod reconnections;
mod single_agents;

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::sync::Notify;

use self::reconnections::{AgentChanges, Reconnections};
use super::{
    connection::{ClusterConnection, Connector},
    hosts::Hosts,
};
use crate::{
    admission::{Class, ConcurrencyLimit, ReservedCapacity},
    config::{Timing, timers::ANSWER_TIME_MAX},
    expiry::holder::LossReason,
    lease::{Answer, AnswerTimes, Attempts, Renewer, Requester, UsualAnswers, Waited, try_ask_once},
    rpc::{Call, Request, RequestError, Response},
    runtime::{self, BoxFuture, Either, Stopwatch, Tasks, clock::Clock, lock, watch},
    state_machine::Outcome,
    transport::{CallError, Security},
    types::{AgentName, NodeId},
};

const CLOSED: &str = "the client was closed";
const CLUSTER_REPLACED: &str = "another cluster has replaced the one that the request was for; ask again";
/// How long a closing client tries to release its leases, unless changes usually take half of that or more.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for one agent, if there are others and answers are usually quick. That agent has to find the leader itself.
/// If an election takes longer, the next agent wouldn't find a leader either.
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(2);
/// The same if there is only one address.
const ONLY_HEDGE_DELAY_MAX: Duration = Duration::from_secs(5);
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(50);
/// After an agent has refused a batch, as one of release 0.1.1 does, requests are sent alone for this time.
const WITHOUT_BATCHES: Duration = Duration::from_secs(10);

/// See the module's documentation.
pub(super) struct FailoverClient {
    connector: Connector,
    /// The connection to the present cluster.
    connection: watch::Sender<Arc<ClusterConnection>>,
    /// Notified when an agent belongs to another cluster.
    found_other_cluster: Arc<Notify>,
    reconnections: Arc<Reconnections>,
    /// Wakes its receivers when the current agent changes.
    hosts: watch::Sender<Hosts>,
    /// Notified when an agent has failed.
    agent_failed: Notify,
    answer_times: AnswerTimes,
    capacity: ReservedCapacity,
    limit: ConcurrencyLimit,
    /// Since an agent has last refused a batch.
    batch_refused: Mutex<Option<Stopwatch>>,
    clock: Arc<dyn Clock>,
    /// These tasks run until the client is closed.
    tasks: Tasks,
    /// Renewals, releases and cancellations. A closing client waits for them for a while.
    lease_tasks: Tasks,
    has_begun_close: AtomicBool,
    /// From the end of the grace periods on.
    closing: AtomicBool,
    closed: watch::Sender<bool>,
}

impl FailoverClient {
    pub(super) fn new(
        connector: Connector,
        hosts: Hosts,
        connection: ClusterConnection,
        clock: Arc<dyn Clock>,
        tasks: Tasks,
    ) -> Arc<Self> {
        let found_other_cluster = Arc::new(Notify::new());
        Arc::new(Self {
            connector,
            connection: watch::Sender::new(Arc::new(connection)),
            reconnections: Reconnections::new(found_other_cluster.clone()),
            found_other_cluster,
            hosts: watch::Sender::new(hosts),
            agent_failed: Notify::new(),
            answer_times: AnswerTimes::default(),
            capacity: ReservedCapacity::default(),
            limit: ConcurrencyLimit::default(),
            batch_refused: Mutex::default(),
            clock,
            tasks,
            lease_tasks: Tasks::new(),
            has_begun_close: AtomicBool::new(false),
            closing: AtomicBool::new(false),
            closed: watch::channel(false).0,
        })
    }

    pub(super) fn addresses(&self) -> &[String] {
        &self.connector.addresses
    }

    pub(super) fn security(&self) -> &Security {
        &self.connector.security
    }

    pub(super) fn hosts(&self) -> Vec<String> {
        self.hosts.borrow().all().to_vec()
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.connection().transport.round_trip()
    }

    fn connection(&self) -> Arc<ClusterConnection> {
        self.connection.borrow().clone()
    }

    #[cfg(feature = "tls")]
    pub(super) fn certificate(&self, address: &str) -> Option<crate::Certificate> {
        self.connection().transport.certificate(address)
    }

    async fn ask_over(
        &self,
        connection: &ClusterConnection,
        address: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        let result = try_ask_once(connection.transport.as_ref(), address, request, timeout).await;
        if result.as_ref().is_err_and(is_from_other_cluster) {
            self.found_other_cluster.notify_one();
        }
        result
    }

    /// The time after which the answer to the next attempt is missed. `patience` is the caller's choice for it.
    fn hedge_delay(&self, request: &Request, patience: Duration, remaining: Duration) -> Duration {
        let least = match self.hosts.borrow().count() {
            1 => ONLY_HEDGE_DELAY_MAX,
            _ => patience.clamp(HEDGE_DELAY_MIN, HEDGE_DELAY_MAX),
        };
        // Whatever answers have taken, another agent must get its chance.
        self.answer_times.hedge_delay(request, least, 0).min(least.max(remaining / 2)).min(remaining)
    }

    /// Makes the next address the current one, unless another request has already moved on from the failed one.
    fn move_on(&self, failed: &str, failure: &RequestError) {
        self.agent_failed.notify_one();
        self.hosts.send_if_modified(|hosts| {
            let moves = hosts.move_on(failed);
            if moves {
                tracing::debug!(to = hosts.current(), %failure, "an agent did not answer; switching to the next one");
            }
            moves
        });
    }

    /// Sends the request to one agent. If that is not the `current` one, and answers first, it takes its place. `seen` is for an
    /// address that may be a load balancer.
    async fn attempt(
        &self,
        connection: &ClusterConnection,
        request: &Request,
        (at, current, seen): (&str, &str, Option<AgentChanges>),
        (left, hedge_delay): (Duration, Duration),
    ) -> Result<Response, RequestError> {
        let (_place, left) = self.capacity.enter(request, left).await?;
        let timeout = match request.wait_time() {
            Some(wait_time) => left.min(wait_time + HEDGE_DELAY_MAX.max(2 * self.usual_answers().other)),
            None => left.min(ANSWER_TIME_MAX),
        };
        let mut is_unreachable = false;
        let response = async {
            let response = self.ask_over(connection, at, request, timeout).await;
            is_unreachable =
                matches!(&response, Err(CallError::NotSent { reason, .. }) if reason.is_unreachable());
            response.map_err(|error| RequestError::from(&error))?.into_result()
        };
        let began = Stopwatch::start();
        let result = self.answer_times.measure(request, response).await;
        let is_acquire = Class::of(request) == Class::Acquire;
        if is_acquire && result.is_ok() {
            self.limit.note_answer();
        }
        match &result {
            Err(failure) if is_acquire && failure.is_overload() => {
                if self.limit.note_refusal() {
                    self.move_on(at, failure);
                }
            }
            Err(RequestError::Refused(_)) if matches!(request, Request::Batch(_)) => {
                *lock(&self.batch_refused) = Some(Stopwatch::start());
            }
            Ok(_) if at != current => drop(self.hosts.send_if_modified(|hosts| hosts.replace(current, at))),
            Ok(_) | Err(RequestError::Refused(_)) => {}
            // Others were asked long ago, and the agent may have recovered since. But one without a connection is left, or each
            // request would spend its time on the same few agents.
            Err(_) if !is_unreachable && request.wait_time().is_none() && began.elapsed() > hedge_delay => {}
            Err(failure) => {
                if let Some(seen) = seen.filter(|_| !failure.is_overload()) {
                    self.reconnections.start(&self.tasks, &connection.transport, at, seen);
                }
                self.move_on(at, failure);
            }
        }
        result
    }

    /// Waits until the request should go to another agent than this one.
    async fn wait_until_missed(&self, request: &Request, (at, current): (&str, &str), hedge_delay: Duration) {
        if request.wait_time().is_none() {
            // Most requests end in this time, and needn't watch the hosts.
            runtime::sleep(hedge_delay / 4).await;
            let mut hosts = self.hosts.subscribe();
            let is_overtaken = hosts.wait_for(|hosts| at == current && hosts.is_overtaken(at));
            let _ = runtime::timeout(hedge_delay - hedge_delay / 4, is_overtaken).await;
            return self.agent_failed.notify_one();
        }
        // This request waits for an event, so it could take long to notice a silent agent by itself.
        let mut hosts = self.hosts.subscribe();
        if hosts.wait_for(|hosts| hosts.current() != at).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until a load balancer leads to another agent. It makes new connections while the answer is overdue.
    async fn wait_for_other_agent(
        &self,
        request: &Request,
        at: &str,
        seen: Option<AgentChanges>,
        patience: Duration,
    ) {
        let Some(seen) = seen else { return std::future::pending().await };
        let reconnect = async {
            while request.wait_time().is_none() {
                let least = patience.clamp(HEDGE_DELAY_MIN, HEDGE_DELAY_MAX);
                runtime::sleep(self.answer_times.hedge_delay(request, least, 0)).await;
                self.reconnections.start(&self.tasks, &self.connection().transport, at, seen);
            }
            std::future::pending::<()>().await;
        };
        // Boxed, because it is rare, and would make the futures of all requests larger.
        Box::pin(runtime::select2(self.reconnections.changed(at, seen), reconnect)).await;
    }

    async fn ask_with_failover(
        &self,
        request: &Request,
        timeout: Duration,
        patience: Option<Duration>,
    ) -> Answer {
        let mut attempts = Attempts::new(self.clock.now(), timeout);
        // The agent before the next one, while an earlier copy has no answer.
        let mut missed_at: Option<String> = None;
        // Each open attempt owns its address.
        let mut sent_to: Vec<(Weak<str>, Option<AgentChanges>, Stopwatch)> = Vec::new();
        let mut failures = 0;
        let mut connection = self.connection();
        loop {
            let is_replaced = self.connection.borrow().node != connection.node;
            if (is_replaced && belongs_to_cluster(request))
                || request.has_acquire_of_other_than(connection.node)
            {
                let failure = RequestError::Unavailable(CLUSTER_REPLACED.into());
                return Answer::for_old_cluster(failure, attempts.may_have_effect());
            }
            if is_replaced {
                connection = self.connection();
                attempts.drop_open();
            }
            let Some(left) = attempts.remaining(self.clock.now()) else {
                let addresses = self.connector.described_addresses();
                return Box::pin(attempts.time_out("no agent", &addresses)).await;
            };
            if request.wait_time().is_some() {
                // It has no effect, and would keep a place at the agent that this client has left.
                attempts.drop_open();
            }
            let (at, current, seen) = {
                let hosts = self.hosts.borrow();
                let at = missed_at.take().and_then(|missed| hosts.after(&missed)).unwrap_or(hosts.current());
                let seen = hosts.may_be_balancer(at).then(|| self.reconnections.changes(at));
                (at.to_owned(), hosts.current().to_owned(), seen)
            };
            let patience = patience.unwrap_or((left / 2).max(timeout / 4));
            let hedge_delay = self.hedge_delay(request, patience, left);
            // A change may wait for disks, and two copies of it at one agent would only wait together. But an answer can be lost.
            sent_to.retain(|(address, _, sent)| {
                address.strong_count() > 0 && sent.elapsed() < ANSWER_TIME_MAX / 2
            });
            let is_there = |(address, then, _): &(Weak<str>, _, _)| {
                *then == seen && address.upgrade().is_some_and(|address| *address == *at)
            };
            if !request.changes_log() || !sent_to.iter().any(is_there) {
                let (updated, over) = (attempts.updated(request), connection.clone());
                let (address, current) = (Arc::<str>::from(at.as_str()), current.clone());
                sent_to.push((Arc::downgrade(&address), seen, Stopwatch::start()));
                attempts.start(async move {
                    self.attempt(
                        &over,
                        updated.as_deref().unwrap_or(request),
                        (&address, &current, seen),
                        (left, hedge_delay),
                    )
                    .await
                });
            }
            // A request with a short timeout must find the other agent before its end.
            let other_agent = self.wait_for_other_agent(request, &at, seen, patience.min(left / 4));
            let missed = self.wait_until_missed(request, (&at, &current), hedge_delay);
            let missed = runtime::select2(missed, other_agent);
            let mut waited = attempts.wait(missed).await;
            let is_overtaken = at == current && self.hosts.borrow().is_overtaken(&at);
            if request.wait_time().is_none() && attempts.has_open() && !is_overtaken {
                missed_at = Some(at);
            }
            if let Waited::Failed(refusal) = &waited
                && refusal.is_overload()
                && Class::of(request) == Class::Acquire
            {
                let pause = self.limit.pause().min(attempts.remaining(self.clock.now()).unwrap_or_default());
                waited = match attempts.wait(runtime::sleep(pause)).await {
                    Waited::Due if !attempts.may_have_effect() => {
                        return Answer::new(Err(refusal.clone()), false);
                    }
                    waited => waited,
                };
            }
            failures += usize::from(matches!(waited, Waited::Failed(_)));
            // Pause only after each address was tried once.
            let agents = self.hosts.borrow().count();
            if matches!(waited, Waited::Failed(_)) && failures % agents == 0 {
                let pause = runtime::sleep(attempts.pause(failures / agents));
                waited = attempts.wait(pause).await;
            }
            if let Waited::Answered(answer) = waited {
                return answer;
            }
        }
    }

    fn release_timeout(&self) -> Duration {
        RELEASE_TIMEOUT.max(2 * self.usual_answers().change)
    }

    /// See [`Client::close`](super::Client::close).
    pub(super) async fn close(self: &Arc<Self>, renewer: &Arc<Renewer>) {
        if !self.has_begun_close.swap(true, Ordering::AcqRel) {
            // In its own task, because the caller may drop this future.
            let (closing, renewer) = (NotifyClosed(self.clone()), renewer.clone());
            self.tasks.spawn_detached(async move { closing.0.shut_down(&renewer).await });
        }
        let mut closed = self.closed.subscribe();
        // Can't fail, because `self` has the sender.
        let _ = closed.wait_for(|closed| *closed).await;
        // The task has not run if its runtime was dropped.
        renewer.end_all(&LossReason::ClientClosed);
    }

    async fn shut_down(&self, renewer: &Renewer) {
        renewer.recall_all(&LossReason::ClientClosed).await;
        self.closing.store(true, Ordering::Release);
        let releases = renewer.end_all(&LossReason::ClientClosed);
        let _ = runtime::timeout(self.release_timeout(), async {
            self.release_all(releases).await;
            self.lease_tasks.wait().await;
        })
        .await;
        self.lease_tasks.stop();
        self.connection().transport.shutdown().await;
        self.lease_tasks.wait().await;
        self.tasks.stop();
        self.tasks.wait().await;
    }

    async fn release_all(&self, calls: Vec<Call<Outcome>>) {
        let releases =
            calls.iter().map(|call| self.ask_with_failover(call.request(), self.release_timeout(), None));
        futures_util::future::join_all(releases).await;
    }
}

/// Whether the agent refused the client because it belongs to another cluster.
fn is_from_other_cluster(error: &CallError) -> bool {
    matches!(error, CallError::NotSent { reason, .. } if reason.is_other_cluster() || reason.is_outdated_generation())
}

/// Whether the request refers to a lease, a member or a log index of one cluster.
fn belongs_to_cluster(request: &Request) -> bool {
    !matches!(
        request,
        Request::Status
            | Request::AppliedIndex
            | Request::Members
            | Request::Holder { .. }
            | Request::NameReport { .. }
            | Request::Leases { .. }
    )
}

/// Reports when dropped that the client is closed. So this also happens if the runtime ends before the task has run.
struct NotifyClosed(Arc<FailoverClient>);

impl Drop for NotifyClosed {
    fn drop(&mut self) {
        self.0.closed.send_replace(true);
    }
}

impl Requester for FailoverClient {
    fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    fn timing(&self) -> Timing {
        self.connection.borrow().timing
    }

    fn agent_name(&self) -> &AgentName {
        &self.connector.name
    }

    fn node_id(&self) -> NodeId {
        self.connection.borrow().node
    }

    fn stop_reason(&self) -> Option<String> {
        self.tasks.is_stopping().then(|| self.tasks.dropped_runtime().unwrap_or(CLOSED).to_owned())
    }

    fn probe_dropped_runtime(&self) -> Option<&'static str> {
        self.tasks.probe_dropped_runtime()
    }

    fn takes_batches(&self) -> bool {
        lock(&self.batch_refused).is_none_or(|since| since.elapsed() > WITHOUT_BATCHES)
    }

    fn acquires_max(&self) -> usize {
        self.limit.acquires_max()
    }

    fn is_remote(&self) -> bool {
        true
    }

    fn usual_answers(&self) -> UsualAnswers {
        self.answer_times.usual()
    }

    fn applied_index(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, RequestError>> {
        Box::pin(async move { Call::applied_index().send(self, timeout).await.result })
    }

    fn ask<'a>(
        &'a self,
        request: &'a Request,
        timeout: Duration,
        patience: Option<Duration>,
    ) -> BoxFuture<'a, Answer> {
        Box::pin(async move {
            // A closing client still releases its leases.
            let is_release =
                matches!(request, Request::Release { .. } | Request::Cancel { .. } | Request::Batch(_))
                    && Class::of(request) == Class::Ending;
            if (is_release || !self.closing.load(Ordering::Acquire))
                && let Either::Second(answer) = runtime::select2(
                    self.tasks.stopping(),
                    self.ask_with_failover(request, timeout, patience),
                )
                .await
            {
                return answer;
            }
            let reason = self.stop_reason().unwrap_or_else(|| CLOSED.to_owned());
            Answer::new(Err(RequestError::Stopped(reason)), true)
        })
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.lease_tasks.spawn(task);
    }

    fn spawn_abortable(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tasks.spawn(task);
    }
}
