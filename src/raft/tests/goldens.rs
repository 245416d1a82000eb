//! Golden files of Raft messages and log entries, and tests with damaged bytes.
//!
//! openraft defines the types that are stored. These tests fail if another version of openraft encodes them differently.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use openraft::{EntryPayload, Membership};

use crate::{
    codec,
    raft::{
        log::Log,
        messages::{
            AppendRequest, AppendResponse, SnapshotChunk, SnapshotProgress, TransferRefusal, TransferRequest,
            TransferResponse, VoteRequest, VoteResponse,
        },
        proposal::Proposal,
        types::{Entry, LogId, Member, SnapshotMeta, StoredMembership, Vote, leader_of},
    },
    state_machine::{Command, Entry as TableEntry},
    storage::{MemoryJournal, RecoveredState},
    testing::golden,
    types::{LeaseId, NodeId},
};

/// A number that needs more than 32 bits. The tests fail if a field becomes smaller.
const LARGE: u64 = 1 << 40;

type Payload = EntryPayload<Proposal, Membership<NodeId, Member>>;

fn node(n: u64) -> NodeId {
    NodeId::from_bits(n)
}

fn log_id(index: u64) -> LogId {
    LogId::new(leader_of(LARGE), index)
}

fn vote(committed: bool) -> Vote {
    let leader_id =
        openraft::impls::leader_id_std::LeaderId { term: LARGE, voted_for: node(0x0102_0304_0506_0708) };
    Vote { leader_id, committed }
}

/// A joint configuration with a learner.
fn membership() -> Membership<NodeId, Member> {
    let voters = |ids: &[u64]| ids.iter().map(|n| node(*n)).collect::<BTreeSet<_>>();
    let member = |n: u64| Member {
        agent: format!("agent-{n}"),
        addr: format!("127.0.0.1:710{n}"),
        learner_only: n == 4,
        in_memory: n == 2,
        start_number: LARGE + n,
        version: 200 + n as u8,
        ttl_max_ms: 0,
    };
    let nodes: BTreeMap<_, _> = (1..=4).map(|n| (node(n), member(n))).collect();
    Membership::new(vec![voters(&[1, 2, 3]), voters(&[1, 2])], nodes).unwrap()
}

fn meta() -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(log_id(LARGE)),
        last_membership: StoredMembership::new(Some(log_id(LARGE - 3)), membership()),
    }
}

fn payloads() -> [Payload; 3] {
    let command =
        Command::Release { lease_id: LeaseId::from_bits(u128::from_be_bytes([0x11; 16])), exit_code: None };
    let entry = TableEntry { wall_unix_ms: 1_700_000_000_000, command };
    [EntryPayload::Blank, EntryPayload::Normal(Proposal::from(entry)), EntryPayload::Membership(membership())]
}

fn entries() -> Vec<Entry> {
    (LARGE..).zip(payloads()).map(|(index, payload)| Entry { log_id: log_id(index), payload }).collect()
}

#[test]
fn log_entries_match_their_golden_files() {
    let name = |payload: &Payload| match payload {
        EntryPayload::Blank => "blank",
        EntryPayload::Normal(_) => "normal",
        EntryPayload::Membership(_) => "membership",
    };
    let goldens =
        payloads().map(|payload| golden::check(&format!("raft/payload_{}", name(&payload)), &payload));
    golden::check_all_variants::<Payload>(&goldens);
    let goldens: Vec<_> = entries()
        .iter()
        .map(|entry| golden::check(&format!("raft/entry_{}", name(&entry.payload)), entry))
        .collect();
    golden::check_decoder::<Entry>(&goldens);
}

#[test]
fn votes_log_ids_and_snapshot_metadata_match_their_golden_files() {
    let votes = [golden::check("raft/vote", &vote(false)), golden::check("raft/vote_committed", &vote(true))];
    golden::check_decoder::<Vote>(&votes);
    golden::check_decoder::<LogId>(&[golden::check("raft/log_id", &log_id(LARGE))]);
    let metas = [
        golden::check("raft/snapshot_meta", &meta()),
        golden::check("raft/snapshot_meta_empty", &SnapshotMeta::default()),
    ];
    golden::check_decoder::<SnapshotMeta>(&metas);
}

#[test]
fn append_requests_and_responses_match_their_golden_files() {
    let append = AppendRequest {
        vote: vote(true),
        prev_log_id: Some(log_id(LARGE - 1)),
        entries: entries(),
        leader_commit: Some(log_id(LARGE - 2)),
    };
    let heartbeat =
        AppendRequest { vote: vote(true), prev_log_id: None, entries: vec![], leader_commit: None };
    let goldens = [
        golden::check("raft/append_entries_request", &append),
        golden::check("raft/append_entries_request_empty", &heartbeat),
    ];
    golden::check_decoder::<AppendRequest>(&goldens);

    let all = [
        AppendResponse::Success,
        AppendResponse::PartialSuccess(Some(log_id(LARGE))),
        AppendResponse::Conflict,
        AppendResponse::HigherVote(vote(false)),
    ];
    let goldens = all.map(|response: AppendResponse| {
        let name = match &response {
            AppendResponse::Success => "success",
            AppendResponse::PartialSuccess(_) => "partial_success",
            AppendResponse::Conflict => "conflict",
            AppendResponse::HigherVote(_) => "higher_vote",
        };
        golden::check(&format!("raft/append_entries_response_{name}"), &response)
    });
    golden::check_all_variants::<AppendResponse>(&goldens);
    golden::check_decoder::<AppendResponse>(&goldens);
}

