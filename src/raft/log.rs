//! Implements openraft's log storage over a [`Journal`].
//!
//! The journal writes bytes to disk. This file keeps the entries since the last purge in memory, so that
//! readers (one replication task per peer, and the state machine) never read from disk. Only the latest ones stay decoded;
//! the others are a [`RecordQueue`]. The order of two steps matters:
//!
//! - An entry is readable before `append` returns. It is reported as flushed only when the journal has written it, so
//!   that no acknowledged entry is lost (rule L9).
//! - The vote is readable only when it is on disk, because a replication task may act on the vote that it reads.
//!
//! Only openraft's core task writes, one write at a time. The journal keeps this order on disk. The exception is the purge of old
//! entries, on which no later write depends.

use std::{
    collections::VecDeque,
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use openraft::{
    EntryPayload, LogState, OptionalSend, RaftLogReader,
    entry::RaftEntry as _,
    storage::{IOFlushed, RaftLogStorage},
    type_config::alias::CommittedLeaderIdOf,
};
use tokio::sync::Notify;

use super::{
    disk_monitor::{DiskDelay, DiskMonitor},
    settings::Compaction,
    snapshot_conflict::first_conflict,
    types::{Entry, LogId, Member, Types, Vote},
};
use crate::{
    codec,
    runtime::Tasks,
    storage::{Journal, RecoveredState},
    types::{
        limits::{ENTRIES_PER_APPEND_MAX, MEMBERSHIP_BYTES_PER_APPEND},
        record_queue::RecordQueue,
    },
};

/// This many of the latest entries stay decoded. A follower that pauses lacks more than one message of them.
const DECODED_MAX: usize = 2 * ENTRIES_PER_APPEND_MAX as usize;
/// The same for the commands that they have after their first one.
const DECODED_COMMANDS_MAX: u64 = 4 * ENTRIES_PER_APPEND_MAX;
/// In limits for the length of the log, this many further commands of an entry count as one more entry. They take about as much memory.
const COMMANDS_PER_ENTRY: u64 = 2;
const USUAL_ENTRY_BYTES: usize = 96;

/// The log of one node. Clones share it: openraft uses one as the log, and others as readers.
#[derive(Clone)]
pub(crate) struct Log {
    journal: Arc<dyn Journal>,
    cache: Arc<RwLock<Cache>>,
    growth: Arc<Growth>,
    disk: DiskMonitor,
    /// Without it, a purge waits for the disk.
    background: Option<Tasks>,
}

/// How much the log has grown since the last call of [`Log::wait_until_large`] returned.
struct Growth {
    bytes: AtomicUsize,
    /// openraft counts the entries, and so their first commands.
    other_commands: AtomicU64,
    limits: Compaction,
    exceeded: Notify,
}

impl Growth {
    fn add(&self, bytes: usize, other_commands: u64) {
        let bytes = self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let commands = self.other_commands.fetch_add(other_commands, Ordering::Relaxed) + other_commands;
        if bytes >= self.limits.bytes || commands / COMMANDS_PER_ENTRY >= self.limits.entries {
            self.exceeded.notify_one();
        }
    }
}

/// What is known of an entry without decoding it.
struct Header {
    leader: CommittedLeaderIdOf<Types>,
    /// [`Cache::other_commands`] before this entry.
    other_commands_before: u64,
}

fn other_commands(entry: &Entry) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.other_commands(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

#[derive(Default)]
struct Cache {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// Without gaps.
    entries: RecordQueue<Header>,
    /// Counts the commands that entries have after their first one. Only differences have a meaning.
    other_commands: u64,
    /// The index of the first entry, while there is one. It is the one after `purged`.
    first: u64,
    /// The last of these entries.
    decoded: VecDeque<Entry>,
    /// Entries before this index are on disk.
    durable_end: u64,
}

impl Cache {
    /// The index of the first entry. If the log is empty, the index of the next entry.
    fn first_index(&self) -> u64 {
        match self.entries.get(0) {
            Some(_) => self.first,
            None => self.purged.as_ref().map_or(0, |id| id.index + 1),
        }
    }

    fn end_index(&self) -> u64 {
        self.first_index() + self.entries.len() as u64
    }

    /// The id of the entry with this index, if the log has one.
    fn id_at(&self, index: u64) -> Option<LogId> {
        let position = usize::try_from(index.checked_sub(self.first_index())?).ok()?;
        self.entries.get(position).map(|(header, _)| LogId::new(header.leader, index))
    }

    /// [`other_commands`](Self::other_commands) before this entry, or before the nearest one that the log has.
    fn other_commands_before(&self, index: u64) -> u64 {
        let position = usize::try_from(index.saturating_sub(self.first_index())).unwrap_or(usize::MAX);
        self.entries.get(position).map_or(self.other_commands, |(header, _)| header.other_commands_before)
    }

    fn push(&mut self, entry: Entry, bytes: &[u8]) {
        if self.entries.len() == 0 {
            self.first = entry.index();
        }
        let (leader, end) = (*entry.log_id.committed_leader_id(), entry.index() + 1);
        self.entries.push_back(Header { leader, other_commands_before: self.other_commands }, bytes);
        self.other_commands += other_commands(&entry);
        while self.decoded.len() >= DECODED_MAX
            || !self.decoded.is_empty()
                && self.other_commands - self.other_commands_before(end - 1 - self.decoded.len() as u64)
                    > DECODED_COMMANDS_MAX
        {
            self.decoded.pop_front();
        }
        self.decoded.push_back(entry);
    }

    /// The existing entries of the range.
    fn range(&self, range: &impl RangeBounds<u64>) -> impl Iterator<Item = io::Result<Entry>> {
        let (start, end) = self.positions(range);
        let first_decoded = self.entries.len() - self.decoded.len();
        let old = self.entries.range(start.min(first_decoded)..end.min(first_decoded));
        let latest =
            self.decoded.range(start.saturating_sub(first_decoded)..end.saturating_sub(first_decoded));
        old.map(|(_, bytes)| decode_entry(bytes)).chain(latest.cloned().map(Ok))
    }

    /// The existing entries of the range, as start and end positions in `entries`.
    fn positions(&self, range: &impl RangeBounds<u64>) -> (usize, usize) {
        let first = self.first_index();
        let start = match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        }
        .max(first);
        let end = match range.end_bound() {
            Bound::Included(&index) => index.saturating_add(1),
            Bound::Excluded(&index) => index,
            Bound::Unbounded => u64::MAX,
        }
        .min(self.end_index());
        if start >= end { (0, 0) } else { ((start - first) as usize, (end - first) as usize) }
    }
}

fn invalid(what: &str, error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what} in the log is unreadable: {error}"))
}

