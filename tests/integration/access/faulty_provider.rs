//! A [`WriteLeaseProvider`] that fails in every possible way. Tests compare its lease with the state of the write
//! guard.
//!
//! It uses tokio's time, which may be paused. Its expiry dates come from the real wall clock, which paused time
//! doesn't move. That clock may advance by any time between the provider's reading and the access's. So by default the dates are
//! far too late, and [`new_access`] limits them to the ttl.

use std::{
    future::{Future, pending},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use chrono::{DateTime, TimeDelta, Utc};
use leasehold::{
    Error, Result,
    errors::WriteLost,
    time::{Clock, Moment},
    write_leases::{Access, LeaseGuard, WriteGuard, WriteLease, WriteLeaseProvider},
};
use tokio::{sync::watch, time::Instant};

/// The default ttl of a lease.
pub(crate) const TTL: Duration = Duration::from_secs(9);

/// The outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum CallOutcome {
    Success,
    /// The call is executed at once, but its response arrives after this time.
    SuccessThenDelay(Duration),
    /// The call is executed after this time.
    DelayThenSuccess(Duration),
    /// The call is not executed, and returns an error.
    Failure,
    /// The call is not executed, and never returns.
    Hang,
    /// The call is executed, but never returns.
    SuccessThenHang,
    /// The provider doesn't know the guard of a heartbeat.
    UnknownGuard,
    Panic,
}

/// The calls that the provider records.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Call {
    Acquire,
    Heartbeat,
    HeartbeatDone,
    Release,
}

/// The provider. Clones share their state.
#[derive(Clone)]
pub(crate) struct FaultyProvider(Arc<Shared>);

struct Shared {
    created_at: Instant,
    ttl: Duration,
    state: Mutex<ProviderState>,
    call_count: watch::Sender<usize>,
}

struct ProviderState {
    /// The id of the lease, and when it expires.
    lease: Option<(String, Instant)>,
    grants: u64,
    acquire: CallOutcome,
    heartbeat: CallOutcome,
    release: CallOutcome,
    /// The error of each expiry date.
    expiry_offset: TimeDelta,
    /// Whether a heartbeat renews any lease id, even after a release.
    accepts_every_heartbeat: bool,
    calls: Vec<(Call, Duration)>,
}

impl FaultyProvider {
    pub(crate) fn new() -> Self {
        Self::with_ttl(TTL)
    }

    pub(crate) fn with_ttl(ttl: Duration) -> Self {
        let state = ProviderState {
            lease: None,
            grants: 0,
            acquire: CallOutcome::Success,
            heartbeat: CallOutcome::Success,
            release: CallOutcome::Success,
            expiry_offset: TimeDelta::hours(1),
            accepts_every_heartbeat: false,
            calls: Vec::new(),
        };
        let (call_count, _) = watch::channel(0);
        Self(Arc::new(Shared { created_at: Instant::now(), ttl, state: Mutex::new(state), call_count }))
    }

    pub(crate) fn write_lease(&self) -> WriteLease {
        WriteLease::Custom(Box::new(self.clone()))
    }

    fn with_state<T>(&self, action: impl FnOnce(&mut ProviderState) -> T) -> T {
        action(&mut self.0.state.lock().unwrap())
    }

    pub(crate) fn set_acquire(&self, outcome: CallOutcome) {
        self.with_state(|state| state.acquire = outcome);
    }

    pub(crate) fn set_heartbeat(&self, outcome: CallOutcome) {
        self.with_state(|state| state.heartbeat = outcome);
    }

    pub(crate) fn set_release(&self, outcome: CallOutcome) {
        self.with_state(|state| state.release = outcome);
    }

    pub(crate) fn set_expiry_offset(&self, offset: TimeDelta) {
        self.with_state(|state| state.expiry_offset = offset);
    }

    pub(crate) fn accept_every_heartbeat(&self) {
        self.with_state(|state| state.accepts_every_heartbeat = true);
    }

    /// Whether the provider would refuse another writer now.
    pub(crate) fn is_held(&self) -> bool {
        self.with_state(|state| state.is_held())
    }

    /// The time since the provider was created.
    pub(crate) fn age(&self) -> Duration {
        self.0.created_at.elapsed()
    }

    /// The provider's age at each of these calls.
    pub(crate) fn times_of(&self, call: Call) -> Vec<Duration> {
        self.with_state(|state| {
            state.calls.iter().filter(|(other, _)| *other == call).map(|(_, at)| *at).collect()
        })
    }

    /// Waits until the provider has received this number of calls.
    pub(crate) async fn wait_for_calls(&self, call: Call, count: usize) {
        let mut call_count = self.0.call_count.subscribe();
        with_timeout(call_count.wait_for(|_| self.times_of(call).len() >= count)).await.unwrap();
    }

    fn record(&self, call: Call) {
        self.with_state(|state| state.calls.push((call, self.age())));
        self.0.call_count.send_modify(|count| *count += 1);
    }

