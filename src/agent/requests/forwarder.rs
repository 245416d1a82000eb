//! [`Forwarder`]: sends a request of a follower to the leader, once. `leader_route.rs` sends it again if that fails.
//!
//! Acquires and releases at the same time share one message. A single one is sent at once. A renewal gets the follower's term,
//! which saves the leader a round trip (`src/agent/lessor.rs`).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    admission::Room,
    agent::context::NodeContext,
    codec,
    lease::{CallBatcher, classify_call_error},
    raft::Consensus,
    rpc::{BatchedRequest, Call, LEADER_REQUEST, Request, RequestError, Response},
    runtime::Tasks,
    state_machine::Outcome,
    transport::{ConnectionClass, Payload, Peer, Transport},
    types::{NodeId, limits::BATCHED_REQUESTS_MAX},
};

/// See the module's documentation.
pub(super) struct Forwarder {
    node: NodeId,
    consensus: Consensus,
    transport: Arc<dyn Transport>,
    tasks: Tasks,
    /// Counts the acquires and releases on their way: each has a clone, which it also drops if it is cancelled.
    in_flight: Arc<()>,
    batcher: CallBatcher<BatchedRequest, Outcome>,
    room: Room,
}

impl Forwarder {
    pub(super) fn new(context: &NodeContext) -> Arc<Self> {
        let NodeContext { node_id: node, consensus, transport, tasks, .. } = context.clone();
        let (in_flight, batcher) = (Arc::new(()), CallBatcher::new(BATCHED_REQUESTS_MAX));
        Arc::new(Self { node, consensus, transport, tasks, in_flight, batcher, room: Room::default() })
    }

    /// Sends a request to this leader. A batch goes to the leader of its first request. If that is another one by now, the
    /// request fails or times out like any other that comes too late. Cancel-safe.
    pub(super) async fn forward(
        self: &Arc<Self>,
        request: &Request,
        leader: NodeId,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let (renewal, _in_flight);
        let request = match request {
            Request::Renew { leases } => {
                let (member, term) = (self.node, self.consensus.durable_term());
                renewal = Request::RenewInTerm { leases: leases.clone(), member, term };
                &renewal
            }
            Request::Acquire(_) | Request::Release { .. } => {
                let is_alone = Arc::strong_count(&self.in_flight) == 1;
                _in_flight = self.in_flight.clone();
                if !is_alone && let Some(request) = BatchedRequest::new(request) {
                    return self.call_in_batch(request, leader, timeout).await.map(Response::Outcome);
                }
                request
            }
            _ => request,
        };
        // Boxed, so that the futures of requests in a batch, and of those at the leader, stay small.
        Box::pin(self.call(request, leader, timeout)).await
    }

    async fn call_in_batch(
        self: &Arc<Self>,
        request: BatchedRequest,
        leader: NodeId,
        timeout: Duration,
    ) -> Result<Outcome, RequestError> {
        let result = self.batcher.call(request, timeout, |batch| {
            let forwarder = self.clone();
            self.tasks.spawn(batch.send(move |requests| async move {
                let call = Call::batch(requests);
                call.reply(forwarder.call(call.request(), leader, timeout).await?)
            }));
        });
        result.await.map_err(error_of_leader)
    }

    async fn call(
        &self,
        request: &Request,
        leader: NodeId,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let (_place, timeout) = self.room.enter(request, timeout).await?;
        let address = self.consensus.address_of(leader).ok_or(RequestError::NotLeader { leader: None })?;
        let peer = Peer { address, node: Some(leader) };
        let encode_for =
            |version| Bytes::from(codec::encode_for(request.version_min().max(version), request));
        let (class, payload) = (ConnectionClass::Request, Payload::new(&encode_for));
        let (transport, addresses) = (self.transport.as_ref(), self.consensus.addresses());
        let response = addresses.call(transport, &peer, class, LEADER_REQUEST, payload, timeout).await;
        match codec::decode(&response.map_err(|error| classify_call_error(&error))?) {
            Ok(Response::Failed(error)) => Err(error_of_leader(error)),
            Ok(response) => Ok(response),
            Err(error) => {
                Err(RequestError::Unknown(format!("the leader's response can't be decoded: {error}")))
            }
        }
    }
}

fn error_of_leader(error: RequestError) -> RequestError {
    match error {
        // The leader did nothing, and there will be a new one.
        RequestError::Stopped(detail) => RequestError::Unavailable(detail),
        error => error,
    }
}
