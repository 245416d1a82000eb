//! The credentials of one side: parsed and verified certificates, and the rustls configurations made from them.

use std::{sync::Arc, time::Duration};

use rustls::{
    ClientConfig, DistinguishedName, InconsistentKeys, NamedGroup, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, IpAddr, PrivateKeyDer, ServerName, UnixTime},
    server::{NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier},
    sign::CertifiedKey,
    time_provider::TimeProvider,
    version::TLS13,
};
use webpki::{EndEntityCert, KeyUsage};

use super::{
    authority::{self, Issued},
    certificate::{self, Certificate},
    certificate_choice::CertificateChoice,
    chain_expiry::{ChainExpiry, RENEW_INTERMEDIATE},
    chain_length::ChainLengthVerifier,
    pem,
    pem_source::{PemSource, PemTexts},
};
use crate::{
    config::{TlsError, TlsFault},
    runtime::clock,
    types::{AgentName, Role},
};

/// The cryptography of TLS with the servers of other systems, which may demand any key exchange.
#[allow(
    deprecated,
    reason = "rustls 0.23.48 deprecates ring, which lacks post-quantum algorithms; aws-lc-rs is much larger"
)]
pub(crate) fn crypto_provider() -> CryptoProvider {
    let mut provider = rustls::crypto::ring::default_provider();

    // A client sends a key share only for its first group, and that of P-384 costs much more.
    provider.kx_groups.sort_by_key(|group| group.name() == NamedGroup::secp384r1);
    provider
}

/// The cryptography of TLS between the processes of a cluster.
///
/// A server of rustls ranks the key exchanges by itself. If P-384 is offered, it asks for a second hello with that,
/// which doubles the round trips and the CPU time. After a failover, all agents connect at once. So both sides know
/// only X25519, which all releases support.
fn cluster_crypto_provider() -> CryptoProvider {
    let mut provider = crypto_provider();
    provider.kx_groups.retain(|group| group.name() == NamedGroup::X25519);
    provider
}

/// The cryptography of the HTTP listener. Java offers P-384, and sends no key for it, so the server must not know it.
/// Every client of TLS 1.3 must support P-256.
#[cfg(feature = "http")]
fn http_crypto_provider() -> CryptoProvider {
    let mut provider = crypto_provider();
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    provider
}

/// The ALPN protocol. It keeps clients of other services out before the handshake of this library.
pub(in super::super) const ALPN: &[u8] = b"leasehold/1";
/// That of the HTTP interface.
#[cfg(feature = "http")]
const HTTP_ALPN: &[u8] = b"http/1.1";

/// Everything that one side needs for TLS handshakes.
pub(in super::super) struct Credentials {
    /// Of the files that they were read from.
    pub(super) digest: Vec<u8>,
    pub(super) role: Role,
    pub(super) name: AgentName,
    /// The first of this side's own certificates, which also has this role and name.
    pub(super) certificate: CertificateDer<'static>,
    /// That of its chain.
    pub(super) expiry: ChainExpiry,
    pub(super) own: Arc<[OwnCertificate]>,
    pub(super) authorities: RootCertStore,
    pub(in super::super) client_config: Arc<ClientConfig>,
    pub(in super::super) server_config: Arc<ServerConfig>,
    /// For the HTTP interface, where callers can also have a token instead of a certificate.
    #[cfg(feature = "http")]
    pub(in super::super) http_config: Arc<ServerConfig>,
}

/// The side of a connection that shows a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum ConnectionSide {
    Caller,
    Callee,
}

/// A certificate of this side that was verified, with its key and the authorities that belong to it.
#[derive(Debug, Clone)]
pub(super) struct OwnCertificate {
    role: Role,
    name: AgentName,
    pub(super) key: Arc<CertifiedKey>,
    authorities: RootCertStore,
    pub(super) authority_names: Vec<DistinguishedName>,
    is_of_secret: bool,
}

impl OwnCertificate {
    /// Parses and verifies all three texts. Reports everything that is wrong.
    pub(super) fn from_pem(texts: &PemTexts, source: &PemSource) -> Result<Self, TlsError> {
        let files = source.names();
        let [ca_file, cert_file, key_file] = &files;
        let authorities = certificate::parse_authorities(ca_file, &texts.ca);
        let chain = certificate::parse(cert_file, &texts.certificate);
        match (authorities, chain, pem::key(key_file, &texts.key)) {
            (Ok(authorities), Ok(chain), Ok(key)) => Self::new(authorities, chain, key, files),
            (authorities, chain, key) => {
                let faults = [authorities.err(), chain.err(), key.err()];
                Err(TlsError { faults: faults.into_iter().flatten().collect() })
            }
        }
    }

