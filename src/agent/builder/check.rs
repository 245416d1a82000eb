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
            belonging::{Belonging, Rules, contacts::Contacts},
            shared::SharedBelonging,
        },
        live_state::{LiveState, OwnAddress},
        membership::planner::MembershipPolicy,
        own_name::OwnName,
        settings::AgentSettings,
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

/// The setting that has given the agent its list.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Spelling {
    Discover,
    Founders,
    Join,
}

impl AgentBuilder {
    /// Splits the texts that have several addresses. Only the network knows whether a comma separates any.
    pub(super) fn split_lists(&mut self) {
        let kind = self.backends.address_kind();
        for list in [&mut self.discover, &mut self.founders, &mut self.join] {
            kind.split_lists(list);
        }
        // An empty item of the others is a fault. If a variable is unset, a shorter list would hide agents.
        self.join.retain(|address| !address.is_empty());
    }

    /// Translates `founders` and `join`, which are short spellings of a list. Nothing else reads them, except for their faults,
    /// and for members to join beside hints.
    pub(super) fn spell_out_list(&mut self) {
        let is_ambiguous = self.has_complete_list() || !self.founders.is_empty() && !self.join.is_empty();
        if is_ambiguous {
            return;
        }

        if !self.founders.is_empty() {
            self.spelling = Spelling::Founders;
            self.expect.get_or_insert(self.founders.len());
            self.discover = std::mem::take(&mut self.founders);
        } else if !self.uses_lan && self.peers.is_empty() {
            self.spelling = Spelling::Join;
            self.discover = std::mem::take(&mut self.join);
        }
    }

    fn has_complete_list(&self) -> bool {
        !self.discover.is_empty() || self.peers.iter().any(Peers::is_complete)
    }

    /// Only TCP needs it: no other user reaches a network in this process, and mDNS and the program's network lead to other machines.
    pub(super) async fn add_default_secret(&mut self) -> Result<(), ConfigFault> {
        if self.uses_lan || !self.backends.is_tcp() {
            return Ok(());
        }
        let own = self.listen.iter().chain(&self.advertise);
        let addresses = own.chain(&self.founders).chain(&self.join).chain(&self.discover).cloned().collect();
        self.backends.security.add_default_secret(addresses).await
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
        self.check_sources(&mut faults);
        self.check_membership(&mut faults);
        let (timing, ttl_max) = self.checked_timing(&mut faults);
        let Some(name) = name.filter(|_| faults.is_empty()) else { return Err(ConfigError { faults }) };
        let sources = Sources {
            names: self.discover.clone(),
            peers: self.peers.clone(),
            join: self.join.clone(),
            kind: self.backends.address_kind(),
        };
        let discovery = Arc::new(Discovery::new(sources, self.expect));
        let belonging = SharedBelonging::new(self.belonging(&discovery, &address, timing));
        let lan = lan_hints.zip(self.cluster_name.as_deref());
        let lan = lan.map(|(hints, cluster_name)| Lan::open(&self.backends.security, cluster_name, hints));
        let lan = lan.transpose().map_err(|fault| ConfigError { faults: vec![fault] })?;

        // An agent with a short spelling keeps the address under which it is listed, also if that is a name.
        let is_advertised = self.advertise.is_some()
            || self.backends.streams.is_some()
            || self.spelling != Spelling::Discover && self.discover.contains(&address);
        let resolver =
            Resolver::new(discovery.clone(), is_advertised.then(|| address.clone()), self.clock.clone());
        let address = OwnAddress::new(address, is_advertised);
        let renewer = Renewer::new(self.clock.clone(), Host::current(self.host));

        let settings = AgentSettings {
            name: OwnName::new(name, self.spare_name),
            cluster_name,
            listen,
            discovery,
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
                dead_after: self.dead_after.unwrap_or(DEFAULT_DEAD_AFTER),
                forget_after: self.forget_after,
            },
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

    fn belonging(&self, discovery: &Discovery, address: &String, timing: Timing) -> Belonging {
        let list = discovery.list_kind();
        let rules = Rules {
            list,
            members_to_join: self.join.iter().filter(|other| *other != address).cloned().collect(),
            is_durable: self.backends.is_durable(),
            voters_max: self.voters_max,
            allows_even_voters: self.allows_even_voters,
            timing,
            list_name: discovery.describe(),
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
        let entry = match self.spelling {
            Spelling::Discover => "the name to discover",
            Spelling::Founders => "the founder",
            Spelling::Join => "the member to join",
        };
        for (what, addresses) in [
            ("the founder", &mut self.founders),
            ("the member to join", &mut self.join),
            (entry, &mut self.discover),
        ] {
            addresses.iter_mut().for_each(|address| normalize(what, address, false));
            addresses.sort();
        }

        // Each founder counts towards the expected number.
        if self.spelling == Spelling::Founders {
            for [address, _] in self.discover.array_windows().filter(|[one, other]| one == other) {
                faults.push(ConfigFault::DuplicateFounder { address: address.clone() });
            }
        }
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

    /// Checks how the agent finds the others, after [`spell_out_list`](Self::spell_out_list).
    fn check_sources(&self, faults: &mut Vec<ConfigFault>) {
        let has_short_spelling = !self.founders.is_empty() || !self.join.is_empty();
        if self.has_complete_list() && has_short_spelling {
            faults.push(ConfigFault::DiscoverAndList);
        } else if !self.founders.is_empty() {
            faults.push(ConfigFault::FoundersAndJoin);
        } else if self.discover.is_empty() && self.peers.is_empty() {
            faults.push(ConfigFault::NoFounders);
        }

        if self.spelling == Spelling::Founders && self.discover.len() > FOUNDERS_MAX {
            faults.push(ConfigFault::TooManyFounders { count: self.discover.len() });
        }
    }

    fn check_membership(&self, faults: &mut Vec<ConfigFault>) {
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
                    "`voters_min` (--voters-min) can't keep the vote of this agent over a stop; give the agent a data \
                     directory, and no `leave_on_stop` (--leave-on-stop)"
                )
            }
            _ => {}
        }
    }

    /// The timing, and the longest ttl if there is one.
    fn checked_timing(&self, faults: &mut Vec<ConfigFault>) -> (Timing, Option<Duration>) {
        // A limit protects nothing where a new cluster doesn't wait.
        let waits_by_itself = self.expect.is_some() && !self.holders_gone && !self.backends.is_in_process();
        let default = Some(self.timing.ttl_max_default)
            .filter(|wait| waits_by_itself && !wait.is_zero() && !self.allows_any_ttl);
        let ttl_max = self.ttl_max.or(default);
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

        match ttl_max {
            Some(value) if !value.subsec_nanos().is_multiple_of(1_000_000) || value > TTL_MAX => {
                faults.push(ConfigFault::Duration { setting: "ttl_max", value });
            }
            Some(max) if ttl > max => faults.push(ConfigFault::TtlMax { ttl, max }),
            _ => {}
        }
        (timing, ttl_max)
    }
}
