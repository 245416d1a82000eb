//! The watchdog of a [`LeaseState`]: it kills the process before anybody else gets the lease, unless the program gives the lease up.
//!
//! ARCHITECTURE.md ("The watchdog") has the argument. It needs two things from the users of this file:
//!
//! - They call [`disarm`](LeaseState::disarm) only for an act of the program itself, or when no agent of the cluster runs any more.
//! - They send no release before that.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use super::{Inner, LeaseState, Observers};
use crate::{
    error::AcquireError,
    expiry::{
        holder::{HolderExpiry, LossReason},
        watchdog::{WATCHDOG_TTL_MIN, until_loss},
    },
    runtime::{Alarm, KillTimer, clock::Clock, lock},
    types::text,
};

pub(super) struct Watchdog {
    timer: KillTimer,
    /// `None` once the program has given the lease up.
    armed: Option<Alarm>,
    /// What the log calls the lease, until its loss is reported.
    unreported: Option<String>,
}

/// The timer for the watchdog of a lease with this clock and ttl. Fails if the watchdog couldn't keep its promise.
pub(crate) fn watchdog_timer(clock: &dyn Clock, ttl: Duration) -> Result<KillTimer, AcquireError> {
    check_watchdog_ttl(ttl)?;
    KillTimer::for_clock(clock).map_err(AcquireError::watchdog)
}

pub(crate) fn check_watchdog_ttl(ttl: Duration) -> Result<(), AcquireError> {
    if ttl < WATCHDOG_TTL_MIN {
        let cause = text!["a ttl of {ttl:?} leaves no margin between the loss, the kill and the next holder"];
        return Err(AcquireError::watchdog(
            cause.help(text!["choose a ttl of at least {WATCHDOG_TTL_MIN:?}"]),
        ));
    }
    Ok(())
}

/// The leases with a watchdog that the agents and clients of one test cluster have got. `None` after the end of that cluster.
pub(crate) struct Watchdogs(Mutex<Option<Vec<Weak<LeaseState>>>>);

impl Watchdogs {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some(Vec::new()))))
    }

    pub(crate) fn add(&self, lease: &Arc<LeaseState>) {
        match &mut *lock(&self.0) {
            Some(leases) => {
                leases.retain(|lease| lease.strong_count() > 0);
                leases.push(Arc::downgrade(lease));
            }
            // Its grant was under way at the end.
            None => lease.disarm(),
        }
    }

    pub(crate) fn has_armed(&self) -> bool {
        lock(&self.0).iter().flatten().filter_map(Weak::upgrade).any(|lease| lease.is_armed())
    }

    /// Call this only when no agent of the cluster can grant a lease any more, now or after a restart.
    pub(crate) fn disarm_all(&self) {
        let leases = lock(&self.0).take().unwrap_or_default();
        for lease in leases.iter().filter_map(Weak::upgrade) {
            if let Some(watchdog) = lease.lock().watchdog() {
                let mut watchdog = lock(watchdog);
                watchdog.armed = None;
                // No kill follows, so a loss needs no warning.
                watchdog.unreported = None;
            }
        }
    }
}

impl Inner {
    fn watchdog(&self) -> Option<&Mutex<Watchdog>> {
        self.observers.as_ref()?.watchdog.as_deref()
    }
}

impl LeaseState {
    /// A lease with an armed watchdog. If it is lost already, nothing is armed: so [`check`](Self::check) it before the program gets it.
    pub(crate) fn with_watchdog(
        clock: Arc<dyn Clock>,
        expiry: HolderExpiry,
        timer: KillTimer,
        description: String,
    ) -> Self {
        let mut expiry = expiry.with_watchdog();
        if expiry.check(clock.now()).is_err() {
            return Self::new(clock, expiry);
        }

        let armed = Some(timer.arm(|| time_to_kill(&expiry, &*clock)));
        let watchdog = Box::new(Mutex::new(Watchdog { timer, armed, unreported: Some(description) }));
        let observers = Observers { watchdog: Some(watchdog), ..Observers::default() };
        Self::with_observers(clock, expiry, Some(Arc::new(observers)))
    }

    /// The timer of its watchdog, also after that is disarmed.
    pub(crate) fn kill_timer(&self) -> Option<KillTimer> {
        self.lock().watchdog().map(|watchdog| lock(watchdog).timer)
    }

    pub(crate) fn has_watchdog(&self) -> bool {
        self.lock().watchdog().is_some()
    }

    /// Whether it has a watchdog, and the program has not given it up.
    pub(crate) fn is_armed(&self) -> bool {
        self.lock().watchdog().is_some_and(|watchdog| lock(watchdog).armed.is_some())
    }

    /// The program has given the lease up.
    pub(crate) fn disarm(&self) {
        if let Some(watchdog) = self.lock().watchdog() {
            lock(watchdog).armed = None;
        }
    }

    /// Moves the kill to where the last renewal has put it.
    pub(super) fn postpone_kill(&self, inner: &Inner) {
        if let Some(watchdog) = inner.watchdog()
            && inner.expiry.end_reason().is_none()
            && let Some(alarm) = &mut lock(watchdog).armed
        {
            alarm.postpone(|| time_to_kill(&inner.expiry, self.clock()));
        }
    }

    /// Warns once if the lease has a watchdog, and is lost. No limit of the log applies, because nothing else explains the kill.
    pub(crate) fn warn_of_watchdog(&self) {
        let Some(reason) = self.peek_end() else { return };
        let (lease, is_armed, left) = {
            let inner = self.lock();
            let Some(mut watchdog) = inner.watchdog().map(lock) else { return };
            let Some(lease) = watchdog.unreported.take() else { return };
            (lease, watchdog.armed.is_some(), time_to_kill(&inner.expiry, self.clock()))
        };

        let reason = match reason {
            _ if reason.is_voluntary() && !is_armed => return,
            // Only a transfer ends a lease in this way, and leaves it armed.
            LossReason::Released => "its transfer has failed or was cancelled".to_owned(),
            LossReason::RenewalTimeout { ttl } => {
                format!("no renewal was answered within {:?} of the ttl of {ttl:?}", until_loss(ttl))
            }
            reason => reason.to_string(),
        };
        if is_armed {
            tracing::warn!(
                "{lease} is lost, and its watchdog kills this process in {left:.1?} unless the program gives it up: {reason}"
            );
        } else {
            tracing::warn!(
                "{lease} is lost, and the program has given it up in time for its watchdog: {reason}"
            );
        }
    }
}

fn time_to_kill(expiry: &HolderExpiry, clock: &dyn Clock) -> Duration {
    // A clock that has just gone back must not add time.
    expiry.kill_time().since(clock.now().max(expiry.latest_reading()))
}
