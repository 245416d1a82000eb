//! Fuzz targets for Raft messages and stored Raft state (feature `test-support`). They are parts of the targets
//! `messages` and `records`.

use std::sync::Arc;

use futures_util::FutureExt as _;
use openraft::{RaftLogReader as _, entry::RaftEntry as _};

use crate::{
    codec::FORMAT_VERSION,
    raft::{
        log::Log,
        messages::{
            AppendRequest, AppendResponse, Probe, ProbeReply, SnapshotChunk, SnapshotProgress,
            TransferRequest, TransferResponse, VoteRequest, VoteResponse,
        },
        proposal::Proposal,
        types::{Entry, LogId, Member, SnapshotMeta, Vote},
    },
    storage::{MemoryJournal, RecoveredState},
    testing::fuzz::{Choices, check_round_trip},
};

/// One function for each type that is sent or stored. Saved inputs choose one by its position, so append new ones.
pub(crate) const CHECKS: &[fn(&[u8])] = &[
    check_round_trip::<AppendRequest>,
    check_round_trip::<AppendResponse>,
    check_round_trip::<VoteRequest>,
    check_round_trip::<VoteResponse>,
    check_round_trip::<TransferRequest>,
    check_round_trip::<TransferResponse>,
    check_round_trip::<SnapshotChunk>,
    check_round_trip::<SnapshotProgress>,
    check_round_trip::<Entry>,
    check_round_trip::<Vote>,
    check_round_trip::<LogId>,
    check_round_trip::<SnapshotMeta>,
    check_round_trip::<Member>,
    check_round_trip::<Probe>,
    check_round_trip::<ProbeReply>,
    check_round_trip::<Proposal>,
];

/// Opens a log with arbitrary records. The log must refuse them, or contain exactly these entries.
pub(crate) fn log(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let record = |choices: &mut Choices<'_>| {
        let length = choices.byte();
        (length > 0).then(|| [&[FORMAT_VERSION], choices.bytes((length - 1).into())].concat().into())
    };
    let (vote, committed) = (record(&mut choices), record(&mut choices));
    let purged = record(&mut choices).map(|log_id| (choices.number(), log_id));
    let mut recovered = RecoveredState { vote, committed, purged, entries: Vec::new(), snapshot: None };
    while !choices.is_empty() {
        let index = choices.number();
        recovered.entries.extend(record(&mut choices).map(|entry| (index, entry)));
    }
    let count = recovered.entries.len() as u64;
    let first = recovered.entries.first().map_or(0, |(index, _)| *index);
    let Ok(mut log) = Log::new(Arc::new(MemoryJournal::new()), recovered, Default::default()) else { return };
    let entries = log.try_get_log_entries(..).now_or_never().and_then(Result::ok).unwrap_or_default();
    assert!(entries.first().is_none_or(|entry| entry.index() == first), "the log does not start at {first}");
    assert_eq!(entries.len() as u64, count, "the log has another number of entries");
}
