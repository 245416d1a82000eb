//! [`Lease`]: a lease that Python holds.
//!
//! A close of its agent or client *stops* it: then it is lost for Python, although the library may still renew it (`closing.rs`). The
//! end of a block does the same while executor calls of the block still run: see [`Lease::end_block`].

use std::{
    mem,
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use leasehold::{
    diagnostics::Diagnostic,
    errors::{LossReason, TransferError},
    leases::{Name, TransferTo},
    loops,
    members::AgentName,
    select::{Either, select2},
    shards::Shard,
};
use pyo3::prelude::*;
use tokio::sync::{SetOnce, watch};

use crate::{
    call::Call,
    closing::Caller,
    connection::Connection,
    errors::{Failure, lost_by_fork, rejected, to_python},
    handle::duration,
    process::{Process, ProcessBound, lock},
    reports::WaiterFields,
    terms::TermEnd,
    waiter_tests::WaiterTests,
};

/// The exit code of work that has failed.
pub(crate) const FAILED: Option<i32> = Some(1);

/// Without an exit code, the library decides.
fn is_failure(exit_code: Option<i32>) -> bool {
    exit_code.is_some_and(|code| code != 0)
}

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
    /// The start of a job's slot: seconds since 1970, the offset from UTC in seconds, and the zone.
    #[pyo3(get)]
    slot: Option<(i64, i32, String)>,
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
        let is_kept_by_close =
            shared.connection.is_closing() && shared.block().is_none() && !shared.is_shard();
        if shared.check().is_err() && !is_kept_by_close {
            shared.leave_to_expire();
        }
        if self.has_watchdog {
            mem::forget(shared.clone());
        }
    }
}

pub(crate) struct Shared {
    /// A failed transfer replaces it with an equal lease.
    lease: Mutex<Arc<leasehold::Lease>>,
    /// Locked during a transfer.
    transfer: tokio::sync::Mutex<()>,
    /// Whether the holder has released or transferred the lease, even if it was lost before.
    is_given_up: AtomicBool,
    /// Why the lease is stopped.
    stopped: SetOnce<LossReason>,
    /// Who has entered its first block.
    block: OnceLock<Caller>,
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

impl Drop for Shared {
    fn drop(&mut self) {
        self.connection.closable().remove(self);
    }
}

impl Shared {
    pub(crate) fn lease(&self) -> Arc<leasehold::Lease> {
        lock(&self.lease).clone()
    }

    pub(crate) fn block(&self) -> Option<Caller> {
        self.block.get().copied()
    }

