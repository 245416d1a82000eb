//! [`StoreLease`]: a write lease that another system keeps, such as a file or a database.
//!
//! Each system implements [`Store`] in a file of its own. This file has what all of them need: lease ids, timeouts,
//! retries and errors.
//!
//! Each system has a constructor of `StoreLease`. Rejected: a type for each system. With one type, a system needs only three
//! functions.
//!
//! Requests run on the library's thread, and so do the tasks of their connections. So a connection or a session stays alive
//! while the program's runtime stands still.
//!
//! # Why there is only one holder
//!
//! The system grants a lease to one id at a time, and compares the id in the same step that changes the lease. This
//! file makes sure that the holder stops first:
//!
//! - The guard's expiry counts from before the first request was sent. The system counts from a later moment, or from
//!   a clock that the other writers watch.
//! - An answer may be lost, so each request can be repeated. [`Store::acquire`] with the id that already holds the lease
//!   returns the same token and doesn't make the lease shorter.
//! - A request may also arrive late, when its caller has given up. A late acquire can occupy the lease until it expires,
//!   but nobody believes to hold it. A late heartbeat or release names an id and a token, and those never hold the lease
//!   again. The token matters: a late acquire could bring back the id of a lease that has ended.

use std::{fmt, future::Future, sync::Arc, time::Duration};

use async_trait::async_trait;

use super::{BuiltIn, LeaseGuard, ProcessLock, WriteLeaseProvider, local_expiry::LocalExpiry, not_held};
use crate::{
    error::{AcquireError, StoreError},
    lease::{Error, Result},
    runtime::{
        self, BoxFuture,
        clock::{self, Clock as _, SystemClock},
        locked_file::LockedFile,
    },
    types::{LeaseId, Moment, Name, Token, limits::TTL_MAX},
};

/// The default ttl.
const TTL: Duration = Duration::from_secs(10);
/// The shortest ttl. Each request has a quarter of it.
const TTL_MIN: Duration = Duration::from_millis(500);
/// The timeout of a request is this fraction of the ttl.
const TIMEOUTS_PER_TTL: u32 = 4;
/// How often a request is sent. The second one replaces a connection that was closed while it was idle.
const ATTEMPTS: u32 = 2;

/// The error of a system's client.
pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error that stays until somebody corrects a setting.
#[derive(Debug, thiserror::Error)]
#[error("{detail}")]
pub(super) struct Refusal {
    /// What is wrong, and what to do.
    pub(super) detail: String,
    pub(super) has_unknown_effect: bool,
}

/// A [`Refusal`] of a request that has not changed the lease.
pub(super) fn refusal(detail: impl Into<String>) -> BoxError {
    Box::new(Refusal { detail: detail.into(), has_unknown_effect: false })
}

/// A lease and the id that requests it.
#[derive(Debug, Clone)]
pub(super) struct StoreRequest {
    pub(super) name: Name,
    pub(super) id: LeaseId,
    pub(super) ttl: Duration,
}

/// A system that grants leases. After an error other than a [`Refusal`], the effect is unknown. Any of the futures may be
/// dropped.
#[async_trait]
pub(super) trait Store: Send + Sync + 'static {
    /// Grants the lease and returns its token. `None` if another id holds it.
    async fn acquire(&self, request: &StoreRequest) -> Result<Option<Token>, BoxError>;
    /// Renews the lease for its ttl from now. `false` if this id and token don't hold it any more.
    async fn renew(&self, request: &StoreRequest, token: Token) -> Result<bool, BoxError>;
    /// Releases the lease, if this id and token hold it.
    async fn release(&self, request: &StoreRequest, token: Token) -> Result<(), BoxError>;

    /// The leases of this process, if they are locked files.
    fn locked_files(&self) -> Option<&LocalExpiry<LockedFile>> {
        None
    }
}

