//! [`ClusterHandle`]: the methods that [`Agent`](crate::Agent) and [`Client`](crate::Client) have in common.
//!
//! Both types dereference to [`ClusterHandle`], as the connections of rustls do to `ConnectionCommon`. They differ in
//! their [`Requester`]: an agent sends its requests to the leader, a client to any agent.
//!
//! `acquire` continues in `acquire.rs`. The methods for administrators are in `admin.rs`.

use std::{fmt, ops::Deref, sync::Arc, time::Duration};

use super::{
    Election, Lease, LeaseRequest, Renewer, Watch, Watchdogs, acquire::LeaseContext,
    requested_names::RequestedNames, requester::Requester,
};
use crate::{
    config::Timing,
    error::{AcquireError, ReadError},
    rpc::{Call, Filter, QueueStatus, RenewResult, RequestError},
    state_machine::{HolderInfo, WaiterInfo},
    types::{AgentName, LeaseId, Name, NameError, NodeId, Token},
};

/// The timeout of a read, including retries after leader changes and lost responses.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The leases and members of a cluster: the methods that [`Agent`](crate::Agent) and [`Client`](crate::Client) have
/// in common.
///
/// Both dereference to this type, so call these methods on them. A function that takes a `&ClusterHandle` works with
/// either:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// # let network = leasehold::settings::InProcessNetwork::new(1);
/// # let agent = leasehold::Agent::builder("agent-a").listen("127.0.0.1:7101").founders(["127.0.0.1:7101"])
/// #     .network(&network).start().await?;
/// use leasehold::ClusterHandle;
///
/// async fn back_up(cluster: &ClusterHandle) -> leasehold::Result<()> {
///     let lease = cluster.acquire("nightly-backup").await?;
///     lease.check()?;
///     lease.release().await?;
///     Ok(())
/// }
///
/// back_up(&agent).await?;
/// # agent.shutdown().await; Ok(()) }
/// ```
///
/// Cheap to clone. Only a handle from [`from_env`](crate::from_env) and its clones keep the agent or client running. After that has
/// stopped, every call fails at once, and its `has_unknown_effect` is false. [The guide](crate::guide::leases) introduces leases.
///
/// # Synchronous programs
///
/// Call the library with `block_on`. The leases are renewed between the calls:
///
/// ```no_run
/// use leasehold::Client;
///
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
/// let client = runtime.block_on(Client::builder("nightly-backup").agents(["127.0.0.1:7101"]).connect())?;
/// let lease = runtime.block_on(client.acquire("orders.db"))?;
/// lease.check()?; // needs no runtime
/// runtime.block_on(lease.release())?;
/// # Ok(()) }
/// ```
///
/// # A busy or hung program
///
/// All agents and clients of one runtime vote and renew on one thread of the library, named `leasehold`. So tasks that block your
/// runtime delay only your own calls. Your futures and your own write-lease providers never run on that thread. A `tracing`
/// subscriber, a metrics recorder and a [`Clock`](crate::time::Clock) do, so they must not block. An HTTP listener stays on your
/// runtime.
///
/// | your runtime | the leases | an embedded agent |
/// | --- | --- | --- |
/// | is busy, or blocked for a while | are renewed | votes |
/// | is multi-thread, and has run no task for 60 s | aren't renewed until it runs again; each is lost at its deadline, with `RuntimeHung` | votes |
/// | is multi-thread, and is dropped | expire; all calls fail at once, and name the runtime | ends as in a crash; `Agent::stopped` resolves |
/// | is current-thread, and stands still or is dropped | are renewed | votes |
///
/// The builders of agents, clients and the local cluster have two options for a multi-thread runtime:
///
/// - [`hung_after`](crate::AgentBuilder::hung_after) replaces the 60 s.
/// - [`share_runtime`](crate::AgentBuilder::share_runtime) runs the library on your runtime. That saves two thread switches per
///   call, and lets the library use several cores. But a runtime that is blocked for a ttl then loses the leases, and its agent
///   doesn't vote meanwhile.
///
/// So share the runtime only in a program that runs nothing else, or that serves thousands of clients. The CLI and the Python
/// package share theirs. End a shared runtime with `shutdown_timeout`, because dropping it waits for a write to a hung disk.
///
/// # Leases at a shutdown
///
/// [`Agent::shutdown`](crate::Agent::shutdown) and [`Client::close`](crate::Client::close) treat each lease as follows. Without a
/// quorum, a release can't be confirmed, and the lease expires instead.
///
/// | lease | at a shutdown |
/// | --- | --- |
/// | with [`LeaseRequest::grace_period`] | is [recalled](Lease::recalled), and stays valid until the work drops or releases it; after the grace period, it is left to expire |
/// | a [`LeaseGuard`](crate::write_leases::LeaseGuard) of `RaftLease` | is not released, and ends only after its ttl |
/// | any other | is lost; the shutdown waits 1 s for the program to release or drop it, and then leaves it to expire, with a warning |
///
/// So release your leases first. A lease that is [left to expire](Lease::leave_to_expire) keeps the next holder waiting for up to its
/// ttl. Work that outlasts the expiry can still overlap with the next holder.
#[derive(Clone)]
pub struct ClusterHandle {
    pub(super) context: Arc<LeaseContext>,
    /// The agent or client, if the program has nothing else that keeps it running.
    _owner: Option<Arc<dyn Send + Sync>>,
}

