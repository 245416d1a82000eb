//! Addresses in the settings: `host:port`. Two texts of the same address become one, so that addresses can be compared.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::{config::ConfigFault, types::limits::ADDRESS_BYTES_MAX};

/// What the addresses of a network look like.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum AddressKind {
    /// The rest of this file describes them.
    #[default]
    HostAndPort,
    /// Only the program's network understands them. No rule about names, ports or loopback applies.
    Text,
}

impl AddressKind {
    pub(crate) fn of_network(is_the_programs: bool) -> Self {
        if is_the_programs { Self::Text } else { Self::HostAndPort }
    }

    /// The usual text of this address. `None` if it isn't one.
    pub(crate) fn normalize(self, address: &str) -> Option<String> {
        let is_text = (1..=ADDRESS_BYTES_MAX).contains(&address.len()) && !address.contains(char::is_control);
        match self {
            Self::HostAndPort => normalize_address(address, false),
            Self::Text => is_text.then(|| address.to_owned()),
        }
    }

    /// The fault of a text that isn't an address.
    pub(crate) fn fault(self, what: &'static str, address: String) -> ConfigFault {
        match self {
            Self::HostAndPort => ConfigFault::Address { what, address },
            Self::Text => ConfigFault::StreamAddress { what, address },
        }
    }

    /// Replaces each list among these texts by its [items](address_items).
    pub(crate) fn split_lists(self, texts: &mut Vec<String>) {
        if self == Self::HostAndPort {
            *texts = address_items(std::mem::take(texts));
        }
    }
}

/// Removes white space, and what editors and web pages put around a text unseen.
fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}'..='\u{200f}'))
}

/// The addresses in these texts, without the spaces around them. A text may be a list, separated by commas, semicolons
/// or spaces. Empty items are kept.
fn address_items<S: Into<String>>(texts: impl IntoIterator<Item = S>) -> Vec<String> {
    let mut items = Vec::new();
    for text in texts.into_iter().map(Into::into) {
        for item in text.split([',', ';']).map(trim) {
            // Otherwise an error would show only a part of a mistake such as `host: 7101`.
            if !item.is_empty() && item.split_whitespace().all(|word| split_address(word).is_some()) {
                items.extend(item.split_whitespace().map(str::to_owned));
            } else {
                items.push(item.to_owned());
            }
        }
    }
    items
}

/// The same without empty items. Not for founders: if a variable for one of them is unset on each machine, the shorter
/// lists could form several clusters.
#[cfg(feature = "tls")]
pub(crate) fn address_list<S: Into<String>>(texts: impl IntoIterator<Item = S>) -> Vec<String> {
    address_items(texts).into_iter().filter(|item| !item.is_empty()).collect()
}

/// Why this text is not an address.
pub(super) fn address_mistake(address: &str) -> &'static str {
    let address = trim(address);
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    if address.is_empty() {
        "it is empty, perhaps because of an extra comma or an unset variable"
    } else if address.contains(['"', '\'', '“', '”', '‘', '’']) {
        "it has quotes as a part of its text"
    } else if address.contains("://") {
        "it is a URL, and only the host and the port are needed"
    } else if address.contains([',', ';']) {
        "it is a list, and only one address is possible"
    } else if address.contains(char::is_whitespace) {
        "it has a space"
    } else if address.contains('$') {
        "it has a variable that no shell has replaced"
    } else if address.parse::<u16>().is_ok() || host.is_empty() {
        "it has no host"
    } else if port.is_empty() || address.ends_with(']') {
        "it has no port"
    } else if host.contains(':') && !host.starts_with('[') {
        "it has several colons, and an IPv6 address needs brackets"
    } else if port.contains('/') {
        "it has a path after the port"
    } else if !port.parse::<u16>().is_ok_and(|port| port > 0) {
        "its port is not a number from 1 to 65535"
    } else if address.len() > ADDRESS_BYTES_MAX {
        "it is too long"
    } else {
        "brackets are for IPv6 addresses, and only a link-local one has an interface, as in [fe80::1%eth0]:7101"
    }
}

/// Splits `host:port`. The host is a name or an IP address. An IPv6 address is in brackets, which are removed; a
/// link-local one has its interface, as in `[fe80::1%eth0]:7101`.
pub(crate) fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = trim(address).rsplit_once(':')?;
    let port = port.parse().ok()?;
    let Some(host) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) else {
        return (!host.is_empty() && !host.contains([':', '[', ']'])).then_some((host, port));
    };
    let (ip, interface) = host.split_once('%').unwrap_or((host, ""));
    let ip: Ipv6Addr = ip.parse().ok()?;
    (ip.is_unicast_link_local() != interface.is_empty()).then_some((host, port))
}

