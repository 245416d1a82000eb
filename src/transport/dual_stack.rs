//! Names with IPv4 and IPv6 addresses.
//!
//! DNS doesn't say which two addresses belong to one machine. An agent may listen on only one of them, and firewalls often open only
//! IPv4. So the IPv4 addresses of such a name are its *primary* hosts, which stand for its agents. Its IPv6 addresses are *secondary*:
//! they may lead to further agents, but their number proves nothing.
//!
//! The system sends one query for each kind of record, and reports success if only one of them fails. So an answer with
//! one kind of addresses may hide all agents of the other kind. That is no concern of a machine without IPv6, which can't
//! share a fleet with agents that have nothing else.

use std::{
    fs, io,
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

use dns_lookup::{AddrFamily, AddrInfoHints, LookupErrorKind, getaddrinfo};
use tokio::net::{TcpSocket, TcpStream};

use crate::{config, runtime};

/// The flag of `getaddrinfo` that asks for the full name. It has this value on all systems.
const AI_CANONNAME: i32 = 2;

/// The primary and the secondary hosts of one name. Without an IPv4 address, all are primary.
pub(crate) fn split(hosts: Vec<String>) -> (Vec<String>, Vec<String>) {
    let (ipv6, others): (Vec<String>, Vec<String>) = hosts.into_iter().partition(|host| is_ipv6(host));
    if others.is_empty() { (ipv6, others) } else { (others, ipv6) }
}

pub(crate) fn is_ipv6(host: &str) -> bool {
    host.parse().is_ok_and(|host: SocketAddr| host.is_ipv6())
}

/// Whether it is certain that no agent listens at this secondary host. No route and no answer prove nothing.
pub(crate) async fn has_no_listener(host: &str, within: Duration) -> bool {
    let Ok(host) = host.parse::<SocketAddr>() else { return false };
    match runtime::timeout(within, TcpStream::connect(host)).await {
        // `localhost` has this address also on a machine without IPv6.
        Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused || host.ip().is_loopback(),
        Ok(Ok(_)) | Err(runtime::TimedOut) => false,
    }
}

/// Whether only the agent that is `bound` can listen at this secondary host of its own machine.
pub(crate) fn has_no_other_listener(host: &str, bound: SocketAddr) -> bool {
    // A firewall may drop even local connections, so ask for the port. Without `listen`, that hinders no other program.
    let is_free = |host| {
        let socket = TcpSocket::new_v6()?;
        socket.set_reuseaddr(!cfg!(windows))?;
        socket.bind(host)
    };
    let covers =
        |host: SocketAddr| bound.is_ipv6() && (bound.ip().is_unspecified() || bound.ip() == host.ip());
    host.parse().is_ok_and(|host| covers(host) || is_free(host).is_ok())
}

/// Checks that this name, which has had only IPv6 or only IPv4 addresses, has no record of the other kind. Blocks.
pub(crate) fn confirm_single_kind(name: &str, has_ipv6: bool) -> io::Result<()> {
    if !has_ipv6 && !may_reach_ipv6_hosts() {
        return Ok(());
    }

    // That file has answered for both kinds. A query for the missing one would go on to a name server.
    if fs::read("/etc/hosts").is_ok_and(|file| lists(&String::from_utf8_lossy(&file), name)) {
        return Ok(());
    }

    let (present, missing, kind) = if has_ipv6 {
        (AddrFamily::Inet6, AddrFamily::Inet, "IPv4")
    } else {
        (AddrFamily::Inet, AddrFamily::Inet6, "IPv6")
    };
    let query = |name: &str, family: AddrFamily, flags| {
        getaddrinfo(
            Some(name),
            None,
            Some(AddrInfoHints { flags, address: family.into(), ..AddrInfoHints::default() }),
        )
    };

    // With the short name, the system would go on to its other search domains.
    let full_name = query(name, present, AI_CANONNAME)?.flatten().find_map(|answer| answer.canonname);
    let full_name = format!("{}.", full_name.as_deref().unwrap_or(name).trim_end_matches('.'));

    match query(&full_name, missing, 0) {
        Ok(_) => Err(io::Error::other(format!("the last answer lacked its {kind} addresses"))),
        Err(error) if matches!(error.kind(), LookupErrorKind::NoData | LookupErrorKind::NoName) => Ok(()),
        Err(error) => {
            Err(io::Error::other(format!("the query for its {kind} addresses has failed ({error})")))
        }
    }
}

/// False if this machine certainly has no IPv6 address for other machines. `AI_ADDRCONFIG` would count link-local ones.
fn may_reach_ipv6_hosts() -> bool {
    match fs::read_to_string("/proc/net/if_inet6") {
        Ok(table) => has_routable_address(&table),
        Err(_) => config::has_ipv6(),
    }
}

/// Whether Linux's table of IPv6 addresses has one that is neither loopback nor link-local. An unreadable one counts.
fn has_routable_address(table: &str) -> bool {
    let is_local = |address: Ipv6Addr| address.is_loopback() || address.is_unicast_link_local();
    let mut addresses = table.lines().filter_map(|line| line.split_whitespace().next());
    addresses.any(|digits| !u128::from_str_radix(digits, 16).map(Ipv6Addr::from_bits).is_ok_and(is_local))
}

/// Whether this content of a hosts file has the name.
fn lists(hosts_file: &str, name: &str) -> bool {
    let entries = hosts_file.lines().filter_map(|line| line.split('#').next());
    entries.flat_map(|entry| entry.split_whitespace().skip(1)).any(|listed| listed.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_and_link_local_addresses_reach_no_ipv6_host() {
        let local = "00000000000000000000000000000001 01 80 10 80 lo\nfe800000000000000042acfffe110002 02 40 20 80 eth0\n";
        assert!(!has_routable_address("") && !has_routable_address(local));
        for other in ["fd000000000000000000000000000002 02 40 00 80 eth0", "unreadable"] {
            assert!(has_routable_address(&format!("{local}{other}\n")), "{other}");
        }
    }

    #[test]
    fn hosts_file_lists_names_and_aliases_but_no_comments() {
        let file = "10.0.0.1\tApp app.example # old\r\n# 10.0.0.2 retired\n";
        let listed = ["app", "app.example", "old", "retired", "10.0.0.1"].map(|name| lists(file, name));
        assert_eq!(listed, [true, true, false, false, false]);
    }
}
