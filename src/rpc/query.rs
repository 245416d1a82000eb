//! [`Query`]: the questions that release 0.1.1 and older ones don't know. They have a method of their own, which those refuse, so
//! they need no new format version. Append variants, never move or remove one.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{ClusterHealth, RequestError, Slowdown, code};
use crate::{
    codec,
    state_machine::HolderInfo,
    transport::{CallError, ConnectionClass, Method, Payload, Peer, Transport, error::NoResponseReason},
    types::{LeaseId, Name},
};

/// A [`Query`] to any agent.
pub(crate) const QUERY: Method = Method(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Query {
    /// Asks an agent what it finds slow.
    Slowdowns,
    /// Asks for the lease that this id holds. Linearizable. Needs the role `member`.
    Lease(LeaseId),
    /// Asks how safe the cluster is. An agent forwards it to its leader, once. Since release 0.1.4.
    Health { is_forwarded: bool },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum QueryReply {
    Slowdowns(Vec<Slowdown>),
    Lease(Result<Option<(Name, HolderInfo)>, RequestError>),
    Health(Result<ClusterHealth, RequestError>),
}

impl Query {
    /// Asks the agent at this address, once. `None` if it has an older release.
    pub(crate) async fn ask(
        self,
        transport: &dyn Transport,
        address: &str,
        within: Duration,
    ) -> Result<Option<QueryReply>, CallError> {
        // An older agent takes an unknown method for one of Raft, which a client may not call. And it can't decode a later variant.
        let unknown = [code::NO_SUCH_METHOD, code::NOT_PERMITTED, code::MALFORMED];
        call_unless_refused(transport, address, QUERY, &self, within, &unknown).await
    }
}

/// Calls a method once, and decodes its answer. `None` if the agent refuses it with one of these codes. Cancel-safe.
pub(super) async fn call_unless_refused<Q: Serialize + Sync, R: DeserializeOwned>(
    transport: &dyn Transport,
    address: &str,
    method: Method,
    question: &Q,
    within: Duration,
    codes: &[u16],
) -> Result<Option<R>, CallError> {
    let to = Peer { address: address.to_owned(), node: None };
    let encode_for = |version| Bytes::from(codec::encode_for(version, question));
    match transport
        .call_versioned(&to, ConnectionClass::Request, method, Payload::new(&encode_for), within)
        .await
    {
        Ok(reply) => codec::decode(&reply).map(Some).map_err(|error| CallError::Unknown {
            address: to.address,
            reason: NoResponseReason::Failed { detail: error.to_string() },
        }),
        Err(CallError::Refused { refusal, .. }) if codes.contains(&refusal.code) => Ok(None),
        Err(error) => Err(error),
    }
}
