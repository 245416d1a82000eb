//! Tests of openraft with the storage and the settings of this library.

use std::{
    collections::BTreeMap,
    future::Future,
    io,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt as _;
use openraft::{
    EntryPayload, StorageError,
    storage::RaftLogStorage as _,
    testing::log::{StoreBuilder, Suite},
};
use tokio::sync::Notify;

use super::single_node::{start_node, start_node_with, within_10_s};
use crate::{
    codec::{self, FORMAT_VERSION},
    config::Timing,
    raft::{
        Compaction, ConfigChange, Consensus, ConsensusError, Member, Replica,
        log::Log,
        messages::{self, AppendRequest, AppendResponse},
        settings,
        state_machine_adapter::StateMachineAdapter,
        types::{self, LogId, Types, Vote},
    },
    runtime::{self, Either},
    state_machine::{Command, Entry, Outcome},
    storage::{DataDir, DiskJournal, Journal, MemoryJournal, RecoveredState, WriteCallback, WriteSnapshot},
    types::{AgentName, Name, NodeId, Token, limits::PROPOSALS_IN_FLIGHT_MAX},
};

async fn log_and_state_machine(
    journal: Arc<dyn Journal>,
    recovered: RecoveredState,
) -> (Log, StateMachineAdapter) {
    let log = Log::new(journal.clone(), recovered, Default::default()).unwrap();
    let has_started = Arc::new(AtomicBool::new(true));
    (log, StateMachineAdapter::restore(journal, Replica::new(), None, has_started).await.unwrap())
}

struct InMemory;

impl StoreBuilder<Types, Log, StateMachineAdapter> for InMemory {
    async fn build(&self) -> Result<((), Log, StateMachineAdapter), StorageError<Types>> {
        let journal = Arc::new(MemoryJournal::new());
        let (log, state_machine) = log_and_state_machine(journal, RecoveredState::default()).await;
        Ok(((), log, state_machine))
    }
}

struct OnDisk;

impl StoreBuilder<Types, Log, StateMachineAdapter, tempfile::TempDir> for OnDisk {
    async fn build(&self) -> Result<(tempfile::TempDir, Log, StateMachineAdapter), StorageError<Types>> {
        let folder = tempfile::tempdir().unwrap();
        let directory = Arc::new(DataDir::open(folder.path()).unwrap());
        directory.load_or_create_identity(NodeId::from_bits(1), &AgentName::new("a").unwrap()).unwrap();
        let (journal, recovered) = DiskJournal::open(&directory).unwrap();
        let (log, state_machine) = log_and_state_machine(Arc::new(journal), recovered).await;
        Ok((folder, log, state_machine))
    }
}

#[tokio::test]
async fn openraft_suite_passes_in_memory() {
    Suite::test_all(InMemory).await.unwrap();
}

#[tokio::test]
async fn openraft_suite_passes_on_disk() {
    Suite::test_all(OnDisk).await.unwrap();
}

/// Only the latest entries stay decoded.
#[tokio::test]
async fn long_log_is_read_in_any_range_also_after_a_truncation_and_a_purge() {
    use openraft::{
        RaftLogReader as _,
        storage::{RaftLogStorage as _, RaftLogStorageExt as _},
    };
    let id = |term, index| types::LogId::new(types::leader_of(term), index);
    let entries = |term, indexes: std::ops::Range<u64>| {
        indexes.map(move |index| types::Entry {
            log_id: id(term, index),
            payload: openraft::EntryPayload::Blank,
        })
    };
    let (mut log, _) = log_and_state_machine(Arc::new(MemoryJournal::new()), RecoveredState::default()).await;
    let mut expected = Vec::new();
    // The last index that is kept, the end of the new entries, and the last index that is purged.
    for (term, (kept, end, purged)) in
        (1..).zip([(None, 2_000, 10), (Some(1_900), 1_950, 20), (Some(700), 800, 750)])
    {
        log.truncate_after(kept.map(|index| id(1, index))).await.unwrap();
        let start = kept.map_or(0, |index| index + 1);
        log.blocking_append(entries(term, start..end)).await.unwrap();
        expected.retain(|entry: &types::Entry| entry.log_id.index < start);
        expected.extend(entries(term, start..end));
        log.purge(id(term, purged)).await.unwrap();
        expected.retain(|entry| entry.log_id.index > purged);
        for range in [0..3_000, 30..40, 690..760, 1_400..1_600, 1_890..1_910] {
            let wanted: Vec<_> =
                expected.iter().filter(|entry| range.contains(&entry.log_id.index)).cloned().collect();
            assert_eq!(log.try_get_log_entries(range).await.unwrap(), wanted);
        }
    }
}

/// Operators watch the log for errors, and a request that has timed out is none.
#[tokio::test]
async fn dropped_confirmation_logs_no_error() {
    let (consensus, term) = start_leader_without_elections(Arc::new(MemoryJournal::new())).await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let errors = tracing_subscriber::fmt().with_max_level(tracing::Level::ERROR);
    let _guard = tracing::subscriber::set_default(errors.with_writer(log.reopen().unwrap()).finish());
    let confirm = || consensus.confirm_leadership_with(NodeId::from_bits(2), term);
    assert_eq!(confirm().now_or_never(), None);
    // openraft handles this one after the first.
    confirm().await;
    assert_eq!(std::fs::read_to_string(log.path()).unwrap(), "");
}

/// A follower in a later term may have helped to elect another leader.
#[tokio::test]
async fn term_of_a_follower_confirms_only_the_leader_of_that_term() {
    let (consensus, term) = start_leader_without_elections(Arc::new(MemoryJournal::new())).await;
    within_10_s(consensus.propose(bootstrap(7))).await.unwrap();
    let follower = NodeId::from_bits(2);
    assert_eq!(consensus.durable_term(), term);
    assert_eq!(
        consensus.confirm_leadership_with(follower, term).await,
        consensus.confirm_leadership().await.ok()
    );
    for other in [term - 1, term + 1] {
        assert_eq!(consensus.confirm_leadership_with(follower, other).await, None);
    }
    let leader_id = openraft::impls::leader_id_std::LeaderId { term: term + 1, voted_for: follower };
    let vote = Vote { leader_id, committed: true };
    consensus.raft.append_entries(AppendRequest::heartbeat(vote).into()).await.unwrap().unwrap();
    assert_eq!(consensus.durable_term(), term + 1);
    for term in [term, term + 1] {
        assert_eq!(consensus.confirm_leadership_with(follower, term).await, None);
    }
    consensus.shutdown().await;
}

#[test]
fn settings_keep_their_safe_values() {
    for timing in [Timing::default(), Timing::fast_lan(), Timing::wan()] {
        let config = settings::openraft_config(&timing, Compaction::default()).unwrap();
        assert_eq!(config.enable_leader_restore, Some(false));
        assert!(!config.enable_elect, "openraft's own elections would ignore the probes of a leader");
        assert_eq!(config.allow_log_reversion, None, "a follower must never lose acknowledged entries");
    }
}

/// Starts a leader that doesn't elect itself again when it is deposed, although it is the only voter. Returns its term.
async fn start_leader_without_elections(journal: Arc<dyn Journal>) -> (Consensus, u64) {
    let hour = Duration::from_secs(3_600);
    let timing = Timing { election_timeout_min: hour, election_timeout_max: 2 * hour, ..Timing::fast_lan() };
    let (consensus, _) =
        start_node_with(journal, RecoveredState::default(), Compaction::default(), timing).await;
    let term = form_cluster(&consensus).await;
    (consensus, term)
}

async fn wait_until_leader(consensus: &Consensus) -> u64 {
    let mut watch = consensus.watch_leadership();
    let term = async {
        while !watch.now().is_leader {
            watch.changed().await.unwrap();
        }
        watch.now().term
    };
    within_10_s(term).await
}

/// Forms a cluster with this node as its only member. Returns the term in which it leads.
async fn form_cluster(consensus: &Consensus) -> u64 {
    let member = Member { agent: "a".to_owned(), addr: "a:1".to_owned(), ..Member::default() };
    assert!(consensus.initialize(BTreeMap::from([(NodeId::from_bits(1), member)])).await.unwrap());
    wait_until_leader(consensus).await
}

fn bootstrap(tokens_above: u64) -> Entry {
    let command = Command::Bootstrap { tokens_above: Token::new(tokens_above), has_no_predecessor: false };
    Entry { wall_unix_ms: 0, command }
}

/// In its old term, the leader could use log ids for a second time.
#[tokio::test]
async fn restarted_leader_needs_a_new_election() {
    let journal = Arc::new(MemoryJournal::new());
    let (consensus, _) = start_node(journal.clone(), RecoveredState::default()).await;
    let first_term = form_cluster(&consensus).await;
    assert_eq!(consensus.propose(bootstrap(7)).await, Ok(Outcome::Bootstrapped));
    consensus.shutdown().await;

    let (journal, recovered) = journal.restart();
    assert!(recovered.vote.is_some());
    let (consensus, replica) = start_node(Arc::new(journal), recovered).await;
    let term = wait_until_leader(&consensus).await;
    assert!(term > first_term, "the leader continued in term {term}");
    // The acknowledged entry was recovered (rule L9), and a second bootstrap changes nothing.
    assert_eq!(within_10_s(consensus.propose(bootstrap(9))).await, Ok(Outcome::AlreadyBootstrapped));
    assert_eq!(replica.read().table().last_token(), Some(Token::new(7)));
    consensus.shutdown().await;
}

/// Entries with much metadata would take 100 MB of memory before there are 20,000 of them.
#[tokio::test]
async fn log_with_large_entries_is_compacted_early() {
    let compaction = Compaction { entries: 1_000, bytes: 20_000, kept: 0 };
    let journal = Arc::new(MemoryJournal::new());
    let (consensus, _) =
        start_node_with(journal.clone(), RecoveredState::default(), compaction, Timing::fast_lan()).await;
    form_cluster(&consensus).await;
    let reason = "r".repeat(500);
    let large = || Command::Revoke {
        name: Name::new("x").unwrap(),
        token: Token::new(1),
        by: AgentName::new("a").unwrap(),
        reason: reason.clone(),
        successor: None,
    };
    let mut log = consensus.log.clone();
    for _ in 0..500 {
        let entry = Entry { wall_unix_ms: 0, command: large() };
        assert_eq!(within_10_s(consensus.propose(entry)).await, Ok(Outcome::NotHeld));
        if log.get_log_state().await.unwrap().last_purged_log_id.is_some() {
            consensus.shutdown().await;
            assert!(journal.restart().1.snapshot.is_some());
            return;
        }
    }
    panic!("no entry was purged");
}

#[tokio::test]
async fn log_with_many_commands_in_few_entries_is_compacted_and_keeps_its_indexes_over_a_restart() {
    let compaction = Compaction { entries: 200, kept: 40, ..Compaction::default() };
    let journal = Arc::new(MemoryJournal::new());
    let (consensus, replica) =
        start_node_with(journal.clone(), RecoveredState::default(), compaction, Timing::fast_lan()).await;
    form_cluster(&consensus).await;
    within_10_s(consensus.propose(bootstrap(7))).await.unwrap();
    replica.raise_version(FORMAT_VERSION);
    let (first, mut log) = (replica.read().index(), consensus.log.clone());
    let cancel =
        Entry { wall_unix_ms: 0, command: Command::Cancel { lease_id: crate::types::LeaseId::from_bits(1) } };
    for _ in 0..10 {
        assert!(
            within_10_s(consensus.propose_all::<ConsensusError>(vec![Ok(cancel.clone()); 50]))
                .await
                .iter()
                .all(Result::is_ok)
        );
    }
    let last_entry = replica.read().entry();
    assert_eq!((last_entry, consensus.index_of(last_entry)), (first + 10, first + 500));
    within_10_s(async {
        while log.get_log_state().await.unwrap().last_purged_log_id.is_none() {
            runtime::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    let purged = log.get_log_state().await.unwrap().last_purged_log_id.unwrap().index;
    assert!((40..100).contains(&log.length_between(purged, last_entry)), "{purged} of {last_entry}");
    consensus.shutdown().await;

    let (journal, recovered) = journal.restart();
    let (consensus, replica) = start_node(Arc::new(journal), recovered).await;
    wait_until_leader(&consensus).await;
    within_10_s(consensus.propose(cancel)).await.unwrap();
    let (entry, index) = (replica.read().entry(), replica.read().index());
    assert_eq!(index - entry, 490);
    consensus.shutdown().await;
}

/// So a leader of a later term can't append an old `Expire`.
#[tokio::test]
async fn proposal_for_another_term_is_rejected() {
    let (consensus, replica) = start_node(Arc::new(MemoryJournal::new()), RecoveredState::default()).await;
    let term = form_cluster(&consensus).await;
    for other in [term - 1, term + 1] {
        let result = consensus.propose_in(other, bootstrap(7)).await;
        assert!(matches!(result, Err(ConsensusError::NotLeader { .. })), "{result:?}");
    }
    assert!(!replica.read().table().is_bootstrapped());
    assert_eq!(consensus.propose_in(term, bootstrap(7)).await, Ok(Outcome::Bootstrapped));
    let proof = consensus.confirm_leadership().await.unwrap();
    assert_eq!(proof.term, term);
    consensus.shutdown().await;
}

/// A journal that can delay its callbacks, like a slow disk.
struct SlowJournal {
    journal: MemoryJournal,
    /// The delayed callbacks. `None` while the journal is fast.
    delayed: Mutex<Option<Vec<WriteCallback>>>,
    /// The number of entries so far.
    appended: AtomicUsize,
    has_appended: Notify,
}

impl SlowJournal {
    fn new() -> Arc<Self> {
        let (delayed, appended) = (Mutex::new(None), AtomicUsize::new(0));
        Arc::new(Self { journal: MemoryJournal::new(), delayed, appended, has_appended: Notify::new() })
    }

    fn delayed(&self) -> MutexGuard<'_, Option<Vec<WriteCallback>>> {
        self.delayed.lock().unwrap()
    }

    /// Stalls the disk, and polls the proposal until its entry is in the log. Returns the number of entries in the log.
    async fn stall_with(&self, proposal: impl Future<Output = Result<Outcome, ConsensusError>>) -> usize {
        self.delayed().get_or_insert_default();
        let appended = || self.appended.load(Ordering::Relaxed);
        let before = appended();
        let is_appended = async {
            while appended() == before {
                self.has_appended.notified().await;
            }
        };
        if let Either::First(result) = within_10_s(runtime::select2(proposal, is_appended)).await {
            panic!("the proposal ended without its disk: {result:?}");
        }
        appended()
    }
}

#[async_trait::async_trait]
impl Journal for SlowJournal {
    async fn append(&self, entries: Vec<(u64, Bytes)>, callback: WriteCallback) -> io::Result<()> {
        self.appended.fetch_add(entries.len(), Ordering::Relaxed);
        self.has_appended.notify_one();
        let callback = match &mut *self.delayed() {
            Some(delayed) => {
                delayed.push(callback);
                Box::new(|_| ())
            }
            None => callback,
        };
        self.journal.append(entries, callback).await
    }

    async fn save_vote(&self, vote: Bytes) -> io::Result<()> {
        self.journal.save_vote(vote).await
    }

    async fn save_committed(&self, committed: Bytes) -> io::Result<()> {
        self.journal.save_committed(committed).await
    }

    async fn truncate_after(&self, last_index: Option<u64>) -> io::Result<()> {
        self.journal.truncate_after(last_index).await
    }

    async fn purge(&self, last_index: u64, log_id: Bytes) -> io::Result<()> {
        self.journal.purge(last_index, log_id).await
    }

    async fn save_snapshot(&self, meta: Bytes, write: WriteSnapshot) -> io::Result<()> {
        self.journal.save_snapshot(meta, write).await
    }

    async fn save_version(&self, version: u8) -> io::Result<bool> {
        self.journal.save_version(version).await
    }

    async fn close(&self) -> io::Result<()> {
        self.journal.close().await
    }

    fn failure(&self) -> Option<String> {
        self.journal.failure()
    }
}

/// Clients that time out retry. Without the limit, each retry would add another entry.
#[tokio::test]
async fn slow_log_grows_only_by_the_proposals_in_flight() {
    let journal = SlowJournal::new();
    let (consensus, _) = start_node(journal.clone(), RecoveredState::default()).await;
    let term = form_cluster(&consensus).await;
    assert_eq!(within_10_s(consensus.propose(bootstrap(7))).await, Ok(Outcome::Bootstrapped));

    let entries = journal.stall_with(consensus.propose(bootstrap(9))).await;
    for _ in 0..3 {
        let propose = || runtime::timeout(Duration::from_millis(200), consensus.propose(bootstrap(9)));
        let proposals = (0..PROPOSALS_IN_FLIGHT_MAX).map(|_| propose());
        let results = futures_util::future::join_all(proposals).await;
        assert!(results.iter().all(Result::is_err), "an entry was committed");
        assert_eq!(journal.appended.load(Ordering::Relaxed), entries);
    }
    // The leader's own entries don't wait, because it may have to expire leases.
    assert_eq!(journal.stall_with(consensus.propose_in(term, bootstrap(9))).await, entries + 1);

    let delayed = journal.delayed().take().unwrap();
    delayed.into_iter().for_each(|callback| callback(Ok(())));
    assert_eq!(within_10_s(consensus.propose(bootstrap(9))).await, Ok(Outcome::AlreadyBootstrapped));
    consensus.shutdown().await;
}

#[tokio::test]
async fn one_more_batch_starts_beside_a_large_one() {
    let journal = SlowJournal::new();
    let (consensus, _) = start_node(journal.clone(), RecoveredState::default()).await;
    form_cluster(&consensus).await;
    assert_eq!(within_10_s(consensus.propose(bootstrap(7))).await, Ok(Outcome::Bootstrapped));

    let large = || {
        consensus
            .propose_all::<ConsensusError>(vec![Ok(bootstrap(9)); 64])
            .map(|mut results| results.remove(0))
    };
    let entries = journal.appended.load(Ordering::Relaxed);
    journal.stall_with(large()).await;
    journal.stall_with(large()).await;
    assert!(runtime::timeout(Duration::from_millis(200), large()).await.is_err());
    assert_eq!(journal.appended.load(Ordering::Relaxed), entries + 2 * 64);
    journal.delayed().take().unwrap().into_iter().for_each(|callback| callback(Ok(())));
    consensus.shutdown().await;
}

/// A client may poll its future once and then keep it. Its entry must not block the others.
#[tokio::test]
async fn proposals_continue_when_other_futures_are_not_polled() {
    let (consensus, _) = start_node(Arc::new(MemoryJournal::new()), RecoveredState::default()).await;
    form_cluster(&consensus).await;
    let mut proposals: Vec<_> =
        (0..3 * PROPOSALS_IN_FLIGHT_MAX).map(|_| Box::pin(consensus.propose(bootstrap(7)))).collect();
    assert!(proposals.iter_mut().all(|proposal| proposal.as_mut().now_or_never().is_none()));
    assert_eq!(within_10_s(consensus.propose(bootstrap(9))).await, Ok(Outcome::AlreadyBootstrapped));
    consensus.shutdown().await;
}

fn heartbeat_of_the_next_leader(term: u64) -> Vec<u8> {
    codec::encode(&AppendRequest::heartbeat(Vote::new_committed(term + 1, NodeId::from_bits(2))))
}

/// The entry was not proposed, so the client can retry at once with the new leader.
#[tokio::test]
async fn queued_proposal_fails_at_once_when_the_leader_is_deposed() {
    let journal = SlowJournal::new();
    let (consensus, term) = start_leader_without_elections(journal.clone()).await;
    assert_eq!(within_10_s(consensus.propose(bootstrap(7))).await, Ok(Outcome::Bootstrapped));

    journal.stall_with(consensus.propose(bootstrap(7))).await;
    // The last proposal waits behind more than one batch.
    let mut proposals: Vec<_> =
        (0..2 * PROPOSALS_IN_FLIGHT_MAX).map(|_| Box::pin(consensus.propose(bootstrap(7)))).collect();
    assert!(proposals.iter_mut().all(|proposal| proposal.as_mut().now_or_never().is_none()));
    let (receiver, append) = (consensus.receiver(), heartbeat_of_the_next_leader(term));
    let depose = receiver.receive(messages::APPEND, &append);
    let last = runtime::select2(consensus.propose(bootstrap(7)), async {
        let _ = depose.await;
        std::future::pending::<()>().await;
    });
    let Either::First(last) = within_10_s(last).await else { unreachable!() };
    assert!(matches!(last, Err(ConsensusError::NotLeader { .. })), "{last:?}");
    drop(proposals);
    consensus.shutdown().await;
}

/// openraft gives the same error before the first entry of a change, and after it.
#[tokio::test]
async fn change_of_a_deposed_leader_has_an_unknown_effect() {
    let (consensus, term) = start_leader_without_elections(Arc::new(MemoryJournal::new())).await;
    let (receiver, append) = (consensus.receiver(), heartbeat_of_the_next_leader(term));
    within_10_s(receiver.receive(messages::APPEND, &append)).await.unwrap().unwrap();
    let result =
        within_10_s(consensus.change(term, &consensus.membership(), ConfigChange::FinishJoint)).await;
    assert!(matches!(result, Err(ConsensusError::Unknown(_))), "{result:?}");
    consensus.shutdown().await;
}

/// Delayed entries arrive before a snapshot that was sent later, and ends before them.
#[tokio::test]
async fn snapshot_that_the_log_contains_keeps_the_later_entries() {
    let (consensus, replica) = start_node(Arc::new(MemoryJournal::new()), RecoveredState::default()).await;
    let receiver = consensus.receiver();
    let (term, leader) = (7, NodeId::from_bits(2));
    let leader_id = openraft::impls::leader_id_std::LeaderId { term, voted_for: leader };
    let vote = Vote { leader_id, committed: true };
    let log_id = |index| LogId::new(types::leader_of(term), index);
    let entry = |index| types::Entry { log_id: log_id(index), payload: EntryPayload::Blank };
    let append = |prev_log_id, entries| AppendRequest { vote, prev_log_id, entries, leader_commit: None };
    let send = |append| async {
        let append: AppendRequest = append;
        within_10_s(receiver.receive(messages::APPEND, &codec::encode(&append))).await.unwrap().unwrap()
    };
    send(append(None, (0..5).map(entry).collect())).await;

    let data = bytes::Bytes::from(crate::state_machine::LeaseTable::new().snapshot().to_bytes());
    let meta = types::SnapshotMeta { last_log_id: Some(log_id(2)), ..Default::default() };
    let chunk = messages::SnapshotChunk { vote, meta, total: data.len() as u64, offset: 0, data };
    let response =
        within_10_s(receiver.receive(messages::SNAPSHOT, &codec::encode(&chunk))).await.unwrap().unwrap();
    assert_eq!(codec::decode(&response), Ok(messages::SnapshotProgress::Installed(vote)));

    // The node still works: it appends the next entry, and installs a snapshot that is newer than its log.
    let response = send(append(Some(log_id(4)), vec![entry(5)])).await;
    assert_eq!(codec::decode(&response), Ok(AppendResponse::Success));
    assert_eq!(consensus.stop_reason(), None);
    assert_eq!(replica.read().index(), 2);
    let newer = types::SnapshotMeta { last_log_id: Some(log_id(9)), ..Default::default() };
    let chunk = messages::SnapshotChunk { meta: newer, ..chunk };
    within_10_s(receiver.receive(messages::SNAPSHOT, &codec::encode(&chunk))).await.unwrap().unwrap();
    assert_eq!(replica.read().index(), 9);
    consensus.shutdown().await;
}

/// The connection can break at any time, and a large snapshot takes long over a slow link.
#[tokio::test]
async fn a_snapshot_continues_where_it_was_interrupted() {
    use messages::SnapshotProgress::{Installed, Received};
    let (consensus, replica) = start_node(Arc::new(MemoryJournal::new()), RecoveredState::default()).await;
    let receiver = consensus.receiver();
    let vote_of = |term| {
        let leader_id = openraft::impls::leader_id_std::LeaderId { term, voted_for: NodeId::from_bits(2) };
        Vote { leader_id, committed: true }
    };
    let data = bytes::Bytes::from(crate::state_machine::LeaseTable::new().snapshot().to_bytes());
    let total = data.len() as u64;
    let meta =
        types::SnapshotMeta { last_log_id: Some(LogId::new(types::leader_of(7), 9)), ..Default::default() };
    let send = |term, offset: usize, end: usize| {
        let (vote, meta, data) = (vote_of(term), meta.clone(), data.slice(offset..end));
        let chunk = messages::SnapshotChunk { vote, meta, total, offset: offset as u64, data };
        let receiver = &receiver;
        async move {
            let response = within_10_s(receiver.receive(messages::SNAPSHOT, &codec::encode(&chunk))).await;
            codec::decode::<messages::SnapshotProgress>(&response.unwrap().unwrap()).unwrap()
        }
    };
    assert_eq!(send(7, 0, 3).await, Received(3));
    assert_eq!(send(7, 3, 5).await, Received(5));
    // The response was lost, and the leader begins again.
    assert_eq!(send(7, 0, 3).await, Received(5));
    // Another leader may have another snapshot.
    assert_eq!(send(8, 5, data.len()).await, Received(0));
    assert_eq!(send(8, 0, 5).await, Received(5));
    assert_eq!(replica.read().index(), 0);
    assert_eq!(send(8, 5, data.len()).await, Installed(vote_of(8)));
    assert_eq!(replica.read().index(), 9);
    consensus.shutdown().await;
}
