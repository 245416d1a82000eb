//! [`LeaseRequest`]: the options of an acquire.
//!
//! `Agent::acquire` and `Client::acquire` (both in `cluster.rs`) lead here. To follow such a call to its answer, read
//! these files in order:
//!
//! | file | step |
//! | --- | --- |
//! | `acquire/validation.rs` | checks the options |
//! | `acquisition.rs` | requests the lease with a new id, waits in the queue if necessary, returns a [`Lease`] |
//! | `command_queue.rs` | limits the acquires in flight, and lets them share a request |
//! | `requester.rs` | the interface for sending the request |
//! | `attempts.rs` | what happens if there is no response |
//! | `src/agent/current_node.rs`, `requests/` | an agent sends the request to the leader |
//! | `src/client/failover.rs` | instead of that, a client sends it to an agent |
//!
//! ARCHITECTURE.md ("How an acquire works") describes what the leader does then.

mod context;
mod validation;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;

pub(crate) use self::context::LeaseContext;
use super::{
    Lease, Waiters, acquisition::OnWait, hold_limit::HoldLimit, job::JobOptions, renewer::RenewalPolicy,
    requested_names::RequestedNames,
};
use crate::{
    error::AcquireError,
    runtime::{self, BoxFuture},
    types::{AgentName, ClusterId, Mode, NameError, limits::TTL_MAX},
};

/// A request for a lease, with its options. Made by [`ClusterHandle::lease`](crate::ClusterHandle::lease), and for several
/// names by [`lease_all`](crate::ClusterHandle::lease_all), [`lease_subtree`](crate::ClusterHandle::lease_subtree) and
/// [`lease_any`](crate::ClusterHandle::lease_any).
///
/// | option | default | |
/// | --- | --- | --- |
/// | [`ttl`](Self::ttl) | the agent's (10 s) | how long the lease lives without a renewal |
/// | [`wait_at_most`](Self::wait_at_most) | no limit | how long to wait in the queue |
/// | [`metadata`](Self::metadata) | none | data that others see beside the holder's name |
/// | [`without_renewal`](Self::without_renewal) | renewed | leaves the renewals to the caller |
/// | [`manual_release`](Self::manual_release) | a drop releases, too | only a call releases the lease |
/// | [`grace_period`](Self::grace_period) | none | how long the lease stays valid when its agent or client stops |
/// | [`hold_at_most`](Self::hold_at_most) | no limit | how long the work may go without progress |
/// | [`watchdog`](Self::watchdog) | none | kills this process before anybody else gets a lease that it still has |
/// | [`ends_with_process`](Self::ends_with_process) | after the ttl | frees the name as soon as this process has ended |
/// | [`yield_to`](Self::yield_to) | nobody | the waiters that recall the lease |
/// | [`mode`](Self::mode) | exclusive | whether other leases on the name can exist at the same time |
/// | [`lock_delay`](Self::lock_delay) | none | how long nobody gets the name after an expiry |
/// | `cron` | any time | runs each slot of a schedule at most once, on one of many hosts (feature `cron`) |
/// | `timezone` | UTC | the zone of that schedule |
/// | [`retry_failed`](Self::retry_failed) | no | repeats a failed run in the same slot |
/// | [`on_wait`](Self::on_wait) | none | a callback for the position in the queue |
/// | [`subtree`](Self::subtree) | none | adds all names below a root to the lease |
/// | [`program`](Self::program) | the agent or client | the deadlock group, whose leases may wait for this request |
#[derive(Clone)]
#[must_use = "call acquire(), try_acquire() or singleton() to send the request"]
pub struct LeaseRequest {
    pub(super) context: Arc<LeaseContext>,
    pub(super) names: RequestedNames,
    program: Option<Result<AgentName, NameError>>,
    ttl: Option<Duration>,
    wait_at_most: Option<Duration>,
    metadata: Bytes,
    pub(super) policy: RenewalPolicy,
    pub(super) hold_limit: HoldLimit,
    is_guard: bool,
    has_watchdog: bool,
    ends_with_process: bool,
    pub(super) has_external_watchdog: bool,
    pub(super) yield_to: Option<Waiters>,
    mode: Mode,
    lock_delay: Duration,
    pub(super) job: JobOptions,
    pub(super) on_wait: Option<OnWait>,
}

