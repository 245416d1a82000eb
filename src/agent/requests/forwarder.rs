//! [`Forwarder`]: sends a request of a follower to the leader, once. `leader_route.rs` sends it again if that fails.
//!
//! A renewal gets the follower's term, which saves the leader a round trip (`src/agent/lessor.rs`).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    admission::ReservedCapacity,
    agent::context::NodeContext,
    codec,
    raft::Consensus,
    rpc::{LEADER_REQUEST, Request, RequestError, Response},
    transport::{ConnectionClass, Payload, Peer, Transport},
    types::NodeId,
};

/// See the module's documentation.
pub(super) struct Forwarder {
    node: NodeId,
    consensus: Consensus,
    transport: Arc<dyn Transport>,
    capacity: ReservedCapacity,
}

impl Forwarder {
    pub(super) fn new(context: &NodeContext) -> Self {
        let NodeContext { node_id: node, consensus, transport, .. } = context.clone();
        Self { node, consensus, transport, capacity: ReservedCapacity::default() }
    }

    /// Sends a request to this leader. Cancel-safe.
    pub(super) async fn forward(
        &self,
        request: &Request,
        leader: NodeId,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let renewal;
        let request = match request {
            Request::Renew { leases } => {
                let (member, term) = (self.node, self.consensus.durable_term());
                renewal = Request::RenewInTerm { leases: leases.clone(), member, term };
                &renewal
            }
            _ => request,
        };
        let (_place, timeout) = self.capacity.enter(request, timeout).await?;
        let address = self.consensus.address_of(leader).ok_or(RequestError::NotLeader { leader: None })?;
        let peer = Peer { address, node: Some(leader) };
        let encode_for =
            |version| Bytes::from(codec::encode_for(request.version_min().max(version), request));
        let (class, payload) = (ConnectionClass::Request, Payload::new(&encode_for));
        let (transport, addresses) = (self.transport.as_ref(), self.consensus.addresses());
        let response = addresses.call(transport, &peer, class, LEADER_REQUEST, payload, timeout).await;
        match codec::decode(&response.map_err(|error| RequestError::from(&error))?) {
            // The leader did nothing, and there will be a new one.
            Ok(Response::Failed(RequestError::Stopped(detail))) => Err(RequestError::Unavailable(detail)),
            Ok(response) => response.into_result(),
            Err(error) => {
                Err(RequestError::Unknown(format!("the leader's response can't be decoded: {error}").into()))
            }
        }
    }
}
