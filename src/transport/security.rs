//! The settings that protect connections: certificates, and the permissions of their owners.

use std::{fmt, net::IpAddr, sync::Arc};

use super::{
    default_secret,
    test_port::TestPort,
    tls::{Secret, Tls},
};
use crate::{
    config::{self, ConfigFault},
    runtime::{self, watch},
    types::{AgentName, Diagnostic, Permissions, Rights, Role, text, user},
};

/// The certificates and access rules of a transport. Without TLS every peer can claim any name and role.
#[derive(Debug, Clone, Default)]
pub(crate) struct Security {
    /// `None` sends plaintext.
    pub(crate) tls: Option<Tls>,
    /// The setting of a builder. [`for_identity`](Self::for_identity) makes it a part of `tls`.
    pub(crate) secret: Option<Secret>,
    /// The names that may connect, and that this side connects to.
    pub(crate) permissions: CurrentPermissions,
    /// Dangerous: without TLS, also connect to other machines.
    pub(crate) plaintext_anywhere: bool,
    /// Whether the secret is from no setting. Other machines don't have such a secret.
    pub(crate) has_default_secret: bool,
}

impl Security {
    /// Gives a side on TCP a secret if it has neither credentials nor the permission for plaintext: that of a test cluster at one of
    /// the addresses in its settings, or else that of its user. Call it before [`for_identity`](Self::for_identity).
    pub(crate) async fn add_default_secret(&mut self, addresses: Vec<String>) -> Result<(), ConfigFault> {
        if self.is_tls() || self.plaintext_anywhere {
            return Ok(());
        }

        // Each machine would invent a secret of its own.
        if let Some(fault) = config::plaintext_fault(&addresses) {
            return Err(fault);
        }

        // The user database may be on the network.
        let found = runtime::spawn_blocking(move || find_default_secret(&addresses)).await;
        let found = found.unwrap_or_else(|_| Err(text!["the runtime is shutting down"]));
        self.secret = found.map_err(|cause| ConfigFault::NoDefaultSecret { detail: cause.to_string() })?;
        self.has_default_secret = self.secret.is_some();
        Ok(())
    }

    /// The settings for one agent or client with this name, which get its certificates from the secret. Changes of its
    /// permissions don't affect `self`.
    pub(crate) fn for_identity(&self, name: &str) -> Self {
        let permissions = CurrentPermissions::new(Permissions::clone(&self.permissions.get()));
        let mut own = Self { permissions, ..self.clone() };
        // An invalid name is a fault of its own, which the caller reports.
        if let Ok(name) = AgentName::new(name)
            && own.secret.is_some()
        {
            own.tls = own.secret.take().map(|secret| Tls::from_secret(secret, self.tls.clone(), name));
        }
        if own.also_speaks_plaintext() {
            tracing::warn!(
                "this process has a secret, but also talks to peers without one, so anybody who reaches the cluster can do everything; remove `danger_plaintext` (--danger-plaintext) when all have the secret"
            );
        }
        own
    }

    /// Gives the certificates from a secret another name, in all clones of these settings.
    pub(crate) fn rename(&self, name: &AgentName) {
        if let Some(tls) = &self.tls {
            tls.rename(name);
        }
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.tls.is_some() || self.secret.is_some()
    }

    /// Whether this side has a secret, and no other certificates.
    pub(crate) fn has_only_secret(&self) -> bool {
        self.tls.as_ref().is_some_and(Tls::is_only_secret)
    }

    /// Whether this side uses plaintext with peers that have no TLS, while its cluster moves to a secret. Never with
    /// lists of permitted names, which such a peer would evade.
    pub(crate) fn also_speaks_plaintext(&self) -> bool {
        self.plaintext_anywhere && self.has_only_secret() && !self.permissions.get().lists_certificates()
    }

    /// Why a process with these settings can't use mDNS. Anybody on the link can announce an address.
    pub(crate) fn lan_fault(&self, is_tcp: bool) -> Option<ConfigFault> {
        match is_tcp {
            true => (!self.is_tls() || self.plaintext_anywhere).then_some(ConfigFault::LanWithoutTls),
            false => Some(ConfigFault::LanWithoutTcp),
        }
    }

    /// When this side's certificate expires, in seconds since 1970.
    #[cfg(feature = "http")]
    pub(crate) fn certificate_expires(&self) -> Option<i64> {
        #[cfg(feature = "tls")]
        return self.tls.as_ref()?.certificate().ok().map(|certificate| certificate.expires.timestamp());
        #[cfg(not(feature = "tls"))]
        None
    }

    /// Says that this side's ticket or certificate has expired, and what to do. `None` while it is valid.
    pub(crate) fn describe_expiry(&self) -> Option<String> {
        self.tls.as_ref()?.describe_expiry()
    }

    /// Whether this side's certificate permits the role. Always true without TLS.
    pub(crate) fn covers(&self, role: Role) -> bool {
        self.tls.as_ref().is_none_or(|tls| tls.covers(role))
    }

