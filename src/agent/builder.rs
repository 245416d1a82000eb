//! Builds an agent: checks its settings, and starts it.

#[cfg(feature = "tls")]
mod secret;

use std::{path::PathBuf, sync::Arc, time::Duration};

use super::{
    Agent,
    backends::Backends,
    membership::planner::MembershipPolicy,
    settings::{AgentSettings, StartMode},
};
use crate::{
    config::{self, ConfigError, ConfigFault, Quotas, Timing},
    error::StartError,
    lease::Renewer,
    runtime::{
        self, BoxFuture,
        clock::{Clock, SystemClock},
    },
    transport::InProcessNetwork,
    types::{
        AgentName, LeasePermissions, Permissions, Role,
        limits::{FOUNDERS_MAX, VOTERS_MAX},
    },
};

/// The default of [`AgentBuilder::voters_max`].
const DEFAULT_VOTERS_MAX: usize = 5;
/// The default of [`AgentBuilder::dead_after`].
const DEFAULT_DEAD_AFTER: Duration = Duration::from_secs(30);
/// The default of [`AgentBuilder::forget_after`].
const DEFAULT_FORGET_AFTER: Duration = Duration::from_secs(5 * 60);
/// The shortest allowed `dead_after`, in multiples of the longest election timeout.
const DEAD_AFTER_ELECTION_TIMEOUTS_MIN: u32 = 10;

/// Configures an [`Agent`]. [`Agent::builder`] creates it.
///
/// | setting | default | |
/// | --- | --- | --- |
/// | [`listen`](Self::listen) | required | the address to listen on |
/// | [`founders`](Self::founders) | none | the agents that form a new cluster |
/// | [`missing_founders`](Self::missing_founders) | none | founders whose machines are missing at the first start |
/// | [`join`](Self::join) | none | members of an existing cluster; set either this or `founders` |
/// | [`learner_only`](Self::learner_only) | `false` | whether the agent never votes |
/// | [`advertise`](Self::advertise) | the listening address | the address at which the others reach the agent |
/// | [`data_dir`](Self::data_dir) | none: in memory | the directory for log, vote and identity |
/// | [`timing`](Self::timing) | [`Timing::default`] | the cluster's timing |
/// | [`voters_max`](Self::voters_max) | 5 | the largest number of voters |
/// | [`dead_after`](Self::dead_after) | 30 s | when an unreachable voter is replaced |
/// | [`forget_after`](Self::forget_after) | 5 min | when an unreachable learner is removed |
/// | [`quotas`](Self::quotas) | [`Quotas::default`] | limits for each peer, and for all together |
/// | [`ttl`](Self::ttl) | 10 s | the default ttl of leases |
/// | [`memory_ttl_max`](Self::memory_ttl_max) | 10 s | the longest ttl without data directories |
/// | [`start_within`](Self::start_within) | unlimited | the timeout of `start` |
/// | [`clock`](Self::clock) | [`SystemClock`] | the clock that decides when leases end |
/// | `tls` (feature `tls`) | none: plaintext on loopback | the certificates |
/// | [`allow`](Self::allow) | every certificate of the authority | the names that may connect, for each role |
/// | [`permissions`](Self::permissions) | everything that the role permits | the leases that each caller may use |
/// | [`network`](Self::network) | TCP | an in-process network instead |
///
/// Give all agents of a cluster the same `founders`, `timing`, `voters_max`, `dead_after`, `forget_after`, `allow` and
/// `permissions`.
#[must_use = "call start() to start the agent"]
pub struct AgentBuilder {
    name: String,
    listen: Option<String>,
    advertise: Option<String>,
    founders: Vec<String>,
    missing_founders: Vec<String>,
    join: Vec<String>,
    learner_only: bool,
    voters_max: usize,
    dead_after: Duration,
    forget_after: Duration,
    fixed_membership: bool,
    timing: Timing,
    /// Replaces that of `timing`.
    ttl: Option<Duration>,
    /// Replaces that of `timing`.
    memory_ttl_max: Option<Duration>,
    start_within: Option<Duration>,
    permissions: Permissions,
    allowed: Vec<(Role, String)>,
    clock: Arc<dyn Clock>,
    pub(crate) backends: Backends,
}

impl AgentBuilder {
    pub(crate) fn new(name: String) -> Self {
        Self {
            name,
            listen: None,
            advertise: None,
            founders: Vec::new(),
            missing_founders: Vec::new(),
            join: Vec::new(),
            learner_only: false,
            voters_max: DEFAULT_VOTERS_MAX,
            dead_after: DEFAULT_DEAD_AFTER,
            forget_after: DEFAULT_FORGET_AFTER,
            fixed_membership: false,
            timing: Timing::default(),
            ttl: None,
            memory_ttl_max: None,
            start_within: None,
            permissions: Permissions::default(),
            allowed: Vec::new(),
            clock: Arc::new(SystemClock),
            backends: Backends::default(),
        }
    }

