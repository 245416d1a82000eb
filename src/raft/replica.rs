//! This node's replica of the lease table, and the listener for its changes.
//!
//! The state machine applies committed entries one after the other. All others only read. The replica calls its
//! [`ApplyListener`] after each entry, *under the table's write lock*. So with a read lock, the listener has received
//! exactly the events that led to the present table.
//!
//! The leader's deadlines rely on this. They are built from the table under a read lock, and no grant can happen
//! between this table and the first event after it.
//!
//! # Two kinds of index
//!
//! openraft numbers log entries. Everything else numbers commands: the table, watches, `seen`, and all that users see. So a
//! watch can go on after any one command, and each waiter has its own place in the order. Here `entry` is openraft's number, and `index` is
//! that of a command. An entry without a command takes one index, too. So the two are equal until an entry has several commands, and a
//! snapshot has both: one in its description, one in its table.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Deref,
    sync::{
        Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak,
        atomic::{AtomicU8, Ordering},
    },
};

use tokio::sync::Notify;

use super::{proposal::Proposal, replication::UrgentCommits};
use crate::{
    codec::{self, OutdatedProgram},
    runtime::{injected_bug::injected, watch},
    state_machine::{Event, LeaseTable, Outcome, SETS_VERSION, SWEEP_VERSION},
    types::NodeId,
};

/// Fails if the program of this agent doesn't know the format version that the cluster uses.
pub(super) fn check_version(version: u8) -> io::Result<()> {
    OutdatedProgram::check(version, codec::newest_version()).map_err(io::Error::other)
}

/// Receives every applied entry, in order. The methods must be fast, and must not read the table through the replica,
/// because it is locked.
pub(crate) trait ApplyListener: Send + Sync {
    /// A command was applied, or an entry without one. `wall_unix_ms` is its time, or 0. `table` is the state after it.
    fn on_apply(&self, index: u64, term: u64, wall_unix_ms: u64, events: &[Event], table: &LeaseTable);

    /// All commands of an entry were applied. `origins` has the command of each event.
    fn on_entry(&self, _term: u64, _events: &[Event], _origins: &[EventOrigin]) {}

    /// A snapshot replaced the table. The listener has missed the events of the entries that the snapshot contains.
    fn on_snapshot(&self, index: u64, table: &LeaseTable);

    /// The next entry changes the membership. `voters` has one set of voters, or two during a change of voters (joint
    /// consensus). Each set needs its own majority. `members` has the names of the agents.
    fn on_membership_change(
        &self,
        index: u64,
        term: u64,
        voters: &[BTreeSet<NodeId>],
        members: &BTreeMap<NodeId, String>,
    );
}

/// The command that has caused an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EventOrigin {
    pub(crate) index: u64,
    pub(crate) wall_unix_ms: u64,
}

/// The table and its position in the log.
pub(crate) struct Replica {
    state: RwLock<ReplicaState>,
    /// That of the table. It is written under the table's lock.
    version: AtomicU8,
    /// The last applied index, for tasks that wait for one.
    index: watch::Sender<u64>,
    urgent: watch::Sender<UrgentCommits>,
    wake_sweeper: Notify,
    old_rule_ended: Notify,
    listener: OnceLock<Weak<dyn ApplyListener>>,
}

struct ReplicaState {
    table: LeaseTable,
    /// The last applied entry, and the index of its last command.
    entry: u64,
    index: u64,
    term: u64,
    /// The events of the last entry. Reused, so that most entries need no allocation.
    events: Vec<Event>,
    origins: Vec<EventOrigin>,
}

impl ReplicaState {
    /// The index of the first command of the next entry.
    fn first_index_of(&self, entry: u64) -> u64 {
        entry.saturating_add(self.index - self.entry)
    }
}

/// A read lock on the table. Drop it soon, because it blocks the state machine.
pub(crate) struct TableReadGuard<'a>(RwLockReadGuard<'a, ReplicaState>);

