//! [`ShardRequest`]: the options of a worker, and their validation.

use std::{fmt::Debug, sync::Arc, time::Duration};

use tokio_util::sync::CancellationToken;

use super::{
    Shard, ShardError, ShardWorker, WorkerInfo,
    context::{WorkerContext, WorkerState},
    group::Group,
    inbox::Inbox,
    metadata::WorkerMetadata,
    status::FailureReport,
};
use crate::{
    lease::{ClusterHandle, WorkResult, hold_limit::HoldLimit, terms::GRACE_PERIOD},
    runtime::{self, watch},
    types::{
        AgentName,
        limits::{ADDRESS_BYTES_MAX, TTL_MAX},
    },
};

impl ClusterHandle {
    /// A request to join the workers of a group, which divide `count` shards evenly among themselves. Each shard is a lease. See
    /// [`ShardWorker`], and [the guide](crate::guide::shards).
    ///
    /// All workers must give the same count, from 1 to [`SHARDS_MAX`](crate::limits::leases::SHARDS_MAX), because it decides
    /// which shard has a key. If workers with different counts start at the same moment, the first worker decides.
    ///
    /// To change the count, first stop all workers. If they were killed, also wait for their ttl.
    ///
    /// Give many small tables one group. Each group is balanced by itself, and prefers its oldest workers. So six workers
    /// in twelve groups of two shards get 12, 12, 0, 0, 0 and 0. In one group of 24 shards, each worker gets four. Compute the
    /// table as `shard.index() / 2`, and the partition as `shard.index() % 2`.
    ///
    /// # The leases of a group
    ///
    /// | name | lease |
    /// | --- | --- |
    /// | `GROUP/shards/0`, `GROUP/shards/1`, … | an exclusive lease for each shard |
    /// | `GROUP/shards/workers` | a shared lease of each worker |
    ///
    /// You can list, watch and revoke these leases like any others. If another program holds the name of a shard, the shard waits
    /// for it. A group at rest writes nothing to the Raft log.
    ///
    /// The metadata is JSON with the count, the worker's address, and a random id. The id tells workers apart, so several workers
    /// can have the same agent name. The shared lease also lists the worker's failed shards, in up to 3.5 KiB.
    ///
    /// Each worker replaces its shared lease when another worker joins, and when its own failed shards change. That writes two
    /// log entries. For a moment the worker then has two shared leases, so count workers with [`ShardWorker::workers`]. If its
    /// quotas leave no room for the second lease, the worker leaves the group for a moment, and keeps its shards meanwhile.
    ///
    /// # Several tables in one group
    ///
    /// Groups are balanced separately, so give many small tables one group of `TABLES * PARTITIONS` shards. The shard of a key is
    /// then `table * PARTITIONS + shard_of(key, PARTITIONS)`, and [`ShardWorker::owner`] finds its worker. If the tables change,
    /// choose a fixed count instead, and work on each table in the shard that [`shard_of`](crate::shards::shard_of) gives for the
    /// table's name.
    pub fn shards(&self, group: &str, count: u32) -> ShardRequest {
        let group = Group::new(group, count);
        ShardRequest {
            cluster: self.clone(),
            group,
            ttl: None,
            grace_period: GRACE_PERIOD,
            hold_at_most: None,
            address: None,
            program: None,
            ends_with_process: false,
        }
    }
}

/// A request to join a group of workers, with its options. Made by [`ClusterHandle::shards`].
///
/// | option | default | |
/// | --- | --- | --- |
/// | [`ttl`](Self::ttl) | the agent's (10 s) | how long the shards of a dead worker wait |
/// | [`grace_period`](Self::grace_period) | 10 s | how long the worker may take to give a shard back |
/// | [`hold_at_most`](Self::hold_at_most) | no limit | how long the work on a shard may go without progress |
/// | [`address`](Self::address) | none | where the other workers can reach this one |
/// | [`program`](Self::program) | the agent or client | which requests may pass a set that waits for this worker |
/// | [`ends_with_process`](Self::ends_with_process) | after the ttl | moves the shards as soon as this process has ended |
#[derive(Debug)]
#[must_use = "call start() or join() to become a worker"]
pub struct ShardRequest {
    cluster: ClusterHandle,
    group: Result<Group, ShardError>,
    ttl: Option<Duration>,
    grace_period: Duration,
    hold_at_most: Option<Duration>,
    address: Option<String>,
    program: Option<String>,
    ends_with_process: bool,
}

impl ShardRequest {
    /// The [ttl](crate::leases::LeaseRequest::ttl) of all leases of this worker. If it dies, the others get its shards after this time.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// How long a [recalled](crate::shards::Shard::recalled) shard stays valid, so that the program can finish its work and release
    /// it. Then it is lost with [`LossReason::Revoked`](crate::errors::LossReason::Revoked). The next owner starts when the shard is dropped,
    /// or has expired. Default 10 s, at most 24 h.
    ///
    /// Hazard: a program that hangs delays each move by this time and a ttl.
    pub fn grace_period(mut self, span: Duration) -> Self {
        self.grace_period = span;
        self
    }

