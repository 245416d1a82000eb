//! The node of an agent: it owns all parts of the running agent, and shuts them down. [`Agent`](super::Agent) is its
//! public handle.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use super::{
    events::{apply_notifier::ApplyNotifier, history::HistoryLog},
    lessor::Lessor,
    membership::{bootstrap::Bootstrapper, manager::MembershipManager},
    requests::forwarder::Forwarder,
};
use crate::{
    config::Timing,
    expiry::holder::LossReason,
    lease::Renewer,
    raft::{Consensus, Member, Receiver, Replica},
    rpc::{Call, MemberRole, MemberStatus, RequestError, StatusReport},
    runtime::{
        self, Either, Tasks,
        clock::{self, Clock},
        injected_bug::injected,
        watch,
    },
    state_machine::{Command, Entry, Owner},
    storage::{IdentityStore, Journal},
    transport::Transport,
    types::{ClusterId, LeaseId, Moment, Token, limits::RENEW_MAX},
};

/// How long an agent that shuts down tries to release its leases.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// A running agent.
pub(crate) struct Node {
    /// The owner of this agent's leases: its name and its node id.
    pub(crate) owner: Owner,
    pub(crate) cluster: ClusterId,
    /// The entry that this agent wants to have in the membership.
    pub(crate) member: Member,
    /// The present start number, which replaces the one in `member`.
    pub(crate) start_number: AtomicU64,
    /// `None` in memory.
    pub(crate) identity_store: Option<Arc<dyn IdentityStore>>,
    pub(crate) timing: Timing,
    /// The timeout of one attempt to ask the leader.
    pub(crate) attempt_timeout: Duration,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) consensus: Consensus,
    pub(crate) receiver: Receiver,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) apply_notifier: Arc<ApplyNotifier>,
    pub(crate) history_log: Arc<HistoryLog>,
    pub(crate) lessor: Arc<Lessor>,
    pub(crate) membership_manager: Arc<MembershipManager>,
    /// The addresses of other agents, from the settings.
    pub(crate) known_addresses: Vec<String>,
    /// Whether this agent bootstrapped the cluster together with the other founders.
    pub(crate) is_founder: bool,
    pub(crate) renewer: Arc<Renewer>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) is_durable: bool,
    /// The longest ttl of a lease while a majority of the voters has no data directory.
    pub(crate) memory_ttl_max: Duration,
    pub(crate) bootstrapper: Arc<Bootstrapper>,
    pub(crate) tasks: Tasks,
    /// Releases, cancellations and other requests of leases in the background. A shutdown lets them finish for a while.
    pub(crate) lease_tasks: Tasks,
    /// Why the node has stopped. `None` while it runs.
    pub(crate) stop_reason: watch::Sender<Option<String>>,
    /// Whether the node shuts down or leaves. Then it acquires no new leases.
    pub(crate) is_closing: AtomicBool,
    /// Whether the node has left the cluster.
    pub(crate) has_left: AtomicBool,
    /// Whether the node stops because its cluster was lost.
    pub(crate) has_lost_cluster: AtomicBool,
    /// Whether the shutdown has started. The first caller starts it, the others wait for its end.
    pub(crate) shutdown_started: Mutex<bool>,
    /// Whether the shutdown is complete: the port and the data directory are free.
    pub(crate) is_down: watch::Sender<bool>,
}

/// Reports the end of the shutdown when it is dropped. So callers don't wait forever if the runtime ends before the
/// task runs.
struct ReportDownOnDrop(Arc<Node>);

impl Drop for ReportDownOnDrop {
    fn drop(&mut self) {
        self.0.is_down.send_replace(true);
    }
}

impl Node {
    /// Starts the node's tasks. Raft must be running.
    ///
    /// `bootstrap` is for founders: the first tokens of the cluster are larger than this one, and nothing is granted before
    /// this time.
    pub(crate) fn start(self: &Arc<Self>, bootstrap: Option<(Token, Moment)>) {
        self.apply_notifier.attach(self.lessor.clone(), self.renewer.clone());
        self.tasks.spawn(self.lessor.clone().run_timer());
        self.tasks.spawn(self.renewer.clone().run(self.clone()));
        self.tasks.spawn(self.clone().follow_leadership(bootstrap));
    }

