//! [`Access`]: many readers and one writer, over any [`WriteLease`].
//!
//! | file | contents |
//! | --- | --- |
//! | `guard.rs` | the write guard |
//! | `heartbeat.rs` | the task behind a guard: heartbeats, and the release |
//! | `waiting.rs` | waiting for the turn to write |
//!
//! # The problem
//!
//! A [`WriteLeaseProvider`](crate::write_leases::WriteLeaseProvider) has three methods, and a guard with a date of expiry. Its user
//! must renew the lease in time, and stop writing in time if renewals fail. Calls may hang, and the date may come
//! from the wall clock of another machine. [`Access`] handles this for every provider.
//!
//! # Why there is only one writer
//!
//! A guard is valid until `sent + left × (1 − drift)` on this process's monotonic clock. The same code decides that
//! as for an agent's lease ([`LeaseState`](crate::lease::LeaseState)).
//!
//! - `sent` is the clock before the request was sent that succeeded: the acquire, or the last heartbeat. The provider
//!   counts from a later moment.
//! - `left` is the time until `expires_at`, by the wall clock after the acquire was answered. This is the only use of
//!   the wall clock, and it gives a duration, not a deadline. The time that the answer took is subtracted twice,
//!   which is safe.
//! - A heartbeat renews the lease for its whole length and gives no new date. That length is at least `left`.
//! - `drift` allows for a provider whose clock runs faster, up to [`clock_drift_max`](Access::clock_drift_max).
//!
//! So the guard ends before the provider may grant the lease to another writer (rules L1 and L5), if the wall clocks
//! agree. If they don't:
//!
//! | this machine's wall clock, compared with the provider's | effect |
//! | --- | --- |
//! | ahead by less than the lease's length | the guard is valid for that much less |
//! | ahead by more | [`AccessError::ClocksDisagree`](crate::errors::AccessError::ClocksDisagree), and the lease is released |
//! | behind | **the guard is valid for that much too long**, up to [`ttl_at_most`](Access::ttl_at_most) |
//! | changed while a guard is held | none: it was read at the acquire |
//!
//! For `Custom` providers it is an assumption that this machine's clock isn't behind. If
//! [`ttl_at_most`](Access::ttl_at_most) is the provider's ttl, the assumption isn't needed. The other providers don't
//! need it either: `Local` and `Store` have an exact ttl, and `Raft` is an agent's lease.
//!
//! A guard ends before its release is sent, and the release is sent after the last heartbeat was answered. So a
//! heartbeat can't renew a released lease, except one that timed out and arrives later: the provider has to reject
//! that one.
//!
//! # A paused writer
//!
//! No deadline stops a writer that is paused between its check and its write. A `Local` lease and a file need no deadline, because
//! they end with their process. So they are [kept](KeptLease) while the guard lives. Any other lease must expire, so the program has
//! to choose a protection. Rejected: a watchdog by default. Its kill would surprise an embedding program in an outage, and it refuses
//! process 1 and systems other than Linux.
//!
//! # Readers
//!
//! There is no read lock, so a writer never blocks a reader. A store whose readers could see half a write needs
//! snapshots of its own.

mod guard;
mod heartbeat;
#[cfg(test)]
#[path = "../tests/access.rs"]
mod tests;
mod waiting;

use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio_util::sync::CancellationToken;

pub use self::guard::WriteGuard;
use self::{
    guard::{GuardState, KeptLease},
    heartbeat::{Backing, HeartbeatTask, TaskRuntime, release},
};
use crate::{
    config::Timing,
    error::{AccessError, AcquireError, WriteLost},
    expiry::holder::{HolderExpiry, LossReason},
    lease::{Lease, LeaseRequest, LeaseState, Result, check_watchdog_ttl, watchdog_timer},
    runtime::{
        BoxFuture, HostSettings, KillTimer, Spawner,
        clock::{self, Clock, SystemClock},
        lock, watch,
    },
    types::{Drift, Token, limits::TTL_MAX},
    write_lease::{
        BuiltIn, LeaseGuard, LocalLease, RaftLease, StoreLease, WriteLease, WriteLeaseProvider as _,
    },
};

