//! Where a client looks for agents: at its addresses, in its complete lists, and among its hints.

use std::time::Duration;

use super::{
    connection::Connector,
    hints::{self, FIRST_WAVE},
};
use crate::{
    config::{AddressKind, Peers},
    runtime::{self, Stopwatch},
    transport::Transport,
};

/// A list counts as filled when it has stayed the same for this long.
const STEADY_TIME: Duration = Duration::from_millis(300);
/// An agent answers mDNS at most once a second, so the first question may get no answer.
const LAN_TIME: Duration = Duration::from_secs(2);

/// The result of a search.
pub(super) struct Found {
    /// The hosts to ask. Empty only if the client has nothing but lists of peers.
    pub(super) hosts: Vec<String>,
    /// Some of the hints at which no agent has answered.
    pub(super) failed: Vec<String>,
    /// Why there are no hosts.
    pub(super) failure: String,
}

impl Connector {
    pub(super) fn address_kind(&self) -> AddressKind {
        AddressKind::of_network(self.streams.is_some())
    }

    pub(super) fn has_hints(&self) -> bool {
        self.peers.iter().any(|list| !list.is_complete())
    }

    /// What mDNS may add to the first search.
    pub(super) fn lan_time(&self) -> Duration {
        if self.lan.is_some() { LAN_TIME } else { Duration::ZERO }
    }

    /// The addresses and the peers, for an error. At most a few of the peers.
    pub(super) fn described_addresses(&self) -> Vec<String> {
        let peers = self.peers.iter().flat_map(|list| list.read(self.address_kind()).0);
        let addresses: Vec<String> = self.addresses.iter().cloned().chain(peers.take(FIRST_WAVE)).collect();
        let place = if self.lan.is_some() { crate::error::THE_LAN } else { "its peers" };
        if addresses.is_empty() { vec![place.to_owned()] } else { addresses }
    }

    /// The agents now. Each lookup has the time `lookup`, and each hint the time `answer`. Cancel-safe.
    pub(super) async fn search(
        &self,
        transport: &dyn Transport,
        (lookup, answer): (Duration, Duration),
        first_wave: usize,
    ) -> Found {
        let (kind, mut listed) = (self.address_kind(), self.addresses.clone());
        listed.extend(
            Peers::union(&self.peers, true, kind).into_iter().filter(|it| !self.addresses.contains(it)),
        );
        let mut hosts = self.lookup.expand(transport, &listed, (lookup, answer)).await;
        if self.peers.is_empty() {
            return Found { hosts, failed: Vec::new(), failure: String::new() };
        }
        self.lan.iter().for_each(|lan| lan.search_again());
        let mut hints = Peers::union(&self.peers, false, kind);
        hints.retain(|hint| !hosts.contains(hint));
        let probed = hints::probe(transport, hints, first_wave, answer).await;
        // An agent may refuse the client because its cluster has replaced that of the client.
        let refusing =
            probed.failures.iter().filter(|(_, error)| probed.agents.is_empty() && error.is_refusal());
        hosts.extend(probed.agents.iter().chain(refusing.map(|(hint, _)| hint)).cloned());
        let fault = self.peers.iter().find_map(|list| list.read(kind).1);
        let fault = fault.or_else(|| Some(self.lan.as_ref()?.trouble(true)?.to_string()));
        let failure = probed.failures.first().map(|(_, error)| error.to_string()).or(fault);
        let failed = probed.failures.into_iter().map(|(hint, _)| hint).collect();
        Found { hosts, failed, failure: failure.unwrap_or_else(|| "the list of peers is empty".to_owned()) }
    }

    /// Waits until the lists have addresses and stay the same, at most for this time. For a search that isn't repeated.
    pub(super) async fn wait_for_peers(&self, within: Duration) {
        let read = || self.peers.iter().flat_map(|list| list.read(self.address_kind()).0).collect::<Vec<_>>();
        let (began, mut before) = (Stopwatch::start(), read());
        while !self.peers.is_empty() && began.elapsed() < within + self.lan_time() {
            runtime::sleep(STEADY_TIME.min(within)).await;
            if std::mem::replace(&mut before, read()) == before && !before.is_empty() {
                return;
            }
        }
    }
}
