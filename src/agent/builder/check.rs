//! Checks the settings of an agent. The error lists all faults, in the order of the functions here.

use std::{sync::Arc, time::Duration};

use super::{AgentBuilder, DEFAULT_DEAD_AFTER};
use crate::{
    admission::Admission,
    agent::{
        fleet::{
            discovery::{Discovery, Resolver, Sources},
            older_leases::OlderLeaseWait,
        },
        forming::{
            belonging::{Belonging, Rules, contacts::Contacts, newcomer::Founding, round::ListKind},
            shared::SharedBelonging,
        },
        live_state::{LiveState, OwnAddress},
        membership::planner::MembershipPolicy,
        own_name::OwnName,
        settings::{AgentSettings, StartMode},
    },
    config::{self, AddressKind, ConfigError, ConfigFault, Peers, Timing},
    lease::Renewer,
    runtime::Host,
    transport::{Lan, security::CurrentPermissions},
    types::{
        AgentName, ClusterName, LeasePermissions,
        limits::{FOUNDERS_MAX, MEMBERS_MAX, TTL_MAX, VOTERS_MAX, ZONE_BYTES_MAX},
    },
};

/// The shortest allowed `dead_after`, in multiples of the longest election timeout.
const DEAD_AFTER_ELECTION_TIMEOUTS_MIN: u32 = 10;
/// Without `dead_after`, a learner replaces a voter that is silent for this many of the longest election timeouts.
const REPLACE_AFTER_ELECTION_TIMEOUTS: u32 = 6;

impl AgentBuilder {
    /// Splits the texts that have several addresses. Only the network knows whether a comma separates any.
    pub(super) fn split_lists(&mut self) {
        let kind = self.backends.address_kind();
        for list in [&mut self.discover, &mut self.founders, &mut self.missing_founders, &mut self.join] {
            kind.split_lists(list);
        }
        // An empty item of the others is a fault. If a variable is unset, a shorter list would hide agents.
        self.missing_founders.retain(|address| !address.is_empty());
        self.join.retain(|address| !address.is_empty());
    }

    fn has_complete_list(&self) -> bool {
        !self.discover.is_empty() || self.peers.iter().any(Peers::is_complete)
    }

    pub(super) fn has_discovery(&self) -> bool {
        !self.discover.is_empty() || !self.peers.is_empty()
    }

    /// Checks all settings. The error also contains `tls_faults`.
    pub(super) fn check(
        mut self,
        name: &str,
        tls_faults: Vec<ConfigFault>,
    ) -> Result<LiveState, ConfigError> {
        let (mut faults, lan_hints) = (Vec::new(), self.add_lan_hints());
        crate::types::look_alike::log_warning(name);
        let name = AgentName::new(name).map_err(|error| faults.push(error.into())).ok();
        let cluster_name = self.cluster_name.as_deref().map(ClusterName::new);
        let cluster_name = cluster_name.and_then(|name| name.map_err(|error| faults.push(error.into())).ok());
        faults.extend(tls_faults);
        self.check_security(&mut faults);
        self.normalize_addresses(&mut faults);
        let listen = self.listen.clone().unwrap_or_default();
        let address = self.advertise.clone().unwrap_or_else(|| listen.clone());
        self.check_founder_lists(&mut faults);
        let start_mode = self.start_mode(&listen, &address, &mut faults);
        self.check_membership(&address, &mut faults);
        let (timing, ttl_max) = self.checked_timing(&mut faults);
        let Some(name) = name.filter(|_| faults.is_empty()) else { return Err(ConfigError { faults }) };
        let belonging = SharedBelonging::new(self.belonging(&start_mode, &address, timing));
        let has_fixed_list = !self.has_discovery();
        let lan = lan_hints.zip(self.cluster_name.as_deref());
        let lan = lan.map(|(hints, cluster_name)| Lan::open(&self.backends.security, cluster_name, hints));
        let lan = lan.transpose().map_err(|fault| ConfigError { faults: vec![fault] })?;
        let address = OwnAddress::new(address, self.advertise.is_some() || self.backends.streams.is_some());
        let resolver = match &start_mode {
            StartMode::Discover(discovery) => Some(Resolver::new(discovery.clone(), self.clock.clone())),
            _ => None,
        };
        let renewer = Renewer::new(self.clock.clone(), Host::current(self.host));

        let settings = AgentSettings {
            name: OwnName::new(name, self.spare_name),
            cluster_name,
            listen,
            start_mode,
            missing_founders: self.missing_founders,
            learner_only: self.learner_only,
            zone: self.zone,
            membership_policy: MembershipPolicy {
                voters_max: self.voters_max,
                voters_min: self.voters_min,
                voters_wanted: self.expect.max(self.voters_min).unwrap_or(0),
                reachable_within: timing.reachable_within(),
                replace_after: self
                    .dead_after
                    .unwrap_or(timing.election_timeout_max * REPLACE_AFTER_ELECTION_TIMEOUTS),
                has_fixed_list,
                dead_after: self.dead_after.unwrap_or(DEFAULT_DEAD_AFTER),
                forget_after: self.forget_after,
            },
            fixed_membership: self.fixed_membership,
            leaves_on_stop: self.leaves_on_stop,
            timing,
            ttl_max,
            holders_gone: self.holders_gone,
            clock: self.clock,
            backends: self.backends.for_one_agent(),
        };
        Ok(LiveState {
            address,
            resolver,
            lan,
            belonging,
            is_standby: false.into(),
            renewer,
            older_leases: OlderLeaseWait::default(),
            seen_token: Arc::default(),
            admission: Admission::new(settings.backends.quotas),
            latest_node: Default::default(),
            settings: Arc::new(settings),
        })
    }