impl ClusterHandle {
    pub(crate) fn new(requester: Arc<dyn Requester>, renewer: Arc<Renewer>) -> Self {
        Self::of(LeaseContext::new(requester, renewer))
    }

    pub(super) fn of(context: Arc<LeaseContext>) -> Self {
        Self { context, _owner: None }
    }

    /// A handle that keeps this agent or client running.
    pub(crate) fn owning(owner: impl Deref<Target = Self> + Send + Sync + 'static) -> Self {
        Self { context: owner.context.clone(), _owner: Some(Arc::new(owner)) }
    }

    /// Shuts the agent down, or closes the client: see [`Agent::shutdown`](crate::Agent::shutdown) and
    /// [`Client::close`](crate::Client::close).
    pub async fn close(&self) {
        self.context.requester.clone().close_owner(self.context.renewer.clone()).await;
    }

    /// Whether a rollout may stop the next replica. It is the condition for a readiness probe: see
    /// [`Agent::allows_rollout`](crate::Agent::allows_rollout). Always true for a client, which has no vote to take over.
    #[must_use]
    pub fn allows_rollout(&self) -> bool {
        self.requester().allows_rollout()
    }

    /// Adds each later lease with a watchdog to this list.
    pub(crate) fn list_watchdogs_in(&self, watchdogs: &Arc<Watchdogs>) {
        self.context.watchdogs.get_or_init(|| watchdogs.clone());
    }

    pub(super) fn requester(&self) -> &Arc<dyn Requester> {
        &self.context.requester
    }

    /// Acquires a lease on the name, and waits for its turn in FIFO order, also among the tasks of one process.
    /// The lease is renewed in the background.
    ///
    /// Cancel-safe: dropping the future cancels the acquisition in the background.
    ///
    /// # Errors
    /// [`AcquireError`]: each variant says whether a lease may have been granted.
    pub async fn acquire(&self, name: &str) -> Result<Lease, AcquireError> {
        // The same as `LeaseRequest::acquire`, whose future would hold two more copies of the large request.
        let request = self.lease(name);
        request.wait_for_default_ttl().await;
        request.start(true)?.await
    }

    /// Acquires a lease on the name if it is free, and doesn't wait. Otherwise the same as [`acquire`](Self::acquire).
    ///
    /// # Errors
    /// [`AcquireError::Held`] contains the holder.
    pub async fn try_acquire(&self, name: &str) -> Result<Lease, AcquireError> {
        self.lease(name).start(false)?.await
    }

    /// A request for a lease on the name, with options: ttl, timeout, metadata, sharing and more.
    pub fn lease(&self, name: &str) -> LeaseRequest {
        LeaseRequest::new(self.context.clone(), RequestedNames::One(Name::new(name)))
    }

