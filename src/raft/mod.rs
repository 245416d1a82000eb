//! Consensus: implements openraft's traits over storage, transport and lease table.
//!
//! Types of openraft are used only in this folder. The rest of the crate uses [`Consensus`] to propose entries, to
//! confirm that this node is the leader, and to find the leader.

mod confirmation;
mod contact;
mod disaster_recovery;
mod disk_monitor;
mod elections;
mod leadership;
pub(crate) mod log;
mod membership;
pub(crate) mod messages;
mod network;
mod pending_acquires;
mod probe;
mod proposal;
mod proposal_queue;
mod receiver;
mod replica;
mod replication;
mod routine_checks;
#[cfg(feature = "chaos")]
mod runtime_adapter;
#[cfg(not(feature = "chaos"))]
#[path = "tokio_adapter.rs"]
mod runtime_adapter;
mod settings;
mod shared_elections;
#[cfg(feature = "chaos")]
mod simulated;
pub(crate) mod snapshot_conflict;
mod state_machine_adapter;
#[cfg(any(test, feature = "test-support"))]
mod tests;
mod timer;
mod types;
mod waiting_proposals;
mod watch_adapter;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{
    async_runtime::watch::WatchReceiver as _,
    errors::{ForwardToLeader, InitializeError, RaftError},
    type_config::alias::WatchReceiverOf,
};

pub(crate) use self::replica::{ApplyListener, EventOrigin, Replica, TableReadGuard};
#[cfg(feature = "test-support")]
pub(crate) use self::tests::fuzz;
pub(crate) use self::{
    confirmation::LeadershipProof,
    disaster_recovery::{JournalSummary, StoppedMember},
    disk_monitor::DiskDelay,
    leadership::{LeaderInfo, LeadershipWatch},
    membership::{ConfigChange, Membership, Seat},
    receiver::{ReceiveError, Receiver},
    settings::Compaction,
    types::{FLEET_VERSION, Member},
};
use self::{
    leadership::AnnouncedLeader,
    log::Log,
    membership::{AddressBook, TtlLimits},
    network::Network,
    proposal_queue::ProposalQueue,
    replication::PacerFactory,
    routine_checks::RoutineChecks,
    shared_elections::SharedElections,
    state_machine_adapter::StateMachineAdapter,
    types::{Handle, Metrics, Types},
};
use crate::{
    config::{Quotas, Timing, timers::ANSWER_TIME_MAX},
    runtime::{self, Tasks, injected_bug::injected, watch},
    storage::{Journal, RecoveredState},
    transport::Transport,
    types::NodeId,
};

/// The number of voters that are asked to take over leadership, one after the other.
const TRANSFER_TARGETS_MAX: u32 = 2;
/// The successor's vote arrives after one round trip and one sync, and then has to be saved here.
const TRANSFER_COMMIT_DELAYS: u32 = 3;

/// This node's Raft instance. Clones share it.
#[derive(Clone)]
pub(crate) struct Consensus {
    raft: Handle,
    log: Log,
    addresses: AddressBook,
    ttl_limits: Arc<Mutex<Option<TtlLimits>>>,
    metrics: WatchReceiverOf<Types, Metrics>,
    leadership: LeadershipWatch,
    announced_leader: Arc<watch::Sender<AnnouncedLeader>>,
    elections: SharedElections,
    checks: Arc<RoutineChecks>,
    replica: Arc<Replica>,
    transport: Arc<dyn Transport>,
    timing: Timing,
    tasks: Tasks,
    proposals: Arc<ProposalQueue>,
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
    /// Also returns whether its log has entries, or had some before they were purged.
    pub(crate) async fn build(
        node: NodeId,
        timing: &Timing,
        (compaction, quotas): (Compaction, Quotas),
        transport: Arc<dyn Transport>,
        (journal, mut recovered): (Arc<dyn Journal>, RecoveredState),
        replica: Arc<Replica>,
        tasks: Tasks,
    ) -> io::Result<(Self, bool)> {
        let config = settings::openraft_config(timing, compaction).map_err(io::Error::other)?;
        let snapshot = recovered.snapshot.take();
        let mut log = Log::new(journal.clone(), recovered, compaction)?.with_background(tasks.clone());
        let has_log = log.has_entries();
        let has_started = Arc::new(AtomicBool::new(false));
        let state_machine =
            StateMachineAdapter::restore(journal, replica.clone(), snapshot, has_started.clone()).await?;
        if let Some(snapshot) = state_machine.applied() {
            log.cut_conflict_with(snapshot).await?;
        }
        let (addresses, elections) = (AddressBook::default(), SharedElections::new(node, *timing));
        let pacers = PacerFactory {
            elections: elections.clone(),
            addresses: addresses.clone(),
            log: log.clone(),
            urgent: replica.watch_urgent(),
            heartbeat: timing.heartbeat,
            lag_max: compaction.entries + compaction.kept,
        };
        let network = Network { transport: transport.clone(), addresses: addresses.clone(), pacers };
        let raft = openraft::Raft::build(node, Arc::new(config), network, log.clone(), state_machine)
            .await
            .map_err(io::Error::other)?;
        let raft: Handle = Arc::new(Box::new(raft));
        has_started.store(true, Ordering::Release);
        tasks.spawn(compact_large_log(log.clone(), raft.clone(), replica.clone(), compaction.kept));
        addresses.fill(raft.metrics());
        let (announced_leader, announced) = watch::channel(None);
        let leadership = LeadershipWatch::new(raft.metrics(), announced, &tasks);
        let proposals =
            ProposalQueue::new(raft.clone(), leadership.clone(), replica.clone(), quotas, tasks.clone());
        let consensus = Self {
            metrics: raft.metrics(),
            raft,
            log,
            addresses,
            ttl_limits: Arc::default(),
            leadership,
            announced_leader: Arc::new(announced_leader),
            elections,
            checks: Arc::new(RoutineChecks::new(timing)),
            replica,
            transport,
            timing: *timing,
            tasks,
            proposals,
        };
        consensus.tasks.spawn(consensus.clone().run_timer());
        Ok((consensus, has_log))
    }