fn decode_entry(bytes: &[u8]) -> io::Result<Entry> {
    codec::decode(bytes).map_err(|error| invalid("an entry", error))
}

fn decode<T: serde::de::DeserializeOwned>(what: &str, bytes: Option<Bytes>) -> io::Result<Option<T>> {
    bytes.map(|bytes| codec::decode(&bytes)).transpose().map_err(|error| invalid(what, error))
}

impl Log {
    /// Creates the log from the content of the journal. It is large when it has grown by one of the `limits`.
    ///
    /// # Errors
    /// `InvalidData` if a record has the right checksum, but is no entry, vote or log id of this version, or if
    /// entries are missing in the middle.
    pub(crate) fn new(
        journal: Arc<dyn Journal>,
        recovered: RecoveredState,
        limits: Compaction,
    ) -> io::Result<Self> {
        let growth = Growth { bytes: 0.into(), other_commands: 0.into(), limits, exceeded: Notify::new() };
        let mut cache = Cache {
            vote: decode("the vote", recovered.vote)?,
            committed: decode("the commit mark", recovered.committed)?,
            purged: decode("the purge mark", recovered.purged.map(|(_, mark)| mark))?,
            entries: RecordQueue::default(),
            other_commands: 0,
            first: 0,
            decoded: VecDeque::new(),
            durable_end: 0,
        };
        // This file and openraft add 1 to indexes, which must not overflow.
        if cache.purged.is_some_and(|id| id.index == u64::MAX) {
            return Err(invalid("the purge mark", "its index is the largest possible one"));
        }
        for (index, bytes) in recovered.entries {
            let entry = decode_entry(&bytes)?;
            if index == u64::MAX {
                return Err(invalid("an entry", "its index is the largest possible one"));
            }
            if entry.index() != index || index != cache.end_index() {
                return Err(invalid(
                    "an entry",
                    format!(
                        "expected index {}, found an entry with index {} stored under index {index}",
                        cache.end_index(),
                        entry.index()
                    ),
                ));
            }
            growth.add(bytes.len(), other_commands(&entry));
            cache.push(entry, &bytes);
        }
        cache.durable_end = cache.end_index();
        let (cache, growth) = (Arc::new(RwLock::new(cache)), Arc::new(growth));
        Ok(Self { journal, cache, growth, disk: DiskMonitor::default(), background: None })
    }