    pub(crate) fn is_shard(&self) -> bool {
        self.shard.is_some()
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

    /// Makes `check` fail, unless a shard's grace period does that. Ends the renewals if there is no block, and then returns the time
    /// until the lease expires.
    pub(crate) fn handle_close(&self) -> Option<Duration> {
        if self.is_shard() {
            return None;
        }

        // If it has ended before, that reason stays.
        let lease = self.lease();
        let reason = self.connection.closable().loss_at_close();
        if lease.check().is_ok() {
            let _was_stopped = self.stopped.set(reason.clone());
        }
        if self.block().is_some() { None } else { Some(lease.withdraw(reason)) }
    }

    pub(crate) fn leave_to_expire(&self) {
        self.connection.closable().remove(self);
        self.lease().leave_to_expire();
    }

    /// See [`Lease::release`].
    pub(crate) fn release(self: Arc<Self>, py: Python<'_>, exit_code: Option<i32>) -> PyResult<Call> {
        self.is_given_up.store(true, Ordering::Release);
        Call::begin_here(py, async move {
            // The end of its block was the release, and releasing again does nothing.
            if self.is_kept_for_threads.load(Ordering::Acquire) {
                return Ok(());
            }

            self.connection.closable().remove(&self);
            let _transfer = self.transfer.lock().await;
            let exit_code =
                if self.stopped.initialized() && !is_failure(exit_code) { FAILED } else { exit_code };
            let released = self.lease().release_with(exit_code).await;
            self.check_not_stopped()?;
            match (released, self.lease().check()) {
                // More important than a missing answer: the work was not protected until its end.
                (_, Err(lost)) if lost.reason != LossReason::Released => Err(Failure::from(lost)),
                (released, _) => released.map(drop).map_err(Failure::from),
            }
        })
    }

    fn has_threads(&self) -> bool {
        *self.threads.borrow() > 0 || self.is_kept_for_threads.load(Ordering::Acquire)
    }

    /// After an exception, the calls are the block's own work, which keeps the name for as long as it takes. After a normal end they
    /// may belong to a task that is meant to run for ever.
    async fn release_after_threads(&self, exit_code: Option<i32>, has_raised: bool, patience: Duration) {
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
        self.connection.closable().remove(self);
        let _transfer = self.transfer.lock().await;
        let _unconfirmed = self.lease().release_with(exit_code).await;
    }

    /// Waits for an event of the library's lease, or until the lease is stopped. A transfer ends that lease for a moment, so the wait
    /// goes on with the lease that a failed transfer returns.
    async fn wait_for<F: Future>(&self, event: impl Fn(Arc<leasehold::Lease>) -> F) {
        loop {
            let lease = self.lease();
            select2(event(lease.clone()), self.stopped.wait()).await;
            let _transfer = self.transfer.lock().await;
            if Arc::ptr_eq(&lease, &self.lease()) {
                return;
            }
        }
    }

    async fn ended(&self) {
        self.wait_for(|lease| async move { lease.lost().await }).await;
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
            slot: lease.slot().map(|slot| {
                let zone = slot.time_zone().iana_name().unwrap_or("UTC").to_owned();
                (slot.timestamp().as_second(), slot.offset().seconds(), zone)
            }),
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
                block: OnceLock::new(),
                threads: watch::Sender::new(0),
                is_kept_for_threads: AtomicBool::new(false),
                shard,
                waiter_tests,
                connection,
            })),
        }
    }

    /// For a grant that the program has not got.
    pub(crate) fn cancel_grant(self) -> Option<impl Future<Output = ()>> {
        Some(self.shared.get().ok()?.lease().cancel_grant())
    }

    pub(crate) fn is_job(&self) -> bool {
        self.slot.is_some()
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
        let shared = self.shared(py)?;
        shared.connection.closable().add(shared);
        if shared.connection.is_closing() {
            self.release(py, FAILED)?;
        }
        shared.connection.check_open(py)
    }

    /// From now on, a close lets the renewals go on until the lease is given up.
    fn begin_block(&self, py: Python<'_>, caller: Caller) -> PyResult<()> {
        self.shared(py)?.block.get_or_init(|| caller);
        Ok(())
    }

    /// Ends a lease whose block will never end. That block closes no database either, so a watchdog stays armed, and a lease that
    /// is lost without a revocation is left to expire.
    pub(crate) fn abandon(&self, py: Python<'_>) -> PyResult<()> {
        let shared = self.shared(py)?;
        if self.has_watchdog || self.has_threads() {
            shared.leave_to_expire();
            return Ok(());
        }
        shared.lease().expire_if_lost();
        self.release(py, FAILED).map(drop)
    }

    /// Asks the work to end. The lease stays valid.
    fn recall(&self) {
        if let Ok(shared) = self.shared.get() {
            shared.lease().recall();
        }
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
    /// stay until those threads have ended; unless the block `has_raised`, for at most `patience` seconds.
    fn end_block(
        &self,
        py: Python<'_>,
        exit_code: Option<i32>,
        has_raised: bool,
        patience: f64,
    ) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        let patience = duration(patience)?;
        if !shared.has_threads() || shared.is_given_up.swap(true, Ordering::AcqRel) {
            return self.release(py, exit_code);
        }

        let outcome = shared.check();
        let exit_code = if outcome.is_err() && !is_failure(exit_code) { FAILED } else { exit_code };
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

    /// Makes `next_events` return this key if the lease ends before the program gives it up.
    fn notify_loss(&self, py: Python<'_>, key: u64) -> PyResult<()> {
        let (shared, process) = (self.shared(py)?.clone(), Process::current(py)?);
        // Boxed for the same reason as the task of a `Call`.
        process.runtime.spawn(Box::pin(async move {
            shared.ended().await;
            if !shared.is_given_up.load(Ordering::Acquire) {
                process.events.add_ended(key);
            }
        }));
        Ok(())
    }

    /// Whether the lease must be given back. A forked child has none.
    fn is_recalled(&self) -> bool {
        self.shared.get().map_or(true, |shared| {
            let is_recalled =
                shared.shard.as_ref().map_or_else(|| shared.lease().is_recalled(), Shard::is_recalled);
            is_recalled || shared.stopped.initialized()
        })
    }

    /// Returns when it must. Only `is_recalled` counts as telling the program.
    fn recalled(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        Call::start(py, async move {
            match &shared.shard {
                Some(shard) => drop(select2(shard.recalled(), shared.stopped.wait()).await),
                None => shared.wait_for(|lease| async move { lease.wait_for_recall().await }).await,
            }
            Ok::<_, leasehold::Error>(())
        })
    }

    /// Whether `hold_at_most` has ended it, so its work has had its grace period.
    fn is_stuck(&self) -> bool {
        let loss = self.shared.get().ok().and_then(|shared| shared.lease().check().err());
        loss.is_some_and(|lost| matches!(lost.reason, LossReason::NoProgress { .. }))
    }

    /// The work of a loop runs from now on.
    fn begin_work(&self, py: Python<'_>) -> PyResult<()> {
        self.shared(py)?.lease().begin_work();
        Ok(())
    }

    /// Returns how the term has ended. Its work counts as running until its executor calls have ended, too.
    fn end_work(&self, py: Python<'_>, has_error: bool) -> PyResult<TermEnd> {
        let shared = self.shared(py)?.clone();
        let end = match loops::TermEnd::of(&shared.lease(), has_error) {
            // For Python, a close has ended the lease.
            loops::TermEnd::Returned if shared.stopped.initialized() && !self.is_given_up() => {
                loops::TermEnd::Recalled
            }
            end => end,
        };

        Call::begin_here(py, async move {
            drop(shared.threads.subscribe().wait_for(|count| *count == 0).await);
            shared.lease().end_work();
            Ok::<_, Failure>(())
        })?;
        Ok(TermEnd(end))
    }

    /// Returns the next waiter that Python must test, or `None` when the lease has ended.
    fn next_waiter(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        Call::start(py, async move {
            let Some(tests) = &shared.waiter_tests else { return Ok::<_, leasehold::Error>(None) };
            let next = match select2(shared.ended(), tests.next()).await {
                Either::First(()) => None,
                Either::Second(waiter) => waiter,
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
                    if shared.connection.is_closing() {
                        shared.handle_close();
                    }
                    Ok(false)
                }
                Err(error) if shared.lease().has_watchdog() => Err(error.into()),
                ended => {
                    shared.is_given_up.store(true, Ordering::Release);
                    shared.connection.closable().remove(&shared);
                    ended.map(|_| true).map_err(Failure::from)
                }
            }
        })
    }

    /// Ends the lease now, or after a transfer that is under way. The release finishes whatever happens to the call,
    /// which raises `LeaseLost` if the lease was lost before.
    pub(crate) fn release(&self, py: Python<'_>, exit_code: Option<i32>) -> PyResult<Call> {
        self.shared(py)?.clone().release(py, exit_code)
    }
}
