//! Disaster recovery, the Raft part: reads the state of a stopped member, and writes the state of a new one-member cluster.
//!
//! The new state is one that openraft knows well: a log that was purged up to a snapshot. The snapshot holds the lease
//! table and a membership of this node alone. Its last log id is new: a later term, and an index far beyond every index
//! that the old cluster can have used. The stored vote has the same term.
//!
//! Entries that are not known to be committed are applied, too. This member can't know whether the lost majority committed
//! them, and dropping a committed entry would lose a lease. An entry that was never committed does no harm: all leases of
//! the old cluster have ended before the new one begins ([`disaster_recovery`](crate::agent::disaster_recovery)).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use bytes::Bytes;
use openraft::{EntryPayload, entry::RaftEntry as _};

use super::{
    Seat,
    replica::check_version,
    types::{Entry, LogId, Member, SnapshotMeta, StoredMembership, Vote, common_version, leader_of},
};
use crate::{
    codec,
    raft::Replica,
    state_machine::LeaseTable,
    storage::{Journal, RecoveredState},
    types::{NodeId, Token, limits::RECOVERY_INDEX_GAP, map_of},
};

/// The members in a journal, and the end of its log, without the lease table.
#[derive(Debug, Default)]
pub(crate) struct JournalSummary {
    /// The members that it lists last.
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// Those of them that vote.
    pub(crate) voters: BTreeSet<NodeId>,
    /// The index of its last entry.
    pub(crate) last_index: u64,
    /// The latest term that the member has seen.
    pub(crate) term: u64,
    /// See [`Consensus::has_commands`](super::Consensus::has_commands).
    pub(crate) has_commands: bool,
    /// Whether it has only what [`StoppedMember::write_single_member`] has written, and perhaps a candidate's vote.
    pub(crate) is_unused_recovery: bool,
}

impl JournalSummary {
    /// # Errors
    /// `InvalidData` with the record that is unreadable.
    pub(crate) fn read(recovered: &RecoveredState) -> io::Result<Self> {
        let vote: Option<Vote> = recovered.vote.as_ref().map(|v| decoded("the vote", v)).transpose()?;
        let meta = recovered.snapshot.as_ref().map(|s| decoded("the snapshot's description", &s.meta));
        let meta: Option<SnapshotMeta> = meta.transpose()?;
        // The first entry has the index 0.
        let covered = meta.as_ref().and_then(|meta| meta.last_log_id).map(|id| id.index);
        let mut membership = meta.map(|meta| meta.last_membership).unwrap_or_default();
        for (_, bytes) in recovered.entries.iter().rev().take_while(|(index, _)| Some(*index) > covered) {
            if let EntryPayload::Membership(last) = decoded::<Entry>("an entry of the log", bytes)?.payload {
                membership = StoredMembership::new(None, last);
                break;
            }
        }
        let purged = recovered.purged.as_ref().map_or(0, |(index, _)| *index);
        let last_index =
            recovered.entries.last().map_or(purged, |(index, _)| *index).max(covered.unwrap_or(0));
        let may_be_command = |(_, bytes): &(u64, bytes::Bytes)| {
            let entry = decoded::<Entry>("an entry of the log", bytes);
            !matches!(entry.map(|entry| entry.payload), Ok(EntryPayload::Blank | EntryPayload::Membership(_)))
        };

        // In every release, a leader commits its vote, appends an entry, and registers its format version.
        let is_unused_recovery = vote.as_ref().is_some_and(|vote| !vote.committed)
            && recovered.entries.is_empty()
            && membership.log_id().is_some_and(|id| Some(id.index) == covered)
            && membership.nodes().map(|(_, member)| member.version).eq([0]);

        Ok(Self {
            is_unused_recovery,
            has_commands: covered.is_some()
                || recovered.purged.is_some()
                || recovered.entries.iter().any(may_be_command),
            members: map_of(membership.nodes().map(|(node, member)| (*node, member.clone()))),
            voters: membership.voter_ids().collect(),
            last_index,
            term: vote.map_or(0, |vote| vote.leader_id.term),
        })
    }
}

