//! [`WriteGuard`], and the state that it shares with its heartbeat task and its [`Access`](crate::write_leases::Access).

use std::{
    fmt,
    future::Future,
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio_util::sync::CancellationToken;

use crate::{
    error::{AccessError, WriteLost},
    expiry::holder::LossReason,
    lease::{Error, Lease, LeaseState, RELEASE_WAIT, Result},
    runtime::{self, BoxFuture, lock, watch},
    types::{Moment, Token},
    write_lease::{BuiltIn, LeaseGuard, WriteLease, WriteLeaseProvider as _},
};

/// The right to write, until it is lost. Made by [`Access::write`](crate::write_leases::Access::write).
///
/// A task in the background sends a heartbeat every ttl/3. If a heartbeat fails, or takes longer than ttl/4, the task
/// sends another one, until the deadline. Then the guard is lost: [`check`](Self::check) fails and
/// [`lost`](Self::lost) resolves. That needs no answer from the provider, and happens before the provider may grant
/// the lease to another writer. The guard of a `Local` lease or a file has no deadline, unless it has a watchdog.
///
/// For a provider of this library, the task runs on the library's thread, so the guard also stays valid in a synchronous program.
/// Its heartbeats stop when the program's multi-thread runtime has run no task for 60 s.
///
/// For any other provider, the task runs on the runtime that acquired the guard. That runtime must be multi-thread, or stay
/// inside `block_on`. Otherwise the guard is lost, and the error names the runtime.
///
/// *Dropping* a guard ends it at once, and releases the lease in the background, best effort; [`close`](Self::close)
/// waits for the release. A *lost* guard of [`WriteLease::Raft`] is released in the background, too, so drop it as soon as its work
/// has stopped. The lost lease of any other provider expires. A guard is not `Clone`, so one owner decides when it ends.
///
/// No clock protects a write if the process pauses between `check` and the write. Pass the [`token`](Self::token) to
/// the resource, and let a [`Fence`](crate::Fence) there reject smaller ones. Send it before your first read, too. For a
/// resource that knows no tokens, use a [watchdog](crate::write_leases::Access::watchdog).
#[must_use = "dropping the guard releases the lease"]
pub struct WriteGuard {
    state: Arc<GuardState>,
    /// The lease of a Raft guard. Its drop releases it even if it is lost, which must not happen before the program's work has ended.
    _lease: Option<Arc<Lease>>,
    /// Dropping the provider could free the name. So with a watchdog it lives as long as the guard, whatever becomes of the task.
    _provider: Option<Arc<WriteLease>>,
    _kept: Option<KeptLease>,
}

/// Keeps a `Local` lease or a file from expiring. After the drop, it expires a ttl later, unless it is released.
pub(super) struct KeptLease {
    lease: Arc<WriteLease>,
    guard: LeaseGuard,
}

impl KeptLease {
    /// `None` for any other provider, and if the lease has expired already.
    pub(super) fn new(lease: &Arc<WriteLease>, guard: &LeaseGuard) -> Option<Self> {
        let is_kept = lease.process_lock(BuiltIn)?.set_kept(guard, true);
        is_kept.then(|| Self { lease: lease.clone(), guard: guard.clone() })
    }
}

impl Drop for KeptLease {
    fn drop(&mut self) {
        if let Some(lock) = self.lease.process_lock(BuiltIn) {
            lock.set_kept(&self.guard, false);
        }
    }
}

impl WriteGuard {
    pub(super) fn new(
        state: Arc<GuardState>,
        lease: Option<Arc<Lease>>,
        provider: &Arc<WriteLease>,
        kept: Option<KeptLease>,
    ) -> Self {
        let provider = if state.lease_state.has_watchdog() { Some(provider.clone()) } else { None };
        Self { state, _lease: lease, _provider: provider, _kept: kept }
    }

    /// The heartbeat task notices, and releases the lease.
    fn give_up(&self) {
        self.state.lease_state.disarm();
        self.state.end(LossReason::Released);
        self.state.dropped.cancel();
    }

    /// Whether the guard is valid now. Reads the clock once. Needs no lock and no answer from the provider.
    ///
    /// # Errors
    /// [`WriteLost`] with the reason: the same in every call.
    #[cfg_attr(feature = "chaos", track_caller)]
    pub fn check(&self) -> Result<(), WriteLost> {
        self.state.check()
    }

    /// Resolves when the guard is lost, at its deadline at the latest. After a suspend it resolves within 1 s of
    /// waking. Cancel-safe; any number of tasks may wait.
    pub async fn lost(&self) -> WriteLost {
        let reason = self.state.lease_state.lost().await;
        self.state.loss(reason)
    }

    /// Whether to stop writing: the guard is lost, or it has a [grace period](crate::write_leases::Access::grace_period) and a stop waits for it,
    /// or it [yields](crate::write_leases::RaftLease::yield_to) to a waiter. In the last two cases it is still valid, so finish the work, and close or drop the guard.
    #[must_use]
    pub fn is_recalled(&self) -> bool {
        self.state.recall.is_cancelled() || self.check().is_err()
    }

    /// Resolves when [`is_recalled`](Self::is_recalled) becomes true. Cancel-safe; any number of tasks may wait.
    pub async fn recalled(&self) {
        runtime::select2(self.state.recall.cancelled(), self.state.lease_state.lost()).await;
    }

    /// Runs the future while the guard is valid, and drops it when the guard is lost.
    ///
    /// Dropping a future stops no thread, such as that of `spawn_blocking` or `tokio::fs`. So after this call has dropped work that
    /// had begun, the lease is not released before its deadline. For a quicker handover, move an `Arc<WriteGuard>` into the blocking
    /// work, and let that [`check`](Self::check) it.
    ///
    /// Cancel-safe if the future is. A thread that outlasts the deadline, or a request that the future has already sent, may still
    /// write. Only a [`Fence`](crate::Fence) protects against that.
    ///
    /// # Errors
    /// [`WriteLost`] if the guard was lost before the future completed.
    pub async fn guard<F: Future>(&self, future: F) -> Result<F::Output, WriteLost> {
        let output =
            self.state.lease_state.guard(pin!(future)).await.map_err(|reason| self.state.loss(reason))?;
        self.check().map(|()| output)
    }

    /// The fencing token: larger than those of all earlier grants. Only a guard of a `Custom` provider may have
    /// none: see [`Access::tokens_from`](crate::write_leases::Access::tokens_from).
    #[must_use]
    pub fn token(&self) -> Option<Token> {
        self.state.token
    }

    /// The time until the deadline, by this process's own clock. Zero once the guard is lost. For a guard without a deadline,
    /// it is at most the ttl, and begins again when it has run out.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.state.lease_state.remaining()
    }

    /// Releases the lease and waits for the provider's answer, so that the next writer can acquire it.
    ///
    /// The guard ends at once. If a heartbeat is under way, this call first waits for its answer, for at most ttl/4.
    /// Then the release may take 10 s. Cancel-safe: after dropping the future, the release continues in the
    /// background.
    ///
    /// # Errors
    /// [`AccessError::Lost`] if the guard had been lost before. Then the resource may have rejected writes since the
    /// loss. The provider's error, or [`AccessError::ReleaseUnknown`], if the lease may not be released. Then it
    /// expires.
    pub async fn close(self) -> Result<()> {
        self.give_up();
        match self.state.check() {
            Err(lost) if !lost.reason.is_voluntary() => Err(lost.into()),
            _ => self.state.wait_for_release().await,
        }
    }
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        self.give_up();
    }
}

