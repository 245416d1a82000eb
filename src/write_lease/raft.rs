//! [`RaftLease`]: a write lease from a cluster of agents.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Deref,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;

use super::{BuiltIn, LeaseGuard, WriteLeaseProvider, not_held};
use crate::{
    agent::Agent,
    client::Client,
    error::AcquireError,
    lease::{ClusterHandle, Error, Lease, LeaseRequest, Result, Waiters},
    runtime::{
        BoxFuture,
        clock::{Clock as _, SystemClock},
        lock,
    },
    types::{LeaseId, Moment, Name, Token},
};

/// An [`Agent`], a [`Client`], or a pointer to one of them.
#[diagnostic::on_unimplemented(message = "`{Self}` is neither an `Agent` nor a `Client`")]
pub trait AgentOrClient {
    /// A clone, which keeps the agent or client running.
    fn participant(&self) -> Participant;
}

impl AgentOrClient for Agent {
    fn participant(&self) -> Participant {
        Participant(Arc::new(self.clone()))
    }
}

impl AgentOrClient for Client {
    fn participant(&self) -> Participant {
        Participant(Arc::new(self.clone()))
    }
}

impl<P: Deref<Target: AgentOrClient> + ?Sized> AgentOrClient for P {
    fn participant(&self) -> Participant {
        (**self).participant()
    }
}

/// An agent or a client. A trait object, because otherwise the compiler examines every type of an agent for each
/// `async_trait` method that uses a write lease. That takes more than a second for each, also in the embedding program.
#[derive(Clone)]
pub struct Participant(Arc<dyn FindLease>);

/// Finds a lease that was granted elsewhere by its id.
trait FindLease: Deref<Target = ClusterHandle> + Send + Sync {
    /// The token, if the id holds the name as far as this process knows. `renewed` is the token from its last
    /// heartbeat. No network traffic.
    fn find_here(&self, name: &Name, id: LeaseId, renewed: Option<Token>) -> Option<Token>;

    /// The token and the ttl, if the id holds the name. Asks the cluster.
    fn find_in_cluster<'a>(
        &'a self,
        name: &'a Name,
        id: LeaseId,
    ) -> BoxFuture<'a, Result<Option<(Token, Duration)>>>;
}

impl FindLease for Agent {
    fn find_here(&self, name: &Name, id: LeaseId, _: Option<Token>) -> Option<Token> {
        self.find_local(id).filter(|(held, _)| held == name).map(|(_, holder)| holder.token)
    }

    fn find_in_cluster<'a>(
        &'a self,
        name: &'a Name,
        id: LeaseId,
    ) -> BoxFuture<'a, Result<Option<(Token, Duration)>>> {
        Box::pin(async move {
            let found = self.find(id).await?.filter(|(held, _)| held == name);
            Ok(found.map(|(_, holder)| (holder.token, holder.ttl)))
        })
    }
}

impl FindLease for Client {
    fn find_here(&self, _: &Name, _: LeaseId, renewed: Option<Token>) -> Option<Token> {
        renewed
    }

    fn find_in_cluster<'a>(
        &'a self,
        name: &'a Name,
        id: LeaseId,
    ) -> BoxFuture<'a, Result<Option<(Token, Duration)>>> {
        Box::pin(
            async move { Ok(self.holder_with_id(name, id).await?.map(|holder| (holder.token, holder.ttl))) },
        )
    }
}

