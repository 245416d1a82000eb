//! A snapshot meets a log that conflicts with it, also across a crash. openraft 0.10.2 has faults in these histories.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use openraft::{EntryPayload, Membership, impls::leader_id_std::LeaderId, storage::RaftLogStorage as _};

use super::single_node::{start_node, within_10_s};
use crate::{
    codec::{self, FORMAT_VERSION},
    raft::{
        Consensus, Member,
        messages::{APPEND, AppendRequest, AppendResponse, SNAPSHOT, SnapshotChunk, SnapshotProgress},
        types::{Entry, LogId, SnapshotMeta, StoredMembership, Vote, leader_of, read_state},
    },
    state_machine::LeaseTable,
    storage::{Journal, MemoryJournal, RecoveredState},
    transport::Method,
    types::NodeId,
};

/// The term of the leader that sends the snapshot, and the term and the index of the snapshot's last entry.
const LEADER_TERM: u64 = 5;
const SNAPSHOT_END: (u64, u64) = (3, 5);

/// The terms of the follower's entries, from index 0. Only those of term 1 are committed.
const LOGS: [&[u64]; 7] = [
    &[1, 1],
    &[1, 1, 2],
    &[1, 1, 2, 2, 2, 2],
    &[1, 1, 2, 2, 2, 2, 2, 2],
    // The tail has a later term than the snapshot.
    &[1, 1, 4],
    &[1, 1, 2, 4, 4, 4],
    &[1, 1, 4, 4, 4, 4, 4, 4],
];

fn id((term, index): (u64, u64)) -> LogId {
    LogId::new(leader_of(term), index)
}

fn vote(term: u64) -> Vote {
    Vote { leader_id: LeaderId { term, voted_for: NodeId::from_bits(2) }, committed: true }
}

/// Node 2 is the only voter, so the node of the test never campaigns.
fn membership(learners: &[u64]) -> Membership<NodeId, Member> {
    let member = Member { version: FORMAT_VERSION, ..Member::default() };
    let nodes = [1, 2].iter().chain(learners).map(|node| (NodeId::from_bits(*node), member.clone()));
    Membership::new(vec![BTreeSet::from([NodeId::from_bits(2)])], BTreeMap::from_iter(nodes)).unwrap()
}

/// The first two entries and the last one are memberships. By the third, a follower counts the second as committed.
fn entries(terms: &[u64]) -> Vec<Entry> {
    let payload = |index: u64| match index {
        0 | 1 => EntryPayload::Membership(membership(&[])),
        _ if index + 1 == terms.len() as u64 => EntryPayload::Membership(membership(&[9])),
        _ => EntryPayload::Blank,
    };
    (0..)
        .zip(terms)
        .map(|(index, term)| Entry { log_id: id((*term, index)), payload: payload(index) })
        .collect()
}

fn snapshot() -> (SnapshotMeta, Bytes) {
    let last_membership = StoredMembership::new(Some(id((1, 1))), membership(&[]));
    let meta = SnapshotMeta { last_log_id: Some(id(SNAPSHOT_END)), last_membership };
    (meta, LeaseTable::default().snapshot().to_bytes().into())
}

async fn send<R: serde::de::DeserializeOwned>(
    follower: &Consensus,
    method: Method,
    request: &impl serde::Serialize,
) -> R {
    let response = within_10_s(follower.receiver().receive(method, &codec::encode(request))).await;
    codec::decode(&response.unwrap().unwrap()).unwrap()
}

async fn append(follower: &Consensus, term: u64, after: Option<LogId>, entries: Vec<Entry>) {
    let request = AppendRequest { vote: vote(term), prev_log_id: after, entries, leader_commit: None };
    assert_eq!(send::<AppendResponse>(follower, APPEND, &request).await, AppendResponse::Success);
}

/// A follower that has accepted these entries, and the next leader.
async fn follower_with(terms: &[u64]) -> (Consensus, Arc<MemoryJournal>) {
    let journal = Arc::new(MemoryJournal::new());
    let (follower, _) = start_node(journal.clone(), RecoveredState::default()).await;
    append(&follower, LEADER_TERM - 1, None, entries(terms)).await;
    append(&follower, LEADER_TERM, None, Vec::new()).await;
    (follower, journal)
}

async fn send_snapshot(follower: &Consensus, term: u64) -> SnapshotProgress {
    let (meta, data) = snapshot();
    let chunk = SnapshotChunk { vote: vote(term), meta, total: data.len() as u64, offset: 0, data };
    send(follower, SNAPSHOT, &chunk).await
}

async fn restart(journal: &MemoryJournal) -> (Consensus, Arc<MemoryJournal>) {
    let (journal, recovered) = journal.restart();
    let journal = Arc::new(journal);
    (start_node(journal.clone(), recovered).await.0, journal)
}

/// Nothing of the old tail is left, and the follower takes the leader's next entry, which outlasts a restart.
async fn assert_continues_after_the_snapshot(follower: Consensus, journal: &MemoryJournal, terms: &[u64]) {
    let members = read_state(&follower.raft, |state| state.membership_state.effective().membership().clone());
    assert_eq!(members.await, Some(membership(&[])), "{terms:?}");
    let log = follower.log.clone().get_log_state().await.unwrap();
    assert_eq!([log.last_purged_log_id, log.last_log_id], [Some(id(SNAPSHOT_END)); 2], "{terms:?}");

    let next = id((LEADER_TERM, SNAPSHOT_END.1 + 1));
    let entry = Entry { log_id: next, payload: EntryPayload::Blank };
    append(&follower, LEADER_TERM, Some(id(SNAPSHOT_END)), vec![entry]).await;
    follower.shutdown().await;

    let (follower, _) = restart(journal).await;
    assert_eq!(follower.log.last_id(), Some(next), "{terms:?}");
    follower.shutdown().await;
}

#[tokio::test]
async fn snapshot_replaces_a_conflicting_tail_of_any_length_and_term() {
    for terms in LOGS {
        let (follower, journal) = follower_with(terms).await;
        assert_eq!(
            send_snapshot(&follower, LEADER_TERM).await,
            SnapshotProgress::Installed(vote(LEADER_TERM))
        );

        // The purge may follow the response, and precedes the response to a later message.
        append(&follower, LEADER_TERM, Some(id(SNAPSHOT_END)), Vec::new()).await;
        assert_continues_after_the_snapshot(follower, &journal, terms).await;
    }
}

#[tokio::test]
async fn crash_between_saving_a_snapshot_and_cutting_the_log_leaves_no_conflict() {
    for terms in LOGS {
        let (follower, journal) = follower_with(terms).await;
        follower.shutdown().await;
        let ((journal, _), (meta, data)) = (journal.restart(), snapshot());
        let write = Box::new(move |output: &mut dyn std::io::Write| output.write_all(&data));
        journal.save_snapshot(codec::encode(&meta).into(), write).await.unwrap();

        let (follower, journal) = restart(&journal).await;
        assert_continues_after_the_snapshot(follower, &journal, terms).await;
    }
}

#[tokio::test]
async fn snapshot_cuts_no_log_that_continues_it_and_none_for_a_deposed_leader() {
    for (terms, sender) in [(&[1, 1, 2, 3, 3, 3, 4, 4][..], LEADER_TERM), (&[1, 1, 4], SNAPSHOT_END.0)] {
        let (follower, journal) = follower_with(terms).await;
        let last = follower.log.last_id();
        send_snapshot(&follower, sender).await;
        follower.shutdown().await;

        let (follower, _) = restart(&journal).await;
        assert_eq!(follower.log.last_id(), last, "{terms:?}");
        follower.shutdown().await;
    }
}