impl LeaseRequest {
    pub(super) fn new(context: Arc<LeaseContext>, names: RequestedNames) -> Self {
        Self {
            context,
            names,
            program: None,
            ttl: None,
            wait_at_most: None,
            metadata: Bytes::new(),
            policy: RenewalPolicy::DEFAULT,
            hold_limit: HoldLimit::default(),
            is_guard: false,
            has_watchdog: false,
            ends_with_process: false,
            has_external_watchdog: false,
            yield_to: None,
            mode: Mode::Exclusive,
            lock_delay: Duration::ZERO,
            job: JobOptions::default(),
            on_wait: None,
        }
    }

    /// How long the lease lives without a renewal: from two election timeouts ([`Timing::ttl_min`]) to 24 h.
    ///
    /// With a short ttl, the name is free sooner after the holder has died. With a long ttl, the lease survives longer
    /// disturbances. A waiter's ttl doesn't change the ttl of the holder before it.
    ///
    /// A fleet with `--expect` refuses a ttl above its [`--ttl-max`](crate::operations::cluster#the-longest-ttl). Raising `--ttl`
    /// doesn't raise that limit.
    ///
    /// The ttl also limits how slow the network may be. `ARCHITECTURE.md` has the formulas.
    ///
    /// | you need | longest round trip of the network |
    /// | --- | --- |
    /// | leases with a ttl of 12 s or more | 1.5 s |
    /// | leases with the default ttl | 1.2 s |
    /// | the default ttl with `leasehold run`, which signals its command early (`--grace`) | 0.7 s |
    /// | the default ttl despite lost packets or the leader's death | 0.4 s |
    ///
    /// [`Timing::ttl_min`]: crate::settings::Timing::ttl_min
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Limits the time in the queue. After it, the call leaves the queue and fails with [`AcquireError::TimedOut`].
    ///
    /// The first attempt and leaving the queue may take 1 s more, so a free name is granted however short the limit is. If the
    /// cluster's answer is still missing then, the error is [`AcquireError::Unknown`] or [`AcquireError::Unavailable`]. So allow
    /// time for an election. But a waiter whose renewals are still answered always gets `TimedOut`, and leaves the queue within
    /// its ttl. Only a scheduled job needs the cluster's answer for that.
    ///
    /// With zero, the call doesn't wait in the queue: [`acquire`](Self::acquire) is the same as
    /// [`try_acquire`](Self::try_acquire), which waits up to 10 s for the cluster's answer.
    ///
    /// The timeouts of the Python package and `leasehold run --wait` mean the same.
    pub fn wait_at_most(mut self, span: Duration) -> Self {
        self.wait_at_most = Some(span);
        self
    }

    /// Up to 4 KiB of data that others see beside the holder's name.
    pub fn metadata(mut self, metadata: impl Into<Bytes>) -> Self {
        self.metadata = metadata.into();
        self
    }

    /// Leaves the renewals to the caller ([`Lease::renew`]). By default, the lease is renewed in the background every
    /// ttl/3.
    pub fn without_renewal(mut self) -> Self {
        self.policy.auto_renew = false;
        self
    }

    /// Only a call such as [`Lease::release`] releases the lease. If it is dropped, it expires within its ttl instead.
    ///
    /// Use it for work that outlives a panic or an early return, such as a child process. Then the next holder gets the
    /// name only after this work has ended, or after the ttl.
    pub fn manual_release(mut self) -> Self {
        self.policy.release.is_manual = true;
        self
    }

