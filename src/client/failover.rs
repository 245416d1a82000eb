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
//! linearizable reads from its replica after that has caught up. The status of waiters and `Watch` are answered from a replica
//! that may be behind, which costs time but no safety: a waiter counts its ttl from before its request or a renewal, and
//! a watcher names the last index that it knows.
//!
//! If agents refuse the client because they belong to another cluster, [`FailoverClient::follow_cluster`] looks whether
//! that one has replaced the client's (`connection.rs`). Then the leases are lost, and the client continues with the new
//! cluster. A request that refers to a lease or to a log index is not repeated at another one.
//!
//! `failover/sending.rs` has the steps of one request, and `failover/reaction.rs` decides what the end of a copy means for the client.

mod following;
mod reaction;
mod reconnections;
mod sending;
mod single_agents;

use std::{
    future::Future,
    mem::DropGuard,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::sync::Notify;

use self::reconnections::Reconnections;
use super::{
    connection::{ClusterConnection, Connector},
    hosts::Hosts,
};
use crate::{
    admission::{Class, ConcurrencyLimit, ReservedCapacity},
    config::Timing,
    expiry::holder::LossReason,
    lease::{Answer, AnswerTimes, Renewer, Requester, UsualAnswers, try_ask_over},
    rpc::{Call, Request, RequestError, Response},
    runtime::{self, BoxFuture, Either, Tasks, clock::Clock, watch},
    state_machine::Outcome,
    transport::{CallError, ConnectionClass, Security},
    types::{AgentName, ClusterId, NodeId, Role},
};

const CLOSED: &str = "the client was closed";
/// How long a closing client waits for the next answer to its releases, unless changes usually take half of that or more.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// See the module's documentation.
pub(super) struct FailoverClient {
    connector: Connector,
    /// The connection to the present cluster.
    connection: watch::Sender<Arc<ClusterConnection>>,
    /// Why the agents refuse a client that has no cluster yet.
    first_refusal: watch::Sender<Option<String>>,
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
    clock: Arc<dyn Clock>,
    /// These tasks run until the client is closed.
    tasks: Tasks,
    /// Releases and cancellations. A closing client waits for them for a while.
    lease_tasks: Tasks,
    /// Only for a client that stands in for one of a fleet.
    pub(super) ttl_max: OnceLock<Duration>,
    has_begun_close: AtomicBool,
    /// From the end of the grace periods on.
    closing: AtomicBool,
    closed: watch::Sender<bool>,
}

impl FailoverClient {
    /// Whether it may only read.
    pub(super) fn is_reader(&self) -> bool {
        self.connector.role == Role::Reader
    }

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
            first_refusal: watch::Sender::new(None),
            reconnections: Reconnections::new(found_other_cluster.clone()),
            found_other_cluster,
            hosts: watch::Sender::new(hosts),
            agent_failed: Notify::new(),
            answer_times: AnswerTimes::default(),
            capacity: ReservedCapacity::default(),
            limit: ConcurrencyLimit::default(),
            clock,
            tasks,
            lease_tasks: Tasks::new(),
            ttl_max: OnceLock::new(),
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
    pub(super) fn certificate(&self, address: &str) -> Option<crate::transport::Certificate> {
        self.connection().transport.certificate(address)
    }

    async fn ask_over(
        &self,
        connection: &ClusterConnection,
        address: &str,
        class: ConnectionClass,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        let result = try_ask_over(connection.transport.as_ref(), address, class, request, timeout).await;
        if result.as_ref().is_err_and(is_from_other_cluster) {
            self.found_other_cluster.notify_one();
        }
        result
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

    fn release_timeout(&self) -> Duration {
        RELEASE_TIMEOUT.max(2 * self.usual_answers().change)
    }

    /// See [`Client::close`](super::Client::close).
    pub(super) async fn close(self: &Arc<Self>, renewer: &Arc<Renewer>) {
        if !self.has_begun_close.swap(true, Ordering::AcqRel) {
            // The client also counts as closed if the runtime ends before the task has run.
            let closing = DropGuard::new(self.clone(), |client| {
                client.closed.send_replace(true);
            });
            let renewer = renewer.clone();

            // In its own task, because the caller may drop this future.
            self.tasks.spawn_detached(async move { closing.shut_down(&renewer).await });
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
        let patience = self.release_timeout();
        let send = |call: Call<Outcome>| async move {
            self.ask_with_failover(call.request(), patience, None).await.result.is_ok()
        };
        renewer.stop(&LossReason::ClientClosed, &self.lease_tasks, patience, send).await;

        self.lease_tasks.stop();
        self.connection().transport.shutdown().await;
        self.lease_tasks.wait().await;
        self.tasks.stop();
        self.tasks.wait().await;
    }
}

/// Whether the agent refused the client because it belongs to another cluster.
fn is_from_other_cluster(error: &CallError) -> bool {
    matches!(error, CallError::NotSent { reason, .. } if reason.is_other_cluster() || reason.is_outdated_generation())
}

impl Requester for FailoverClient {
    fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    fn timing(&self) -> Timing {
        let timing = self.connection.borrow().timing;
        let ttl = self.connector.ttl.unwrap_or(timing.ttl);
        Timing { ttl: ttl.min(self.own_ttl_max().unwrap_or(ttl)), ..timing }
    }

    fn close_owner(self: Arc<Self>, renewer: Arc<Renewer>) -> BoxFuture<'static, ()> {
        Box::pin(async move { self.close(&renewer).await })
    }

    fn own_ttl_max(&self) -> Option<Duration> {
        self.ttl_max.get().copied()
    }

    fn agent_name(&self) -> &AgentName {
        &self.connector.name
    }

    fn node_id(&self) -> NodeId {
        self.connection.borrow().node
    }

    fn cluster_id(&self) -> ClusterId {
        self.connection.borrow().cluster
    }

    fn wait_for_timing(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut refusal = self.first_refusal.subscribe();
            let is_refused = async { drop(refusal.wait_for(Option::is_some).await) };
            runtime::select2(self.cluster_found(), runtime::select2(is_refused, self.tasks.stopping())).await;
        })
    }

    fn stop_reason(&self) -> Option<String> {
        self.tasks.is_stopping().then(|| self.tasks.dropped_runtime().unwrap_or(CLOSED).to_owned())
    }

    fn probe_dropped_runtime(&self) -> Option<&'static str> {
        self.tasks.probe_dropped_runtime()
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
            // A closing client still releases its leases, and hands over those that have yielded.
            let is_release =
                Class::of(request) == Class::Ending && !matches!(request, Request::Revoke { .. });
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
            Answer::new(Err(RequestError::Stopped(reason.into())), true)
        })
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.lease_tasks.spawn(task);
    }

    fn spawn_abortable(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tasks.spawn(task);
    }
}