/// Access to a resource with many readers and one writer: read-only, or read-write with a [`WriteLease`].
///
/// [`write`](Self::write) returns a [`WriteGuard`], which is kept alive in the background, reports its loss, and is
/// released when dropped. [`write_when_free`](Self::write_when_free) waits for another writer first. Readers need no guard
/// and never wait.
///
/// Cheap to clone. All clones together have at most one guard at a time. Dropping the last clone doesn't end that
/// guard; [`close`](Self::close) does.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// use leasehold::{Error, errors::AccessError, write_leases::{Access, WriteLease}};
///
/// let access = Access::read_write(WriteLease::Local);
/// let guard = access.write().await?; // fails if another writer holds the lease
/// let token = guard.token();         // send it to the resource before the first read, and with each write
/// guard.check()?;                    // before each write
/// guard.close().await?;              // or drop it, to release it in the background
///
/// let refused = Access::read_only().write().await;
/// assert!(matches!(refused, Err(Error::Access(AccessError::ReadOnly))));
/// # Ok(()) }
/// ```
///
/// # A paused writer
///
/// With [`WriteLease::Local`], a [`LocalLease`] or a [file](StoreLease::file), a guard keeps its lease for as long as it lives, as with
/// `flock`. A hung writer then blocks the others until it is killed.
///
/// Any other lease can expire under a paused writer, which then overwrites the data of the next one. So a write fails with
/// [`AccessError::Unprotected`] until you have chosen [`watchdog`](Self::watchdog), [`fenced`](Self::fenced) or
/// [`danger_unfenced`](Self::danger_unfenced).
#[derive(Clone)]
pub struct Access {
    /// `None`: read-only.
    lease: Option<Arc<WriteLease>>,
    clock: Arc<dyn Clock>,
    clock_drift_max: Drift,
    ttl_at_most: Duration,
    grace_period: Option<Duration>,
    has_watchdog: bool,
    /// Whether the program has said that its storage stops a late write, or that it accepts one.
    accepts_expiry: bool,
    find_token: Option<Arc<FindToken>>,
    host: HostSettings,
    writer: Arc<Mutex<Writer>>,
    /// The queue of the calls that wait to write.
    turns: Arc<tokio::sync::Mutex<()>>,
}

/// Finds the fencing token of a provider's guard.
pub(super) type FindToken = dyn Fn(&LeaseGuard) -> Option<Token> + Send + Sync;

/// The state of the writer. All clones of an access share it.
#[derive(Default)]
struct Writer {
    closed: CancellationToken,
    acquiring: bool,
    /// Why the provider has refused the first waiting call, for the errors of the calls behind it. A grant clears it.
    refusal: Option<String>,
    /// The last guard. It may be valid, lost, or released.
    guard: Option<Arc<GuardState>>,
}

impl Access {
    /// Read-only access: [`write`](Self::write) fails.
    #[must_use]
    pub fn read_only() -> Self {
        Self::new(None)
    }

    /// Read-write access. Nothing is acquired before [`write`](Self::write). If this build doesn't support the kind
    /// of lease, `write` fails; call [`WriteLease::provider`] to find out earlier.
    ///
    /// Unless the lease is local or a file, also choose what stops [a paused writer](Self#a-paused-writer).
    #[must_use]
    pub fn read_write(lease: WriteLease) -> Self {
        Self::new(Some(Arc::new(lease)))
    }

    fn new(lease: Option<Arc<WriteLease>>) -> Self {
        Self {
            lease,
            clock: Arc::new(SystemClock),
            clock_drift_max: Timing::default().clock_drift_max,
            ttl_at_most: TTL_MAX,
            grace_period: None,
            has_watchdog: false,
            accepts_expiry: false,
            find_token: None,
            host: HostSettings::default(),
            writer: Arc::default(),
            turns: Arc::default(),
        }
    }

    /// Lets a stop wait for the work under a guard, at most for this time. A time above 24 h counts as 24 h. A stop is a call of
    /// [`close`](Self::close), and for [`WriteLease::Raft`] also the end of its agent or client.
    ///
    /// The stop first [recalls](WriteGuard::recalled) the guard, which stays valid. Close or drop it when the work has ended. If that
    /// takes longer than the grace period, [`check`](WriteGuard::check) fails, and the lease is left to expire.
    ///
    /// Without it, `check` fails as soon as the stop begins, and the stop waits 1 s for the guard to be dropped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
    /// # use std::time::Duration;
    /// # use leasehold::write_leases::{Access, WriteLease};
    /// # fn write_one_batch() {}
    /// let access = Access::read_write(WriteLease::Local).grace_period(Duration::from_secs(10));
    /// let guard = access.write().await?;
    /// std::thread::spawn(move || {
    ///     while !guard.is_recalled() {
    ///         write_one_batch();
    ///     }
    /// });
    /// access.close().await?; // waits until the thread has dropped the guard
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn grace_period(mut self, span: Duration) -> Self {
        self.grace_period = Some(span.min(TTL_MAX));
        self
    }

