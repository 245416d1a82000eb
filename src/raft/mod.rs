//! Consensus: implements openraft's traits over storage, transport and lease table.
//!
//! Types of openraft are used only in this folder. The rest of the crate uses [`Consensus`] to propose entries, to
//! confirm that this node is the leader, and to find the leader.

mod disaster_recovery;
mod leader_contact;
pub(crate) mod log;
mod membership;
pub(crate) mod network;
mod pending_acquires;
mod proposals;
mod replica;
mod replication;
#[cfg(feature = "chaos")]
mod runtime_adapter;
#[cfg(not(feature = "chaos"))]
mod runtime_adapter {
    pub(crate) use openraft_rt_tokio::TokioRuntime as Runtime;
}
mod settings;
#[cfg(feature = "chaos")]
mod simulated;
pub(crate) mod state_machine_adapter;
#[cfg(any(test, feature = "test-support"))]
mod tests;
mod types;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{
    Instant as _, ReadPolicy,
    async_runtime::watch::WatchReceiver as _,
    errors::{ForwardToLeader, InitializeError, LinearizableReadError, RaftError},
    type_config::alias::InstantOf,
};

pub(crate) use self::replica::{ApplyListener, Replica, TableReadGuard};
#[cfg(feature = "test-support")]
pub(crate) use self::tests::fuzz;
pub(crate) use self::{
    disaster_recovery::{JournalSummary, StoppedMember},
    membership::{ConfigChange, Membership},
    network::{ReceiveError, Receiver},
    settings::Compaction,
    types::{FLEET_VERSION, Member},
};
use self::{
    leader_contact::LeaderContact,
    log::Log,
    membership::AddressBook,
    network::Network,
    proposals::ProposalQueue,
    replication::PacerFactory,
    state_machine_adapter::StateMachineAdapter,
    types::{Handle, Types},
};
use crate::{
    config::{Quotas, Timing},
    runtime::{self, Tasks, injected_bug::injected},
    storage::{Journal, RecoveredState},
    transport::Transport,
    types::NodeId,
};

/// The number of voters that are asked to take over leadership, one after the other.
const TRANSFER_TARGETS_MAX: u32 = 2;

/// This node's Raft instance. Clones share it.
#[derive(Clone)]
pub(crate) struct Consensus {
    raft: Handle,
    log: Log,
    addresses: AddressBook,
    contact: LeaderContact,
    /// How long an acknowledgement of a quorum counts.
    leader_lease: Duration,
    proposals: Arc<ProposalQueue>,
}

/// The Raft state that a node found in its storage when it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PersistedState {
    /// The node has taken part in an election, and may have granted a leader lease.
    pub(crate) has_voted: bool,
    /// The log has entries, or had some before they were purged. So the cluster was formed.
    pub(crate) has_log: bool,
}

/// The leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaderInfo {
    /// The present term.
    pub(crate) term: u64,
    /// The leader of that term, if known.
    pub(crate) leader: Option<NodeId>,
    /// Whether this node is the leader of that term.
    pub(crate) is_leader: bool,
}

/// A proof that this node was the leader of `term` at some moment after the confirmation was requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeadershipProof {
    pub(crate) term: u64,
    /// A replica that has applied this index gives linearizable reads.
    pub(crate) read_index: u64,
}

/// Why a proposal or a confirmation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConsensusError {
    /// Nothing was changed, because this node is not the leader.
    #[error("this node is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// Nothing was changed, because a quota is used up. The text names it.
    #[error("{0}")]
    Refused(String),
    /// The entry may or may not be committed.
    #[error("it is unknown whether the entry was committed: {0}")]
    Unknown(String),
    /// The node has stopped for good.
    #[error("the node has stopped: {0}")]
    Stopped(String),
}

fn not_leader(forward: &ForwardToLeader<Types>) -> ConsensusError {
    ConsensusError::NotLeader { leader: forward.leader_id }
}

