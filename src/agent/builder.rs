//! Builds an agent: checks its settings, and starts it.

mod check;
mod defaults;
mod lan;
#[cfg(feature = "tls")]
mod secret;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use self::check::Spelling;
use super::{Agent, backends::Backends};
use crate::{
    config::{Peers, Quotas, Timing},
    error::StartError,
    runtime::{
        self, BoxFuture, HostSettings,
        clock::{Clock, SystemClock},
        paths::StatePath,
    },
    transport::{BindError, InProcessNetwork, StreamNetwork},
    types::{AgentName, Permissions, Role},
};

/// The default of [`AgentBuilder::voters_max`].
const DEFAULT_VOTERS_MAX: usize = 5;
/// The default of [`AgentBuilder::dead_after`].
const DEFAULT_DEAD_AFTER: Duration = Duration::from_secs(30);
/// The default of [`AgentBuilder::forget_after`].
const DEFAULT_FORGET_AFTER: Duration = Duration::from_secs(5 * 60);

/// Configures an [`Agent`]. [`Agent::builder`] creates it with a name, and [`default`](Self::default) without one.
///
/// | setting | default | |
/// | --- | --- | --- |
/// | [`name`](Self::name) | that of the certificate, or of the host | the holder of the agent's leases, as others see it |
/// | [`discover`](Self::discover) | none | DNS names or addresses that list all agents |
/// | [`peers`](Self::peers) | none | a list of agents that the program keeps current |
/// | `lan` (feature `lan`) | `false` | whether mDNS finds the other agents |
/// | [`expect`](Self::expect) | none: wait for [`Agent::init`] | with how many discovered agents a cluster forms by itself |
/// | [`cluster_name`](Self::cluster_name) | none | keeps deployments with the same secret apart |
/// | [`listen`](Self::listen) | with `discover`, its port; with `lan`, a free one; otherwise required | the address to listen on |
/// | [`founders`](Self::founders) | none | short for `discover` with `expect` of all its entries |
/// | [`join`](Self::join) | none | short for `discover`; without `peers` or `lan`, set one of `discover`, `founders` and this |
/// | [`learner_only`](Self::learner_only) | `false` | whether the agent never votes |
/// | [`zone`](Self::zone) | the host of its address | the agents that can fail together |
/// | [`advertise`](Self::advertise) | the discovered or listening address | the address at which the others reach the agent |
/// | [`data_dir`](Self::data_dir) | none: in memory | the directory for log, vote and identity |
/// | [`timing`](Self::timing) | [`Timing::default`] | the cluster's timing |
/// | [`voters_max`](Self::voters_max) | 5 | the largest number of voters |
/// | [`voters_min`](Self::voters_min) | at a stop: `expect`, or 3 | the number below which the voters don't shrink |
/// | [`dead_after`](Self::dead_after) | 30 s; usually about 3 s if a learner is ready | when an unreachable voter loses its vote |
/// | [`forget_after`](Self::forget_after) | 5 min | when an unreachable learner is removed |
/// | [`quotas`](Self::quotas) | [`Quotas::default`] | limits for each peer, and for all together |
/// | [`ttl`](Self::ttl) | 10 s | the default ttl of leases |
/// | [`ttl_max`](Self::ttl_max) | 10 s; with data directories and without `expect`, only the wait | the longest ttl, and the bootstrap wait |
/// | [`leave_on_stop`](Self::leave_on_stop) | `false` | whether a shutdown leaves the cluster |
/// | [`start_within`](Self::start_within) | unlimited | the timeout of `start` |
/// | [`share_runtime`](Self::share_runtime) | `false` | whether the agent runs on your multi-thread runtime |
/// | [`hung_after`](Self::hung_after) | 60 s | when renewals stop because your runtime runs no task |
/// | [`clock`](Self::clock) | [`SystemClock`] | the clock that decides when leases end |
/// | `secret` (feature `tls`) | on loopback, the user's [default secret](crate::operations::tls#the-default-secret) | one secret instead of certificates |
/// | `tls` (feature `tls`) | none | the certificates |
/// | [`allow`](Self::allow) | every certificate of the authority | the names that may connect, for each role |
/// | [`permissions`](Self::permissions) | everything that the role permits | the leases that each caller may use |
/// | [`network`](Self::network) | TCP | an in-process network instead |
/// | [`stream_network`](Self::stream_network) | TCP | the program's own network instead |
///
/// Give all agents of a cluster the same `discover`, `expect`, `founders`, `timing`,
/// `voters_max`, `voters_min`, `dead_after`, `forget_after`, `allow` and
/// `permissions`.
#[must_use = "call start() to start the agent"]
#[derive(Clone)]
pub struct AgentBuilder {
    name: Option<String>,
    /// See `own_name.rs`.
    spare_name: Option<AgentName>,
    discover: Vec<String>,
    peers: Vec<Peers>,
    pub(crate) uses_lan: bool,
    expect: Option<usize>,
    cluster_name: Option<String>,
    pub(super) ttl_max: Option<Duration>,
    leaves_on_stop: bool,
    listen: Option<String>,
    advertise: Option<String>,
    founders: Vec<String>,
    join: Vec<String>,
    spelling: Spelling,
    learner_only: bool,
    zone: Option<String>,
    voters_max: usize,
    voters_min: Option<usize>,
    pub(super) dead_after: Option<Duration>,
    forget_after: Duration,
    /// Whether all agents of a new cluster vote also if they are two or four. For clusters that tests make.
    pub(crate) allows_even_voters: bool,
    /// Whether `expect` brings no limit of the ttl. For the founders of a simulation.
    pub(crate) allows_any_ttl: bool,
    timing: Timing,
    /// Replaces that of `timing`.
    ttl: Option<Duration>,
    pub(crate) holders_gone: bool,
    start_within: Option<Duration>,
    host: HostSettings,
    permissions: Permissions,
    pub(crate) allowed: BTreeMap<Role, Vec<String>>,
    clock: Arc<dyn Clock>,
    pub(crate) backends: Backends,
}