    /// Verifies a certificate that the authority of a secret has signed.
    pub(super) fn from_secret(issued: &Issued) -> Result<Self, TlsError> {
        let mut authorities = RootCertStore::empty();
        authorities.add(issued.authority.clone()).map_err(authority::failed)?;
        let names = ["of the secret"; 3].map(str::to_owned);
        let own = Self::new(authorities, vec![issued.certificate.clone()], issued.key.clone_key(), names)?;
        Ok(Self { is_of_secret: true, ..own })
    }

    fn new(
        authorities: RootCertStore,
        mut chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        [ca_file, cert_file, key_file]: [String; 3],
    ) -> Result<Self, TlsError> {
        let found = chain.iter().enumerate().find_map(|(at, der)| Some((at, certificate::identity_of(der)?)));
        let Some((at, (role, name))) = found else {
            return Err(TlsError { faults: vec![TlsFault::NoIdentity { cert: cert_file }] });
        };
        // TLS needs this side's own certificate first. Some tools write the authority's before it.
        let own = chain.remove(at);
        chain.insert(0, own);
        let sides: &[ConnectionSide] = match role {
            Role::Member => &[ConnectionSide::Caller, ConnectionSide::Callee],
            Role::Client | Role::Reader => &[ConnectionSide::Caller],
        };
        let invalid = sides.iter().find_map(|&side| {
            let error = verify_chain(&authorities, &chain, side, now()).err()?;
            Some(verification_fault(&error, &chain[0], side, &cert_file, &ca_file))
        });
        let mut faults = Vec::from_iter(invalid);
        match CertifiedKey::from_der(chain, key, &crypto_provider()) {
            Ok(key) if faults.is_empty() => {
                let authority_names = authorities.subjects();
                Ok(Self { role, name, key: Arc::new(key), authorities, authority_names, is_of_secret: false })
            }
            Ok(_) => Err(TlsError { faults }),
            Err(error) => {
                faults.push(match error {
                    rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                        TlsFault::WrongKey { key: key_file, cert: cert_file }
                    }
                    other => TlsFault::Unusable { cert: cert_file, detail: other.to_string() },
                });
                Err(TlsError { faults })
            }
        }
    }
}

impl Credentials {
    /// Trusts the authorities of all these certificates. There is at least one.
    pub(super) fn new(own: Vec<OwnCertificate>, digest: Vec<u8>) -> Result<Self, TlsError> {
        let own: Arc<[OwnCertificate]> = own.into();
        let first = &own[0];
        let unusable = |error: rustls::Error| {
            let cert = format!("of {}", first.name);
            TlsError { faults: vec![TlsFault::Unusable { cert, detail: error.to_string() }] }
        };
        let authorities: RootCertStore = own.iter().flat_map(|it| it.authorities.roots.clone()).collect();
        let of_secrets = own.iter().filter(|it| it.is_of_secret).flat_map(|it| it.authority_names.clone());
        let choice = |for_browsers| Arc::new(CertificateChoice { own: own.clone(), for_browsers });
        #[cfg(feature = "http")]
        let for_browsers = if first.is_of_secret && first.role == Role::Member {
            let Issued { certificate, key, .. } = authority::self_signed(&first.name)?;
            let key = CertifiedKey::from_der(vec![certificate], key, &crypto_provider());
            Some(Arc::new(key.map_err(unusable)?))
        } else {
            None
        };
        Ok(Self {
            digest,
            role: first.role,
            name: first.name.clone(),
            certificate: first.key.end_entity_cert().map_err(unusable)?.clone().into_owned(),
            expiry: ChainExpiry::new(&first.authorities, &first.key.cert, ConnectionSide::Caller),
            client_config: client_config(&authorities, of_secrets.collect(), choice(None))
                .map_err(unusable)?,
            server_config: server_config(&authorities, choice(None), Listener::Cluster).map_err(unusable)?,
            #[cfg(feature = "http")]
            http_config: server_config(&authorities, choice(for_browsers), Listener::Http)
                .map_err(unusable)?,
            authorities,
            own: own.clone(),
        })
    }