    /// A request for one lease on all of these names, with one token. [`subtree`](LeaseRequest::subtree) adds subtrees.
    ///
    /// Such a lease is a *set*, and is granted, renewed and lost as a whole. Two leases conflict if they cover a common name, unless
    /// both are shared.
    ///
    /// A set gets all names at once, and holds nothing while it waits. So callers that need one set at a time never deadlock, in whatever
    /// order they list their names. [`LeaseRequest::program`] explains the order of waiters.
    ///
    /// A set is exclusive or shared, and has at most 1,024 names and subtrees, with 64 KiB together. Permits, a lock delay, a
    /// transfer and `cron` are refused. The token of an exclusive set can fence each of its names. To acquire or revoke a
    /// set, a client needs the permission for all that the set covers: for the subtree "src", that is `src` and `src/*`.
    /// [`SetInfo`](crate::leases::SetInfo) says how reports show a set.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
    /// # let network = leasehold::settings::InProcessNetwork::new(1);
    /// # let agent = leasehold::Agent::builder("agent-a").listen("127.0.0.1:7101").founders(["127.0.0.1:7101"])
    /// #     .network(&network).start().await?;
    /// let lease = agent.lease_all(["accounts/7", "accounts/3"]).subtree("reports").acquire().await?;
    /// assert!(agent.try_acquire("reports/2024/may").await.is_err());
    /// # drop(lease); agent.shutdown().await; Ok(()) }
    /// ```
    pub fn lease_all(&self, names: impl IntoIterator<Item = impl AsRef<str>>) -> LeaseRequest {
        LeaseRequest::new(self.context.clone(), RequestedNames::all(names))
    }

    /// A request for a lease on the name `root`, and on all names that begin with it and a slash. Otherwise the same as
    /// [`lease_all`](Self::lease_all).
    ///
    /// The subtree "src" covers "src" and "src/a", but not "src.rs". Names are neither patterns nor paths: `src/*` is one name
    /// with a star in it, and the subtree "./src" doesn't cover "src/a".
    pub fn lease_subtree(&self, root: &str) -> LeaseRequest {
        self.lease_all([""; 0]).subtree(root)
    }

    /// A request for any one of these names: the first free one in this order, or else the first that becomes free.
    /// [`Lease::name`] says which one it got. It is an ordinary lease on that name. The limits are those of
    /// [`lease_all`](Self::lease_all).
    ///
    /// If no name is free, `acquire` waits in the queues of all names, and `try_acquire` fails. Permits, a lock delay and a
    /// transfer are possible; subtrees and `cron` are refused.
    ///
    /// The cluster doesn't remember which names are done, so this alone is no task queue. To divide names evenly, use
    /// [`shards`](Self::shards).
    ///
    /// ```rust,no_run
    /// async fn sets(cluster: &leasehold::ClusterHandle) -> leasehold::Result<()> {
    ///     let transfer = cluster.lease_all(["accounts/7", "accounts/3"]).acquire().await?; // both, or neither
    ///     transfer.release().await?;
    ///     let build = cluster.lease("Cargo.lock").subtree("src").acquire().await?;
    ///     build.release().await?;
    ///     let gpu = cluster.lease_any(["gpu/0", "gpu/1"]).acquire().await?;
    ///     println!("using {}", gpu.name());
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # A task queue
    ///
    /// Keep the tasks and their results in your database. A lease only says who works on a task now. Each worker repeats these
    /// steps:
    ///
    /// 1. **List** the oldest unfinished tasks, more of them than there are workers.
    /// 2. **Claim** one with `lease_any(names).try_acquire()`. If all are held, pause and list again.
    /// 3. **Read the task again,** because another worker may have finished it since you listed it. Run
    ///    `UPDATE task SET token = ?2 WHERE id = ?1 AND token < ?2 AND result IS NULL` with the lease's token.
    ///    If that changes no row, skip the task.
    /// 4. **Work** under `Lease::guard`.
    /// 5. **Store the result** if the task still has your token. Only then release the lease.
    ///
    /// **A task can run twice:** a worker can die or be cut off between its work and its report. So make other effects
    /// idempotent, or fence them. With `LeaseRequest::ends_with_process`, the task of a crashed worker doesn't wait
    /// for the ttl.
    ///
    /// `examples/task-queue/` is a complete program: five peers with embedded agents, one writer for a SQLite file, and a
    /// simulation.
    pub fn lease_any(&self, names: impl IntoIterator<Item = impl AsRef<str>>) -> LeaseRequest {
        LeaseRequest::new(self.context.clone(), RequestedNames::any(names))
    }

