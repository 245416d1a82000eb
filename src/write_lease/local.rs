//! [`LocalLease`]: a write lease without a cluster, for the writers of one process.
//!
//! It is for tests, and for programs that run as a single process. It excludes other tasks, threads and database
//! handles of this process, but not other processes: each one has its own registry.
//!
//! # Why a name has only one writer
//!
//! All leases of the process are in one registry with one lock. They expire by one clock, which is read under that
//! lock. So a name is granted again only after its last lease was released or has expired. The lease of an
//! [`Access`](crate::write_leases::Access) doesn't expire while its guard lives. With a watchdog it does, but then the guard counts its
//! deadline on the same clock, from before the request. So a guard ends before its lease in the registry (rule L1).
//!
//! Each grant has a larger token than all earlier ones, on any name (rule L2). The first token of a process is its
//! start in milliseconds `<< 20`, like that of a cluster. So a resource that outlives the process accepts the tokens
//! of the next one, if the wall clock didn't go back.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use async_trait::async_trait;

use super::{BuiltIn, LeaseGuard, ProcessLock, WriteLeaseProvider, not_held};
use crate::{
    error::AcquireError,
    lease::Result,
    runtime::{
        self,
        clock::{self, Clock, SystemClock},
    },
    state_machine::HolderInfo,
    types::{AgentName, LeaseId, Mode, Moment, Name, NodeId, Token, limits::TTL_MAX},
};

/// The default ttl.
const TTL: Duration = Duration::from_secs(10);
/// The shortest ttl. With a shorter one, a task that runs a little late would lose its lease.
const TTL_MIN: Duration = Duration::from_millis(1);

/// The registry of this process. A simulated run has its own, which all of its agents share.
fn process_registry() -> Arc<Registry> {
    static PROCESS: LazyLock<Arc<Registry>> =
        LazyLock::new(|| Arc::new(Registry::new(Arc::new(SystemClock))));
    #[cfg(feature = "chaos")]
    if let Some(registry) = runtime::simulation::singleton(|| Registry::new(Arc::new(SystemClock))) {
        return registry;
    }
    PROCESS.clone()
}

/// The provider of [`WriteLease::Local`](crate::write_leases::WriteLease::Local).
static DEFAULT: LazyLock<LocalLease> =
    LazyLock::new(|| LocalLease::of(None, Name::literal(LocalLease::DEFAULT_NAME)));

/// The write lease on one name among the writers of this process. It needs no network and doesn't outlive the process.
///
/// A process that writes to one resource can use [`WriteLease::Local`](crate::write_leases::WriteLease::Local), the lease on
/// [`DEFAULT_NAME`](Self::DEFAULT_NAME). For several resources, use a `LocalLease` for each, in
/// [`WriteLease::Custom`](crate::write_leases::WriteLease::Custom).
///
/// - [`acquire`](WriteLeaseProvider::acquire) fails with [`AcquireError::Held`] if another writer of this process
///   holds the name; it doesn't wait. The error names `this process` as the holder.
/// - [`heartbeat`](WriteLeaseProvider::heartbeat) renews the lease. After the expiry it fails.
/// - A guard that is dropped without [`release`](WriteLeaseProvider::release) expires.
/// - The guard of an [`Access`](crate::write_leases::Access) keeps its lease for as long as it lives, as that of a mutex does.
///
/// All values for the same name compete for one lease. Dropping a value releases nothing.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// use leasehold::write_leases::{Access, LocalLease, WriteLease};
///
/// let graph = LocalLease::new("graph.db")?;
/// let one = Access::read_write(WriteLease::Custom(Box::new(graph.clone())));
/// let other = Access::read_write(WriteLease::Custom(Box::new(graph)));
/// let guard = one.write().await?;
/// assert!(guard.token().is_some());
/// assert!(other.write().await.is_err());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct LocalLease {
    /// `None`: that of the process. It is looked up for each call, because a value may be made before a simulated run.
    registry: Option<Arc<Registry>>,
    name: Name,
    ttl: Duration,
}