    /// Asks for the lease of a [`LeaseGuard`](crate::write_leases::LeaseGuard). Its user knows only a date of expiry, so nothing but a release or the
    /// ttl may end it.
    pub(crate) fn for_guard(mut self) -> Self {
        self.is_guard = true;
        self.without_renewal().manual_release()
    }

    /// Lets a stop of the agent or client wait for the work under the lease, at most for this time. A time above 24 h counts as 24 h.
    ///
    /// The stop first [recalls](Lease::recalled) the lease, which stays valid. Release or drop it when the work has ended. If that takes
    /// longer than the grace period, [`check`](Lease::check) fails, and the lease is [left to expire](Lease::leave_to_expire). An acquire
    /// that still waits fails with [`AcquireError::Stopped`].
    ///
    /// Without it, `check` fails as soon as the stop begins, and the stop waits 1 s for the release.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(agent: leasehold::Agent) -> leasehold::Result<()> {
    /// # fn compact_one_file() {}
    /// let lease = agent.lease("compaction").grace_period(Duration::from_secs(10)).acquire().await?;
    /// std::thread::spawn(move || {
    ///     while !lease.is_recalled() {
    ///         compact_one_file();
    ///     }
    /// });
    /// agent.shutdown().await; // waits until the thread has dropped the lease
    /// # Ok(()) }
    /// ```
    pub fn grace_period(mut self, span: Duration) -> Self {
        self.policy.set_grace_period(span.min(TTL_MAX));
        self.grace_period_at_limit(Some(span.min(TTL_MAX)))
    }

    /// Protects a resource that checks no tokens, such as an embedded database: *before anybody else gets this lease, the program has
    /// given it up, or its process has been killed.*
    ///
    /// A timer of the kernel sends SIGKILL, also to a process that is stopped or never looks at its lease. Each renewal postpones it.
    /// Without a renewal, the lease is lost after about 70 % of its ttl, with a warning, and the kill follows at about 85 %. Any
    /// other loss, such as a revocation, ends the renewals, and so leads to the same kill. The renewals in the background come
    /// every 23 % of the ttl.
    ///
    /// An outage can begin just before a renewal, so the lease is only sure to survive an outage of 46 % of its ttl.
    ///
    /// The program *gives the lease up* when it releases it, drops it, or transfers it successfully. **A program that keeps a lost
    /// lease in a variable is killed.** A revocation, [`Lease::leave_to_expire`] and a stop of the agent or client neither disarm the
    /// watchdog nor free the name.
    ///
    /// ```no_run
    /// # struct Database;
    /// # impl Database { fn open() -> Self { Self } async fn serve(&self) {} }
    /// # async fn example(agent: leasehold::Agent) -> leasehold::Result<()> {
    /// let lease = agent.lease("orders.db").watchdog().acquire().await?;
    /// let database = Database::open(); // declared after the lease, so an error closes it first
    /// lease.guard(database.serve()).await?;
    /// drop(database);
    /// lease.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The acquire fails with [`AcquireError::Watchdog`] outside of Linux, in process 1 of a container, with a custom
    /// [`Clock`](crate::time::Clock), and with a ttl below 2 s.
    ///
    /// # Hazards
    ///
    /// - The kill also ends an embedded agent and all other work of the process, so let a supervisor restart it. A stop in a debugger
    ///   leads to the kill, and so does a fault in a test with real agents. The end of a
    ///   [`TestCluster`](crate::test_cluster::TestCluster) disarms its leases. In a simulation, only the simulated process crashes.
    /// - The lease survives a shorter outage than without a watchdog: 46 % of its ttl instead of two thirds. A suspend of the machine
    ///   that outlasts the lease kills the process when the machine wakes up.
    /// - The kill stops neither a child process nor a request that is on its way to another machine.
    /// - The database must survive a crash. uni-db 4.1.1 can lose commits in a plain crash, with or without the watchdog.
    /// - A large process takes time to die, so the next holder should retry the resource's file lock for a moment. A process
    ///   that cgroup v1 has frozen never runs again, but keeps its file locks until it is thawed.
    /// - The promise excludes a release by the lease id from elsewhere, and the causes of
    ///   [split brain](crate::guide::guarantees#split-brain), such as a paused virtual machine.
    pub fn watchdog(mut self) -> Self {
        self.has_watchdog = true;
        self
    }

