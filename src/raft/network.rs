//! Implements openraft's network over the transport. Each message is one call, encoded by `codec`.
//!
//! Replication, votes and heartbeats use the control connection, and snapshots the bulk connection. Both may share a slow
//! link. So log entries and snapshots are sent in parts, whose size follows the speed of the link. `replication/`
//! decides on sizes and pauses.

use std::{
    borrow::Cow,
    future::Future,
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use openraft::{
    Instant as _, OptionalSend,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
    type_config::TypeConfigExt as _,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    Consensus,
    leader_contact::LeaderContact,
    log::EntryStatus,
    membership::AddressBook,
    peers::Peers,
    replication::{Pacer, PacerFactory, pipeline, transfer_time_max},
    types::{Member, Snapshot, SnapshotMeta, Types, Vote},
};
use crate::{
    codec,
    runtime::{self, Either},
    transport::{CallError, ConnectionClass, Method, Peer, Transport},
    types::NodeId,
};

/// The transport methods of Raft messages. The numbers are part of the wire format.
pub(crate) const APPEND: Method = Method(1);
pub(crate) const VOTE: Method = Method(2);
pub(crate) const PRE_VOTE: Method = Method(3);
pub(crate) const TRANSFER: Method = Method(4);
pub(crate) const SNAPSHOT: Method = Method(5);
pub(crate) const PROBE: Method = Method(6);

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
    /// The peer has the whole snapshot. This is openraft's response.
    Installed(SnapshotResponse<Types>),
}

/// Creates a [`PeerClient`] for each peer.
pub(crate) struct Network {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) addresses: AddressBook,
    pub(super) pacers: PacerFactory,
    pub(super) contact: LeaderContact,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> PeerClient {
        PeerClient {
            transport: self.transport.clone(),
            addresses: self.addresses.clone(),
            pacer: self.pacers.pacer(target),
            peers: self.pacers.peers.clone(),
            contact: self.contact.clone(),
            node: target,
            peer: Peer { address: node.addr.clone(), node: Some(target) },
        }
    }
}

/// Sends Raft messages to one peer.
pub(crate) struct PeerClient {
    transport: Arc<dyn Transport>,
    addresses: AddressBook,
    pacer: Pacer,
    peers: Peers,
    contact: LeaderContact,
    node: NodeId,
    /// The peer, with the address that it had when this client was created.
    peer: Peer,
}

impl PeerClient {
    /// The peer with its present address.
    fn peer(&self) -> Cow<'_, Peer> {
        let old_address = &self.peer.address;
        let new_address = |address: &str| (address != old_address).then(|| address.to_owned());
        match self.addresses.with_address(self.node, new_address).flatten() {
            Some(address) => Cow::Owned(Peer { address, node: self.peer.node }),
            None => Cow::Borrowed(&self.peer),
        }
    }

    async fn call<Q: Serialize, R: DeserializeOwned>(
        &self,
        class: ConnectionClass,
        method: Method,
        request: &Q,
        within: Duration,
    ) -> Result<R, RPCError<Types>> {
        self.call_encoded(class, method, codec::encode(request), within).await
    }

    async fn call_encoded<R: DeserializeOwned>(
        &self,
        class: ConnectionClass,
        method: Method,
        request: Vec<u8>,
        within: Duration,
    ) -> Result<R, RPCError<Types>> {
        let peer = self.peer();
        let (transport, payload) = (self.transport.as_ref(), Bytes::from(request).into());
        let response = self.addresses.call(transport, &peer, class, method, payload, within).await;
        let response = response.map_err(to_rpc_error)?;
        codec::decode(&response).map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }

    /// Sends the entries that fit into a message. openraft sends the others after the response.
    pub(super) async fn append(&self, rpc: AppendEntriesRequest<Types>) -> pipeline::Response {
        let term = rpc.vote.leader_id.term;
        let sent = self.peers.begin_message(Some(term));
        if !self.peers.may_send(term, self.node, !rpc.entries.is_empty()) {
            let error = NetworkError::<Types>::from_string("this leader has no contact to a quorum");
            return Err(RPCError::Unreachable(Unreachable::new(&error)));
        }
        let send = |request, within| self.call_encoded(ConnectionClass::Control, APPEND, request, within);
        let response = self.pacer.append(rpc, self.peers.append_timeout(self.node), send).await;
        if !matches!(response, Ok(AppendEntriesResponse::HigherVote(_)) | Err(_)) {
            self.peers.note_accepted(self.node, sent);
        }
        response
    }
}

