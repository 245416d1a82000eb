//! [`RaftLease`]: a write lease from a cluster of agents.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Deref,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use async_trait::async_trait;

use super::{LeaseGuard, WriteLeaseProvider, not_held};
use crate::{
    agent::Agent,
    lease::{Error, Lease, LeaseRequest, Result},
    runtime::BoxFuture,
    types::{LeaseId, Name, Token},
};

/// The write lease on one name, granted by an agent's cluster.
///
/// - [`acquire`](WriteLeaseProvider::acquire) fails if another writer holds the name; it doesn't wait.
/// - [`heartbeat`](WriteLeaseProvider::heartbeat) renews the lease. There is no renewal in the background, and after
///   the expiry a heartbeat fails.
/// - A guard that is dropped without [`release`](WriteLeaseProvider::release) expires.
///
/// [`token`](Self::token) returns a guard's fencing token. [`Access`](crate::Access) sends the heartbeats for you.
///
/// ```no_run
/// use leasehold::{Agent, RaftLease, WriteLease, WriteLeaseProvider};
///
/// async fn write(agent: &Agent) -> leasehold::Result<()> {
///     let lease = WriteLease::Raft(RaftLease::new(agent, "orders.db")?);
///     let guard = lease.acquire().await?;
///     lease.heartbeat(&guard).await?; // repeat it well before guard.expires_at
///     lease.release(guard).await
/// }
/// ```
#[derive(Clone)]
pub struct RaftLease {
    /// A trait object, because otherwise the compiler examines every type of an agent for each `async_trait` method that
    /// uses a write lease. That takes more than a second for each, also in the embedding program.
    agent: Arc<dyn Deref<Target = Agent> + Send + Sync>,
    name: Name,
    ttl: Option<Duration>,
    /// The leases granted through this value and its clones.
    granted: Arc<Mutex<BTreeMap<LeaseId, Arc<Lease>>>>,
}

impl RaftLease {
    /// The write lease on this name.
    ///
    /// # Errors
    /// [`AcquireError::Name`](crate::AcquireError::Name) if the name is invalid.
    pub fn new(agent: &Agent, name: &str) -> Result<Self> {
        let name = Name::new(name).map_err(crate::AcquireError::Name)?;
        Ok(Self { agent: Arc::new(Box::new(agent.clone())), name, ttl: None, granted: Arc::default() })
    }

    /// Sets the ttl. Default: the agent's.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// The name.
    #[must_use]
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// The fencing token of a guard on this name, while it is held. For a guard that was granted elsewhere, the
    /// answer comes from the agent's replica, which may be behind.
    #[must_use]
    pub fn token(&self, guard: &LeaseGuard) -> Option<Token> {
        let id = guard.id().ok()?;
        match self.granted_here(id) {
            Some(lease) => lease.check().ok().map(|()| lease.token()),
            None => self
                .agent
                .find_local(id)
                .filter(|(name, _)| *name == self.name)
                .map(|(_, holder)| holder.token),
        }
    }

    /// Acquires a lease that the agent renews in the background.
    pub(crate) async fn acquire_renewed(&self) -> Result<Lease> {
        Ok(self.request().try_acquire().await?)
    }

    fn request(&self) -> LeaseRequest {
        let request = self.agent.lease(self.name.as_str());
        match self.ttl {
            Some(ttl) => request.ttl(ttl),
            None => request,
        }
    }

    fn granted(&self) -> MutexGuard<'_, BTreeMap<LeaseId, Arc<Lease>>> {
        self.granted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn granted_here(&self, id: LeaseId) -> Option<Arc<Lease>> {
        self.granted().get(&id).cloned()
    }

    /// Whether the lease id holds this name. Needed for a guard that another value has granted, or this process
    /// before a restart.
    fn is_held(&self, id: LeaseId) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move { Ok(self.agent.find(id).await?.is_some_and(|(name, _)| name == self.name)) })
    }
}

#[async_trait]
impl WriteLeaseProvider for RaftLease {
    async fn acquire(&self) -> Result<LeaseGuard> {
        // Only the release or the expiry of the guard may end the lease. Dropping `granted` must not release it.
        let lease = self.request().without_renewal().manual_release().try_acquire().await?;
        let guard = LeaseGuard { lease_id: lease.id().reveal(), expires_at: lease.expires_at() };
        let mut granted = self.granted();
        // Removes the guards that expired without a release.
        granted.retain(|_, lease| lease.check().is_ok());
        granted.insert(lease.id(), Arc::new(lease));
        Ok(guard)
    }

    async fn heartbeat(&self, guard: &LeaseGuard) -> Result<()> {
        let id = guard.id()?;
        if let Some(lease) = self.granted_here(id) {
            return Ok(lease.renew().await?);
        }
        if self.is_held(id).await? && self.agent.renew_by_id(id).await? {
            return Ok(());
        }
        Err(not_held(id, &self.name))
    }

    async fn release(&self, guard: LeaseGuard) -> Result<()> {
        let id = guard.id()?;
        let granted = self.granted().remove(&id);
        if let Some(lease) = granted {
            return lease.release_boxed().await.map(drop).map_err(Error::from);
        }
        if self.is_held(id).await? {
            self.agent.release_by_id(id).await?;
        }
        Ok(())
    }
}

impl fmt::Debug for RaftLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RaftLease {{ name: {:?} }}", self.name)
    }
}