    /// Frees the name within milliseconds when this process ends, as `flock` does, instead of after the ttl. The same holds for the
    /// request's place in the queue. A [lock delay](Self::lock_delay) still follows.
    ///
    /// The proof is a file lock that only the kernel frees. So a process that is paused or cut off keeps its lease until the ttl.
    /// An `exec` counts as the end.
    ///
    /// An agent of the same cluster and user on this machine notices the end. Without one, the next agent or client that starts here does.
    /// That needs Linux. Where it can't work, the lease lasts for its ttl, and one warning says why.
    ///
    /// ```rust,no_run
    /// async fn write(cluster: &leasehold::ClusterHandle) -> leasehold::Result<()> {
    ///     let lease = cluster.lease("orders.db").watchdog().ends_with_process().acquire().await?;
    ///     // Open the database. Its own file lock may outlast the last holder for a moment, so retry.
    ///     lease.release().await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Wills
    ///
    /// The process writes its lease ids into the locked file, its *will*.
    ///
    /// | on the holder's machine | the name is free |
    /// | --- | --- |
    /// | an agent of the same cluster, user and folder runs, as with `local` and Python's `per_host` | when the kernel has freed the memory of the process, which takes longer for a large one |
    /// | no such agent runs | when the next such agent or client starts, or after the ttl |
    /// | the machine dies, or is cut off | after the ttl |
    ///
    /// Wills are in `/dev/shm/leasehold-wills-UID`, which the containers of a Kubernetes pod share. For other containers, mount
    /// one folder into those of the holders **and of the agent**, name it in `LEASEHOLD_WILL_DIR` for all, and run them as one
    /// user. The folder must be on a tmpfs or a local disk, not in a container's own file system or on the network. systemd
    /// deletes a user's files in `/dev/shm` at the last logout, so also name a folder for a program that outlasts it.
    ///
    /// If a will can't be written, the lease lasts for its ttl, and a warning says why. No holder can know whether an agent
    /// watches its folder, so test that once: after a kill, `leasehold history` must say "its process had ended". Don't use the
    /// option in a process that is checkpointed and restored.
    ///
    /// # Hazards
    ///
    /// **All work under the lease must be in this process, or be fenced.** A child process, a pending write of io_uring, or a statement
    /// that a database server still runs, can outlast this process. It would then overlap with the next holder.
    /// A [`watchdog`](Self::watchdog) doesn't prevent that. That is why the option is off by default, and why `leasehold run` lacks it.
    pub fn ends_with_process(mut self) -> Self {
        self.ends_with_process = true;
        self
    }

    /// Lets these waiters [recall](Lease::recalled) the lease, after its [shortest holding time](Waiters::after). The holder then
    /// closes the resource, and releases or drops the lease. That gives the name to the waiter, or to the first waiter if the chosen
    /// one has gone.
    ///
    /// A yield is only a request. The lease stays valid and is renewed, no grace period begins, and no watchdog kills. So a holder
    /// that ignores the recall keeps the lease. The recall stays, also if the waiter leaves the queue.
    ///
    /// ```no_run
    /// # struct Database;
    /// # impl Database { fn open() -> Self { Self } fn write_one_batch(&self) {} }
    /// # async fn example(agent: leasehold::Agent) -> leasehold::Result<()> {
    /// use leasehold::leases::Waiters;
    ///
    /// loop {
    ///     let lease = agent.lease("orders.db").yield_to(Waiters::any()).acquire().await?;
    ///     let database = Database::open();
    ///     while !lease.is_recalled() {
    ///         database.write_one_batch();
    ///     }
    ///     drop(database);
    ///     lease.release().await?;
    /// }
    /// # }
    /// ```
    ///
    /// Only a waiter in the queue recalls, so `try_acquire` doesn't. The holder needs the permission to read its name. The acquire fails
    /// with [`AcquireError::Refused`] for a set, and for a scheduled job.
    pub fn yield_to(mut self, waiters: Waiters) -> Self {
        self.yield_to = Some(waiters);
        self
    }