impl LocalLease {
    /// The name behind [`WriteLease::Local`](crate::write_leases::WriteLease::Local).
    pub const DEFAULT_NAME: &str = "leasehold.local";

    /// The write lease on this name in this process.
    ///
    /// # Errors
    /// [`AcquireError::Name`] if the name is invalid.
    pub fn new(name: &str) -> Result<Self> {
        Ok(Self::of(None, Name::new(name).map_err(AcquireError::Name)?))
    }

    fn of(registry: Option<Arc<Registry>>, name: Name) -> Self {
        Self { registry, name, ttl: TTL }
    }

    fn registry(&self) -> Arc<Registry> {
        self.registry.clone().unwrap_or_else(process_registry)
    }

    /// Sets the ttl, from 1 ms to 24 h. Default 10 s. With any other value, `acquire` fails.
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

    /// The fencing token of a guard on this name, while it is held. It is larger than those of all earlier grants in
    /// this process, on any name.
    #[must_use]
    pub fn token(&self, guard: &LeaseGuard) -> Option<Token> {
        let id = guard.id().ok()?;
        self.registry().find(id).filter(|(name, _)| *name == self.name).map(|(_, token)| token)
    }

    /// The ttl of the leases that this value grants.
    pub(crate) fn granted_ttl(&self) -> Duration {
        self.ttl
    }

    /// The clock by which its leases expire.
    pub(crate) fn clock(&self) -> Arc<dyn Clock> {
        self.registry().clock.clone()
    }
}

/// The lease on [`DEFAULT_NAME`](LocalLease::DEFAULT_NAME).
impl Default for LocalLease {
    fn default() -> Self {
        default().clone()
    }
}

/// The provider of [`WriteLease::Local`](crate::write_leases::WriteLease::Local).
pub(super) fn default() -> &'static LocalLease {
    &DEFAULT
}

/// The token of a guard on any name, if the registry of this process has granted it.
pub(super) fn token(guard: &LeaseGuard) -> Option<Token> {
    process_registry().find(guard.id().ok()?).map(|(_, token)| token)
}

#[async_trait]
impl WriteLeaseProvider for LocalLease {
    async fn acquire(&self) -> Result<LeaseGuard> {
        if !(TTL_MIN..=TTL_MAX).contains(&self.ttl) {
            let detail = format!("the ttl is {:?}; it must be from {TTL_MIN:?} to {TTL_MAX:?}", self.ttl);
            return Err(AcquireError::Refused { name: self.name.clone(), detail }.into());
        }
        let id = LeaseId::from_bits(runtime::random_u128());
        self.registry().acquire(&self.name, id, self.ttl)?;
        Ok(LeaseGuard { lease_id: id.reveal(), expires_at: clock::wall_after(self.ttl) })
    }

    async fn heartbeat(&self, guard: &LeaseGuard) -> Result<()> {
        let id = guard.id()?;
        if self.registry().renew(&self.name, id) {
            return Ok(());
        }
        Err(not_held(id, &self.name))
    }

    async fn release(&self, guard: LeaseGuard) -> Result<()> {
        self.registry().release(&self.name, guard.id()?);
        Ok(())
    }

    fn is_built_in(&self, _: BuiltIn) -> bool {
        true
    }

    fn process_lock(&self, _: BuiltIn) -> Option<&dyn ProcessLock> {
        Some(self)
    }
}

impl ProcessLock for LocalLease {
    fn set_kept(&self, guard: &LeaseGuard, is_kept: bool) -> bool {
        let Ok(id) = guard.id() else { return false };
        self.registry().move_deadline(
            &self.name,
            id,
            |_, renewed| if is_kept { Moment::NEVER } else { renewed },
        )
    }
}

impl fmt::Debug for LocalLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LocalLease {{ name: {:?} }}", self.name)
    }
}