    /// The election with this name.
    ///
    /// # Errors
    /// [`NameError`] if the name is invalid.
    pub fn election(&self, name: &str) -> Result<Election, NameError> {
        Ok(Election::new(self.clone(), Name::new(name)?))
    }

    /// The holder of the name, or `None` if it is free; of a shared name, the holder with the oldest lease. A lease on a
    /// subtree above the name holds it, too. Linearizable. Cancel-safe.
    ///
    /// [`inspect`](Self::inspect) also tells when the lease expires.
    ///
    /// # Errors
    /// [`ReadError`] if the cluster didn't answer within 10 s.
    pub async fn holder(&self, name: &str) -> Result<Option<HolderInfo>, ReadError> {
        Ok(self.read(Call::holder(Name::new(name)?)).await?)
    }

    /// A page of the leases whose names start with the prefix, in the order of names and tokens, and whether there
    /// are more. A page has at most `limit` leases, and never more than 1000; the next one starts after the lease
    /// `after`. Each page is linearizable by itself. Cancel-safe.
    ///
    /// A set appears once for each of its names and subtrees. A subtree above the prefix appears under the prefix itself.
    ///
    /// # Errors
    /// [`ReadError`] if the cluster didn't answer within 10 s, or no name can start with the prefix.
    pub async fn leases(
        &self,
        prefix: &str,
        after: Option<(&Name, Token)>,
        limit: usize,
    ) -> Result<(Vec<(Name, HolderInfo)>, bool), ReadError> {
        self.leases_page(prefix, after, limit, true).await
    }

    /// [`leases`](Self::leases), with or without the times of expiry, which take a round trip to the leader.
    pub(super) async fn leases_page(
        &self,
        prefix: &str,
        after: Option<(&Name, Token)>,
        limit: usize,
        with_expiry: bool,
    ) -> Result<(Vec<(Name, HolderInfo)>, bool), ReadError> {
        Filter::prefix(prefix)?;
        let after = after.map(|(name, token)| (name.clone(), token));
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        Ok(self.read(Call::leases(prefix.to_owned(), after, limit, with_expiry)).await?)
    }

    /// The same as [`leases`](Self::leases) for waiters, in the order of names and of [`WaiterInfo::queued_at`].
    ///
    /// # Errors
    /// As [`leases`](Self::leases).
    pub async fn waiters(
        &self,
        prefix: &str,
        after: Option<(&Name, u64)>,
        limit: usize,
    ) -> Result<(Vec<(Name, WaiterInfo)>, bool), ReadError> {
        Filter::prefix(prefix)?;
        let after = after.map(|(name, index)| (name.clone(), index));
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        Ok(self.read(Call::waiters(prefix.to_owned(), after, limit)).await?)
    }

    /// Whether a lease with this token covers the name, and is not revoked. Linearizable. Cancel-safe.
    ///
    /// It is for a resource that can't keep a [`Fence`](crate::Fence), and takes a round trip to a quorum. For a token that was
    /// granted, `false` is final. But `true` held only at some moment during the call: the lease can end, and the next holder can
    /// write, before the caller acts on the answer.
    ///
    /// `true` also doesn't mean that the holder still runs, or that its own `check` succeeds. A holder gives its lease up before
    /// the cluster ends it.
    ///
    /// # Errors
    /// [`ReadError`] if the cluster didn't answer within 10 s.
    pub async fn is_current(&self, name: &str, token: Token) -> Result<bool, ReadError> {
        let report = self.inspect_without_expiry(name).await?;
        let is_it = |holder: &HolderInfo| holder.token == token && !holder.revoked;
        match report.holders.last() {
            // A report has room for only some of many holders.
            Some(last) if last.token < token && report.holder_count > report.holders.len() as u64 => {
                let (next, _) = self
                    .leases_page(name, Some((&report.name, Token::new(token.get() - 1))), 1, false)
                    .await?;
                Ok(next.iter().any(|(other, holder)| *other == report.name && is_it(holder)))
            }
            _ => Ok(report.holders.iter().any(is_it)),
        }
    }

