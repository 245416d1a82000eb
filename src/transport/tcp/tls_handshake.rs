//! The TLS handshake, and the certificate that the other side has shown in it.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use rustls::{CommonState, ServerConfig, pki_types::CertificateDer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream, server};

use super::{
    super::{
        Role,
        error::{AcceptError, NotSentReason},
        framed::until_next_multiple,
        handshake::MAGIC,
        security::{PeerIdentity, Security},
        tls::{self, ALPN, Certificate, ConnectionSide, Credentials, Tls},
    },
    first_byte::FirstByte,
    stream::{ByteStream, PeerCertificate, Reader, Stream, Writer, advise_credentials},
};
use crate::{
    runtime::{
        self,
        clock::{self, Clock as _, SystemClock},
        sleep,
    },
    types::{
        limits::{TLS_EXPIRY_REMINDER, TLS_RECHECK_EVERY, TLS_RELOAD_EVERY},
        user,
    },
};

const NOT_READ: &str = "the certificates were not read yet";
/// The answer to a TLS handshake is not that of an agent, with or without TLS.
const OTHER_PROTOCOL: &str = "the other side speaks another protocol, such as HTTP; give the port that the agent listens on (`listen`, --listen), not its HTTP port";

/// A certificate that was valid in the handshake.
pub(super) struct VerifiedCertificate {
    identity: PeerIdentity,
    chain: Vec<CertificateDer<'static>>,
    side: ConnectionSide,
    /// The last second in which the whole chain is valid, since 1970.
    expires: u64,
    tls: Tls,
    /// This side's credentials at the handshake.
    own_credentials: Arc<Credentials>,
}

impl VerifiedCertificate {
    fn new(
        tls: &Tls,
        own_credentials: Arc<Credentials>,
        connection: &CommonState,
        side: ConnectionSide,
    ) -> Result<Self, String> {
        let chain: Vec<_> = connection
            .peer_certificates()
            .unwrap_or_default()
            .iter()
            .cloned()
            .map(CertificateDer::into_owned)
            .collect();
        let end_entity = chain.first().ok_or("it has shown no certificate")?;
        let (role, name) = tls::identity_of(end_entity).ok_or(
            "its certificate names no agent: it needs exactly one URI leasehold://ROLE/NAME, as `leasehold certs issue` writes it",
        )?;
        let expires = chain.iter().map(|certificate| Certificate::from_der(certificate).expires.timestamp());
        let expires = expires.min().unwrap_or(0).try_into().unwrap_or(0);
        let identity = PeerIdentity { role, name };
        Ok(Self { identity, chain, side, expires, tls: tls.clone(), own_credentials })
    }

    pub(super) fn identity(&self) -> &PeerIdentity {
        &self.identity
    }

    pub(super) fn own_certificates_have_changed(&self) -> bool {
        self.tls.credentials().is_some_and(|credentials| !Arc::ptr_eq(&credentials, &self.own_credentials))
    }

    pub(super) async fn until_invalid(&self) -> String {
        let mut checked_with = self.own_credentials.clone();
        loop {
            // One wake-up checks all members. Clients keep their own moments, because thousands would have work at once.
            let pause = if self.identity.role == Role::Member {
                until_next_multiple(SystemClock.now(), TLS_RECHECK_EVERY)
            } else {
                TLS_RECHECK_EVERY
            };
            sleep(pause).await;

            let Some(credentials) = self.tls.credentials() else { continue };
            let has_expired = clock::wall_unix_ms() / 1_000 > self.expires;
            if Arc::ptr_eq(&credentials, &checked_with) && !has_expired {
                continue;
            }
            if let Err(error) = credentials.verify(&self.chain, self.side) {
                let PeerIdentity { role, name } = &self.identity;
                runtime::log_limited!(warn, peer = %name, %role, error, "closing a connection: the peer's certificate is no longer valid");
                return format!("the certificate of {} is no longer valid: {error}", user(name));
            }
            checked_with = credentials;
        }
    }
}

impl PeerCertificate {
    pub(super) fn certificate(&self) -> Option<Certificate> {
        let verified = self.0.as_ref()?;
        let expiry = verified.own_credentials.expiry_of(&verified.chain, verified.side);
        Some(expiry.certificate(verified.chain.first()?))
    }
}

/// A TLS stream that may end without a closing message.
///
/// TLS reports such an end as an error, because an attacker could cut off a part of the data. Here that does no harm:
/// every frame has its length, and a connection may be lost between two frames at any time.
struct EncryptedStream(TlsStream<Stream>);

impl ByteStream for EncryptedStream {
    fn into_split(self: Box<Self>) -> (Reader, Writer) {
        let (reader, writer) = tokio::io::split(*self);
        (Box::new(reader), Box::new(writer))
    }
}

impl AsyncRead for EncryptedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.get_mut().0).poll_read(cx, buffer) {
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            // If the callee refuses the caller's certificate, the caller gets the alert at its first read.
            Poll::Ready(Err(error)) if is_tls_error(&error) => {
                let description = tls::describe_connect_error(&error);
                Poll::Ready(Err(io::Error::new(io::ErrorKind::PermissionDenied, description)))
            }
            other => other,
        }
    }
}

impl AsyncWrite for EncryptedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().0).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_shutdown(cx)
    }
}

/// Makes the handshake as the answering side. The error is for the log.
pub(super) async fn accept(tls: &Tls, stream: Stream) -> Result<(Stream, PeerCertificate), AcceptError> {
    let credentials = tls.credentials().ok_or(NOT_READ)?;
    let stream = accept_with(tls, &credentials.server_config, stream).await?;
    let connection = stream.get_ref().1;
    check_protocol(connection)?;
    let peer = VerifiedCertificate::new(tls, credentials, connection, ConnectionSide::Caller)?;
    Ok((Box::new(EncryptedStream(TlsStream::Server(stream))), PeerCertificate(Some(peer))))
}

