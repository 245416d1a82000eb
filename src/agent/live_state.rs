//! [`LiveState`]: what changes while an agent runs, and outlives its nodes.

use std::sync::{Arc, Mutex, Weak, atomic::AtomicBool};

use super::{
    fleet::{discovery::Resolver, first_token::SeenToken, older_leases::OlderLeaseWait},
    forming::{belonging::reasons::Hindrance, shared::SharedBelonging},
    membership::departure_kind::Departure,
    node::Node,
    settings::AgentSettings,
};
use crate::{
    admission::Admission,
    codec,
    lease::Renewer,
    raft::Member,
    rpc::MemberProfile,
    runtime::lock,
    transport::Lan,
    types::{floor_ms, limits::TTL_MAX},
};

/// All nodes of an agent share it, one after the other.
pub(crate) struct LiveState {
    pub(super) settings: Arc<AgentSettings>,
    pub(super) address: OwnAddress,
    pub(super) resolver: Resolver,
    /// Its hints are among those of the resolver.
    pub(super) lan: Option<Lan>,
    pub(super) belonging: SharedBelonging,
    /// Whether the agent wants no vote for now, because its process may be killed soon.
    pub(super) is_standby: AtomicBool,
    pub(super) renewer: Arc<Renewer>,
    pub(super) older_leases: OlderLeaseWait,
    pub(super) seen_token: Arc<SeenToken>,
    pub(super) admission: Admission,
    /// The latest node, also while it catches up and serves nothing yet.
    pub(super) latest_node: Mutex<Weak<Node>>,
}

impl LiveState {
    /// The agents in the last listing, and the contacts that have answered. This agent may be one of them.
    pub(super) fn known_addresses(&self) -> Vec<String> {
        self.resolver.last_hosts().into_iter().chain(self.belonging.kin()).collect()
    }

    /// What becomes of this agent's membership when it is shut down.
    pub(super) fn departure_on_stop(&self) -> Departure {
        let settings = &self.settings;
        if !settings.backends.is_durable() {
            Departure::ForGood
        } else if settings.leaves_on_stop {
            Departure::Leave
        } else {
            Departure::MayReturn { voters_min: settings.voters_min() }
        }
    }

    pub(super) fn profile(&self) -> MemberProfile {
        MemberProfile {
            zone: self.settings.zone.clone(),
            is_founder: false,
            expect: self.settings.discovery.expect,
        }
    }

    /// For the message of a wait: that mDNS has found no other agent, if that is so.
    pub(super) fn lan_failure(&self) -> Option<(String, Hindrance)> {
        Some((crate::error::THE_LAN.to_owned(), Hindrance::Failed(self.lan.as_ref()?.trouble(false)?)))
    }

    /// The entry of this agent in a membership, without a start number.
    pub(super) fn member(&self) -> Member {
        // Such an agent must not put a limit on a cluster that has none (`fleet/ttl_limit.rs`).
        let ttl_max = self.settings.ttl_max.or(self.settings.is_formed_by_command().then_some(TTL_MAX));
        Member {
            agent: self.settings.name.as_str().to_owned(),
            addr: self.address.get(),
            learner_only: self.settings.learner_only,
            in_memory: !self.settings.backends.is_durable(),
            start_number: 0,
            version: codec::newest_version(),
            ttl_max_ms: ttl_max.map_or(0, floor_ms),
        }
    }
}

/// The address at which the others reach an agent. Discovery can change it. Clones are the same address.
#[derive(Clone)]
pub(crate) struct OwnAddress {
    present: Arc<Mutex<String>>,
    /// Whether the settings name it.
    pub(super) is_advertised: bool,
}

impl OwnAddress {
    pub(super) fn new(address: String, is_advertised: bool) -> Self {
        Self { present: Arc::new(Mutex::new(address)), is_advertised }
    }

    pub(super) fn get(&self) -> String {
        lock(&self.present).clone()
    }

    pub(super) fn set(&self, address: String) {
        *lock(&self.present) = address;
    }
}