    /// Protects a resource that checks no tokens, such as an embedded database: *before anybody else gets the lease, the program has
    /// closed or dropped its guard, or its process has been killed.* [`LeaseRequest::watchdog`] has the times and the hazards.
    ///
    /// **A program that keeps a lost guard in a variable is killed.** [`close`](Self::close) ends the guard, but neither disarms the
    /// watchdog nor releases the lease. So close the resource first, then the guard, and then the access.
    ///
    /// It works with every [`WriteLease`], if the provider keeps each lease for its ttl. So a paused holder of a file lease is killed,
    /// too. Where the promise can't be kept, [`write`](Self::write) fails with [`AcquireError::Watchdog`].
    #[must_use]
    pub fn watchdog(mut self) -> Self {
        self.has_watchdog = true;
        self
    }

    /// Says that the storage checks tokens: the program sends [`WriteGuard::token`] before its first read and with each write, and the
    /// storage refuses a smaller token than the last, as a [`Fence`](crate::Fence) does. The library can't verify that.
    #[must_use]
    pub fn fenced(mut self) -> Self {
        self.accepts_expiry = true;
        self
    }

    /// Permits writes with neither a [watchdog](Self::watchdog) nor [storage that checks tokens](Self::fenced).
    ///
    /// Hazard: a writer that is paused beyond its ttl can overwrite the commits of the next writer.
    #[must_use]
    pub fn danger_unfenced(mut self) -> Self {
        self.accepts_expiry = true;
        self
    }

    /// The longest that a `Custom` provider's guard is valid after one acquire or heartbeat, whatever `expires_at`
    /// says. Default 24 h, which is also the maximum.
    ///
    /// Set it to the provider's ttl if you know that. Then a wrong wall clock can't make a guard valid for too long.
    /// Hazard: a value above the provider's ttl gives less protection.
    #[must_use]
    pub fn ttl_at_most(mut self, ttl: Duration) -> Self {
        self.ttl_at_most = ttl.min(TTL_MAX);
        self
    }

    /// The largest difference in rate between this process's clock and a `Custom` provider's. Default 1 %.
    ///
    /// Hazard: if the difference is larger, two guards can be valid at once, and only fencing protects the resource.
    #[must_use]
    pub fn clock_drift_max(mut self, drift: Drift) -> Self {
        self.clock_drift_max = drift;
        self
    }

    /// Sets how to find the fencing token of a `Custom` provider's guard, for example in its lease id. Called once
    /// for each grant; must not block. By default only [`WriteLease::token`] is asked, which always comes first.
    ///
    /// ```
    /// # use leasehold::{Token, write_leases::{Access, WriteLease}};
    /// # fn of(lease: WriteLease) -> Access {
    /// // A provider whose lease ids are "<random>-<version>".
    /// Access::read_write(lease).tokens_from(|guard| {
    ///     let (_, version) = guard.lease_id.rsplit_once('-')?;
    ///     version.parse().ok().map(Token::new)
    /// })
    /// # }
    /// ```
    #[must_use]
    pub fn tokens_from(
        mut self,
        find: impl Fn(&LeaseGuard) -> Option<Token> + Send + Sync + 'static,
    ) -> Self {
        self.find_token = Some(Arc::new(find));
        self
    }