    /// The address to listen on, `host:port`. With port 0 the system chooses a free port; then set
    /// [`advertise`](Self::advertise) too.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// The address at which the others reach this agent, if it differs from the listening address.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// The addresses of the agents that form the cluster, including this one. Use three or five: the cluster works
    /// while more than half of its voters run and are connected.
    ///
    /// An agent that lost its data joins the others again. Hazard: if *all* founders lost their data, they form a new
    /// cluster, even if agents that joined later still run the old one. Then a name can have two holders, so stop those
    /// agents and all holders first. A single founder without a [`data_dir`](Self::data_dir) forms a new cluster at every
    /// restart. That takes 10 s ([`memory_ttl_max`](Self::memory_ttl_max)).
    pub fn founders<S: Into<String>>(mut self, addresses: impl IntoIterator<Item = S>) -> Self {
        self.founders = config::address_items(addresses);
        self
    }

    /// Founders that the cluster is formed without, because their machines are broken or not there yet. Give the same
    /// list to all other founders; it must be fewer than half of them. A founder in this list that answers takes part
    /// nevertheless. Later it joins the cluster with the same [`founders`](Self::founders). No effect after the first
    /// start.
    ///
    /// Hazard: if such a founder is only cut off, and has the data of an older cluster whose other founders have lost
    /// theirs, that cluster is given up. Its leases end within [`memory_ttl_max`](Self::memory_ttl_max), for which the
    /// new cluster waits; if they had a longer ttl, start the new one after that time.
    pub fn missing_founders<S: Into<String>>(mut self, addresses: impl IntoIterator<Item = S>) -> Self {
        self.missing_founders = config::address_list(addresses);
        self
    }

    /// Addresses of members of an existing cluster. The agent joins through any of them. It starts as a learner, and
    /// becomes a voter when it has caught up and the cluster has fewer than [`voters_max`](Self::voters_max) voters.
    ///
    /// An agent that joined before and still has its data directory continues as the same member, even at another
    /// address.
    pub fn join<S: Into<String>>(mut self, addresses: impl IntoIterator<Item = S>) -> Self {
        self.join = config::address_list(addresses);
        self
    }

    /// Makes the agent a permanent learner. It has all committed data, answers local reads and watches, and acquires
    /// leases like any other agent, but it never votes. For agents that come and go, or that are far away.
    pub fn learner_only(mut self, learner_only: bool) -> Self {
        self.learner_only = learner_only;
        self
    }

    /// The largest number of voters, 1 to 9. Every write waits for a majority of the voters. The other members are
    /// learners, and replace voters that fail. The leader's setting applies.
    pub fn voters_max(mut self, voters: usize) -> Self {
        self.voters_max = voters;
        self
    }

    /// How long a voter may be unreachable before the leader replaces it with a learner. At least ten times the longest
    /// election timeout. The leader's setting applies.
    ///
    /// Hazard: with a short time, voters lose their vote when they restart. That costs a membership change, not safety.
    pub fn dead_after(mut self, span: Duration) -> Self {
        self.dead_after = span;
        self
    }

    /// How long a learner may be unreachable before the leader removes it. When it is back, it joins again.
    pub fn forget_after(mut self, span: Duration) -> Self {
        self.forget_after = span;
        self
    }

    /// **Danger.** Fixes the membership to the founders: no agent joins, no dead voter is replaced, and an agent that
    /// lost its data directory can't come back. For clusters whose members are managed by hand. Use the same setting
    /// for all agents.
    pub fn danger_fixed_membership(mut self) -> Self {
        self.fixed_membership = true;
        self
    }