impl Deref for TableReadGuard<'_> {
    type Target = LeaseTable;

    fn deref(&self) -> &LeaseTable {
        self.table()
    }
}

impl TableReadGuard<'_> {
    pub(crate) fn table(&self) -> &LeaseTable {
        &self.0.table
    }

    /// openraft's number of the last applied entry.
    pub(super) fn entry(&self) -> u64 {
        self.0.entry
    }

    /// The last applied index; 0 before the first.
    pub(crate) fn index(&self) -> u64 {
        self.0.index
    }

    /// The term of the last applied entry.
    pub(crate) fn term(&self) -> u64 {
        self.0.term
    }
}

impl Replica {
    /// Creates a replica with an empty table.
    pub(crate) fn new() -> Arc<Self> {
        let table = LeaseTable::new();
        Arc::new(Self {
            version: AtomicU8::new(table.version()),
            state: RwLock::new(ReplicaState {
                table,
                entry: 0,
                index: 0,
                term: 0,
                events: Vec::new(),
                origins: Vec::new(),
            }),
            index: watch::channel(0).0,
            urgent: watch::Sender::new(UrgentCommits::default()),
            wake_sweeper: Notify::new(),
            old_rule_ended: Notify::new(),
            listener: OnceLock::new(),
        })
    }

    /// Sets the listener for changes. Only the first call has an effect.
    pub(crate) fn set_listener(&self, listener: Weak<dyn ApplyListener>) {
        let _ = self.listener.set(listener);
    }

    fn listener(&self) -> Option<Arc<dyn ApplyListener>> {
        self.listener.get()?.upgrade()
    }