/// The same for HTTP. The caller may have no certificate.
#[cfg(feature = "http")]
pub(super) async fn accept_http(tls: &Tls, stream: Stream) -> Result<(Stream, PeerCertificate), AcceptError> {
    let credentials = tls.credentials().ok_or(NOT_READ)?;
    let stream = accept_with(tls, &credentials.http_config, stream).await?;
    let connection = stream.get_ref().1;
    let peer = match connection.peer_certificates() {
        None => None,
        Some(_) => Some(VerifiedCertificate::new(tls, credentials, connection, ConnectionSide::Caller)?),
    };
    Ok((Box::new(EncryptedStream(TlsStream::Server(stream))), PeerCertificate(peer)))
}

async fn accept_with(
    tls: &Tls,
    config: &Arc<ServerConfig>,
    stream: Stream,
) -> Result<server::TlsStream<Stream>, AcceptError> {
    let handshake = TlsAcceptor::from(config.clone()).accept(stream).into_fallible();
    let result = runtime::in_turns_or_beside(Box::pin(handshake)).await;
    match result.ok_or("the TLS handshake was interrupted")? {
        Ok(stream) => Ok(stream),
        Err((error, stream)) => {
            reload_after_failure(tls);
            let description = tls::describe_accept_error(&error);
            drain(stream).await;
            Err(description)
        }
    }
}

/// A peer without ALPN speaks another protocol.
fn check_protocol(connection: &CommonState) -> Result<(), String> {
    if connection.alpn_protocol() == Some(ALPN) {
        return Ok(());
    }
    Err("it uses TLS, but not for leasehold (it has another ALPN protocol)".to_owned())
}

/// Reads the rest of what the caller has sent. If it is left unread, the system resets the connection, and the caller
/// may lose the alert with the reason. The handshake timeout limits this.
async fn drain(mut stream: Stream) {
    let mut rest = [0; 4096];
    let _ = stream.shutdown().await;
    for _ in 0..16 {
        if !matches!(stream.read(&mut rest).await, Ok(1..)) {
            return;
        }
    }
}

/// Whether the two sides don't accept each other, or don't both speak TLS. Otherwise the connection was lost.
fn is_tls_error(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// Makes the handshake as the caller. That of a member doesn't wait behind those of clients, because all their renewals may need it.
///
/// If this side also speaks plaintext, an answer that is not TLS gives `None`, and no error.
pub(super) async fn connect(
    tls: &Tls,
    stream: Stream,
    role: Role,
    security: &Security,
) -> Result<Option<(Stream, PeerCertificate)>, NotSentReason> {
    let refused = |detail| NotSentReason::Tls { detail };
    // The files may have been renewed at the last moment.
    if tls.credentials().is_some_and(|it| it.has_expired()) && tls.may_reload_after_failure() {
        let tls = tls.clone();
        let _ = runtime::spawn_blocking(move || tls.reload_and_log()).await;
    }
    let credentials = tls.credentials().ok_or_else(|| refused(NOT_READ.to_owned()))?;

    let first_byte = FirstByte::default();
    let stream = first_byte.observe(stream);
    let handshake = TlsConnector::from(credentials.client_config.clone()).connect(tls::member_host(), stream);
    let result = if role == Role::Member { handshake.await } else { runtime::in_turns(handshake).await };
    match result {
        Ok(stream) => {
            let connection = stream.get_ref().1;
            let peer = check_protocol(connection)
                .and_then(|()| VerifiedCertificate::new(tls, credentials, connection, ConnectionSide::Callee))
                .map_err(refused)?;
            Ok(Some((Box::new(EncryptedStream(TlsStream::Client(stream))), PeerCertificate(Some(peer)))))
        }
        Err(error) => {
            reload_after_failure(tls);
            let has_no_tls = tls::has_answered_without_tls(&error);
            if has_no_tls && security.also_speaks_plaintext() {
                return Ok(None);
            }

            // An agent without TLS answers with a rejection of its own protocol. No secret helps with any other answer.
            if has_no_tls && first_byte.get() != Some(MAGIC[0]) {
                return Err(refused(OTHER_PROTOCOL.to_owned()));
            }

            if security.has_default_secret && tls::has_other_authority(&error) {
                return Err(refused(describe_missing_credentials(role)));
            }

            let detail = tls::describe_connect_error(&error);
            Err(if is_tls_error(&error) { refused(detail) } else { NotSentReason::Handshake { detail } })
        }
    }
}

fn describe_missing_credentials(own: Role) -> String {
    format!(
        "it doesn't have the default secret, which only processes with the same user and LEASEHOLD_LOCAL_DIR share; {}",
        advise_credentials(own)
    )
}

/// Reads the files again after a failed handshake: new certificates may be there already.
fn reload_after_failure(tls: &Tls) {
    if tls.may_reload_after_failure() {
        let tls = tls.clone();
        drop(runtime::spawn_blocking(move || tls.reload_and_log()));
    }
}

/// Reads the files again from time to time, and warns when this side's certificate expires soon. Runs for ever.
pub(super) async fn reload_certificates(tls: Tls) {
    let mut warned_at: Option<u64> = None;
    loop {
        let now = clock::wall_unix_ms();
        let is_due =
            warned_at.is_none_or(|at| u128::from(now.abs_diff(at)) >= TLS_EXPIRY_REMINDER.as_millis());
        if is_due && tls.warn_if_expiring() {
            warned_at = Some(now);
        }
        sleep(TLS_RELOAD_EVERY).await;
        let tls = tls.clone();
        let _ = runtime::spawn_blocking(move || tls.reload_and_log()).await;
    }
}
