//! The format of the handshake, in which both sides identify themselves. No I/O here.
//!
//! The caller sends a hello. The other side answers with a welcome or a rejection. All numbers are little endian:
//!
//! | bytes | content |
//! | --- | --- |
//! | 8 | [`MAGIC`] |
//! | 1 | 1 hello, 2 welcome, 3 rejection |
//! | 2, 2 | oldest and newest format version that the sender supports; in a welcome both are the chosen version |
//! | 4 | length of the body; with this header at most [`HANDSHAKE_BYTES_MAX`] |
//! | body | hello, welcome: fields, each a `u16` tag, a `u16` length and the value; rejection: a `u16` code and a text |
//!
//! This format never changes, so that any two program versions can at least explain to each other why they can't
//! connect. That is why it doesn't use the crate's codec, whose versions change. New fields can be added: a reader
//! skips unknown tags.
//!
//! Both sides use the newest version that both support. Other protocols (a browser, a port scanner, TLS) are detected by
//! their first eight bytes.

use std::ops::RangeInclusive;

use bytes::{Buf as _, BufMut as _, BytesMut};

use super::{
    Caller, ConnectionClass, LocalIdentity, Role,
    error::{NotSentReason, RejectionCode, describe_cluster_mismatch, sanitize},
};
use crate::{
    codec,
    types::{AgentName, ClusterId, ClusterName, NodeId, Rights, limits::HANDSHAKE_BYTES_MAX, user},
};

/// The first bytes of every message.
pub(super) const MAGIC: [u8; 8] = *b"leasehld";
/// The bytes before the body.
pub(super) const HEADER_BYTES: usize = 17;

const HELLO: u8 = 1;
const WELCOME: u8 = 2;
const REJECTION: u8 = 3;

const TAG_CLUSTER: u16 = 1;
const TAG_NODE: u16 = 2;
const TAG_ROLE: u16 = 3;
const TAG_AGENT: u16 = 4;
const TAG_CONNECTION_CLASS: u16 = 5;
const TAG_CLUSTER_NAME: u16 = 6;

/// The part of a message before its body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HandshakeHeader {
    kind: u8,
    pub(super) versions: RangeInclusive<u16>,
    pub(super) body_bytes: usize,
}

/// The bytes are not a valid handshake message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct MalformedHandshake(pub(super) String);

impl HandshakeHeader {
    pub(super) fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, MalformedHandshake> {
        let mut rest = &bytes[..];
        let mut magic = [0; MAGIC.len()];
        rest.copy_to_slice(&mut magic);
        if magic.starts_with(b"HTTP/") {
            let detail = "the first bytes are not those of a leasehold agent, but of an HTTP port";
            return Err(MalformedHandshake(detail.to_owned()));
        }
        if magic != MAGIC {
            let detail = "the first bytes are not those of a leasehold agent";
            return Err(MalformedHandshake(detail.to_owned()));
        }
        let kind = rest.get_u8();
        let (smallest, largest) = (rest.get_u16_le(), rest.get_u16_le());
        let body_bytes = usize::try_from(rest.get_u32_le()).unwrap_or(usize::MAX);
        if body_bytes > HANDSHAKE_BYTES_MAX - HEADER_BYTES {
            return Err(MalformedHandshake(format!(
                "a handshake message of {body_bytes} bytes, the most is {HANDSHAKE_BYTES_MAX}"
            )));
        }
        Ok(Self { kind, versions: smallest..=largest, body_bytes })
    }

    /// Splits a complete message into header and body.
    pub(super) fn split(message: &[u8]) -> Result<(Self, &[u8]), MalformedHandshake> {
        let Some((header, body)) = message.split_first_chunk() else {
            return Err(MalformedHandshake("a handshake message is incomplete".to_owned()));
        };
        Ok((Self::decode(header)?, body))
    }
}

fn encode_message(kind: u8, versions: &RangeInclusive<u16>, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
    bytes.put_slice(&MAGIC);
    bytes.put_u8(kind);
    bytes.put_u16_le(*versions.start());
    bytes.put_u16_le(*versions.end());
    // The longest body, a rejection with its bounded text, is far below the limit.
    bytes.put_u32_le(u32::try_from(body.len()).unwrap_or(u32::MAX));
    bytes.put_slice(body);
    bytes
}