    fn belonging(&self, start_mode: &StartMode, address: &String, timing: Timing) -> Belonging {
        let discovery = if let StartMode::Discover(discovery) = start_mode { Some(discovery) } else { None };
        let list = discovery.map_or(ListKind::Fixed, |discovery| discovery.list_kind());
        let founding = match &self.founders[..] {
            [] => Founding::WithoutFounders,
            founders if founders.contains(address) => Founding::AsFounder,
            _ => Founding::ByOthers,
        };
        let rules = Rules {
            list,
            fixed_addresses: self
                .founders
                .iter()
                .chain(&self.join)
                .filter(|other| *other != address)
                .cloned()
                .collect(),
            founding,
            is_durable: self.backends.is_durable(),
            skips_bootstrap_wait: self.holders_gone || self.backends.is_in_process(),
            fixed_membership: self.fixed_membership,
            voters_max: self.voters_max,
            timing,
            list_name: discovery.map(|discovery| discovery.describe()).unwrap_or_default(),
            listen: self.listen.clone().unwrap_or_default(),
        };
        Belonging::new(rules, Contacts::new(list, self.backends.address_kind()))
    }

    fn check_security(&mut self, faults: &mut Vec<ConfigFault>) {
        if self.uses_lan {
            faults.extend(self.backends.security.lan_fault(self.backends.is_tcp()));
        } else if !self.backends.security.is_tls() && self.backends.is_real_network() {
            if !self.backends.security.plaintext_anywhere && self.backends.streams.is_some() {
                faults.push(ConfigFault::StreamNetworkWithoutTls);
            } else if !self.backends.security.plaintext_anywhere {
                let own = self.listen.iter().chain(&self.advertise);
                let addresses = own.chain(&self.founders).chain(&self.join).chain(&self.discover);
                faults.extend(config::plaintext_fault(addresses));
            }
            if !self.allowed.is_empty() || self.permissions.lists_certificates() {
                faults.push(ConfigFault::AllowWithoutTls);
            }
        }
        let mut permissions = std::mem::take(&mut self.permissions);
        for (&role, names) in &self.allowed {
            // A role without names accepts every certificate, which is the opposite of what a list is for.
            if names.is_empty() {
                faults.push(ConfigFault::EmptyAllowList { role });
            }
            for name in names {
                match AgentName::new(name) {
                    Ok(name) => permissions = permissions.certificate(role, name, LeasePermissions::all()),
                    Err(error) => faults.push(error.into()),
                }
            }
        }
        // Not shared with agents from clones of this builder.
        self.backends.security.permissions = CurrentPermissions::new(permissions);
    }

