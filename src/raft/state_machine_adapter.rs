//! Implements openraft's state machine over the lease table. [`Replica`] contains the table, and `src/state_machine/`
//! has its rules.
//!
//! The table is in memory. After a restart it is rebuilt from the last snapshot and the log after it. A snapshot is
//! on disk before openraft uses it, because openraft then purges the log.
//!
//! A snapshot is as large as the table. So it is written to the disk, and read at the start, piece by piece. A follower
//! that needs one gets the present table, which is encoded for it.
//!
//! After a snapshot, openraft removes most log entries before it; `settings.rs` says when. A follower needs a snapshot if it
//! is too far behind.

use std::{
    io,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};

use super::{
    replica::check_version,
    types::{ApplyResult, LogId, Snapshot, SnapshotMeta, StoredMembership, Types, common_version},
};
use crate::{
    codec::{self, OLDEST_FORMAT_VERSION},
    raft::Replica,
    runtime::{self, failpoint::failpoint, injected_bug::injected},
    state_machine::{LeaseTable, TableSnapshot},
    storage::{Journal, StoredSnapshot},
    types::map_of,
};

/// The state machine of one node.
pub(crate) struct StateMachineAdapter {
    journal: Arc<dyn Journal>,
    replica: Arc<Replica>,
    applied: Option<LogId>,
    membership: StoredMembership,
    saved_snapshot: Arc<SavedSnapshot>,
    /// False while openraft starts.
    has_started: Arc<AtomicBool>,
    /// The last snapshot for followers, as long as it is being sent.
    sent_snapshot: Option<(SnapshotMeta, Weak<Vec<u8>>)>,
}

/// The description of the snapshot on disk.
///
/// openraft may install a received snapshot while an older one is still being built. The older one must not replace it,
/// because the log is purged up to the newer one.
#[derive(Default)]
struct SavedSnapshot {
    /// Locked while a snapshot is written.
    writing: tokio::sync::Mutex<()>,
    meta: Mutex<Option<SnapshotMeta>>,
}

impl SavedSnapshot {
    /// Writes the snapshot, unless the one on disk is as new or newer.
    async fn save(&self, journal: &dyn Journal, meta: &SnapshotMeta, table: TableSnapshot) -> io::Result<()> {
        let _writing = self.writing.lock().await;
        if self.meta().is_some_and(|saved| saved.last_log_id >= meta.last_log_id) {
            return Ok(());
        }

        let table = Arc::new(table);
        let written = table.clone();
        let write = Box::new(move |output: &mut dyn io::Write| written.write(output));
        journal.save_snapshot(codec::encode(meta).into(), write).await?;
        self.set_meta(meta.clone());

        // Dropping the copy takes as long as making it, and a journal without a disk would do that on this thread.
        drop(runtime::spawn_blocking(move || drop(table)));
        Ok(())
    }

    fn meta(&self) -> Option<SnapshotMeta> {
        self.meta.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_meta(&self, meta: SnapshotMeta) {
        *self.meta.lock().unwrap_or_else(PoisonError::into_inner) = Some(meta);
    }
}

/// Followers that need a snapshot at the same time share its bytes.
struct SharedBytes(Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl StateMachineAdapter {
    /// Restores the state machine from the snapshot on disk. Set `has_started` when openraft has started.
    ///
    /// # Errors
    /// `InvalidData` if the snapshot is unreadable.
    pub(crate) async fn restore(
        journal: Arc<dyn Journal>,
        replica: Arc<Replica>,
        snapshot: Option<StoredSnapshot>,
        has_started: Arc<AtomicBool>,
    ) -> io::Result<Self> {
        let mut new = Self {
            journal,
            replica,
            applied: None,
            membership: StoredMembership::default(),
            saved_snapshot: Arc::default(),
            has_started,
            sent_snapshot: None,
        };
        if let Some(snapshot) = snapshot {
            let meta: SnapshotMeta = codec::decode(&snapshot.meta).map_err(|error| {
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("the metadata of the snapshot is unreadable: {error}"),
                )
            })?;
            let table = runtime::spawn_blocking(move || Replica::read_snapshot(&mut *snapshot.read()?));
            new.replace_table(&meta, table.await.map_err(io::Error::other)??);
            new.saved_snapshot.set_meta(meta);
        }
        Ok(new)
    }

    /// The last entry that the table has.
    pub(super) fn applied(&self) -> Option<LogId> {
        self.applied
    }

    fn replace_table(&mut self, meta: &SnapshotMeta, table: LeaseTable) {
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let term = meta.last_log_id.map_or(0, |id| id.committed_leader_id().term);
        self.replica.replace_table(index, term, table);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
    }

    /// The table as it is now. Copying a million names takes longer than a heartbeat, so another thread does it. Its read lock blocks
    /// no task, because only this state machine writes.
    async fn copy_table(&self) -> TableSnapshot {
        let replica = self.replica.clone();
        let copy = runtime::spawn_blocking(move || replica.read().table().snapshot());
        // A runtime that shuts down starts no thread.
        copy.await.unwrap_or_else(|_| self.replica.read().table().snapshot())
    }

    /// The description of the table as it is now.
    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() }
    }

    /// All members know this format version from the next entry on. Before anyone relies on that, this closes the journal
    /// to older programs.
    async fn use_version(&self, version: u8) -> io::Result<()> {
        check_version(version)?;
        if version <= self.replica.version() {
            return Ok(());
        }
        let is_saved = version > OLDEST_FORMAT_VERSION && self.journal.save_version(version).await?;
        // The first version that a new member or a new cluster sees is no rise.
        if is_saved && self.membership.log_id().is_some() {
            tracing::info!(
                version,
                "the cluster uses this format version from now on, because all members know it; \
                 no member can go back to an older release"
            );
        }
        self.replica.raise_version(version);
        Ok(())
    }
}

