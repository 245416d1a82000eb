//! The credentials of a process that has a secret: a certificate for each of its secrets, and perhaps one from files.

use std::sync::{Arc, Mutex};

use super::{
    Secret, Tls,
    authority::Authority,
    certificate::LATEST_UNIX,
    credentials::{Credentials, OwnCertificate},
    secret::SecretBits,
};
use crate::{
    config::TlsError,
    runtime::lock,
    types::{AgentName, Role},
};

/// Follows a secret and certificates, which the program can reload at any time.
pub(super) struct SecretCredentials {
    pub(super) secret: Secret,
    /// Those of a cluster that moves from certificates to a secret.
    pub(super) certificates: Option<Tls>,
    name: Mutex<AgentName>,
    latest: Mutex<Option<Derived>>,
}

/// Credentials, and what they were made from.
struct Derived {
    secrets: Arc<[SecretBits]>,
    of_certificates: Option<Arc<Credentials>>,
    credentials: Arc<Credentials>,
}

impl SecretCredentials {
    pub(super) fn new(secret: Secret, certificates: Option<Tls>, name: AgentName) -> Self {
        Self { secret, certificates, name: Mutex::new(name), latest: Mutex::default() }
    }

    pub(super) fn rename(&self, name: &AgentName) {
        *lock(&self.name) = name.clone();
        *lock(&self.latest) = None;
    }

    /// The same `Arc` until the name, the secret or the certificates change. Reads no file.
    pub(super) fn get(&self) -> Result<Arc<Credentials>, TlsError> {
        let mut latest = lock(&self.latest);
        let secrets = self.secret.in_use();
        let of_certificates = self.certificates.as_ref().and_then(Tls::credentials);
        if let Some(latest) = &*latest
            && Arc::ptr_eq(&latest.secrets, &secrets)
            && latest.of_certificates.as_ref().map(Arc::as_ptr) == of_certificates.as_ref().map(Arc::as_ptr)
        {
            return Ok(latest.credentials.clone());
        }
        // Certificates come first: a peer that has only those doesn't say so.
        let mut own = of_certificates.as_ref().map_or_else(Vec::new, |it| it.own.to_vec());
        for secret in secrets.iter() {
            let issued = Authority::derive(secret)?.issue(Role::Member, &lock(&self.name), LATEST_UNIX)?;
            own.push(OwnCertificate::from_secret(&issued)?);
        }
        let credentials = Arc::new(Credentials::new(own, Vec::new())?);
        *latest = Some(Derived { secrets, of_certificates, credentials: credentials.clone() });
        Ok(credentials)
    }
}
