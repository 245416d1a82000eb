//! [`Node`]: an agent as one member of one cluster. It owns the parts, runs their tasks, and ends them in the right order: when
//! it fails, leaves or shuts down. `startup/build.rs` creates the parts. None of them knows the node.

use std::{mem::DropGuard, sync::Arc, time::Duration};

use super::{
    context::NodeContext,
    events::history::HistoryLog,
    fleet::{older_leases, ttl_limit::TtlLimit},
    forming::{
        bootstrap::RESPONSE_GRACE,
        driver::{Driver, StartFailure},
    },
    handover,
    health::HealthReporter,
    lessor::{
        Lessor,
        leadership::{self, FirstGrant},
    },
    lifecycle::{LEFT_REASON, Lifecycle, ShutdownCause},
    membership::{departure, manager::MembershipManager, registration::Registration},
    relay::keep_connections_ready,
    requests::{replica_state::ReplicaState, router::Router},
    slowdowns::{self, SlowdownLog},
};
use crate::{
    expiry::holder::LossReason,
    lease::CommandQueue,
    raft::{Consensus, Replica},
    rpc::{Call, RequestError, Slowdown},
    runtime,
    state_machine::Outcome,
    transport::Peer,
    types::NodeId,
};

/// How long an agent that shuts down waits for the next answer to its releases, unless changes usually take half of that or more.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it waits for all of them, while the answers keep coming.
const RELEASES_TIME_MAX: Duration = Duration::from_secs(60);
const HEALTH_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// See the module's documentation.
pub(crate) struct Node {
    context: NodeContext,
    router: Arc<Router>,
    /// For the requests of clients and over HTTP.
    queue: Arc<CommandQueue>,
    lessor: Arc<Lessor>,
    history: Arc<HistoryLog>,
    manager: Arc<MembershipManager>,
    registration: Registration,
    driver: Arc<Driver>,
}