/// The format version of release 0.3.0. Stored data, and single messages on such a connection, may have an older one.
pub(crate) const OLDEST_PEER_VERSION: u8 = 7;

/// The format versions that a program supports if it knows `newest`. A simulated program that writes old data only meets its own kind.
fn supported_versions(newest: u8) -> RangeInclusive<u16> {
    OLDEST_PEER_VERSION.min(newest).into()..=newest.into()
}

/// The newest version that both sides support.
fn common_version(ours: &RangeInclusive<u16>, theirs: &RangeInclusive<u16>) -> Option<u8> {
    let version = *ours.end().min(theirs.end());
    let is_common = ours.contains(&version) && theirs.contains(&version);
    u8::try_from(version).ok().filter(|_| is_common)
}

/// The fields of a hello or a welcome.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Fields {
    cluster: Option<ClusterId>,
    node: Option<NodeId>,
    role: Option<Role>,
    agent: Option<AgentName>,
    class: Option<ConnectionClass>,
    cluster_name: Option<ClusterName>,
}

impl Fields {
    fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        let mut put = |tag: u16, value: &[u8]| {
            body.put_u16_le(tag);
            // The longest value is an agent's name, whose length is bounded.
            body.put_u16_le(u16::try_from(value.len()).unwrap_or(u16::MAX));
            body.put_slice(value);
        };
        if let Some(cluster) = self.cluster {
            put(TAG_CLUSTER, &cluster.to_bits().to_le_bytes());
        }
        if let Some(node) = self.node {
            put(TAG_NODE, &node.to_bits().to_le_bytes());
        }
        if let Some(role) = self.role {
            let number = match role {
                Role::Member => 0,
                Role::Client => 1,
                Role::Reader => 2,
            };
            put(TAG_ROLE, &[number]);
        }
        if let Some(agent) = &self.agent {
            put(TAG_AGENT, agent.as_str().as_bytes());
        }
        if let Some(class) = self.class {
            put(TAG_CONNECTION_CLASS, &[class.number()]);
        }
        if let Some(name) = &self.cluster_name {
            put(TAG_CLUSTER_NAME, name.as_str().as_bytes());
        }
        body
    }

    fn decode(mut body: &[u8]) -> Result<Self, MalformedHandshake> {
        fn exact<const N: usize>(what: &str, value: &[u8]) -> Result<[u8; N], MalformedHandshake> {
            value
                .try_into()
                .map_err(|_| MalformedHandshake(format!("{what} has {} bytes instead of {N}", value.len())))
        }
        fn set<T>(what: &str, field: &mut Option<T>, value: T) -> Result<(), MalformedHandshake> {
            match field.replace(value) {
                None => Ok(()),
                Some(_) => Err(MalformedHandshake(format!("{what} is there twice"))),
            }
        }
        let mut fields = Self::default();
        while !body.is_empty() {
            if body.len() < 4 {
                return Err(MalformedHandshake("a field is incomplete".to_owned()));
            }
            let (tag, length) = (body.get_u16_le(), usize::from(body.get_u16_le()));
            let Some((value, rest)) = body.split_at_checked(length) else {
                return Err(MalformedHandshake(format!("field {tag} is incomplete")));
            };
            body = rest;
            match tag {
                TAG_CLUSTER => {
                    let id = ClusterId::from_bits(u128::from_le_bytes(exact("the cluster id", value)?));
                    set("the cluster id", &mut fields.cluster, id)?;
                }
                TAG_NODE => {
                    let id = NodeId::from_bits(u64::from_le_bytes(exact("the node id", value)?));
                    set("the node id", &mut fields.node, id)?;
                }
                TAG_ROLE => {
                    let role = match exact("the role", value)? {
                        [0] => Role::Member,
                        [1] => Role::Client,
                        [2] => Role::Reader,
                        [other] => return Err(MalformedHandshake(format!("role {other} is unknown"))),
                    };
                    set("the role", &mut fields.role, role)?;
                }
                TAG_AGENT => {
                    let text = std::str::from_utf8(value)
                        .map_err(|_| MalformedHandshake("the agent's name is not UTF-8".to_owned()))?;
                    let agent =
                        AgentName::new(text).map_err(|error| MalformedHandshake(error.to_string()))?;
                    set("the agent's name", &mut fields.agent, agent)?;
                }
                TAG_CONNECTION_CLASS => {
                    let [number] = exact("the connection class", value)?;
                    let Some(&class) = ConnectionClass::ALL.get(usize::from(number)) else {
                        return Err(MalformedHandshake(format!("connection class {number} is unknown")));
                    };
                    set("the connection class", &mut fields.class, class)?;
                }
                TAG_CLUSTER_NAME => {
                    let text = std::str::from_utf8(value)
                        .map_err(|_| MalformedHandshake("the cluster name is not UTF-8".to_owned()))?;
                    let name =
                        ClusterName::new(text).map_err(|error| MalformedHandshake(error.to_string()))?;
                    set("the cluster name", &mut fields.cluster_name, name)?;
                }
                // A field of a newer program.
                _ => {}
            }
        }
        Ok(fields)
    }
}