/// The write lease on one name, granted by the cluster of an [`Agent`] or a [`Client`].
///
/// - [`acquire`](WriteLeaseProvider::acquire) fails if another writer holds the name; it doesn't wait, with one exception below.
/// - [`heartbeat`](WriteLeaseProvider::heartbeat) renews the lease. There is no renewal in the background, and after
///   the expiry a heartbeat fails.
/// - A guard that is dropped without [`release`](WriteLeaseProvider::release) expires.
/// - A guard outlives its agent or client, and any other one can send its heartbeats. So a writer that restarts without its guard
///   is refused for up to one ttl, and should try again.
///
/// **The exception:** a cluster with one voter counts each ttl again from its start, so a writer that exits when it is refused would
/// never get the lease. If that voter runs in this process, `acquire` waits out a lease from before its start. The wait ends one ttl
/// after that start, or with [`AcquireError::Held`] as soon as anybody renews the lease, or a learner answers.
///
/// [`token`](Self::token) returns a guard's fencing token. [`Access`](crate::write_leases::Access) sends the heartbeats for you.
///
/// Don't delete the directory of a local cluster before its guards have expired.
///
/// ```no_run
/// use leasehold::{Agent, write_leases::{RaftLease, WriteLease, WriteLeaseProvider}};
///
/// async fn write(agent: &Agent) -> leasehold::Result<()> {
///     let lease = WriteLease::Raft(RaftLease::new(agent, "orders.db")?);
///     let guard = lease.acquire().await?;
///     lease.heartbeat(&guard).await?; // repeat it well before guard.expires_at
///     lease.release(guard).await
/// }
/// ```
///
/// # Moving the write lease to a cluster
///
/// To move from any other lock without downtime, deploy three versions, each as a rolling upgrade. Successive versions
/// share a lease, so they exclude each other.
///
/// 1. **Only the old lease.** Each process also starts an `Agent` with a data directory. Use
///    `AgentBuilder::start_in_background`, because the first agents wait for the others. Go on when `Agent::ready` has
///    returned in every process.
/// 2. **Both leases.** A writer acquires the old lease first, and then the new lease. It writes only while it holds both,
///    with the *old* token. From now on, wait for `Agent::ready` before you replace the next process. Go on when no process
///    or scheduled job of step 1 is left.
/// 3. **Only the new lease.** A writer sends the new token.
///
/// In step 2, keep one `Access` for each lease, and check both guards before each write. If either lease is lost or
/// refused, release both before you retry.
///
/// A cluster's tokens are larger than those of the other systems. So after the first write of step 3, the resource refuses
/// the processes of step 2. They must then release both leases, so that the others can write. Replace them promptly.
///
/// **To roll back** from step 2, deploy step 1 again. From step 3, stop all processes, which interrupts writing for 10 s or
/// more. Then delete the token that the resource has stored (for `Fence::in_file`, its file), and deploy step 2.
///
/// **If the old lock has no tokens,** add the fence in step 2, with the new token: afterwards nothing else stops
/// a late write. To roll back, reverse the steps, and skip none.
///
/// The same steps move a lease between two other systems. If the target is etcd or ZooKeeper, whose tokens are smaller,
/// stop all writers before step 3 and delete the stored token.
#[derive(Clone)]
pub struct RaftLease {
    participant: Participant,
    name: Name,
    ttl: Option<Duration>,
    metadata: Bytes,
    ends_with_process: bool,
    yield_to: Option<Waiters>,
    /// The leases granted through this value and its clones.
    granted: Arc<Mutex<BTreeMap<LeaseId, Arc<Lease>>>>,
    /// The last lease that was granted elsewhere and renewed here.
    adopted: Arc<Mutex<Option<AdoptedLease>>>,
}

#[derive(Clone, Copy)]
struct AdoptedLease {
    id: LeaseId,
    token: Token,
    deadline: Moment,
}

impl RaftLease {
    /// The write lease on this name. The first argument is an [`Agent`] or a [`Client`], which this value keeps running.
    ///
    /// # Errors
    /// [`AcquireError::Name`] if the name is invalid.
    pub fn new(agent: &(impl AgentOrClient + ?Sized), name: &str) -> Result<Self> {
        let name = Name::new(name).map_err(AcquireError::Name)?;
        let (metadata, granted, adopted) = Default::default();
        Ok(Self {
            participant: agent.participant(),
            name,
            ttl: None,
            metadata,
            ends_with_process: false,
            yield_to: None,
            granted,
            adopted,
        })
    }