#[test]
fn vote_requests_and_responses_match_their_golden_files() {
    let request = VoteRequest { vote: vote(false), last_log_id: Some(log_id(LARGE)), is_transfer: true };
    golden::check_decoder::<VoteRequest>(&[golden::check("raft/vote_request", &request)]);
    let response = VoteResponse { vote: vote(false), is_granted: true, last_log_id: Some(log_id(LARGE)) };
    golden::check_decoder::<VoteResponse>(&[golden::check("raft/vote_response", &response)]);
}

#[test]
fn leadership_transfers_match_their_golden_files() {
    let request = TransferRequest { vote: vote(true), successor: node(2), last_log_id: Some(log_id(LARGE)) };
    golden::check_decoder::<TransferRequest>(&[golden::check("raft/transfer_request", &request)]);

    let errors = [
        TransferRefusal::VoteChanged { expected: vote(true), actual: vote(false) },
        TransferRefusal::LogNotFlushed { expected: Some(log_id(LARGE)), actual: None },
    ];
    let encoded_errors = errors.clone().map(|error| codec::encode::<TransferRefusal>(&error));
    golden::check_all_variants::<TransferRefusal>(&encoded_errors);
    let mut goldens = vec![golden::check("raft/transfer_response_ok", &TransferResponse::Ok(()))];
    goldens.extend(errors.map(|error| {
        let name = match &error {
            TransferRefusal::VoteChanged { .. } => "vote_changed",
            TransferRefusal::LogNotFlushed { .. } => "log_not_flushed",
        };
        golden::check(&format!("raft/transfer_response_{name}"), &TransferResponse::Err(error))
    }));
    golden::check_decoder::<TransferResponse>(&goldens);
}

#[test]
fn snapshot_chunks_and_responses_match_their_golden_files() {
    let chunk = SnapshotChunk {
        vote: vote(true),
        meta: meta(),
        total: 2 * LARGE,
        offset: LARGE,
        data: Bytes::from_static(b"data"),
    };
    golden::check_decoder::<SnapshotChunk>(&[golden::check("raft/snapshot_chunk", &chunk)]);

    let goldens = [
        golden::check("raft/snapshot_progress_received", &SnapshotProgress::Received(LARGE)),
        golden::check("raft/snapshot_progress_installed", &SnapshotProgress::Installed(vote(true))),
    ];
    golden::check_all_variants::<SnapshotProgress>(&goldens);
    golden::check_decoder::<SnapshotProgress>(&goldens);
}

/// A record with the right checksum may still come from another program, or be forged.
#[test]
fn log_with_damaged_records_is_refused_without_a_panic() {
    let entries = entries().iter().map(codec::encode).collect::<Vec<_>>();
    let log_ids_and_vote =
        vec![codec::encode(&log_id(LARGE - 1)), codec::encode(&log_id(u64::MAX)), codec::encode(&vote(true))];
    let records = [entries, log_ids_and_vote].concat();
    let open =
        |recovered| Log::new(Arc::new(MemoryJournal::new()), recovered, Default::default()).map(|_| ());
    let valid = RecoveredState {
        vote: Some(codec::encode(&vote(true)).into()),
        committed: Some(codec::encode(&log_id(LARGE)).into()),
        purged: Some((LARGE - 1, codec::encode(&log_id(LARGE - 1)).into())),
        entries: (LARGE..).zip(records[..3].iter().cloned().map(Bytes::from)).collect(),
        snapshot: None,
    };
    open(valid.clone()).unwrap();
    golden::for_each_damaged(&records, |bytes| {
        let bytes = Bytes::copy_from_slice(bytes);
        let _ = open(RecoveredState { vote: Some(bytes.clone()), ..valid.clone() });
        let _ = open(RecoveredState { committed: Some(bytes.clone()), ..valid.clone() });
        let _ = open(RecoveredState { purged: Some((LARGE - 1, bytes.clone())), ..valid.clone() });
        let _ = open(RecoveredState {
            purged: Some((LARGE - 1, bytes.clone())),
            entries: vec![],
            ..valid.clone()
        });
        let _ = open(RecoveredState { entries: vec![(LARGE, bytes)], ..valid.clone() });
    });
}

#[test]
fn probes_have_their_golden_encodings() {
    use crate::raft::{
        DiskDelay,
        messages::{LeaderState, Probe, ProbeReply},
    };
    let ms = std::time::Duration::from_millis;
    let leader = NodeId::from_bits(1);
    let state = LeaderState {
        leader,
        term: 7,
        has_quorum: true,
        committed: 300,
        round_trip: ms(700),
        is_slow: false,
    };
    golden::check_decoder::<Probe>(&[golden::check("raft/probe", &Some(state))]);
    let disk = DiskDelay { last_write: ms(350), stalled_for: ms(20) };
    let reply = ProbeReply { term: 7, disk, commit_time: Some(ms(2)) };
    golden::check_decoder::<ProbeReply>(&[golden::check("raft/probe_reply", &reply)]);
}
