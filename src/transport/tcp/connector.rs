//! Makes a connection to an address: resolves its name, and makes the handshake with the first host that answers.
//!
//! A name can have several hosts, and some of them may be silent: an old address, or IPv6 without a route. So the next
//! host is tried when the last one has failed or has been silent for a moment, as in RFC 8305 ("happy eyeballs").
//! Hosts that answer but are no agents of the cluster count as failed, too.

use std::{future::pending, io, net::SocketAddr, time::Duration};

use async_trait::async_trait;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::{io::AsyncWriteExt as _, net::lookup_host};

use super::{
    super::{
        ConnectionClass, LocalIdentity, Role,
        error::{NotSentReason, RejectionCode},
        framed::{self, HandshakeReadError},
        handshake::{self, Callee},
    },
    TcpContext, TcpSettings,
    stream::{self, PeerCertificate, Stream},
};
use crate::{
    config::split_address,
    runtime::{BoxFuture, Either, Stopwatch, select2, sleep, timeout},
};

/// How long a host may be silent until the next one is tried as well. The shortest time that RFC 8305 recommends.
const HOST_DELAY: Duration = Duration::from_millis(100);

/// Finds the hosts of an address.
#[async_trait]
pub(crate) trait Resolver: std::fmt::Debug + Send + Sync {
    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>>;
}

/// The resolver of the operating system.
#[derive(Debug)]
pub(crate) struct SystemResolver;

#[async_trait]
impl Resolver for SystemResolver {
    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Ok(lookup_host((host, port)).await?.collect())
    }
}

impl TcpSettings {
    /// The hosts of this address, as the name service lists them now. There is at least one.
    pub(crate) async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        if has_name(address) {
            self.lookups.fresh(address, || self.look_up(address)).await
        } else {
            self.look_up(address).await
        }
    }

    /// The same for any network.
    pub(super) async fn hosts(&self, address: &str) -> io::Result<Vec<String>> {
        if self.is_tcp() { self.resolve(address).await.map(as_texts) } else { Ok(vec![address.to_owned()]) }
    }

    fn look_up(&self, address: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let (resolver, address) = (self.resolver.clone(), address.to_owned());
        Box::pin(async move {
            let (host, port) = split_address(&address)
                .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "it is not host:port"))?;
            let hosts = resolver.resolve(host, port).await?;
            if hosts.is_empty() {
                return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
            }
            Ok(hosts)
        })
    }
}

pub(super) fn as_texts(hosts: Vec<SocketAddr>) -> Vec<String> {
    hosts.iter().map(ToString::to_string).collect()
}

fn has_name(address: &str) -> bool {
    address.parse::<SocketAddr>().is_err()
}

/// A stream after the handshake.
pub(super) struct Connected {
    pub(super) stream: Stream,
    pub(super) certificate: PeerCertificate,
    pub(super) callee: Callee,
    /// This side's identity in the handshake.
    pub(super) identity: LocalIdentity,
    /// For the dial and the handshake.
    pub(super) connect_time: Duration,
}

/// Connects to an address and makes the handshake.
pub(super) async fn connect(
    shared: &TcpContext,
    address: &str,
    class: ConnectionClass,
) -> Result<Connected, NotSentReason> {
    let settings = &shared.settings;
    let unresolved = |error: io::Error| NotSentReason::Unresolved { detail: error.to_string() };
    let cluster = shared.identity.borrow().cluster;
    if cluster.is_some() && settings.is_tcp() && has_name(address) {
        let found = settings.lookups.for_connection(address, || settings.look_up(address)).await;
        let (hosts, are_old) = found.map_err(unresolved)?;
        match connect_to_any(shared, address, as_texts(hosts), class).await {
            // Whoever has the old address now says nothing about the name.
            Ok(connected) if are_old && connected.callee.cluster != cluster => {}
            Err(reason) if are_old && !reason.is_unreachable() => {}
            result => return result,
        }
    }
    connect_to_any(shared, address, settings.hosts(address).await.map_err(unresolved)?, class).await
}