impl Consensus {
    /// Builds the node and recovers its state. The node neither votes nor becomes a candidate until [`run`](Self::run).
    pub(crate) async fn build(
        node: NodeId,
        timing: &Timing,
        (compaction, quotas): (Compaction, Quotas),
        transport: Arc<dyn Transport>,
        (journal, mut recovered): (Arc<dyn Journal>, RecoveredState),
        replica: Arc<Replica>,
        tasks: Tasks,
    ) -> io::Result<(Self, PersistedState)> {
        let config = settings::openraft_config(timing, compaction).map_err(io::Error::other)?;
        let snapshot = recovered.snapshot.take();
        let log = Log::new(journal.clone(), recovered, compaction.bytes)?;
        let persisted = PersistedState { has_voted: log.has_voted(), has_log: log.has_entries() };
        let has_started = Arc::new(AtomicBool::new(false));
        let state_machine =
            StateMachineAdapter::restore(journal, replica.clone(), snapshot, has_started.clone()).await?;
        let addresses = AddressBook::default();
        let pacers = PacerFactory {
            addresses: addresses.clone(),
            log: log.clone(),
            urgent: replica.watch_urgent(),
            heartbeat: timing.heartbeat,
            lag_max: compaction.entries + compaction.kept,
        };
        let network = Network { transport, addresses: addresses.clone(), pacers };
        let raft = openraft::Raft::build(node, Arc::new(config), network, log.clone(), state_machine)
            .await
            .map_err(io::Error::other)?;
        let raft: Handle = Arc::new(Box::new(raft));
        has_started.store(true, Ordering::Release);
        tasks.spawn(compact_large_log(log.clone(), raft.clone()));
        addresses.fill(raft.metrics());
        let proposals = ProposalQueue::new(raft.clone(), replica, quotas, tasks.clone());
        let consensus = Self {
            raft,
            log,
            addresses,
            contact: LeaderContact::new(timing),
            leader_lease: timing.election_timeout_max,
            proposals,
        };
        tasks.spawn(consensus.clone().stop_ticks_while_idle(*timing));
        Ok((consensus, persisted))
    }

    /// openraft checks five times per heartbeat whether an election or a heartbeat is due, which is most of the work of
    /// an idle agent. This task stops these ticks while the cluster is healthy and idle, and triggers the heartbeats itself.
    /// A follower ticks again before an election can be due, and watches for a silent leader.
    async fn stop_ticks_while_idle(self, timing: Timing) {
        let mut leadership = self.watch_leadership();
        let mut last_index = None;
        loop {
            // A busy agent is faster with ticks: tokio wakes a thread for each new timeout that is the earliest timer.
            let index = self.raft.metrics().borrow_watched().last_log_index;
            let silence = self.last_contact().unwrap_or(Duration::MAX);
            let is_idle =
                std::mem::replace(&mut last_index, index) == index && silence < timing.heartbeat * 2;
            self.raft.runtime_config().tick(!is_idle);
            let pause = match (leadership.now().is_leader, is_idle) {
                (true, true) => {
                    let _ = self.raft.trigger().heartbeat().await;
                    timing.heartbeat
                }
                (true, false) => timing.election_timeout_min,
                (false, _) if silence < timing.election_timeout_min => timing.election_timeout_min - silence,
                (false, _) => {
                    self.contact.elect_if_silent(&self.raft).await.unwrap_or(timing.election_timeout_min)
                }
            };
            if runtime::timeout(pause, leadership.changed()).await == Ok(None) {
                return;
            }
        }
    }

    /// Starts the node.
    pub(crate) fn run(&self) {
        self.raft.run();
    }

    /// Returns the receiver for the Raft messages of other members.
    pub(crate) fn receiver(&self) -> Receiver {
        Receiver::new(self.raft.clone(), self.log.clone(), self.contact.clone())
    }

    /// Forms the cluster. One founder calls this, once. Returns false if this node already belongs to a cluster.
    pub(crate) async fn initialize(&self, members: BTreeMap<NodeId, Member>) -> Result<bool, ConsensusError> {
        match self.raft.initialize(members).await {
            Ok(()) => Ok(true),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(false),
            Err(error) => Err(ConsensusError::Stopped(error.to_string())),
        }
    }

    /// Whether this node belongs to a cluster: its log has a first entry.
    pub(crate) async fn is_initialized(&self) -> Result<bool, ConsensusError> {
        self.raft.is_initialized().await.map_err(|error| ConsensusError::Stopped(error.to_string()))
    }

    /// Whether this node has stored an entry for the lease table. If not, it has helped to grant nothing.
    pub(crate) fn has_commands(&self) -> bool {
        self.log.has_commands()
    }

    /// Makes this leader send a heartbeat now.
    pub(crate) async fn send_heartbeat(&self) {
        // It fails only if the node has stopped.
        let _ = self.raft.trigger().heartbeat().await;
    }

