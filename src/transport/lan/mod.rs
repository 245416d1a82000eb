//! [`Lan`]: finds the agents of a fleet on the links of this machine, with mDNS (RFC 6762), and announces this one.
//!
//! The result is a list of [hints](Peers::hints). Anybody on a link can announce anything, so a hint only leads to a TLS handshake.
//!
//! | file | contents |
//! | --- | --- |
//! | `daemon.rs` | the thread of the crate `mdns-sd`, which speaks the protocol |
//! | `fleet_tags.rs` | what tells the announcements of this fleet from those of others |
//! | `announcements.rs` | the agents that were found, and their addresses |

mod announcements;
mod daemon;
mod fleet_tags;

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
    daemon::{Daemon, Event},
    fleet_tags::FleetTags,
};
use super::{Security, Tls};
use crate::{
    config::{ConfigFault, Peers},
    runtime::{self, Either, Stopwatch, Tasks, lock},
};

/// How often the interfaces and the secret are compared with those of the announcement.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two searches. Each asks at once, and after 1 s and 3 s.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_secs(4);
/// The longest one. mDNS alone would soon ask only once an hour, and nothing announces that two links have become one.
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// See the module's documentation. Dropping it ends the search and the announcement.
pub(crate) struct Lan {
    shared: Arc<Shared>,
    /// Until the start.
    daemon: Mutex<Option<Daemon>>,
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
    /// Why mDNS reaches no other machine, if that is certain.
    fault: Option<String>,
}

impl Lan {
    /// Opens the sockets, and sends nothing yet. The credentials in `security` must have been read.
    pub(crate) fn open(security: &Security, cluster_name: &str, hints: Peers) -> Result<Self, ConfigFault> {
        let tls = security.tls.clone().ok_or(ConfigFault::LanWithoutTls)?;
        let daemon = Daemon::open().map_err(|detail| ConfigFault::LanUnavailable { detail })?;
        let (cluster_name, (is_search_wanted, findings)) = (cluster_name.to_owned(), Default::default());
        let shared = Arc::new(Shared { tls, cluster_name, hints, is_search_wanted, findings });
        Ok(Self { shared, daemon: Mutex::new(Some(daemon)), tasks: Tasks::new() })
    }

    /// Keeps the hints current from now on. An agent gives the socket that it listens on, which is then announced.
    pub(crate) fn start(&self, listening: Option<SocketAddr>) {
        let Some(daemon) = lock(&self.daemon).take() else { return };
        let (shared, tasks) = (self.shared.clone(), self.tasks.clone());
        self.tasks.spawn_with_cleanup(async move {
            let tags = shared.tags();
            let mut search = Search { shared, listening, tags, daemon, found: Announcements::default() };
            runtime::select2(tasks.stopping(), search.run()).await;
            search.daemon.close().await;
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

    /// The caller misses the cluster. The next search comes soon, and relies on no earlier answer.
    pub(crate) fn search_again(&self) {
        self.shared.is_search_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether no interface leads to other machines.
    pub(crate) fn is_offline(&self) -> bool {
        lock(&self.shared.findings).fault.is_some()
    }

    /// Why there may be no hint of another agent, and what to do. `None` if there is one.
    pub(crate) fn trouble(&self, is_client: bool) -> Option<String> {
        let findings = lock(&self.shared.findings);
        let (other, instead) = if is_client {
            ("", "the addresses of agents (--connect, ClientBuilder::agents)")
        } else {
            ("other ", "a DNS name or the addresses of all agents (--discover, AgentBuilder::discover)")
        };
        let cause = match &findings.fault {
            _ if findings.has_other_agent => return None,
            None if findings.has_other_fleet && is_client => {
                return Some("mDNS has found only agents with another secret or cluster name".to_owned());
            }
            Some(fault) => format!("{fault}, so mDNS reaches no other machine"),
            None => format!(
                "mDNS has found no {other}agent of this fleet; if one runs on this link, then the network or a firewall drops \
                 multicast to UDP port 5353, as most clouds do"
            ),
        };
        Some(format!("{cause}; without multicast, replace --lan by {instead}"))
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
    /// Those that the daemon announces.
    tags: FleetTags,
    daemon: Daemon,
    found: Announcements,
}

impl Search {
    /// Runs until it is dropped.
    async fn run(&mut self) {
        let mut interfaces = self.daemon.interfaces().await;
        let mut began = self.begin();
        loop {
            lock(&self.shared.findings).fault = interfaces.as_ref().and_then(|it| it.fault.clone());
            self.receive_for(CHECK_INTERVAL).await;
            let (present, tags) = (self.daemon.interfaces().await, self.shared.tags());
            let is_outdated = present.is_none() || present != interfaces || tags != self.tags;
            // A new daemon announces twice and asks three times, so a lost packet doesn't matter. And it has an empty cache.
            if (is_outdated || self.daemon.is_overfull().await) && self.replace_daemon() {
                (interfaces, self.tags) = (present, tags);
                began = self.begin();
            } else if began.elapsed() >= SEARCH_INTERVAL_MIN {
                let is_wanted = self.shared.is_search_wanted.swap(false, Ordering::Relaxed);
                if is_wanted || began.elapsed() >= SEARCH_INTERVAL_MAX {
                    self.found.begin_search();
                    self.daemon.search(is_wanted);
                    began = Stopwatch::start();
                }
            }
        }
    }

    fn begin(&mut self) -> Stopwatch {
        if let Some(listening) = self.listening {
            self.daemon.announce(listening, &self.tags.text());
        }
        self.found.begin_search();
        self.daemon.search(false);
        Stopwatch::start()
    }

    fn replace_daemon(&mut self) -> bool {
        match Daemon::open() {
            Ok(daemon) => {
                self.found.remove(self.daemon.own_name());
                self.daemon = daemon;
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
        self.publish();
        while let Some(left) = span.checked_sub(began.elapsed()) {
            let Either::First(events) = runtime::select2(self.daemon.events(), runtime::sleep(left)).await
            else {
                return;
            };
            for event in events {
                match event {
                    Event::Found { name, tags, ips, port } if self.tags.match_text(&tags) => {
                        self.found.insert(name, ips, port);
                    }
                    Event::Found { .. } => lock(&self.shared.findings).has_other_fleet = true,
                    Event::Gone { name } => self.found.remove(&name),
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
        lock(&self.shared.findings).has_other_agent = self.found.has_other_than(self.daemon.own_name());
    }
}