/// The leases of one process.
struct Registry {
    clock: Arc<dyn Clock>,
    state: Mutex<RegistryState>,
}

struct RegistryState {
    /// The token of the last grant.
    last_token: Token,
    leases: BTreeMap<Name, LocalGrant>,
}

struct LocalGrant {
    id: LeaseId,
    token: Token,
    ttl: Duration,
    granted_at_unix_ms: u64,
    /// When it expires without a heartbeat.
    deadline: Moment,
}

impl Registry {
    fn new(clock: Arc<dyn Clock>) -> Self {
        let last_token = Token::floor_at(clock::wall_unix_ms());
        Self { clock, state: Mutex::new(RegistryState { last_token, leases: BTreeMap::new() }) }
    }

    /// No call leaves the state half changed, so it is valid even after a panic.
    fn lock(&self) -> MutexGuard<'_, RegistryState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn acquire(&self, name: &Name, id: LeaseId, ttl: Duration) -> Result<Token, AcquireError> {
        let mut state = self.lock();
        let now = self.clock.now();
        // Removes the expired leases of all names. Otherwise a lease would stay if its guard was dropped without a
        // release.
        state.leases.retain(|_, lease| now < lease.deadline);
        if let Some(lease) = state.leases.get(name) {
            return Err(AcquireError::Held { name: name.clone(), holder: Box::new(lease.info()) });
        }
        let token = state.last_token.next().ok_or_else(|| AcquireError::Refused {
            name: name.clone(),
            detail: "there is no larger fencing token; correct the wall clock and restart the process"
                .to_owned(),
        })?;
        state.last_token = token;
        let granted_at_unix_ms = clock::wall_unix_ms();
        let lease = LocalGrant { id, token, ttl, granted_at_unix_ms, deadline: now + ttl };
        state.leases.insert(name.clone(), lease);
        Ok(token)
    }

    /// Returns false if the id doesn't hold the name.
    fn renew(&self, name: &Name, id: LeaseId) -> bool {
        self.move_deadline(name, id, Moment::max)
    }

    /// `choose` gets the present deadline, and that of a renewal. Returns false if the id doesn't hold the name.
    fn move_deadline(&self, name: &Name, id: LeaseId, choose: impl FnOnce(Moment, Moment) -> Moment) -> bool {
        let mut state = self.lock();
        let now = self.clock.now();
        match state.leases.get_mut(name).filter(|lease| lease.id == id && now < lease.deadline) {
            Some(lease) => {
                lease.deadline = choose(lease.deadline, now + lease.ttl);
                true
            }
            None => false,
        }
    }

    fn release(&self, name: &Name, id: LeaseId) {
        let mut state = self.lock();
        if state.leases.get(name).is_some_and(|lease| lease.id == id) {
            state.leases.remove(name);
        }
    }

    fn find(&self, id: LeaseId) -> Option<(Name, Token)> {
        let state = self.lock();
        let now = self.clock.now();
        let mut valid = state.leases.iter().filter(|(_, lease)| now < lease.deadline);
        valid.find(|(_, lease)| lease.id == id).map(|(name, lease)| (name.clone(), lease.token))
    }
}

impl LocalGrant {
    fn info(&self) -> HolderInfo {
        let ms = i64::try_from(self.granted_at_unix_ms).unwrap_or(i64::MAX);
        HolderInfo {
            agent: AgentName::literal("this process"),
            node: NodeId::default(),
            token: self.token,
            since: chrono::DateTime::from_timestamp_millis(ms).unwrap_or(chrono::DateTime::UNIX_EPOCH),
            ttl: self.ttl,
            metadata: bytes::Bytes::new(),
            revoked: false,
            waiters: 0,
            mode: Mode::Exclusive,
            holders: 1,
            age: Duration::ZERO,
            set: None,
            waiter_ahead: None,
            watchdog: None,
            expires_in: None,
            slot: None,
        }
    }
}

#[cfg(test)]
#[path = "tests/local.rs"]
mod tests;
