//! Finds the addresses that are only other names for a silent agent. An agent that answers tells its node id instead.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, ToSocketAddrs as _, UdpSocket},
    time::Duration,
};

use futures_util::future::join_all;
use leasehold::members::MemberStatus;

use super::survey::StatusResult;
use crate::runtime;

/// An address at which no agent has told its status.
struct SilentAddress<'a> {
    address: &'a str,
    /// The name of the member that has this address.
    member: Option<&'a str>,
    /// Empty if the lookup has failed.
    sockets: Vec<SocketAddr>,
}

impl SilentAddress<'_> {
    fn is_alias_of(&self, other: &Self) -> bool {
        // A container's name leaves DNS when the container ends. Agents are usually named after their hosts.
        if self.sockets.is_empty() {
            let Some((host, port)) = self.address.rsplit_once(':') else { return false };
            let has_name = other.member == Some(host) || other.member == host.split('.').next();
            return has_name && other.address.ends_with(&format!(":{port}"));
        }

        self.sockets.iter().any(|ours| other.sockets.iter().any(|theirs| leads_to(*ours, *theirs)))
    }
}

fn leads_to(alias: SocketAddr, agent: SocketAddr) -> bool {
    // Debian resolves a machine's own name to loopback. Only an address of this machine can be bound.
    if alias.ip().is_loopback() && !agent.ip().is_loopback() {
        return alias.port() == agent.port() && UdpSocket::bind((agent.ip(), 0)).is_ok();
    }
    alias == agent
}

/// The addresses whose agent has another result. The address of a member is never one of them.
pub(super) async fn find(
    results: &[(String, StatusResult)],
    members: &[MemberStatus],
    within: Duration,
) -> BTreeSet<String> {
    let mut silent = Vec::new();
    for (address, result) in results {
        if !result.as_ref().is_ok_and(|answer| answer.is_direct) {
            let member = members.iter().find(|member| member.address == *address);
            let member = member.map(|member| member.agent.as_str());
            silent.push(SilentAddress { address, member, sockets: Vec::new() });
        }
    }
    if silent.len() < 2 || silent.iter().all(|row| row.member.is_some()) {
        return BTreeSet::new();
    }

    join_all(silent.iter_mut().map(async |row| row.sockets = resolve(row.address, within).await)).await;
    aliases_among(silent)
}

fn aliases_among(silent: Vec<SilentAddress<'_>>) -> BTreeSet<String> {
    let (mut kept, given): (Vec<_>, Vec<_>) = silent.into_iter().partition(|row| row.member.is_some());
    let mut aliases = BTreeSet::new();
    for row in given {
        if kept.iter().any(|other| row.is_alias_of(other)) {
            aliases.insert(row.address.to_owned());
        } else {
            kept.push(row);
        }
    }
    aliases
}

async fn resolve(address: &str, within: Duration) -> Vec<SocketAddr> {
    let address = address.to_owned();
    let lookup = runtime::run_blocking(move || address.to_socket_addrs().into_iter().flatten().collect());
    runtime::timeout(within, lookup).await.flatten().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn silent<'a>(address: &'a str, member: Option<&'a str>, sockets: &[&str]) -> SilentAddress<'a> {
        SilentAddress {
            address,
            member,
            sockets: sockets.iter().map(|socket| socket.parse().unwrap()).collect(),
        }
    }

    #[test]
    fn alias_resolves_to_the_same_socket_or_else_has_the_name_and_port_of_the_member() {
        for (address, sockets, is_alias) in [
            ("db:7100", &["[::1]:7100", "127.0.0.2:7100"][..], true),
            ("db:7101", &["127.0.0.2:7101"], false),
            ("vm2:7100", &["127.0.0.3:7100"], false),
            ("vm2:7100", &[], true),
            ("vm2.example:7100", &[], true),
            ("vm2:100", &[], false),
            ("vm3:7100", &[], false),
        ] {
            let member = silent("127.0.0.2:7100", Some("vm2"), &["127.0.0.2:7100"]);
            let aliases = aliases_among(vec![silent(address, None, sockets), member]);
            assert_eq!(
                Vec::from_iter(aliases),
                if is_alias { vec![address] } else { Vec::new() },
                "{address}"
            );
        }
    }
}
