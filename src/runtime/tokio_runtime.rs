//! The tokio runtime, and the random number generator of the operating system.

use std::{
    future::Future,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rand::Rng as _;
use tokio::runtime::Handle;

use super::BoxFuture;
pub(crate) use super::task_output::Task;

#[cfg(feature = "chaos")]
#[expect(clippy::disallowed_methods, reason = "the library spawns here")]
pub(crate) fn spawn<F>(future: F) -> Task<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    Task::new(|output| tokio::spawn(boxed(futures_util::FutureExt::map(future, |it| drop(output.send(it))))))
}

/// Boxes a future that is spawned. Otherwise the compiler would copy tokio's code for tasks for each one.
pub(super) fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(future)
}

/// Spawns tasks on one runtime, from any thread. A lease can be dropped on a thread without a runtime.
#[derive(Debug, Clone)]
pub(crate) struct Spawner(Handle);

impl Spawner {
    /// Spawns on the current runtime.
    pub(crate) fn current() -> Self {
        Self(Handle::current())
    }

    /// Spawns on the current runtime. `None` if there is none.
    pub(crate) fn try_current() -> Option<Self> {
        Handle::try_current().ok().map(Self)
    }

    /// Spawns a task. If the runtime has shut down, the task is dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// Not generic, so it is compiled once.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        self.0.spawn(task);
    }

    /// Whether the runtime has begun to drop its tasks.
    pub(crate) fn is_shutting_down(&self) -> bool {
        // tokio has no getter for this. But from then on, `spawn` ends each task before it returns.
        let probe = self.0.spawn(std::future::pending::<()>());
        let is_refused = probe.is_finished();
        probe.abort();
        is_refused
    }
}

/// Runs blocking work, such as file access, on a thread of its own.
#[expect(clippy::disallowed_methods, reason = "the library spawns here")]
pub(crate) fn spawn_blocking<F, T>(work: F) -> Task<T>
where
    F: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    Task::new(|output| {
        let work: Box<dyn FnOnce() + Send> = Box::new(|| drop(output.send(work())));
        tokio::task::spawn_blocking(work)
    })
}

/// Sleeps. On Linux, the timer stops while the machine is suspended, so read the [`Clock`](crate::time::Clock)
/// again afterwards.
#[expect(clippy::disallowed_methods, reason = "the library sleeps here")]
pub(crate) async fn sleep(span: Duration) {
    tokio::time::sleep(span).await;
}

/// The time of the wall clock since 1970.
#[expect(clippy::disallowed_methods, reason = "the library reads the wall clock here")]
pub(crate) fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// By how many seconds this machine's local time is ahead of UTC at that time.
#[cfg(feature = "cron")]
pub(crate) fn local_offset_at(time: chrono::DateTime<chrono::Utc>) -> i32 {
    time.with_timezone(&chrono::Local).offset().local_minus_utc()
}

#[expect(clippy::disallowed_methods, reason = "the library draws random numbers here")]
pub(crate) fn random_u128() -> u128 {
    let mut bytes = [0; 16];
    rand::rng().fill_bytes(&mut bytes);
    u128::from_le_bytes(bytes)
}

#[expect(clippy::disallowed_methods, reason = "the library draws random numbers here")]
pub(crate) fn random_u64() -> u64 {
    rand::rng().next_u64()
}
