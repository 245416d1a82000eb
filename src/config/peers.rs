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
/// An address is that of a peer's *agent*, not that of its gossip. Both kinds of list need a cluster name. Listed agents with another
/// cluster name, or with none, are ignored.
///
/// ```
/// let peers = leasehold::peers::Peers::hints();
/// let builder = leasehold::Agent::builder("peer-1").listen("127.0.0.1:7101").cluster_name("chat").peers(&peers);
/// peers.set(["127.0.0.1:7102", "127.0.0.1:7103"]); // also while the agent runs
/// ```
///
/// # Finding the holder and the living peers
///
/// ```no_run
/// async fn find_others(agent: &leasehold::Agent, own_url: &'static str) -> leasehold::Result<()> {
///     let _presence = agent.lease(&format!("peers/{}", agent.name())).metadata(own_url).acquire().await?;
///
///     // The writer has acquired "writer" with its own URL as metadata.
///     if let Some(writer) = agent.holder("writer").await? {
///         println!("redirect to {}", String::from_utf8_lossy(&writer.metadata));
///     }
///
///     // First the present peers, then each peer that comes or goes.
///     let mut peers = agent.watch_prefix("peers/").await?.with_current_leases();
///     while let Some(change) = peers.next().await {
///         println!("{:?}", change.kind);
///     }
///     Ok(())
/// }
/// ```
///
/// A peer that dies stays in that list for up to a ttl. A peer that has lost its lease must acquire it again.
#[derive(Clone)]
pub struct Peers {
    is_complete: bool,
    list: Arc<Mutex<List>>,
}

#[derive(Default)]
struct List {
    /// At most one more than [`MEMBERS_MAX`].
    texts: Vec<String>,
    /// The last fault that was seen.
    last_fault: Option<String>,
    /// How often that has changed.
    faults: u64,
}

impl Peers {
    /// An empty list of hints, as from gossip or a DHT. It may lack any agent, and have any other address. No content of it forms a
    /// cluster, or counts as the end of a member. An agent also knows the members that it has seen, and the members that call it.
    ///
    /// # Waiting for hints
    ///
    /// A late hint may lead to an existing cluster. So agents wait until the hints have *settled*: until they have had no new address
    /// for 3 s, or for 7 s on a [`StreamNetwork`](crate::peers::StreamNetwork) while a hint is silent.
    ///
    /// - [`Agent::init`](crate::Agent::init) bootstraps only with settled hints, and only if no peer that answers knows a
    ///   cluster. Of several calls of `init` at once, one call forms the cluster.
    /// - An agent with a data directory waits for settled hints before it votes, because its cluster may have been replaced. This wait
    ///   ends after 30 s, or as soon as a member of its cluster has a leader.
    /// - A machine without a network first waits up to 15 s for a network, also for `init`. Then it goes on alone. So the directories of
    ///   a replaced cluster can still cause [split brain](crate::guide::guarantees#split-brain) if they connect later.
    #[must_use]
    pub fn hints() -> Self {
        Self { is_complete: false, list: Arc::default() }
    }

    /// An empty list that will have **every agent that runs, also this one, and also those that are cut off,** as from the API of an
    /// orchestrator. It counts as the answer of a name in [`discover`](crate::AgentBuilder::discover) does. So
    /// [`expect`](crate::AgentBuilder::expect) can bootstrap a cluster, and a member that the list once had counts as ended when it has
    /// been missing for some seconds.
    ///
    /// If an agent also has hints, only the complete list counts for these decisions. An agent that the complete list lacks must be
    /// [`learner_only`](crate::AgentBuilder::learner_only).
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
        let is_news = fault.is_some() && list.last_fault != fault;
        if is_news {
            list.last_fault.clone_from(&fault);
            list.faults += 1;
        }
        let faults = list.faults;
        drop(list);

        // Gossip may bring another wrong address with each update.
        if is_news && faults.is_power_of_two() {
            tracing::warn!(reason = fault, faults, "a part of the list of peers is left out");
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
