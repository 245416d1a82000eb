//! [`Discovery`]: lists the hosts behind the names in the settings. An answer may be late or incomplete, and changes at any time.

use std::{collections::BTreeSet, sync::Mutex};

use futures_util::future::join_all;

use crate::{agent::progress_log::Failures, runtime::lock, transport::Transport, types::limits::MEMBERS_MAX};

/// See the module's documentation.
pub(crate) struct Discovery {
    /// DNS names or addresses, sorted.
    pub(crate) names: Vec<String>,
    /// With this many agents, a cluster forms by itself.
    pub(crate) expect: Option<usize>,
    /// The last listing that had hosts.
    last_hosts: Mutex<BTreeSet<String>>,
}

/// One answer for all names.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) hosts: BTreeSet<String>,
    /// The names whose hosts are missing, and why. Then the listing proves nothing about agents that it lacks.
    pub(crate) failures: Failures,
}

impl Discovery {
    pub(crate) fn new(names: Vec<String>, expect: Option<usize>) -> Self {
        Self { names, expect, last_hosts: Mutex::default() }
    }

    /// Resolves all names. Cancel-safe.
    pub(crate) async fn list(&self, transport: &dyn Transport) -> Listing {
        let answers = join_all(self.names.iter().map(|name| transport.resolve(name))).await;
        let mut listing = Listing::default();
        for (name, answer) in self.names.iter().zip(answers) {
            let failure = match answer {
                Ok(hosts) if hosts.is_empty() => "the name has no address".to_owned(),
                Ok(hosts) if listing.hosts.len() + hosts.len() > MEMBERS_MAX => {
                    format!("it lists more than {MEMBERS_MAX} agents, which is the maximum")
                }
                Ok(hosts) => {
                    listing.hosts.extend(hosts);
                    continue;
                }
                Err(error) => format!("the name can't be resolved ({error})"),
            };
            listing.failures.insert(name.clone(), failure);
        }
        if !listing.hosts.is_empty() {
            lock(&self.last_hosts).clone_from(&listing.hosts);
        }
        listing
    }

    pub(crate) fn last_hosts(&self) -> Vec<String> {
        lock(&self.last_hosts).iter().cloned().collect()
    }

    /// Whether an agent with these names is meant for the same cluster.
    pub(crate) fn is_shared_with(&self, names: &[String]) -> bool {
        names.iter().any(|name| self.names.contains(name))
    }

    /// Those of these addresses that are not listed any more. None of them, unless the listing is complete and has the `own`
    /// address: a machine that is cut off gets no useful answer. Cancel-safe.
    pub(crate) async fn unlisted<'a>(
        &self,
        transport: &dyn Transport,
        own: &str,
        addresses: impl IntoIterator<Item = &'a String>,
    ) -> BTreeSet<&'a String> {
        let addresses: Vec<&String> = addresses.into_iter().collect();
        let listing = self.list(transport).await;
        let mut unlisted = BTreeSet::new();
        if !listing.failures.is_empty() || listing.hosts_of(transport, own).await.is_empty() {
            return unlisted;
        }
        for address in addresses {
            if listing.hosts_of(transport, address).await.is_empty() {
                unlisted.insert(address);
            }
        }
        unlisted
    }
}

impl Listing {
    /// The listed hosts that an agent's address leads to. It may be a name.
    pub(crate) async fn hosts_of(&self, transport: &dyn Transport, address: &str) -> Vec<String> {
        if self.hosts.contains(address) {
            return vec![address.to_owned()];
        }
        let mut hosts = transport.resolve(address).await.unwrap_or_default();
        hosts.retain(|host| self.hosts.contains(host));
        hosts
    }
}
