//! Implements openraft's network over the transport. Each message is one call (`messages.rs`), and `receiver.rs` answers it.
//!
//! Replication, votes and heartbeats use the control connection, and snapshots the bulk connection. Both may share a slow
//! link. So log entries and snapshots are sent in parts, whose size follows the speed of the link. `replication/`
//! decides on sizes and pauses.

use std::{borrow::Cow, future::Future, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::Stream;
use openraft::{
    Instant as _, OptionalSend,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2},
    raft::{self, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse},
    type_config::TypeConfigExt as _,
};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    membership::AddressBook,
    messages::{
        APPEND, AppendRequest, AppendResponse, PRE_VOTE, SNAPSHOT, SnapshotChunk, SnapshotProgress, TRANSFER,
        TransferRequest, TransferResponse, VOTE, VoteRequest, VoteResponse,
    },
    replication::{Pacer, PacerFactory, pipeline, transfer_time_max},
    shared_elections::SharedElections,
    types::{Member, Snapshot, Types, Vote},
};
use crate::{
    codec,
    runtime::{self, Either, Stopwatch},
    transport::{CallError, ConnectionClass, Method, Peer, Transport},
    types::NodeId,
};

/// Creates a [`PeerClient`] for each peer.
pub(crate) struct Network {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) addresses: AddressBook,
    pub(super) pacers: PacerFactory,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> PeerClient {
        PeerClient {
            transport: self.transport.clone(),
            addresses: self.addresses.clone(),
            pacer: self.pacers.pacer(target),
            elections: self.pacers.elections.clone(),
            node: target,
            peer: Peer { address: node.addr.clone(), node: Some(target) },
            is_for_heartbeats: false,
            last_heartbeat: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> PeerClient {
        PeerClient { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

/// Sends Raft messages to one peer.
pub(crate) struct PeerClient {
    transport: Arc<dyn Transport>,
    addresses: AddressBook,
    pacer: Pacer,
    elections: SharedElections,
    node: NodeId,
    /// The peer, with the address that it had when this client was created.
    peer: Peer,
    is_for_heartbeats: bool,
    /// Since the last heartbeat that was spaced.
    last_heartbeat: Option<Stopwatch>,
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

    /// Waits until the peer may get another heartbeat. openraft merges the heartbeats that become due meanwhile.
    async fn space_heartbeat(&mut self) {
        let spacing = self.pacer.heartbeat_spacing();
        if spacing.is_zero() {
            return;
        }

        if let Some(left) = self.last_heartbeat.and_then(|last| spacing.checked_sub(last.elapsed())) {
            runtime::sleep(left).await;
        }
        self.last_heartbeat = Some(Stopwatch::start());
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
    pub(super) async fn append(&self, request: AppendRequest) -> pipeline::Response {
        let (term, has_entries) = (request.vote.leader_id.term, !request.entries.is_empty());
        let (sent, within) = self.elections.with(|it, now| {
            (
                it.peers.begin_append(now, term, self.node, has_entries),
                it.peers.append_timeout(now, self.node),
            )
        });
        let Some(sent) = sent else {
            let error = NetworkError::<Types>::from_string("this leader has no contact to a quorum");
            return Err(RPCError::Unreachable(Unreachable::new(&error)));
        };
        let send = |request, within| self.call_encoded(ConnectionClass::Control, APPEND, request, within);
        let response = self.pacer.append(request, within, send).await;
        if response.as_ref().is_ok_and(AppendResponse::accepts_leader) {
            self.elections.note_answer(|elections, now| elections.peers.note_accepted(now, self.node, sent));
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
        rpc: raft::AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> pipeline::AppendResult {
        let (prev, last) = (rpc.prev_log_id, rpc.last_log_id());
        pipeline::to_result(self.append(rpc.into()).await, prev, last)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, pipeline::AppendResult>, RPCError<Types>>>
    where
        S: Stream<Item = raft::AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.is_for_heartbeats {
                self.space_heartbeat().await;
            }

            let client: &'s Self = self;
            let call = move |rpc: pipeline::Request| client.append(rpc.into());
            let responses: BoxStream<'s, _> = Box::pin(client.pacer.stream(input, call));
            Ok(responses)
        })
    }

    async fn vote(
        &mut self,
        rpc: raft::VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<raft::VoteResponse<Types>, RPCError<Types>> {
        let request = VoteRequest::from(rpc);
        let response: VoteResponse =
            self.call(ConnectionClass::Control, VOTE, &request, option.soft_ttl()).await?;
        Ok(response.into())
    }

    async fn pre_vote(
        &mut self,
        rpc: raft::VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<raft::VoteResponse<Types>, RPCError<Types>> {
        let request = VoteRequest::from(rpc);
        let pre_vote = self.elections.with(|elections, now| elections.begin_pre_vote(now, self.node));
        let response = self.call(ConnectionClass::Control, PRE_VOTE, &request, option.soft_ttl()).await;
        if response.is_err() {
            self.elections.lock().handle_failed_pre_vote(pre_vote);
        }

        let mut response: VoteResponse = response?;
        response.is_granted = self
            .elections
            .with(|elections, now| elections.handle_pre_vote_answer(now, pre_vote, response.is_granted));
        Ok(response.into())
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let request = TransferRequest::from(rpc);
        let response: TransferResponse =
            self.call(ConnectionClass::Control, TRANSFER, &request, option.soft_ttl()).await?;
        Ok(response.map_err(Into::into))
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
                Ok(SnapshotProgress::Installed(vote)) => {
                    self.elections.lock().peers.note_snapshot(self.node);
                    return Ok(SnapshotResponse::new(vote));
                }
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