    /// Confirms that this node is still the leader: a quorum acknowledged it *after* this call began.
    ///
    /// This uses `ReadIndex`. `LeaseRead` would be unsafe, because a restarted follower forgets the leader lease that
    /// it granted.
    pub(crate) async fn confirm_leadership(&self) -> Result<LeadershipProof, ConsensusError> {
        let policy = ReadPolicy::ReadIndex;
        injected!(LeaseRead => let policy = ReadPolicy::LeaseRead);
        injected!(LeaderConfirmsAlone => if let Some(proof) = self.confirm_alone() { return Ok(proof) });
        match self.raft.get_read_linearizer(policy).await {
            Ok(linearizer) => {
                let read = linearizer.read_log_id();
                Ok(LeadershipProof { term: read.committed_leader_id().term, read_index: read.index() })
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(not_leader(&forward))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(ConsensusError::NotLeader { leader: None })
            }
            Err(RaftError::Fatal(error)) => Err(ConsensusError::Stopped(error.to_string())),
        }
    }

    /// The term that this node has not left yet, for [`confirm_leadership_with`](Self::confirm_leadership_with).
    pub(crate) fn durable_term(&self) -> u64 {
        self.log.term()
    }

    /// Confirms without a message that this node led when `voter` read its [term](Self::durable_term). `None` unless both are
    /// in the same term, and are a quorum together, as two of three voters are.
    ///
    /// A leader of a later term needs the vote of one of the two, and neither had given it then. An acknowledged heartbeat
    /// proves no more than that.
    pub(crate) async fn confirm_leadership_with(&self, voter: NodeId, term: u64) -> Option<LeadershipProof> {
        let leader = *self.raft.node_id();
        let proof = types::read_state(&self.raft, move |state| {
            let is_majority = |voters: &BTreeSet<NodeId>| {
                voters.iter().filter(|node| [leader, voter].contains(node)).count() > voters.len() / 2
            };
            // There are two sets during a change of voters.
            let is_quorum =
                state.membership_state.effective().membership().get_joint_config().iter().all(is_majority);
            injected!(AnyFollowerConfirms => let is_quorum = true);
            // An entry of its own term comes after all that earlier leaders have committed.
            let committed = state.local_committed().filter(|id| id.committed_leader_id().term == term)?;
            let leads = state.server_state.is_leader() && state.vote_ref().leader_id.term == term;
            (leads && is_quorum).then_some(LeadershipProof { term, read_index: committed.index })
        });
        proof.await?
    }

    /// The present leader, as far as this node knows. A node that has stopped is no leader.
    pub(crate) fn leadership(&self) -> LeaderInfo {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        LeaderInfo {
            term: metrics.current_term,
            leader: metrics.current_leader,
            is_leader: metrics.state.is_leader() && metrics.running_state.is_ok(),
        }
    }

    /// Why the node has stopped for good. `None` while it runs.
    pub(crate) fn stop_reason(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.running_state.as_ref().err().map(ToString::to_string)
    }

    /// Watches for changes of the leader. Each task needs its own watch.
    pub(crate) fn watch_leadership(&self) -> LeadershipWatch {
        LeadershipWatch::new(&self.raft)
    }

    /// When this node last accepted a message from a leader. It changes with every heartbeat while this node is a reachable
    /// member. A known leader proves less, because a learner never forgets the last one.
    pub(crate) fn last_leader_message(&self) -> Option<InstantOf<Types>> {
        self.contact.last_message()
    }

    /// The time since a quorum acknowledged this leader, or since this node heard its leader. `None` if neither has
    /// happened yet.
    pub(crate) fn last_contact(&self) -> Option<Duration> {
        let heard = self.last_leader_message().map(|heard| heard.elapsed());
        self.quorum_ack_age().into_iter().chain(heard).min()
    }

    /// How old this node's replica may be: the time since its [last contact](Self::last_contact).
    pub(crate) fn replica_age(&self) -> Duration {
        self.last_contact().unwrap_or(Duration::MAX)
    }

    /// Whether the cluster works, as far as this node knows.
    pub(crate) fn has_quorum(&self) -> bool {
        self.last_contact().is_some_and(|age| age < self.leader_lease)
    }

    /// The number of committed entries that this node has not applied yet, as far as it knows.
    pub(crate) fn unapplied_entries(&self) -> u64 {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<types::LogId>| id.as_ref().map_or(0, |id| id.index);
        index(&metrics.cluster_committed).saturating_sub(index(&metrics.last_applied))
    }

