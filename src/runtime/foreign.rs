//! Runs a future of the program so that it can't harm the library's thread.

use std::future::Future;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::tokio_runtime::spawn_blocking;

/// Makes a future and polls it on a thread of its own, where it may block or panic. `None` after a panic. Dropping the result drops
/// that future at its next await.
///
/// Its sockets and timers belong to the current runtime, so they work while the program's own runtime is busy.
pub(crate) async fn run_foreign<F>(make: impl FnOnce() -> F + Send + 'static) -> Option<F::Output>
where
    F: Future<Output: Send + 'static>,
{
    let (stop, runtime) = (CancellationToken::new(), Handle::current());
    let _stop_on_drop = stop.clone().drop_guard();
    spawn_blocking(move || runtime.block_on(stop.run_until_cancelled(make()))).await.ok().flatten()
}
