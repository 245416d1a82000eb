//! [`Peers`]: a list of addresses that the program keeps current.
//!
//! The program writes the list, and agents read it. So no code of the program runs while an agent looks for its peers.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::address::AddressKind;
use crate::types::limits::{ADDRESS_BYTES_MAX, MEMBERS_MAX};

/// The default cluster name of agents and clients that use mDNS. The same in every release.
pub(crate) const LAN_CLUSTER_NAME: &str = "lan";

/// The addresses of other agents, from the program's own gossip or orchestrator. Clones are the same list.
///
/// Give it to [`AgentBuilder::peers`](crate::AgentBuilder::peers) or [`ClientBuilder::peers`](crate::ClientBuilder::peers), and
/// call [`set`](Self::set) whenever it changes. [The manual](crate::guide::peer_to_peer) says which kind of list you have.
///
/// ```
/// let peers = leasehold::peers::Peers::hints();
/// let builder = leasehold::Agent::builder("peer-1").listen("127.0.0.1:7101").cluster_name("chat").peers(&peers);
/// peers.set(["127.0.0.1:7102", "127.0.0.1:7103"]); // also while the agent runs
/// ```
#[derive(Clone)]
pub struct Peers {
    is_complete: bool,
    list: Arc<Mutex<List>>,
}

#[derive(Default)]
struct List {
    /// At most one more than [`MEMBERS_MAX`].
    texts: Vec<String>,
    /// The last fault that was logged.
    logged: Option<String>,
}

impl Peers {
    /// An empty list of hints, as from gossip or a DHT. It may lack any agent, and have any other address. No content of it forms a
    /// cluster, or counts as the end of a member.
    #[must_use]
    pub fn hints() -> Self {
        Self { is_complete: false, list: Arc::default() }
    }

    /// An empty list that will have **every agent that runs, also this one, and also those that are cut off,** as from the API of an
    /// orchestrator. It counts as the answer of a name in [`discover`](crate::AgentBuilder::discover) does.
    ///
    /// Hazard: if it drops agents that only can't be reached, as gossip does, a partition can cause a second cluster.
    #[must_use]
    pub fn complete() -> Self {
        Self { is_complete: true, list: Arc::default() }
    }

    /// Replaces the addresses. Immediate; call it from any thread.
    ///
    /// Malformed addresses, and all after the first 500, are left out with a warning in the log. A complete list that has such
    /// addresses, or none, counts as a DNS name that can't be resolved.
    pub fn set<S: ToString>(&self, addresses: impl IntoIterator<Item = S>) {
        // Long enough to stay malformed.
        let shorten = |address: S| address.to_string().chars().take(ADDRESS_BYTES_MAX + 1).collect();
        let texts = addresses.into_iter().take(MEMBERS_MAX + 1).map(shorten).collect();
        self.lock().texts = texts;
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// The valid addresses in their usual form, and why others are left out.
    pub(crate) fn read(&self, kind: AddressKind) -> (BTreeSet<String>, Option<String>) {
        let mut list = self.lock();
        let mut fault = (list.texts.len() > MEMBERS_MAX)
            .then(|| format!("it has more than {MEMBERS_MAX} addresses, which is the maximum"));
        let mut addresses = BTreeSet::new();
        for text in list.texts.iter().take(MEMBERS_MAX) {
            match kind.normalize(text) {
                Some(address) => drop(addresses.insert(address)),
                None => drop(fault.get_or_insert_with(|| kind.fault("the peer", text.clone()).to_string())),
            }
        }
        let is_news = fault.is_some() && list.logged != fault;
        if is_news {
            list.logged.clone_from(&fault);
        }
        drop(list);
        if is_news {
            tracing::warn!(reason = fault, "a part of the list of peers is left out");
        }
        (addresses, fault)
    }

    /// The valid addresses in those of these lists that are complete, or in those that are hints.
    pub(crate) fn union(lists: &[Self], is_complete: bool, kind: AddressKind) -> BTreeSet<String> {
        lists
            .iter()
            .filter(|list| list.is_complete == is_complete)
            .flat_map(|list| list.read(kind).0)
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, List> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = self.lock().texts.clone();
        f.debug_struct("Peers")
            .field("is_complete", &self.is_complete)
            .field("addresses", &addresses)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_list_and_long_texts_take_limited_memory() {
        let peers = Peers::hints();
        peers.set((1..).map(|number: u64| format!("peer-{number}:1")));
        let (addresses, fault) = peers.read(AddressKind::HostAndPort);
        assert!(addresses.len() == MEMBERS_MAX && fault.unwrap().contains("more than 500"));
        peers.set(["é".repeat(100_000), "b".to_owned()]);
        let (addresses, fault) = peers.read(AddressKind::Text);
        assert!(addresses.iter().eq(["b"]) && fault.unwrap().len() < 1_000);
    }

    #[test]
    fn only_the_addresses_of_tcp_are_rewritten() {
        let peers = Peers::complete();
        peers.set(["Peer:07100", "/p2p/Qm, Z", "a\nb", ""]);
        let (addresses, fault) = peers.read(AddressKind::HostAndPort);
        assert!(addresses.iter().eq(["peer:7100"]) && fault.unwrap().contains("/p2p/Qm, Z"));
        assert!(peers.read(AddressKind::Text).0.iter().eq(["/p2p/Qm, Z", "Peer:07100"]));
    }
}
