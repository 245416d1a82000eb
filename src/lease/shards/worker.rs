//! [`ShardWorker`]: a program's handle of its worker. The work is done in `task.rs`.

use std::{fmt, pin::pin, sync::Arc};

use super::{Shard, ShardError, WorkerInfo, context::WorkerContext, task};
use crate::{
    lease::{
        WorkResult,
        singleton::{NO_RUNTIME, run_and_log},
    },
    runtime::{self, BoxFuture, Either, Spawner},
    types::Name,
};

/// A member of a group that divides shards among its workers. Made by [`ClusterHandle::shards`](crate::ClusterHandle::shards).
///
/// The numbers of shards of any two healthy workers differ by at most one, and a change of the workers moves as few shards as possible. A
/// shard never has two owners. After a lost connection or a lost lease, the worker joins again by itself.
///
/// *Dropping* a worker makes it [`leave`](Self::leave) in the background. Use an `Arc` to share it between tasks and threads. It
/// doesn't keep its agent or client running.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// # let network = leasehold::settings::InProcessNetwork::new(1);
/// # let agent = leasehold::Agent::builder("agent-a").listen("127.0.0.1:7101").founders(["127.0.0.1:7101"])
/// #     .network(&network).start().await?;
/// let worker = agent.shards("orders", 4).start(async |shard| {
///     // Work with `shard.index()` and `shard.lease()`, until:
///     shard.recalled().await;
/// })?;
/// # while worker.owner_of("customer-42").is_none() { tokio::time::sleep(std::time::Duration::from_millis(5)).await; }
/// assert_eq!(worker.owner_of("customer-42").map(|owner| owner.id), Some(worker.id()));
/// worker.leave().await;
/// # agent.shutdown().await; Ok(()) }
/// ```
///
/// # How shards move
///
/// The next owner starts only after the old owner has released or dropped the shard, or its lease has expired.
///
/// | event | result |
/// | --- | --- |
/// | a worker joins | the others show that they are alive, and give it the shards that they got last |
/// | a worker joins while another worker is dead or cut off | it gets its share when the missing worker's leases have expired |
/// | a worker leaves | the others take each of its shards as soon as it is released |
/// | a worker restarts | only its own shards move; afterwards, the others have the same shards as before |
/// | a worker crashes and restarts in a loop, under any name | its share has no working owner; the others keep their shares |
/// | a worker dies or is cut off | the others take its shards after the ttl; it joins again when it is back |
/// | there are more workers than shards | some have none, and take over when another worker goes |
/// | a recalled shard isn't released | its lease is lost when the grace period ends; the next owner starts when it is dropped, or has expired |
/// | a shard is dropped or released, early or after a loss | it is assigned again after about a second, usually to the same worker |
/// | the program fails at a shard | the worker retries it, and then another worker gets it: see [`Shard`] |
/// | a shard is revoked, or its work is [stuck](super::ShardRequest::hold_at_most) | another worker gets it, if there is one; after `start`, this one takes it again only when the old work has ended |
/// | the runtime of `start` is blocked for a ttl | the worker keeps the shards that it has begun, and leaves all others to the other workers until it runs again |
/// | a request for a subtree above the group waits | it waits until all workers have left, and new workers wait behind it with a warning |
/// | a shard waits 15 s for a call of `next` | the worker leaves the group and logs a warning; it joins again at the next call |
/// | the agent or client stops before [`leave`](Self::leave) | after `start`, the stop recalls the shards, and waits; after `join`, they are lost at once, and those that aren't dropped within 1 s expire |
/// | a new cluster replaces the old cluster | all shards are lost, and the workers join the new cluster |
/// | a quota or a permission refuses a request | `join` or `next` fails, and the worker leaves the group |
#[must_use = "dropping a worker makes it leave its group"]
pub struct ShardWorker {
    context: Arc<WorkerContext>,
}

impl ShardWorker {
    /// Starts the worker's task.
    pub(super) fn spawn(context: Arc<WorkerContext>) -> Self {
        task::spawn(&context);
        Self { context }
    }