    /// Whether the first of this side's own certificates has expired, or an intermediate one that it needs.
    pub(in super::super) fn has_expired(&self) -> bool {
        clock::wall_unix_ms() / 1_000 > self.expiry.unix
    }

    /// When this side begins to refuse the other side's chain.
    pub(in super::super) fn expiry_of(
        &self,
        chain: &[CertificateDer<'_>],
        side: ConnectionSide,
    ) -> ChainExpiry {
        ChainExpiry::new(&self.authorities, chain, side)
    }

    pub(super) fn permits(&self, role: Role, name: &AgentName) -> bool {
        self.role.covers(role) && self.name == *name
    }

    /// Checks that the certificate permits this role and name.
    pub(super) fn check_identity(
        &self,
        role: Role,
        name: &AgentName,
        source: &PemSource,
    ) -> Result<(), TlsError> {
        if self.permits(role, name) {
            return Ok(());
        }
        let [_, cert, _] = source.names();
        let (found_role, found_name) = (self.role, self.name.clone());
        // If only the name is wrong, the new certificate needs the role of this one.
        let role = if found_role.covers(role) { found_role } else { role };
        let fault = TlsFault::WrongIdentity { cert, found_role, found_name, role, name: name.clone() };
        Err(TlsError { faults: vec![fault] })
    }

    /// Verifies the other side's certificate again, with the present time and authorities.
    pub(in super::super) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        side: ConnectionSide,
    ) -> Result<(), String> {
        verify_chain(&self.authorities, chain, side, now())
            .map_err(|error| describe_verification_error(&error, side))
    }
}

/// Verifies a chain as rustls does in a handshake.
pub(super) fn verify_chain(
    authorities: &RootCertStore,
    chain: &[CertificateDer<'_>],
    side: ConnectionSide,
    at: UnixTime,
) -> Result<(), webpki::Error> {
    let (end_entity, intermediates) = chain.split_first().ok_or(webpki::Error::UnknownIssuer)?;
    let end_entity = EndEntityCert::try_from(end_entity)?;
    let usage = match side {
        ConnectionSide::Caller => KeyUsage::client_auth(),
        ConnectionSide::Callee => KeyUsage::server_auth(),
    };
    let algorithms = crypto_provider().signature_verification_algorithms.all;
    end_entity.verify_for_usage(algorithms, &authorities.roots, intermediates, at, usage, None, None)?;
    if side == ConnectionSide::Callee {
        end_entity.verify_is_valid_for_subject_name(&member_host())?;
    }
    Ok(())
}

fn verification_fault(
    error: &webpki::Error,
    own: &CertificateDer<'_>,
    side: ConnectionSide,
    cert: &str,
    ca: &str,
) -> TlsFault {
    let cert = cert.to_owned();
    match error {
        webpki::Error::CertExpired { not_after, .. }
            if not_after.as_secs() < certificate::expires_unix(own) =>
        {
            let detail =
                format!("with its intermediate certificate, at {}; {RENEW_INTERMEDIATE}", date(*not_after));
            TlsFault::Expired { cert, detail }
        }
        webpki::Error::CertExpired { not_after, .. } => {
            let detail = format!("at {}; issue a new one with `leasehold certs issue`", date(*not_after));
            TlsFault::Expired { cert, detail }
        }
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
            TlsFault::UnknownAuthority { cert, ca: ca.to_owned() }
        }
        other => TlsFault::Unusable { cert, detail: describe_verification_error(other, side) },
    }
}

