//! TLS 1.3 between agents, and between clients and agents. Both sides have a certificate. It is read from
//! files, is part of a [`Ticket`], or is signed by the process itself with the authority of a [`Secret`].
//!
//! # Verification
//!
//! rustls and its webpki verify signatures and certificate chains on both sides, against their own authorities
//! only. They also check the purpose (only a member's certificate may answer) and the validity period. This library
//! adds two checks: the name and the role in the certificate must permit those in the handshake, and they must be among
//! the allowed names ([`security`](super::security)).
//!
//! # When certificates change
//!
//! The files of certificates, secrets and tickets are read again every [`TLS_RELOAD_EVERY`], after a failed handshake, and before a
//! handshake with an expired certificate. If the new files are valid, new
//! connections use them. Otherwise the old certificates stay in use, and a warning is logged. When the caller's own
//! files have changed, it makes a new connection. Either side closes a connection within [`TLS_RECHECK_EVERY`] when the
//! other side's certificate has expired, or its authority is no longer trusted.
//!
//! There is no session resumption and no early data. Each connection makes a full handshake, so each is verified.
//!
//! [`TLS_RELOAD_EVERY`]: crate::types::limits::TLS_RELOAD_EVERY
//! [`TLS_RECHECK_EVERY`]: crate::types::limits::TLS_RECHECK_EVERY

mod authority;
mod certificate;
mod certificate_choice;
mod chain_expiry;
mod chain_length;
mod credentials;
#[cfg(feature = "test-support")]
#[path = "../tests/fuzz_credentials.rs"]
pub(crate) mod fuzz;
mod handshake_errors;
mod pem;
pub(super) mod pem_source;
mod secret;
mod secret_credentials;
mod text_form;
mod ticket;
mod ticket_credentials;

use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

pub(crate) use self::credentials::crypto_provider;
pub use self::{certificate::Certificate, secret::Secret, ticket::Ticket};
pub(super) use self::{
    certificate::identity_of,
    credentials::{ALPN, ConnectionSide, Credentials, member_host},
    handshake_errors::{
        describe_accept_error, describe_connect_error, has_answered_without_tls, has_other_authority,
    },
};
use self::{
    credentials::OwnCertificate,
    pem_source::{PemSource, PemTexts},
    secret_credentials::SecretCredentials,
    ticket_credentials::TicketCredentials,
};
use crate::{
    config::{TlsError, TlsFault},
    runtime::{clock, paths::absolute_path},
    types::{
        AgentName, Role,
        limits::{TLS_EXPIRY_WARNING, TLS_RELOAD_PAUSE},
    },
};

/// Certificates for an agent or a client: those of the trusted authorities, its own, and its private key.
///
/// `leasehold certs init` and `leasehold certs issue NAME` create them. They are first read by [`AgentBuilder::start`]
/// or [`ClientBuilder::connect`], which report everything that is wrong. After that the files are read again from time
/// to time, so certificates can be replaced without a restart. Clones share the certificates that were read.
///
/// To renew a certificate, run `leasehold certs issue` again with `--replace`, and replace its files. Agents warn 30 days before
/// a certificate in the chain expires. They ignore the dates in `ca.crt`. To replace the authority, finish each of these steps
/// on all agents and clients before the next:
///
/// 1. Append the new authority to `ca.crt`.
/// 2. Issue all certificates with the new authority.
/// 3. Remove the old authority from `ca.crt`.
///
/// ```no_run
/// # async fn start() -> leasehold::Result<()> {
/// use leasehold::{Agent, security::Tls};
///
/// let tls = Tls::from_files("certs/ca.crt", "certs/a.crt", "certs/a.key");
/// let founders = ["10.0.0.1:7101", "10.0.0.2:7101", "10.0.0.3:7101"];
/// let agent = Agent::builder("a").listen("10.0.0.1:7101").founders(founders).tls(tls).start().await?;
/// # agent.shutdown().await; Ok(()) }
/// ```
///
/// [`AgentBuilder::start`]: crate::AgentBuilder::start
/// [`ClientBuilder::connect`]: crate::ClientBuilder::connect
///
/// # Security features
///
/// - **TLS 1.3 only,** with rustls and ring. Both sides must show a certificate of the cluster's own authority. There is no
///   session resumption and no early data. The processes of a cluster exchange keys only with X25519. The HTTP listener also
///   supports P-256, and the clients of other systems P-256 and P-384.
/// - **A secret has 256 random bits,** and other texts are refused. HKDF-SHA-256 derives an Ed25519 authority from it, with
///   which each process signs a certificate for its own random P-256 key. The secret is never sent, and is in no log, error
///   or command line. A handshake shows a hash of the authority's public key, so an observer can recognize the cluster.
/// - **A ticket contains a certificate with its key,** and not the secret. It can't make other tickets or answer as an
///   agent. It ends when it expires or its secret is replaced.
/// - **Certificates name their owner and its role.** An agent checks the role at each request, and with `--permissions`
///   also the names of leases. The same code checks requests over HTTP.
/// - **A client can be excluded within seconds,** even on open connections.
/// - **There is no plaintext without `--danger-plaintext`.** Without credentials, agents and clients use only loopback,
///   with a secret that only their user can read. With that flag, a secret protects nothing: combine them only while
///   moving to a secret. The one exception is a test cluster that is built without `tls`.
/// - **A lease id is a secret** of 128 bits, of which at least 111 are random. Only the process that acquired the lease has
///   it, and renewing or releasing needs it. Logs and errors show only its first 8 digits.
/// - **Quotas** limit connections, requests, leases and memory for each client and in total. One client's flood doesn't
///   delay the renewals of others.
/// - **Decoders** never allocate more than the input justifies. The checks before a release fuzz them.
#[derive(Clone)]
pub struct Tls {
    shared: Arc<SharedTls>,
}