impl Node {
    pub(super) fn new(
        context: NodeContext,
        router: Arc<Router>,
        lessor: Arc<Lessor>,
        history: Arc<HistoryLog>,
        manager: Arc<MembershipManager>,
        registration: Registration,
        driver: Arc<Driver>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context,
            queue: CommandQueue::new(router.clone()),
            router,
            lessor,
            history,
            manager,
            registration,
            driver,
        })
    }

    pub(super) fn id(&self) -> NodeId {
        self.context.node_id
    }

    pub(super) fn queue(&self) -> &Arc<CommandQueue> {
        &self.queue
    }

    pub(super) fn lifecycle(&self) -> &Lifecycle {
        &self.context.lifecycle
    }

    pub(super) fn consensus(&self) -> &Consensus {
        &self.context.consensus
    }

    pub(super) fn replica(&self) -> &Replica {
        &self.context.replica
    }

    pub(super) fn router(&self) -> &Arc<Router> {
        &self.router
    }

    pub(super) fn lessor(&self) -> &Lessor {
        &self.lessor
    }

    pub(super) fn driver(&self) -> &Driver {
        &self.driver
    }

    pub(super) fn registration(&self) -> &Registration {
        &self.registration
    }

    /// Starts the tasks of the parts. Raft must be running. Only a founder has a `first_grant`.
    pub(super) fn spawn_tasks(self: &Arc<Self>, first_grant: Option<FirstGrant>) {
        let NodeContext { settings, live, tasks, .. } = &self.context;
        tasks.spawn(self.manager.clone().run());
        if let Some(history_file) = settings.backends.history_file() {
            tasks.spawn_with_cleanup(self.history.clone().run(tasks.clone(), history_file));
        }
        tasks.spawn(self.lessor.clone().run_timer());
        tasks.spawn(handover::run(self.context.clone()));
        tasks.spawn(self.clone().watch_health());
        tasks.spawn(self.clone().prepare_relays());
        // A network inside one process has no connections.
        if !settings.backends.is_in_process() {
            tasks.spawn(keep_connections_ready(self.consensus().clone(), self.context.transport.clone()));
        }
        tasks.spawn(live.renewer.clone().run(self.router.clone()));
        tasks.spawn(older_leases::pass_on(self.context.clone()));
        tasks.spawn(TtlLimit::new(&self.context).report_adoption());
        let node = self.clone();
        tasks.spawn(async move {
            leadership::follow(&node.lessor, &node.context.live, first_grant).await;
            let reason = node.consensus().stop_reason();
            node.fail(reason.unwrap_or_else(|| "its Raft node has stopped".to_owned()));
        });
    }

    pub(super) fn health(&self) -> HealthReporter<'_> {
        HealthReporter {
            context: &self.context,
            router: &self.router,
            lessor: &self.lessor,
            manager: &self.manager,
        }
    }

    pub(super) fn slowdowns(&self) -> Vec<Slowdown> {
        slowdowns::find(&self.context)
    }

    /// Tells the router whether the replica follows the cluster, and logs what is slow.
    async fn watch_health(self: Arc<Self>) {
        let (timing, mut log) = (self.context.settings.timing, SlowdownLog::default());
        loop {
            self.consensus().pause_between_checks(timing.election_timeout_max.min(HEALTH_INTERVAL_MAX)).await;
            self.router.set_replica_state(ReplicaState::of(self.consensus(), &timing));
            log.update(self.slowdowns());
        }
    }

    /// Makes the other voters the relays. Their names are looked up now, so that an election doesn't wait for the name service.
    async fn prepare_relays(self: Arc<Self>) {
        let NodeContext { settings, consensus, transport, tasks, .. } = &self.context;
        let mut changes = consensus.watch_leadership();
        loop {
            let peer = |voter| Some(Peer { address: consensus.address_of(voter)?, node: Some(voter) });
            let voters: Vec<Peer> = consensus.other_voters().into_iter().filter_map(peer).collect();
            for Peer { address, .. } in voters.iter().filter(|it| transport.last_hosts(&it.address).is_none())
            {
                let (transport, address) = (transport.clone(), address.clone());
                tasks.spawn(async move { drop(transport.resolve(&address).await) });
            }
            settings.backends.routes.set_voters(voters);
            settings.backends.routes.set_has_vote(consensus.has_vote());
            if changes.changed().await.is_none() {
                return;
            }
        }
    }

    /// Keeps the node registered. Stops it if another agent starts as the same member.
    pub(super) async fn keep_registered(self: Arc<Self>) {
        self.registration.renew_until_superseded().await;
        self.fail_and_stop_raft("another agent has started with a copy of its data directory".to_owned())
            .await;
    }

    /// Stops a node whose Raft node still works, and must neither vote nor lead any more.
    pub(super) async fn fail_and_stop_raft(&self, reason: String) {
        self.fail(reason);
        self.consensus().shutdown().await;
    }

    /// Waits until the node must stop, or give up its cluster. After giving up, the agent remembers how long its leases are. Cancel-safe.
    pub(super) async fn wait_until_cluster_is_lost(&self) -> StartFailure {
        self.driver.run_member(&self.context).await
    }

    /// Gives up the node's vote or its membership, if the settings say so. For a node that is being stopped.
    pub(super) async fn depart(&self) {
        if self.lifecycle().stop_reason().is_none() && !self.lifecycle().has_left() {
            let start_number = self.registration.start_number();
            departure::depart(&self.context, &self.router, &self.manager, start_number).await;
        }
    }

    /// Tells the leader whether this node wants a vote. On standby, it then gives up the one that it has, as far as it would at a stop.
    #[cfg(all(feature = "tls", any(target_os = "linux", target_vendor = "apple")))]
    pub(super) async fn announce_standby(&self, is_standby: bool) {
        use super::membership::departure_kind::Departure;

        /// For telling the leader, without the measured delays.
        const TIMEOUT: Duration = Duration::from_secs(2);

        let members = || self.consensus().membership().members;
        let votes = || members().get(&self.id()).is_some_and(|seat| seat.is_voter);
        let departure = match self.context.live.departure_on_stop() {
            _ if members().len() == 1 => return,
            departure @ Departure::MayReturn { .. } => departure,
            _ => Departure::Standby,
        };
        let (has_voted, within) = (votes(), TIMEOUT + 2 * self.consensus().commit_delay());
        // The leader may be about to give it a vote, or may have done so without its knowing.
        let _ = runtime::timeout(within, async {
            self.registration.announce().await;
            self.router.leader().catch_up(within).await
        })
        .await;
        if is_standby && (has_voted || votes()) {
            let start_number = self.registration.start_number();
            departure::give_up_vote(&self.context, &self.router, &self.manager, departure, start_number)
                .await;
        }
    }

    /// Stops the node after a fatal error: its leases are lost, and it refuses all requests.
    fn fail(&self, reason: String) {
        let NodeContext { settings, live, lifecycle, journal, tasks, .. } = &self.context;
        let reason = match journal.failure() {
            Some(detail) => format!("its storage failed: {detail}"),
            None => reason,
        };
        if !tasks.is_stopping() {
            tracing::error!(agent = %settings.name, reason, "the agent has stopped after a fatal error");
        }
        // First, so that no new request starts that would not learn of the failure.
        lifecycle.transition_to_failed(&reason);
        self.lessor.update_leadership(None);
        live.renewer.end_all(&LossReason::AgentStopped);
    }

    /// Leaves the cluster, and then shuts the node down. Returns as soon as the agent has left.
    pub(super) async fn leave_and_stop(self: &Arc<Self>) -> Result<(), RequestError> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let node = self.clone();
        self.context.tasks.spawn_detached(async move {
            let result = node.leave().await;
            let has_left = result.is_ok();
            let _ = sender.send(result);
            if has_left {
                // The program may end as soon as the node has stopped. The response must be sent before.
                runtime::sleep(RESPONSE_GRACE).await;
                node.lifecycle().refuse_requests(LEFT_REASON);
                node.shut_down(ShutdownCause::Left).await;
            }
        });
        receiver.await.unwrap_or_else(|_| Err(RequestError::Stopped("the agent is shutting down".into())))
    }

    /// Ends the leases, transfers leadership and leaves the membership. If this fails, the agent continues without
    /// its leases.
    async fn leave(&self) -> Result<(), RequestError> {
        let NodeContext { settings, live, lifecycle, .. } = &self.context;
        // The recall already ends the leases with a grace period.
        let mut had_leases = live.renewer.has_entries();
        live.renewer.recall_all(&LossReason::AgentStopped).await;
        lifecycle.transition_to_leaving();
        had_leases |= live.renewer.has_entries();
        self.end_leases().await;
        let result = departure::leave_membership(&*self.router, self.consensus(), &self.manager).await;
        match &result {
            Ok(()) => {
                lifecycle.transition_to_left();
                tracing::info!(agent = %settings.name, "the agent has left the cluster");
            }
            Err(_) => lifecycle.transition_back_to_running(|| live.renewer.resume()),
        }
        if had_leases { result.map_err(crate::error::MemberError::after_releases) } else { result }
    }

    /// Shuts the node down, and waits until the port and the data directory are free. May be called more than once. The
    /// shutdown runs in its own task, so it continues if the future is dropped.
    pub(super) async fn shut_down(self: &Arc<Self>, cause: ShutdownCause) {
        if self.lifecycle().transition_to_shutting_down(cause) {
            // Callers must not wait forever if the runtime ends before the task runs.
            let node = DropGuard::new(self.clone(), |node| node.lifecycle().transition_to_down());
            self.context.tasks.spawn_detached(async move { node.run_shutdown().await });
        }
        self.lifecycle().wait_until_down().await;
    }

    /// Shuts down in an order that disturbs the cluster as little as possible.
    async fn run_shutdown(&self) {
        let NodeContext { settings, live, lifecycle, consensus, transport, tasks, lease_tasks, .. } =
            &self.context;
        if lifecycle.has_lost_cluster() {
            // No leader can release them.
            live.renewer.end_all(&LossReason::ClusterLost);
        } else {
            departure::run_stop_step(&self.context, RELEASE_TIMEOUT, RELEASES_TIME_MAX, self.end_leases())
                .await;
        }
        lease_tasks.stop();
        self.depart().await;
        if consensus.leadership().is_leader {
            consensus.transfer_leadership(settings.timing.election_timeout_max).await;
        }
        lifecycle.refuse_requests("it was shut down");
        tasks.stop();
        self.lessor.update_leadership(None);
        // Ends the leases of acquires that were already running.
        live.renewer.end_all(&LossReason::AgentStopped);
        transport.shutdown().await;
        self.context.meetings.shutdown().await;
        consensus.shutdown().await;
        lease_tasks.wait().await;
        // One of them writes the history, so the directory stays locked until they have ended.
        tasks.wait().await;
        self.close_storage().await;
    }

    /// Needs no task of the node.
    pub(super) async fn close_storage(&self) {
        if let Err(error) = self.context.journal.close().await {
            tracing::warn!(%error, "the storage was not closed cleanly; no acknowledged change is lost");
        }
    }

    /// Ends the leases in this process, and waits for the releases of the program.
    async fn end_leases(&self) {
        let NodeContext { live, lease_tasks, .. } = &self.context;
        let leader = self.router.leader();
        let patience = RELEASE_TIMEOUT.max(2 * leader.usual_answers().change);
        let send = |call: Call<Outcome>| async move { leader.call(&call, patience).await.is_ok() };
        live.renewer.stop(&LossReason::AgentStopped, lease_tasks, patience, send).await;
    }
}