impl fmt::Debug for WriteGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteGuard")
            .field("lease", &format_args!("{}", self.state.description))
            .field("token", &self.state.token)
            .finish_non_exhaustive()
    }
}

/// The state that a write guard, its heartbeat task and its access share.
pub(super) struct GuardState {
    lease_state: Arc<LeaseState>,
    /// The write lease as `Debug` prints it, for errors and logs.
    description: String,
    token: Option<Token>,
    pub(super) grace_period: Option<Duration>,
    /// Cancelled when any stop begins the grace period, or a waiter recalls the lease.
    pub(super) recall: CancellationToken,
    /// Cancelled when the access begins the grace period. An agent or a client counts the time itself.
    pub(super) closing: CancellationToken,
    /// Cancelled when the [`WriteGuard`] is closed or dropped.
    pub(super) dropped: CancellationToken,
    /// The error of the last heartbeat, if it failed.
    last_failure: Mutex<Option<String>>,
    /// Whether the program's runtime is the cause if the deadline passes before the heartbeat task runs again.
    depends_on_runtime: AtomicBool,
    /// Set once, so that every caller gets the same.
    loss: OnceLock<WriteLost>,
    /// The error of the release, if it failed.
    release_error: Mutex<Option<Error>>,
    /// True when the heartbeat task has finished. Closed when the task was dropped before.
    done: watch::Receiver<bool>,
}

impl GuardState {
    pub(super) fn new(
        lease_state: Arc<LeaseState>,
        description: String,
        token: Option<Token>,
        grace_period: Option<Duration>,
        done: watch::Receiver<bool>,
    ) -> Self {
        let closing = CancellationToken::new();
        Self {
            lease_state,
            description,
            token,
            grace_period,
            recall: closing.child_token(),
            closing,
            dropped: CancellationToken::new(),
            last_failure: Mutex::default(),
            depends_on_runtime: AtomicBool::new(false),
            loss: OnceLock::new(),
            release_error: Mutex::default(),
            done,
        }
    }

    pub(super) fn lease_state(&self) -> &LeaseState {
        &self.lease_state
    }

    pub(super) fn description(&self) -> &str {
        &self.description
    }

