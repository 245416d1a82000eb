//! The messages between the Raft nodes of a cluster.
//!
//! openraft has a type for most of them, but changes those from one version to the next. These stay as they were released.

use std::time::Duration;

use bytes::Bytes;
use openraft::raft::{self, AppendError, AppendResult, TransferLeaderError};
use serde::{Deserialize, Serialize};

use super::{
    disk_monitor::DiskDelay,
    types::{Entry, LogId, SnapshotMeta, Types, Vote},
};
use crate::{transport::Method, types::NodeId};

/// The transport methods of Raft messages. The numbers are part of the wire format.
pub(crate) const APPEND: Method = Method(1);
pub(crate) const VOTE: Method = Method(2);
pub(crate) const PRE_VOTE: Method = Method(3);
pub(crate) const TRANSFER: Method = Method(4);
pub(crate) const SNAPSHOT: Method = Method(5);
pub(crate) const PROBE: Method = Method(6);

/// Log entries for a member. Without entries, it is a heartbeat or announces a commit.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct AppendRequest {
    pub(super) vote: Vote,
    pub(super) prev_log_id: Option<LogId>,
    pub(super) entries: Vec<Entry>,
    pub(super) leader_commit: Option<LogId>,
}

impl AppendRequest {
    pub(super) fn heartbeat(vote: Vote) -> Self {
        Self { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
    }
}

impl From<raft::AppendEntriesRequest<Types>> for AppendRequest {
    fn from(request: raft::AppendEntriesRequest<Types>) -> Self {
        let raft::AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
        Self { vote, prev_log_id, entries, leader_commit }
    }
}

impl From<AppendRequest> for raft::AppendEntriesRequest<Types> {
    fn from(AppendRequest { vote, prev_log_id, entries, leader_commit }: AppendRequest) -> Self {
        Self { vote, prev_log_id, entries, leader_commit }
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    Success,
    /// The member has the entries up to this one.
    PartialSuccess(Option<LogId>),
    /// The member lacks the entry before the sent ones.
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// Whether the member follows the sender.
    pub(super) fn accepts_leader(&self) -> bool {
        !matches!(self, Self::HigherVote(_))
    }

    /// The result for openraft of a request with the entries after `prev` up to `last`. `None` for a conflict before the first
    /// entry, which no correct member reports.
    pub(super) fn into_result(self, prev: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(matched) => Ok(matched),
            Self::Conflict => Err(AppendError::Conflict { log_id: prev?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

impl From<AppendResult<Types>> for AppendResponse {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// Asks for a vote or a pre-vote.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct VoteRequest {
    pub(super) vote: Vote,
    pub(super) last_log_id: Option<LogId>,
    /// The last leader has asked the candidate to take over.
    pub(super) is_transfer: bool,
}

impl From<raft::VoteRequest<Types>> for VoteRequest {
    fn from(request: raft::VoteRequest<Types>) -> Self {
        let is_transfer = request.leadership_transfer_from.is_some();
        Self { vote: request.vote, last_log_id: request.last_log_id, is_transfer }
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct VoteResponse {
    pub(super) vote: Vote,
    pub(super) is_granted: bool,
    pub(super) last_log_id: Option<LogId>,
}

impl From<raft::VoteResponse<Types>> for VoteResponse {
    fn from(response: raft::VoteResponse<Types>) -> Self {
        Self { vote: response.vote, is_granted: response.vote_granted, last_log_id: response.last_log_id }
    }
}

impl From<VoteResponse> for raft::VoteResponse<Types> {
    fn from(response: VoteResponse) -> Self {
        Self::new(response.vote, response.last_log_id, response.is_granted)
    }
}

/// A leader hands over. All voters get this.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct TransferRequest {
    pub(super) vote: Vote,
    pub(super) successor: NodeId,
    pub(super) last_log_id: Option<LogId>,
}

impl From<raft::TransferLeaderRequest<Types>> for TransferRequest {
    fn from(request: raft::TransferLeaderRequest<Types>) -> Self {
        let (vote, successor) = (*request.from_leader(), *request.to_node_id());
        Self { vote, successor, last_log_id: request.last_log_id().copied() }
    }
}

impl From<TransferRequest> for raft::TransferLeaderRequest<Types> {
    fn from(request: TransferRequest) -> Self {
        Self::new(request.vote, request.successor, request.last_log_id)
    }
}

pub(super) type TransferResponse = Result<(), TransferRefusal>;

/// Why the successor doesn't take over.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum TransferRefusal {
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

impl From<TransferLeaderError<Types>> for TransferRefusal {
    fn from(error: TransferLeaderError<Types>) -> Self {
        match error {
            TransferLeaderError::VoteChanged { expected, actual } => Self::VoteChanged { expected, actual },
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                Self::LogNotFlushed { expected, actual }
            }
        }
    }
}

impl From<TransferRefusal> for TransferLeaderError<Types> {
    fn from(refusal: TransferRefusal) -> Self {
        match refusal {
            TransferRefusal::VoteChanged { expected, actual } => Self::VoteChanged { expected, actual },
            TransferRefusal::LogNotFlushed { expected, actual } => Self::LogNotFlushed { expected, actual },
        }
    }
}

/// A part of a snapshot.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct SnapshotChunk {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    /// The size of the whole snapshot in bytes.
    pub(super) total: u64,
    /// The position of this chunk in the snapshot.
    pub(super) offset: u64,
    pub(super) data: Bytes,
}

/// The response to a part of a snapshot.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum SnapshotProgress {
    /// The peer has all bytes before this position. The next part begins there.
    Received(u64),
    /// The peer has the whole snapshot, and this vote.
    Installed(Vote),
}

/// A probe (`probe.rs`). Only a leader says anything in it.
pub(super) type Probe = Option<LeaderState>;

/// What a leader tells a member that it probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LeaderState {
    pub(super) leader: NodeId,
    pub(super) term: u64,
    /// If not, the member should elect another leader.
    pub(super) has_quorum: bool,
    /// The index of the last committed command.
    pub(super) committed: u64,
    /// The round trip between the two.
    pub(super) round_trip: Duration,
    /// The leader commits slowly. The member should measure whether it would be faster.
    pub(super) is_slow: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProbeReply {
    /// The term of the vote on the member's disk.
    pub(super) term: u64,
    pub(super) disk: DiskDelay,
    /// How long a commit would take if the member led. `None` if it has not measured that.
    pub(super) commit_time: Option<Duration>,
}
