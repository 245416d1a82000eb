//! [`Lease`]: a lease that Python holds.
//!
//! A close of its agent or client releases it only if that close counts as the program's release: see [`release_at_close`].
//! Before the library has ended it, a close can *stop* it: then it is lost for Python. The end of a block does the same
//! while threads of the block still run: see [`Lease::end_block`].

use std::{
    future::poll_fn,
    mem,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use leasehold::{
    diagnostics::Diagnostic,
    errors::{LossReason, TransferError},
    leases::{Name, TransferTo},
    members::AgentName,
    shards::Shard,
};
use pyo3::prelude::*;
use tokio::sync::{SetOnce, watch};

use crate::{
    call::Call,
    connection::Connection,
    errors::{Failure, lost_by_fork, rejected, to_python},
    handle::duration,
    log,
    process::{ProcessBound, lock},
    reports::WaiterFields,
    waiter_tests::WaiterTests,
};

/// The exit code of work that has failed.
pub(crate) const FAILED: i32 = 1;

#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct Lease {
    shared: ProcessBound<Arc<Shared>>,
    #[pyo3(get)]
    name: String,
    #[pyo3(get)]
    token: u64,
    #[pyo3(get)]
    ttl: f64,
    #[pyo3(get)]
    names: Vec<String>,
    #[pyo3(get)]
    subtrees: Vec<String>,
    #[pyo3(get)]
    shard_index: Option<u32>,
    #[pyo3(get)]
    has_watchdog: bool,
    /// Whether the program has got it. The result of a cancelled acquire is dropped before that.
    is_accepted: AtomicBool,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Ok(shared) = self.shared.get() else { return };
        if !*self.is_accepted.get_mut() || shared.is_given_up.load(Ordering::Acquire) {
            return;
        }

        // Python drops it in a garbage collection or at its exit, while the database may still be open. Dropping the library's
        // lease would free the name of a lease that has ended, and disarm a watchdog.
        let lease = shared.lease();
        lease.expire_if_lost();
        if lease.check().is_err() {
            lease.leave_to_expire();
        }
        if self.has_watchdog {
            mem::forget(shared.clone());
        }
    }
}

struct Shared {
    /// A failed transfer replaces it with an equal lease.
    lease: Mutex<Arc<leasehold::Lease>>,
    /// Locked during a transfer.
    transfer: tokio::sync::Mutex<()>,
    /// Whether the holder has released or transferred the lease, even if it was lost before.
    is_given_up: AtomicBool,
    /// Why the lease is stopped.
    stopped: SetOnce<LossReason>,
    /// How many executor calls run under its block: see `leasehold/_block_threads.py`.
    threads: watch::Sender<usize>,
    /// Whether its block has ended before those threads. Then only their end releases it.
    is_kept_for_threads: AtomicBool,
    /// The shard that the lease is for. Dropping it releases the lease.
    shard: Option<Shard>,
    /// `None` unless a function of Python chooses the waiters to yield to.
    waiter_tests: Option<WaiterTests>,
    /// Renews the lease, so it must not close before the lease ends.
    connection: Connection,
}

impl Shared {
    fn lease(&self) -> Arc<leasehold::Lease> {
        lock(&self.lease).clone()
    }

    fn check_not_stopped(&self) -> Result<(), Failure> {
        let Some(reason) = self.stopped.get() else { return Ok(()) };
        let (lease, reason) = (self.lease(), Box::new(reason.clone()));
        Err(Failure::Stopped { name: lease.name().clone(), token: lease.token(), reason })
    }

    fn check(&self) -> Result<(), Failure> {
        self.check_not_stopped()?;
        Ok(self.lease().check()?)
    }

    /// Returns whether the lease was valid. If it has ended before, that reason stays.
    fn stop(&self) -> bool {
        let is_valid = self.lease().check().is_ok();
        if is_valid {
            let _was_stopped = self.stopped.set(self.connection.loss_at_close());
        }
        is_valid
    }

    /// Keeps the name for work that a close may have missed, and says why the next holder has to wait.
    fn leave_to_expire_if_closing(&self, cause: &str) {
        if self.connection.is_closing() && self.stop() {
            let lease = self.lease();
            lease.leave_to_expire();
            tracing::warn!(
                target: "leasehold",
                "the lease on {:?} is left to expire, because {cause}, so the next holder waits for up to {:?}; end the work \
                 under a lease before you close its agent or client",
                lease.name(),
                lease.ttl()
            );
        }
    }

