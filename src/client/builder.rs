//! [`ClientBuilder`]: the settings of a client.

use std::{sync::Arc, time::Duration};

use super::{
    Client,
    connection::{ConnectTime, Connector, SLOW_NETWORK_ALLOWANCE},
    failover::FailoverClient,
    same_fleet::Statuses,
};
use crate::{
    config::{self, AddressKind, ConfigError, ConfigFault, LAN_CLUSTER_NAME, Peers},
    error::{ConnectError, InitError},
    runtime::{
        self, BoxFuture, Host, HostSettings, Tasks,
        clock::{Clock, SystemClock},
    },
    transport::{InProcessNetwork, Lan, Role, Security, StreamNetwork},
    types::{AgentName, ClusterId, ClusterName},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Configures a [`Client`]. Made by [`Client::builder`].
///
/// | setting | default | |
/// | --- | --- | --- |
/// | [`agents`](Self::agents) | required without `peers` or `lan` | the addresses of one or more agents |
/// | [`peers`](Self::peers) | none | a list of agents that the program keeps current |
/// | `lan` (feature `lan`) | `false` | whether mDNS finds the agents |
/// | [`cluster_name`](Self::cluster_name) | none | the name that the agents must have |
/// | [`connect_within`](Self::connect_within) | 5 s | the timeout of `connect` |
/// | [`allow_for_slow_network`](Self::allow_for_slow_network) | 30 s, or none after `connect_within` | what slow lookups and links may add to it |
/// | [`short_lived`](Self::short_lived) | no | gets in when other clients have used up an agent's connections |
/// | [`share_runtime`](Self::share_runtime) | `false` | whether the client runs on your multi-thread runtime |
/// | [`hung_after`](Self::hung_after) | 60 s | when renewals stop because your runtime runs no task |
/// | [`clock`](Self::clock) | [`SystemClock`] | the clock that decides when leases end |
/// | `secret` or `tls` (feature `tls`) | on loopback, the user's [default secret](crate::operations::tls#the-default-secret) | the secret of the cluster, or certificates |
/// | [`network`](Self::network) | TCP | an in-process network instead |
/// | [`stream_network`](Self::stream_network) | TCP | the program's own network instead |
#[must_use = "call connect() to connect"]
pub struct ClientBuilder {
    name: String,
    addresses: Vec<String>,
    peers: Vec<Peers>,
    pub(crate) uses_lan: bool,
    cluster_name: Option<String>,
    connect_within: Option<Duration>,
    slow_network_allowance: Option<Duration>,
    pub(super) clock: Arc<dyn Clock>,
    network: Option<super::connection::Network>,
    streams: Option<StreamNetwork>,
    security: Security,
    is_short_lived: bool,
    pub(crate) host: HostSettings,
}

#[cfg(feature = "tls")]
impl Client {
    /// Starts to configure a client with the name, the role, the addresses and the cluster name in a ticket. It uses mDNS if the
    /// ticket [says so](crate::security::Ticket::with_lan).
    pub fn from_ticket(ticket: crate::transport::Ticket) -> ClientBuilder {
        let builder = Self::builder(ticket.name().as_str()).agents(ticket.addresses());
        let builder = ClientBuilder { uses_lan: ticket.uses_lan(), ..builder };
        let builder = ticket.cluster_name().into_iter().fold(builder, ClientBuilder::cluster_name);
        builder.tls(crate::transport::Tls::from_ticket(ticket))
    }
}

impl ClientBuilder {
    pub(super) fn new(name: String) -> Self {
        Self {
            name,
            addresses: Vec::new(),
            peers: Vec::new(),
            uses_lan: false,
            cluster_name: None,
            connect_within: None,
            slow_network_allowance: None,
            clock: Arc::new(SystemClock),
            network: None,
            streams: None,
            security: Security::default(),
            is_short_lived: false,
            host: HostSettings::default(),
        }
    }

    /// Replaces the client's name, 1 to 128 bytes. With a ticket or a certificate, it must be the name in that.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// The addresses of agents of one cluster, as `host:port`. With several addresses, the client doesn't depend on a
    /// single agent.
    pub fn agents<S: Into<String>>(mut self, addresses: impl IntoIterator<Item = S>) -> Self {
        self.addresses = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Adds a list of agents that the program keeps current, beside or in place of [`agents`](Self::agents). Needs a
    /// [`cluster_name`](Self::cluster_name). While the list has no agent, [`connect`](Self::connect) waits up to its timeout.
    pub fn peers(mut self, peers: &Peers) -> Self {
        self.peers.push(peers.clone());
        self
    }

    /// Finds the agents on this machine's links with mDNS, beside or in place of [`agents`](Self::agents). They must have
    /// [`AgentBuilder::lan`](crate::AgentBuilder::lan). Needs the secret, a ticket or certificates. The default of
    /// [`cluster_name`](Self::cluster_name) is then `lan`.
    ///
    /// The first answer can take a second. That counts as a [slow lookup](Self::allow_for_slow_network).
    #[cfg(feature = "lan")]
    pub fn lan(mut self, uses_lan: bool) -> Self {
        self.uses_lan = uses_lan;
        self
    }

    /// The program's own network instead of TCP. All addresses are then those of that network. Needs TLS, or
    /// [`danger_plaintext`](Self::danger_plaintext).
    pub fn stream_network(mut self, network: &StreamNetwork) -> Self {
        (self.network, self.streams) = (None, Some(network.clone()));
        self
    }

    fn is_tcp(&self) -> bool {
        self.network.is_none() && self.streams.is_none()
    }

    fn address_kind(&self) -> AddressKind {
        AddressKind::of_network(self.streams.is_some())
    }

    /// Connects only to agents that have this [cluster name](crate::AgentBuilder::cluster_name). Without it, the client can only
    /// guess whether an address has gone to another deployment with the same secret.
    pub fn cluster_name(mut self, name: impl Into<String>) -> Self {
        self.cluster_name = Some(name.into());
        self
    }

    /// The timeout of [`connect`](Self::connect). After it, connecting fails with [`ConnectError::Unreachable`].
    pub fn connect_within(mut self, span: Duration) -> Self {
        self.connect_within = Some(span);
        self
    }

    /// Lets [`connect`](Self::connect) take longer by the time that it measures for DNS lookups and round trips, but at most by
    /// this span. Agents that are down or silent add nothing. The default is 30 s, or none if you have set
    /// [`connect_within`](Self::connect_within).
    pub fn allow_for_slow_network(mut self, most: Duration) -> Self {
        self.slow_network_allowance = Some(most);
        self
    }

    fn connect_time(&self) -> ConnectTime {
        let default_allowance =
            if self.connect_within.is_some() { Duration::ZERO } else { SLOW_NETWORK_ALLOWANCE };
        ConnectTime {
            jitter: Duration::ZERO,
            within: self.connect_within.unwrap_or(CONNECT_TIMEOUT),
            allowance_max: self.slow_network_allowance.unwrap_or(default_allowance),
        }
    }

    /// For an operator's tool that makes a few requests and ends. If other clients have used up an agent's
    /// [connections](crate::settings::Quotas::connections), this client gets one of a few spare ones. The agent closes a spare
    /// connection after 10 s, so don't hold leases or watch with such a client.
    pub fn short_lived(mut self) -> Self {
        self.is_short_lived = true;
        self
    }

    /// Runs the client on the multi-thread runtime on which it connects, as
    /// [`AgentBuilder::share_runtime`](crate::AgentBuilder::share_runtime) does for an agent.
    ///
    /// Hazard: while your tasks keep all threads of the runtime busy, the client renews no lease.
    pub fn share_runtime(mut self, shares: bool) -> Self {
        self.host.is_shared = shares;
        self
    }

    /// For how long the multi-thread runtime on which the client connects may run no task, before renewals stop. See
    /// [`AgentBuilder::hung_after`](crate::AgentBuilder::hung_after).
    pub fn hung_after(mut self, span: Duration) -> Self {
        self.host.hung_after = span;
        self
    }

    /// The clock that decides when leases end. For tests. Hazard: with a clock that stops during a suspend, two clients
    /// can hold one lease at the same time.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// A network inside this process instead of TCP, where the client's name is its address. For tests and
    /// demonstrations.
    pub fn network(self, network: &InProcessNetwork) -> Self {
        let network = network.clone();
        self.any_network(Arc::new(move |name, identity| Arc::new(network.caller(name, identity))))
    }

    pub(crate) fn any_network(mut self, network: super::connection::Network) -> Self {
        (self.network, self.streams) = (Some(network), None);
        self
    }

    /// Encrypts all connections. The name in the certificate must be the client's name. The role in the certificate
    /// limits the client: a reader can only read, and only a member can also change the membership. Without
    /// certificates or a secret, every address must be on loopback.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: crate::transport::Tls) -> Self {
        self.security.tls = Some(tls);
        self
    }

    /// Encrypts all connections with the secret of the cluster. The client has the rights of a member, under any name;
    /// [`Client::from_ticket`] makes one with fewer. Together with [`tls`](Self::tls) or
    /// [`danger_plaintext`](Self::danger_plaintext), it works as [for an agent](crate::AgentBuilder::secret).
    #[cfg(feature = "tls")]
    pub fn secret(mut self, secret: crate::transport::Secret) -> Self {
        self.security.secret = Some(secret);
        self
    }

    /// **Danger.** Uses no TLS, on any address. See
    /// [`AgentBuilder::danger_plaintext`](crate::AgentBuilder::danger_plaintext).
    pub fn danger_plaintext(mut self) -> Self {
        self.security.plaintext_anywhere = true;
        self
    }

    /// Checks all settings. `faults` contains the faults of the certificates.
    fn validate(&self, mut faults: Vec<ConfigFault>) -> Result<AgentName, ConfigError> {
        let name = AgentName::new(&self.name).map_err(|error| faults.push(error.into())).ok();
        crate::types::look_alike::log_warning(&self.name);
        if self.uses_lan {
            faults.extend(self.security.lan_fault(self.is_tcp()));
        } else if self.streams.is_some() && !self.security.is_tls() && !self.security.plaintext_anywhere {
            faults.push(ConfigFault::StreamNetworkWithoutTls);
        }
        if self.addresses.is_empty() && self.peers.is_empty() {
            faults.push(ConfigFault::NoAgents);
        }
        if !self.peers.is_empty() && self.cluster_name.is_none() {
            faults.push(ConfigFault::PeersWithoutClusterName);
        }
        let kind = self.address_kind();
        for address in self.addresses.iter().filter(|it| kind.normalize(it).is_none()) {
            faults.push(kind.fault("the agent's address", address.clone()));
        }
        match name {
            Some(name) if faults.is_empty() => Ok(name),
            _ => Err(ConfigError { faults }),
        }
    }

    /// Connects to the first agent that answers.
    ///
    /// Needs a tokio runtime with time and, for TCP, I/O enabled. The client runs on a thread of the library, unless you
    /// [share the runtime](Self::share_runtime). It ends if it has connected on a multi-thread runtime, and that is dropped.
    /// Cancel-safe: after dropping the future, nothing keeps running.
    ///
    /// # Errors
    /// [`ConnectError`]. Nothing keeps running.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        self.connect_boxed().await
    }

    /// Instead of connecting, tells agents with [discovery](crate::AgentBuilder::discover) or [peers](crate::AgentBuilder::peers) to form a new cluster, as
    /// [`Agent::init`](crate::Agent::init) does, with the same hazard. Needs the rights of a member. Tries for
    /// [`connect_within`](Self::connect_within), whose default is 30 s here if the client has hints.
    ///
    /// # Errors
    /// [`InitError`] if an agent knows a cluster already, or if none was formed in time.
    pub async fn init(self) -> Result<ClusterId, InitError> {
        self.init_boxed(false).await
    }

    /// The same as [`Agent::init_holders_gone`](crate::Agent::init_holders_gone): the new cluster grants at once.
    ///
    /// # Errors
    /// As for [`init`](Self::init).
    pub async fn init_holders_gone(self) -> Result<ClusterId, InitError> {
        self.init_boxed(true).await
    }

    fn init_boxed(self, holders_gone: bool) -> BoxFuture<'static, Result<ClusterId, InitError>> {
        Box::pin(async move {
            let (clock, within, connector) =
                (self.clock.clone(), self.connect_within, self.connector().await?);
            let default =
                if connector.has_hints() { config::timers::INIT_TIME_WITH_HINTS } else { CONNECT_TIMEOUT };
            connector.init(clock.as_ref(), holders_gone, within.unwrap_or(default)).await
        })
    }

    /// Instead of connecting, asks each host once for its status, within [`connect_within`](Self::connect_within). An agent without a
    /// cluster says what it waits for. Only for the `leasehold` program.
    #[doc(hidden)]
    pub fn statuses(self) -> BoxFuture<'static, Result<Statuses, ConfigError>> {
        Box::pin(async move {
            let within = self.connect_time().within;
            Ok(self.connector().await?.statuses(within).await)
        })
    }

    pub(super) async fn connector(mut self) -> Result<Connector, ConfigError> {
        self.address_kind().split_lists(&mut self.addresses);
        self.addresses.retain(|address| !address.is_empty());
        let lan_hints = self.uses_lan.then(Peers::hints);
        if let Some(hints) = &lan_hints {
            self.peers.push(hints.clone());
            self.cluster_name.get_or_insert_with(|| LAN_CLUSTER_NAME.to_owned());
        }

        let mut faults = Vec::new();
        if self.is_tcp() && !self.uses_lan {
            faults.extend(self.security.add_default_secret(self.addresses.clone()).await.err());
        }
        self.security = self.security.for_identity(&self.name);
        faults.extend(self.security.faults(Role::Reader, &self.name).await);

        let cluster_name = self.cluster_name.as_deref().map(ClusterName::new);
        let cluster_name = cluster_name.and_then(|name| name.map_err(|error| faults.push(error.into())).ok());
        let name = self.validate(faults)?;
        let lan = lan_hints.zip(self.cluster_name.as_deref());
        let lan = lan.map(|(hints, cluster_name)| Lan::open(&self.security, cluster_name, hints));
        let lan = lan.transpose().map_err(|fault| ConfigError { faults: vec![fault] })?;
        lan.iter().for_each(|lan| lan.start(None));
        // Without the certificate of a client, the agents accept it only as a reader.
        let role = if self.security.covers(Role::Client) { Role::Client } else { Role::Reader };
        let Self { addresses, peers, network, streams, security, is_short_lived, .. } = self;
        Ok(Connector {
            ttl: None,
            addresses,
            name,
            cluster_name,
            role,
            network,
            streams,
            peers,
            lan,
            security,
            is_short_lived,
            lookup: Default::default(),
        })
    }

    fn connect_boxed(self) -> BoxFuture<'static, Result<Client, ConnectError>> {
        Box::pin(runtime::run_start(self.host, async move {
            let (clock, within, host) = (self.clock.clone(), self.connect_time(), Host::current(self.host));
            let connector = self.connector().await?;
            let (hosts, connection) = connector.connect(clock.as_ref(), within).await?;
            let tasks = Tasks::new();
            connector.lan.iter().for_each(|lan| lan.end_with(&tasks));
            let requester = FailoverClient::new(connector, hosts, connection, clock, tasks.clone());
            Ok(Client::start(requester, tasks, host).await)
        }))
    }
}
