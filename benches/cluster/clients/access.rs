//! [`Access`]: how agents let clients in.

use std::path::{Path, PathBuf};

use leasehold::{AgentBuilder, ClientBuilder, settings::Quotas};

/// The default is plaintext, and changes no quota.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Access {
    /// The folder of the certificate authority.
    authority: Option<PathBuf>,
    has_raised_quota: bool,
}

impl Access {
    /// With a folder, it creates a certificate authority there.
    pub(crate) fn create(authority: Option<&Path>, has_raised_quota: bool) -> Self {
        #[cfg(feature = "tls")]
        authority.inspect(|folder| super::certificates::create_authority(folder));
        Self { authority: authority.map(Path::to_owned), has_raised_quota }
    }

    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only a certificate has the name"))]
    pub(crate) fn agent(&self, mut builder: AgentBuilder, name: &str) -> AgentBuilder {
        if self.has_raised_quota {
            let mut quotas = Quotas::default();
            quotas.connections = 1_000_000;
            builder = builder.quotas(quotas);
        }
        #[cfg(feature = "tls")]
        if let Some(folder) = &self.authority {
            return builder.tls(super::certificates::Authority::read(folder).issue("member", name));
        }
        builder
    }

    /// The builders of clients with these names.
    pub(super) fn clients(&self, names: impl Iterator<Item = String>) -> Vec<ClientBuilder> {
        #[cfg(feature = "tls")]
        if let Some(authority) = self.authority.as_deref().map(super::certificates::Authority::read) {
            return names
                .map(|name| leasehold::Client::builder(&name).tls(authority.issue("client", &name)))
                .collect();
        }
        names.map(|name| leasehold::Client::builder(name).danger_plaintext()).collect()
    }
}