    /// Whether other leases on the name can exist at the same time: see [`Mode`].
    ///
    /// A [`Fence`](crate::Fence) orders only *exclusive* leases. Of several leases that are held at the same time, it
    /// accepts only the newest. So use shared leases for reads, and permits for work that needs no order.
    ///
    /// ```rust,no_run
    /// use leasehold::{ClusterHandle, leases::Mode};
    ///
    /// async fn read(cluster: &ClusterHandle) -> leasehold::Result<()> {
    ///     let reader = cluster.lease("catalog").mode(Mode::Shared).acquire().await?;
    ///     let permit = cluster.lease("downloads").mode(Mode::Permits { of: 4 }).acquire().await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// Shared leases make a readers-writer lock, whose writers take exclusive leases. A new reader queues behind a waiting writer, so
    /// writers don't starve.
    ///
    /// Permits make a semaphore. All holders must give the same total. A request with another total waits until all holders have
    /// ended, and later requests wait behind it.
    pub fn mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Keeps everybody out of the name for some time after the lease has *expired*, because its holder died or lost
    /// its connection. Requests that the holder sent before may still arrive in this time, at a resource without a
    /// fence. The delay slows failover, and makes an overlap less likely but not impossible.
    ///
    /// Default: no delay. Maximum: 24 h. Only for exclusive leases. A lease that is released while it is valid has no delay.
    /// A lost lease has it, even if the program releases or drops it. After a change of leader, the delay starts again.
    ///
    /// The last holder waits, too. It is only exempt until the cluster has format 7.
    pub fn lock_delay(mut self, span: Duration) -> Self {
        self.lock_delay = span;
        self.policy.release.expires_if_lost = !span.is_zero();
        self
    }

    /// Sets a callback for the position in the queue; 1 is the next in line. It is called when the request is queued,
    /// and within about 1 s of each change. It is not called if the name is free. After a change of leader or a long
    /// pause, the position can be higher than before.
    ///
    /// The callback runs in the task that polls the future, so it must not block.
    ///
    /// ```no_run
    /// # async fn example(agent: leasehold::Agent) -> leasehold::Result<()> {
    /// let lease = agent.lease("orders.db").on_wait(|position| println!("queued at {position}")).acquire().await?;
    /// # drop(lease); Ok(()) }
    /// ```
    pub fn on_wait(mut self, callback: impl FnMut(u64) + Send + 'static) -> Self {
        self.on_wait = Some(Arc::new(Mutex::new(callback)));
        self
    }

    /// Adds a subtree to the lease: the name `root`, and all names that begin with it and a slash. Slashes at the end of `root`
    /// are left out. See [`ClusterHandle::lease_all`](crate::ClusterHandle::lease_all).
    pub fn subtree(mut self, root: &str) -> Self {
        self.names = self.names.with_subtree(root);
        self
    }