struct SharedTls {
    source: Source,
    state: Mutex<TlsState>,
}

/// Programs get a [`Tls`] only with the first of these.
enum Source {
    Pem(PemSource),
    Ticket(TicketCredentials),
    Secret(SecretCredentials),
}

#[derive(Default)]
struct TlsState {
    /// The credentials in use. `None` until they are read.
    credentials: Option<Arc<Credentials>>,
    /// The digest of the last files that could not be used, so that the warning is logged once.
    refused_digest: Option<Vec<u8>>,
    /// When the files were last read, by the wall clock.
    last_reload_ms: u64,
    /// The last expiry that was logged.
    logged_expiry: Option<String>,
}

impl Tls {
    /// Certificates from PEM files: those of the authorities (several while one replaces another), the agent's own
    /// certificate (followed by intermediate ones, if any), and its private key, without a passphrase. Each file has at
    /// most [`TLS_FILE_BYTES_MAX`](crate::limits::tls::TLS_FILE_BYTES_MAX) bytes. It may be in UTF-8, or in UTF-16 with a
    /// byte order mark, or be one certificate or key in DER.
    pub fn from_files(
        ca: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        let files = PemSource::Files {
            ca: absolute_path(ca.into()),
            certificate: absolute_path(certificate.into()),
            key: absolute_path(key.into()),
        };
        Self::new(Source::Pem(files))
    }

    /// The same from PEM texts. They can't be replaced later.
    pub fn from_pem(
        ca: impl Into<Vec<u8>>,
        certificate: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        let texts = PemTexts { ca: ca.into(), certificate: certificate.into(), key: key.into() };
        Self::new(Source::Pem(PemSource::Texts(texts)))
    }

    pub(crate) fn from_ticket(ticket: Ticket) -> Self {
        Self::new(Source::Ticket(TicketCredentials::new(ticket)))
    }

    /// A member's certificates for this name, besides those that the process may have.
    pub(super) fn from_secret(secret: Secret, certificates: Option<Self>, name: AgentName) -> Self {
        Self::new(Source::Secret(SecretCredentials::new(secret, certificates, name)))
    }

    /// Changes the name in the certificates from a secret.
    pub(super) fn rename(&self, name: &AgentName) {
        if let Source::Secret(source) = &self.shared.source {
            source.rename(name);
        }
    }

    /// Whether the process has a secret, and no other certificates.
    pub(super) fn is_only_secret(&self) -> bool {
        matches!(&self.shared.source, Source::Secret(source) if source.certificates.is_none())
    }

    fn new(source: Source) -> Self {
        Self { shared: Arc::new(SharedTls { source, state: Mutex::default() }) }
    }

