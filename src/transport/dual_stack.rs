//! Names with IPv4 and IPv6 addresses.
//!
//! DNS doesn't say which two addresses belong to one machine. An agent may listen on only one of them, and firewalls often open only
//! IPv4. So the IPv4 addresses of such a name are its *primary* hosts, which stand for its agents. Its IPv6 addresses are *secondary*:
//! they may lead to further agents, but their number and their silence prove nothing.

use std::net::SocketAddr;

/// The primary and the secondary hosts of one name. Without an IPv4 address, all are primary.
pub(crate) fn split(hosts: Vec<String>) -> (Vec<String>, Vec<String>) {
    let (ipv6, others): (Vec<String>, Vec<String>) = hosts.into_iter().partition(|host| is_ipv6(host));
    if others.is_empty() { (ipv6, others) } else { (others, ipv6) }
}

pub(crate) fn is_ipv6(host: &str) -> bool {
    host.parse().is_ok_and(|host: SocketAddr| host.is_ipv6())
}