    /// The clock that decides when a `Custom` provider's guard ends. For tests: a clock that stops during suspend
    /// lets a guard live for too long. `Local` and `Raft` have their own clocks.
    #[must_use]
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Whether this access is read-only.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.lease.is_none()
    }

    /// Acquires the right to write. Unlike [`write_when_free`](Self::write_when_free), it doesn't wait for another
    /// writer. It does wait for the release of this access's
    /// previous guard (at most a quarter of the ttl and 10 s), and for the provider's answer. `Raft` answers within
    /// 10 s, unless it [waits out a lease](crate::leases::LeaseRequest::try_acquire) from before the start of the only voter.
    ///
    /// Cancel-safe: after dropping the future, a lease that was granted in the meantime is cancelled (`Raft`) or
    /// expires.
    ///
    /// # Errors
    /// The provider's error, such as [`AcquireError::Held`](crate::errors::AcquireError::Held), if another writer holds the
    /// lease. [`Error::Unavailable`](crate::Error::Unavailable) if this build has no such provider. Otherwise
    /// [`AccessError`]: each variant says whether the call may have had an effect.
    pub async fn write(&self) -> Result<WriteGuard> {
        self.write_boxed().await
    }

    fn write_boxed(&self) -> BoxFuture<'_, Result<WriteGuard>> {
        Box::pin(async {
            let attempt = self.begin_attempt().await?;
            let granted = self.acquire(attempt.lease, &attempt.runtime.spawner).await?;
            attempt.finish(granted)
        })
    }

    async fn begin_attempt(&self) -> Result<WriteAttempt<'_>, AccessError> {
        let lease = self.lease.as_ref().ok_or(AccessError::ReadOnly)?;
        Spawner::try_current().ok_or(AccessError::NoRuntime)?;

        // No choice helps if this build lacks the provider, so that error comes first.
        let can_expire = lease.provider().is_ok() && lease.process_lock(BuiltIn).is_none();
        if can_expire && !self.has_watchdog && !self.accepts_expiry {
            return Err(AccessError::Unprotected { lease: format!("{lease:?}") });
        }

        let (acquiring, previous) = Acquiring::begin(&self.writer)?;
        if let Some(previous) = previous {
            // Before that guard is released, the provider would refuse a second writer.
            previous.wait_for_task().await;
        }
        let runtime = TaskRuntime::of(lease, self.host);
        Ok(WriteAttempt { acquiring, lease, runtime, grace_period: self.grace_period })
    }

    fn request(&self, raft: &RaftLease) -> Result<LeaseRequest, AcquireError> {
        let mut request = raft.request();
        if let Some(span) = self.grace_period {
            request = request.grace_period(span);
        }
        if self.has_watchdog {
            KillTimer::check_clock(&*self.clock).map_err(AcquireError::watchdog)?;
            request = request.watchdog();
        }
        Ok(request)
    }

    /// Acquires the lease from its provider, and calculates its deadline. A lease that can't be used is released in
    /// the background.
    async fn acquire(&self, lease: &Arc<WriteLease>, spawner: &Spawner) -> Result<Granted> {
        let (clock, ttl) = match lease.as_ref() {
            WriteLease::Raft(raft) => return Ok(self.request(raft)?.try_acquire().await?.into()),
            WriteLease::Local => {
                let local = LocalLease::default();
                (local.clock(), Some(local.granted_ttl()))
            }
            other => (self.clock.clone(), other.store().map(StoreLease::granted_ttl)),
        };
        let longest_ttl = ttl.unwrap_or(self.ttl_at_most);
        let kill_timer =
            if self.has_watchdog { Some(watchdog_timer(&*self.clock, longest_ttl)?) } else { None };

        let sent = clock.now();
        let guard = lease.provider()?.acquire().await?;
        let elapsed = clock.now().since(sent);
        let (expires_at, now) = (guard.expires_at, clock::wall_now());
        let remaining = ttl.unwrap_or_else(|| {
            let remaining = expires_at.signed_duration_since(now).to_std().unwrap_or_default();
            remaining.min(self.ttl_at_most)
        });
        let token = lease.token(&guard).or_else(|| self.find_token.as_ref().and_then(|find| find(&guard)));

        // A `Custom` provider shows its ttl only now. The time of a slow answer is a part of it.
        if self.has_watchdog
            && !remaining.is_zero()
            && let Err(error) = check_watchdog_ttl(remaining + elapsed)
        {
            release_unusable(lease, guard, remaining, spawner);
            return Err(error.into());
        }

        // A watchdog is for a program that wants its paused writer replaced.
        let kept = if self.has_watchdog { None } else { KeptLease::new(lease, &guard) };
        let mut expiry = HolderExpiry::new(sent, remaining, self.clock_drift_max);
        if kept.is_some() {
            expiry = expiry.kept();
        }
        let lease_state = Arc::new(match kill_timer {
            Some(timer) => {
                LeaseState::with_watchdog(clock, expiry, timer, format!("the write guard of {lease:?}"))
            }
            None => LeaseState::new(clock, expiry),
        });
        let Err(reason) = lease_state.check() else {
            return Ok(Granted { lease_state, token, backing: Backing::Provider(guard), kept });
        };

        release_unusable(lease, guard, remaining, spawner);
        let name = format!("{lease:?}");
        Err(match reason {
            _ if ttl.is_none() && expires_at <= now => {
                AccessError::ClocksDisagree { lease: name, expires_at, now }
            }
            LossReason::RenewalTimeout { .. } => AccessError::TooLate { lease: name, remaining, elapsed },
            reason => AccessError::Lost(WriteLost { lease: name, token, reason, last_failure: None }),
        }
        .into())
    }

    /// Closes this access and all its clones for writing. The present guard is lost ([`LossReason::AccessClosed`]),
    /// and gets no more heartbeats. Its lease is released when its owner closes or drops it, and otherwise expires. This call waits
    /// 1 s for the owner, and then for the release. If the owner keeps the guard, it logs a warning and returns `Ok`.
    ///
    /// A call of [`write`](Self::write) that is under way fails, and releases its lease. So does a call that waits. Readers aren't
    /// affected. May be called more than once.
    ///
    /// With a [grace period](Self::grace_period), the guard is only recalled, and this call also waits until its owner drops it.
    /// It doesn't wait for a guard that is lost or revoked, so join your threads before you close the resource.
    ///
    /// Cancel-safe: after dropping the future, the release continues in the background.
    ///
    /// # Errors
    /// The same as for [`WriteGuard::close`], if the lease may not be released. The access is closed anyway.
    pub async fn close(&self) -> Result<()> {
        let guard = {
            let writer = lock(&self.writer);
            writer.closed.cancel();
            writer.guard.clone()
        };
        match guard {
            Some(guard) => guard.handle_closed_access().await,
            None => Ok(()),
        }
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.lease {
            None => f.write_str("Access::ReadOnly"),
            Some(lease) => write!(f, "Access::ReadWrite({lease:?})"),
        }
    }
}

