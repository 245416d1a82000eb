//! [`Receiver`]: passes the Raft messages of other members to openraft.

use std::sync::Mutex;

use bytes::{Bytes, BytesMut};
use openraft::raft;
use serde::Serialize;
use tokio::sync::RwLock;

use super::{
    Consensus,
    messages::{
        APPEND, AppendRequest, AppendResponse, PRE_VOTE, PROBE, SNAPSHOT, SnapshotChunk, SnapshotProgress,
        TRANSFER, TransferRequest, TransferResponse, VOTE, VoteRequest, VoteResponse,
    },
    snapshot_conflict::first_conflict,
    types::{LogId, Snapshot, SnapshotMeta, Vote, read_state},
};
use crate::{codec, runtime::lock, transport::Method, types::NodeId};

/// See the module's documentation.
pub(crate) struct Receiver {
    consensus: Consensus,
    /// The snapshot that is being received. A new one replaces it.
    partial_snapshot: Mutex<Option<PartialSnapshot>>,
    /// Each append has it for reading, and the cut of a conflict for writing.
    appends: RwLock<()>,
}

struct PartialSnapshot {
    vote: Vote,
    meta: SnapshotMeta,
    total: u64,
    data: BytesMut,
}

/// Why a Raft message was not processed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error(transparent)]
    Codec(#[from] codec::CodecError),
    #[error("the node has stopped: {0}")]
    Stopped(String),
    #[error("the snapshot has more than the announced {total} bytes")]
    SnapshotTooLong { total: u64 },
}

impl Receiver {
    pub(super) fn new(consensus: Consensus) -> Self {
        Self { consensus, partial_snapshot: Mutex::new(None), appends: RwLock::new(()) }
    }

    /// The connection over which this member sends Raft messages has closed.
    /// If it leads, `is_gone` asks it, and resolves to whether it has failed.
    pub(crate) async fn disconnected(&self, member: NodeId, is_gone: impl Future<Output = bool>) {
        self.consensus.campaign_if_gone(member, is_gone).await;
    }

    /// Processes one message and returns the response. `None` if the method is not a Raft message.
    pub(crate) async fn receive(
        &self,
        method: Method,
        payload: &[u8],
    ) -> Option<Result<Bytes, ReceiveError>> {
        self.answer(method, payload).await.transpose()
    }

    async fn answer(&self, method: Method, payload: &[u8]) -> Result<Option<Bytes>, ReceiveError> {
        let consensus = &self.consensus;
        let response = match method {
            APPEND => {
                let _no_cut = self.appends.read().await;
                self.encode(consensus.answer_append(codec::decode(payload)?).await)
            }
            VOTE => self.encode(consensus.answer_vote(codec::decode(payload)?).await),
            PRE_VOTE => self.encode(consensus.answer_pre_vote(codec::decode(payload)?).await),
            TRANSFER => self.encode(consensus.answer_transfer(codec::decode(payload)?).await),
            PROBE => self.encode(consensus.answer_probe(codec::decode(payload)?)),
            SNAPSHOT => self.encode(Box::pin(self.receive_chunk(codec::decode(payload)?)).await?),
            _ => return Ok(None),
        };
        response.map(Some)
    }

    /// A node has no response if it has stopped.
    fn encode(&self, response: Option<impl Serialize>) -> Result<Bytes, ReceiveError> {
        let reason = || self.consensus.stop_reason().unwrap_or_else(|| "it has no response".to_owned());
        response
            .map(|response| codec::encode(&response).into())
            .ok_or_else(|| ReceiveError::Stopped(reason()))
    }

    async fn receive_chunk(&self, chunk: SnapshotChunk) -> Result<Option<SnapshotProgress>, ReceiveError> {
        let SnapshotChunk { vote, meta, total, offset, data } = chunk;
        let PartialSnapshot { meta, data, .. } = {
            let mut partial = lock(&self.partial_snapshot);
            let continues = |it: &PartialSnapshot| it.vote == vote && it.meta == meta && it.total == total;
            let mut snapshot = partial.take().filter(continues).unwrap_or_else(|| PartialSnapshot {
                vote,
                meta,
                total,
                data: BytesMut::new(),
            });
            if snapshot.data.len() as u64 == offset {
                snapshot.data.extend_from_slice(&data);
            }
            let received = snapshot.data.len() as u64;
            if received < total {
                *partial = Some(snapshot);
                return Ok(Some(SnapshotProgress::Received(received)));
            }
            if received > total {
                return Err(ReceiveError::SnapshotTooLong { total });
            }
            snapshot
        };
        if let Some(last) = meta.last_log_id {
            self.cut_conflict(vote, last).await;
        }
        Ok(self.consensus.answer_snapshot(vote, Snapshot { meta, snapshot: data.freeze() }).await)
    }