    /// The address of a member.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        self.addresses.with_address(node, str::to_owned)
    }

    /// Remembers the address that a member announces. The membership may still have the old one.
    pub(crate) fn remember_address(&self, node: NodeId, address: &str) {
        injected!(NewAddressIgnored => return);
        self.addresses.announce(node, address);
    }

    /// The addresses of the members, for calls to them.
    pub(crate) fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    /// Whether a quorum acknowledged a message that this leader *sent* within the last leader lease. Always false on
    /// a node that is not the leader.
    ///
    /// This notices at once that the leader is cut off. openraft reports it only after the partition has healed.
    pub(crate) fn has_recent_quorum_ack(&self) -> bool {
        self.quorum_ack_age().is_some_and(|age| age < self.leader_lease)
    }

    /// The time since this leader sent the last message that a quorum acknowledged. `None` on other nodes.
    fn quorum_ack_age(&self) -> Option<Duration> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        // A single voter is its own quorum, and openraft records no acknowledgement for it.
        let mut voters = metrics.membership_config.membership().voter_ids();
        if voters.next() == Some(metrics.id) && voters.next().is_none() {
            return metrics.state.is_leader().then_some(Duration::ZERO);
        }
        metrics.last_quorum_acked.map(|acked| acked.into_inner().elapsed())
    }

    /// Transfers leadership to a voter that answered a moment ago; the voter with the longest log is asked first.
    /// Waits at most `within` until another node leads.
    ///
    /// If no voter answered, this does nothing. A leader that waits for a dead successor stops leading, and the cluster
    /// would have no leader.
    pub(crate) async fn transfer_leadership(&self, within: Duration) {
        self.transfer_leadership_except(&BTreeSet::new(), within).await;
    }

    /// The same, but not to these voters.
    pub(crate) async fn transfer_leadership_except(&self, excluded: &BTreeSet<NodeId>, within: Duration) {
        let (mut replication, _) = self.replication();
        replication.retain(|node, _| !excluded.contains(node));
        let targets = membership::transfer_targets(&self.membership(), &replication, self.leader_lease);
        let within_each = within / u32::try_from(targets.len()).unwrap_or(1).clamp(1, TRANSFER_TARGETS_MAX);
        for target in targets.into_iter().take(TRANSFER_TARGETS_MAX as usize) {
            if self.raft.trigger().transfer_leader(target).await.is_err() {
                return;
            }
            let mut watch = self.watch_leadership();
            if runtime::timeout(within_each, watch.wait_for(|now| !now.is_leader)).await.is_ok() {
                return;
            }
            tracing::info!(%target, "a voter did not take over leadership in time");
        }
    }

    /// Shuts the node down.
    pub(crate) async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the Raft node did not shut down cleanly");
        }
    }
}

/// Takes a snapshot whenever the log has grown by many bytes. openraft counts only entries.
async fn compact_large_log(log: Log, raft: Handle) {
    loop {
        log.wait_until_large().await;
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
    }
}

/// Watches the leader, for one task. It uses openraft's *server* metrics, which change only with vote, state and
/// leader. The other metrics change with every entry, and would wake the task a dozen times for each.
pub(crate) struct LeadershipWatch {
    server: openraft::type_config::alias::WatchReceiverOf<Types, openraft::metrics::RaftServerMetrics<Types>>,
}

impl LeadershipWatch {
    fn new(raft: &Handle) -> Self {
        Self { server: raft.server_metrics() }
    }

    /// The present leader. The term is that of the last vote on disk.
    pub(crate) fn now(&self) -> LeaderInfo {
        let server = self.server.borrow_watched();
        LeaderInfo {
            term: server.vote.leader_id.term,
            leader: server.current_leader,
            is_leader: server.state.is_leader(),
        }
    }

    /// Waits until the condition holds. Returns false if the node stops before. Cancel-safe.
    pub(crate) async fn wait_for(&mut self, condition: impl Fn(LeaderInfo) -> bool) -> bool {
        while !condition(self.now()) {
            if self.changed().await.is_none() {
                return false;
            }
        }
        true
    }

    /// Waits for a change. `None` if the node has stopped. Cancel-safe.
    pub(crate) async fn changed(&mut self) -> Option<LeaderInfo> {
        self.server.changed().await.ok()?;
        Some(self.now())
    }
}