    /// Sets the ttl. Default: the cluster's.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets up to 4 KiB of data that others see beside the writer's name, such as its address. With more, `acquire` fails.
    ///
    /// A reader finds it with [`ClusterHandle::holder`], and learns of a new writer with [`ClusterHandle::watch`].
    ///
    /// ```no_run
    /// # use leasehold::{Client, write_leases::{Access, RaftLease, WriteLease}};
    /// # async fn example(writer: &Client, reader: &Client) -> leasehold::Result<()> {
    /// let lease = RaftLease::new(writer, "orders")?.metadata("10.0.0.7:8080");
    /// let guard = Access::read_write(WriteLease::Raft(lease)).watchdog().write_when_free().await?;
    ///
    /// let address = reader.holder("orders").await?.map(|holder| holder.metadata);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn metadata(mut self, metadata: impl Into<Bytes>) -> Self {
        self.metadata = metadata.into();
        self
    }

    /// Frees the lease of an [`Access`](crate::write_leases::Access) as soon as its process has ended. [`LeaseRequest::ends_with_process`] has the hazards.
    ///
    /// Any process can use a [`LeaseGuard`], so [`acquire`](WriteLeaseProvider::acquire) fails with this option.
    #[must_use]
    pub fn ends_with_process(mut self) -> Self {
        self.ends_with_process = true;
        self
    }

    /// Lets these waiters [recall](crate::write_leases::WriteGuard::recalled) the guard of an [`Access`](crate::write_leases::Access), as
    /// [`LeaseRequest::yield_to`] describes. Another writer must wait for its turn, as with
    /// [`write_when_free`](crate::write_leases::Access::write_when_free).
    ///
    /// A [`LeaseGuard`] can't be recalled, so [`acquire`](WriteLeaseProvider::acquire) fails with this option.
    #[must_use]
    pub fn yield_to(mut self, waiters: Waiters) -> Self {
        self.yield_to = Some(waiters);
        self
    }

    /// The name.
    #[must_use]
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// The fencing token of a guard on this name, while it is held. For a guard that was granted elsewhere, the
    /// answer comes from the agent's replica, which may be behind. A client has no replica, and knows such a guard after
    /// a heartbeat.
    #[must_use]
    pub fn token(&self, guard: &LeaseGuard) -> Option<Token> {
        let id = guard.id().ok()?;
        if let Some(lease) = self.granted_here(id) {
            return lease.check().ok().map(|()| lease.token());
        }
        let adopted =
            lock(&self.adopted).filter(|lease| lease.id == id && SystemClock.now() < lease.deadline);
        self.participant.0.find_here(&self.name, id, adopted.map(|lease| lease.token))
    }

    /// A request for a lease that the agent or client renews in the background.
    pub(super) fn request(&self) -> LeaseRequest {
        let mut request = self.cluster().lease(self.name.as_str()).metadata(self.metadata.clone());
        if let Some(ttl) = self.ttl {
            request = request.ttl(ttl);
        }
        if self.ends_with_process {
            request = request.ends_with_process();
        }
        if let Some(waiters) = &self.yield_to {
            request = request.yield_to(waiters.clone());
        }
        request
    }

    pub(super) fn cluster(&self) -> &ClusterHandle {
        &self.participant.0
    }

    fn granted_here(&self, id: LeaseId) -> Option<Arc<Lease>> {
        lock(&self.granted).get(&id).cloned()
    }
}

#[async_trait]
impl WriteLeaseProvider for RaftLease {
    async fn acquire(&self) -> Result<LeaseGuard> {
        let lease = self.request().for_guard().try_acquire().await?;
        let guard = LeaseGuard { lease_id: lease.id().reveal(), expires_at: lease.expires_at() };
        let mut granted = lock(&self.granted);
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
        // Another value has granted the guard, or this process before a restart.
        let sent = SystemClock.now();
        if let Some((token, ttl)) = self.participant.0.find_in_cluster(&self.name, id).await?
            && self.cluster().renew_by_id(id).await?
        {
            *lock(&self.adopted) = Some(AdoptedLease { id, token, deadline: sent + ttl });
            return Ok(());
        }
        lock(&self.adopted).take_if(|lease| lease.id == id);
        Err(not_held(id, &self.name))
    }

    async fn release(&self, guard: LeaseGuard) -> Result<()> {
        let id = guard.id()?;
        let granted = lock(&self.granted).remove(&id);
        if let Some(lease) = granted {
            return lease.release_shared().await.map(drop).map_err(Error::from);
        }
        lock(&self.adopted).take_if(|lease| lease.id == id);
        if self.participant.0.find_in_cluster(&self.name, id).await?.is_some() {
            self.cluster().release_by_id(id).await?;
        }
        Ok(())
    }

    fn is_built_in(&self, _: BuiltIn) -> bool {
        true
    }
}

impl fmt::Debug for RaftLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RaftLease {{ name: {:?} }}", self.name)
    }
}