impl Default for AgentBuilder {
    fn default() -> Self {
        Self {
            name: None,
            spare_name: None,
            discover: Vec::new(),
            peers: Vec::new(),
            uses_lan: false,
            expect: None,
            cluster_name: None,
            ttl_max: None,
            leaves_on_stop: false,
            listen: None,
            advertise: None,
            founders: Vec::new(),
            join: Vec::new(),
            spelling: Spelling::Discover,
            learner_only: false,
            zone: None,
            voters_max: DEFAULT_VOTERS_MAX,
            voters_min: None,
            dead_after: None,
            forget_after: DEFAULT_FORGET_AFTER,
            allows_even_voters: false,
            allows_any_ttl: false,
            timing: Timing::default(),
            ttl: None,
            holders_gone: false,
            start_within: None,
            host: HostSettings::default(),
            permissions: Permissions::default(),
            allowed: BTreeMap::new(),
            clock: Arc::new(SystemClock),
            backends: Backends::default(),
        }
    }
}

impl AgentBuilder {
    /// The agent's name, 1 to 128 bytes. Others see it as the holder of the agent's leases.
    ///
    /// Without one, the agent has the name in its certificate, or that of its host. If several agents could share the host, its
    /// port or address is added: `laptop/127.0.0.1:7101`.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// DNS names or addresses, as `host:port`, that list all agents of the cluster, including this one. The agent asks every host
    /// behind them, and joins their cluster. If there is none, it waits for [`expect`](Self::expect) agents, or for
    /// [`Agent::init`]. [`Agent::shutdown`] gives its vote to the others, so the cluster grows and shrinks with its agents. See
    /// [the manual](crate::operations::cluster).
    ///
    /// The agent listens on all interfaces, at the first of these ports that is free. If the list has only loopback addresses, it
    /// takes the first free one. It finds its own address by calling each listed one, and follows that address when it changes. If a
    /// name has both IPv4 and IPv6 addresses, only the IPv4 addresses count.
    ///
    /// It waits until it is listed, and fails to start if plain addresses lack it. An agent that will never be listed needs [`learner_only`](Self::learner_only), and either
    /// [`advertise`](Self::advertise) or a single address in [`listen`](Self::listen).
    ///
    /// If the list has other machines, and this machine's own name resolves to loopback, the agent takes its address in their
    /// network. A cluster with members on other machines refuses a member with a loopback address.
    ///
    /// A host stays listed until DNS answers have lacked it for 5 s. If the answers are capped at a few addresses, that takes 30 s
    /// to 5 minutes.
    ///
    /// Hazard: if the names hide running agents of a cluster, new agents can form a second one. Tokens still fence.
    pub fn discover<S: Into<String>>(mut self, addresses: impl IntoIterator<Item = S>) -> Self {
        self.discover = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Adds a list of agents that the program keeps current. Needs a [`cluster_name`](Self::cluster_name), and
    /// [`listen`](Self::listen) or a [stream network](Self::stream_network). See [the manual](crate::guide::peer_to_peer).
    ///
    /// - A [complete](Peers::complete) list works as [`discover`](Self::discover) does.
    /// - With [hints](Peers::hints), the agent joins the cluster of any peer that answers. One peer creates it, with [`Agent::init`].
    ///   [`expect`](Self::expect) is refused.
    /// - With both kinds, only the complete list forms a cluster, and the agent waits until that list has it.
    pub fn peers(mut self, peers: &Peers) -> Self {
        self.peers.push(peers.clone());
        self
    }

    /// Forms a cluster without an operator, when [discovery](Self::discover) lists at least this many agents, all listed ones
    /// answer, and none of them knows a cluster. Use three or five. The first grant comes [`ttl_max`](Self::ttl_max) later.
    /// Until then the cluster changes no members, so a shutdown counts as a crash; there are no leases to lose yet.
    ///
    /// The list must have every agent that may vote. An agent waits outside the cluster while its list lacks such a member, or while
    /// the list of a member lacks it. So extend the lists of the members before you start a new agent.
    ///
    /// In memory, a majority of this number is enough if one agent has survived the old cluster, and new agents have replaced most of
    /// the voters that it knew: they answer at those addresses, or under those names. All listed agents must still answer, so a fixed
    /// list of addresses needs every one of them. Too few agents wait for more, for a smaller number here, or for [`Agent::init`].
    pub fn expect(mut self, agents: usize) -> Self {
        self.expect = Some(agents);
        self
    }

    /// A name for this deployment, 1 to 128 bytes. The agent refuses agents and [clients](crate::ClientBuilder::cluster_name) with
    /// another one. So two deployments with one secret stay apart, also if an address moves from one to the other.
    ///
    /// It accepts peers without a name, so a running cluster can get one: restart its agents in turn, and then give it to the clients.
    ///
    /// | caller | agent with the same name | with another name | without a name |
    /// | --- | --- | --- | --- |
    /// | an agent with a name | connects | is refused | connects |
    /// | a client with a name | connects | is refused | is refused |
    /// | an agent or client without a name | connects | connects | connects |
    ///
    /// HTTP has no cluster name. Without names, agents and clients use a heuristic: they ignore a host that
    /// [discovers](Self::discover) other DNS names, unless those names also list their own fleet. That fails if two fleets discover
    /// the same name, or if a starting client reaches only the other fleet.
    pub fn cluster_name(mut self, name: impl Into<String>) -> Self {
        self.cluster_name = Some(name.into());
        self
    }

    /// The longest ttl of a lease, with or without data directories. A new cluster grants nothing for this long,
    /// so no lease of a cluster whose data is lost is still held then. The shortest setting among the members applies. It also
    /// limits the default ttl.
    ///
    /// The default is 10 s, or 30 s with [`Timing::wan`]. Without [`expect`](Self::expect), the default limits the ttl only
    /// while most voters are in memory. A cluster that `init` has formed before release 0.2.0 also accepts any ttl by default.
    ///
    /// If a client or member of an older cluster connects to a new one, the new cluster grants nothing until the longest ttl of the
    /// older cluster has passed. A client whose leases outlast the bootstrap wait contacts an agent every few seconds, so that a new
    /// cluster learns of them in time. A client without permission to acquire can't cause this delay.
    ///
    /// Hazard: longer leases that are held already go on. The agent logs when the last of them has ended.
    pub fn ttl_max(mut self, ttl: Duration) -> Self {
        self.ttl_max = Some(ttl);
        self
    }

    /// Makes [`Agent::shutdown`] leave the cluster, as [`Agent::leave`] does, however few voters remain. An agent
    /// without a data directory always does.
    ///
    /// Hazard: if all agents stop in turn, only the last one has the data.
    pub fn leave_on_stop(mut self, leaves: bool) -> Self {
        self.leaves_on_stop = leaves;
        self
    }

    /// The address to listen on, `host:port`. With port 0 the system chooses a free port; then set
    /// [`advertise`](Self::advertise) too.
    ///
    /// Tunnels and overlay networks sometimes drop large packets silently. On Linux, agents and clients avoid the fault with
    /// small packets, also on the HTTP port. If neither end of a connection is leasehold on Linux, as between a proxy and its
    /// HTTP clients, the MTU must be right.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// The address at which the others reach this agent, if it differs from the listening address.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Short for [`discover`](Self::discover) with these addresses, and [`expect`](Self::expect) with their number. List every agent
    /// that may vote, including this one. Use three or five: the cluster works while more than half of its voters run and are
    /// connected.
    pub fn founders<S: Into<String>>(mut self, addresses: impl IntoIterator<Item = S>) -> Self {
        self.founders = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Short for [`discover`](Self::discover) with these addresses: the agent joins their cluster. So the list must have this agent,
    /// too, unless it is [`learner_only`](Self::learner_only).
    ///
    /// Beside [hints](Peers::hints) or mDNS, the addresses are further hints. Then [`Agent::init`] waits while one of them is silent.
    pub fn join<S: Into<String>>(mut self, addresses: impl IntoIterator<Item = S>) -> Self {
        self.join = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Makes the agent a permanent learner. It has all committed data, answers local reads and watches, and acquires
    /// leases like any other agent, but it never votes. For agents that come and go, are far away, are in no
    /// list, or have another kind of storage than the voters. A data directory that has a vote keeps it: to make that agent a learner,
    /// run `leasehold leave` for it, and empty its data directory.
    pub fn learner_only(mut self, learner_only: bool) -> Self {
        self.learner_only = learner_only;
        self
    }

    /// A label for the agents that can fail together, such as their machine, rack or site: at most 255 bytes. Without a label, or with
    /// an empty one, the zone is the host of the agent's address.
    ///
    /// The leader [spreads the votes](crate::operations::cluster#zones) so that the quorum outlasts any one zone, if the members allow it.
    ///
    /// | agents in three zones | votes | why |
    /// | --- | --- | --- |
    /// | 2, 2 and 1 | 2, 2 and 1 | The loss of any zone leaves at least three of the five voters. |
    /// | 3, 1 and 1 | 1, 1 and 1 | With five voters, the loss of the first zone would leave only two. So three agents vote, and the other two are learners. |
    ///
    /// With only one or two zones, one zone always has at least half of the votes, so the leader doesn't try to spread them.
    ///
    /// To spread the votes, the leader never goes below `voters_min` or `expect`, whichever is larger. That can leave one
    /// zone with too many votes: with `expect(5)`, all five agents of the second example vote. An even `expect` is rounded
    /// down here, so 4 counts as 3.
    ///
    /// The leader moves a healthy voter's vote to a learner only to spread the votes. That learner must first have answered
    /// without a break for the time of `dead_after`. With several zones, `leasehold status` warns until the votes are spread.
    /// `leasehold status --wait` can return before they are.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        let zone = zone.into().trim().to_owned();
        self.zone = if zone.is_empty() { None } else { Some(zone) };
        self
    }

    /// The largest number of voters, 1 to 9. Every write waits for a majority of the voters. The other members are
    /// learners, and replace voters that fail. The leader's setting applies.
    ///
    /// The number of voters stays odd, because four voters survive no more failures than three. So learners are promoted two at a
    /// time. And if one of five voters goes, and no learner can take its vote, a second voter becomes a learner, unless fewer than
    /// [`voters_min`](Self::voters_min) would remain. Of two agents in memory, one votes.
    pub fn voters_max(mut self, voters: usize) -> Self {
        self.voters_max = voters;
        self
    }

    /// The number below which the voters don't shrink when agents with data directories stop or die, from 1 to
    /// [`voters_max`](Self::voters_max). With 5 on exactly five machines, any three of them can restart the cluster. The price is that
    /// the last two grant nothing. Nor do the voters shrink below it for the sake of [zones](Self::zone).
    ///
    /// Without it, stops leave [`expect`](Self::expect) voters, or three, and dead voters are removed whenever the others then
    /// tolerate more failures. At a stop, the setting of the stopping agent applies, and otherwise the leader's.
    ///
    /// It doesn't hold back an agent that leaves or is removed, and an agent in memory leaves its fleet at each stop. It adds no voters:
    /// they still grow only to odd numbers.
    ///
    /// A voter that stops at the minimum keeps its vote until a learner can take it, so an agent that joins later gets the vote at
    /// once. An agent warns if its shutdown takes the quorum away, and logs the last voters, of which a quorum must return.
    pub fn voters_min(mut self, voters: usize) -> Self {
        self.voters_min = Some(voters);
        self
    }

    /// How long a voter may be unreachable before the leader replaces it with a learner, or shrinks the voters. At least ten
    /// times the longest election timeout. The leader's setting applies.
    ///
    /// Without this setting the time is 30 s, but a learner that has caught up replaces a silent voter sooner: after six of the longest
    /// election timeouts (3.3 s), and at least 3 s. That takes twelve of them if both have had several brief outages lately. A voter that still
    /// answers, as with a hung disk, has the full 30 s. So by default the cluster survives the loss of one voter every 10 s, as long as
    /// learners are left.
    ///
    /// A learner must answer throughout this time before it takes the vote of a healthy voter. It does so only if that leads to a quorum
    /// that outlasts each zone. Each time that a zone returns and does so, its next wait doubles, up to 10 minutes.
    ///
    /// With a complete list, two cases don't wait for this time. A silent voter in memory is replaced as soon as discovery no longer lists it.
    /// And an agent that returns without its data directory, under its old name and at another address, replaces its old node within
    /// seconds, once that node is unreachable and its address is out of DNS.
    ///
    /// Hazard: with a short time, voters lose their vote when they restart. That costs a membership change, not safety.
    pub fn dead_after(mut self, span: Duration) -> Self {
        self.dead_after = Some(span);
        self
    }

    /// How long a learner may be unreachable before the leader removes it. When it is back, it joins again.
    pub fn forget_after(mut self, span: Duration) -> Self {
        self.forget_after = span;
        self
    }

    /// The directory for this member's log, vote and identity. Created if it is missing.
    ///
    /// Without one, the agent keeps everything in memory and is a new member after each start. If a majority of such
    /// agents ends at once, all leases are lost, and with [`expect`](Self::expect) a new cluster forms by itself.
    ///
    /// All agents that may vote have data directories, or none has. An agent of the other kind waits outside the cluster, unless it
    /// is [`learner_only`](Self::learner_only).
    ///
    /// The agent checks whether the directory is a [copy](crate::operations::recovery). On macOS, a file with another inode number
    /// counts as one, so use a file system with stable numbers, such as APFS. Machines may boot from one image
    /// of an agent that had no cluster yet; each becomes a member of its own.
    ///
    /// Hazard: without data directories, no two agents with the same name may run at the same time. The agents would take
    /// the newer one for a restart of the older one.
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.backends.data_dir = Some(StatePath::new(path.into()));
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

    /// **Danger.** You vouch that no lease of an earlier cluster is held whenever this agent forms a new one. That
    /// cluster skips the bootstrap wait, and may repeat a job's slot, also after a loss of all data directories. So
    /// [`expect`](Self::expect) implies no limit of the ttl. For tests; needs a data directory.
    pub fn danger_holders_gone(mut self) -> Self {
        self.holders_gone = true;
        self
    }

    /// Limits on what each peer, and all of them together, may use of this agent: connections, requests, leases and
    /// more. An in-process network has no connections to limit.
    pub fn quotas(mut self, quotas: Quotas) -> Self {
        self.backends.quotas = quotas;
        self
    }

    /// Encrypts all connections, and requires a certificate of the same authority from every peer. Use it for all
    /// agents and clients of a cluster. Without certificates or a secret, every address must be on loopback.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: crate::transport::Tls) -> Self {
        self.backends.security.tls = Some(tls);
        self
    }

    /// Allows only these names to connect in this role, according to their certificates. Call it again to add names.
    /// Without a list, a role accepts every certificate of the authority. The agent also doesn't connect to
    /// unlisted members. Needs TLS. The start refuses an empty list.
    pub fn allow<S: Into<String>>(mut self, role: Role, names: impl IntoIterator<Item = S>) -> Self {
        self.allowed.entry(role).or_default().extend(names.into_iter().map(Into::into));
        self
    }

    /// The callers that may connect, and the leases that each of them may use. [`Agent::set_permissions`] replaces them
    /// while the agent runs. Certificates need TLS; tokens for HTTP don't.
    pub fn permissions(mut self, permissions: Permissions) -> Self {
        self.permissions = permissions;
        self
    }

    /// **Danger.** Uses no TLS, on any address. Anyone who can reach the agent, such as every user of its machine, can read and
    /// change everything that is sent, and can revoke leases. Only for fully trusted networks. No effect with certificates. With a
    /// secret, the agent accepts both, so that a running cluster can move to the secret.
    pub fn danger_plaintext(mut self) -> Self {
        self.backends.security.plaintext_anywhere = true;
        self
    }

    /// The timeout of the start. After it, starting fails with [`StartError::NotReady`].
    ///
    /// Allow the first agents more than [`ttl_max`](Self::ttl_max): a new cluster is ready only after that.
    pub fn start_within(mut self, span: Duration) -> Self {
        self.start_within = Some(span);
        self
    }

    /// Runs the agent on the multi-thread runtime on which it is started, and not on a thread of the library. That saves two changes
    /// of thread for each call, and lets the agent use several cores. No effect on a current-thread runtime.
    ///
    /// Hazard: while your tasks keep all threads of the runtime busy, the agent neither renews leases nor votes. If that happens to a
    /// majority of the agents, all leases of the cluster are lost.
    pub fn share_runtime(mut self, shares: bool) -> Self {
        self.host.is_shared = shares;
        self
    }

    /// For how long the multi-thread runtime on which the agent is started may run no task. Then the program counts as hung, up to
    /// about a second later: the agent renews no lease until the runtime runs again, and goes on voting. A lease that reaches its
    /// deadline meanwhile is lost with [`LossReason::RuntimeHung`](crate::errors::LossReason::RuntimeHung).
    ///
    /// Default 60 s; with `Duration::MAX`, renewals never stop. No effect on a current-thread runtime, or with
    /// [`share_runtime`](Self::share_runtime).
    pub fn hung_after(mut self, span: Duration) -> Self {
        self.host.hung_after = span;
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
        (self.backends.network, self.backends.streams) = (Some(network.clone()), None);
        self
    }

    /// The program's own network instead of TCP. The agent opens no port. All addresses are those of that network, and
    /// [`advertise`](Self::advertise) names its own. Needs TLS, or [`danger_plaintext`](Self::danger_plaintext).
    pub fn stream_network(mut self, network: &StreamNetwork) -> Self {
        (self.backends.network, self.backends.streams) = (None, Some(network.clone()));
        self
    }

    /// Starts the agent. Returns when it has formed or joined the cluster, there is a leader, and the agent can acquire
    /// leases. The other agents must be started too; until then, a `warn` event names the missing ones and the reason. To do
    /// something else meanwhile, use [`start_in_background`](Self::start_in_background).
    ///
    /// Without a data directory, a restarted agent also waits until it has taken the place of its former self. So to
    /// restart all agents without losing a lease, restart each one after the one before has started.
    ///
    /// Needs a tokio runtime with time and, for TCP, I/O enabled. The agent runs on a thread of the library, unless you
    /// [share the runtime](Self::share_runtime). It ends without a shutdown if it was started on a multi-thread runtime, and that is
    /// dropped. Dropping the future stops everything that was started.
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
        self.split_lists();
        self.spell_out_list();
        // Now, because the rest of the start runs beside the program, which may change its directory.
        let unclear_path = self.backends.data_dir.as_ref().and_then(|path| {
            let source = Arc::new(std::io::Error::other(path.check().err()?.to_string()));
            Some(crate::storage::StorageError::Io { path: path.get().to_owned(), operation: "open", source })
        });

        Box::pin(runtime::run_start(self.host, async move {
            if let Some(error) = unclear_path {
                return Err(error.into());
            }

            // Other replicas on this machine may have taken the first ports.
            let candidates = self.listen_candidates();
            let mut addresses = candidates.iter().cloned().peekable();
            loop {
                match self.clone().start_at(addresses.next()).await {
                    Err(StartError::Bind(BindError::AddressInUse { .. })) if addresses.peek().is_some() => {}
                    Err(StartError::Bind(BindError::AddressInUse { .. })) if candidates.len() > 1 => {
                        return Err(BindError::AddressInUse { address: candidates.join(", ") }.into());
                    }
                    started => return started,
                }
            }
        }))
    }

    async fn start_at(mut self, listen: Option<String>) -> Result<Agent, StartError> {
        self.listen = listen;
        let name = match self.name.take().or_else(|| self.certified_name()) {
            Some(name) => name,
            None if self.has_lan_defaults() => self.choose_lan_name().await?,
            None => self.default_name(),
        };
        let within = self.start_within;

        let mut tls_faults = Vec::from_iter(self.add_default_secret().await.err());
        self.backends.security = self.backends.security.for_identity(&name);
        tls_faults.extend(self.backends.security.faults(Role::Member, &name).await);
        Agent::start(self.check(&name, tls_faults)?, within).await
    }
}