    /// Puts the request into a *deadlock group*, whose name has up to 128 bytes. By default, each agent or client is one group.
    /// The group never changes which leases exclude each other.
    ///
    /// A waiter gets its lease when no lease, lock delay or earlier waiter conflicts with it. So a request for a free name waits
    /// if an earlier [set](crate::ClusterHandle::lease_all) includes that name. `try_acquire` then fails with
    /// [`AcquireError::Held`], whose [`waiter_ahead`](crate::leases::HolderInfo::waiter_ahead) names the set's caller, and
    /// `inspect` shows the set in the queue.
    ///
    /// But a request passes a waiter that its own group blocks:
    ///
    /// 1. A group holds "a".
    /// 2. Another group asks for the set of "a" and "b", and has to wait.
    /// 3. The first group asks for "b". Behind the set, each would wait for the other for ever. So it gets "b".
    ///
    /// The leader finds that out in the background. That takes one more commit, and longer beside thousands of waiters.
    ///
    /// The same holds for longer chains of waiters. So a waiting set never deadlocks groups that take plain names in one order.
    ///
    /// | situation | what to do |
    /// | --- | --- |
    /// | one process holds a lease while it waits for another process, which needs a lease | give both the same group, as nested calls of `leasehold run` do |
    /// | the tasks of one process are independent, and their leases overlap in time | give each task its own group |
    ///
    /// Two hazards remain:
    ///
    /// - A set can starve if one group always holds at least one of its names, because that group's requests for plain names keep
    ///   overtaking the set. Sets can't starve each other.
    /// - Groups that take leases one after another in different orders can deadlock, with or without sets. So can a group that
    ///   asks for a set while it holds another set. Ask for everything in one set, or use [`wait_at_most`](Self::wait_at_most).
    pub fn program(mut self, name: &str) -> Self {
        self.program = Some(AgentName::new(name));
        self
    }

    /// Acquires the lease, and waits for its turn in FIFO order. Tasks of one process take turns in the same
    /// way as processes. So a task that already holds the name waits for itself, as with a mutex.
    ///
    /// After a long wait, the lease is renewed once before it is returned, so that it has not expired.
    ///
    /// Poll the future until it completes. If it is not polled for 15 s, it loses its place in the queue (or the
    /// lease, if it was granted) within two ttls. When it is polled again, it joins the queue at the end.
    ///
    /// Cancel-safe: dropping the future cancels the request in the background. If the cancellation fails, the lease
    /// expires.
    ///
    /// # Errors
    /// [`AcquireError`]: each variant says whether a lease may have been granted.
    pub async fn acquire(self) -> Result<Lease, AcquireError> {
        if !self.job.is_scheduled() {
            self.wait_for_default_ttl().await;
        }
        let acquisition = self.start(true)?;
        // Thousands of requests can wait, and each may have many names.
        drop(self);
        acquisition.await
    }

    /// Checks the options. The future is boxed, so that those of a program stay small, and it doesn't compile this one.
    pub(super) fn start(
        &self,
        wait: bool,
    ) -> Result<BoxFuture<'static, Result<Lease, AcquireError>>, AcquireError> {
        if self.job.is_scheduled() {
            return Ok(Box::pin(self.clone().acquire_job(wait)));
        }
        let on_wait = self.on_wait.clone().filter(|_| wait);
        Ok(Arc::new(self.validate(wait)?).run(on_wait))
    }

    /// A client that has started before its cluster learns the default ttl from that. A guess could be above the cluster's limit, which
    /// is a refusal for good.
    pub(super) async fn wait_for_default_ttl(&self) {
        let LeaseContext { requester, renewer, .. } = &*self.context;
        let is_needed = self.ttl.is_none() && self.wait_at_most.is_none();
        if is_needed && requester.is_remote() && requester.cluster_id() == ClusterId::NONE {
            Box::pin(runtime::select2(requester.wait_for_timing(), renewer.wait_for_recall())).await;
        }
    }

    /// Acquires the lease if the name is free, and doesn't wait in the queue. [`wait_at_most`](Self::wait_at_most)
    /// limits the time for the cluster's answer, with 1 s more; default 10 s. If this process has just dropped a lease on the name, the
    /// call first waits for its release.
    ///
    /// If the cluster's only voter runs in this process, a refusal or a timeout first waits out a lease from before that voter's start,
    /// unless somebody renews it. Each start begins its ttl again, so a short program would never see it expire.
    ///
    /// Cancel-safe in the same way as [`acquire`](Self::acquire).
    ///
    /// # Errors
    /// [`AcquireError::Held`] contains the holder, its token and the time of the grant.
    pub async fn try_acquire(self) -> Result<Lease, AcquireError> {
        self.start(false)?.await
    }
}