    fn has_threads(&self) -> bool {
        *self.threads.borrow() > 0 || self.is_kept_for_threads.load(Ordering::Acquire)
    }

    /// After an exception, the calls are the block's own work, which keeps the name for as long as it takes. After a normal end they
    /// may belong to a task that is meant to run for ever.
    async fn release_after_threads(&self, exit_code: i32, has_raised: bool, patience: Duration) {
        let mut threads = self.threads.subscribe();
        let mut ended = pin!(async { drop(threads.wait_for(|count| *count == 0).await) });

        #[expect(clippy::disallowed_methods, reason = "decides only when the renewals end")]
        let is_late = tokio::time::timeout(patience, ended.as_mut()).await.is_err();
        if is_late {
            let lease = self.lease();
            tracing::warn!(
                target: "leasehold",
                "the lease on {:?} {}, because an executor call that began in its block still runs {patience:?} after the end \
                 of that block; let the call end when `lease.check()` fails, or start its task outside the block",
                lease.name(),
                if has_raised { "stays held" } else { "is left to expire" }
            );
            // Then the release only disarms a watchdog.
            if has_raised { ended.await } else { lease.leave_to_expire() }
        }

        // Nobody waits for this release. Without an answer, it goes on in the background.
        let _transfer = self.transfer.lock().await;
        let _unconfirmed = self.lease().release_with_exit_code(exit_code).await;
    }

    /// Waits for an event of the library's lease, or until the lease is stopped. A transfer ends that lease for a moment, so the wait
    /// goes on with the lease that a failed transfer returns.
    async fn wait_for<F: Future>(&self, event: impl Fn(Arc<leasehold::Lease>) -> F) {
        loop {
            let lease = self.lease();
            self.until_stopped(event(lease.clone())).await;
            let _transfer = self.transfer.lock().await;
            if Arc::ptr_eq(&lease, &self.lease()) {
                return;
            }
        }
    }

    async fn ended(&self) {
        self.wait_for(|lease| async move { lease.lost().await }).await;
    }

    /// Waits for the future, or until the lease is stopped.
    async fn until_stopped(&self, future: impl Future) {
        let (mut future, mut stopped) = (pin!(future), pin!(self.stopped.wait()));
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(_) => Poll::Ready(()),
            Poll::Pending => stopped.as_mut().poll(context).map(drop),
        })
        .await;
    }
}