/// webpki's own texts are the names of its variants.
fn describe_verification_error(error: &webpki::Error, side: ConnectionSide) -> String {
    use webpki::Error;
    match error {
        Error::CertExpired { not_after, .. } => format!("it, or an intermediate certificate, has expired at {}", date(*not_after)),
        Error::CertNotValidYet { not_before, time } => format!(
            "it is not valid before {}, and the clock of this machine says {}",
            date(*not_before),
            date(*time)
        ),
        Error::InvalidCertValidity => "it expires before it becomes valid".to_owned(),
        Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => {
            "it is not signed by a trusted authority".to_owned()
        }
        Error::CertNotValidForName(_) => {
            format!("a member's certificate also needs the DNS name {}", Certificate::MEMBER_HOST)
        }
        Error::RequiredEkuNotFoundContext(_) | Error::EmptyEkuExtension => {
            let usage = if side == ConnectionSide::Caller { "clientAuth" } else { "serverAuth" };
            format!(
                "it, or an intermediate certificate, lacks the extended key usage {usage} (all certificates need clientAuth, and those of members also serverAuth)"
            )
        }
        Error::CaUsedAsEndEntity => "it is marked as that of an authority (CA:TRUE), and needs CA:FALSE".to_owned(),
        Error::EndEntityUsedAsCa => "the certificate that signed it is not that of an authority (CA:TRUE)".to_owned(),
        Error::PathLenConstraintViolated | Error::MaximumPathDepthExceeded => {
            "its chain has more intermediate authorities than are permitted".to_owned()
        }
        Error::NameConstraintViolation | Error::UnsupportedNameType => {
            "the name constraints of its authority don't permit its alternative names".to_owned()
        }
        Error::UnsupportedSignatureAlgorithmContext(_)
        | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            "its signature algorithm is not supported, such as SHA-1, or ECDSA with P-521 (sign with SHA-256, and a key for P-256, P-384, Ed25519 or RSA)".to_owned()
        }
        Error::MalformedDnsIdentifier => "one of its DNS names is malformed".to_owned(),
        other => format!("it is malformed ({other})"),
    }
}

pub(super) fn date(time: UnixTime) -> chrono::DateTime<chrono::Utc> {
    let seconds = i64::try_from(time.as_secs()).ok();
    seconds.and_then(|seconds| chrono::DateTime::from_timestamp(seconds, 0)).unwrap_or_default()
}

/// The host name that every member's certificate is verified for.
pub(in super::super) fn member_host() -> ServerName<'static> {
    // The constant is a valid DNS name. If it weren't, no certificate would be valid for this address.
    ServerName::try_from(Certificate::MEMBER_HOST).unwrap_or(ServerName::IpAddress(IpAddr::V4([0; 4].into())))
}

/// The wall clock, for the validity of certificates. No lease depends on it.
#[derive(Debug)]
struct WallClock;

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now())
    }
}

pub(super) fn now() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(clock::wall_unix_ms()))
}

/// The configuration of a caller. It gets its own crypto provider. None is installed for the whole process, because the
/// program that embeds this library may have its own.
fn client_config(
    authorities: &RootCertStore,
    named: Vec<DistinguishedName>,
    choice: Arc<CertificateChoice>,
) -> Result<Arc<ClientConfig>, rustls::Error> {
    let provider: Arc<CryptoProvider> = Arc::new(cluster_crypto_provider());
    let verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::new(authorities.clone()), provider.clone());
    let verifier: Arc<dyn ServerCertVerifier> = verifier.build().map_err(unusable)?;
    let mut client = ClientConfig::builder_with_details(provider, Arc::new(WallClock))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ChainLengthVerifier { verifier, named }))
        .with_client_cert_resolver(choice);
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.resumption = Resumption::disabled();
    // All members have the same host name, so the server has nothing to choose by it.
    client.enable_sni = false;
    Ok(Arc::new(client))
}

/// Whom a configuration of the answering side serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Listener {
    Cluster,
    #[cfg(feature = "http")]
    Http,
}

/// The configuration of the answering side.
fn server_config(
    authorities: &RootCertStore,
    choice: Arc<CertificateChoice>,
    listener: Listener,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let (provider, protocol) = match listener {
        Listener::Cluster => (cluster_crypto_provider(), ALPN),
        #[cfg(feature = "http")]
        Listener::Http => (http_crypto_provider(), HTTP_ALPN),
    };
    let provider: Arc<CryptoProvider> = Arc::new(provider);
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(authorities.clone()), provider.clone());
    let verifier = if listener == Listener::Cluster { verifier } else { verifier.allow_unauthenticated() };
    let verifier = verifier.build().map_err(unusable)?;
    let mut server = ServerConfig::builder_with_details(provider, Arc::new(WallClock))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(ChainLengthVerifier { verifier, named: authorities.subjects() }))
        .with_cert_resolver(choice);
    server.alpn_protocols = vec![protocol.to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    Ok(Arc::new(server))
}

fn unusable(error: VerifierBuilderError) -> rustls::Error {
    rustls::Error::General(error.to_string())
}