    /// Starts the node.
    pub(crate) fn run(&self) {
        self.raft.run();
    }

    /// Returns the receiver for the Raft messages of other members.
    pub(crate) fn receiver(&self) -> Receiver {
        Receiver::new(self.clone())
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

    /// The pause of a periodic check: at most this time, and at least half of it. It costs an idle node no wake-up of its own, unless it
    /// is shorter than the longest election timeout. Cancel-safe.
    pub(crate) async fn pause_between_checks(&self, longest: Duration) {
        self.checks.pause(longest).await;
    }

    /// The present leader, as far as this node knows. A node that has stopped is no leader.
    pub(crate) fn leadership(&self) -> LeaderInfo {
        self.leadership.now()
    }

    /// Why the node has stopped for good. `None` while it runs.
    pub(crate) fn stop_reason(&self) -> Option<String> {
        let metrics = self.metrics.borrow_watched();
        metrics.running_state.as_ref().err().map(ToString::to_string)
    }

    /// Watches for changes of the leader. Each task needs its own watch.
    pub(crate) fn watch_leadership(&self) -> LeadershipWatch {
        self.leadership.clone()
    }

    /// The number of committed commands that this node has not applied yet, as far as it knows. An entry that it lacks counts as one.
    pub(crate) fn unapplied_commands(&self) -> u64 {
        let (applied, committed) = {
            let metrics = self.metrics.borrow_watched();
            let entry = |id: &Option<types::LogId>| id.as_ref().map_or(0, |id| id.index);
            (entry(&metrics.last_applied), entry(&metrics.cluster_committed))
        };
        committed.saturating_sub(applied) + self.log.other_commands_between(applied, committed)
    }

    /// The [index](replica) of the last command in this entry. If the log no longer has the entries after it, the result may be larger,
    /// but it is an applied index.
    pub(crate) fn index_of(&self, entry: u64) -> u64 {
        // While it is locked, no entry after its own is purged.
        let replica = self.replica.read();
        let between =
            |after: u64, last: u64| last.saturating_sub(after) + self.log.other_commands_between(after, last);
        (replica.index() + between(replica.entry(), entry)).saturating_sub(between(entry, replica.entry()))
    }

    /// See [`Log::length_between`].
    pub(crate) fn log_length_between(&self, after: u64, last: u64) -> u64 {
        self.log.length_between(after, last)
    }

    /// The address of a member.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        self.addresses.with_address(node, str::to_owned)
    }

    /// Remembers the address that a member announces. The membership may still have the old one.
    pub(crate) fn remember_address(&self, node: NodeId, start_number: u64, address: &str) {
        injected!(NewAddressIgnored => return);
        self.addresses.announce(node, start_number, address);
    }

    /// The addresses of the members, for calls to them.
    pub(crate) fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    /// Transfers leadership to a voter that answered a moment ago; the voter with the longest log is asked first.
    /// Waits at most `within` until another node leads, and longer if links or disks are slow.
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
        let targets =
            membership::transfer_targets(&self.membership(), &replication, self.timing.election_timeout_max);
        let within_each = within / u32::try_from(targets.len()).unwrap_or(1).clamp(1, TRANSFER_TARGETS_MAX)
            + TRANSFER_COMMIT_DELAYS * self.commit_delay();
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

    /// Asks this voter to take over, and doesn't wait for that. If it fails to, the others elect a leader.
    pub(crate) async fn transfer_leadership_to(&self, voter: NodeId) {
        // It fails only if the node has stopped.
        let _ = self.raft.trigger().transfer_leader(voter).await;
    }

    /// Shuts the node down.
    pub(crate) async fn shutdown(&self) {
        if let Err(error) = self.raft.try_shutdown().await {
            tracing::warn!(%error, "the Raft node did not shut down cleanly");
        }
    }
}

/// Takes a snapshot whenever the log has grown by many bytes or commands, and shortens the log before it to the length `kept`. openraft
/// counts only entries.
///
/// It also takes one at the rise to format 7. Otherwise each restart would repeat the slow searches of the older entries.
async fn compact_large_log(log: Log, raft: Handle, replica: Arc<Replica>, kept: u64) {
    let mut metrics = raft.metrics();
    loop {
        runtime::select2(log.wait_until_large(), replica.old_rule_ended()).await;
        let before = metrics.borrow_watched().snapshot;
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
        let is_taken =
            async { while metrics.borrow_watched().snapshot == before && metrics.changed().await.is_ok() {} };
        // There is none if nothing was applied since the last one.
        let _ = runtime::timeout(ANSWER_TIME_MAX, is_taken).await;
        let last = metrics.borrow_watched().snapshot.map_or(0, |id| id.index);
        // openraft purges the entries before these by itself.
        let mut may_stay = (last.saturating_sub(kept) + 1..=last).rev();
        if let Some(purged) = may_stay.find(|entry| log.length_between(*entry, last) >= kept) {
            let _ = raft.trigger().purge_log(purged).await;
        }
    }
}