    /// Checks that this side's certificate permits this role and name. Returns all faults.
    pub(crate) async fn faults(&self, role: Role, name: &str) -> Vec<ConfigFault> {
        let Some(tls) = self.tls.clone() else { return Vec::new() };
        // An invalid name is a fault of its own, which the caller reports.
        let name = AgentName::new(name).ok();
        let faults = runtime::spawn_blocking(move || tls.faults(role, name.as_ref())).await;
        faults.unwrap_or_default().into_iter().map(ConfigFault::Tls).collect()
    }

    /// Whether this side may connect to a host with this IP address, or without one. Only credentials in the settings, or the
    /// permission for plaintext, lead beyond this machine.
    ///
    /// The addresses in the configuration were checked before. Others come from the membership, and the host of a DNS
    /// name can change.
    pub(crate) fn permits_connecting_to(&self, host: Option<IpAddr>) -> bool {
        self.has_own_credentials()
            || self.plaintext_anywhere
            || host.is_some_and(|host| host.to_canonical().is_loopback())
    }

    /// Whether the settings have a secret, a ticket or certificates.
    pub(crate) fn has_own_credentials(&self) -> bool {
        self.is_tls() && !self.has_default_secret
    }
}

/// `None` for a test cluster in a build without TLS. Blocks.
fn find_default_secret(addresses: &[String]) -> Result<Option<Secret>, Diagnostic> {
    let of_test_cluster =
        addresses.iter().find_map(|address| TestPort::secret_at(address).transpose()).transpose();
    match of_test_cluster.map_err(|error| text!["can't look for a test cluster: {error}"])? {
        Some(text) if text.is_empty() => Ok(None),
        #[cfg(feature = "tls")]
        Some(text) => text.parse().map(Some).map_err(|_| text!["the secret of the test cluster is damaged"]),
        _ => default_secret::read_or_create().map(Some),
    }
}

/// The permissions in use. Clones share them, so they can be replaced while connections are open.
#[derive(Clone)]
pub(crate) struct CurrentPermissions(Arc<watch::Sender<Arc<Permissions>>>);

impl CurrentPermissions {
    pub(crate) fn new(permissions: Permissions) -> Self {
        Self(Arc::new(watch::Sender::new(Arc::new(permissions))))
    }

    pub(crate) fn get(&self) -> Arc<Permissions> {
        self.0.borrow().clone()
    }

    /// Returns whether they have changed.
    pub(crate) fn replace(&self, permissions: Permissions) -> bool {
        self.0.send_if_modified(|present| {
            let has_changed = **present != permissions;
            if has_changed {
                *present = Arc::new(permissions);
            }
            has_changed
        })
    }

    /// Waits until the condition holds for the permissions in use. Cancel-safe.
    pub(crate) async fn until(&self, condition: impl Fn(&Permissions) -> bool) {
        let mut changes = self.0.subscribe();
        // The sender lives as long as `self`, so this can't fail.
        let _ = changes.wait_for(|permissions| condition(permissions)).await;
    }
}

impl Default for CurrentPermissions {
    fn default() -> Self {
        Self::new(Permissions::default())
    }
}

impl fmt::Debug for CurrentPermissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.get(), f)
    }
}

/// The role and name in the certificate of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerIdentity {
    pub(crate) role: Role,
    pub(crate) name: AgentName,
}

impl PeerIdentity {
    /// Checks that the certificate permits the role and name of the handshake, and that they may connect.
    pub(crate) fn check(&self, role: Role, name: &AgentName, security: &Security) -> Result<Rights, String> {
        if self.name != *name || !self.role.covers(role) {
            return Err(format!(
                "it connects as the {role} {}, but its certificate belongs to the {} {}; issue a certificate for it with `leasehold certs issue`",
                user(name),
                self.role,
                user(&self.name)
            ));
        }
        self.rights(&security.permissions.get())
    }

    /// The rights of this certificate.
    ///
    /// # Errors
    /// It is not accepted.
    pub(crate) fn rights(&self, permissions: &Permissions) -> Result<Rights, String> {
        permissions.of_certificate(self.role, &self.name).ok_or_else(|| {
            format!(
                "the {role} {} is not among the names that are allowed; to admit it, add the name (`allow_{role}s`, --allow-{role}), or give it permissions (`permissions`, --permissions)",
                user(&self.name),
                role = self.role
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn side_without_credentials_is_limited_to_this_machine() {
        let [local, mapped, remote, unspecified] =
            ["127.3.2.1", "::ffff:127.0.0.1", "10.0.0.9", "0.0.0.0"].map(|host| host.parse().ok());
        let security = Security::default();
        assert!(security.permits_connecting_to(local) && security.permits_connecting_to(mapped));
        assert!(!security.permits_connecting_to(remote) && !security.permits_connecting_to(unspecified));
        assert!(!security.permits_connecting_to(None));
        let by_default = Security { secret: Some(Secret::generate()), has_default_secret: true, ..security };
        assert!(by_default.permits_connecting_to(local) && !by_default.permits_connecting_to(remote));
        let anywhere = Security { plaintext_anywhere: true, ..Security::default() };
        assert!(anywhere.permits_connecting_to(remote));
    }
}
