//! The embedded agent: a Raft node in this process.
//!
//! | file or folder | contents |
//! | --- | --- |
//! | `builder.rs`, `settings.rs`, `own_name.rs` | the settings, and their checks |
//! | `live_state.rs` | what changes while the agent runs, and outlives its nodes |
//! | `lifecycle.rs` | the states of an agent, and the loop that starts it again |
//! | `startup/`, `progress_log.rs` | the phases of a start; what a starting agent is waiting for |
//! | `current_node.rs` | leads the calls of the program to the present node |
//! | `node.rs`, `context.rs` | the owner of the parts below, and their shutdown; the layers that they are built on |
//! | `requests/` | the way of a request: to the leader, or to the local replica |
//! | `lessor.rs` | renewals and expiry of leases, on the leader |
//! | `handover.rs` | a slow leader makes room for a faster one |
//! | `relay/` | calls over a cut link go through a third agent |
//! | `membership/` | joining and leaving a cluster; changes of the membership, on the leader |
//! | `forming/` | which cluster the agent belongs to, and how a new one is formed |
//! | `fleet/` | discovery; the leases of the cluster before |
//! | `events/` | listeners for applied entries, watches, the history |
//! | `status_report.rs`, `health.rs`, `slowdowns.rs` | the answer to `status`; how safe the cluster is; the disks, links and lookups that are slow |
//! | `backends.rs`, `measured_journal.rs` | network and storage; the duration of writes |
//! | `hooks.rs` | additions for the test cluster and the local cluster |
//! | `disaster_recovery.rs` | recovery after the permanent loss of a majority |

mod backends;
mod builder;
mod context;
mod current_node;
pub mod disaster_recovery;
mod events;
mod fleet;
mod forming;
mod handover;
mod health;
mod hooks;
mod lessor;
mod lifecycle;
mod live_state;
#[cfg(feature = "metrics")]
mod measured_journal;
mod membership;
mod node;
mod own_name;
mod progress_log;
mod relay;
mod requests;
mod settings;
#[cfg(feature = "chaos")]
pub(crate) mod simulated;
mod slowdowns;
mod startup;
mod status_report;
#[cfg(any(test, feature = "test-support"))]
mod tests;

use std::{fmt, net::SocketAddr, ops::Deref, sync::Arc, time::Duration};

pub use self::builder::AgentBuilder;
#[cfg(feature = "test-support")]
pub(crate) use self::tests::{every_cluster, fuzz};
use self::{
    current_node::{
        CurrentNode, STARTING,
        shutdown::{DISK_TIMEOUT, hung_start},
    },
    lifecycle::{LEFT_REASON, restart_loop},
    live_state::LiveState,
    node::Node,
    startup::Startup,
};
use crate::{
    config::{ConfigError, ConfigFault},
    error::{InitError, MemberError, ReadError, StartError},
    lease::{ClusterHandle, Requester},
    rpc::{Cause, ClusterHealth, Slowdown, StatusReport},
    runtime::{self, BoxFuture},
    state_machine::HolderInfo,
    storage::StorageError,
    transport::Security,
    types::{ClusterId, LeaseId, Name, Permissions},
};
#[cfg(feature = "http")]
use crate::{
    rpc::{Call, ClusterHistory, Page, PastEvent, RequestError},
    runtime::clock::Clock,
    storage::DiskUsage,
};

/// How long this replica may take to catch up with the leader before a linearizable read fails.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// How long [`Agent::init`] tries to form a cluster.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);

