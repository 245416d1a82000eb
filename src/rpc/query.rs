//! [`Query`]: the questions that release 0.1.1 and older ones don't know. They have a method of their own, which those refuse, so
//! they need no new format version. Append variants, never move or remove one.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{ClusterHealth, RequestError, Slowdown, code};
use crate::{
    codec,
    state_machine::HolderInfo,
    transport::{CallError, ConnectionClass, Method, Payload, Peer, Transport, error::NoResponseReason},
    types::{LeaseId, Name, NodeId},
};

/// A [`Query`] to any agent.
pub(crate) const QUERY: Method = Method(20);

/// An older agent takes an unknown method for one of Raft, which a client may not call. And it can't decode a later variant.
const UNKNOWN: [u16; 3] = [code::NO_SUCH_METHOD, code::NOT_PERMITTED, code::MALFORMED];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Query {
    /// Asks an agent what it finds slow.
    Slowdowns,
    /// Asks for the lease that this id holds. Linearizable. Needs the role `member`.
    Lease(LeaseId),
    /// Asks how safe the cluster is. An agent forwards it to its leader, once. Since release 0.1.4.
    Health { is_forwarded: bool },
    /// The same, with the fields that the encoding of [`ClusterHealth`] lacks. Since release 0.1.7.
    HealthWithRisks { is_forwarded: bool },
    /// Asks a member for its [`MemberProfile`]. Needs the role `member`. Since release 0.1.7.
    Profile,
    /// As [`HealthWithRisks`](Self::HealthWithRisks), with the zones. Since release 0.1.8.
    HealthWithZones { is_forwarded: bool },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum QueryReply {
    Slowdowns(Vec<Slowdown>),
    Lease(Result<Option<(Name, HolderInfo)>, RequestError>),
    Health(Result<ClusterHealth, RequestError>),
    HealthWithRisks {
        health: ClusterHealth,
        survives_zone_loss: Option<bool>,
        warnings: Vec<String>,
    },
    Profile(MemberProfile),
    HealthWithZones {
        health: ClusterHealth,
        survives_zone_loss: Option<bool>,
        warnings: Vec<String>,
        zones: BTreeMap<NodeId, String>,
        zone_votes: BTreeMap<String, usize>,
    },
}

impl QueryReply {
    /// The reply to [`Query::HealthWithRisks`].
    pub(crate) fn with_risks(health: Result<ClusterHealth, RequestError>) -> Self {
        let Ok(mut health) = health else { return Self::Health(health) };
        let warnings = std::mem::take(&mut health.warnings);
        Self::HealthWithRisks { survives_zone_loss: health.survives_zone_loss.take(), warnings, health }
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
    pub(crate) is_founder: bool,
    pub(crate) expect: Option<usize>,
}

impl MemberProfile {
    /// Asks on the connection for Raft, so that a new leader opens no second one to each member. `None` if the member has an older
    /// release.
    pub(crate) async fn ask(
        transport: &dyn Transport,
        address: &str,
        node: NodeId,
        within: Duration,
    ) -> Result<Option<Self>, CallError> {
        let to = Peer { address: address.to_owned(), node: Some(node) };
        match call_peer(transport, to, ConnectionClass::Control, QUERY, &Query::Profile, within, &UNKNOWN)
            .await?
        {
            Some(QueryReply::Profile(profile)) => Ok(Some(profile)),
            _ => Ok(None),
        }
    }
}

impl ClusterHealth {
    /// Asks the agent at this address for as much as its release tells. `None` if it has release 0.1.3 or an older one.
    pub(crate) async fn ask(
        transport: &dyn Transport,
        address: &str,
        is_forwarded: bool,
        within: Duration,
    ) -> Result<Option<Self>, RequestError> {
        for query in [
            Query::HealthWithZones { is_forwarded },
            Query::HealthWithRisks { is_forwarded },
            Query::Health { is_forwarded },
        ] {
            match query.ask(transport, address, within).await.map_err(|error| RequestError::from(&error))? {
                Some(QueryReply::HealthWithZones {
                    health,
                    survives_zone_loss,
                    warnings,
                    zones,
                    zone_votes,
                }) => {
                    return Ok(Some(Self { survives_zone_loss, zones, zone_votes, warnings, ..health }));
                }
                Some(QueryReply::HealthWithRisks { health, survives_zone_loss, warnings }) => {
                    return Ok(Some(Self { survives_zone_loss, warnings, ..health }));
                }
                Some(QueryReply::Health(health)) => return health.map(Some),
                _ => {}
            }
        }
        Ok(None)
    }
}

impl Query {
    /// Asks the agent at this address, once. `None` if it has an older release.
    pub(crate) async fn ask(
        self,
        transport: &dyn Transport,
        address: &str,
        within: Duration,
    ) -> Result<Option<QueryReply>, CallError> {
        call_unless_refused(transport, address, QUERY, &self, within, &UNKNOWN).await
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
    call_peer(transport, to, ConnectionClass::Request, method, question, within, codes).await
}

async fn call_peer<Q: Serialize + Sync, R: DeserializeOwned>(
    transport: &dyn Transport,
    to: Peer,
    class: ConnectionClass,
    method: Method,
    question: &Q,
    within: Duration,
    codes: &[u16],
) -> Result<Option<R>, CallError> {
    let encode_for = |version| Bytes::from(codec::encode_for(version, question));
    match transport.call_versioned(&to, class, method, Payload::new(&encode_for), within).await {
        Ok(reply) => codec::decode(&reply).map(Some).map_err(|error| CallError::Unknown {
            address: to.address,
            reason: NoResponseReason::Failed { detail: error.to_string() },
        }),
        Err(CallError::Refused { refusal, .. }) if codes.contains(&refusal.code) => Ok(None),
        Err(error) => Err(error),
    }
}
