//! The setting for mDNS, and the name and the port of an agent that has it.
//!
//! Machines on one link may have the same host name, and several agents may run on each. So a default name has a suffix.

use std::{fs, ops::Range};

use super::{AgentBuilder, defaults::all_interfaces};
use crate::{
    agent::current_node::shutdown::hung_start,
    config::{self, LAN_CLUSTER_NAME, Peers, split_address},
    error::StartError,
    runtime,
    storage::DataDir,
    types::AgentName,
};

/// An agent listens on one of these ports.
const PORTS: Range<u16> = 7100..7200;
/// The usual port for HTTP. It stays free, because a program opens it after its agent has started.
const HTTP_PORT: u16 = 7180;

impl AgentBuilder {
    /// Finds the other agents on this machine's links, and announces this one, with mDNS. See
    /// [the manual](crate::guide::peer_to_peer#one-lan).
    ///
    /// It needs only a [`secret`](Self::secret), or certificates. Anybody on the link can forge an announcement, so
    /// [`danger_plaintext`](Self::danger_plaintext) is refused. mDNS gives [hints](Self::peers), so one agent creates the cluster, with
    /// [`Agent::init`](crate::Agent::init). The setting changes these defaults:
    ///
    /// | setting | default |
    /// | --- | --- |
    /// | [`cluster_name`](Self::cluster_name) | `lan`, so all agents with one secret on one link are one cluster |
    /// | [`listen`](Self::listen) | all interfaces, at the port of [`advertise`](Self::advertise), or at a free one from 7100 to 7199, except 7180 |
    /// | [`advertise`](Self::advertise) | the address from which this machine reaches the other agents: IPv4, or else IPv6 that is not link-local |
    /// | [`name`](Self::name) | that of the certificate, or of the data directory, or that of the host with a suffix, as in "pi/5f3a90c1" |
    ///
    /// An agent that also has [`discover`](Self::discover) keeps the port and the name that it has without mDNS.
    ///
    /// A name with a suffix changes if the start gives the data directory to a new member, because other machines may have the same copy.
    /// So read the name when the agent is ready.
    ///
    /// Agents with data directories stay the same members when all machines get new addresses, while they run or at a restart. Clients
    /// follow them. An agent that starts before DHCP has answered [waits for the network](Peers::hints) before it votes.
    ///
    /// Finding each other at new addresses takes some seconds, so a holder with a short ttl can lose its lease. If five machines
    /// are switched off at night, set `voters_min` to 5, so that any three can restart the cluster. Clusters can share a LAN if
    /// their secrets or names differ. A ticket that was made with `--lan` needs no further setting.
    ///
    /// ```no_run
    /// # async fn start(secret: leasehold::security::Secret) -> leasehold::Result<()> {
    /// let agent = leasehold::AgentBuilder::default().lan(true).secret(secret).data_dir("data").start().await?;
    /// # agent.shutdown().await; Ok(()) }
    /// ```
    #[cfg(feature = "lan")]
    pub fn lan(mut self, uses_lan: bool) -> Self {
        self.uses_lan = uses_lan;
        self
    }

    /// Whether the defaults of the name and the port are those of this file.
    pub(super) fn has_lan_defaults(&self) -> bool {
        self.uses_lan && self.discover.is_empty() && self.backends.is_tcp()
    }

    /// Adds the list for mDNS, and the cluster name. Returns that list.
    pub(super) fn add_lan_hints(&mut self) -> Option<Peers> {
        let hints = self.uses_lan.then(Peers::hints)?;
        self.cluster_name.get_or_insert_with(|| LAN_CLUSTER_NAME.to_owned());
        self.peers.push(hints.clone());
        Some(hints)
    }

    /// Each fleet begins at another port. Otherwise the agents of two fleets on one machine could swap their ports at a restart, and get
    /// the calls of each other's leaders.
    pub(super) fn lan_listen_candidates(&self) -> Vec<String> {
        let mut fleet = crc32fast::Hasher::new();
        fleet.update(self.cluster_name.as_deref().unwrap_or(LAN_CLUSTER_NAME).as_bytes());
        #[cfg(feature = "tls")]
        if let Some(Ok(authority)) =
            self.backends.security.secret.as_ref().map(crate::transport::Secret::authority)
        {
            fleet.update(authority.as_bytes());
        }
        let ports: Vec<u16> = match self.advertise.as_deref().and_then(split_address) {
            Some((_, port)) => vec![port],
            None => {
                let ports = PORTS.cycle().skip(fleet.finalize() as usize % PORTS.len()).take(PORTS.len());
                ports.filter(|port| *port != HTTP_PORT).collect()
            }
        };
        let host = all_interfaces();
        ports.into_iter().map(|port| format!("{host}:{port}")).collect()
    }