    /// The changes of the name from now on, in order and without gaps. Cancel-safe.
    ///
    /// An agent reports what its own replica applies, without network traffic. A client asks one of the agents.
    ///
    /// # Errors
    /// [`ReadError`] if no agent answered within 10 s, or this client may not read the name, or has
    /// [too many watches](crate::limits::events::CLIENT_WATCHES_MAX).
    pub async fn watch(&self, name: &str) -> Result<Watch, ReadError> {
        self.watch_filtered(Filter::Name(Name::new(name)?)).await
    }

    /// The changes of all names that start with the prefix; an empty prefix matches every name. Otherwise the
    /// same as [`watch`](Self::watch).
    ///
    /// # Errors
    /// As [`watch`](Self::watch), and [`ReadError::Name`] if no name can start with the prefix.
    pub async fn watch_prefix(&self, prefix: &str) -> Result<Watch, ReadError> {
        self.watch_filtered(Filter::prefix(prefix)?).await
    }

    async fn watch_filtered(&self, filter: Filter) -> Result<Watch, ReadError> {
        let watch = self.context.start_watch(filter.clone(), READ_TIMEOUT).await?;
        // A watch repeats a request that fails. So the caller learns of a missing permission only from this one.
        match self.read(Call::watch(filter, watch.start_index(), 0)).await {
            Err(error @ (RequestError::Refused(_) | RequestError::Stopped(_))) => Err(error.into()),
            _ => Ok(watch),
        }
    }

    /// The name that others see as the holder of this process's leases.
    #[must_use]
    pub fn name(&self) -> &AgentName {
        self.requester().agent_name()
    }

    /// The node id, which differs even between agents with the same name. An agent with a data directory keeps it.
    /// Without one, an agent gets a new one at each start, and when it joins another cluster because its own was lost. A
    /// client has a new one after each connect.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.requester().node_id()
    }

    /// The cluster's timing.
    #[must_use]
    pub fn timing(&self) -> Timing {
        self.requester().timing()
    }

    /// The holder of the name, if this lease id is its id. The agent answers for the id from its replica, so this waits
    /// a moment for one that doesn't know the id yet.
    pub(crate) async fn holder_with_id(
        &self,
        name: &Name,
        id: LeaseId,
    ) -> Result<Option<HolderInfo>, ReadError> {
        const CATCH_UP_MS: u64 = 250;
        let Some(holder) = self.read(Call::holder(name.clone())).await? else { return Ok(None) };
        let status = self.read(Call::await_grant(id, CATCH_UP_MS)).await?;
        // No two grants of a cluster have the same token.
        Ok((status == QueueStatus::Holding(holder.token)).then_some(holder))
    }

    /// Renews a lease by its id alone. False if it isn't held any more.
    pub(crate) async fn renew_by_id(&self, id: LeaseId) -> Result<bool, ReadError> {
        Ok(self.read(Call::renew_one(id)).await? == RenewResult::Extended)
    }

    /// Releases a lease by its id alone.
    pub(crate) async fn release_by_id(&self, id: LeaseId) -> Result<(), ReadError> {
        Ok(self.read(Call::release(id, None)).await.map(drop)?)
    }

    /// Sends a read until it is answered, for at most [`READ_TIMEOUT`].
    pub(super) async fn read<R>(&self, call: Call<R>) -> Result<R, RequestError> {
        self.requester().check_running()?;
        call.send(&**self.requester(), READ_TIMEOUT).await.result
    }
}

impl fmt::Debug for ClusterHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterHandle")
            .field("name", self.name())
            .field("node", &self.node())
            .finish_non_exhaustive()
    }
}

impl From<RequestError> for ReadError {
    fn from(failure: RequestError) -> Self {
        match failure {
            RequestError::Stopped(detail) => Self::Stopped { detail },
            RequestError::Refused(detail) => Self::Refused { detail: detail.text },
            other => Self::Unavailable { detail: other.into() },
        }
    }
}