/// The first message of the caller.
pub(super) fn encode_hello(ours: &LocalIdentity, class: ConnectionClass) -> Vec<u8> {
    let fields = Fields {
        cluster: ours.cluster,
        node: ours.node,
        role: Some(ours.role),
        agent: Some(ours.agent.clone()),
        class: Some(class),
        cluster_name: ours.cluster_name.clone(),
    };
    encode_message(HELLO, &supported_versions(ours.version), &fields.encode())
}

/// The answer to a hello that is accepted.
pub(super) fn encode_welcome(ours: &LocalIdentity, version: u8) -> Vec<u8> {
    let fields = Fields {
        cluster: ours.cluster,
        node: ours.node,
        agent: Some(ours.agent.clone()),
        cluster_name: ours.cluster_name.clone(),
        ..Fields::default()
    };
    encode_message(WELCOME, &(version.into()..=version.into()), &fields.encode())
}

/// Why a connection is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {text}")]
pub(super) struct HandshakeRejection {
    pub(super) code: RejectionCode,
    pub(super) text: String,
}

impl HandshakeRejection {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut body = BytesMut::new();
        body.put_u16_le(self.code.number());
        body.put_slice(sanitize(&self.text).as_bytes());
        encode_message(REJECTION, &supported_versions(codec::newest_version()), &body)
    }
}

/// Refuses a caller that wants another cluster name than the agent has. A member also accepts an agent without one, so that a running
/// cluster can get a name.
fn check_cluster_name(
    (role, wanted): (Role, Option<&ClusterName>),
    found: Option<&ClusterName>,
) -> Result<(), HandshakeRejection> {
    let text = match (wanted.map(ClusterName::as_str), found.map(ClusterName::as_str)) {
        (Some(wanted), Some(found)) if wanted != found => format!(
            "the agent has the cluster name {found:?}, and the caller {wanted:?}; check the address, and the name (`cluster_name`, --cluster-name)"
        ),
        (Some(wanted), None) if role != Role::Member => format!(
            "the agent has no cluster name, and the caller has {wanted:?}; check the address, or give the agents that name first (`cluster_name`, --cluster-name)"
        ),
        _ => return Ok(()),
    };
    Err(HandshakeRejection { code: RejectionCode::Cluster, text })
}

/// Whether this is the hello of a client that has started before its cluster, and has the right cluster name.
pub(super) fn is_from_before_the_cluster(ours: &LocalIdentity, hello: &[u8]) -> bool {
    Fields::decode(hello).is_ok_and(|fields| {
        fields.cluster == Some(ClusterId::NONE)
            && check_cluster_name((Role::Client, fields.cluster_name.as_ref()), ours.cluster_name.as_ref())
                .is_ok()
    })
}

