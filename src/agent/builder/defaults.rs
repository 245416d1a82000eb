//! The name and the listening address of an agent whose settings have none. All replicas have the same settings, so these must
//! differ by themselves.

use super::{AgentBuilder, check::Spelling};
use crate::{
    config::{self, split_address},
    types::AgentName,
};

impl AgentBuilder {
    /// The addresses to listen on, in the order in which they are tried.
    pub(super) fn listen_candidates(&self) -> Vec<String> {
        if let Some(listen) = &self.listen {
            return vec![listen.clone()];
        }
        if self.backends.streams.is_some() {
            return Vec::from_iter(self.advertise.clone());
        }
        if self.has_lan_defaults() {
            return self.lan_listen_candidates();
        }
        let listed: Vec<(&str, u16)> = self.discover.iter().filter_map(|it| split_address(it)).collect();
        let is_local = listed.iter().all(|(host, _)| config::is_loopback(host));
        let mut candidates = Vec::new();
        for (host, port) in listed {
            let candidate = match host {
                _ if !is_local => format!("{}:{port}", all_interfaces()),
                // Otherwise a second agent would get the same port on the name's IPv6 address.
                _ if host.eq_ignore_ascii_case("localhost") => format!("127.0.0.1:{port}"),
                _ if host.contains(':') => format!("[{host}]:{port}"),
                _ => format!("{host}:{port}"),
            };
            if !candidates.contains(&candidate) {
                candidates.push(candidate);
            }
        }
        candidates
    }

    /// The name in the certificate.
    pub(super) fn certified_name(&self) -> Option<String> {
        #[cfg(feature = "tls")]
        if let Some(Ok(certificate)) =
            self.backends.security.tls.as_ref().map(crate::transport::Tls::certificate)
            && let Some((_, name)) = certificate.identity
        {
            return Some(name.as_str().to_owned());
        }
        None
    }

    /// The name of the host.
    pub(super) fn default_name(&self) -> String {
        if let Some(address) = self.listen.as_ref().filter(|_| self.backends.streams.is_some()) {
            return name_on_stream_network(&config::host_name(), address);
        }
        // Data directories have the names that agents with a short spelling have always had.
        let first_entry = self.discover.first().filter(|_| self.spelling == Spelling::Discover);
        let usual_port = first_entry.and_then(|address| split_address(address)).map(|(_, port)| port);
        name_on_host(&config::host_name(), self.listen.as_deref().unwrap_or_default(), usual_port)
    }
}

/// The host's name, if the agent has the usual port on all of its interfaces: then it is the only one there. Otherwise the port
/// or the address is added.
fn name_on_host(host: &str, listen: &str, usual_port: Option<u16>) -> String {
    let name = match split_address(listen) {
        Some((_, port)) if config::is_unspecified(listen) && usual_port != Some(port) => {
            format!("{host}/{port}")
        }
        Some(_) if !config::is_unspecified(listen) => format!("{host}/{listen}"),
        _ => host.to_owned(),
    };
    if AgentName::new(&name).is_ok() { name } else { format!("agent/{listen}") }
}

/// The host's name and the address. A checksum stands for an address that doesn't fit.
fn name_on_stream_network(host: &str, address: &str) -> String {
    let name = format!("{host}/{address}");
    if AgentName::new(&name).is_ok() {
        name
    } else {
        format!("agent/{:08x}", crc32fast::hash(name.as_bytes()))
    }
}

/// The unspecified address that accepts the most callers. On Unix, that of IPv6 accepts IPv4 as well.
pub(super) fn all_interfaces() -> &'static str {
    if cfg!(unix) && config::has_ipv6() { "[::]" } else { "0.0.0.0" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_on_one_host_get_different_names() {
        let name = |listen| name_on_host("web-1", listen, Some(7100));
        assert_eq!(name("[::]:7100"), "web-1");
        assert_eq!(name("0.0.0.0:7101"), "web-1/7101");
        assert_eq!(name("127.0.0.2:7100"), "web-1/127.0.0.2:7100");
        assert_eq!(name_on_host("", "[::]:7100", Some(7100)), "agent/[::]:7100");
        assert_eq!(name_on_stream_network("web-1", "Key"), "web-1/Key");
        let [one, other] = ["a", "b"].map(|letter| name_on_stream_network("web-1", &letter.repeat(200)));
        assert!(one != other && AgentName::new(&one).is_ok());
    }

    #[test]
    fn agent_listens_on_loopback_only_if_all_listed_hosts_are_there() {
        let candidates =
            |listed: &str| AgentBuilder::default().discover(listed.split(',')).listen_candidates();
        assert_eq!(candidates("localhost:7102,[::1]:7101"), ["127.0.0.1:7102", "[::1]:7101"]);
        let all = all_interfaces();
        assert_eq!(
            candidates("a:7100,b:7100,localhost:7101"),
            [format!("{all}:7100"), format!("{all}:7101")]
        );
    }
}