/// The state of a stopped member.
pub(crate) struct StoppedMember {
    /// The lease table, with every entry of the log applied.
    pub(crate) table: LeaseTable,
    /// The members it knows.
    pub(crate) members: BTreeMap<NodeId, Seat>,
    /// The term of its last entry.
    pub(crate) last_term: u64,
    /// The [index](super::replica) of its last command. No entry has a larger number.
    pub(crate) last_index: u64,
    /// The last index that it knows to be committed. Later entries may be committed, too.
    pub(crate) committed_index: u64,
    /// The latest term that it has seen.
    pub(crate) term: u64,
}

fn unreadable(what: &str, error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what}: {error}"))
}

fn decoded<T: serde::de::DeserializeOwned>(what: &str, bytes: &Bytes) -> io::Result<T> {
    codec::decode(bytes).map_err(|error| unreadable(what, error))
}

impl StoppedMember {
    /// Builds the state from a journal's content.
    ///
    /// # Errors
    /// `InvalidData` with the record that is unreadable or contradicts others.
    pub(crate) fn read(recovered: &RecoveredState) -> io::Result<Self> {
        let vote: Option<Vote> = recovered.vote.as_ref().map(|v| decoded("the vote", v)).transpose()?;
        let committed: Option<LogId> =
            recovered.committed.as_ref().map(|c| decoded("the commit mark", c)).transpose()?;
        let replica = Replica::new();
        let mut membership = StoredMembership::default();
        let mut last: Option<LogId> = None;
        if let Some(snapshot) = &recovered.snapshot {
            let meta: SnapshotMeta = decoded("the snapshot's description", &snapshot.meta)?;
            let table = Replica::read_snapshot(&mut *snapshot.read()?)?;
            last = meta.last_log_id;
            replica.replace_table(last.map_or(0, |id| id.index), last.map_or(0, term_of), table);
            membership = meta.last_membership;
        }
        let purged = recovered.purged.as_ref().map(|(index, _)| *index);
        if purged > last.map(|id| id.index) {
            return Err(unreadable(
                "the snapshot",
                format!("it ends at {last:?}, but the log starts after {purged:?}"),
            ));
        }
        // By how much the indexes of commands are ahead of the numbers of entries.
        let ahead = || {
            let reading = replica.read();
            reading.index() - reading.entry()
        };
        let mut ahead_at_commit = ahead();
        for (_, bytes) in &recovered.entries {
            let entry: Entry = decoded("an entry of the log", bytes)?;
            let id = entry.log_id();
            match last {
                // A different entry at the snapshot's last index: the snapshot replaced this log.
                Some(covered) if id.index == covered.index && id != covered => break,
                Some(covered) if id.index <= covered.index => continue,
                _ => {}
            }
            match &entry.payload {
                EntryPayload::Normal(proposal) => {
                    let _ = replica.apply(id.index, term_of(id), proposal);
                }
                EntryPayload::Blank => replica.skip(id.index, term_of(id)),
                EntryPayload::Membership(new) => {
                    check_version(common_version(new))?;
                    replica.raise_version(common_version(new));
                    membership = StoredMembership::new(Some(id), new.clone());
                    replica.skip(id.index, term_of(id));
                }
            }
            last = Some(id);
            if committed.is_some_and(|committed| id.index <= committed.index) {
                ahead_at_commit = ahead();
            }
        }
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let members =
            map_of(membership.nodes().map(|(node, member)| {
                (*node, Seat { member: member.clone(), is_voter: voters.contains(node) })
            }));
        let table = replica.read().table().clone();
        Ok(Self {
            table,
            members,
            last_term: last.map_or(0, term_of),
            last_index: last.map_or(0, |id| id.index.saturating_add(ahead())),
            committed_index: committed.map_or(0, |id| id.index.saturating_add(ahead_at_commit)),
            term: vote.map_or(0, |vote| vote.leader_id.term).max(last.map_or(0, term_of)),
        })
    }