    /// Waits until the worker is admitted, or has left. Only for the parts of this project.
    #[doc(hidden)]
    pub fn joined(&self) -> BoxFuture<'_, Result<(), ShardError>> {
        Box::pin(async move {
            let mut state = self.context.state.subscribe();
            let admitted = async { drop(state.wait_for(|state| state.is_admitted).await) };
            let outcome = runtime::select2(admitted, self.context.inbox.closed()).await;
            if let Either::Second(Err(error)) = outcome {
                // A process may end right after this error. Its presence would hold up other workers for a ttl.
                self.leave().await;
                return Err(error);
            }
            Ok(())
        })
    }

    /// See [`ShardRequest::start`](super::ShardRequest::start).
    pub(super) fn start<F, Fut>(context: Arc<WorkerContext>, work: F) -> Result<Arc<Self>, ShardError>
    where
        F: Fn(Arc<Shard>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output: WorkResult + fmt::Debug> + Send,
    {
        let spawner = Spawner::try_current().ok_or_else(|| context.refusal(NO_RUNTIME.to_owned()))?;
        let (worker, work) = (Arc::new(Self::spawn(context)), Arc::new(work));

        let begin = move |shard: Shard| {
            shard.lease().begin_work();
            let (shard, work) = (Arc::new(shard), work.clone());
            Spawner::current().spawn(async move {
                let lease = shard.lease();
                let work = pin!(run_and_log(lease.name(), || work(shard.clone())));
                match runtime::select2(work, runtime::interruption(lease.lost_without_progress())).await {
                    Either::First(result) => shard.handle_return(result.is_err()),
                    // The work is dropped before its end, so it may leave threads behind.
                    Either::Second(()) => lease.leave_to_expire(),
                }
            });
        };
        spawner.spawn(worker.clone().hand_out(begin));
        Ok(worker)
    }

    async fn hand_out(self: Arc<Self>, begin: impl Fn(Shard)) {
        let leases = &self.context.cluster.context;
        loop {
            match runtime::select2(leases.renewer.wait_for_recall(), self.next()).await {
                Either::First(()) => return self.leave_for_stop().await,
                Either::Second(Ok(None)) => return self.leave().await,
                Either::Second(Ok(Some(shard))) => begin(shard),
                Either::Second(Err(error)) => return leases.give_up(self.group(), error.into()),
            }
        }
    }

    /// A worker that has left can't come back. So if its agent goes on after all, the program must learn of its end.
    async fn leave_for_stop(&self) {
        let leases = &self.context.cluster.context;
        self.leave().await;
        if !leases.renewer.is_recalling() || leases.is_stop_called_off().await {
            let detail =
                "the worker has left its group, because its agent has tried to leave the cluster".to_owned();
            leases.give_up(self.group(), ShardError::Stopped { detail }.into());
        }
    }

    /// Waits for the next shard that this worker owns. `None` after [`leave`](Self::leave).
    ///
    /// Call it in a loop, and work on each shard in a task of its own. If a shard waits for 15 s without a call, the worker leaves
    /// the group, so that the others do the work. It joins again at the next call.
    ///
    /// Cancel-safe: no shard is lost if the future is dropped. If several tasks wait, one of them gets the shard.
    ///
    /// # Errors
    /// [`ShardError`] if the worker can't go on: the same in every call. It leaves the group, and recalls its shards.
    pub async fn next(&self) -> Result<Option<Shard>, ShardError> {
        self.context.inbox.take().await
    }

    /// Waits until [`try_next`](Self::try_next) may have a shard, and leaves that with the worker. False after [`leave`](Self::leave).
    /// Only for the Python package.
    #[doc(hidden)]
    pub async fn ready(&self) -> Result<bool, ShardError> {
        self.context.inbox.ready().await
    }

    /// Only for the Python package.
    #[doc(hidden)]
    pub fn try_next(&self) -> Option<Shard> {
        self.context.inbox.try_take()
    }

    /// Leaves the group, and recalls all shards. Waits until each one is released or its grace period has ended. So call it before
    /// you stop the agent or client, and not in a task that still has a shard.
    ///
    /// If the cluster doesn't confirm a release within 10 s, that lease expires instead. May be called more than once; every call
    /// waits for the end. After dropping the future, this continues in the background.
    pub async fn leave(&self) {
        self.context.inbox.close(Ok(()));
        self.context.ended.cancelled().await;
    }

    /// The name of the group.
    #[must_use]
    pub fn group(&self) -> &Name {
        self.context.group.name()
    }

    /// The number of shards in the group.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.context.group.count()
    }

    /// The random id of this worker, as in [`WorkerInfo`].
    #[must_use]
    pub fn id(&self) -> u64 {
        self.context.id
    }

    /// The shard of a key: [`shard_of`](crate::shards::shard_of) with the count of this group.
    #[must_use]
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> u32 {
        self.context.group.shard_of(key.as_ref())
    }

    /// The owner of the key's shard. See [`owner`](Self::owner).
    #[must_use]
    pub fn owner_of(&self, key: impl AsRef<[u8]>) -> Option<WorkerInfo> {
        self.owner(self.shard_of(key))
    }

    /// The owner of the shard, as far as this worker knows. Needs no network. `None` between two owners, if there is no such shard,
    /// and after this worker has left.
    ///
    /// It is a hint for routing, and may be out of date. Only the lease of a [`Shard`] gives the right to work on it.
    #[must_use]
    pub fn owner(&self, shard: u32) -> Option<WorkerInfo> {
        self.context.state.borrow().view.owner(&self.context.group, shard).cloned()
    }

    /// The workers of the group as far as this one knows, the oldest first. Includes this one, and those without shards. Needs no
    /// network. Empty after this worker has left.
    #[must_use]
    pub fn workers(&self) -> Vec<WorkerInfo> {
        self.context.state.borrow().view.workers(&self.context.group).into_iter().cloned().collect()
    }
}

impl Drop for ShardWorker {
    fn drop(&mut self) {
        self.context.inbox.close(Ok(()));
    }
}

impl fmt::Debug for ShardWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardWorker")
            .field("group", self.group())
            .field("count", &self.count())
            .field("id", &self.id())
            .finish_non_exhaustive()
    }
}
