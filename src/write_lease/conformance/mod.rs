//! The tests that every write-lease provider must pass (feature `conformance`).
//!
//! This library runs them for its own providers. Run them for yours in one test:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use leasehold::{conformance::Conformance, write_leases::{StoreLease, WriteLease}};
//!
//! # async fn example() {
//! let folder = tempfile::tempdir().unwrap();
//! let path = folder.path().to_owned();
//! // Returns a new write lease on this resource. Each one stands for another process.
//! let connect = move |resource: &str| {
//!     let lease = StoreLease::file(path.join(resource)).unwrap();
//!     WriteLease::Store(lease.ttl(Duration::from_secs(2)))
//! };
//! Conformance::new(Duration::from_secs(2), connect).run().await.unwrap();
//! # }
//! ```
//!
//! | file | tests |
//! | --- | --- |
//! | `lease_checks.rs` | the three methods of a provider, one rule in each test |
//! | `access_checks.rs` | the guards of an [`Access`](crate::write_leases::Access) |
//! | `contention.rs` | many writers that stop, die and lose their connections: never two holders |

mod access_checks;
mod contention;
mod lease_checks;

use std::{fmt, future::Future, sync::Arc, time::Duration};

use crate::{
    runtime::{
        self, BoxFuture,
        clock::{Clock as _, SystemClock},
    },
    types::Token,
    write_lease::{
        LeaseGuard, WriteLease, WriteLeaseProvider as _,
        access::{Access, FindToken},
    },
};

/// The result of one test: an error says which rule is broken.
type Outcome = Result<(), String>;

/// Fails the test if the condition is false.
macro_rules! ensure {
    ($condition:expr, $($message:tt)*) => {
        if !$condition {
            return Err(format!($($message)*));
        }
    };
}
use ensure;

/// The tests for one provider. See the [module's documentation](self).
#[derive(Clone)]
pub struct Conformance {
    ttl: Duration,
    connect: Arc<dyn Fn(&str) -> WriteLease + Send + Sync>,
    find_token: Option<Arc<FindToken>>,
    has_tokens: bool,
    cut_connections: Option<Arc<dyn Fn() + Send + Sync>>,
    contention: Duration,
}

impl Conformance {
    /// Tests the provider whose write leases `connect` returns.
    ///
    /// `connect` gets the name of a resource, which differs between tests and between runs. All write leases on one
    /// resource compete, and each stands for another process. Their ttl must be `ttl`. With 2 s, the tests also pass on
    /// a busy machine.
    pub fn new(ttl: Duration, connect: impl Fn(&str) -> WriteLease + Send + Sync + 'static) -> Self {
        Self {
            ttl,
            connect: Arc::new(connect),
            find_token: None,
            has_tokens: true,
            cut_connections: None,
            contention: Duration::from_secs(10),
        }
    }

    /// Sets how to find the fencing token of a guard, as for [`Access::tokens_from`].
    #[must_use]
    pub fn tokens_from(
        mut self,
        find: impl Fn(&LeaseGuard) -> Option<Token> + Send + Sync + 'static,
    ) -> Self {
        self.find_token = Some(Arc::new(find));
        self
    }

    /// For a provider without fencing tokens: skips the tests of tokens.
    #[must_use]
    pub fn without_tokens(mut self) -> Self {
        self.has_tokens = false;
        self
    }

    /// Sets how to cut all connections between the provider and its server, for example at a proxy. New connections
    /// must work. The tests call it while requests are under way, so that answers are lost.
    #[must_use]
    pub fn cut_connections(mut self, cut: impl Fn() + Send + Sync + 'static) -> Self {
        self.cut_connections = Some(Arc::new(cut));
        self
    }

    /// How long 8 writers compete for one resource. Default 10 s.
    #[must_use]
    pub fn contention(mut self, span: Duration) -> Self {
        self.contention = span;
        self
    }