/// Decodes a hello and decides whether to accept it.
pub(super) fn check_hello(
    ours: &LocalIdentity,
    header: &HandshakeHeader,
    body: &[u8],
    remote: &str,
) -> Result<Caller, HandshakeRejection> {
    let reject = |code, text| Err(HandshakeRejection { code, text });
    let malformed = |MalformedHandshake(text)| HandshakeRejection { code: RejectionCode::Malformed, text };
    if header.kind != HELLO {
        let text = format!("expected a hello, found a message of kind {}", header.kind);
        return reject(RejectionCode::Malformed, text);
    }
    // Checked before the fields, which may have another meaning in other versions.
    let versions = supported_versions(ours.version);
    let Some(version) = common_version(&versions, &header.versions) else {
        return reject(
            RejectionCode::Version,
            format!(
                "this agent supports the format versions {} to {}, the caller {} to {}; upgrade the older program",
                versions.start(),
                versions.end(),
                header.versions.start(),
                header.versions.end()
            ),
        );
    };
    let fields = Fields::decode(body).map_err(malformed)?;
    let (Some(role), Some(agent), Some(class)) = (fields.role, fields.agent, fields.class) else {
        let text = "the role, the agent's name or the connection class is missing";
        return reject(RejectionCode::Malformed, text.to_owned());
    };
    if role == Role::Member && fields.node.is_none() {
        return reject(RejectionCode::Malformed, "a member without a node id".to_owned());
    }
    check_cluster_name((role, fields.cluster_name.as_ref()), ours.cluster_name.as_ref())?;
    if let (Some(ours), Some(theirs)) = (ours.cluster, fields.cluster)
        && ours != theirs
    {
        let caller = format!("the caller ({})", user(&agent));
        let is_outdated = theirs.is_earlier_generation(ours);
        let code = if is_outdated { RejectionCode::OutdatedGeneration } else { RejectionCode::Cluster };
        return reject(code, describe_cluster_mismatch(("this agent", ours), (&caller, theirs)));
    }
    // With TLS, the certificate's role replaces this.
    let rights = Rights::of_role(if role == Role::Reader { Role::Reader } else { Role::Member });
    let caller = Caller {
        cluster: fields.cluster,
        node: fields.node,
        role,
        rights,
        agent,
        class,
        version,
        remote: remote.to_owned(),
    };
    Ok(caller)
}

/// The agent's name in a hello. `None` if the message is still incomplete. For a proxy between two agents.
#[cfg(all(feature = "chaos", feature = "test-support"))]
pub(crate) fn agent_in_hello(message: &[u8]) -> Result<Option<AgentName>, MalformedHandshake> {
    if message.len() < HEADER_BYTES {
        return Ok(None);
    }
    let (header, rest) = HandshakeHeader::split(message)?;
    let Some(body) = rest.get(..header.body_bytes) else { return Ok(None) };
    Ok(Fields::decode(body)?.agent)
}

/// The agent that has accepted a connection, as it said in its welcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Callee {
    pub(super) cluster: Option<ClusterId>,
    pub(super) node: Option<NodeId>,
    pub(super) agent: AgentName,
    /// The format version that both sides use.
    pub(super) version: u8,
}

/// Decodes the answer to a hello.
pub(super) fn check_reply(
    ours: &LocalIdentity,
    header: &HandshakeHeader,
    body: &[u8],
) -> Result<Callee, NotSentReason> {
    let failed = |detail| NotSentReason::Handshake { detail };
    match header.kind {
        WELCOME => {}
        REJECTION => {
            let mut body = body;
            let code = if body.len() >= 2 { body.get_u16_le() } else { 0 };
            let text = sanitize(&String::from_utf8_lossy(body));
            return Err(NotSentReason::Rejected { code: RejectionCode::from_number(code), text });
        }
        other => return Err(failed(format!("expected a welcome, found a message of kind {other}"))),
    }
    let (start, chosen) = (*header.versions.start(), *header.versions.end());
    let is_offered = start == chosen && supported_versions(ours.version).contains(&chosen);
    let Some(version) = u8::try_from(chosen).ok().filter(|_| is_offered) else {
        return Err(failed(format!("it chose format version {chosen}, which was not offered")));
    };
    let fields = Fields::decode(body).map_err(|error| failed(error.0))?;
    let Some(agent) = fields.agent else { return Err(failed("the agent's name is missing".to_owned())) };
    check_cluster_name((ours.role, ours.cluster_name.as_ref()), fields.cluster_name.as_ref())
        .map_err(|HandshakeRejection { code, text }| NotSentReason::Rejected { code, text })?;
    // The other side has checked this too. Mixing two clusters would destroy data, so both sides check it.
    if let (Some(ours), Some(theirs)) = (ours.cluster, fields.cluster)
        && ours != theirs
    {
        return Err(NotSentReason::WrongCluster { ours, theirs });
    }
    Ok(Callee { cluster: fields.cluster, node: fields.node, agent, version })
}

#[cfg(test)]
#[path = "tests/handshake.rs"]
mod tests;