    /// Gives every address its usual text, and sorts the lists.
    fn normalize_addresses(&mut self, faults: &mut Vec<ConfigFault>) {
        let kind = self.backends.address_kind();
        let mut normalize = |what: &'static str, address: &mut String, allow_port_0| {
            let normal = match kind {
                AddressKind::HostAndPort => config::normalize_address(address, allow_port_0),
                AddressKind::Text => kind.normalize(address),
            };
            match normal {
                Some(normal) => *address = normal,
                None => faults.push(kind.fault(what, address.clone())),
            }
        };
        if kind == AddressKind::HostAndPort || self.advertise.is_none() {
            self.listen.iter_mut().for_each(|address| normalize("the listening address", address, true));
        }
        self.advertise.iter_mut().for_each(|address| normalize("the advertised address", address, false));
        for (what, addresses) in [
            ("the founder", &mut self.founders),
            ("the missing founder", &mut self.missing_founders),
            ("the member to join", &mut self.join),
            ("the name to discover", &mut self.discover),
        ] {
            addresses.iter_mut().for_each(|address| normalize(what, address, false));
            addresses.sort();
        }
        self.missing_founders.dedup();
        self.join.dedup();
        self.discover.dedup();
        if kind == AddressKind::Text {
            if self.listen.is_none() || self.advertise.is_some() && self.advertise != self.listen {
                faults.push(ConfigFault::StreamNetworkAddress);
            }
        } else if self.listen.is_none() && self.discover.is_empty() {
            // With names to discover, it is missing only if they are wrong.
            faults.push(ConfigFault::NoListenAddress);
        }
    }

    fn check_founder_lists(&self, faults: &mut Vec<ConfigFault>) {
        let Self { founders, missing_founders: missing, .. } = self;
        for pair in founders.windows(2).filter(|pair| pair[0] == pair[1]) {
            faults.push(ConfigFault::DuplicateFounder { address: pair[0].clone() });
        }
        // Then any two groups of founders that could form a cluster have a founder in common.
        if missing.iter().any(|missing| !founders.contains(missing))
            || !missing.is_empty() && missing.len() * 2 >= founders.len()
        {
            faults
                .push(ConfigFault::MissingFounders { missing: missing.clone(), founders: founders.clone() });
        }
    }

    /// How the agent finds its cluster. `address` is that at which others reach it.
    fn start_mode(&self, listen: &str, address: &str, faults: &mut Vec<ConfigFault>) -> StartMode {
        let Self { founders, join, .. } = self;
        if !self.has_discovery() {
            return self.start_mode_of_lists(listen, address, faults);
        }
        if !self.has_complete_list() && !founders.is_empty() {
            self.start_mode_of_lists(listen, address, faults);
        } else if self.has_complete_list() && !(founders.is_empty() && join.is_empty()) {
            faults.push(ConfigFault::DiscoverAndList);
        }
        let sources = Sources {
            names: self.discover.clone(),
            peers: self.peers.clone(),
            founders: founders.clone(),
            join: join.clone(),
            kind: self.backends.address_kind(),
        };
        StartMode::Discover(Arc::new(Discovery::new(sources, self.expect)))
    }

    /// The same for founders, or members to join.
    fn start_mode_of_lists(&self, listen: &str, address: &str, faults: &mut Vec<ConfigFault>) -> StartMode {
        let Self { founders, join, .. } = self;
        let has_port = self.backends.address_kind() == AddressKind::HostAndPort;
        // An invalid address is a fault of its own.
        let is_founder = founders.iter().any(|it| it == address)
            || has_port && config::normalize_address(address, true).is_none();
        faults.extend(match (founders.is_empty(), join.is_empty()) {
            (true, true) => Some(ConfigFault::NoFounders),
            (false, false) => Some(ConfigFault::FoundersAndJoin),
            _ if has_port && config::is_unspecified(address) => {
                Some(ConfigFault::NoAdvertisedAddress { listen: listen.to_owned() })
            }
            (true, false) => None,
            _ if founders.len() > FOUNDERS_MAX => {
                Some(ConfigFault::TooManyFounders { count: founders.len() })
            }
            _ if is_founder => self.learner_only.then_some(ConfigFault::LearnerAmongFounders),
            // Nobody can join a fixed membership, and nobody can reach port 0.
            _ if self.fixed_membership || has_port && address.ends_with(":0") => {
                Some(ConfigFault::NotAFounder { advertise: address.to_owned(), founders: founders.clone() })
            }
            _ => None,
        });
        match (join.is_empty(), is_founder) {
            (false, _) => StartMode::Join(join.clone()),
            (true, true) => StartMode::Bootstrap(founders.clone()),
            (true, false) => StartMode::JoinFounders(founders.clone()),
        }
    }

    fn check_membership(&self, address: &String, faults: &mut Vec<ConfigFault>) {
        if self.leaves_on_stop && self.founders.contains(address) {
            faults.push(ConfigFault::FounderLeaves);
        }
        if self.expect.is_some() && !self.has_complete_list() {
            let has_hints = !self.peers.is_empty();
            faults.push(if has_hints {
                ConfigFault::ExpectWithHints
            } else {
                ConfigFault::ExpectWithoutDiscover
            });
        }
        if !self.peers.is_empty() && self.cluster_name.is_none() {
            faults.push(ConfigFault::PeersWithoutClusterName);
        }
        if let Some(expect) = self.expect.filter(|expect| !(1..=MEMBERS_MAX).contains(expect)) {
            faults.push(ConfigFault::Expect { expect });
        }
        if self.fixed_membership && (self.leaves_on_stop || self.has_discovery()) {
            faults.push(ConfigFault::FixedMembership);
        }
        if !(1..=VOTERS_MAX).contains(&self.voters_max) {
            faults.push(ConfigFault::VotersMax { voters_max: self.voters_max });
        }
        if self
            .zone
            .as_ref()
            .is_some_and(|zone| zone.len() > ZONE_BYTES_MAX || zone.contains(char::is_control))
        {
            faults.push(ConfigFault::Zone);
        }
        match self.voters_min {
            Some(voters_min) if !(1..=self.voters_max).contains(&voters_min) => {
                faults.push(ConfigFault::VotersMin { voters_min, voters_max: self.voters_max });
            }
            Some(_) if !self.learner_only && (self.leaves_on_stop || !self.backends.is_durable()) => {
                tracing::warn!(
                    "AgentBuilder::voters_min can't keep the vote of this agent over a stop; give the agent a data \
                 directory, and no AgentBuilder::leave_on_stop"
                )
            }
            _ => {}
        }
    }

    /// The timing, and the longest ttl if there is one.
    fn checked_timing(&self, faults: &mut Vec<ConfigFault>) -> (Timing, Option<Duration>) {
        let ttl_max = self.ttl_max.or(self.expect.map(|_| self.timing.ttl_max_default));
        let ttl = self.ttl.unwrap_or(self.timing.ttl.min(ttl_max.unwrap_or(Duration::MAX)));
        let timing = Timing { ttl, ..self.timing };
        let dead_after = self.dead_after.unwrap_or(DEFAULT_DEAD_AFTER);
        let forget_after = self.forget_after;
        let min = timing.election_timeout_max.saturating_mul(DEAD_AFTER_ELECTION_TIMEOUTS_MIN);
        if dead_after < min || dead_after > forget_after {
            faults.push(ConfigFault::DeadAfter { dead_after, min, forget_after });
        }
        timing.faults(faults);
        self.backends.quotas.faults(faults);
        let in_memory = !self.backends.is_durable() && !self.backends.is_in_process();
        if in_memory && self.holders_gone {
            faults.push(ConfigFault::HoldersGoneInMemory);
        }

        // An agent that waits for `init` may join a cluster without a limit.
        let may_be_unlimited = !in_memory || self.has_discovery() && self.founders.is_empty();
        match ttl_max {
            Some(value) if !value.subsec_nanos().is_multiple_of(1_000_000) || value > TTL_MAX => {
                faults.push(ConfigFault::Duration { setting: "ttl_max", value });
            }
            Some(max) if ttl > max => faults.push(ConfigFault::TtlMax { ttl, max }),
            None if !may_be_unlimited && ttl > timing.ttl_max_default => {
                faults.push(ConfigFault::TtlMax { ttl, max: timing.ttl_max_default });
            }
            _ => {}
        }
        (timing, ttl_max)
    }
}
