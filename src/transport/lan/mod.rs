//! [`Lan`]: finds the agents of a fleet on the links of this machine, with mDNS (RFC 6762), and announces this one.
//!
//! The result is a list of [hints](Peers::hints). Anybody on a link can announce anything, so a hint only leads to a TLS handshake.
//!
//! An agent announces the service `_leasehold._tcp` under a random name, with its addresses, its port, and a tag for each of its
//! secrets. Fleets with another secret or cluster name have other tags, and never call each other. A process keeps the latest 125
//! announcements of its fleet, with four addresses each.
//!
//! | file | contents |
//! | --- | --- |
//! | `daemon.rs` | the thread of the crate `mdns-sd`, which speaks the protocol |
//! | `daemon_group.rs` | several of them, for a machine with many interfaces |
//! | `interfaces.rs` | on which interfaces mDNS works, and why it fails on others |
//! | `link_check.rs` | whether multicast from other machines arrives |
//! | `fleet_tags.rs` | what tells the announcements of this fleet from those of others |
//! | `announcements.rs` | the agents that were found, and their addresses |

mod announcements;
mod daemon;
mod daemon_group;
mod fleet_tags;
mod interfaces;
mod link_check;

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use self::{
    announcements::Announcements,
    daemon::Event,
    daemon_group::DaemonGroup,
    fleet_tags::FleetTags,
    interfaces::{InterfaceFault, Interfaces},
    link_check::LinkCheck,
};
use super::{Security, Tls};
use crate::{
    config::{ConfigFault, Peers},
    runtime::{self, Either, Stopwatch, Tasks, lock},
    types::{Diagnostic, text},
};

/// How often the interfaces and the secret are compared with those of the announcement.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two searches. Each asks at once, and after 1 s and 3 s.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_secs(4);
/// The longest one. mDNS alone would soon ask only once an hour, and nothing announces that two links have become one.
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// If a whole fleet misses its leader, about this many of its agents search in each [`SEARCH_INTERVAL_MIN`].
const SEARCHING_AGENTS: u64 = 8;
const ALONE: &str = "mDNS has found no other agent of this fleet";
const DROPPED: &str = "if one runs on this link, the network or a firewall drops multicast to UDP port 5353";
const PARTLY_DROPPED: &str =
    "if one runs, its multicast doesn't arrive here, as often between Wi-Fi and cable";
const NO_LINK: &str =
    "no network interface besides loopback has an address and multicast, so mDNS reaches no other machine";

/// See the module's documentation. Dropping it ends the search and the announcement.
pub(crate) struct Lan {
    shared: Arc<Shared>,
    /// Until the start.
    daemons: Mutex<Option<DaemonGroup>>,
    tasks: Tasks,
}

struct Shared {
    tls: Tls,
    cluster_name: String,
    hints: Peers,
    is_search_wanted: AtomicBool,
    findings: Mutex<Findings>,
}

/// What the search has shown so far.
#[derive(Default)]
struct Findings {
    has_other_agent: bool,
    has_other_fleet: bool,
    /// See [`LinkCheck`].
    has_heard_other_machine: bool,
    /// Whether it is certain that mDNS reaches no other machine.
    is_offline: bool,
    fault: Option<InterfaceFault>,
}

impl Lan {
    /// Opens the sockets, and sends nothing yet. The credentials in `security` must have been read.
    pub(crate) fn open(security: &Security, cluster_name: &str, hints: Peers) -> Result<Self, ConfigFault> {
        let tls = security.tls.clone().ok_or(ConfigFault::LanWithoutTls)?;
        let daemons = DaemonGroup::open().map_err(|detail| ConfigFault::LanUnavailable { detail })?;
        let (cluster_name, (is_search_wanted, findings)) = (cluster_name.to_owned(), Default::default());
        let shared = Arc::new(Shared { tls, cluster_name, hints, is_search_wanted, findings });
        Ok(Self { shared, daemons: Mutex::new(Some(daemons)), tasks: Tasks::new() })
    }

    /// Keeps the hints current from now on. An agent gives the socket that it listens on, which is then announced.
    pub(crate) fn start(&self, listening: Option<SocketAddr>) {
        let Some(daemons) = lock(&self.daemons).take() else { return };
        let (shared, tasks) = (self.shared.clone(), self.tasks.clone());
        self.tasks.spawn_with_cleanup(async move {
            let tags = shared.tags();
            let found = Announcements::default();
            let mut search =
                Search { shared, listening, tags, daemons, link_check: None, found, is_cache_full: false };
            runtime::select2(tasks.stopping(), search.run()).await;
            search.daemons.close().await;
        });
    }