    /// Reads the files now, instead of within 10 s. Returns whether they have changed. Then new connections use the new
    /// certificates, and this side replaces the connections that it has made. Blocks while it reads.
    ///
    /// # Errors
    /// [`TlsError`] if the files can't be used, or belong to another agent. The old certificates stay in use.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let Source::Pem(source) = &self.shared.source else { return Ok(false) };
        let texts = source.read()?;
        let digest = texts.digest();
        let old = self.credentials();
        if old.as_ref().is_some_and(|old| old.digest == digest) {
            return Ok(false);
        }
        let new = OwnCertificate::from_pem(&texts, source)
            .and_then(|own| Credentials::new(vec![own], digest.clone()));
        let new = new.and_then(|new| match &old {
            Some(old) => new.check_identity(old.role, &old.name, source).map(|()| new),
            None => Ok(new),
        });
        let mut state = self.state();
        match new {
            Ok(new) => {
                state.credentials = Some(Arc::new(new));
                state.refused_digest = None;
                Ok(old.is_some())
            }
            Err(error) => {
                state.refused_digest = Some(digest);
                Err(error)
            }
        }
    }

    /// This side's certificate that is in use. Blocks while it reads.
    ///
    /// # Errors
    /// [`TlsError`] if no certificate was read yet, and the files can't be used.
    pub fn certificate(&self) -> Result<Certificate, TlsError> {
        let credentials = self.load()?;
        Ok(credentials.expiry.certificate(&credentials.certificate))
    }

    /// The credentials in use. Reads them if they were not read yet.
    pub(super) fn load(&self) -> Result<Arc<Credentials>, TlsError> {
        match &self.shared.source {
            Source::Secret(source) => {
                source.certificates.as_ref().map(Self::load).transpose()?;
                return source.get();
            }
            Source::Ticket(source) => return source.load(),
            _ if self.credentials().is_some() => {}
            Source::Pem(_) => drop(self.reload()?),
        }
        self.credentials().ok_or_else(|| TlsError { faults: Vec::new() })
    }

    /// The credentials in use, if they were read.
    pub(super) fn credentials(&self) -> Option<Arc<Credentials>> {
        match &self.shared.source {
            Source::Pem(_) => self.state().credentials.clone(),
            Source::Ticket(source) => source.get(),
            Source::Secret(source) => source.get().ok(),
        }
    }

    /// The public keys of the trusted authorities. Empty if the credentials were not read yet.
    #[cfg(feature = "lan")]
    pub(super) fn authority_keys(&self) -> Vec<Vec<u8>> {
        let Some(credentials) = self.credentials() else { return Vec::new() };
        credentials.authorities.roots.iter().map(|root| root.subject_public_key_info.to_vec()).collect()
    }

    /// Whether this side's certificate permits the role. True if it was not read yet.
    pub(super) fn covers(&self, role: Role) -> bool {
        self.credentials().is_none_or(|credentials| credentials.role.covers(role))
    }

    /// Checks that this side's certificate permits this role and name. Returns all faults. Blocks while it reads.
    pub(super) fn faults(&self, role: Role, name: Option<&AgentName>) -> Vec<TlsFault> {
        self.check_identity(role, name).err().map_or_else(Vec::new, |error| error.faults)
    }

    fn check_identity(&self, role: Role, name: Option<&AgentName>) -> Result<(), TlsError> {
        let credentials = self.load()?;
        match (&self.shared.source, name) {
            (Source::Pem(source), Some(name)) => credentials.check_identity(role, name, source),
            (Source::Ticket(source), Some(name)) if !credentials.permits(role, name) => {
                Err(source.ticket().wrong_identity(name))
            }
            (Source::Secret(SecretCredentials { certificates: Some(certificates), .. }), _) => {
                certificates.check_identity(role, name)
            }
            _ => Ok(()),
        }
    }

    fn has_files(&self) -> bool {
        match &self.shared.source {
            Source::Pem(source) => matches!(source, PemSource::Files { .. }),
            Source::Ticket(source) => source.ticket().file().is_some(),
            Source::Secret(source) => {
                source.secret.has_file() || source.certificates.as_ref().is_some_and(Self::has_files)
            }
        }
    }

    /// Reads the files again, and logs a change or an error. Blocks while it reads.
    pub(super) fn reload_and_log(&self) {
        if !self.has_files() {
            return;
        }
        if let Source::Ticket(source) = &self.shared.source {
            return source.reload_and_log();
        }
        if let Source::Secret(source) = &self.shared.source {
            source.secret.reload_and_log();
            return source.certificates.iter().for_each(Self::reload_and_log);
        }
        let logged_digest = {
            let mut state = self.state();
            state.last_reload_ms = clock::wall_unix_ms();
            state.refused_digest.clone()
        };
        match self.reload() {
            Ok(false) => self.state().refused_digest = None,
            Ok(true) => match self.certificate() {
                Ok(certificate) => tracing::info!(
                    expires = %certificate.expires,
                    fingerprint = certificate.fingerprint,
                    "the certificate files have changed: new connections use them"
                ),
                Err(error) => tracing::warn!(%error, "the certificate files have changed"),
            },
            // Files that can't even be read have no digest. So this warning repeats.
            Err(error) if is_unreadable(&error) => crate::runtime::log_limited!(
                warn,
                %error,
                "the certificate files can't be used: the old certificates stay in use; correct the files, they are read again"
            ),
            Err(error) if logged_digest != self.state().refused_digest => {
                tracing::warn!(
                    %error,
                    "the certificate files have changed and can't be used: the old certificates stay in use; correct the files, they are read again"
                );
            }
            Err(_) => {}
        }
    }

    /// Whether to read the files after a failed handshake. False if they were read a moment ago.
    pub(super) fn may_reload_after_failure(&self) -> bool {
        if !self.has_files() {
            return false;
        }
        let (now, mut state) = (clock::wall_unix_ms(), self.state());
        let is_due = Duration::from_millis(now.abs_diff(state.last_reload_ms)) >= TLS_RELOAD_PAUSE;
        if is_due {
            state.last_reload_ms = now;
        }
        is_due
    }

    /// Says that this side's ticket or certificate has expired, and what to do. `None` while it is valid. Each expiry is logged once.
    pub(super) fn describe_expiry(&self) -> Option<String> {
        let credentials = self.credentials().filter(|credentials| credentials.has_expired())?;
        let text = match &self.shared.source {
            Source::Ticket(source) => source.ticket().describe_expiry(),
            Source::Pem(_) | Source::Secret(_) => format!(
                "this side's {} has expired at {}; {}",
                credentials.expiry.subject(),
                credentials.expiry.date(),
                credentials.expiry.remedy()
            ),
        };
        if self.state().logged_expiry.replace(text.clone()).as_ref() != Some(&text) {
            tracing::warn!(agent = %credentials.name, "agents refuse this process: {text}");
        }
        Some(text)
    }

    /// Logs a warning if this side's certificate expires soon. Returns whether it did.
    pub(super) fn warn_if_expiring(&self) -> bool {
        match &self.shared.source {
            Source::Pem(_) => {}
            Source::Ticket(source) => return source.ticket().warn_if_expiring(),
            Source::Secret(source) => {
                return source.certificates.as_ref().is_some_and(Self::warn_if_expiring);
            }
        }
        let Some(credentials) = self.credentials() else { return false };
        let expiry = credentials.expiry;
        let left = Duration::from_secs(expiry.unix.saturating_sub(clock::wall_unix_ms() / 1_000));
        let is_expiring = left < TLS_EXPIRY_WARNING;
        if is_expiring {
            tracing::warn!(
                agent = %credentials.name,
                expires = %expiry.date(),
                days = left.as_secs() / (24 * 60 * 60),
                "this agent's {} expires soon, and others will refuse it then; {}",
                expiry.subject(),
                expiry.remedy()
            );
        }
        is_expiring
    }

    fn state(&self) -> MutexGuard<'_, TlsState> {
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_unreadable(error: &TlsError) -> bool {
    error.faults.iter().any(|fault| matches!(fault, TlsFault::Unreadable { .. }))
}

/// Prints file names only, and never the private key.
impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names;
        let [ca, certificate, key]: [&dyn fmt::Debug; 3] = match &self.shared.source {
            Source::Pem(PemSource::Files { ca, certificate, key }) => [ca, certificate, key],
            Source::Pem(source) => {
                names = source.names();
                [&names[0], &names[1], &names[2]]
            }
            Source::Ticket(source) => return source.ticket().fmt(f),
            Source::Secret(source) => {
                return f.debug_tuple("Tls").field(&source.secret).field(&source.certificates).finish();
            }
        };
        f.debug_struct("Tls").field("ca", &ca).field("certificate", &certificate).field("key", &key).finish()
    }
}
