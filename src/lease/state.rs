//! [`LeaseState`]: whether a lease is still valid. The [`Lease`](crate::Lease) and the renewer share it.
//!
//! [`HolderExpiry`] decides this, behind a mutex. But [`check`](LeaseState::check) is called before every guarded
//! write. So for a valid lease it takes no lock: it reads the clock once and compares it with two atomic values. Only
//! if these say that the lease has ended, `check` locks the mutex and asks `HolderExpiry`. So a lease ends once, with
//! one reason (rule L10).
//!
//! # Why the atomic values are safe
//!
//! - `deadline` is a copy of the deadline in `HolderExpiry`. It is written under the lock, and only grows. `check`
//!   reads it *after* the clock. An old value is too small, and then `HolderExpiry` decides.
//! - When the lease ends, `deadline` becomes [`ENDED`] for ever, and no reading of the clock is before that. A thread
//!   that read the old value just before may see a release or a revocation a moment late, but never a deadline.
//! - `latest` is the latest reading of the clock that a thread has published. `check` reads it *before* the clock, so
//!   a smaller reading afterwards means that the clock went back. (With a `fetch_max` after the reading, two threads
//!   that overtake each other would look like a clock that went back.)

use std::{
    mem::DropGuard,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::Notify;

use self::watchdog::Watchdog;
pub(crate) use self::watchdog::{Watchdogs, check_watchdog_ttl, watchdog_timer};
use super::{hold_limit::Progress, yielding::Yielding};
use crate::{
    expiry::holder::{HolderExpiry, LossReason},
    runtime::{self, BoxFuture, Either, clock::Clock, injected_bug::injected},
    types::Moment,
};

/// The longest sleep. While the machine is suspended, the clock goes on but timers don't. So a loss is noticed at
/// most this long after the machine has resumed.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// The deadline of a lease that has ended.
const ENDED: u64 = 0;

/// The state of a lease or of a write guard. See the module's documentation.
pub(crate) struct LeaseState {
    clock: Arc<dyn Clock>,
    /// In nanoseconds; [`ENDED`] after the end.
    deadline: AtomicU64,
    /// The latest reading of the clock, in nanoseconds.
    latest: AtomicU64,
    inner: Mutex<Inner>,
}

struct Inner {
    expiry: HolderExpiry,
    /// `None` until there is one, because most leases have none.
    observers: Option<Arc<Observers>>,
}

#[derive(Default)]
struct Observers {
    /// Notifies the tasks that wait for the end.
    ended: Notify,
    watchdog: Option<Box<Mutex<Watchdog>>>,
    yielding: OnceLock<Arc<Yielding>>,
    progress: OnceLock<Arc<Progress>>,
    /// See [`LeaseState::guard`].
    has_dropped_work: AtomicBool,
    /// Whether the work of a loop runs under the lease. Its end also notifies `ended`.
    has_work: AtomicBool,
}

impl LeaseState {
    /// `expiry` must use readings of this clock.
    pub(crate) fn new(clock: Arc<dyn Clock>, expiry: HolderExpiry) -> Self {
        Self::with_observers(clock, expiry, None)
    }

    fn with_observers(
        clock: Arc<dyn Clock>,
        expiry: HolderExpiry,
        observers: Option<Arc<Observers>>,
    ) -> Self {
        let state = Self {
            clock,
            deadline: AtomicU64::new(deadline_of(&expiry)),
            latest: AtomicU64::new(expiry.latest_reading().as_nanos()),
            inner: Mutex::new(Inner { expiry, observers }),
        };
        // If the clock went back since the request was sent, the lease ends now. A check after the clock has caught up
        // would not notice it.
        let _ = state.check();
        state
    }

    /// The clock that decides when the lease ends.
    pub(crate) fn clock(&self) -> &dyn Clock {
        self.clock.as_ref()
    }

    pub(super) fn set_yielding(&self, yielding: Arc<Yielding>) {
        self.lock().observers.get_or_insert_default().yielding.get_or_init(|| yielding);
    }

    pub(super) fn yielding(&self) -> Option<Arc<Yielding>> {
        self.lock().observers.as_ref()?.yielding.get().cloned()
    }

    pub(super) fn set_progress(&self, progress: Arc<Progress>) {
        self.lock().observers.get_or_insert_default().progress.get_or_init(|| progress);
    }

    pub(super) fn progress(&self) -> Option<Arc<Progress>> {
        self.lock().observers.as_ref()?.progress.get().cloned()
    }

    /// How long the lease lives without a renewal.
    pub(crate) fn ttl(&self) -> Duration {
        self.lock().expiry.ttl()
    }

    /// Whether the lease is valid now. Takes no lock while it is.
    ///
    /// # Errors
    /// Why the lease has ended: the same reason in every call.
    #[cfg_attr(feature = "chaos", track_caller)]
    pub(crate) fn check(&self) -> Result<(), LossReason> {
        let latest = self.latest.load(Ordering::Acquire);
        let now = self.clock.now().as_nanos();
        self.latest.fetch_max(now, Ordering::AcqRel);
        if now >= latest && now < self.deadline.load(Ordering::Acquire) {
            #[cfg(feature = "chaos")]
            self.emit_check();
            return Ok(());
        }
        #[cfg(feature = "chaos")]
        self.emit_end();
        self.check_expiry(Moment::from_nanos(latest), Moment::from_nanos(now))
    }

    /// Why the lease has ended, if it has. Not for the decision to work: unlike [`check`](Self::check), it changes nothing.
    pub(crate) fn peek_end(&self) -> Option<LossReason> {
        let inner = self.lock();
        match inner.expiry.end_reason() {
            Some(reason) => Some(reason.clone()),
            None => inner.expiry.clone().check(self.clock.now()).err().cloned(),
        }
    }

    /// The time until the deadline. Zero if the lease has ended.
    pub(crate) fn remaining(&self) -> Duration {
        let mut inner = self.lock();
        let now = self.read_clock(&mut inner.expiry);
        let remaining = inner.expiry.remaining(now);
        self.publish(&inner);
        remaining
    }

    /// A renewal that was sent at `sent` has succeeded.
    ///
    /// # Errors
    /// If the lease had already ended, the reason. Then the renewal has no effect.
    pub(crate) fn handle_renewal(&self, sent: Moment) -> Result<(), LossReason> {
        let mut inner = self.lock();
        self.latest.fetch_max(sent.as_nanos(), Ordering::AcqRel);
        let now = self.read_clock(&mut inner.expiry);
        // `end_result` returns the same result below.
        let _ = inner.expiry.handle_renewal(sent, now);
        self.postpone_kill(&inner);
        self.publish(&inner);
        end_result(&inner.expiry)
    }

    /// A renewal failed or was not answered.
    pub(crate) fn handle_failed_renewal(&self) {
        let mut inner = self.lock();
        inner.expiry.handle_failed_renewal(self.clock.now());
    }

    /// Notes whether renewals have stopped because the program hangs. A deadline that has passed counts first.
    pub(crate) fn set_hung(&self, is_hung: bool) {
        let mut inner = self.lock();
        let now = self.read_clock(&mut inner.expiry);
        let _ = inner.expiry.check(now);
        inner.expiry.set_hung(is_hung);
        self.publish(&inner);
    }

    /// When to send the next renewal. `None` if the lease has ended or will have ended by then.
    pub(crate) fn next_renewal(&self) -> Option<Moment> {
        self.lock().expiry.next_renewal()
    }

    /// Resolves when the next renewal is due. Never resolves if [`next_renewal`](Self::next_renewal) is `None`.
    /// Cancel-safe.
    pub(crate) async fn wait_for_next_renewal(&self) {
        loop {
            let Some(due) = self.next_renewal() else { return std::future::pending().await };
            let now = self.clock.now();
            if due <= now {
                return;
            }
            runtime::sleep(due.since(now).min(SLEEP_MAX)).await;
        }
    }

    /// When the lease ends without another renewal. Zero if it has ended.
    pub(crate) fn deadline(&self) -> Moment {
        Moment::from_nanos(self.deadline.load(Ordering::Acquire))
    }

    /// The same, also after the end.
    pub(crate) fn last_deadline(&self) -> Moment {
        self.lock().expiry.deadline()
    }

    /// Until when the cluster keeps a lease that is not released.
    pub(crate) fn held_until(&self) -> Moment {
        self.lock().expiry.held_until()
    }

    /// The time until then.
    pub(crate) fn time_to_expiry(&self) -> Duration {
        self.held_until().since(self.clock.now())
    }

    /// Ends the lease. Returns false if it had already ended; then the earlier reason stays.
    pub(crate) fn end(&self, reason: LossReason) -> bool {
        #[cfg(feature = "chaos")]
        self.emit_end();
        let mut inner = self.lock();
        let now = self.read_clock(&mut inner.expiry);
        let is_first = inner.expiry.check(now).is_ok() && inner.expiry.end(reason);
        self.publish(&inner);
        is_first
    }

    /// Resolves when the lease has ended, with the reason. Cancel-safe.
    pub(crate) fn lost(&self) -> BoxFuture<'_, LossReason> {
        self.ended_or(|| None)
    }

    /// The same, or when `other` has a reason. Call [`wake_observers`](Self::wake_observers) after it has got one.
    pub(super) fn ended_or<'a>(
        &'a self,
        other: impl Fn() -> Option<LossReason> + Send + 'a,
    ) -> BoxFuture<'a, LossReason> {
        Box::pin(async move {
            loop {
                let observers = Arc::clone(self.lock().observers.get_or_insert_default());
                // Created before the check, so that an end after the check notifies it.
                let ended = observers.ended.notified();
                if let Some(reason) = self.check().err().or_else(&other) {
                    return reason;
                }
                let left = self.deadline().since(self.clock.now());
                let sleep = runtime::sleep_before_deadline(left).min(SLEEP_MAX);
                injected!(NoHolderTimer => let sleep = Duration::from_secs(3_600));
                runtime::select2(ended, runtime::sleep(sleep)).await;
            }
        })
    }

    pub(super) fn wake_observers(&self) {
        if let Some(observers) = &self.lock().observers {
            observers.ended.notify_waiters();
        }
    }

    /// Runs the program's work until the lease has ended. If that cuts the work short, its threads may still run, so the name must
    /// [stay held](Self::time_until_release).
    pub(crate) async fn guard<F: Future>(
        self: &Arc<Self>,
        work: Pin<&mut F>,
    ) -> Result<F::Output, LossReason> {
        // Work can begin before its first poll, as with `spawn_blocking`. The caller may also see the loss first, and drop this future.
        let unfinished = DropGuard::new((), |()| {
            if self.peek_end().is_some() {
                self.lock().observers.get_or_insert_default().has_dropped_work.store(true, Ordering::Relaxed);
            }
        });

        match runtime::guarded(self, self.lost(), work).await {
            Either::First(reason) => Err(reason),
            Either::Second(output) => {
                DropGuard::dismiss(unfinished);
                Ok(output)
            }
        }
    }

    /// For how long no release may be sent: until the deadline, if [`guard`](Self::guard) has dropped work.
    pub(crate) fn time_until_release(&self) -> Duration {
        if self.has_dropped_work() { self.time_to_expiry() } else { Duration::ZERO }
    }

    pub(crate) fn has_dropped_work(&self) -> bool {
        self.lock()
            .observers
            .as_ref()
            .is_some_and(|observers| observers.has_dropped_work.load(Ordering::Relaxed))
    }

    pub(super) fn begin_work(&self) {
        self.lock().observers.get_or_insert_default().has_work.store(true, Ordering::Relaxed);
    }

    pub(super) fn end_work(&self) {
        if let Some(observers) = &self.lock().observers
            && observers.has_work.swap(false, Ordering::Relaxed)
        {
            observers.ended.notify_waiters();
        }
    }

    /// Whether the work of a loop still runs under the lease, even if that has ended.
    pub(super) fn has_work(&self) -> bool {
        self.lock().observers.as_ref().is_some_and(|observers| observers.has_work.load(Ordering::Relaxed))
    }

    /// Resolves when [`has_work`](Self::has_work) is false. Cancel-safe.
    pub(super) async fn work_ended(&self) {
        while let Some(observers) = { self.lock().observers.clone() } {
            // Created before the check, so that an end after the check notifies it.
            let ended = observers.ended.notified();
            if !self.has_work() {
                return;
            }
            ended.await;
        }
    }

    /// Reads the clock for `expiry`, whose lock is held. A reading that was made before the lock could be smaller
    /// than the last one that `expiry` knows, as if the clock had gone back.
    fn read_clock(&self, expiry: &mut HolderExpiry) -> Moment {
        expiry.note_reading(Moment::from_nanos(self.latest.load(Ordering::Acquire)));
        let now = self.clock.now();
        self.latest.fetch_max(now.as_nanos(), Ordering::AcqRel);
        now
    }

    /// The slow path of [`check`](Self::check): `HolderExpiry` decides.
    #[cold]
    fn check_expiry(&self, latest: Moment, now: Moment) -> Result<(), LossReason> {
        let mut inner = self.lock();
        if now < latest {
            // The clock went back. This counts even if it has jumped forward again since.
            inner.expiry.end(LossReason::ClockWentBack { from: latest, to: now });
        } else {
            // While this thread waited for the lock, the clock went on and the deadline may have moved.
            let now = self.read_clock(&mut inner.expiry);
            let _ = inner.expiry.check(now);
        }
        self.publish(&inner);
        end_result(&inner.expiry)
    }

    /// Copies the deadline to the atomic value that `check` reads. If the lease has ended, notifies the tasks that
    /// wait for that.
    fn publish(&self, inner: &Inner) {
        let deadline = deadline_of(&inner.expiry);
        if self.deadline.swap(deadline, Ordering::AcqRel) != ENDED && deadline == ENDED {
            if let Some(reason) = inner.expiry.end_reason() {
                crate::metrics::count_ended_lease(reason);
            }
            // A task that starts to wait later also takes the lock later, and then finds that the lease has ended.
            if let Some(observers) = &inner.observers {
                observers.ended.notify_waiters();
            }
        }
    }

    /// No call leaves the state half changed, so it is valid even after a panic.
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn deadline_of(expiry: &HolderExpiry) -> u64 {
    if expiry.end_reason().is_some() { ENDED } else { expiry.deadline().as_nanos() }
}

fn end_result(expiry: &HolderExpiry) -> Result<(), LossReason> {
    expiry.end_reason().map_or(Ok(()), |reason| Err(reason.clone()))
}

#[cfg(feature = "chaos")]
mod simulated;
#[cfg(test)]
#[path = "tests/state.rs"]
mod tests;
mod watchdog;