impl RaftStateMachine<Types> for StateMachineAdapter {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            failpoint!(BeforeApply);
            let (index, term) = (entry.log_id.index, entry.log_id.committed_leader_id().term);
            let outcomes = match entry.payload {
                EntryPayload::Normal(proposal) => {
                    injected!(CommandAppliedTwice => let proposal = proposal.with_last_twice_if(responder.is_some()));
                    self.replica.apply(index, term, &proposal)
                }
                EntryPayload::Blank => {
                    self.replica.skip(index, term);
                    Vec::new()
                }
                EntryPayload::Membership(membership) => {
                    self.use_version(common_version(&membership)).await?;
                    if membership.nodes().any(|(_, member)| member.in_memory && !member.learner_only) {
                        self.replica.note_member_in_memory();
                    }
                    let members = membership.nodes().map(|(node, member)| (*node, member.agent.clone()));
                    self.replica.notify_membership_change(
                        index,
                        term,
                        membership.get_joint_config(),
                        &map_of(members),
                    );
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    self.replica.skip(index, term);
                    Vec::new()
                }
            };
            self.applied = Some(entry.log_id);
            if let Some(responder) = responder {
                responder.send(ApplyResult(outcomes));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        SnapshotBuilder {
            journal: self.journal.clone(),
            saved_snapshot: self.saved_snapshot.clone(),
            meta: self.meta(),
            table: Some(self.copy_table().await),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Bytes) -> Result<(), io::Error> {
        // Decode it first: an unreadable snapshot must not replace the one on disk.
        let table = runtime::spawn_blocking(move || Replica::read_snapshot(&mut &*data));
        let table = table.await.map_err(io::Error::other)??;
        self.use_version(table.version()).await?;
        self.saved_snapshot.save(self.journal.as_ref(), meta, table.snapshot()).await?;
        self.replace_table(meta, table);
        Ok(())
    }

    /// While openraft starts, it asks for the snapshot on disk, and needs only the description. Later it asks for a
    /// snapshot to send to a follower. A newer one than that on disk is as good.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let Some(saved) = self.saved_snapshot.meta() else { return Ok(None) };
        if !self.has_started.load(Ordering::Acquire) {
            return Ok(Some(Snapshot { meta: saved, snapshot: Bytes::new() }));
        }
        // The log may be purged up to the snapshot on disk, so an older one is useless.
        let sent = self.sent_snapshot.as_ref().filter(|(meta, _)| meta.last_log_id >= saved.last_log_id);
        if let Some((meta, data)) = sent.and_then(|(meta, data)| Some((meta, data.upgrade()?))) {
            return Ok(Some(Snapshot { meta: meta.clone(), snapshot: Bytes::from_owner(SharedBytes(data)) }));
        }
        let meta = self.meta();
        let table = self.copy_table().await;
        let data = runtime::spawn_blocking(move || Arc::new(table.to_bytes()));
        let data = data.await.map_err(io::Error::other)?;
        self.sent_snapshot = Some((meta.clone(), Arc::downgrade(&data)));
        Ok(Some(Snapshot { meta, snapshot: Bytes::from_owner(SharedBytes(data)) }))
    }
}

/// Writes one snapshot. It contains the table as it was when this builder was created.
pub(crate) struct SnapshotBuilder {
    journal: Arc<dyn Journal>,
    saved_snapshot: Arc<SavedSnapshot>,
    meta: SnapshotMeta,
    /// `None` after it was written.
    table: Option<TableSnapshot>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Bytes;

    /// openraft uses only the description in the result, so the data is left out.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        if let Some(table) = self.table.take() {
            self.saved_snapshot.save(self.journal.as_ref(), &self.meta, table).await?;
        }
        Ok(Snapshot { meta: self.meta.clone(), snapshot: Bytes::new() })
    }
}