/// An embedded agent: a Raft node in this process, which grants and holds leases together with the other agents.
///
/// Its leases are in [`ClusterHandle`]: [`acquire`](ClusterHandle::acquire), [`lease`](ClusterHandle::lease),
/// [`holder`](ClusterHandle::holder), [`watch`](ClusterHandle::watch) and the other methods listed below are called on
/// the agent directly.
///
/// Cheap to clone; all clones are the same agent. Dropping the last clone stops the agent in the background, and its
/// leases are lost with [`LossReason::AgentStopped`](crate::errors::LossReason::AgentStopped). [`shutdown`](Self::shutdown)
/// waits for that.
///
/// Every replica runs the same code. The agents find each other through a DNS name that lists all of them, and form a cluster when
/// three are there. [The manual](crate::operations::cluster) has the other ways, and [the secret](crate::operations::tls) that they
/// need on a network.
///
/// ```no_run
/// # async fn run(secret: leasehold::security::Secret) -> leasehold::Result<()> {
/// use leasehold::AgentBuilder;
///
/// let agent = AgentBuilder::default().discover(["orders.internal:7100"]).expect(3).secret(secret).start().await?;
/// let lease = agent.acquire("orders.db").await?;
/// assert!(lease.check().is_ok());
/// lease.release().await?;
/// agent.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Logs
///
/// The library logs with `tracing`. Install a subscriber, or an agent that waits for the others seems to hang. In production, the
/// subscriber [must never block](crate::operations::monitoring#logs). This filter leaves out openraft, which writes over a
/// hundred lines at each start:
///
/// ```no_run
/// use tracing_subscriber::{filter::{LevelFilter, Targets}, prelude::*};
///
/// let filter = Targets::new().with_target("leasehold", LevelFilter::INFO);
/// tracing_subscriber::registry().with(tracing_subscriber::fmt::layer()).with(filter).init();
/// ```
///
/// In production, use a writer that drops lines when its reader falls behind, such as
/// `tracing_appender::non_blocking`:
///
/// ```no_run
/// # use tracing_subscriber::{filter::{LevelFilter, Targets}, fmt, prelude::*};
/// let (writer, _flushes_at_exit) = tracing_appender::non_blocking(std::io::stderr());
/// let filter = Targets::new().with_target("leasehold", LevelFilter::INFO);
/// tracing_subscriber::registry().with(fmt::layer().with_writer(writer)).with(filter).init();
/// ```
///
/// This filter shows only leasehold's lines, as `RUST_LOG=leasehold=info` does. If your filter has a level for all crates,
/// add `openraft=error`: openraft writes over a hundred lines at each start, and warns ten times a second while a member is
/// dead.
///
/// Healthy starts and shutdowns warn only of a lost majority, a risky setting or an
/// overloaded machine.
///
/// A holder warns when it loses a renewed lease or a leadership. The leader logs each expiry at `info`, with the name, the
/// holder and the cause. Agents also warn of an unreachable voter, and of a start that keeps waiting. A repeated warning
/// slows down to one line a minute, and counts the omitted lines in `not_logged`.
#[derive(Clone)]
#[must_use = "dropping the last clone stops the agent, and ends its leases"]
pub struct Agent {
    shared: Arc<Shared>,
}

/// The state that all clones of an agent share. Dropping it stops the agent.
struct Shared {
    current: Arc<CurrentNode>,
    cluster: ClusterHandle,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.current.shut_down_detached();
    }
}

impl Deref for Agent {
    type Target = ClusterHandle;

    fn deref(&self) -> &ClusterHandle {
        &self.shared.cluster
    }
}

impl Agent {
    /// Configures an agent with this name, 1 to 128 bytes. Others see the name as the holder of the agent's leases.
    pub fn builder(name: impl Into<String>) -> AgentBuilder {
        AgentBuilder::default().name(name)
    }

    /// Opens the port and the storage, and starts the rest in the background. `within` is the timeout.
    async fn start(live: LiveState, within: Option<Duration>) -> Result<Self, StartError> {
        let live = Arc::new(live);
        let settings = &live.settings;
        let disk_limit = within.filter(|_| settings.backends.is_durable());
        let open = Startup::open(live.clone(), &settings.listen);
        let startup = match disk_limit {
            Some(within) => runtime::timeout(within.saturating_add(DISK_TIMEOUT), open)
                .await
                .map_err(|_| hung_start(within))??,
            None => open.await?,
        };
        let current = CurrentNode::new(live.clone(), startup.handle());
        current.stop_with_runtime();
        if let Some(lan) = &live.lan {
            lan.start(startup.listen_address().parse().ok());
            lan.end_with(current.tasks());
        }
        if let Some(within) = disk_limit {
            current.tasks().spawn(current.clone().limit_first_start(within));
        }
        current.tasks().spawn_with_cleanup(restart_loop::run(current.clone(), startup, within));
        let cluster = ClusterHandle::new(current.clone(), live.renewer.clone());
        Ok(Self { shared: Arc::new(Shared { current, cluster }) })
    }