    fn write(&self) -> RwLockWriteGuard<'_, ReplicaState> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the table for reading.
    pub(crate) fn read(&self) -> TableReadGuard<'_> {
        TableReadGuard(self.state.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The format version that the cluster uses. Unlike a read, it blocks no thread while an entry is applied.
    pub(crate) fn version(&self) -> u8 {
        self.version.load(Ordering::Acquire)
    }

    /// Applies the commands of a committed entry, and returns their outcomes.
    pub(super) fn apply(&self, entry: u64, term: u64, proposal: &Proposal) -> Vec<Outcome> {
        let (listener, mut guard) = (self.listener(), self.write());
        let (state, mut outcomes) = (&mut *guard, Vec::with_capacity(1 + proposal.other_commands() as usize));
        state.events.clear();
        state.origins.clear();
        let first_index = state.first_index_of(entry);
        for command in proposal.commands() {
            injected!(WallClockInApply => let command = &crate::state_machine::Entry { wall_unix_ms: crate::runtime::clock::wall_unix_ms(), ..command.clone() });
            let (index, wall_unix_ms) =
                (first_index.saturating_add(outcomes.len() as u64), command.wall_unix_ms);
            outcomes.push(state.table.apply(index, term, command, &mut state.events));
            (state.entry, state.index, state.term) = (entry, index, term);
            if let Some(listener) = &listener {
                listener.on_apply(
                    index,
                    term,
                    wall_unix_ms,
                    &state.events[state.origins.len()..],
                    &state.table,
                );
            }
            state.origins.resize(state.events.len(), EventOrigin { index, wall_unix_ms });
        }
        if let Some(listener) = &listener {
            listener.on_entry(term, &state.events, &state.origins);
        }
        for event in &state.events {
            if let Event::Granted { from_queue: true, owner, .. } = event {
                self.mark_urgent(entry, Some(owner.node));
            }
        }
        if state.table.sweep_due_at() >= first_index {
            self.wake_sweeper();
        }
        let index = state.index;
        drop(guard);
        self.publish_index(index);
        outcomes
    }

    /// Counts a committed entry that has no lease command: a blank one, or a membership.
    pub(super) fn skip(&self, entry: u64, term: u64) {
        let mut state = self.write();
        let index = state.first_index_of(entry);
        state.table.skip(index);
        (state.entry, state.index, state.term) = (entry, index, term);
        if let Some(listener) = self.listener() {
            listener.on_apply(index, term, 0, &[], &state.table);
            listener.on_entry(term, &[], &[]);
        }
        drop(state);
        self.publish_index(index);
    }

    /// All members know this format version from the next entry on. [Check](check_version) it first.
    pub(crate) fn raise_version(&self, version: u8) {
        let mut state = self.write();
        let had_old_rule = (SETS_VERSION..SWEEP_VERSION).contains(&state.table.version());
        state.table.raise_version(version);
        if had_old_rule && version >= SWEEP_VERSION {
            self.wake_sweeper();
            self.old_rule_ended.notify_one();
        }
        self.version.store(state.table.version(), Ordering::Release);
    }

    /// The membership of the next entry has a member in memory that may vote.
    pub(crate) fn note_member_in_memory(&self) {
        self.write().table.note_member_in_memory();
    }

    /// Reports the membership of the next entry to the listener. The caller then [skips](Self::skip) this entry.
    pub(crate) fn notify_membership_change(
        &self,
        entry: u64,
        term: u64,
        voters: &[BTreeSet<NodeId>],
        members: &BTreeMap<NodeId, String>,
    ) {
        let index = self.read().0.first_index_of(entry);
        if let Some(listener) = self.listener() {
            listener.on_membership_change(index, term, voters, members);
        }
    }

    /// Usually no task waits, and a notification would take as long as a small entry.
    fn publish_index(&self, index: u64) {
        self.index.send_if_modified(|published| {
            *published = index;
            // A later receiver reads the value first.
            self.index.receiver_count() > 0
        });
    }

    /// Reads the table of a snapshot.
    pub(crate) fn read_snapshot(input: &mut dyn io::BufRead) -> io::Result<LeaseTable> {
        let table = LeaseTable::read(input).map_err(|error| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the lease table in the snapshot is unreadable: {error}"),
            )
        })?;
        check_version(table.version())?;
        Ok(table)
    }

    /// Replaces the table with that of a snapshot.
    pub(crate) fn replace_table(&self, entry: u64, term: u64, table: LeaseTable) {
        let index = table.applied().max(entry);
        let mut state = self.write();
        let old = std::mem::replace(&mut state.table, table);
        self.version.store(state.table.version(), Ordering::Release);
        (state.entry, state.index, state.term) = (entry, index, term);
        if let Some(listener) = self.listener() {
            listener.on_snapshot(index, &state.table);
        }
        drop(state);
        // This takes a while, so readers don't wait for it.
        drop(old);
        self.publish_index(index);
    }

    /// Makes the leader tell followers at once that this entry is committed, because a caller waits for the replica of one
    /// of them: a waiter that has got its lease, or a linearizable read. `node` is the caller's node id, if it is known.
    pub(crate) fn mark_urgent(&self, entry: u64, node: Option<NodeId>) {
        self.urgent.send_modify(|urgent| urgent.add(entry, node));
    }

    /// Watches the commits that are [urgent](Self::mark_urgent).
    pub(super) fn watch_urgent(&self) -> watch::Receiver<UrgentCommits> {
        self.urgent.subscribe()
    }

    /// Makes the leader's sweeper look whether it has work.
    pub(crate) fn wake_sweeper(&self) {
        self.wake_sweeper.notify_one();
    }

    /// Waits for the next call of [`wake_sweeper`](Self::wake_sweeper), unless there was one since the last wait. Cancel-safe.
    pub(crate) async fn sweeper_woken(&self) {
        self.wake_sweeper.notified().await;
    }

    /// Waits until the cluster has left the formats in which `apply` searches. Cancel-safe.
    pub(super) async fn old_rule_ended(&self) {
        self.old_rule_ended.notified().await;
    }

    /// Waits until this index is applied. Cancel-safe.
    pub(crate) async fn wait_for_applied(&self, index: u64) {
        let mut applied_index = self.index.subscribe();
        // This can't fail, because the sender lives as long as `self`.
        let _ = applied_index.wait_for(|applied| *applied >= index).await;
    }
}