    /// Runs all tests. They take about 6 times the ttl and [`contention`](Self::contention).
    ///
    /// # Errors
    /// The names of the tests that failed, and the reasons.
    pub async fn run(&self) -> Result<(), ConformanceError> {
        let run = format!("{:08x}", runtime::random_u64() >> 32);
        let mut checks: Vec<(&'static str, BoxFuture<'_, Outcome>)> = Vec::new();
        macro_rules! add {
            ($($module:ident::$check:ident),* $(,)?) => {
                $(checks.push((stringify!($check), {
                    let setup = Setup { suite: self, resource: format!("{run}-{}", stringify!($check)) };
                    Box::pin(async move { $module::$check(&setup).await })
                }));)*
            };
        }
        add!(
            lease_checks::second_acquire_is_refused,
            lease_checks::heartbeats_keep_the_lease,
            lease_checks::unrenewed_lease_expires_and_not_before_its_ttl,
            lease_checks::released_lease_can_be_acquired_at_once,
            lease_checks::expired_lease_is_not_renewed,
            lease_checks::released_lease_is_not_renewed,
            lease_checks::heartbeat_during_the_release_does_not_renew_the_lease,
            lease_checks::unknown_lease_id_is_refused,
            lease_checks::second_release_does_not_end_the_next_lease,
            lease_checks::lease_outlives_its_provider,
            access_checks::only_one_access_gets_a_guard,
            access_checks::heartbeats_keep_a_guard_for_longer_than_its_ttl,
            access_checks::dropped_guard_is_released,
            access_checks::closing_an_access_ends_its_guard,
            access_checks::guard_stays_valid_when_its_access_is_dropped,
        );
        if self.has_tokens {
            add!(
                lease_checks::tokens_increase,
                lease_checks::paused_holder_is_fenced,
                access_checks::guards_have_the_token_of_their_lease,
            );
        }
        let mut failures = failures_of(std::mem::take(&mut checks)).await;
        // These cut all connections, so they run alone.
        add!(contention::writers_never_hold_the_lease_together);
        if self.cut_connections.is_some() {
            add!(lease_checks::lost_answers_are_harmless);
        }
        failures.extend(failures_of(checks).await);
        if failures.is_empty() { Ok(()) } else { Err(ConformanceError { failures }) }
    }
}

impl fmt::Debug for Conformance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Conformance").field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

/// The tests that a provider failed, each with the reason.
#[derive(Clone, PartialEq, Eq)]
pub struct ConformanceError {
    failures: Vec<(&'static str, String)>,
}

impl ConformanceError {
    /// The names of the failed tests.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + '_ {
        self.failures.iter().map(|(name, _)| *name)
    }
}

impl fmt::Display for ConformanceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the provider failed {} tests:", self.failures.len())?;
        self.failures.iter().try_for_each(|(name, reason)| write!(f, "\n- {name}: {reason}"))
    }
}

/// The same as `Display`, so that `unwrap` prints readable lines.
impl fmt::Debug for ConformanceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for ConformanceError {}

/// Runs tests at the same time. Returns the names of those that fail, with the reasons.
async fn failures_of(checks: Vec<(&'static str, BoxFuture<'_, Outcome>)>) -> Vec<(&'static str, String)> {
    let (names, running): (Vec<_>, Vec<_>) = checks.into_iter().unzip();
    let outcomes = futures_util::future::join_all(running).await;
    names.into_iter().zip(outcomes).filter_map(|(name, outcome)| Some((name, outcome.err()?))).collect()
}

/// One test, with a resource of its own.
struct Setup<'a> {
    suite: &'a Conformance,
    resource: String,
}

impl Setup<'_> {
    fn ttl(&self) -> Duration {
        self.suite.ttl
    }

    fn connect(&self) -> WriteLease {
        (self.suite.connect)(&self.resource)
    }

    fn access(&self) -> Access {
        let access = Access::read_write(self.connect()).danger_unfenced().ttl_at_most(self.ttl());
        match self.suite.find_token.clone() {
            Some(find) => access.tokens_from(move |guard| find(guard)),
            None => access,
        }
    }

    fn token(&self, lease: &WriteLease, guard: &LeaseGuard) -> Option<Token> {
        lease.token(guard).or_else(|| self.suite.find_token.as_ref().and_then(|find| find(guard)))
    }

    /// Sleeps for a part of the ttl, in percent.
    async fn sleep(&self, percent_of_ttl: u32) {
        runtime::sleep(self.ttl() * percent_of_ttl / 100).await;
    }

    /// Acquires the lease as soon as it is free. Fails after 5 times the ttl: longer than an expiry can take.
    async fn acquire(&self, lease: &WriteLease) -> Result<LeaseGuard, String> {
        self.retry(|| lease.acquire()).await
    }

    async fn retry<T, F>(&self, mut attempt: impl FnMut() -> F) -> Result<T, String>
    where
        F: Future<Output = crate::lease::Result<T>>,
    {
        let started = SystemClock.now();
        loop {
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if SystemClock.now().since(started) > self.ttl() * 5 {
                return Err(format!("the lease did not become free within 5 times its ttl: {error}"));
            }
            self.sleep(10).await;
        }
    }
}

/// A second guard with the same id. A `LeaseGuard` can be copied, stored and sent.
fn copy(guard: &LeaseGuard) -> LeaseGuard {
    LeaseGuard { lease_id: guard.lease_id.clone(), expires_at: guard.expires_at }
}

/// The text of an unexpected error.
fn text(error: impl fmt::Display) -> String {
    format!("unexpected error: {error}")
}