/// The write lease on one name, kept in another system. Each constructor is for one system:
///
/// | constructor | system | cargo feature |
/// | --- | --- | --- |
/// | [`file`](Self::file) | a file, for the processes of one machine | none |
/// | `dynamodb` | a DynamoDB table | `dynamodb` |
/// | `etcd` | etcd | `etcd` |
/// | `postgres` | PostgreSQL | `postgres` |
/// | `redis` | Redis or Valkey | `redis` |
/// | `zookeeper` | ZooKeeper | `zookeeper` |
///
/// - [`acquire`](WriteLeaseProvider::acquire) fails with [`StoreError::Held`] if another writer holds the name; it
///   doesn't wait.
/// - [`heartbeat`](WriteLeaseProvider::heartbeat) renews the lease. After the expiry it fails.
/// - A guard that is dropped without [`release`](WriteLeaseProvider::release) expires.
/// - A wrong password, a missing table and the like give [`StoreError::Refused`], which isn't retryable.
/// - [`token`](Self::token) returns the fencing token of a guard.
///
/// The constructors don't connect.
///
/// ```no_run
/// use leasehold::write_leases::{Access, StoreLease, WriteLease};
///
/// # async fn example() -> leasehold::Result<()> {
/// let access = Access::read_write(WriteLease::Store(StoreLease::file("/var/lib/orders/write.lock")?));
/// let guard = access.write().await?;
/// # Ok(()) }
/// ```
///
/// # What each system can't promise
///
/// | constructor | a dead writer's lease is free | limits |
/// | --- | --- | --- |
/// | `file` | at once | One machine and a local disk only. A *paused* process keeps the lease, unless its watchdog kills it. |
/// | `postgres` | after the ttl | A forward jump of the server's wall clock ends a lease early. A failover to an asynchronous replica can grant it twice. |
/// | `redis` (also Valkey) | after the ttl | The limits of `postgres` apply. Every replica of Redis is asynchronous, so *any* failover can grant the lease twice. A server grants nothing for one ttl after its start. |
/// | `etcd` | after the ttl, in whole seconds | Before etcd 3.5.13, a stalled leader can confirm a renewal that has no effect. A new or restored cluster has smaller tokens. |
/// | `zookeeper` | after twice the ttl | A new ensemble has smaller tokens. Only the acquiring process can renew a lease. |
/// | `dynamodb` | one ttl after another writer first asks | A global table grants the lease once in *each region*. Only the acquiring process can renew a lease. |
///
/// All these guards have tokens. If a lease is granted twice, only fencing protects the resource.
///
/// # Which errors to retry
///
/// `is_retryable` is true for a lease that another writer holds, and for a server that is down, busy or starting. It is false if
/// somebody has to correct a setting: a wrong password, a missing table, directory or permission, or a certificate that isn't
/// trusted.
///
/// # Slow servers and DNS
///
/// A server must answer within a quarter of the ttl. Otherwise the writer connects again.
///
/// An address may list several hosts, and a name may have several addresses. They must all belong to the same system. If one host
/// is frozen, the writer uses another.
///
/// A DNS lookup goes on when its request has timed out, so the first acquire may fail while a later acquire succeeds. While DNS
/// is slow or down, a holder connects to the last known addresses. An acquire does so only for a minute after their lookup,
/// because another server may have got them since. DynamoDB has no such limit, because its certificate identifies the server.
#[derive(Clone)]
pub struct StoreLease {
    store: Arc<dyn Store>,
    /// The kind of system, for errors.
    system: &'static str,
    name: Name,
    ttl: Duration,
}

impl StoreLease {
    pub(super) fn new(system: &'static str, name: &str, store: impl Store) -> Result<Self> {
        let name = Name::new(name).map_err(AcquireError::Name)?;
        Ok(Self { store: Arc::new(store), system, name, ttl: TTL })
    }

    /// Sets the ttl, from 500 ms to 24 h. Default 10 s. With any other value, `acquire` fails.
    ///
    /// All writers of a name should use the same.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// The name.
    #[must_use]
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// The fencing token of a guard. It is larger than those of all earlier grants on this name. It is a part of the
    /// lease id, so a guard has it even after its end. `None` if another provider granted the guard.
    #[must_use]
    pub fn token(&self, guard: &LeaseGuard) -> Option<Token> {
        parse(&guard.lease_id).map(|(_, token)| token)
    }

    /// The ttl of the leases that this value grants.
    pub(crate) fn granted_ttl(&self) -> Duration {
        self.ttl
    }

    fn request(&self, id: LeaseId) -> StoreRequest {
        StoreRequest { name: self.name.clone(), id, ttl: self.ttl }
    }

    /// The id and the token of a guard.
    fn parse_guard(&self, guard: &LeaseGuard) -> Result<(StoreRequest, Token)> {
        match parse(&guard.lease_id) {
            Some((id, token)) => Ok((self.request(id), token)),
            None => Err(Error::ForeignGuard { detail: format!("{self:?} has not granted it") }),
        }
    }

    /// Sends a request, and once more if it fails or gets no answer in time. A [`Refusal`] is final.
    async fn send<T, F>(&self, action: &'static str, mut request: impl FnMut() -> F) -> Result<T>
    where
        F: Future<Output = Result<T, BoxError>>,
    {
        let timeout = self.ttl / TIMEOUTS_PER_TTL;
        let mut detail = String::new();
        for attempt in 0..ATTEMPTS {
            detail = match runtime::timeout(timeout, request()).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => match error.downcast::<Refusal>() {
                    Ok(refusal) => {
                        let (lease, detail) = (format!("{self:?}"), refusal.detail);
                        let has_unknown_effect = refusal.has_unknown_effect || attempt > 0;
                        return Err(StoreError::Refused { lease, action, detail, has_unknown_effect }.into());
                    }
                    Err(error) => describe(&*error),
                },
                Err(runtime::TimedOut) => format!("no answer within {timeout:?}"),
            };
            tracing::debug!(lease = ?self, action, detail, "a request for a write lease failed");
        }
        Err(StoreError::Failed { lease: format!("{self:?}"), action, detail }.into())
    }
}

