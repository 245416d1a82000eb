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
///
/// # Lists from DNS
///
/// A DNS name in `AgentBuilder::discover` is a complete list, too. Clients take the same name, and resolve it again when their
/// agent fails. While they hold leases, they also learn of new members from the cluster, so stale DNS doesn't stop them.
///
/// Some DNS servers return only a few addresses per answer. Agents merge such *capped DNS answers* and warn of them, but
/// may still miss a running cluster. To rule that out, omit `--expect`, use data directories, and bootstrap with
/// `leasehold init`, by hand.
///
/// A silent address in a complete list blocks a bootstrap, and a silent hint doesn't. A running member never stops granting
/// because a listed address is silent. The only voter of a cluster waits at its start while a listed address is silent, except
/// those of its learners. It refuses to start if another cluster works there; to join that one, empty its data directory.
///
/// # Load balancers and NAT
///
/// A TCP load balancer can be the only address of a client. The balancer must pass TLS through, and should check
/// `/readyz`. A client's leases, waits and watches survive the failure of its agent. The list
/// of an agent needs each agent's own address.
///
/// An agent behind NAT gives its public address in `--advertise`. Only the other agents must reach that address.
///
/// # IPv4 and IPv6
///
/// **In the DNS name of a fleet, give every agent an IPv4 record, or give none of them one.** If the name has both IPv4 and
/// IPv6 addresses, the agents take only the IPv4 addresses as the list of the fleet. An agent with only an IPv6 record is
/// then missing from that list. At its next start, it waits until it is listed.
///
/// A running member keeps its address when you change the records from IPv4 to IPv6, or back, as long as its machine still
/// has that address. A client tries the IPv4 addresses first, and uses the IPv6 addresses if only those lead to a working
/// cluster.
///
/// A name with both kinds of addresses could hide a cluster that runs only at the IPv6 addresses. So an agent also asks
/// those addresses before it bootstraps a cluster, or restarts one from its data directory:
///
/// | at an IPv6 address | the agent that asks |
/// | --- | --- |
/// | a member of a cluster answers | forms no second cluster. It joins once the members can reach it; if they have only IPv6, give it an IPv6 address with `--advertise`. |
/// | an agent rejects the request, as for a wrong secret | doesn't bootstrap, because the other agent may have a cluster. It still restarts a cluster from its data directory. |
/// | nothing answers | doesn't bootstrap, unless the address belongs to an agent that has answered over IPv4. So a firewall may open only IPv4. |
/// | the port is closed | goes on. |
///
/// If a name has only one kind of address, the name server must confirm that it has none of the other kind. While that
/// query fails, no cluster bootstraps, and `leasehold status` warns of it. A Linux machine whose only IPv6 addresses are
/// loopback or link-local needs no answer about IPv6.
///
/// An agent on `[::]` accepts IPv4, whatever the system's default is, and so does its HTTP listener.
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
    ///
    /// # How peers come and go
    ///
    /// Peers join through any member, and votes move as in a fleet. A peer that returns with its
    /// data directory is the same member, even at another address. Dropping a member from the hints changes nothing; call
    /// `Agent::leave` if it will never return.
    ///
    /// An agent advertises the address from which its machine reaches the other peers, and follows changes of that address.
    /// `advertise` overrides it.
    ///
    /// If some addresses never change, such as public keys, those peers can bootstrap from a
    /// list instead. All other peers then need `learner_only`.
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