    async fn execute<T>(&self, outcome: CallOutcome, call: impl FnOnce() -> Result<T>) -> Result<T> {
        match outcome {
            CallOutcome::Success => call(),
            CallOutcome::SuccessThenDelay(delay) => {
                let result = call();
                tokio::time::sleep(delay).await;
                result
            }
            CallOutcome::DelayThenSuccess(delay) => {
                tokio::time::sleep(delay).await;
                call()
            }
            CallOutcome::Failure => Err(Error::provider("the provider is unreachable")),
            CallOutcome::Hang => pending().await,
            CallOutcome::SuccessThenHang => {
                let _ = call();
                pending().await
            }
            CallOutcome::UnknownGuard => {
                Err(Error::ForeignGuard { detail: "the provider does not know this guard".into() })
            }
            CallOutcome::Panic => panic!("the provider panics"),
        }
    }
}

impl ProviderState {
    fn is_held(&self) -> bool {
        self.lease.as_ref().is_some_and(|(_, expires_at)| Instant::now() < *expires_at)
    }
}

#[async_trait]
impl WriteLeaseProvider for FaultyProvider {
    async fn acquire(&self) -> Result<LeaseGuard> {
        self.record(Call::Acquire);
        let outcome = self.with_state(|state| state.acquire);
        self.execute(outcome, || {
            self.with_state(|state| {
                if state.is_held() {
                    return Err(Error::provider("another writer holds the lease"));
                }
                state.grants += 1;
                let lease_id = format!("lease-{}", state.grants);
                state.lease = Some((lease_id.clone(), Instant::now() + self.0.ttl));
                let ttl = TimeDelta::from_std(self.0.ttl).unwrap();
                let date = Utc::now() + ttl;
                let expires_at = date.checked_add_signed(state.expiry_offset);
                Ok(LeaseGuard { lease_id, expires_at: expires_at.unwrap_or(DateTime::<Utc>::MAX_UTC) })
            })
        })
        .await
    }

    async fn heartbeat(&self, guard: &LeaseGuard) -> Result<()> {
        self.record(Call::Heartbeat);
        let outcome = self.with_state(|state| state.heartbeat);
        let result = self.execute(outcome, || {
            self.with_state(|state| {
                let expires_at = Instant::now() + self.0.ttl;
                let is_holder =
                    state.is_held() && state.lease.as_ref().is_some_and(|(id, _)| *id == guard.lease_id);
                if !(is_holder || state.accepts_every_heartbeat) {
                    return Err(Error::provider("the lease has ended"));
                }
                state.lease = Some((guard.lease_id.clone(), expires_at));
                Ok(())
            })
        });
        let result = result.await;
        self.record(Call::HeartbeatDone);
        result
    }

    async fn release(&self, guard: LeaseGuard) -> Result<()> {
        self.record(Call::Release);
        let outcome = self.with_state(|state| state.release);
        self.execute(outcome, || {
            self.with_state(|state| state.lease.take_if(|(id, _)| *id == guard.lease_id));
            Ok(())
        })
        .await
    }
}

/// A clock that follows tokio's time, which may be paused.
pub(crate) struct TokioClock(Instant);

impl TokioClock {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(Instant::now()))
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Moment {
        Moment::ZERO + Duration::from_secs(1) + self.0.elapsed()
    }
}

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// tokio rounds each timer up to a millisecond.
const TOLERANCE: Duration = Duration::from_millis(50);

/// Awaits the future. Fails the test if this takes too long.
pub(crate) async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TTL * 4, future).await.unwrap()
}

/// An `Access` to this provider, with tokio's time as its clock.
pub(crate) fn new_access(provider: &FaultyProvider) -> Access {
    access_by_dates(provider).ttl_at_most(provider.0.ttl)
}

/// The same without a limit for the provider's dates.
pub(crate) fn access_by_dates(provider: &FaultyProvider) -> Access {
    Access::read_write(provider.write_lease()).danger_unfenced().clock(TokioClock::new())
}

/// Sleeps until the provider has this age.
pub(crate) async fn sleep_until(provider: &FaultyProvider, age: Duration) {
    tokio::time::sleep(age.saturating_sub(provider.age())).await;
}

pub(crate) fn is_near(moment: Duration, expected: Duration) -> bool {
    moment + TOLERANCE >= expected && moment <= expected + TOLERANCE
}

/// Waits until the guard is lost. Checks that this happens while the provider still refuses other writers.
pub(crate) async fn wait_for_loss(guard: &WriteGuard, provider: &FaultyProvider) -> WriteLost {
    let lost = with_timeout(guard.lost()).await;
    assert!(provider.is_held(), "the lease expired before the guard, at {:?}", provider.age());
    assert_eq!(guard.check(), Err(lost.clone()), "`check` and `lost` must give the same reason");
    assert_eq!(guard.lost().await, lost);
    assert_eq!(guard.remaining(), Duration::ZERO);
    lost
}