/// openraft pauses before it retries an unreachable peer, and retries at once after other errors.
fn to_rpc_error(error: CallError) -> RPCError<Types> {
    match error {
        CallError::NotSent { .. } | CallError::Refused { .. } => {
            RPCError::Unreachable(Unreachable::new(&error))
        }
        _ => RPCError::Network(NetworkError::new(&error)),
    }
}

impl RaftNetworkV2<Types> for PeerClient {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        self.append(rpc).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, pipeline::AppendResult>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let client = &*self;
        let call = move |rpc| client.append(rpc);
        let responses: BoxStream<'s, _> = Box::pin(client.pacer.stream(input, call));
        Box::pin(async move { Ok(responses) })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(ConnectionClass::Control, VOTE, &rpc, option.soft_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let (sent, heard) = (self.peers.begin_message(None), self.contact.last_message());
        let mut response: VoteResponse<Types> =
            self.call(ConnectionClass::Control, PRE_VOTE, &rpc, option.soft_ttl()).await?;
        self.peers.note_pre_vote(self.node, sent);
        // The leader has spoken meanwhile. openraft ends a pre-vote at a heartbeat, but knows nothing of probes.
        response.vote_granted &= self.contact.last_message() == heard;
        Ok(response)
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.call(ConnectionClass::Control, TRANSFER, &rpc, option.soft_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let mut cancel = pin!(cancel);
        let total = snapshot.snapshot.len();
        // The peer may need long to install it. If the connection breaks, the call ends sooner.
        let within = option.soft_ttl() + transfer_time_max(total);
        let (mut offset, mut last_progress) = (0, Types::now());
        loop {
            let end = (offset + self.pacer.message_size().bytes()).min(total);
            let chunk = SnapshotChunk {
                vote,
                meta: snapshot.meta.clone(),
                total: total as u64,
                offset: offset as u64,
                data: snapshot.snapshot.slice(offset..end),
            };
            let began = Types::now();
            let call = self.call(ConnectionClass::Bulk, SNAPSHOT, &chunk, within);
            let response = match runtime::select2(call, cancel.as_mut()).await {
                Either::First(response) => response,
                Either::Second(closed) => return Err(StreamingError::Closed(closed)),
            };
            if response.is_err() {
                self.pacer.message_size().adapt(None);
            }
            let received = match response {
                Ok(SnapshotProgress::Installed(response)) => return Ok(response),
                Ok(SnapshotProgress::Received(bytes)) => usize::try_from(bytes).unwrap_or(usize::MAX),
                // openraft would begin again with a new snapshot.
                Err(_) if offset > 0 && last_progress.elapsed() < option.soft_ttl() => {
                    runtime::sleep(self.pacer.retry_pause()).await;
                    continue;
                }
                Err(RPCError::Unreachable(error)) => return Err(StreamingError::Unreachable(error)),
                Err(RPCError::Timeout(error)) => return Err(StreamingError::Timeout(error)),
                Err(RPCError::Network(error)) => return Err(StreamingError::Network(error)),
                Err(RPCError::RemoteError(error)) => {
                    return Err(StreamingError::Network(NetworkError::new(&error)));
                }
            };
            self.pacer.note_full_message(began.elapsed());
            if received <= offset || received >= total {
                let text =
                    format!("the peer has {received} of {total} bytes after a part from byte {offset}");
                return Err(StreamingError::Network(NetworkError::from_string(text)));
            }
            (offset, last_progress) = (received, Types::now());
        }
    }
}

/// Passes the Raft messages of other members to openraft.
pub(crate) struct Receiver {
    consensus: Consensus,
    /// The snapshot that is being received. A new one replaces it.
    partial_snapshot: Mutex<Option<PartialSnapshot>>,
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
    #[error("this node is still writing the log entries that the snapshot contains; send the snapshot again")]
    LogNotFlushed,
}

impl Receiver {
    pub(super) fn new(consensus: Consensus) -> Self {
        Self { consensus, partial_snapshot: Mutex::new(None) }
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
        let stopped = |error: &dyn std::fmt::Display| ReceiveError::Stopped(error.to_string());
        let consensus = &self.consensus;
        let response = match method {
            APPEND => match codec::decode(payload) {
                Ok(rpc) => {
                    let arrived = Types::now();
                    let response = consensus.raft.append_entries(rpc).await;
                    if !matches!(response, Ok(AppendEntriesResponse::HigherVote(_)) | Err(_)) {
                        self.consensus.contact.note_message(arrived);
                    }
                    response.map(|r| codec::encode(&r)).map_err(|e| stopped(&e))
                }
                Err(error) => Err(error.into()),
            },
            VOTE => match codec::decode(payload) {
                Ok(rpc) => {
                    consensus.answer_vote(rpc).await.map(|r| codec::encode(&r)).map_err(|e| stopped(&e))
                }
                Err(error) => Err(error.into()),
            },
            PRE_VOTE => match codec::decode(payload) {
                Ok(rpc) => {
                    let response = consensus.answer_pre_vote(rpc).await;
                    response.map(|r| codec::encode(&r)).ok_or_else(|| stopped(&"it answers no pre-vote"))
                }
                Err(error) => Err(error.into()),
            },
            TRANSFER => match codec::decode(payload) {
                Ok(rpc) => {
                    consensus.contact.note_transfer();
                    let response = consensus.raft.handle_transfer_leader(rpc).await;
                    response.map(|r| codec::encode(&r)).map_err(|e| stopped(&e))
                }
                Err(error) => Err(error.into()),
            },
            PROBE => match (codec::decode(payload), consensus.stop_reason()) {
                (Ok(probe), None) => Ok(codec::encode(&consensus.answer_probe(probe))),
                (Ok(_), Some(reason)) => Err(stopped(&reason)),
                (Err(error), _) => Err(error.into()),
            },
            SNAPSHOT => Box::pin(self.receive_chunk(payload)).await,
            _ => return None,
        }
        .map(Bytes::from);
        Some(response)
    }