    /// Writes the state of a cluster with this node as its only member into an empty journal.
    ///
    /// # Errors
    /// Errors of the journal; `InvalidData` if terms or indexes are exhausted.
    pub(crate) async fn write_single_member(
        self,
        journal: &dyn Journal,
        node: NodeId,
        member: Member,
        tokens_above: Token,
    ) -> io::Result<()> {
        let exhausted = || unreadable("the log", "no larger term or index exists");
        let index = self.last_index.checked_add(RECOVERY_INDEX_GAP).filter(|index| *index < u64::MAX);
        let (Some(index), Some(term)) = (index, self.term.checked_add(1)) else { return Err(exhausted()) };
        let last = LogId::new(leader_of(term), index);
        let members = map_of([(node, member)]);
        let membership = openraft::Membership::new(vec![BTreeSet::from([node])], members)
            .map_err(|error| unreadable("the membership", error))?;
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership),
        };
        journal.save_version(self.table.version()).await?;
        let table = self.table.recovered(index, tokens_above, crate::runtime::clock::wall_unix_ms());
        table.check_invariants().map_err(|error| unreadable("the table", error))?;
        let leader_id = openraft::impls::leader_id_std::LeaderId { term, voted_for: node };
        let vote = Vote { leader_id, committed: false };
        journal.save_vote(codec::encode(&vote).into()).await?;
        let write = Box::new(move |output: &mut dyn io::Write| table.snapshot().write(output));
        journal.save_snapshot(codec::encode(&meta).into(), write).await?;
        journal.save_committed(codec::encode(&last).into()).await?;
        journal.purge(index, codec::encode(&last).into()).await
    }
}

