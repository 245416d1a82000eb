//! Reads a certificate: which agent it belongs to, and when it expires.
//!
//! The agent's role and name are in one URI among the subject alternative names: `leasehold://ROLE/NAME`, with the name
//! percent-encoded. A member's certificate also has the DNS name [`Certificate::MEMBER_HOST`], which is the same for
//! all members. Callers verify it as the host name, so that TLS's own verification needs no changes. Addresses are not
//! in certificates: a member may get another address.
//!
//! Role and name are compared after the TLS handshake. Rejected: verifying host names ourselves, where a small mistake would be
//! dangerous.

use chrono::{DateTime, Utc};
use rustls::{
    RootCertStore,
    crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
    pki_types::{CertificateDer, TrustAnchor, UnixTime},
};
use webpki::{EndEntityCert, KeyUsage};

use super::pem;
use crate::{
    config::{TlsError, TlsFault},
    types::{AgentName, Role},
};

const URI_PREFIX: &str = "leasehold://";
/// The end of the year 9999, which is the latest date in X.509.
pub(super) const LATEST_UNIX: u64 = 253_402_300_799;

/// The properties of a certificate that matter to operators and to this library.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Certificate {
    /// The agent that the certificate belongs to. `None` for a certificate authority, and for a certificate without the
    /// URI of [`uri`](Self::uri).
    pub identity: Option<(Role, AgentName)>,
    /// Whether it belongs to a certificate authority.
    pub is_authority: bool,
    /// The last second in which it is valid. A certificate that an agent or client uses expires with the first intermediate
    /// certificate that it needs. [`read_pem`](Self::read_pem) gives each certificate its own date.
    pub expires: DateTime<Utc>,
    /// Its SHA-256 hash in hexadecimal.
    pub fingerprint: String,
}

impl Certificate {
    /// The DNS name in every member's certificate, and in no other.
    pub const MEMBER_HOST: &'static str = "leasehold.internal";

    /// The URI that a certificate for this role and name must have among its subject alternative names.
    ///
    /// With this and [`MEMBER_HOST`](Self::MEMBER_HOST) you can issue certificates with your own authority. Members
    /// need client and server authentication as extended key usages, clients and readers only client authentication.
    #[must_use]
    pub fn uri(role: Role, name: &AgentName) -> String {
        let mut uri = format!("{URI_PREFIX}{role}/");
        for byte in name.as_str().bytes() {
            if is_unreserved(byte) {
                uri.push(char::from(byte));
            } else {
                uri.push_str(&format!("%{byte:02X}"));
            }
        }
        uri
    }

    /// Reads all certificates in a PEM text, in their order. Doesn't verify them.
    ///
    /// # Errors
    /// [`TlsFault::Malformed`] with this file name, if there is no certificate or one can't be read.
    /// [`TlsFault::Unusable`] if one has a version or a critical extension that is not supported.
    pub fn read_pem(file: &str, pem: &[u8]) -> Result<Vec<Self>, TlsError> {
        let certificates = parse(file, pem).map_err(|fault| TlsError { faults: vec![fault] })?;
        Ok(certificates.iter().map(Self::from_der).collect())
    }

    pub(in super::super) fn from_der(der: &CertificateDer<'_>) -> Self {
        let expires_unix = expires_unix(der);
        let expires = i64::try_from(expires_unix).ok().and_then(|secs| DateTime::from_timestamp(secs, 0));
        let fingerprint = sha256(der).iter().map(|byte| format!("{byte:02x}")).collect();
        let is_authority =
            matches!(verification_error(der, expires_unix), Some(webpki::Error::CaUsedAsEndEntity));
        Self { identity: identity_of(der), is_authority, expires: expires.unwrap_or_default(), fingerprint }
    }
}

const fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Parses the certificates of a file. There must be at least one.
pub(super) fn parse(file: &str, content: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsFault> {
    let certificates = pem::certificates(content).map_err(|detail| malformed(file, detail))?;
    for der in &certificates {
        EndEntityCert::try_from(der).map_err(|error| unparsable(file, &error))?;
    }
    Ok(certificates)
}

/// Parses the certificates of authorities. Unlike others, they may have the version 1 of X.509.
pub(super) fn parse_authorities(file: &str, content: &[u8]) -> Result<RootCertStore, TlsFault> {
    let mut authorities = RootCertStore::empty();
    for der in pem::certificates(content).map_err(|detail| malformed(file, detail))? {
        let anchor = webpki::anchor_from_trusted_cert(&der).map_err(|error| unparsable(file, &error))?;
        authorities.roots.push(anchor.to_owned());
    }
    Ok(authorities)
}

fn malformed(file: &str, detail: String) -> TlsFault {
    TlsFault::Malformed { what: "certificate", file: file.to_owned(), detail }
}

fn unparsable(file: &str, error: &webpki::Error) -> TlsFault {
    let detail = match error {
        webpki::Error::UnsupportedCertVersion => {
            "it has the version 1 of X.509, without extensions such as alternative names (`openssl x509` needs -extfile for them)"
        }
        webpki::Error::UnsupportedCriticalExtension => "it has a critical extension that is not supported",
        _ => return malformed(file, "its content is damaged, or is not a certificate".to_owned()),
    };
    TlsFault::Unusable { cert: file.to_owned(), detail: detail.to_owned() }
}

/// The agent that a certificate belongs to. `None` if it has several such URIs, because one key must not have two
/// names.
pub(in super::super) fn identity_of(der: &CertificateDer<'_>) -> Option<(Role, AgentName)> {
    let certificate = EndEntityCert::try_from(der).ok()?;
    let mut uris = certificate.valid_uri_names().filter(|uri| uri.starts_with(URI_PREFIX));
    let uri = uris.next()?;
    if uris.next().is_some() {
        return None;
    }
    let (role, name) = uri.strip_prefix(URI_PREFIX)?.split_once('/')?;
    let role = role.parse().ok()?;
    let name = AgentName::new(&*percent_encoding::percent_decode_str(name).decode_utf8().ok()?).ok()?;
    // Accept only one way to write each name.
    (Certificate::uri(role, &name) == uri).then_some((role, name))
}

/// The verifier's error at this time, without any trusted authority. The verifier checks the dates first, then whether
/// the certificate belongs to an authority, and the signature last.
fn verification_error(der: &CertificateDer<'_>, unix: u64) -> Option<webpki::Error> {
    let certificate = EndEntityCert::try_from(der).ok()?;
    let no_authorities: [TrustAnchor<'_>; 0] = [];
    let at = UnixTime::since_unix_epoch(std::time::Duration::from_secs(unix));
    certificate.verify_for_usage(&[], &no_authorities, &[], at, KeyUsage::client_auth(), None, None).err()
}

/// The last second in which a certificate is valid, since 1970.
///
/// webpki has no getter for it. But its error after the latest possible date contains it, so no other X.509 parser is
/// needed.
pub(super) fn expires_unix(der: &CertificateDer<'_>) -> u64 {
    match verification_error(der, LATEST_UNIX + 1) {
        Some(webpki::Error::CertExpired { not_after, .. }) => not_after.as_secs(),
        _ => LATEST_UNIX,
    }
}

pub(super) fn sha256(bytes: &[u8]) -> Vec<u8> {
    match TLS13_AES_128_GCM_SHA256.tls13() {
        Some(suite) => suite.common.hash_provider.hash(bytes).as_ref().to_vec(),
        // This can't happen: it is a cipher suite of TLS 1.3.
        None => Vec::new(),
    }
}