    /// Reports each change of the leader to the lessor. If this node is the first leader of the cluster, proposes the
    /// bootstrap entry, which sets the first token.
    ///
    /// An agent that joined later doesn't need `bootstrap`: a leader must apply the bootstrap before it accepts new
    /// members. So their logs contain it before they can lead.
    async fn follow_leadership(self: Arc<Self>, bootstrap: Option<(Token, Moment)>) {
        let mut watch = self.consensus.watch_leadership();
        let mut reported: Option<(u64, bool)> = None;
        loop {
            let now = watch.now();
            if reported != Some((now.term, now.is_leader)) {
                reported = Some((now.term, now.is_leader));
                crate::metrics::record_leadership(&self.owner.agent, now.is_leader, now.term);
                tracing::debug!(
                    term = now.term,
                    is_leader = now.is_leader,
                    leader = ?now.leader,
                    "the leadership changed"
                );
            }
            self.lessor.update_leadership(now.is_leader.then_some(now.term));
            // A second bootstrap entry would have no effect.
            if self.lessor.ready_term() == Some(now.term)
                && !self.lessor.is_bootstrapped()
                && let Some((tokens_above, earliest)) = bootstrap
            {
                let wait = earliest.since(self.clock.now());
                if !wait.is_zero() {
                    // The timer may be faster than the clock, so the clock is read again.
                    runtime::select2(watch.changed(), runtime::sleep(wait)).await;
                    continue;
                }
                // Founders may have waited for each other for a long time, in which another cluster may have granted
                // leases. So the tokens also start above the present time.
                let wall_unix_ms = clock::wall_unix_ms();
                let tokens_above = tokens_above.max(Token::floor_at(wall_unix_ms));
                let entry = Entry { wall_unix_ms, command: Command::Bootstrap { tokens_above } };
                if let Err(error) = self.consensus.propose_in(now.term, entry).await {
                    tracing::warn!(%error, "the bootstrap entry was not committed; trying again");
                    runtime::sleep(self.timing.heartbeat).await;
                }
                continue;
            }
            let has_stopped =
                match runtime::select2(watch.changed(), self.lessor.wait_for_pending_term()).await {
                    Either::First(changed) => changed.is_none(),
                    Either::Second(()) => false,
                };
            if has_stopped {
                let reason = self.consensus.stop_reason();
                self.fail(reason.unwrap_or_else(|| "its Raft node has stopped".to_owned()));
                return;
            }
        }
    }

    /// Stops the node after a fatal error: its leases are lost, and it refuses all requests.
    pub(crate) fn fail(&self, reason: String) {
        let reason = match self.journal.failure() {
            Some(detail) => format!("its storage failed: {detail}"),
            None => reason,
        };
        if !self.tasks.is_stopping() {
            tracing::error!(agent = %self.owner.agent, reason, "the agent has stopped after a fatal error");
        }
        // First, so that no new request starts that would not learn of the failure.
        self.refuse_requests(&reason);
        self.lessor.update_leadership(None);
        self.renewer.end_all(&LossReason::AgentStopped);
    }

    /// Refuses all requests from now on, with this reason. If there is a reason already, it stays.
    pub(crate) fn refuse_requests(&self, reason: &str) {
        self.stop_reason.send_if_modified(|stop_reason| {
            let is_first = stop_reason.is_none();
            stop_reason.get_or_insert_with(|| reason.to_owned());
            is_first
        });
    }

