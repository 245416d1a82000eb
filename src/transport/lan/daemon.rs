//! [`Daemon`]: the thread of the crate `mdns-sd`, with one search and at most one announcement.
//!
//! An announcement has a random name, so it needs no probing for conflicts, and says nothing about the agent or its host.

use std::{
    collections::BTreeSet,
    future::pending,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use mdns_sd::{DaemonStatus, IfKind, Receiver, ServiceDaemon, ServiceEvent, ServiceInfo};

use crate::runtime;

/// The same in every release.
const SERVICE_TYPE: &str = "_leasehold._tcp.local.";
/// The key of the fleet's tags in the TXT record. The same in every release.
const TAGS_KEY: &str = "fleet";
/// For so many seconds, others keep the announcement of an agent that has crashed.
const RECORD_TTL_SECS: u32 = 60;
/// How often the daemon looks for new addresses of this machine.
const ADDRESS_CHECK_SECS: u32 = 1;
/// The cache of `mdns-sd` has no limit of its own. An agent has four or five records.
const RECORDS_MAX: i64 = 10_000;
/// The same for its timers. Each record that arrives adds two, also if it is known.
const TIMERS_MAX: i64 = 500_000;
/// The most events that are taken at once.
const EVENTS_MAX: usize = 256;
/// The pause after them.
pub(super) const EVENTS_PAUSE: Duration = Duration::from_millis(20);
/// How long the end of an agent waits for the daemon to withdraw the announcement.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// See the module's documentation. Dropping it withdraws the announcement, and ends the thread.
pub(super) struct Daemon {
    daemon: ServiceDaemon,
    events: Option<Receiver<ServiceEvent>>,
    /// The full name of the announcement, or empty.
    own_name: String,
}

/// A change among the announcements of all fleets.
pub(super) enum Event {
    Found { name: String, tags: String, ips: Vec<IpAddr>, port: u16 },
    Gone { name: String },
}

/// The network interfaces of this machine, as far as they matter.
#[derive(PartialEq)]
pub(super) struct Interfaces {
    /// Without link-local ones of IPv6, which come and go with each container on the machine.
    addresses: BTreeSet<IpAddr>,
    /// Why none of them leads to other machines.
    pub(super) fault: Option<String>,
}

impl Daemon {
    pub(super) fn open() -> Result<Self, String> {
        let daemon = ServiceDaemon::new().map_err(|error| error.to_string())?;
        let opened = Self { daemon, events: None, own_name: String::new() };
        opened.daemon.set_ip_check_interval(ADDRESS_CHECK_SECS).map_err(|error| error.to_string())?;
        Ok(opened)
    }

    pub(super) fn own_name(&self) -> &str {
        &self.own_name
    }

    /// Announces the agent that listens on this socket.
    pub(super) fn announce(&mut self, listening: SocketAddr, tags: &str) {
        let announced = service(listening, tags).and_then(|service| {
            service.get_fullname().clone_into(&mut self.own_name);
            self.daemon.register(service)
        });
        if let Err(error) = announced {
            tracing::warn!(%error, "mDNS can't announce this agent, so others don't find it; start it again");
        }
    }

    /// Asks for all agents. Unless the search `is_fresh`, those in the cache count, and needn't answer.
    pub(super) fn search(&mut self, is_fresh: bool) {
        // After an error there are no events, and the next search tries again.
        if is_fresh {
            let _ = self.daemon.stop_browse(SERVICE_TYPE);
        }
        self.events = self.daemon.browse(SERVICE_TYPE).ok();
    }

    /// Waits for the next events of the search. Cancel-safe.
    pub(super) async fn events(&self) -> Vec<Event> {
        let Some(events) = &self.events else { return pending().await };
        // The daemon ends a search that has too many events.
        let Ok(first) = events.recv_async().await else { return pending().await };
        [first].into_iter().chain(events.try_iter()).take(EVENTS_MAX).filter_map(Event::of).collect()
    }

    /// `None` if the thread has ended.
    pub(super) async fn interfaces(&self) -> Option<Interfaces> {
        let DaemonStatus::Running(state) = self.daemon.status().ok()?.recv_async().await.ok()? else {
            return None;
        };
        let (mut addresses, mut refusal) = (BTreeSet::new(), None);
        let is_usable =
            |ip: &&IpAddr| !ip.is_loopback() && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        for interface in state.enabled_intfs() {
            for membership in interface.ipv4().into_iter().chain(interface.ipv6()) {
                match membership.join_error() {
                    None => addresses.extend(membership.addrs().iter().filter(is_usable)),
                    Some(error) => refusal = Some(format!(" ({}: {error})", interface.name())),
                }
            }
        }
        let fault = addresses.is_empty().then(|| {
            let refusal = refusal.unwrap_or_default();
            format!("no network interface besides loopback has an address and multicast{refusal}")
        });
        Some(Interfaces { addresses, fault })
    }

    /// Whether the daemon has kept more than any real link announces.
    pub(super) async fn is_overfull(&self) -> bool {
        let Ok(answer) = self.daemon.get_metrics() else { return false };
        let Ok(metrics) = answer.recv_async().await else { return false };
        let records = metrics.iter().filter(|(name, _)| name.starts_with("cached-")).map(|(_, count)| count);
        records.sum::<i64>() > RECORDS_MAX || metrics.get("timer").is_some_and(|count| *count > TIMERS_MAX)
    }

    /// As a drop, but waits until the announcement is withdrawn. The process may end after that.
    pub(super) async fn close(self) {
        if let Ok(ended) = self.daemon.shutdown() {
            let _ = runtime::timeout(CLOSE_TIMEOUT, ended.recv_async()).await;
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // It fails if the thread has ended. The queue can't be full, because the task waits for an answer after every few commands.
        let _ = self.daemon.shutdown();
    }
}

fn service(listening: SocketAddr, tags: &str) -> mdns_sd::Result<ServiceInfo> {
    let (name, ip) = (format!("leasehold-{:016x}", runtime::random_u64()), listening.ip().to_canonical());
    let (host, fixed) = (format!("{name}.local."), Vec::from_iter((!ip.is_unspecified()).then_some(ip)));
    let properties = [(TAGS_KEY, tags)];
    let mut service =
        ServiceInfo::new(SERVICE_TYPE, &name, &host, &fixed[..], listening.port(), &properties[..])?;
    service.set_requires_probe(false);
    service.set_host_ttl(RECORD_TTL_SECS)?;
    service.set_other_ttl(RECORD_TTL_SECS)?;
    if ip.is_unspecified() && ip.is_ipv4() {
        service.set_interfaces(vec![IfKind::IPv4]);
    }
    Ok(if ip.is_unspecified() { service.enable_addr_auto() } else { service })
}

impl Event {
    fn of(event: ServiceEvent) -> Option<Self> {
        match event {
            ServiceEvent::ServiceResolved(service) => Some(Self::Found {
                name: service.get_fullname().to_owned(),
                tags: service.get_property_val_str(TAGS_KEY)?.to_owned(),
                ips: service.get_addresses().iter().map(|ip| ip.to_ip_addr()).collect(),
                port: service.get_port(),
            }),
            ServiceEvent::ServiceRemoved(_, name) => Some(Self::Gone { name }),
            _ => None,
        }
    }
}