    #[cfg_attr(feature = "chaos", track_caller)]
    pub(super) fn check(&self) -> Result<(), WriteLost> {
        self.lease_state.check().map_err(|reason| self.loss(reason))
    }

    /// Ends the guard for this reason, unless it has already ended.
    pub(super) fn end(&self, reason: LossReason) {
        self.lease_state.end(reason);
    }

    /// Ends or recalls the guard, and waits for its release.
    pub(super) async fn handle_closed_access(&self) -> Result<()> {
        if self.grace_period.is_some() {
            self.closing.cancel();
        } else {
            self.end(LossReason::AccessClosed);
            self.lease_state.warn_of_watchdog();

            // The release waits for the guard's owner, who may be the caller. The task of a lost guard ends without it.
            let given_up = runtime::select2(self.dropped.cancelled(), self.wait_for_task());
            if runtime::timeout(RELEASE_WAIT, given_up).await.is_err() {
                tracing::warn!(
                    lease = self.description,
                    "a write guard is left to expire, unless the program drops it first; close each guard before its access"
                );
                return Ok(());
            }
        }
        self.wait_for_release().await
    }

    pub(super) fn set_depends_on_runtime(&self, depends: bool) {
        self.depends_on_runtime.store(depends, Ordering::Release);
    }

    /// A heartbeat succeeded that was sent at `sent`.
    pub(super) fn heartbeat_succeeded(&self, sent: Moment) {
        // An answer after the deadline has no effect.
        let _ = self.lease_state.handle_renewal(sent);
        *lock(&self.last_failure) = None;
    }

    /// A heartbeat failed. `loss` is the reason if the lease is lost; otherwise another heartbeat follows.
    pub(super) fn heartbeat_failed(&self, failure: String, loss: Option<LossReason>) {
        tracing::debug!(lease = self.description, failure, "a heartbeat failed");
        *lock(&self.last_failure) = Some(failure);
        match loss {
            Some(reason) => self.end(reason),
            None => self.lease_state.handle_failed_renewal(),
        }
    }

    pub(super) fn loss(&self, reason: LossReason) -> WriteLost {
        let loss = self.loss.get_or_init(|| {
            let from_heartbeats =
                matches!(reason, LossReason::RenewalTimeout { .. } | LossReason::RenewalRejected);
            let has_stood_still = matches!(reason, LossReason::RenewalTimeout { .. })
                && self.depends_on_runtime.load(Ordering::Acquire);
            let last_failure = if has_stood_still {
                Some(WriteLost::RUNTIME_STOOD_STILL.to_owned())
            } else {
                lock(&self.last_failure).clone().filter(|_| from_heartbeats)
            };
            WriteLost {
                lease: self.description.clone(),
                token: self.token,
                reason,
                last_failure: last_failure.map(String::into_boxed_str),
            }
        });
        loss.clone()
    }

    pub(super) fn release_failed(&self, error: Error) {
        *lock(&self.release_error) = Some(error);
    }

    /// Waits for the end of the heartbeat task. Returns false if the task was dropped, because its runtime ended or
    /// the provider panicked.
    pub(super) async fn wait_for_task(&self) -> bool {
        self.done.clone().wait_for(|done| *done).await.is_ok()
    }

    /// Waits for the release, and returns its result. Cancel-safe.
    pub(super) fn wait_for_release(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if !self.wait_for_task().await {
                let detail = "the runtime ended, or the provider panicked".to_owned();
                return Err(self.release_unknown(detail));
            }
            let mut release_error = lock(&self.release_error);
            let Some(error) = release_error.take() else { return Ok(()) };
            // An error can't be cloned, so the next caller gets only its text.
            let detail = match &error {
                Error::Access(AccessError::ReleaseUnknown { detail, .. }) => detail.clone(),
                other => other.to_string(),
            };
            *release_error = Some(self.release_unknown(detail));
            Err(error)
        })
    }

    pub(super) fn release_unknown(&self, detail: String) -> Error {
        AccessError::ReleaseUnknown { lease: self.description.clone(), detail, ttl: self.lease_state.ttl() }
            .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{expiry::holder::HolderExpiry, runtime::clock::ManualClock, types::Drift};

    /// A heartbeat may fail after a caller has already got the loss.
    #[test]
    fn all_callers_get_the_same_loss() {
        let clock = Arc::new(ManualClock::default());
        let ttl = Duration::from_secs(9);
        let expiry = HolderExpiry::new(Moment::ZERO, ttl, Drift::from_ppm(0).unwrap());
        let lease_state = Arc::new(LeaseState::new(clock.clone(), expiry));
        let state = GuardState::new(lease_state, "a lease".to_owned(), None, None, watch::channel(false).1);
        clock.advance(ttl);
        let first = state.check();
        state.heartbeat_failed("too late".to_owned(), None);
        assert_eq!(state.check(), first);
        assert!(first.is_err_and(|lost| lost.last_failure.is_none()));
    }
}
