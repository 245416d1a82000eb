//! [`Announcements`]: the agents that mDNS has found with a tag of this fleet. Anybody can forge them, so their number has a limit.

use std::{
    collections::{BTreeSet, VecDeque},
    net::{IpAddr, SocketAddr},
};

use crate::types::limits::MEMBERS_MAX;

/// An agent on a machine with several interfaces has several addresses.
const ADDRESSES_PER_AGENT: usize = 4;
/// Their addresses fit into one list of peers. Hints needn't have all agents.
const AGENTS_MAX: usize = MEMBERS_MAX / ADDRESSES_PER_AGENT;

/// See the module's documentation. The latest is the last.
#[derive(Default)]
pub(super) struct Announcements(VecDeque<Announcement>);

/// An agent, as one daemon sees it. Several daemons see an agent of this machine, each with the addresses of its own interfaces.
struct Announcement {
    name: String,
    /// The number of the daemon.
    daemon: usize,
    addresses: Vec<SocketAddr>,
    /// Whether the present search has found it.
    is_recent: bool,
}

impl Announcements {
    /// Forgets the agents that the last search has not found.
    pub(super) fn begin_search(&mut self) {
        self.0.retain_mut(|it| std::mem::replace(&mut it.is_recent, false));
    }

    /// The oldest announcement makes room.
    pub(super) fn insert(&mut self, name: String, daemon: usize, ips: Vec<IpAddr>, port: u16) {
        self.remove(&name, daemon);
        let addresses = best_addresses(ips.into_iter().map(|ip| (ip, port).into()).collect());
        if addresses.is_empty() || port == 0 {
            return;
        }
        if self.0.len() == AGENTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Announcement { name, daemon, addresses, is_recent: true });
    }

    /// Forgets what one daemon has seen of an agent.
    pub(super) fn remove(&mut self, name: &str, daemon: usize) {
        self.0.retain(|it| it.name != name || it.daemon != daemon);
    }

    pub(super) fn remove_agent(&mut self, name: &str) {
        self.0.retain(|it| it.name != name);
    }

    /// Each agent has the addresses that it would have if one daemon had seen them all.
    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let mut names = BTreeSet::new();
        self.0.iter().filter(move |it| names.insert(&it.name)).flat_map(|agent| {
            let views = self.0.iter().filter(|it| it.name == agent.name);
            best_addresses(views.flat_map(|it| it.addresses.iter().copied()).collect())
        })
    }

    pub(super) fn count_agents(&self) -> usize {
        let names: BTreeSet<&String> = self.0.iter().map(|announcement| &announcement.name).collect();
        names.len()
    }

    pub(super) fn has_other_than(&self, name: &str) -> bool {
        self.0.iter().any(|it| it.name != name)
    }
}

/// Keeps only addresses of the best kind, so that all agents choose the same one.
fn best_addresses(all: BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
    let Some(best) = all.iter().filter_map(|it| rank(&it.ip())).min() else { return Vec::new() };
    all.into_iter().filter(|it| rank(&it.ip()) == Some(best)).take(ADDRESSES_PER_AGENT).collect()
}

/// The smaller, the better. `None` if the address can't be that of a member. A link-local one of IPv6 needs a zone, which differs between
/// machines.
fn rank(ip: &IpAddr) -> Option<u8> {
    match ip {
        _ if ip.is_unspecified() || ip.is_multicast() => None,
        IpAddr::V4(ip) if ip.is_broadcast() => None,
        IpAddr::V6(ip) if ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some() => None,
        IpAddr::V6(ip) if ip.is_loopback() => Some(4),
        IpAddr::V4(ip) if ip.is_loopback() => Some(3),
        IpAddr::V4(ip) if ip.is_link_local() => Some(2),
        IpAddr::V6(_) => Some(1),
        IpAddr::V4(_) => Some(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(texts: &str) -> Vec<IpAddr> {
        texts.split(' ').map(|text| text.parse().unwrap()).collect()
    }

    fn texts(found: &Announcements) -> String {
        Vec::from_iter(found.addresses().map(|address| address.to_string())).join(" ")
    }

    #[test]
    fn agent_has_only_its_addresses_of_the_best_kind() {
        let mut found = Announcements::default();
        for (announced, port, expected) in [
            ("127.0.0.1 fd00::1 10.0.0.2 10.0.0.1 169.254.0.1", 7, "10.0.0.1:7 10.0.0.2:7"),
            ("127.0.0.1 fe80::1 fd00::1 169.254.0.1", 7, "[fd00::1]:7"),
            ("::1 127.0.0.1 fe80::1", 7, "127.0.0.1:7"),
            ("fe80::1 0.0.0.0 :: 224.0.0.251 255.255.255.255 ::ffff:10.0.0.1", 7, ""),
            ("10.0.0.1", 0, ""),
        ] {
            found.insert("a".to_owned(), 0, ips(announced), port);
            assert_eq!(texts(&found), expected);
        }
    }

    #[test]
    fn agent_that_several_daemons_see_has_the_best_of_all_its_addresses() {
        let mut found = Announcements::default();
        found.insert("a".to_owned(), 0, ips("127.0.0.1"), 7);
        found.insert("a".to_owned(), 1, ips("10.0.0.3 10.0.0.4 10.0.0.5"), 7);
        found.insert("a".to_owned(), 2, ips("10.0.0.1 10.0.0.2"), 7);
        assert_eq!(texts(&found), "10.0.0.1:7 10.0.0.2:7 10.0.0.3:7 10.0.0.4:7");
        assert_eq!(found.count_agents(), 1);
        found.remove("a", 1);
        assert_eq!(texts(&found), "10.0.0.1:7 10.0.0.2:7");
        found.remove_agent("a");
        assert_eq!(texts(&found), "");
    }

    #[test]
    fn agent_is_forgotten_after_a_whole_search_without_it() {
        let mut found = Announcements::default();
        found.insert("a".to_owned(), 0, ips("10.0.0.1"), 7);
        found.begin_search();
        found.insert("b".to_owned(), 0, ips("10.0.0.2"), 7);
        assert!(found.has_other_than("b"));
        found.begin_search();
        assert!(texts(&found) == "10.0.0.2:7" && !found.has_other_than("b"));
    }

    #[test]
    fn many_announcements_fit_into_a_list_of_peers_and_leave_room_for_the_latest() {
        let mut found = Announcements::default();
        for port in 1..=1_000 {
            found.insert(port.to_string(), 0, (1..20).map(|host| [10, 0, 0, host].into()).collect(), port);
        }
        assert_eq!(found.addresses().count(), MEMBERS_MAX);
        assert!(texts(&found).ends_with("10.0.0.4:1000"));
    }
}