/// Releases a lease that the program never gets, in the background.
fn release_unusable(lease: &Arc<WriteLease>, guard: LeaseGuard, ttl: Duration, spawner: &Spawner) {
    let lease = lease.clone();
    spawner.spawn(async move {
        if let Err(error) = release(&lease, guard, ttl).await {
            tracing::debug!(?lease, %error, "an unusable lease was not released; it expires");
        }
    });
}

/// A lease that a provider has granted.
struct Granted {
    lease_state: Arc<LeaseState>,
    token: Option<Token>,
    backing: Backing,
    kept: Option<KeptLease>,
}

impl From<Lease> for Granted {
    fn from(lease: Lease) -> Self {
        Self {
            lease_state: lease.state().clone(),
            token: Some(lease.token()),
            backing: Backing::Agent(Arc::new(lease)),
            kept: None,
        }
    }
}

/// Keeps all other calls of an access from acquiring the lease, until it is dropped.
struct Acquiring<'a>(&'a Mutex<Writer>);

impl<'a> Acquiring<'a> {
    /// Also returns the previous guard.
    fn begin(writer: &'a Mutex<Writer>) -> Result<(Self, Option<Arc<GuardState>>), AccessError> {
        let mut locked = lock(writer);
        if locked.closed.is_cancelled() {
            return Err(AccessError::Closed);
        }
        // A lost guard doesn't count, even if its owner has not dropped it yet.
        let is_writing = locked.guard.as_ref().is_some_and(|guard| guard.check().is_ok());
        if locked.acquiring || is_writing {
            return Err(AccessError::AlreadyWriting);
        }
        locked.acquiring = true;
        Ok((Self(writer), locked.guard.clone()))
    }
}

impl Drop for Acquiring<'_> {
    fn drop(&mut self) {
        lock(self.0).acquiring = false;
    }
}

/// A call that acquires the lease. There is only one at a time.
struct WriteAttempt<'a> {
    acquiring: Acquiring<'a>,
    lease: &'a Arc<WriteLease>,
    runtime: TaskRuntime,
    grace_period: Option<Duration>,
}

impl WriteAttempt<'_> {
    /// Starts the heartbeat task. From now on, that task releases the lease when the guard ends.
    fn finish(self, granted: Granted) -> Result<WriteGuard> {
        let Self { acquiring, lease, runtime, grace_period } = self;
        let Granted { lease_state, token, backing, kept } = granted;
        let raft_lease = backing.lease();

        let (done, is_done) = watch::channel(false);
        let guard =
            Arc::new(GuardState::new(lease_state, format!("{lease:?}"), token, grace_period, is_done));
        let closed = {
            let mut writer = lock(acquiring.0);
            writer.guard = Some(guard.clone());
            writer.refusal = None;
            writer.closed.is_cancelled()
        };
        if closed {
            // The program never gets this guard.
            guard.lease_state().disarm();
            guard.end(LossReason::AccessClosed);
        }
        HeartbeatTask { lease: lease.clone(), guard: guard.clone(), backing, is_kept: kept.is_some() }
            .spawn(runtime, done);
        let guard = WriteGuard::new(guard, raft_lease, lease, kept);
        if closed { Err(AccessError::Closed.into()) } else { Ok(guard) }
    }
}