    /// Writes the purges of old entries in these tasks. While openraft waits for a write, it sends no heartbeats.
    pub(super) fn with_background(self, tasks: Tasks) -> Self {
        Self { background: Some(tasks), ..self }
    }

    pub(super) fn disk_delay(&self) -> DiskDelay {
        self.disk.delay()
    }

    /// The id of the last entry, also if it was purged or is still being written.
    pub(super) fn last_id(&self) -> Option<LogId> {
        let cache = self.read();
        cache.end_index().checked_sub(1).and_then(|index| cache.id_at(index)).or(cache.purged)
    }

    /// Removes the entries that contradict the snapshot with this last entry. Only before openraft has the log.
    pub(super) async fn cut_conflict_with(&mut self, snapshot: LogId) -> io::Result<()> {
        let conflict = first_conflict(snapshot, self.last_id(), |index| self.read().id_at(index));
        let Some(index) = conflict else { return Ok(()) };

        let kept = {
            let cache = self.read();
            index.checked_sub(1).and_then(|index| cache.id_at(index)).or(cache.purged)
        };
        self.truncate_after(kept).await
    }

    /// Waits until the log has grown by many bytes or commands since the last call returned.
    pub(super) async fn wait_until_large(&self) {
        self.growth.exceeded.notified().await;
        self.growth.bytes.store(0, Ordering::Relaxed);
        self.growth.other_commands.store(0, Ordering::Relaxed);
    }

    /// How many commands the entries after `after`, up to `last`, have besides their first ones. Purged entries don't count.
    pub(super) fn other_commands_between(&self, after: u64, last: u64) -> u64 {
        let cache = self.read();
        let up_to = |index: u64| cache.other_commands_before(index.saturating_add(1));
        up_to(last).saturating_sub(up_to(after))
    }

    /// The number of these entries for the purpose of a limit: an entry with many commands counts as several.
    pub(super) fn length_between(&self, after: u64, last: u64) -> u64 {
        last.saturating_sub(after)
            .saturating_add(self.other_commands_between(after, last) / COMMANDS_PER_ENTRY)
    }