fn term_of(id: LogId) -> u64 {
    id.committed_leader_id().term
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::{proposal::Proposal, state_machine_adapter::StateMachineAdapter};
    use super::*;
    use crate::{
        state_machine::{Acquire, Command, Entry as TableEntry},
        storage::{MemoryJournal, StoredSnapshot},
    };

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(leader_of(term), index)
    }

    fn entry(term: u64, index: u64, command: Command) -> (u64, Bytes) {
        let proposal = Proposal::from(TableEntry { wall_unix_ms: 1, command });
        let entry = Entry { log_id: id(term, index), payload: EntryPayload::Normal(proposal) };
        (index, codec::encode(&entry).into())
    }

    fn found() -> Command {
        Command::Bootstrap { tokens_above: Token::new(10), has_no_predecessor: false }
    }

    fn acquire(name: &str) -> Command {
        Command::Acquire(Acquire::sample(name, name.len() as u128, "a"))
    }

    fn recovered() -> RecoveredState {
        RecoveredState {
            committed: Some(codec::encode(&id(2, 2)).into()),
            entries: vec![entry(2, 1, found()), entry(2, 2, acquire("x")), entry(2, 3, acquire("yy"))],
            ..RecoveredState::default()
        }
    }

    #[test]
    fn entries_that_may_be_committed_are_applied() {
        let stopped = StoppedMember::read(&recovered()).unwrap();
        assert_eq!((stopped.last_index, stopped.committed_index, stopped.term), (3, 2, 2));
        assert_eq!((stopped.table.counts().leases, stopped.table.last_token()), (2, Some(Token::new(12))));
        let vote = Vote {
            leader_id: openraft::impls::leader_id_std::LeaderId { term: 9, voted_for: NodeId::from_bits(1) },
            committed: false,
        };
        let voted = RecoveredState { vote: Some(codec::encode(&vote).into()), ..recovered() };
        assert_eq!(StoppedMember::read(&voted).unwrap().term, 9);
    }

    fn with_snapshot(last: LogId) -> RecoveredState {
        let mut table = LeaseTable::new();
        let founded = TableEntry { wall_unix_ms: 1, command: found() };
        table.apply(1, 2, &founded, &mut Vec::new());
        table.skip(last.index);
        let meta = SnapshotMeta { last_log_id: Some(last), ..SnapshotMeta::default() };
        let content = Bytes::from(table.snapshot().to_bytes());
        let snapshot = Some(StoredSnapshot::in_memory(codec::encode(&meta).into(), content));
        RecoveredState { snapshot, ..recovered() }
    }

    #[test]
    fn the_log_continues_the_snapshot_unless_the_snapshot_replaced_it() {
        let continued = StoppedMember::read(&with_snapshot(id(2, 2))).unwrap();
        assert_eq!(
            (continued.last_index, continued.table.counts().leases),
            (3, 1),
            "x is not in the snapshot"
        );
        let replaced = StoppedMember::read(&with_snapshot(id(7, 2))).unwrap();
        assert_eq!((replaced.last_index, replaced.table.counts().leases, replaced.term), (2, 0, 7));
        let beyond = StoppedMember::read(&with_snapshot(id(7, 50))).unwrap();
        assert_eq!((beyond.last_index, beyond.table.counts().leases), (50, 0));
        let gap = RecoveredState { purged: Some((3, Bytes::new())), ..with_snapshot(id(2, 2)) };
        assert!(StoppedMember::read(&gap).is_err_and(|error| error.to_string().contains("snapshot")));
    }

    #[test]
    fn summary_has_the_last_membership_even_if_it_is_the_first_entry() {
        let membership = |index: u64, nodes: &[u64]| {
            let members = nodes.iter().map(|n| (NodeId::from_bits(*n), Member::default())).collect();
            let members: BTreeMap<NodeId, Member> = members;
            let membership =
                openraft::Membership::new(vec![members.keys().copied().collect()], members).unwrap();
            let entry = Entry { log_id: id(1, index), payload: EntryPayload::Membership(membership) };
            (index, Bytes::from(codec::encode(&entry)))
        };
        let mut state = RecoveredState::default();
        assert!(JournalSummary::read(&state).unwrap().members.is_empty());
        state.entries = vec![membership(0, &[1]), entry(1, 1, found())];
        let summary = JournalSummary::read(&state).unwrap();
        assert_eq!((summary.members.len(), summary.voters.len(), summary.last_index), (1, 1, 1));
        state.entries.push(membership(2, &[1, 2]));
        assert_eq!(JournalSummary::read(&state).unwrap().members.len(), 2);
    }

    #[tokio::test]
    async fn the_written_state_is_readable_by_log_and_state_machine() {
        use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};

        let node = NodeId::from_bits(7);
        let member = Member { agent: "a".to_owned(), addr: "a:1".to_owned(), ..Member::default() };
        let journal = MemoryJournal::new();
        let stopped = StoppedMember::read(&recovered()).unwrap();
        stopped.write_single_member(&journal, node, member.clone(), Token::new(99)).await.unwrap();
        let (journal, recovered) = journal.restart();
        let again = StoppedMember::read(&recovered).unwrap();
        assert_eq!((again.last_index, again.term), (3 + RECOVERY_INDEX_GAP, 3));
        assert_eq!(again.members, BTreeMap::from([(node, Seat { member, is_voter: true })]));
        assert_eq!((again.table.counts().leases, again.table.last_token()), (2, Some(Token::new(99))));
        let (journal, snapshot) = (Arc::new(journal), recovered.snapshot.clone());
        let mut log = super::super::log::Log::new(journal.clone(), recovered, Default::default()).unwrap();
        let state = log.get_log_state().await.unwrap();
        assert_eq!(state.last_log_id, state.last_purged_log_id);
        assert_eq!(state.last_log_id, Some(id(3, 3 + RECOVERY_INDEX_GAP)));
        assert!(openraft::RaftLogReader::read_vote(&mut log).await.unwrap().is_some());
        let machine = StateMachineAdapter::restore(journal, Replica::new(), snapshot, Arc::default());
        let mut machine = machine.await.unwrap();
        assert_eq!(
            machine.get_current_snapshot().await.unwrap().unwrap().meta.last_log_id,
            state.last_log_id
        );
    }
}
