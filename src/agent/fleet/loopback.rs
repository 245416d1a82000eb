//! Addresses that only this machine can reach. Debian and Ubuntu resolve a machine's own name to 127.0.1.1, so a list of names has
//! such an address on each machine. The routes of the machine show which address it has for others.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

fn parse_loopback(address: &str) -> Option<SocketAddr> {
    address.parse().ok().filter(|address: &SocketAddr| address.ip().to_canonical().is_loopback())
}

/// Whether this is an IP address that leads each machine to itself.
pub(crate) fn is_loopback(address: &str) -> bool {
    parse_loopback(address).is_some()
}

/// Whether this machine has this IP address.
pub(crate) fn is_of_this_machine(address: &str) -> bool {
    let ip = address.parse().map(|address: SocketAddr| address.ip());
    ip.is_ok_and(|ip| !ip.is_unspecified() && UdpSocket::bind((ip, 0)).is_ok())
}

/// The first of these addresses that belongs to another machine. Names don't count.
pub(crate) fn find_remote<'a>(addresses: impl IntoIterator<Item = &'a String>) -> Option<SocketAddr> {
    // Only addresses of this machine can be bound.
    let is_remote = |address: &SocketAddr| {
        let mut any_port = *address;
        any_port.set_port(0);
        !address.ip().to_canonical().is_loopback() && UdpSocket::bind(any_port).is_err()
    };
    addresses.into_iter().filter_map(|address| address.parse().ok()).find(is_remote)
}

/// Those of these addresses that belong to this machine, and have this port. Names don't count.
pub(crate) fn find_local(addresses: &BTreeSet<String>, port: u16) -> BTreeSet<String> {
    let is_local = |address: SocketAddr| {
        address.port() == port && source_for(address).is_some_and(|source| source.ip() == address.ip())
    };
    addresses.iter().filter(|address| address.parse().is_ok_and(is_local)).cloned().collect()
}

/// The address from which this machine calls that one. Sends nothing.
fn source_for(remote: SocketAddr) -> Option<SocketAddr> {
    let any: IpAddr =
        if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(remote).and_then(|()| socket.local_addr()).ok()
}

/// The address for others of an agent that is `bound` to all interfaces, if the `present` one isn't right.
///
/// It is the one from which this machine calls its `peers` on other machines. Without any, the agent keeps the present one while the
/// machine has it. Otherwise it takes that of the default route, or the one for any of the `hints`. Loopback is the last choice.
pub(crate) fn own_address<'a>(
    (bound, present): (SocketAddr, &str),
    peers: impl Iterator<Item = &'a String> + Clone,
    hints: impl Iterator<Item = &'a String> + Clone,
) -> Option<String> {
    /// Reserved for documentation, so only a default route leads there.
    const FAR_AWAY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 1);
    let source = |remote: SocketAddr| {
        let source = SocketAddr::new(source_for(remote)?.ip(), bound.port());
        let is_link_local = matches!(source.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local());
        (!is_link_local && (source.is_ipv4() || bound.is_ipv6())).then(|| source.to_string())
    };
    let source_of = |address: &String| source(address.parse().ok()?);
    // A peer on this machine answers at all of its addresses, also at those of a bridge for containers.
    // To bind its address proves nothing with `ip_nonlocal_bind`.
    let is_remote = |peer: SocketAddr| source_for(peer).is_some_and(|source| source.ip() != peer.ip());
    let remote_peers = peers.filter(|peer| peer.parse().is_ok_and(is_remote));
    let mut sources = remote_peers.filter_map(source_of).filter(|source| !is_loopback(source));
    if sources.clone().any(|source| source == present) {
        return None;
    }
    let is_own = !is_loopback(present) && is_of_this_machine(present);
    let of_hints = hints.filter_map(source_of);
    let any = || source(FAR_AWAY).or_else(|| of_hints.clone().find(|source| !is_loopback(source)));
    let last_choice = || of_hints.clone().next().filter(|_| !is_loopback(present));
    sources.next().or_else(|| if is_own { None } else { any().or_else(last_choice) })
}

/// These hosts as the `others` see them, if one of those is on another machine: this machine has its address in their network.
/// Without a route to them it has none.
pub(crate) fn as_seen_by<'a>(
    others: impl IntoIterator<Item = &'a String>,
    hosts: Vec<String>,
) -> Vec<String> {
    let remote = hosts.iter().any(|host| is_loopback(host)).then(|| find_remote(others)).flatten();
    let Some(source) = remote.map(source_for) else { return hosts };
    let replace = |host: String| {
        let Some(loopback) = parse_loopback(&host) else { return Some(host) };
        let mut address = source?;
        address.set_port(loopback.port());
        Some(address.to_string())
    };
    hosts.into_iter().filter_map(replace).collect()
}

/// Whether this machine has a route to one of these addresses. `None` if none of them needs a network, or all are names.
pub(crate) fn has_route<'a>(addresses: impl IntoIterator<Item = &'a String>) -> Option<bool> {
    let needs_network = |address: &SocketAddr| match address.ip().to_canonical() {
        IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
        ip => !ip.is_loopback(),
    };
    let mut remote = addresses.into_iter().filter_map(|it| it.parse().ok()).filter(needs_network).peekable();
    remote.peek()?;
    Some(remote.any(|address| source_for(address).is_some()))
}