/// Stops the leases whose only user closes their agent or client. The returned function begins their releases, as those of failed
/// work. Call it on the runtime, before the library's stop. A forked child leaves the leases of its parent alone.
pub(crate) fn release_at_close(leases: &[Bound<'_, Lease>]) -> impl FnOnce() + Send + use<> {
    let own = leases.iter().filter_map(|lease| lease.get().shared.get().ok());
    // A thread of a block is a user, even if it has never touched the lease.
    let own: Vec<_> = own.filter(|shared| !shared.has_threads()).cloned().collect();
    for shared in &own {
        shared.stop();
    }

    move || {
        for shared in own {
            // The first poll queues the release, so all of them go in batches. The stop waits for the answers.
            let lease = shared.lease();
            let _ = pin!(lease.release_with_exit_code(FAILED)).poll(&mut Context::from_waker(Waker::noop()));
        }
    }
}

impl Lease {
    pub(crate) fn new(
        lease: leasehold::Lease,
        connection: Connection,
        waiter_tests: Option<WaiterTests>,
    ) -> Self {
        Self::from_parts(Arc::new(lease), None, connection, waiter_tests)
    }

    pub(crate) fn of_shard(shard: Shard, connection: Connection) -> Self {
        Self::from_parts(shard.lease().clone(), Some(shard), connection, None)
    }

    fn from_parts(
        lease: Arc<leasehold::Lease>,
        shard: Option<Shard>,
        connection: Connection,
        waiter_tests: Option<WaiterTests>,
    ) -> Self {
        let texts = |names: Vec<Name>| names.iter().map(Name::to_string).collect();
        Self {
            name: lease.name().to_string(),
            token: lease.token().get(),
            ttl: lease.ttl().as_secs_f64(),
            names: texts(lease.names()),
            subtrees: texts(lease.subtrees()),
            shard_index: shard.as_ref().map(Shard::index),
            has_watchdog: lease.has_watchdog(),
            is_accepted: AtomicBool::new(false),
            shared: ProcessBound::new(Arc::new(Shared {
                lease: Mutex::new(lease),
                transfer: tokio::sync::Mutex::default(),
                is_given_up: AtomicBool::new(false),
                stopped: SetOnce::new(),
                threads: watch::Sender::new(0),
                is_kept_for_threads: AtomicBool::new(false),
                shard,
                waiter_tests,
                connection,
            })),
        }
    }

    /// Whether threads of its block keep the name.
    pub(crate) fn has_threads(&self) -> bool {
        self.shared.get().is_ok_and(|shared| shared.has_threads())
    }

    fn shared(&self, py: Python<'_>) -> PyResult<&Arc<Shared>> {
        self.shared.get().map_err(|parent| lost_by_fork(py, &self.name, self.token, parent))
    }
}

#[pymethods]
impl Lease {
    fn check(&self, py: Python<'_>) -> PyResult<()> {
        self.shared(py)?.check().map_err(|loss| loss.into_python(py))
    }

    /// Whether the lease can never be valid again. It can after a transfer that fails.
    fn has_ended(&self) -> bool {
        self.shared.get().map_or(true, |shared| {
            shared.transfer.try_lock().is_ok_and(|_no_transfer| shared.check().is_err())
        })
    }

    /// Hands a new lease to the program. Releases it instead if its agent or client is closing, because no work has begun.
    fn accept(&self, py: Python<'_>) -> PyResult<()> {
        self.is_accepted.store(true, Ordering::Release);
        let connection = &self.shared(py)?.connection;
        if connection.is_closing() {
            self.release(py, FAILED)?;
        }
        connection.check_open(py)
    }

    /// Stops the lease if its agent or client is closing, so that each check fails. Returns whether it is closing.
    fn stop_if_closing(&self) -> bool {
        let Ok(shared) = self.shared.get() else { return false };
        let is_closing = shared.connection.is_closing();
        if is_closing {
            shared.stop();
        }
        is_closing
    }

    /// For a new user of the lease, whom a close may have missed.
    fn leave_to_expire_if_closing(&self, py: Python<'_>) -> PyResult<()> {
        let Ok(shared) = self.shared.get() else { return Ok(()) };
        let cause = "a thread has read its token or entered a block of it during the close";
        log::with_messages(py, || shared.leave_to_expire_if_closing(cause))
    }

    /// Ends a lease whose block will never end. That block closes no database either, so a watchdog stays armed, and a lease that
    /// is lost without a revocation is left to expire.
    pub(crate) fn abandon(&self, py: Python<'_>) -> PyResult<()> {
        if !self.has_watchdog && !self.has_threads() {
            self.shared(py)?.lease().expire_if_lost();
            return self.release(py, FAILED).map(drop);
        }
        self.shared(py)?.lease().leave_to_expire();
        Ok(())
    }

    fn add_thread(&self) {
        if let Ok(shared) = self.shared.get() {
            shared.threads.send_modify(|count| *count += 1);
        }
    }

    fn remove_thread(&self) {
        if let Ok(shared) = self.shared.get() {
            shared.threads.send_modify(|count| *count = count.saturating_sub(1));
        }
    }

    /// As `release`. But while threads of the block run, it only stops the lease, and returns at once. The name and the watchdog
    /// stay until those threads have ended; with the exit code 0, for at most `patience` seconds.
    fn end_block(&self, py: Python<'_>, exit_code: i32, patience: f64) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        let patience = duration(patience)?;
        if !shared.has_threads() || shared.is_given_up.swap(true, Ordering::AcqRel) {
            return self.release(py, exit_code);
        }

        let has_raised = exit_code != 0;
        let outcome = shared.check();
        let exit_code = if outcome.is_err() && exit_code == 0 { FAILED } else { exit_code };
        let reason = shared.lease().check().map_or_else(|lost| lost.reason, |()| LossReason::Released);
        let _was_stopped = shared.stopped.set(reason);
        shared.is_kept_for_threads.store(true, Ordering::Release);

        Call::start_to_finish(py, async move {
            shared.release_after_threads(exit_code, has_raised, patience).await;
            Ok::<_, Failure>(())
        })?;
        Call::begin_here(py, async move { outcome })
    }

    #[getter]
    fn is_given_up(&self) -> bool {
        self.shared.get().is_ok_and(|shared| shared.is_given_up.load(Ordering::Acquire))
    }

    fn remaining(&self) -> f64 {
        let running = self.shared.get().ok().filter(|shared| !shared.stopped.initialized());
        running.map_or(0.0, |shared| shared.lease().remaining().as_secs_f64())
    }

    /// Returns when the lease has ended.
    fn lost(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        Call::start(py, async move {
            shared.ended().await;
            Ok::<_, leasehold::Error>(())
        })
    }

    /// Whether the lease must be given back. A forked child has none.
    fn is_recalled(&self) -> bool {
        self.shared.get().map_or(true, |shared| {
            let is_recalled =
                shared.shard.as_ref().map_or_else(|| shared.lease().is_recalled(), Shard::is_recalled);
            is_recalled || shared.stopped.initialized()
        })
    }

    /// Returns when it must.
    fn recalled(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        Call::start(py, async move {
            match &shared.shard {
                Some(shard) => shared.until_stopped(shard.recalled()).await,
                None => shared.wait_for(|lease| async move { lease.recalled().await }).await,
            }
            Ok::<_, leasehold::Error>(())
        })
    }

    /// Returns the next waiter that Python must test, or `None` when the lease has ended.
    fn next_waiter(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        Call::start(py, async move {
            let Some(tests) = &shared.waiter_tests else { return Ok::<_, leasehold::Error>(None) };
            let next = {
                let mut waiter = pin!(tests.next());
                let mut ended = pin!(shared.ended());
                poll_fn(|context| match ended.as_mut().poll(context) {
                    Poll::Ready(()) => Poll::Ready(None),
                    Poll::Pending => waiter.as_mut().poll(context),
                })
                .await
            };
            if next.is_none() {
                tests.close().await;
            }
            Ok(next.map(WaiterFields::from))
        })
    }

    /// Says whether the lease yields to the last waiter of `next_waiter`.
    fn answer_waiter(&self, py: Python<'_>, fits: bool) -> PyResult<()> {
        if let Some(tests) = &self.shared(py)?.waiter_tests {
            tests.answer(fits);
        }
        Ok(())
    }

    fn renew(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        Call::start(py, async move {
            shared.check_not_stopped()?;
            Ok::<_, Failure>(shared.lease().renew().await?)
        })
    }

    /// Transfers the lease to a waiter. Returns false if there is no such waiter. Then this lease is valid again.
    fn transfer(&self, py: Python<'_>, to: Option<String>) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        // Refused here, because Python releases the lease after any error of the call.
        if shared.shard.is_some() {
            return Err(rejected(
                Diagnostic::of("a shard can't be transferred, because its group chooses the next owner")
                    .help("release it instead"),
            ));
        }
        if self.names.len() != 1 || !self.subtrees.is_empty() {
            return Err(rejected(
                Diagnostic::of(
                    "a lease on a set can't be transferred, because a waiter may need other names",
                )
                .help("it is still valid, so release it instead"),
            ));
        }
        let to = to.map(AgentName::new).transpose().map_err(|error| to_python(py, error.into()))?;
        let to = to.map_or(TransferTo::First, TransferTo::Agent);
        Call::begin_here(py, async move {
            let _transfer = shared.transfer.lock().await;
            shared.check_not_stopped()?;
            match shared.lease().transfer_shared(to).await {
                Err(TransferError::NoSuchWaiter { lease, .. }) => {
                    *lock(&shared.lease) = Arc::new(*lease);
                    shared.leave_to_expire_if_closing(
                        "a transfer has returned it to its holder during the close",
                    );
                    Ok(false)
                }
                Err(error) if shared.lease().has_watchdog() => Err(error.into()),
                ended => {
                    shared.is_given_up.store(true, Ordering::Release);
                    ended.map(|_| true).map_err(Failure::from)
                }
            }
        })
    }

    /// Ends the lease now, or after a transfer that is under way. The release finishes whatever happens to the call,
    /// which raises `LeaseLost` if the lease was lost before.
    pub(crate) fn release(&self, py: Python<'_>, exit_code: i32) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        shared.is_given_up.store(true, Ordering::Release);
        Call::begin_here(py, async move {
            // The end of its block was the release, and releasing again does nothing.
            if shared.is_kept_for_threads.load(Ordering::Acquire) {
                return Ok(());
            }

            let _transfer = shared.transfer.lock().await;
            let exit_code = if shared.stopped.initialized() && exit_code == 0 { FAILED } else { exit_code };
            let released = shared.lease().release_with_exit_code(exit_code).await;
            shared.check_not_stopped()?;
            match (released, shared.lease().check()) {
                // More important than a missing answer: the work was not protected until its end.
                (_, Err(lost)) if lost.reason != LossReason::Released => Err(Failure::from(lost)),
                (released, _) => released.map(drop).map_err(Failure::from),
            }
        })
    }
}