    /// Whether this node's log already has the last entry of the snapshot on disk, and `vote` is still the vote of
    /// this node. Then the snapshot brings nothing new, and the leader can continue with the entries after it.
    ///
    /// This happens when delayed entries arrive before a snapshot that was sent later. openraft 0.10.0-alpha.37 would
    /// install the snapshot, and would reset the log's progress to the snapshot's last entry although the log is
    /// longer. With debug assertions this panics. Without them the node would treat entries that it has acknowledged
    /// as not written.
    async fn log_contains(&self, meta: &SnapshotMeta, vote: Vote) -> Result<bool, ReceiveError> {
        const ATTEMPTS: u32 = 100;
        const PAUSE: Duration = Duration::from_millis(10);
        let Some(last) = meta.last_log_id else { return Ok(false) };
        for _ in 0..ATTEMPTS {
            let own_vote = super::types::read_state(&self.consensus.raft, |state| *state.vote_ref()).await;
            if own_vote.ok_or_else(|| ReceiveError::Stopped("the Raft node has stopped".to_owned()))? != vote
            {
                return Ok(false);
            }
            match self.consensus.log.entry_status(&last) {
                EntryStatus::Missing => return Ok(false),
                EntryStatus::Durable => return Ok(true),
                EntryStatus::Writing => runtime::sleep(PAUSE).await,
            }
        }
        // Installing the snapshot now would cause the error described above. The leader sends it again.
        Err(ReceiveError::LogNotFlushed)
    }

    async fn receive_chunk(&self, payload: &[u8]) -> Result<Vec<u8>, ReceiveError> {
        let SnapshotChunk { vote, meta, total, offset, data } = codec::decode(payload)?;
        let PartialSnapshot { meta, data, .. } = {
            let mut partial = self.partial_snapshot.lock().unwrap_or_else(PoisonError::into_inner);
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
                return Ok(codec::encode(&SnapshotProgress::Received(received)));
            }
            if received > total {
                return Err(ReceiveError::SnapshotTooLong { total });
            }
            snapshot
        };
        let response = if self.log_contains(&meta, vote).await? {
            SnapshotResponse::new(vote)
        } else {
            let snapshot = Snapshot { meta, snapshot: data.freeze() };
            let arrived = Types::now();
            let response = self.consensus.raft.install_full_snapshot(vote, snapshot).await;
            let response = response.map_err(|error| ReceiveError::Stopped(error.to_string()))?;
            if response.vote == vote {
                self.consensus.contact.note_message(arrived);
            }
            response
        };
        Ok(codec::encode(&SnapshotProgress::Installed(response)))
    }
}
