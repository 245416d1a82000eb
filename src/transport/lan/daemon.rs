//! [`Daemon`]: the thread of the crate `mdns-sd`, with one search and at most one announcement.

use std::{
    future::pending,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use mdns_sd::{
    DaemonStatus, IfKind, IfPredicate, Receiver, RunningState, ServiceDaemon, ServiceEvent, ServiceInfo,
};

use crate::runtime;

/// The same in every release.
const SERVICE_TYPE: &str = "_leasehold._tcp.local.";
/// The key of the fleet's tags in the TXT record. The same in every release.
const TAGS_KEY: &str = "fleet";
/// For so many seconds, others keep the announcement of an agent that has crashed.
const RECORD_TTL_SECS: u32 = 60;
/// How often the daemon looks for new addresses of this machine.
const ADDRESS_CHECK_SECS: u32 = 1;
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
}

/// A change among the announcements of all fleets.
pub(super) enum Event {
    Found {
        name: String,
        tags: String,
        ips: Vec<IpAddr>,
        port: u16,
    },
    Gone {
        name: String,
    },
    /// The daemon ignores new agents until other announcements expire.
    CacheFull,
}

impl Daemon {
    pub(super) fn open() -> Result<Self, String> {
        let daemon = ServiceDaemon::new().map_err(|error| error.to_string())?;
        let opened = Self { daemon, events: None };
        opened.daemon.set_ip_check_interval(ADDRESS_CHECK_SECS).map_err(|error| error.to_string())?;
        opened.leave_out_link_local().map_err(|error| error.to_string())?;
        Ok(opened)
    }

    /// No member has a link-local address of IPv6. An answer with only such addresses would still count as known in later questions,
    /// and so suppress the answer with the agent's address of IPv4.
    fn leave_out_link_local(&self) -> mdns_sd::Result<()> {
        let is_link_local =
            IfPredicate::new(|it| matches!(it.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local()));
        self.daemon.disable_interface(IfKind::Predicate(is_link_local))
    }

    /// Limits the daemon to the interfaces with these indexes.
    pub(super) fn use_only(&self, indexes: &[u32]) -> mdns_sd::Result<()> {
        self.daemon.disable_interface(IfKind::All)?;
        self.daemon.enable_interface(both_ip_versions(indexes))?;
        // The latest choice that matches an address applies.
        self.leave_out_link_local()
    }

    /// Takes the interfaces with these indexes from the daemon.
    pub(super) fn leave_out(&self, indexes: &[u32]) -> mdns_sd::Result<()> {
        self.daemon.disable_interface(both_ip_versions(indexes))
    }

    /// Announces the agent that listens on this socket, without probing whether the name is free.
    pub(super) fn announce(&self, instance: &str, listening: SocketAddr, tags: &str) -> mdns_sd::Result<()> {
        self.daemon.register(service(instance, listening, tags)?)
    }

    /// Asks for all agents. Unless the search `is_fresh`, those in the cache count, and needn't answer.
    pub(super) fn search(&mut self, is_fresh: bool) {
        // After an error there are no events, and the next search tries again.
        if is_fresh {
            let _ = self.daemon.stop_browse(SERVICE_TYPE);
        }
        self.events = self.daemon.browse(SERVICE_TYPE).ok();
    }

    /// Waits for the next event of the search. `None` if that one doesn't matter. Cancel-safe.
    pub(super) async fn next_event(&self) -> Option<Event> {
        let Some(events) = &self.events else { return pending().await };
        // The daemon ends a search that has too many events.
        let Ok(event) = events.recv_async().await else { return pending().await };
        Event::of(event)
    }

    /// Takes events that have arrived already.
    pub(super) fn queued_events(&self) -> impl Iterator<Item = Event> {
        self.events.iter().flat_map(Receiver::try_iter).take(EVENTS_MAX).filter_map(Event::of)
    }

    /// The sockets and interfaces after all earlier calls. `None` if the thread has ended.
    pub(super) async fn state(&self) -> Option<RunningState> {
        match self.daemon.status().ok()?.recv_async().await.ok()? {
            DaemonStatus::Running(state) => Some(state),
            _ => None,
        }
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

/// The name that events have for the announcement of this instance.
pub(super) fn full_name(instance: &str) -> String {
    format!("{instance}.{SERVICE_TYPE}")
}

fn both_ip_versions(indexes: &[u32]) -> Vec<IfKind> {
    indexes.iter().flat_map(|index| [IfKind::IndexV4(*index), IfKind::IndexV6(*index)]).collect()
}

fn service(name: &str, listening: SocketAddr, tags: &str) -> mdns_sd::Result<ServiceInfo> {
    let ip = listening.ip().to_canonical();
    let (host, fixed) = (format!("{name}.local."), Vec::from_iter((!ip.is_unspecified()).then_some(ip)));
    let properties = [(TAGS_KEY, tags)];
    let mut service =
        ServiceInfo::new(SERVICE_TYPE, name, &host, &fixed[..], listening.port(), &properties[..])?;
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
            ServiceEvent::CacheFull(_) => Some(Self::CacheFull),
            _ => None,
        }
    }
}