    /// Waits until the node has stopped, and returns the reason. Cancel-safe.
    pub(crate) async fn wait_until_stopped(&self) -> String {
        let mut stop_reason = self.stop_reason.subscribe();
        match stop_reason.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => "the agent has stopped".to_owned(),
        }
    }

    /// Whether the node stops because its cluster was lost.
    pub(crate) fn has_lost_cluster(&self) -> bool {
        self.has_lost_cluster.load(Ordering::Acquire)
    }

    /// Whether the node shuts down or leaves.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    /// How old the replica may be: the time since this agent heard its leader.
    pub(crate) fn replica_age(&self) -> Duration {
        self.consensus.last_contact().unwrap_or(Duration::MAX)
    }

    /// Waits until this agent can serve requests: it has applied the bootstrap of the cluster, and knows a leader.
    pub(crate) async fn wait_until_ready(&self) {
        loop {
            let index = {
                let reading = self.replica.read();
                if reading.table().is_bootstrapped() {
                    break;
                }
                reading.index()
            };
            self.replica.wait_for_applied(index + 1).await;
        }
        self.consensus.watch_leadership().wait_for(|now| now.leader.is_some()).await;
    }

    /// Ends the leases, stops voting and serving, and shuts the node down. After that, its cluster is forgotten, because
    /// it was in memory.
    pub(crate) async fn give_up_cluster(self: &Arc<Self>) {
        self.has_lost_cluster.store(true, Ordering::Release);
        self.refuse_requests("its cluster was lost");
        self.shut_down().await;
    }

    /// Shuts the node down, and waits until the port and the data directory are free. May be called more than once. The
    /// shutdown runs in its own task, so it continues if the future is dropped.
    pub(crate) async fn shut_down(self: &Arc<Self>) {
        let was_started = {
            let mut shutdown_started = self.shutdown_started.lock().unwrap_or_else(PoisonError::into_inner);
            std::mem::replace(&mut *shutdown_started, true)
        };
        if !was_started {
            let node = ReportDownOnDrop(self.clone());
            self.tasks.spawn_detached(async move { node.0.run_shutdown().await });
        }
        let mut is_down = self.is_down.subscribe();
        // The sender lives as long as `self`, so this can't fail.
        let _ = is_down.wait_for(|is_down| *is_down).await;
    }

    /// Shuts down in an order that disturbs the cluster as little as possible.
    async fn run_shutdown(&self) {
        // From here on no new lease is acquired.
        self.is_closing.store(true, Ordering::Release);
        if self.has_lost_cluster() {
            // No leader can release them.
            self.renewer.end_all(&LossReason::ClusterLost);
        } else {
            let leases = self.renewer.end_all(&LossReason::AgentStopped);
            let _ = runtime::timeout(RELEASE_TIMEOUT, async {
                self.release_leases(leases).await;
                // These include the releases of leases that were dropped a moment ago.
                self.lease_tasks.wait().await;
            })
            .await;
        }
        self.lease_tasks.stop();
        if self.consensus.leadership().is_leader {
            self.consensus.transfer_leadership(self.timing.election_timeout_max).await;
        }
        self.refuse_requests("it was shut down");
        self.tasks.stop();
        self.lessor.update_leadership(None);
        // Ends the leases of acquires that were already running.
        self.renewer.end_all(&LossReason::AgentStopped);
        self.transport.shutdown().await;
        self.consensus.shutdown().await;
        if let Err(error) = self.journal.close().await {
            tracing::warn!(%error, "the storage was not closed cleanly; no acknowledged change is lost");
        }
        self.lease_tasks.wait().await;
        self.tasks.wait().await;
    }

    pub(crate) async fn release_leases(&self, leases: Vec<LeaseId>) {
        let releases = leases.into_iter().map(|lease_id| async move {
            self.call_leader(&Call::release(lease_id, None), RELEASE_TIMEOUT).await
        });
        futures_util::future::join_all(releases).await;
    }

    /// Expires the leases and waiters of this member's last start, whose process has ended. Call this before the node
    /// acquires any lease. The requests name lease ids, so a late one can't end a newer lease.
    pub(crate) async fn expire_leases_of_last_start(self: &Arc<Self>) {
        let expired = async {
            self.catch_up(RELEASE_TIMEOUT).await?;
            let leases: Vec<LeaseId> = self.replica.read().table().lease_ids_of(self.owner.node).collect();
            for leases in leases.chunks(RENEW_MAX) {
                self.call_leader(&Call::expire_now(leases.to_vec()), RELEASE_TIMEOUT).await?;
            }
            Ok::<_, RequestError>(leases.len())
        };
        injected!(LastStartNotExpired => return);
        injected!(LateExpiryOfLastStart => self.expire_leases_late());
        match expired.await {
            Ok(0) => {}
            Ok(leases) => tracing::info!(leases, "the leases of this agent's last process end now"),
            Err(error) => {
                tracing::warn!(%error, "the leases of this agent's last process last until the end of their ttl");
            }
        }
    }

    /// Warns if this agent keeps everything in memory, and a voter doesn't.
    pub(crate) fn warn_of_other_storage(&self) {
        let members = self.consensus.membership().members;
        let is_mixed = || members.values().any(|(member, is_voter)| *is_voter && !member.in_memory);
        if !self.is_durable && !self.member.learner_only && is_mixed() {
            tracing::warn!(
                agent = %self.owner.agent,
                "this agent has no data directory, but others have one; each restart costs its vote for a while, so \
                 start it with --data-dir (AgentBuilder::data_dir), or with --learner-only"
            );
        }
    }

    /// The status of this agent.
    pub(crate) fn status(&self) -> StatusReport {
        let leadership = self.consensus.leadership();
        let members: Vec<MemberStatus> = self
            .consensus
            .membership()
            .members
            .into_iter()
            .map(|(node, (member, voter))| MemberStatus {
                node,
                agent: member.agent,
                address: member.addr,
                voter,
            })
            .collect();
        let is_voter = members.iter().any(|member| member.node == self.owner.node && member.voter);
        let (applied, counts, memory_used, memory_budget, format_version) = {
            let reading = self.replica.read();
            let table = reading.table();
            let memory = (table.memory_used(), table.memory_budget());
            (reading.index(), table.counts(), memory.0, memory.1, table.version())
        };
        StatusReport {
            agent: self.owner.agent.clone(),
            node: self.owner.node,
            cluster: self.cluster,
            address: self.member.addr.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: MemberRole::new(leadership.is_leader, is_voter),
            term: leadership.term,
            leader: leadership.leader,
            applied,
            members,
            leases: counts.leases as u64,
            waiters: counts.waiters as u64,
            memory_used,
            memory_budget,
            durable: self.is_durable,
            timing: self.timing,
            stopped: self.stop_reason.borrow().clone(),
            format_version,
            has_quorum: self.consensus.has_quorum(),
            behind: self.consensus.unapplied_entries(),
        }
    }
}