    /// Makes openraft remove the entries that contradict the snapshot of this leader. It does that when a heartbeat names another
    /// entry than it has at that index.
    async fn cut_conflict(&self, vote: Vote, snapshot: LogId) -> Option<()> {
        let raft = &self.consensus.raft;
        let find = || {
            read_state(raft, move |state| {
                first_conflict(snapshot, state.log_ids.last().copied(), |index| state.log_ids.get(index))
            })
        };
        find().await??;

        // The leader may not have the named entry either. So none of its own may arrive between the look and the cut.
        let _no_appends = self.appends.write().await;
        let other = LogId::new(*snapshot.committed_leader_id(), find().await??);
        let heartbeat = AppendRequest { prev_log_id: Some(other), ..AppendRequest::heartbeat(vote) };
        raft.append_entries(heartbeat.into()).await.ok().map(drop)
    }
}

/// Each of these returns `None` if the node has stopped.
impl Consensus {
    async fn answer_append(&self, request: AppendRequest) -> Option<AppendResponse> {
        let (arrived, has_entries) = (self.elections.now(), !request.entries.is_empty());
        let response = AppendResponse::from(self.raft.append_entries(request.into()).await.ok()?);
        if response.accepts_leader() {
            self.elections.with(|elections, now| elections.contact.note_message(now, arrived));
            if !has_entries {
                self.checks.note_heartbeat();
            }
        }
        Some(response)
    }

    async fn answer_snapshot(&self, vote: Vote, snapshot: Snapshot) -> Option<SnapshotProgress> {
        let arrived = self.elections.now();
        let response = self.raft.install_full_snapshot(vote, snapshot).await.ok()?;
        if response.vote == vote {
            self.elections.with(|elections, now| elections.contact.note_message(now, arrived));
        }
        Some(SnapshotProgress::Installed(response.vote))
    }

    /// Says whether this node would grant the vote. It changes nothing in Raft. openraft's answer would follow its own leader
    /// lease, which is as long as the slowest answer.
    async fn answer_pre_vote(&self, request: VoteRequest) -> Option<VoteResponse> {
        let vote = read_state(&self.raft, |state| *state.vote_ref()).await?;
        let (last_log_id, is_leader) = (self.log.last_id(), self.leadership().is_leader);
        let rival = (request.last_log_id == last_log_id).then_some(request.vote.leader_id.voted_for);
        let is_granted = request.last_log_id >= last_log_id
            && request.vote >= vote
            && self.with_voters(|it, now, term, voters| {
                it.handle_pre_vote(now, rival, is_leader.then_some((term, voters)))
            });
        Some(VoteResponse { vote, is_granted, last_log_id })
    }

    /// Lets openraft decide about a vote, without its own leader lease if this node protects no leader.
    pub(super) async fn answer_vote(&self, request: VoteRequest) -> Option<VoteResponse> {
        let own_vote = read_state(&self.raft, |state| *state.vote_ref()).await?;
        let is_leader = self.leadership().is_leader;
        let protects_leader = !request.is_transfer
            && self.with_voters(|it, now, term, voters| {
                it.protects_leader(now, is_leader.then_some((term, voters)))
            });
        let mut request = raft::VoteRequest::new(request.vote, request.last_log_id);
        request.leadership_transfer_from = (!protects_leader).then_some(own_vote);
        Some(self.raft.vote(request).await.ok()?.into())
    }

    async fn answer_transfer(&self, request: TransferRequest) -> Option<TransferResponse> {
        self.elections.with(|elections, now| elections.contact.note_transfer(now));
        Some(self.raft.handle_transfer_leader(request.into()).await.ok()?.map_err(Into::into))
    }
}