async fn connect_to_any(
    shared: &TcpContext,
    address: &str,
    hosts: Vec<String>,
    class: ConnectionClass,
) -> Result<Connected, NotSentReason> {
    let mut hosts = hosts.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure: Option<NotSentReason> = None;
    loop {
        attempts.extend(hosts.next().map(|host| connect_to(shared, address, host, class)));
        let has_more = hosts.len() > 0;
        let delay = async { if has_more { sleep(HOST_DELAY).await } else { pending().await } };
        match select2(attempts.next(), delay).await {
            Either::First(Some(Ok(connected))) => {
                let Callee { agent, node, version, .. } = &connected.callee;
                tracing::debug!(address, ?class, peer = %agent, ?node, version, "connected");
                return Ok(connected);
            }
            Either::First(Some(Err(reason))) => {
                // The reason of a host that answered says more than the silence of others.
                failure = Some(failure.filter(|first| !first.is_unreachable()).unwrap_or(reason));
            }
            Either::First(None) => {
                let unresolved =
                    || NotSentReason::Unresolved { detail: "the name has no address".to_owned() };
                return Err(failure.unwrap_or_else(unresolved));
            }
            Either::Second(()) => {}
        }
    }
}

/// Connects to a host of this address, and makes the handshake.
async fn connect_to(
    shared: &TcpContext,
    address: &str,
    host: String,
    class: ConnectionClass,
) -> Result<Connected, NotSentReason> {
    let TcpContext { settings, identity, .. } = shared;
    let security = &settings.security;
    let unreachable = |detail: String| NotSentReason::Unreachable { detail };
    // No address of another network counts as loopback.
    let ip = host.parse().ok().filter(|_| settings.is_tcp()).map(|host: SocketAddr| host.ip());
    if !security.permits_connecting_to(ip) {
        let detail = "it is on another machine, and this side has no credentials; give it the secret (`secret`, --secret-file or LEASEHOLD_SECRET) or certificates (`tls`, --tls-ca, --tls-cert and --tls-key), or permit plaintext (`danger_plaintext`, --danger-plaintext)";
        return Err(unreachable(detail.to_owned()));
    }
    let (within, began) = (settings.connect_timeout, Stopwatch::start());
    let stream = timeout(within, settings.network.dial(&host)).await;
    let stream = stream.map_err(|_| NotSentReason::ConnectTimedOut { within })?;
    let stream = stream.map_err(|error| unreachable(error.to_string()))?;
    let dial_time = began.elapsed();
    if settings.is_tcp() {
        // The other kernel answers this, also while its process is busy or stopped.
        shared.round_trip.note(dial_time);
    }

    let open = shared.handshakes.begin(address);
    let identity = identity.borrow().clone();
    let within = settings.handshake_timeout;
    let failed = |detail| NotSentReason::Handshake { detail };
    let handshake = async {
        let (mut stream, certificate) = stream::connect(settings, &host, stream, identity.role).await?;
        let class = if settings.is_short_lived { ConnectionClass::OF_SHORT_LIVED_CLIENT } else { class };
        let (hello, sent) = (handshake::encode_hello(&identity, class), Stopwatch::start());
        stream.write_all(&hello).await.map_err(|error| failed(error.to_string()))?;
        stream.flush().await.map_err(|error| failed(error.to_string()))?;
        let reply = framed::read_handshake_message(&mut stream).await;
        let (header, body) = reply.map_err(|error| match error {
            HandshakeReadError::Io(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                NotSentReason::Tls { detail: error.to_string() }
            }
            other => failed(other.to_string()),
        })?;
        if !settings.is_tcp() {
            // A dial may take several round trips, or none if it opens a stream in a connection that exists. Callers allow five.
            shared.round_trip.note(sent.elapsed().max(dial_time / 4));
        }
        let callee = handshake::check_reply(&identity, &header, &body)?;
        if let Some(certified) = certificate.identity() {
            // Only members answer calls.
            certified.check(Role::Member, &callee.agent, security).map_err(failed)?;
        }
        open.succeed();
        Ok((stream, certificate, callee))
    };
    let (stream, certificate, callee) = timeout(within, handshake)
        .await
        .unwrap_or_else(|_| Err(failed(format!("no answer to the hello within {within:?}"))))
        .map_err(|reason| match reason {
            // The agent can't tell a ticket from a certificate, and doesn't know its file.
            NotSentReason::Tls { detail } => {
                NotSentReason::Tls { detail: security.describe_expiry().unwrap_or(detail) }
            }
            // Only this side knows which settings it has.
            NotSentReason::Rejected { code: code @ RejectionCode::Tls, .. } if !security.is_tls() => {
                NotSentReason::Rejected { code, text: describe_missing_tls(identity.role) }
            }
            reason => reason,
        })?;
    Ok(Connected { stream, certificate, callee, identity, connect_time: began.elapsed() })
}

fn describe_missing_tls(own: Role) -> String {
    let remedy = stream::advise_credentials(own);
    format!(
        "it speaks TLS, and this side does not; {remedy}, in place of `danger_plaintext` (--danger-plaintext)"
    )
}