    /// `None` while the agent is starting.
    fn current_node(&self) -> Option<Arc<Node>> {
        self.shared.current.get()
    }

    /// Also a node that runs and is not ready. After a restart without a majority, it knows which voters are missing.
    fn running_node(&self) -> Result<Arc<Node>, ReadError> {
        let node = self.shared.current.start().node().or_else(|| self.current_node());
        node.ok_or_else(|| ReadError::Unavailable { detail: Cause::Starting.with(STARTING) })
    }

    /// Waits until the agent can acquire leases. After [`AgentBuilder::start`], this is so already; use it after
    /// [`AgentBuilder::start_in_background`]. Cancel-safe.
    ///
    /// # Errors
    /// Why the agent did not start; then nothing keeps running. Or why it has [stopped](Self::stopped) since:
    /// [`StartError::StoppedItself`] after a failure or the end of its runtime, and otherwise [`StartError::Stopped`].
    pub async fn ready(&self) -> Result<(), StartError> {
        let current = &self.shared.current;
        loop {
            let node = current.ready().await?;
            if let Some(reason) = current.tasks().dropped_runtime() {
                return Err(StartError::StoppedItself { reason: reason.to_owned() });
            }
            return match node.lifecycle().stop_reason() {
                _ if current.is_stopping() || node.lifecycle().has_left() => Err(StartError::Stopped),
                Some(_) if node.lifecycle().has_lost_cluster() => continue,
                Some(reason) => Err(StartError::StoppedItself { reason }),
                None => Ok(()),
            };
        }
    }

    /// For whom the agent waits before it can acquire leases, why, and what an operator can do. `None` when it is
    /// [ready](Self::ready), or has stopped. Immediate, without network traffic.
    #[must_use]
    pub fn waiting_for(&self) -> Option<String> {
        self.shared.current.waiting_for()
    }

    /// Whether a rollout may count this replica as started, and stop an old one. Use it in the readiness probe of a
    /// [Kubernetes pod](crate::operations::deployment#an-agent-in-your-own-deployment). Immediate, without network traffic.
    ///
    /// It becomes true when the agent is [ready](Self::ready), or when there is no cluster to protect: [discovery](AgentBuilder::discover)
    /// lists this agent, and for 10 s no listed agent has had a leader. Then the rollout can remove the replicas that keep a cluster from
    /// forming. It stays true until the agent [stops](Self::stopped), also without a quorum. So it doesn't mean that a lease can be acquired.
    ///
    /// During the bootstrap wait, it is true for the agents that took part in that bootstrap, unless they have only hints. A later agent
    /// must join first.
    ///
    /// A listed agent that refuses this one, as for another secret or cluster name, counts as a working cluster, unless most listed agents
    /// accept this one. A blocked port can't be told from a replica without an agent. With only hints, the
    /// lack of a leader doesn't count.
    #[must_use]
    pub fn allows_rollout(&self) -> bool {
        self.shared.current.allows_rollout()
    }

    /// The address on which the agent accepts other agents and clients. `None` on another network than TCP.
    #[must_use]
    pub fn listen_address(&self) -> Option<SocketAddr> {
        let current = &self.shared.current;
        current.start().listen_address.parse().ok().filter(|_| current.settings().backends.is_tcp())
    }

    /// Forms a new cluster of this agent and those that it has [discovered](AgentBuilder::discover), if all of them answer. Call it
    /// once, after [`AgentBuilder::start_in_background`]; [`ready`](Self::ready) returns after the
    /// [bootstrap wait](AgentBuilder::ttl_max). With [hints](crate::peers::Peers::hints), it first waits until they have had no new
    /// address for some seconds.
    ///
    /// Hazard: with hints, you vouch that there is no cluster which these agents can't reach. So never call it at every start there.
    ///
    /// # Errors
    /// [`InitError`] if an agent knows a cluster already, or if none was formed within 10 s, or 30 s with hints.
    pub async fn init(&self) -> Result<ClusterId, InitError> {
        self.init_boxed(false).await
    }