/// The usual text of this address. `None` if it isn't one. Port 0 is valid only with `allow_port_0`.
pub(crate) fn normalize_address(address: &str, allow_port_0: bool) -> Option<String> {
    let (host, port) = split_address(address).filter(|(_, port)| allow_port_0 || *port != 0)?;
    let normal = match (host.parse::<IpAddr>(), host.split_once('%')) {
        (Ok(ip), _) => SocketAddr::new(ip.to_canonical(), port).to_string(),
        (Err(_), Some((ip, interface))) => {
            format!("[{}%{interface}]:{port}", ip.parse::<Ipv6Addr>().ok()?)
        }
        (Err(_), None) => format!("{}:{port}", host.to_lowercase()),
    };
    (normal.len() <= ADDRESS_BYTES_MAX).then_some(normal)
}

/// Whether this is the unspecified address, such as 0.0.0.0. An agent can listen on it, but others can't
/// connect to it.
pub(crate) fn is_unspecified(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical().is_unspecified())
}

/// Whether this machine can listen on IPv6 at all.
pub(crate) fn has_ipv6() -> bool {
    std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

/// The address to listen on. `[::]` means all interfaces, also on a machine that has only IPv4.
#[cfg(feature = "http")]
pub(crate) fn without_missing_ipv6(address: &str) -> String {
    match address.strip_prefix("[::]:") {
        Some(port) if !has_ipv6() => format!("0.0.0.0:{port}"),
        _ => address.to_owned(),
    }
}

/// The fault of using these addresses without credentials, if one of them is not on this machine.
pub(crate) fn plaintext_fault<'a>(addresses: impl IntoIterator<Item = &'a String>) -> Option<ConfigFault> {
    // Invalid addresses are reported as another fault.
    let is_remote = |address: &&String| split_address(address).is_some_and(|(host, _)| !is_loopback(host));
    let mut addresses: Vec<String> = addresses.into_iter().filter(is_remote).cloned().collect();
    addresses.sort();
    addresses.dedup();
    (!addresses.is_empty()).then_some(ConfigFault::Plaintext { addresses })
}

/// The name of this machine. It may be empty.
pub(crate) fn host_name() -> String {
    #[cfg(unix)]
    return rustix::system::uname().nodename().to_string_lossy().into_owned();
    #[cfg(not(unix))]
    std::env::var("COMPUTERNAME").unwrap_or_default()
}

/// Whether only this machine can reach the host. Of all names, this is certain only for `localhost`.
pub(crate) fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_address_in_two_ways_becomes_one_text() {
        for (address, normal) in [
            ("127.0.0.1:7101", "127.0.0.1:7101"),
            ("127.0.0.1:07101", "127.0.0.1:7101"),
            ("[::1]:7101", "[::1]:7101"),
            ("[0:0:0:0:0:0:0:1]:7101", "[::1]:7101"),
            ("[2001:DB8::00a]:1", "[2001:db8::a]:1"),
            ("[::ffff:10.0.0.1]:7101", "10.0.0.1:7101"),
            ("[FE80:0::1%eth0]:7101", "[fe80::1%eth0]:7101"),
            ("DB-1.Example:7101", "db-1.example:7101"),
            ("a:1", "a:1"),
        ] {
            assert_eq!(normalize_address(address, false).as_deref(), Some(normal), "{address}");
            assert_eq!(normalize_address(normal, false).as_deref(), Some(normal), "{normal}");
        }
        let host = "h".repeat(ADDRESS_BYTES_MAX);
        for address in [
            "127.0.0.1",
            ":1",
            "a:0",
            "a:70000",
            // IPv6 addresses need brackets, because the port could be a part of them.
            "::1",
            "::1:7101",
            "[::1]",
            "[a]:1",
            "[127.0.0.1]:1",
            // Each interface has its own link-local addresses.
            "[fe80::1]:7101",
            "[::1%lo]:7101",
            &format!("{host}:1"),
        ] {
            assert_eq!(normalize_address(address, false), None, "{address}");
        }
        assert!(normalize_address("a:0", true).is_some() && normalize_address("a:70000", true).is_none());
    }

    #[test]
    fn loopback_addresses_are_recognised() {
        let is_local = |address: &str| plaintext_fault([&address.to_owned()]).is_none();
        for address in
            ["127.0.0.1:1", "127.9.8.7:0", "[::1]:1", "localhost:1", "LocalHost:1", "[::ffff:127.0.0.1]:1"]
        {
            assert!(is_local(address), "{address}");
        }
        for address in [
            "0.0.0.0:1",
            "[::]:1",
            "10.0.0.1:1",
            "128.0.0.1:1",
            "[::ffff:10.0.0.1]:1",
            "[fe80::1%eth0]:1",
            "localhost.example:1",
            "a:1",
            "127.0.0.1.example:1",
        ] {
            assert!(!is_local(address), "{address}");
        }
    }
}
