//! The messages between an agent and its relay, and the relay's side. They are part of the wire format.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU8, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    codec,
    rpc::{REQUEST, Request, TimedRequest, code},
    runtime::{BoxFuture, injected_bug::injected, watch},
    transport::{
        CallError, Caller, ConnectionClass, Handler, LocalIdentity, Method, NotSentReason, Payload, Peer,
        RequestRefusal, Role, Transport, error::NoResponseReason,
    },
    types::{NodeId, limits::REQUEST_TIMEOUT_MAX},
};

/// Every agent refuses this method at once.
pub(crate) const PING: Method = Method(7);
/// A [`RelayedCall`]. Only members can send it.
pub(crate) const RELAY: Method = Method(19);

/// A call that a relay makes for the sender.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RelayedCall {
    pub(crate) address: String,
    pub(crate) node: Option<NodeId>,
    pub(crate) method: u8,
    pub(crate) payload: Bytes,
    pub(crate) within: Duration,
}

/// The result of a [`RelayedCall`]. It is sent together with the newest format version that the relay and the peer know.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Relayed {
    Response(Bytes),
    Refused { code: u16, text: String },
    NotSent(String),
    Unknown(String),
}

/// Whether the call means the same when the peer takes the relay for its caller.
pub(super) fn may_relay(method: Method, payload: &[u8]) -> bool {
    let is_anonymous = |TimedRequest { request, .. }| {
        request.claimed_name().is_none()
            && !matches!(request, Request::RemoveSelf { .. } | Request::StepDown { .. })
    };
    method != RELAY && (method != REQUEST || codec::decode(payload).is_ok_and(is_anonymous))
}

/// Calls a peer through a relay. Also returns the format version for the next call.
pub(super) async fn call_through(
    transport: &dyn Transport,
    relay: &Peer,
    to: &Peer,
    class: ConnectionClass,
    method: Method,
    payload: Bytes,
    within: Duration,
) -> (Result<Bytes, CallError>, u8) {
    let address = to.address.clone();
    let call = RelayedCall { address: address.clone(), node: to.node, method: method.0, payload, within };
    let reply =
        transport.call_versioned(relay, class, RELAY, Bytes::from(codec::encode(&call)).into(), within).await;
    let unknown = |detail| (Relayed::Unknown(detail), 0);
    // A refusal of the relay says nothing about the peer, such as its cluster.
    let (relayed, version) = match reply {
        Ok(reply) => codec::decode(&reply).unwrap_or_else(|error| unknown(error.to_string())),
        Err(error @ CallError::Unknown { .. }) => unknown(error.reason()),
        Err(error) => (Relayed::NotSent(error.reason()), 0),
    };
    let through = |detail| format!("through the agent at {}: {detail}", relay.address);
    let result = match relayed {
        Relayed::Response(response) => Ok(response),
        Relayed::Refused { code, text } => {
            Err(CallError::Refused { address, refusal: RequestRefusal { code, text } })
        }
        Relayed::NotSent(detail) => Err(CallError::NotSent {
            address,
            reason: NotSentReason::Unreachable { detail: through(detail) },
        }),
        Relayed::Unknown(detail) => {
            Err(CallError::Unknown { address, reason: NoResponseReason::Failed { detail: through(detail) } })
        }
    };
    (result, version)
}

/// Makes the calls that other agents ask for, and passes all other requests on.
pub(super) struct RelayHandler {
    pub(super) handler: Arc<dyn Handler>,
    /// Without relays, so a call takes one hop. It owns this handler.
    pub(super) transport: Weak<dyn Transport>,
    pub(super) identity: watch::Receiver<LocalIdentity>,
}

impl RelayHandler {
    /// Discovery also lists the agent itself, under any address. As its own relay it could look faster than the direct way, by using
    /// a connection that is open already.
    fn is_own(&self, caller: &Caller) -> bool {
        let own = self.identity.borrow();
        caller.agent == own.agent && (caller.node.is_none() || caller.node == own.node)
    }

    async fn relay(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        // The peer checks the cluster of this agent. Without one, it would let the caller into any cluster.
        let is_of_cluster = caller.cluster.is_none() || caller.cluster == self.identity.borrow().cluster;
        let call =
            codec::decode(&payload).map_err(|error| RequestRefusal::new(code::MALFORMED, error.to_string()));
        let RelayedCall { address, node, method, payload, within } = call?;
        if caller.role != Role::Member || !is_of_cluster || !may_relay(Method(method), &payload) {
            let text = "an agent relays only for the members of its cluster, and nothing in its own name";
            return Err(RequestRefusal::new(code::NOT_PERMITTED, text));
        }
        if self.is_own(caller) {
            return Err(RequestRefusal::new(code::NOT_PERMITTED, "an agent is no relay for itself"));
        }
        injected!(RelayConfirmsRenewal => if let Some(response) = crate::agent::simulated::confirm_renewal(Method(method), &payload) {
            return Ok(codec::encode(&(Relayed::Response(response), codec::newest_version())).into());
        });
        let stopped = || RequestRefusal::new(code::NOT_SERVING, "this agent is shutting down");
        let transport = self.transport.upgrade().ok_or_else(stopped)?;
        let version = AtomicU8::new(0);
        let note_version = |of_connection| {
            version.store(of_connection, Ordering::Relaxed);
            payload.clone()
        };
        let (to, within) = (Peer { address, node }, within.min(REQUEST_TIMEOUT_MAX));
        let result =
            transport.call_versioned(&to, caller.class, Method(method), Payload::new(&note_version), within);
        let relayed = match result.await {
            Ok(response) => Relayed::Response(response),
            Err(CallError::Refused { refusal: RequestRefusal { code, text }, .. }) => {
                Relayed::Refused { code, text }
            }
            Err(error @ CallError::Unknown { .. }) => Relayed::Unknown(error.reason()),
            Err(error) => Relayed::NotSent(error.reason()),
        };
        Ok(codec::encode_for(caller.version, &(relayed, version.load(Ordering::Relaxed))).into())
    }
}

impl Handler for RelayHandler {
    fn handle<'a>(
        &'a self,
        caller: &'a Caller,
        method: Method,
        payload: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, RequestRefusal>> {
        match method {
            RELAY => Box::pin(self.relay(caller, payload)),
            _ => self.handler.handle(caller, method, payload),
        }
    }

    fn admit(&self, caller: &Caller) -> Result<(), RequestRefusal> {
        self.handler.admit(caller)
    }

    fn disconnected(&self, caller: &Caller) {
        self.handler.disconnected(caller);
    }
}