    /// Ends with these tasks of an agent or client. They wait until the announcement is withdrawn.
    pub(crate) fn end_with(&self, owner: &Tasks) {
        let (stopped, own) = (owner.clone(), self.tasks.clone());
        owner.spawn_with_cleanup(async move {
            stopped.stopping().await;
            own.stop();
            own.wait().await;
        });
    }

    /// The caller misses the cluster. The next search comes soon, and relies on no earlier answer. In a large fleet, other agents
    /// may make that search.
    pub(crate) fn search_again(&self) {
        self.shared.is_search_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether no interface leads to other machines.
    pub(crate) fn is_offline(&self) -> bool {
        lock(&self.shared.findings).is_offline
    }

    /// Why hints of other agents may be missing, and what to do. `None` if there is one, and mDNS works on all interfaces.
    pub(crate) fn trouble(&self, is_client: bool) -> Option<Diagnostic> {
        let findings = lock(&self.shared.findings);
        let instead = if is_client {
            "give the addresses of agents (`agents`, --connect)"
        } else {
            "give a DNS name or the addresses of all agents (`discover`, --discover)"
        };
        Some(match &findings.fault {
            Some(InterfaceFault { cause, remedy }) => text![cause].help(remedy.unwrap_or(instead)),
            None if findings.has_other_agent => return None,
            None if findings.is_offline => text![NO_LINK].help(text!["connect this machine, or {instead}"]),
            None if is_client && findings.has_other_fleet => {
                text!["mDNS has found only agents with another secret or cluster name"].help(text![
                    "check both, and that an agent of this fleet runs; {PARTLY_DROPPED}: then {instead}"
                ])
            }
            None if is_client => text!["mDNS has found no agent of this fleet"]
                .help(text!["start one; {DROPPED}: then {instead}"]),
            // That clears the firewall of this machine, but says nothing of other parts of the network.
            None if findings.has_heard_other_machine => text!["{ALONE} ({PARTLY_DROPPED}: then {instead})"],
            // No remedy, because the first agent is always alone. Its wait has one.
            None => text!["{ALONE} ({DROPPED}: then {instead})"],
        })
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

impl Shared {
    fn tags(&self) -> FleetTags {
        FleetTags::new(&self.tls.authority_keys(), &self.cluster_name)
    }
}

/// The task of a [`Lan`].
struct Search {
    shared: Arc<Shared>,
    listening: Option<SocketAddr>,
    /// Those that the daemons announce.
    tags: FleetTags,
    daemons: DaemonGroup,
    /// Only an agent has it, and only until it has succeeded.
    link_check: Option<LinkCheck>,
    found: Announcements,
    /// Whether one of the present daemons has said so.
    is_cache_full: bool,
}

impl Search {
    /// Runs until it is dropped.
    async fn run(&mut self) {
        let mut interfaces = self.begin().await;
        let mut searched = Stopwatch::start();
        // Since the last search, or since this agent has left one to the others.
        let mut paused = searched;
        loop {
            self.receive_for(CHECK_INTERVAL).await;
            let present = self.daemons.interfaces().await;
            if let Some(present) = &present {
                self.check_link(present);
            }

            // A new daemon announces twice and asks three times, so a lost packet doesn't matter. And it has an empty cache.
            let tags = self.shared.tags();
            let is_outdated = present.is_none() || present != interfaces || tags != self.tags;
            if (is_outdated || self.is_cache_full) && self.replace_daemons() {
                self.tags = tags;
                interfaces = self.begin().await;
                searched = Stopwatch::start();
                paused = searched;
            }
            if paused.elapsed() < SEARCH_INTERVAL_MIN {
                continue;
            }

            let is_wanted = self.shared.is_search_wanted.swap(false, Ordering::Relaxed);
            let is_due = searched.elapsed() >= SEARCH_INTERVAL_MAX;
            let is_fresh = is_wanted && (is_due || self.may_search_afresh());
            if is_fresh || is_due {
                self.search(is_fresh);
                searched = Stopwatch::start();
            }
            if is_wanted || is_due {
                paused = Stopwatch::start();
            }
        }
    }

    /// All agents answer a fresh search, and all hear the answers. So a few can search for a whole fleet. A client can't rely on
    /// them, because it may miss a cluster that the agents have.
    fn may_search_afresh(&self) -> bool {
        let is_client = self.listening.is_none();
        is_client || is_drawn_to_search(self.found.count_agents(), runtime::random_u64())
    }

    fn search(&mut self, is_fresh: bool) {
        self.found.begin_search();
        self.daemons.search(is_fresh);
        self.publish();
    }

    /// Sets new daemons to work. Returns their interfaces.
    async fn begin(&mut self) -> Option<Interfaces> {
        self.daemons.cover_interfaces().await;
        let interfaces = self.daemons.interfaces().await;
        self.report(interfaces.as_ref());
        if let Some(listening) = self.listening {
            lock(&self.shared.findings).has_heard_other_machine = false;
            self.link_check = LinkCheck::open();
            self.daemons.announce(listening, &self.tags.text());
        }
        self.search(false);
        interfaces
    }

    fn check_link(&mut self, interfaces: &Interfaces) {
        if self.link_check.take_if(|check| check.has_heard_other_machine(interfaces)).is_some() {
            lock(&self.shared.findings).has_heard_other_machine = true;
        }
    }

    /// Logs each new fault, also if agents are found on other interfaces.
    fn report(&self, interfaces: Option<&Interfaces>) {
        let fault = interfaces.and_then(Interfaces::fault);
        let earlier = {
            let mut findings = lock(&self.shared.findings);
            findings.is_offline = interfaces.is_some_and(Interfaces::is_offline);
            std::mem::replace(&mut findings.fault, fault.clone())
        };
        match fault {
            _ if fault == earlier => {}
            Some(InterfaceFault { cause, remedy: Some(remedy) }) => tracing::warn!("{cause}; {remedy}"),
            Some(InterfaceFault { cause, remedy: None }) => tracing::warn!("{cause}"),
            None => tracing::info!("mDNS works on all network interfaces again"),
        }
    }

    fn replace_daemons(&mut self) -> bool {
        match DaemonGroup::open() {
            Ok(daemons) => {
                self.found.remove_agent(&self.daemons.own_name());
                self.daemons = daemons;
                self.is_cache_full = false;
                true
            }
            Err(detail) => {
                tracing::debug!(detail, "mDNS can't begin again; the next check repeats that");
                false
            }
        }
    }

    /// Takes announcements for this time, and keeps the hints current.
    async fn receive_for(&mut self, span: Duration) {
        let began = Stopwatch::start();
        while let Some(left) = span.checked_sub(began.elapsed()) {
            let Either::First(events) = runtime::select2(self.daemons.events(), runtime::sleep(left)).await
            else {
                return;
            };
            for (daemon, event) in events {
                match event {
                    Event::Found { name, tags, ips, port } if self.tags.match_text(&tags) => {
                        self.found.insert(name, daemon, ips, port);
                    }
                    Event::Found { .. } => lock(&self.shared.findings).has_other_fleet = true,
                    Event::Gone { name } => self.found.remove(&name, daemon),
                    Event::CacheFull => self.is_cache_full = true,
                }
            }
            self.publish();
            // A flood of announcements must not keep the thread of consensus busy.
            runtime::sleep(daemon::EVENTS_PAUSE).await;
        }
    }

    /// The hints include this agent. If it is alone, they show it its own address.
    fn publish(&self) {
        self.shared.hints.set(self.found.addresses());
        lock(&self.shared.findings).has_other_agent = self.found.has_other_than(&self.daemons.own_name());
    }
}

/// Whether an agent that knows this many agents makes a search that all of them may want.
fn is_drawn_to_search(agents: usize, random: u64) -> bool {
    random % (agents.max(1) as u64) < SEARCHING_AGENTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_agents_of_a_small_fleet_search_and_a_few_of_a_large_one() {
        assert!(is_drawn_to_search(0, u64::MAX));
        for (agents, expected) in [(3, 3), (8, 8), (20, 8), (125, 8)] {
            let drawn = (1_000..).take(agents).filter(|random| is_drawn_to_search(agents, *random));
            assert_eq!(drawn.count(), expected, "{agents} agents");
        }
    }
}
