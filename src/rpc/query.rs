//! [`Query`]: questions with a method of their own. An agent refuses one that it can't decode, so a new one needs no format version.
//! Append variants, never move or remove one.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Cause, ClusterHealth, RequestError, Slowdown};
use crate::{
    codec,
    state_machine::HolderInfo,
    transport::{CallError, ConnectionClass, Method, Payload, Peer, Transport, error::NoResponseReason},
    types::{LeaseId, Name, NodeId},
};

/// A [`Query`] to any agent.
pub(crate) const QUERY: Method = Method(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Query {
    /// Asks an agent what it finds slow.
    Slowdowns,
    /// Asks for the lease that this id holds. Linearizable. Needs the role `member`.
    Lease(LeaseId),
    /// Only keeps its position.
    Health { is_forwarded: bool },
    /// The same.
    HealthWithRisks { is_forwarded: bool },
    /// Asks a member for its [`MemberProfile`]. Needs the role `member`.
    Profile,
    /// Asks how safe the cluster is. An agent forwards it to its leader, once.
    HealthWithZones { is_forwarded: bool },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum QueryReply {
    Slowdowns(Vec<Slowdown>),
    Lease(Result<Option<(Name, HolderInfo)>, RequestError>),
    /// Only for the failure of [`Query::HealthWithZones`].
    Health(Result<ClusterHealth, RequestError>),
    /// Only keeps its position.
    HealthWithRisks {
        health: ClusterHealth,
        survives_zone_loss: Option<bool>,
        warnings: Vec<String>,
    },
    Profile(MemberProfile),
    /// With the fields that the encoding of [`ClusterHealth`] lacks.
    HealthWithZones {
        health: ClusterHealth,
        survives_zone_loss: Option<bool>,
        warnings: Vec<String>,
        zones: BTreeMap<NodeId, String>,
        zone_votes: BTreeMap<String, usize>,
    },
}

impl QueryReply {
    /// The failure of a query that has got the reply to another one.
    pub(crate) fn unexpected() -> RequestError {
        RequestError::Unavailable(Cause::UnexpectedResponse.with("the reply belongs to another question"))
    }

    /// The reply to [`Query::HealthWithZones`].
    pub(crate) fn with_zones(health: Result<ClusterHealth, RequestError>) -> Self {
        let Ok(mut health) = health else { return Self::Health(health) };
        Self::HealthWithZones {
            survives_zone_loss: health.survives_zone_loss.take(),
            warnings: std::mem::take(&mut health.warnings),
            zones: std::mem::take(&mut health.zones),
            zone_votes: std::mem::take(&mut health.zone_votes),
            health,
        }
    }
}

/// The settings of a member that the leader needs, and that the membership lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberProfile {
    pub(crate) zone: Option<String>,
    /// Only a part of the format.
    pub(crate) is_founder: bool,
    pub(crate) expect: Option<usize>,
}

impl MemberProfile {
    /// Asks on the connection for Raft, so that a new leader opens no second one to each member.
    pub(crate) async fn ask(
        transport: &dyn Transport,
        address: &str,
        node: NodeId,
        within: Duration,
    ) -> Option<Self> {
        let to = Peer { address: address.to_owned(), node: Some(node) };
        match call_peer(transport, to, ConnectionClass::Control, QUERY, &Query::Profile, within).await {
            Ok(QueryReply::Profile(profile)) => Some(profile),
            _ => None,
        }
    }
}

impl ClusterHealth {
    /// Asks the agent at this address, once.
    pub(crate) async fn ask(
        transport: &dyn Transport,
        address: &str,
        is_forwarded: bool,
        within: Duration,
    ) -> Result<Self, RequestError> {
        match (Query::HealthWithZones { is_forwarded }).ask(transport, address, within).await? {
            QueryReply::HealthWithZones { health, survives_zone_loss, warnings, zones, zone_votes } => {
                Ok(Self { survives_zone_loss, zones, zone_votes, warnings, ..health })
            }
            QueryReply::Health(Err(failure)) => Err(failure),
            _ => Err(QueryReply::unexpected()),
        }
    }
}

impl Query {
    /// Asks the agent at this address, once.
    pub(crate) async fn ask(
        self,
        transport: &dyn Transport,
        address: &str,
        within: Duration,
    ) -> Result<QueryReply, RequestError> {
        call_method(transport, address, QUERY, &self, within)
            .await
            .map_err(|error| RequestError::from(&error))
    }
}

/// Calls a method once, and decodes its answer. Cancel-safe.
pub(crate) async fn call_method<Q: Serialize + Sync, R: DeserializeOwned>(
    transport: &dyn Transport,
    address: &str,
    method: Method,
    question: &Q,
    within: Duration,
) -> Result<R, CallError> {
    let to = Peer { address: address.to_owned(), node: None };
    call_peer(transport, to, ConnectionClass::Request, method, question, within).await
}

async fn call_peer<Q: Serialize + Sync, R: DeserializeOwned>(
    transport: &dyn Transport,
    to: Peer,
    class: ConnectionClass,
    method: Method,
    question: &Q,
    within: Duration,
) -> Result<R, CallError> {
    let encode_for = |version| Bytes::from(codec::encode_for(version, question));
    let reply = transport.call_versioned(&to, class, method, Payload::new(&encode_for), within).await?;
    codec::decode(&reply).map_err(|error| CallError::Unknown {
        address: to.address,
        reason: NoResponseReason::Failed { detail: error.to_string() },
    })
}