    /// The default name. Also sets the spare one.
    pub(super) async fn choose_lan_name(&mut self) -> Result<String, StartError> {
        let Some(path) = self.backends.data_dir() else {
            return Ok(name_with_suffix(
                &config::host_name(),
                place_of(self.listen.as_deref().unwrap_or_default()),
            ));
        };
        let read = runtime::spawn_blocking(move || DataDir::peek_identity(&path));
        let stored = match self.start_within {
            Some(within) => runtime::timeout(within, read).await.map_err(|_| hung_start(within))?,
            None => read.await,
        };
        // A directory outlives its port, which a new agent may get.
        let new = name_with_suffix(&config::host_name(), None);
        let Some(stored) = stored.map_err(|_| StartError::Stopped)? else { return Ok(new) };
        if has_suffix(stored.agent.as_str()) {
            // No cluster knows this name, and other machines may have booted from the same image.
            if stored.cluster_id.is_none() {
                return Ok(new);
            }
            self.spare_name = AgentName::new(new).ok();
        }
        Ok(stored.agent.as_str().to_owned())
    }
}

/// Whether this is a [`name_with_suffix`]. Any other name in a data directory was given by the user.
fn has_suffix(name: &str) -> bool {
    let is_digit = |digit: u8| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
    name.split_once('/').is_some_and(|(_, suffix)| suffix.len() == 8 && suffix.bytes().all(is_digit))
}

/// Identifies a listening socket among all machines and containers, also after a restart of the process. With the same name, an agent
/// in memory takes the vote of its former self at once. `None` on other systems than Linux.
fn place_of(listen: &str) -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let network = fs::read_link("/proc/thread-self/ns/net").ok()?;
    let has_port = split_address(listen).is_some_and(|(_, port)| port != 0);
    has_port.then(|| format!("{boot}{}{listen}", network.display()))
}

/// Without a place, the suffix is random.
fn name_with_suffix(host: &str, place: Option<String>) -> String {
    let place = place.unwrap_or_else(|| runtime::random_u64().to_string());
    let suffix = crc32fast::hash(place.as_bytes());
    let name = format!("{host}/{suffix:08x}");
    if AgentName::new(&name).is_ok() { name } else { format!("agent/{suffix:08x}") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{config::ConfigFault, transport::InProcessNetwork};

    #[test]
    fn each_fleet_tries_all_ports_but_that_for_http_in_an_order_of_its_own_unless_one_is_advertised() {
        let [shop, office] =
            ["shop", "office"].map(|name| AgentBuilder::default().cluster_name(name).lan_listen_candidates());
        assert!(shop[0] != office[0] && shop.len() == 99);
        assert!(shop.iter().all(|address| !address.ends_with(":7180")));
        assert_eq!(BTreeSet::from_iter(shop), BTreeSet::from_iter(office));
        let advertised = AgentBuilder::default().advertise("pi:9000").lan_listen_candidates();
        assert_eq!(advertised, [format!("{}:9000", all_interfaces())]);
    }

    #[test]
    fn lan_needs_tcp_and_tls_and_gives_the_cluster_name() {
        let builder = AgentBuilder { uses_lan: true, ..AgentBuilder::default() }.listen("0.0.0.0:7100");
        let faults = |builder: AgentBuilder| builder.check("a", Vec::new()).err().unwrap().faults;
        assert_eq!(faults(builder.clone()), [ConfigFault::LanWithoutTls]);
        assert_eq!(faults(builder.network(&InProcessNetwork::new(0))), [ConfigFault::LanWithoutTcp]);
    }

    #[test]
    fn default_name_is_the_same_only_at_the_same_place() {
        let name = |place: Option<&str>| name_with_suffix("pi", place.map(str::to_owned));
        assert!(name(Some("a")) == name(Some("a")) && name(Some("a")).starts_with("pi/"));
        assert!(name(Some("a")) != name(Some("b")) && name(None) != name(None));
        assert_eq!(place_of("[::]:0"), None);
        assert!(has_suffix(&name(None)) && !has_suffix("pi/7100") && !has_suffix("deadbeef"));
    }
}