    fn read(&self) -> RwLockReadGuard<'_, Cache> {
        self.cache.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Cache> {
        self.cache.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the log has entries, or had some before they were purged. So the cluster was formed.
    pub(crate) fn has_entries(&self) -> bool {
        let cache = self.read();
        cache.entries.len() > 0 || cache.purged.is_some()
    }

    /// Whether the log has an entry for the lease table, or may have had one before it was purged.
    pub(super) fn has_commands(&self) -> bool {
        use openraft::EntryPayload::{Blank, Membership};
        let cache = self.read();
        let may_be_command =
            |entry: io::Result<Entry>| !matches!(entry.map(|entry| entry.payload), Ok(Blank | Membership(_)));
        cache.purged.is_some() || cache.range(&..).any(may_be_command)
    }

    /// Whether the entry with this id is in the log, and on the disk.
    fn is_durable(&self, id: &LogId) -> bool {
        let cache = self.read();
        cache.id_at(id.index) == Some(*id) && id.index < cache.durable_end
    }

    /// The last entry that this node knows to be committed.
    pub(super) fn committed(&self) -> Option<LogId> {
        self.read().committed
    }

    /// The term of the vote on disk. This node has helped to elect no leader of a later term: it saves each vote before it
    /// answers. openraft's metrics can be older.
    pub(super) fn term(&self) -> u64 {
        self.read().vote.map_or(0, |vote| vote.leader_id.term)
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read().range(&range).collect()
    }

    /// Returns entries for one follower. The network sends as many of them as fit into a message.
    ///
    /// Entries with a membership, a set of names or many commands can be large, so copying and encoding many of them would take long. Their
    /// size is limited here.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let mut bytes = 0;
        let fits = |entry: &io::Result<Entry>| {
            let before = bytes;
            if let Ok(Entry { payload: EntryPayload::Membership(membership), .. }) = entry {
                // Besides the texts, a member has at most two node ids, two lengths and a flag.
                let member_bytes = |(_, m): (&_, &Member)| m.agent.len() + m.addr.len() + 32;
                bytes += membership.nodes().map(member_bytes).sum::<usize>();
            } else if let Ok(Entry { payload: EntryPayload::Normal(proposal), .. }) = entry {
                bytes += proposal.large_bytes();
            }
            before < MEMBERSHIP_BYTES_PER_APPEND
        };
        self.read().range(&(start..end)).take_while(fits).collect()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.read().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let last_log_id = self.last_id();
        Ok(LogState { last_purged_log_id: self.read().purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let _write = self.disk.begin_write();
        self.journal.save_vote(codec::encode(vote).into()).await?;
        self.write().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.journal.save_committed(codec::encode(&committed).into()).await?;
        }
        self.write().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.read().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // The entries share one allocation.
        let entries = entries.into_iter();
        let mut buffer = Vec::with_capacity(USUAL_ENTRY_BYTES * entries.size_hint().0);
        let encode = |entry| {
            let start = buffer.len();
            codec::encode_into(&entry, &mut buffer);
            (entry, start..buffer.len())
        };
        let entries: Vec<_> = entries.map(encode).collect();
        let buffer = Bytes::from(buffer);
        let commands = entries.iter().map(|(entry, _)| other_commands(entry)).sum();
        let mut records = Vec::with_capacity(entries.len());
        {
            let mut cache = self.write();
            for (entry, range) in entries {
                let (index, next) = (entry.index(), cache.end_index());
                if index != next && !(cache.entries.len() == 0 && cache.purged.is_none()) {
                    return Err(invalid("an entry", format!("index {index} does not follow {next}")));
                }
                let bytes = buffer.slice(range);
                cache.push(entry, &bytes);
                records.push((index, bytes));
            }
        }
        self.growth.add(buffer.len(), commands);
        let end = records.last().map_or(0, |(index, _)| index + 1);
        // The callback holds only the cache. A clone of the log would own the journal, and the journal's own thread
        // must not drop its last owner.
        let (cache, write) = (Arc::clone(&self.cache), self.disk.begin_write());
        let on_flushed = move |result: io::Result<()>| {
            drop(write);
            if result.is_ok() {
                let mut cache = cache.write().unwrap_or_else(PoisonError::into_inner);
                // Entries that are truncated meanwhile don't count. No entry takes their place before the truncation
                // is done.
                cache.durable_end = cache.durable_end.max(end.min(cache.end_index()));
            }
            callback.io_completed(result);
        };
        self.journal.append(records, Box::new(on_flushed)).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let last = last.map(|id| id.index);
        {
            let mut cache = self.write();
            let keep = last.map_or(0, |index| (index + 1).saturating_sub(cache.first_index()));
            cache.other_commands = cache.other_commands_before(cache.first_index() + keep);
            cache.entries.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
            cache.decoded.retain(|entry| Some(entry.index()) <= last);
            cache.durable_end = cache.durable_end.min(cache.end_index());
        }
        let _write = self.disk.begin_write();
        self.journal.truncate_after(last).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        // After a snapshot of another member, the log may continue at a later index, which the journal must know first.
        let is_old = self.is_durable(&log_id);
        {
            let mut cache = self.write();
            let count = (log_id.index + 1).saturating_sub(cache.first_index());
            let count = usize::try_from(count).unwrap_or(usize::MAX).min(cache.entries.len());
            cache.entries.remove_oldest(count);
            cache.first += count as u64;
            cache.decoded.retain(|entry| entry.index() > log_id.index);
            cache.purged = Some(log_id);
        }
        let journal = self.journal.clone();
        let write = async move { journal.purge(log_id.index, codec::encode(&log_id).into()).await };
        match self.background.as_ref().filter(|_| is_old) {
            // After a failure, the next write fails, too.
            Some(tasks) => tasks.spawn(async move { drop(write.await) }),
            None => write.await?,
        }
        Ok(())
    }
}