    /// [Limits the time without progress](crate::leases::LeaseRequest::hold_at_most) on each shard. Show progress by renewing the
    /// shard's [lease](Shard::lease). A shard that is lost in this way goes to another worker, if there is one, and [`start`](Self::start)
    /// drops its future.
    pub fn hold_at_most(mut self, span: Duration) -> Self {
        self.hold_at_most = Some(span);
        self
    }

    /// A text that tells other workers where to send requests for the keys of this one, such as `10.0.0.7:8080`. They get it from
    /// [`owner_of`](ShardWorker::owner_of). At most 259 bytes, without control characters.
    pub fn address(mut self, address: &str) -> Self {
        self.address = Some(address.to_owned());
        self
    }

    /// The [deadlock group](crate::leases::LeaseRequest::program) of all leases of this worker. Give it if its other requests have one.
    pub fn program(mut self, name: &str) -> Self {
        self.program = Some(name.to_owned());
        self
    }

    /// Lets all leases of this worker [end with its process](crate::leases::LeaseRequest::ends_with_process), with the same hazards.
    pub fn ends_with_process(mut self) -> Self {
        self.ends_with_process = true;
        self
    }

    /// Joins the group in the background, and runs `work` for each shard that this worker gets, in a task of its own on the present
    /// runtime. Returns at once. The worker runs until [`leave`](ShardWorker::leave) or a stop, also if the result is dropped.
    ///
    /// The work ends when its shard is [recalled](Shard::recalled), which a stop of the agent or client also does. The shard is released
    /// when the work and all clones of the `Arc` have ended. An [error](WorkResult) or a panic is logged, and counts as a failure of
    /// the shard. A refusal by the cluster ends the worker, and [`wait`](crate::ClusterHandle::wait).
    ///
    /// # Errors
    /// [`ShardError`] if an option is invalid, or outside of a runtime of tokio.
    pub fn start<F, Fut>(self, work: F) -> Result<Arc<ShardWorker>, ShardError>
    where
        F: Fn(Arc<Shard>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output: WorkResult + Debug> + Send,
    {
        ShardWorker::start(
            Arc::new(WorkerContext { delays_stop: true, has_loop: true, ..self.validate()? }),
            work,
        )
    }

    /// Joins the group, for a program that takes each shard from [`ShardWorker::next`]. Waits without a limit for the cluster, and for leases and waiters on a subtree above the group's names. It
    /// doesn't wait for any shard.
    ///
    /// Cancel-safe: after dropping the future, the worker leaves in the background.
    ///
    /// # Errors
    /// [`ShardError`] if an option is invalid, the group has another count, or the cluster refuses the worker.
    pub async fn join(self) -> Result<ShardWorker, ShardError> {
        let worker = self.join_in_background(false)?;
        worker.joined().await?;
        Ok(worker)
    }

    /// As [`join`](Self::join), without the wait. A worker that `has_loop` begins the work of each shard that it takes. Only for the
    /// Python package.
    #[doc(hidden)]
    pub fn join_in_background(self, has_loop: bool) -> Result<ShardWorker, ShardError> {
        Ok(ShardWorker::spawn(Arc::new(WorkerContext { has_loop, ..self.validate()? })))
    }

    fn validate(self) -> Result<WorkerContext, ShardError> {
        let Self { cluster, group, ttl, grace_period, hold_at_most, address, program, ends_with_process } =
            self;
        let (group, timing) = (group?, cluster.timing());
        timing.check_ttl(ttl.unwrap_or(timing.ttl))?;
        if grace_period > TTL_MAX {
            return Err(ShardError::InvalidGracePeriod { span: grace_period });
        }
        if let Some(fault) = HoldLimit::fault(hold_at_most) {
            return Err(ShardError::Refused { group: group.name().clone(), detail: fault.to_string() });
        }
        if let Some(address) = &address
            && (address.len() > ADDRESS_BYTES_MAX || address.chars().any(char::is_control))
        {
            return Err(ShardError::InvalidAddress { bytes: address.len() });
        }
        let id = runtime::random_u64();
        let info = WorkerInfo { id, agent: cluster.name().clone(), address };
        Ok(WorkerContext {
            metadata: WorkerMetadata { count: group.count(), info }.encode(),
            cluster,
            group,
            id,
            ttl,
            program: program.map(AgentName::new).transpose()?,
            grace_period,
            hold_at_most,
            ends_with_process,
            delays_stop: false,
            has_loop: false,
            state: watch::Sender::new(WorkerState::default()),
            report: watch::Sender::new(FailureReport::default()),
            inbox: Inbox::new(),
            ended: CancellationToken::new(),
        })
    }
}