    /// The same without the bootstrap wait. You vouch that no lease of an earlier cluster is held.
    ///
    /// # Errors
    /// As for [`init`](Self::init).
    pub async fn init_holders_gone(&self) -> Result<ClusterId, InitError> {
        self.init_boxed(true).await
    }

    fn init_boxed(&self, holders_gone: bool) -> BoxFuture<'_, Result<ClusterId, InitError>> {
        let current = &self.shared.current;
        let has_hints = current.settings().discovery.has_hints();
        Box::pin(crate::lease::repeat_init(
            current.settings().clock.as_ref(),
            if has_hints { crate::config::timers::INIT_TIME_WITH_HINTS } else { INIT_TIMEOUT },
            move |within| async move {
                current
                    .check_running()
                    .map_err(|stopped| InitError::Refused { detail: stopped.to_string() })?;
                match runtime::select2(
                    current.start().init(holders_gone, within),
                    current.wait_until_stopped(),
                )
                .await
                {
                    runtime::Either::First(reply) => InitError::check(reply),
                    runtime::Either::Second(reason) => {
                        Err(InitError::Refused { detail: format!("the agent has stopped: {reason}") })
                    }
                }
            },
        ))
    }

    /// Whether a majority of the voters is connected, as far as this agent knows. Immediate, without network traffic. For
    /// health checks: only an answer of the cluster proves it.
    ///
    /// False after the longest election timeout (0.55 s by default) in which the leader heard no majority, or another agent
    /// didn't hear the leader. An agent that is cut off together with the leader may still return true for moments.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        self.current_node().is_some_and(|node| node.consensus().has_quorum())
            && self.shared.current.stop_reason().is_none()
    }

    /// The holder of the name according to this agent's replica, which may be behind the leader:
    /// [`age`](HolderInfo::age) tells how far. Immediate, without network traffic; [`holder`](ClusterHandle::holder) is
    /// linearizable.
    ///
    /// # Errors
    /// [`ReadError::Name`] if the name is invalid, [`ReadError::Unavailable`] while the agent is starting.
    pub fn holder_local(&self, name: &str) -> Result<Option<HolderInfo>, ReadError> {
        let name = Name::new(name)?;
        let starting = || ReadError::Unavailable { detail: Cause::Starting.with(STARTING) };
        let node = self.current_node().ok_or_else(starting)?;
        let age = node.consensus().replica_age();
        let reading = node.replica().read();
        Ok(reading.table().holder(&name).map(|view| HolderInfo { age, ..view.info() }))
    }

    /// The history from all members, also without a majority.
    #[cfg(feature = "http")]
    pub(crate) async fn history(&self, call: &Call<Page<PastEvent>>) -> Result<ClusterHistory, ReadError> {
        Ok(self.running_node()?.router().cluster_history(call).await)
    }

    /// The members that this agent knows, also while it waits for a majority at its start.
    #[cfg(feature = "http")]
    pub(crate) fn known_members(&self) -> Vec<crate::rpc::MemberStatus> {
        self.running_node().map(|node| node.router().status().members).unwrap_or_default()
    }

    /// The name and holder of the lease with this id, if it is held according to this agent's replica.
    pub(crate) fn find_local(&self, id: LeaseId) -> Option<(Name, HolderInfo)> {
        let node = self.current_node()?;
        let reading = node.replica().read();
        reading.table().lease(&id).map(|view| (view.name.clone(), view.info()))
    }

    /// As [`find_local`](Self::find_local), but linearizable.
    pub(crate) async fn find(&self, id: LeaseId) -> Result<Option<(Name, HolderInfo)>, ReadError> {
        Ok(self.shared.current.node_within(READ_TIMEOUT).await?.router().find(id, READ_TIMEOUT).await?)
    }

    /// The time until the first lease of the cluster expires, if it is not renewed. Only the leader knows it.
    #[cfg(feature = "http")]
    pub(crate) fn shortest_remaining(&self) -> Option<Duration> {
        self.current_node()?.lessor().deadlines().shortest_remaining()
    }

    /// Calls a function with each name that is waited for, its number of waiters, and the log index that queued the
    /// first of them. A few thousand names are read at a time, so that entries can be applied in between.
    #[cfg(feature = "http")]
    pub(crate) fn for_each_queue(&self, mut visit: impl FnMut(&Name, usize, u64)) {
        const NAMES_PER_READ: usize = 4_096;
        let Some(node) = self.current_node() else { return };
        let mut last: Option<Name> = None;
        loop {
            let reading = node.replica().read();
            let table = reading.table();
            if table.counts().waiters == 0 {
                return;
            }
            let after = last.take();
            for (name, count) in table.names_after(after.as_ref()).zip(1..=NAMES_PER_READ) {
                if let Some(first) = table.waiters(&name).next() {
                    visit(&name, table.waiter_count(&name), first.queued_at_index);
                }
                last = (count == NAMES_PER_READ).then_some(name);
            }
            if last.is_none() {
                return;
            }
        }
    }

    /// All jobs in this agent's replica. A page is read at a time, so that entries can be applied in between.
    #[cfg(feature = "http")]
    pub(crate) fn jobs_local(&self) -> Vec<crate::state_machine::JobInfo> {
        let mut all = Vec::new();
        let Some(node) = self.current_node() else { return all };
        let (now_unix_ms, mut after) = (runtime::clock::wall_unix_ms(), None);
        loop {
            let reading = node.replica().read();
            let jobs = reading.table().jobs("", after.as_ref(), now_unix_ms);
            let (page, more) = crate::rpc::first_page(jobs, crate::types::limits::PAGE_MAX);
            all.extend(page);
            if !more {
                return all;
            }
            after = all.last().map(|job| job.name.clone());
        }
    }

    /// The use of the agent's disk. `None` in memory, and if it can't be measured.
    #[cfg(feature = "http")]
    pub(crate) async fn disk_usage(&self) -> Option<DiskUsage> {
        let dir = self.shared.current.settings().backends.data_dir()?;
        runtime::spawn_blocking(move || DiskUsage::of(&dir)).await.ok()?.ok()
    }

    /// The clock that decides when leases end.
    #[cfg(feature = "http")]
    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        self.shared.current.clock()
    }

    /// The queue of the present node, for requests in the name of other processes. It never changes to another cluster, so a lease id and
    /// a log index of its requests belong to the same one.
    #[cfg(feature = "http")]
    pub(crate) async fn present_node(
        &self,
        within: Duration,
    ) -> Result<Arc<crate::lease::CommandQueue>, RequestError> {
        Ok(self.shared.current.node_within(within).await?.queue().clone())
    }

    #[cfg(feature = "http")]
    pub(crate) fn admission(&self) -> &crate::admission::Admission {
        &self.shared.current.live().admission
    }

    /// Replaces the [permissions](AgentBuilder::permissions), also those of [`AgentBuilder::allow`]. Returns whether they
    /// have changed. An open connection is closed at once if its caller may no longer connect, or has other permissions now.
    /// A lease that is held already stays until its holder fails to renew it.
    ///
    /// # Errors
    /// [`ConfigFault::AllowWithoutTls`]. Then nothing has changed.
    pub fn set_permissions(&self, permissions: Permissions) -> Result<bool, ConfigError> {
        if permissions.lists_certificates() && !self.security().is_tls() {
            return Err(ConfigError { faults: vec![ConfigFault::AllowWithoutTls] });
        }
        Ok(self.security().permissions.replace(permissions))
    }

    /// The certificates and permissions of this agent.
    pub(crate) fn security(&self) -> &Security {
        &self.shared.current.settings().backends.security
    }

    /// Leaves the cluster for good: ends the leases, transfers leadership, ends the membership, then stops as
    /// [`shutdown`](Self::shutdown) does. For a restart, only shut the agent down.
    ///
    /// The agent can come back later: with its data directory as the same member, otherwise as a new one.
    ///
    /// Dropping the future leaves this to finish in the background.
    ///
    /// # Errors
    /// [`MemberError`] if the agent couldn't leave within about 10 s, because the majority needs its vote while others
    /// can't be reached. The agent goes on without its leases.
    pub async fn leave(&self) -> Result<(), MemberError> {
        self.leave_boxed().await
    }

    fn leave_boxed(&self) -> BoxFuture<'_, Result<(), MemberError>> {
        Box::pin(async move {
            let node = self.shared.current.node_within(Duration::ZERO).await?;
            // An agent whose storage has failed can still leave.
            if self.shared.current.is_stopping() {
                self.shared.current.check_running()?;
            }
            node.leave_and_stop()
                .await
                .map_err(|failure| self.shared.current.name_dropped_runtime(failure))?;
            node.lifecycle().refuse_requests(LEFT_REASON);
            self.shutdown().await;
            Ok(())
        })
    }

    /// Whether the agent has left the cluster, and stopped for that reason.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.current_node().is_some_and(|node| node.lifecycle().has_left())
    }

    /// The agent's state: role, term, leader, members, counts. Immediate, without network traffic. While the agent is
    /// starting, ids and counts are zero.
    #[must_use]
    pub fn status(&self) -> StatusReport {
        self.shared.current.status()
    }

    /// Whether the cluster grants, and how many more failures it survives. Asks the leader once. Cancel-safe.
    ///
    /// # Errors
    /// [`ReadError`] if this agent hears no majority, or the leader doesn't answer within about an election timeout. The cluster may
    /// still work without this agent.
    pub async fn cluster_health(&self) -> Result<ClusterHealth, ReadError> {
        self.shared.current.check_running()?;
        Ok(Box::pin(self.running_node()?.health().report(false)).await?)
    }

    /// The disks, links and name lookups that are slow, as this agent sees them. It needs no network. A leader also reports the
    /// disks of the other members.
    #[must_use]
    pub fn slowdowns(&self) -> Vec<Slowdown> {
        self.current_node().map(|node| node.slowdowns()).unwrap_or_default()
    }

    /// Resolves when the agent has stopped, with the reason: it was shut down, it left the cluster, its storage
    /// failed, it is the only voter beside the cluster to [join](crate::AgentBuilder::join), or its runtime was dropped. Cancel-safe.
    pub async fn stopped(&self) -> String {
        self.shared.current.wait_until_stopped().await
    }

    /// Stops the agent: ends its leases, cancels its acquires, transfers leadership, ends every task, closes the storage and frees the
    /// port. May be called more than once; every call waits for the end. Dropping the future leaves this to finish in
    /// the background.
    ///
    /// With [discovery](AgentBuilder::discover) it first gives its vote to the others, which can take
    /// [seconds](crate::operations::cluster#scaling). Call it before
    /// the process ends, also if the agent is still starting: otherwise the others see a crash.
    ///
    /// Before all that, it recalls the leases with a [grace period](crate::leases::LeaseRequest::grace_period), and waits for their work.
    /// If the disk hangs, it logs an error and returns 12 s after that.
    ///
    /// Release your leases first: the agent waits only 1 s for that, and leaves the rest to expire. [`ClusterHandle`] has a table of
    /// what becomes of each kind of lease.
    pub async fn shutdown(&self) {
        // The error is in the log.
        let _ = self.shutdown_boxed().await;
    }

    /// The same as [`shutdown`](Self::shutdown), and tells whether the storage is closed.
    ///
    /// # Errors
    /// [`StorageError::Io`] if the disk hangs. The agent has stopped, and its data directory stays locked until the writes or the
    /// process have ended. No acknowledged change is lost.
    pub async fn try_shutdown(&self) -> Result<(), StorageError> {
        self.shutdown_boxed().await
    }

    fn shutdown_boxed(&self) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(self.shared.current.shut_down())
    }
}

impl fmt::Debug for Agent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Agent").field("name", self.name()).field("node", &self.node()).finish_non_exhaustive()
    }
}
