//! The byte stream of a connection, with or without TLS.
//!
//! If only one side uses TLS, the connection fails, and both sides must learn why. The first byte shows which protocol
//! the caller speaks: 22 starts a TLS handshake, a letter starts a hello. The answering side then sends a plaintext
//! rejection. A caller that uses TLS can't read it, but recognizes that it is not TLS.
//!
//! While a cluster moves from plaintext to a secret, a side can speak both. As a caller it tries TLS first.

use std::future::poll_fn;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::{
    super::{
        error::{AcceptError, NotSentReason, RejectionCode},
        framed,
        handshake::HandshakeRejection,
        security::{CurrentPermissions, PeerIdentity, Security},
    },
    TcpSettings,
    network::RawStream,
    tls_handshake::{self, VerifiedCertificate},
};
use crate::{
    runtime::{Either, select2},
    types::{Rights, Role, user},
};

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 22;

const ONLY_CALLER_USES_TLS: &str = "the caller speaks TLS, this agent does not; give both the same secret (`secret`, --secret-file or LEASEHOLD_SECRET) or certificates (`tls`, --tls-ca, --tls-cert and --tls-key), or let the caller permit plaintext, too (`danger_plaintext`, --danger-plaintext)";
const ONLY_AGENT_USES_TLS: &str =
    "this agent speaks TLS, the caller does not; give the caller the secret, a ticket or certificates";

pub(crate) type Stream = Box<dyn ByteStream>;
pub(crate) type Reader = Box<dyn AsyncRead + Send + Unpin>;
pub(crate) type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// A stream that can be read and written.
pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Splits the stream into its two directions. The connection is closed when both are dropped.
    fn into_split(self: Box<Self>) -> (Reader, Writer);
}

/// The certificate of the other side. `None` without TLS.
pub(crate) struct PeerCertificate(pub(super) Option<VerifiedCertificate>);

impl PeerCertificate {
    pub(crate) fn identity(&self) -> Option<&PeerIdentity> {
        self.0.as_ref().map(VerifiedCertificate::identity)
    }

    /// Waits until the certificate is no longer valid, or has other rights than these. Returns the reason. Never returns
    /// without a certificate.
    pub(crate) async fn until_refused(&self, permissions: &CurrentPermissions, rights: &Rights) -> String {
        let Some(certificate) = &self.0 else { return std::future::pending().await };
        let identity = certificate.identity();
        let changed = permissions.until(|present| identity.rights(present).as_ref() != Ok(rights));
        match select2(certificate.until_invalid(), changed).await {
            Either::First(reason) => reason,
            Either::Second(()) => {
                let PeerIdentity { role, name } = identity;
                tracing::info!(peer = %name, %role, "closing a connection: the permissions of the peer have changed");
                format!("the permissions of {} have changed", user(name))
            }
        }
    }

    /// Whether this side has loaded new certificates since the handshake, so that it should connect again.
    pub(super) fn own_certificates_have_changed(&self) -> bool {
        self.0.as_ref().is_some_and(VerifiedCertificate::own_certificates_have_changed)
    }
}

/// Detects whether the caller uses TLS, and makes the TLS handshake. The error is for the log. The caller gets it, too,
/// if it can read it.
pub(super) async fn accept(
    security: &Security,
    mut stream: Box<dyn RawStream>,
) -> Result<(Stream, PeerCertificate), AcceptError> {
    let first = poll_fn(|cx| stream.poll_peek(cx)).await.map_err(|error| AcceptError::of_io(&error))?;
    if first.ok_or_else(AcceptError::caller_has_left)? != TLS_HANDSHAKE {
        if !security.is_tls() || security.also_speaks_plaintext() {
            return Ok((stream, PeerCertificate(None)));
        }
        // Other protocols than ours get no answer.
        framed::read_handshake_message(&mut stream).await.map_err(|error| error.to_string())?;
        return Err(reject(&mut stream, ONLY_AGENT_USES_TLS).await);
    }
    if let Some(tls) = &security.tls {
        return tls_handshake::accept(tls, stream).await;
    }
    // If bytes are left unread, the system resets the connection, and the caller may lose the rejection.
    let mut hello = [0; 4096];
    let _ = stream.read(&mut hello).await;
    Err(reject(&mut stream, ONLY_CALLER_USES_TLS).await)
}

/// Accepts a connection for HTTP. With TLS, the caller may have no certificate. The error is for the log.
#[cfg(feature = "http")]
pub(crate) async fn accept_http(
    security: &Security,
    mut stream: super::HttpSocket,
    permits_plaintext: bool,
) -> Result<(Stream, PeerCertificate), String> {
    const NO_TLS: &str = "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
                          this port uses TLS: write https:// instead of http://\n";
    let Some(tls) = &security.tls else { return Ok((Box::new(stream), PeerCertificate(None))) };
    let first = poll_fn(|cx| stream.poll_peek(cx)).await.map_err(|error| error.to_string())?;
    if first.is_some_and(|first| first != TLS_HANDSHAKE) {
        if permits_plaintext {
            return Ok((Box::new(stream), PeerCertificate(None)));
        }
        // If bytes are left unread, the system resets the connection, and the caller may lose the answer.
        let _ = stream.read(&mut [0; 4096]).await;
        let _ = stream.write_all(NO_TLS.as_bytes()).await;
        let _ = stream.shutdown().await;
        return Err("the caller speaks HTTP without TLS".to_owned());
    }
    tls_handshake::accept_http(tls, Box::new(stream)).await.map_err(|error| error.reason)
}

async fn reject(stream: &mut Box<dyn RawStream>, text: &str) -> AcceptError {
    let rejection = HandshakeRejection { code: RejectionCode::Tls, text: text.to_owned() };
    if stream.write_all(&rejection.encode()).await.is_ok() {
        let _ = stream.shutdown().await;
    }
    rejection.to_string().into()
}

/// Makes the TLS handshake as the caller, if this side uses TLS.
pub(super) async fn connect(
    TcpSettings { security, network, .. }: &TcpSettings,
    host: &str,
    stream: Box<dyn RawStream>,
    role: Role,
) -> Result<(Stream, PeerCertificate), NotSentReason> {
    let Some(tls) = &security.tls else {
        if security.is_tls() {
            return Err(NotSentReason::Tls { detail: "no certificate was made from the secret".to_owned() });
        }
        return Ok((stream, PeerCertificate(None)));
    };
    if let Some(encrypted) = tls_handshake::connect(tls, stream, role, security).await? {
        return Ok(encrypted);
    }

    let unreachable = |error: std::io::Error| NotSentReason::Unreachable { detail: error.to_string() };
    let stream: Stream = network.dial(host).await.map_err(unreachable)?;
    Ok((stream, PeerCertificate(None)))
}

/// The remedy for a caller that lacks the credentials of the agent.
pub(super) fn advise_credentials(own: Role) -> &'static str {
    match own {
        Role::Member => {
            "give this agent the cluster's secret (`secret`, --secret-file or LEASEHOLD_SECRET), or certificates (`tls`, --tls-ca, --tls-cert and --tls-key)"
        }
        _ => {
            "give this client the cluster's secret (`secret`, --secret-file or LEASEHOLD_SECRET), a ticket (`ticket`, --ticket-file or LEASEHOLD_TICKET), or certificates (`tls`, --tls-ca, --tls-cert and --tls-key)"
        }
    }
}
