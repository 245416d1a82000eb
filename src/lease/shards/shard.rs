//! [`Shard`]: a lease that its worker may be asked to give back.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    thread,
};

use futures_util::FutureExt as _;
use tokio_util::sync::CancellationToken;

use crate::{
    error::ReleaseError,
    lease::{Lease, NO_EXIT_CODE, Released},
    runtime,
};

/// The exit code of a shard that is dropped, after an error or after a batch. The Python package uses it, too.
pub(super) const DROPPED: i32 = NO_EXIT_CODE;
/// The exit code of a shard that is dropped by a panic.
const PANICKED: i32 = 101;

/// A shard that this worker owns: its index and its lease. Returned by [`ShardWorker::next`](crate::shards::ShardWorker::next).
///
/// Work on it until it is [`recalled`](Self::recalled). Then finish within the
/// [grace period](crate::shards::ShardRequest::grace_period), and release it. The next owner starts only after that.
///
/// *Dropping* a shard releases it in the background, also for clones of its [`lease`](Self::lease). If it was not recalled, the group
/// assigns it again after a second, usually to the same worker. If the program keeps dropping it, as after `?`, while other workers
/// keep their shards, it goes to another worker. After a panic, or a [release with an exit code](Lease::release_with_exit_code), it
/// has [failed](#failures-and-backoff) for certain.
///
/// # Failures and backoff
///
/// Repeatedly dropping a shard counts as a failure if another worker keeps its shards, or if there are more workers than shards.
/// It doesn't count at a substitute: a worker that has taken over the failed shard. [`release`](Self::release) counts only if
/// this worker keeps ending all of its shards while another worker keeps some. So a program can give each shard back after a
/// batch, and gets it again after a second. Only panics and exit codes can leave a shard without an owner for longer.
///
/// The worker retries a failed shard after 1 s, and then after 2 s. After the third failure in a row:
///
/// | the shard fails | result |
/// | --- | --- |
/// | at this worker | The worker with the fewest shards gets it. The first worker retries it after a backoff. |
/// | at this worker, as all of its shards do | The others divide its share evenly. After each backoff, it tries one shard. It gets its share back when that shard has worked for twice as long as its last failed attempt, plus 2 s. |
/// | at every worker | It has no owner during the backoff. No other shard moves, so the workers' numbers of working shards can differ by more than one. |
///
/// The backoff begins at 4 s. It doubles up to 5 minutes, or up to 1 minute while no other worker has the shard. A shard that has
/// worked for 3 minutes begins again with 1 s. A worker that restarts forgets its failures.
#[must_use = "dropping a shard releases it; keep it in a variable while the work runs"]
pub struct Shard {
    index: u32,
    lease: Arc<Lease>,
    recall: CancellationToken,
    /// The exit code for its drop, once the work of [`start`](crate::shards::ShardRequest::start) has returned.
    exit_code: OnceLock<i32>,
}

impl Shard {
    pub(super) fn new(index: u32, lease: Arc<Lease>, recall: CancellationToken) -> Self {
        Self { index, lease, recall, exit_code: OnceLock::new() }
    }

    /// Asks the threads and tasks of the work to end. The last of them releases the shard.
    pub(super) fn handle_return(&self, has_failed: bool) {
        self.exit_code.get_or_init(|| has_failed.into());
        self.lease.recall();
    }

    /// The index of the shard, from 0.
    #[must_use]
    pub fn index(&self) -> u32 {
        self.index
    }

    /// The lease on `GROUP/shards/INDEX`. [`check`](Lease::check) it before each write, and send its [`token`](Lease::token) with the
    /// write. It stays valid after a recall, until the release or the end of the grace period.
    #[must_use]
    pub fn lease(&self) -> &Arc<Lease> {
        &self.lease
    }

    /// Whether to stop working on the shard: the worker is asked to give it back, or the lease has ended. Never false again.
    #[must_use]
    pub fn is_recalled(&self) -> bool {
        self.recall.is_cancelled() || self.lease.is_recalled()
    }

    /// Resolves when [`is_recalled`](Self::is_recalled) becomes true. Cancel-safe; any number of tasks may wait.
    pub async fn recalled(&self) {
        runtime::select2(self.recall.cancelled(), self.lease.recalled()).await;
    }

    /// Gives the shard back, and waits until that is committed. The lease ends at the first poll. Cancel-safe: after dropping the
    /// future, the release continues in the background.
    ///
    /// # Errors
    /// See [`Lease::release`].
    pub async fn release(&self) -> Result<Released, ReleaseError> {
        self.lease.release_shared().await
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        let exit_code = match self.exit_code.get() {
            Some(exit_code) => *exit_code,
            None if self.is_recalled() => 0,
            None if thread::panicking() => PANICKED,
            None => DROPPED,
        };

        // The first poll ends the lease, and begins the release in the background.
        drop(self.lease.release_with(Some(exit_code)).now_or_never());
        self.lease.end_work();
    }
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard")
            .field("name", self.lease.name())
            .field("token", &self.lease.token())
            .field("is_recalled", &self.is_recalled())
            .finish_non_exhaustive()
    }
}