    /// The directory for this member's log, vote and identity. Created if it is missing.
    ///
    /// Without one, the agent keeps everything in memory and is a new member after each start. If a majority of such
    /// agents ends at once, all leases are lost, and the founders form a new cluster by themselves.
    ///
    /// Hazard: without data directories, no two agents with the same name may run at the same time. The agents would take
    /// the newer one for a restart of the older one.
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.backends.data_dir = Some(path.into());
        self
    }

    /// The cluster's timing. The same for all agents.
    pub fn timing(mut self, timing: Timing) -> Self {
        self.timing = timing;
        self
    }

    /// The default ttl of this agent's leases. Replaces the one in [`timing`](Self::timing).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// The longest ttl of a lease while most voters have no data directories. Replaces the one in
    /// [`timing`](Self::timing), which describes it. No effect on an in-process network.
    pub fn memory_ttl_max(mut self, ttl: Duration) -> Self {
        self.memory_ttl_max = Some(ttl);
        self
    }

    /// Limits on what each peer, and all of them together, may use of this agent: connections, requests, leases and
    /// more. An in-process network has no connections to limit.
    pub fn quotas(mut self, quotas: Quotas) -> Self {
        self.backends.quotas = quotas;
        self
    }

    /// Encrypts all connections, and requires a certificate of the same authority from every peer. Use it for all
    /// agents and clients of a cluster. Without certificates, every address must be on loopback.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: crate::Tls) -> Self {
        self.backends.security.tls = Some(tls);
        self
    }

    /// Allows only these names to connect in this role, according to their certificates. Call it again to add names.
    /// Without a list, a role accepts every certificate of the authority. The agent also doesn't connect to
    /// unlisted members. Needs TLS.
    pub fn allow<S: Into<String>>(mut self, role: Role, names: impl IntoIterator<Item = S>) -> Self {
        self.allowed.extend(names.into_iter().map(|name| (role, name.into())));
        self
    }

    /// The callers that may connect, and the leases that each of them may use. [`Agent::set_permissions`] replaces them
    /// while the agent runs. Certificates need TLS; tokens for HTTP don't.
    pub fn permissions(mut self, permissions: Permissions) -> Self {
        self.permissions = permissions;
        self
    }

    /// **Danger.** Allows addresses beyond loopback without TLS. Anyone who can reach them can read and change
    /// everything that is sent, and can revoke leases. Only for fully trusted networks. No effect with certificates.
    pub fn danger_plaintext(mut self) -> Self {
        self.backends.security.plaintext_anywhere = true;
        self
    }

    /// The timeout of the start. After it, starting fails with [`StartError::NotReady`].
    ///
    /// Allow the founders more than [`memory_ttl_max`](Self::memory_ttl_max): a new cluster is ready only after that.
    pub fn start_within(mut self, span: Duration) -> Self {
        self.start_within = Some(span);
        self
    }

    /// The clock that decides when leases end. For tests: with a clock that stops during suspend, two agents could hold
    /// one lease at the same time.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// A network inside this process instead of TCP. For tests and demonstrations.
    pub fn network(mut self, network: &InProcessNetwork) -> Self {
        self.backends.network = Some(network.clone());
        self
    }

    /// Checks all settings. The error also contains `tls_faults`.
    fn check(mut self, tls_faults: Vec<ConfigFault>) -> Result<AgentSettings, ConfigError> {
        let mut faults = Vec::new();
        let name = AgentName::new(&self.name).map_err(|error| faults.push(error.into())).ok();
        faults.extend(tls_faults);
        crate::types::look_alike::log_warning(&self.name);
        if !self.backends.security.is_tls() && self.backends.is_tcp() {
            if !self.backends.security.plaintext_anywhere {
                let own = self.listen.iter().chain(&self.advertise);
                let addresses = own.chain(&self.founders).chain(&self.join);
                faults.extend(config::plaintext_fault(addresses));
            }
            if !self.allowed.is_empty() || self.permissions.lists_certificates() {
                faults.push(ConfigFault::AllowWithoutTls);
            }
        }
        for (role, name) in std::mem::take(&mut self.allowed) {
            match AgentName::new(&name) {
                Ok(name) => {
                    self.permissions = self.permissions.certificate(role, name, LeasePermissions::all());
                }
                Err(error) => faults.push(error.into()),
            }
        }
        self.backends.security.permissions.replace(std::mem::take(&mut self.permissions));
        let mut normalize = |what: &'static str, address: String, allow_port_0| {
            config::normalize_address(&address, allow_port_0).unwrap_or_else(|| {
                faults.push(ConfigFault::Address { what, address: address.clone() });
                address
            })
        };
        let listen = self.listen.map(|address| normalize("the listening address", address, true));
        let advertise = self.advertise.map(|address| normalize("the advertised address", address, false));
        let mut normalize_all = |what, addresses: Vec<String>| {
            let mut addresses: Vec<String> =
                addresses.into_iter().map(|address| normalize(what, address, false)).collect();
            addresses.sort();
            addresses
        };
        let founders = normalize_all("the founder", self.founders);
        let mut missing_founders = normalize_all("the missing founder", self.missing_founders);
        missing_founders.dedup();
        let mut join = normalize_all("the member to join", self.join);
        join.dedup();
        if listen.is_none() {
            faults.push(ConfigFault::NoListenAddress);
        }
        let listen = listen.unwrap_or_default();
        let address = advertise.unwrap_or_else(|| listen.clone());
        for pair in founders.windows(2).filter(|pair| pair[0] == pair[1]) {
            faults.push(ConfigFault::DuplicateFounder { address: pair[0].clone() });
        }
        // Then any two groups of founders that could form a cluster have a founder in common.
        if missing_founders.iter().any(|missing| !founders.contains(missing))
            || !missing_founders.is_empty() && missing_founders.len() * 2 >= founders.len()
        {
            faults.push(ConfigFault::MissingFounders {
                missing: missing_founders.clone(),
                founders: founders.clone(),
            });
        }
        match (founders.is_empty(), join.is_empty()) {
            (true, true) => faults.push(ConfigFault::NoFounders),
            (false, false) => faults.push(ConfigFault::FoundersAndJoin),
            _ if config::is_unspecified(&address) => {
                faults.push(ConfigFault::NoAdvertisedAddress { listen: listen.clone() });
            }
            (true, false) => {}
            (false, true) if founders.len() > FOUNDERS_MAX => {
                faults.push(ConfigFault::TooManyFounders { count: founders.len() });
            }
            // An invalid address is reported above.
            (false, true)
                if config::normalize_address(&address, true).is_some() && !founders.contains(&address) =>
            {
                faults.push(ConfigFault::NotAFounder {
                    advertise: address.clone(),
                    founders: founders.clone(),
                });
            }
            (false, true) if self.learner_only => faults.push(ConfigFault::LearnerAmongFounders),
            (false, true) => {}
        }
        if !(1..=VOTERS_MAX).contains(&self.voters_max) {
            faults.push(ConfigFault::VotersMax { voters_max: self.voters_max });
        }
        let timing = Timing {
            ttl: self.ttl.unwrap_or(self.timing.ttl),
            memory_ttl_max: self.memory_ttl_max.unwrap_or(self.timing.memory_ttl_max),
            ..self.timing
        };
        let election = timing.election_timeout_max;
        let (dead_after, forget_after) = (self.dead_after, self.forget_after);
        let min = election.saturating_mul(DEAD_AFTER_ELECTION_TIMEOUTS_MIN);
        if dead_after < min || dead_after > forget_after {
            faults.push(ConfigFault::DeadAfter { dead_after, min, forget_after });
        }
        timing.faults(&mut faults);
        self.backends.quotas.faults(&mut faults);
        let in_memory = !self.backends.is_durable() && !self.backends.is_in_process();
        if in_memory && timing.ttl > timing.memory_ttl_max {
            faults.push(ConfigFault::MemoryTtl { ttl: timing.ttl, max: timing.memory_ttl_max });
        }
        match name {
            Some(name) if faults.is_empty() => Ok(AgentSettings {
                name,
                listen,
                address,
                start_mode: if join.is_empty() {
                    StartMode::Bootstrap(founders)
                } else {
                    StartMode::Join(join)
                },
                missing_founders,
                learner_only: self.learner_only,
                membership_policy: MembershipPolicy {
                    voters_max: self.voters_max,
                    reachable_within: timing.reachable_within(),
                    dead_after,
                    forget_after,
                },
                fixed_membership: self.fixed_membership,
                timing,
                renewer: Renewer::new(self.clock.clone()),
                clock: self.clock,
                backends: self.backends,
            }),
            _ => Err(ConfigError { faults }),
        }
    }

    /// Starts the agent. Returns when it has formed or joined the cluster, there is a leader, and the agent can acquire
    /// leases. The other founders must be started too; until then, a `warn` event names the missing ones and the reason. To do
    /// something else meanwhile, use [`start_in_background`](Self::start_in_background).
    ///
    /// Without a data directory, a restarted agent also waits until it has taken the place of its former self. So to
    /// restart all agents without losing a lease, restart each one after the one before has started.
    ///
    /// Needs a tokio runtime with time and, for TCP, I/O enabled. The agent runs on it, or on a thread of its own if it is a
    /// current-thread runtime, which stands still while your program does something else. Dropping the future stops
    /// everything that was started.
    ///
    /// # Errors
    /// [`StartError`]. Nothing keeps running.
    pub async fn start(self) -> Result<Agent, StartError> {
        let agent = self.start_in_background().await?;
        agent.ready().await?;
        Ok(agent)
    }

    /// Starts the agent, and doesn't wait for the other agents. Returns as soon as its port and its data directory are open.
    /// [`Agent::ready`] waits for the rest of [`start`](Self::start).
    ///
    /// Until then, calls that need the cluster wait up to their timeout, and [`Agent::has_quorum`] returns false.
    ///
    /// # Errors
    /// [`StartError`] if a setting is wrong, or if the port or the data directory can't be used. [`Agent::ready`] reports
    /// all others.
    pub async fn start_in_background(self) -> Result<Agent, StartError> {
        self.start_boxed().await
    }

    fn start_boxed(mut self) -> BoxFuture<'static, Result<Agent, StartError>> {
        Box::pin(runtime::run_start(async move {
            let within = self.start_within;
            self.backends.security = self.backends.security.for_identity(&self.name);
            let tls_faults = self.backends.security.faults(Role::Member, &self.name).await;
            Agent::start(self.check(tls_faults)?, within).await
        }))
    }
}