/// Runs a call on the library's thread. Dropping the future ends the call.
async fn on_own_thread<T: Send + 'static>(call: BoxFuture<'static, T>) -> T {
    runtime::run_lasting(call).await
}

#[async_trait]
impl WriteLeaseProvider for StoreLease {
    async fn acquire(&self) -> Result<LeaseGuard> {
        let lease = || format!("{self:?}");
        if !(TTL_MIN..=TTL_MAX).contains(&self.ttl) {
            let (ttl, min, max) = (self.ttl, TTL_MIN, TTL_MAX);
            return Err(StoreError::Ttl { lease: lease(), ttl, min, max }.into());
        }
        let request = self.request(LeaseId::from_bits(runtime::random_u128()));
        let sent = SystemClock.now();
        let (this, id) = (self.clone(), request.id);
        let call = async move { this.send("acquire", || this.store.acquire(&request)).await };
        let granted = on_own_thread(Box::pin(call)).await?;
        let token = granted.ok_or_else(|| StoreError::Held { lease: lease() })?;
        let remaining = self.ttl.saturating_sub(SystemClock.now().since(sent));
        let lease_id = format!("{}-{token}", id.reveal());
        Ok(LeaseGuard { lease_id, expires_at: clock::wall_after(remaining) })
    }

    async fn heartbeat(&self, guard: &LeaseGuard) -> Result<()> {
        let (request, token) = self.parse_guard(guard)?;
        let (this, id, name) = (self.clone(), request.id, request.name.clone());
        let call = async move { this.send("renew", || this.store.renew(&request, token)).await };
        match on_own_thread(Box::pin(call)).await? {
            true => Ok(()),
            false => Err(not_held(id, &name)),
        }
    }

    async fn release(&self, guard: LeaseGuard) -> Result<()> {
        let (request, token) = self.parse_guard(&guard)?;
        let this = self.clone();
        let call = async move { this.send("release", || this.store.release(&request, token)).await };
        on_own_thread(Box::pin(call)).await
    }

    fn is_built_in(&self, _: BuiltIn) -> bool {
        true
    }

    fn process_lock(&self, _: BuiltIn) -> Option<&dyn ProcessLock> {
        self.store.locked_files().and(Some(self))
    }
}

impl ProcessLock for StoreLease {
    fn set_kept(&self, guard: &LeaseGuard, is_kept: bool) -> bool {
        let (Some(files), Some((id, _))) = (self.store.locked_files(), parse(&guard.lease_id)) else {
            return false;
        };
        files.move_deadline(id, |_| if is_kept { Moment::NEVER } else { SystemClock.now() + self.ttl })
    }
}

impl fmt::Debug for StoreLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StoreLease {{ {}: {:?} }}", self.system, self.name)
    }
}

/// The parts of a lease id: `<id>-<token>`.
fn parse(lease_id: &str) -> Option<(LeaseId, Token)> {
    let (id, token) = lease_id.split_once('-')?;
    Some((id.parse().ok()?, Token::new(token.parse().ok()?)))
}

/// The texts of an error and its causes. Some clients have the useful text only in the cause.
pub(super) fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let detail = error.to_string();
        if !text.contains(&detail) {
            text = format!("{text}: {detail}");
        }
        cause = error.source();
    }
    text
}

/// Whether the text of an error says that one side of a TLS connection doesn't accept the other. The clients wrap the
/// errors of rustls in different ways, and some keep only the text.
#[cfg(any(feature = "dynamodb", feature = "etcd", feature = "postgres", feature = "redis"))]
pub(super) fn is_tls_refusal(text: &str) -> bool {
    const ALERTS: [&str; 8] = [
        "AccessDenied",
        "BadCertificate",
        "CertificateExpired",
        "CertificateRequired",
        "CertificateUnknown",
        "HandshakeFailure",
        "ProtocolVersion",
        "UnknownCA",
    ];
    text.contains("invalid peer certificate")
        || text.contains("peer is incompatible")
        || ALERTS.iter().any(|alert| text.contains(&format!("received fatal alert: {alert}")))
}

/// The token after `last`, for a system without a counter of its own.
///
/// It is at least the number of microseconds since 1970. So tokens also increase if the system has lost its data, unless
/// the wall clock went back. They stay below the tokens of a cluster, so a cluster can replace the system.
pub(super) fn next_token(last: Option<Token>) -> Token {
    let now = clock::wall_unix_ms().saturating_mul(1000);
    Token::new(last.map_or(0, Token::get).saturating_add(1).max(now))
}
