//! [`Client`]: leases for a process without an embedded agent.
//!
//! A client's lease is as safe as an agent's. This process's own clock decides whether it is valid, with the
//! cluster's limit for clock drift, which the client learns when it connects. There are two differences, because a
//! client has no replica: it can't read locally, and it learns of a revocation only from its next renewal, at most
//! ttl/3 later.
//!
//! | file | contents |
//! | --- | --- |
//! | `builder.rs` | settings |
//! | `connection.rs` | the connection to a cluster, and to the one that replaces it |
//! | `history.rs` | the history of a name, from all agents |
//! | `hooks.rs` | additions for the local cluster |
//! | `hosts.rs` | the agents behind a DNS name |
//! | `same_fleet.rs` | passes over a listed address that has gone to another fleet |
//! | `failover.rs` | requests, with failover between agents |

mod builder;
mod connection;
mod early_start;
mod failover;
mod hints;
mod history;
#[cfg(all(feature = "tls", any(target_os = "linux", target_vendor = "apple")))]
mod hooks;
mod hosts;
mod ip_version;
mod same_fleet;
mod search;
#[cfg(test)]
mod tests;

use std::{fmt, ops::Deref, sync::Arc, time::Duration};

use self::failover::FailoverClient;
pub use self::{builder::ClientBuilder, history::PastEvents};
use crate::{
    error::{MemberError, ReadError},
    lease::{ClusterHandle, Renewer, Requester as _, WillExecutor},
    rpc::{Call, ClusterHealth, Slowdown, StatusReport},
    runtime::{BoxFuture, Host, Tasks},
    types::NodeId,
};

/// The timeout for the status of any agent.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the status or the history of one agent.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for an agent to leave the cluster. The agent gives up earlier.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(28);

/// A client of a cluster: leases for a process without an embedded agent.
///
/// Its leases are in [`ClusterHandle`]: [`acquire`](ClusterHandle::acquire), [`lease`](ClusterHandle::lease),
/// [`holder`](ClusterHandle::holder), [`watch`](ClusterHandle::watch) and the other methods listed below are called
/// on the client directly.
///
/// The client sends its requests to one agent, and moves on to the next if that one doesn't answer. Its leases don't
/// depend on a single agent: they stay valid while a majority of the cluster runs and one of the addresses is
/// reachable. An address may be a TCP load balancer: the client connects to it again when its agent fails.
///
/// Cheap to clone; all clones are the same client. Dropping the last clone closes the client in the background, and
/// its leases are lost with [`LossReason::ClientClosed`](crate::errors::LossReason::ClientClosed). [`close`](Self::close)
/// waits for that.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// use leasehold::Client;
///
/// let client = Client::builder("nightly-backup").agents(["127.0.0.1:7101", "127.0.0.1:7102"]).connect().await?;
/// let lease = client.acquire("orders.db").await?;
/// assert!(lease.check().is_ok());
/// lease.release().await?;
/// client.close().await;
/// # Ok(()) }
/// ```
///
/// # Coming from another lock service
///
/// The table names the methods of `Agent`.
///
/// | you use | in leasehold | difference |
/// | --- | --- | --- |
/// | etcd `Mutex`, Curator `InterProcessMutex`, Redisson `getLock`, `pg_advisory_lock` | `Agent::acquire`, `Agent::try_acquire`, `LeaseRequest::wait_at_most` | not reentrant |
/// | a session with a TTL; `LeaseDuration` | `LeaseRequest::ttl` | no sessions: each lease has its own ttl |
/// | `session.Done()` | `Lease::lost`, `Lease::check` | gives a reason; there is no state "suspended" |
/// | a revision, `czxid`, `LockIndex` | `Lease::token` | also grows when the cluster is created anew |
/// | `Campaign`, `LeaderLatch`, `RunOrDie` | `Election`, `Election::lead_gracefully` | no `Proclaim`; the process goes on after a loss |
/// | `OnStoppedLeading`, `IsLeader`, `OnNewLeader` | `Leadership::lost`, `Leadership::is_leader`, `Election::observe` | `is_leader` is never true after the deadline |
/// | Redisson `tryLock` with a lease time | `LeaseRequest::without_renewal` | renewal is the default |
/// | a read-write lock | `Mode::Shared` | no downgrade from writer to reader |
/// | a semaphore | `Mode::Permits` | holders with different limits exclude each other |
/// | `InterProcessMultiLock` | several names | all at once, with one token |
/// | Consul's `LockDelay` | `LeaseRequest::lock_delay` | off by default |
/// | `consul lock` | `leasehold run` | kills the command before the lease expires |
/// | `forceUnlock` | `Agent::revoke` | the name stays until the old holder releases it, or it expires |
/// | etcd `Watch` from a revision | `Agent::watch`, `Watch::since` | only leases; a slow watcher gets the current state |
///
/// ## PostgreSQL advisory locks
///
/// An advisory lock needs no new dependency, and it is released at once when the holder's connection closes. If the
/// protected writes use the same connection, it needs no fencing either: a session that has lost the lock can't write.
///
/// The lock is weaker when the work happens elsewhere, in files, an object store or an API. After a failover or a dropped
/// connection, the lock is free while the old holder still works. If the holder's machine dies silently, the lock stays
/// until TCP keepalive or a session timeout ends the connection. Each holder also keeps a connection, and session locks
/// don't work through a pooler in transaction mode.
///
/// ## Kubernetes Leases
///
/// A Lease is the usual way to elect one controller, and needs only RBAC permissions. Each renewal is a write to the API
/// server, so an outage of the control plane ends the leadership. It suits a few long-lived elections better than a lock
/// for each job.
///
/// Embedded agents need a headless Service, a secret, and a condition in the readiness probe. They
/// wait for DNS, so a first start and a rollout take several times as long. And a healthy holder
/// loses its lease when most other pods crash.
///
/// ## Redis
///
/// A Redis lock is simple and fast. Replication is asynchronous, so a failover can forget a lock and grant it again.
/// Redlock avoids that with a majority of independent servers, but gives no fencing token. Redisson adds fenced and fair
/// locks, and waits for replicas.
#[derive(Clone)]
#[must_use = "dropping the last clone closes the client, and ends its leases"]
pub struct Client {
    shared: Arc<Shared>,
}

/// The state that all clones of a client share. Dropping it closes the client.
struct Shared {
    requester: Arc<FailoverClient>,
    renewer: Arc<Renewer>,
    cluster: ClusterHandle,
    tasks: Tasks,
}

impl Drop for Shared {
    fn drop(&mut self) {
        if !self.tasks.is_stopping() {
            let (requester, renewer) = (self.requester.clone(), self.renewer.clone());
            self.tasks.spawn_detached(async move { requester.close(&renewer).await });
        }
    }
}

impl Deref for Client {
    type Target = ClusterHandle;

    fn deref(&self) -> &ClusterHandle {
        &self.shared.cluster
    }
}

impl Client {
    /// Configures a client with this name, 1 to 128 bytes. Others see the name as the holder of the client's leases.
    /// Give each client its own: [`lock_delay`](crate::leases::LeaseRequest::lock_delay) and
    /// [`transfer`](ClusterHandle::transfer) identify holders by name.
    pub fn builder(name: impl Into<String>) -> ClientBuilder {
        ClientBuilder::new(name.into())
    }

    async fn start(requester: Arc<FailoverClient>, tasks: Tasks, host: Host) -> Self {
        let renewer = Renewer::new(requester.clock().clone(), host);
        let stopping = tasks.clone();
        tasks.stop_with_runtime(async move { stopping.stopping().await }, |_| {});
        tasks.spawn(renewer.clone().run(requester.clone()));
        tasks.spawn(requester.clone().follow_cluster(renewer.clone()));
        tasks.spawn(requester.clone().follow_names(renewer.clone()));
        let cluster = ClusterHandle::new(requester.clone(), renewer.clone());
        let client = Self { shared: Arc::new(Shared { requester, renewer, cluster, tasks }) };
        client.execute_wills().await;
        client
    }

    /// This client may be the successor of a process that has crashed, on a machine without an agent.
    async fn execute_wills(&self) {
        let Shared { requester, tasks, .. } = &*self.shared;
        if requester.is_reader() {
            return;
        }

        let mut executor = WillExecutor::new(requester.clone());
        executor.start().await;
        if !executor.is_finished() {
            tasks.spawn(executor.run());
        }
    }

    /// The status of the current agent. Behind a load balancer, it prefers an agent with a majority. Cancel-safe.
    ///
    /// # Errors
    /// [`ReadError`] if no agent answered within 10 s.
    pub async fn status(&self) -> Result<StatusReport, ReadError> {
        Ok(Box::pin(self.shared.requester.status(READ_TIMEOUT)).await?)
    }

    /// The status of the agent at this address, also if it belongs to another cluster. Takes at most 2 s. Cancel-safe.
    ///
    /// # Errors
    /// [`ReadError`] if it didn't answer.
    pub async fn status_of(&self, address: &str) -> Result<StatusReport, ReadError> {
        self.shared.requester.check_running()?;
        Ok(self.shared.requester.status_at(address, STATUS_TIMEOUT).await?)
    }

    /// The disks, links and name lookups that the agent at this address finds slow: see
    /// [`Agent::slowdowns`](crate::Agent::slowdowns).
    ///
    /// # Errors
    /// [`ReadError`] if it doesn't answer.
    pub async fn slowdowns_of(&self, address: &str) -> Result<Vec<Slowdown>, ReadError> {
        self.shared.requester.check_running()?;
        Ok(self.shared.requester.slowdowns_at(address, STATUS_TIMEOUT).await?)
    }

    /// Whether the cluster grants, and how many more failures it survives, according to the agent at this address: see
    /// [`Agent::cluster_health`](crate::Agent::cluster_health). Cancel-safe.
    ///
    /// # Errors
    /// [`ReadError`] if that agent doesn't answer, or hears no majority.
    pub async fn cluster_health_at(&self, address: &str) -> Result<ClusterHealth, ReadError> {
        self.shared.requester.check_running()?;
        Ok(Box::pin(self.shared.requester.health_at(address, STATUS_TIMEOUT)).await?)
    }

    /// The status of a member, which the current agent asks for. So it also works where this client can't reach the member's address,
    /// as behind a load balancer. Takes about 2 s at most. Cancel-safe.
    ///
    /// # Errors
    /// [`ReadError`] if one of the two didn't answer.
    pub async fn status_of_member(&self, node: NodeId) -> Result<StatusReport, ReadError> {
        Ok(self.shared.requester.call_through_agent(node, &Call::status(), STATUS_TIMEOUT).await?)
    }

    /// The same for [`slowdowns_of`](Self::slowdowns_of).
    ///
    /// # Errors
    /// As [`status_of_member`](Self::status_of_member).
    pub async fn slowdowns_of_member(&self, node: NodeId) -> Result<Vec<Slowdown>, ReadError> {
        Ok(self.shared.requester.slowdowns_through_agent(node, STATUS_TIMEOUT).await?)
    }

    /// Says that the ticket or the certificate of this client has expired, and what to do. `None` while it is valid. Agents refuse such
    /// a client, so its leases are lost as if no agent answered.
    #[must_use]
    pub fn expired_credentials(&self) -> Option<String> {
        self.shared.requester.security().describe_expiry()
    }

    /// The agents that this client may ask: its [addresses](Self::addresses), with each DNS name that has several hosts
    /// replaced by them. Of a name with IPv4 and IPv6 addresses, these are usually those of one version.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        self.shared.requester.hosts()
    }

    /// The slowest round trip to an agent that this client has measured lately, when it connected. Otherwise zero.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        self.shared.requester.round_trip()
    }

    /// The certificate of the agent at this address. `None` without TLS, or if the client is not connected to that
    /// agent; call [`status_of`](Self::status_of) first.
    #[cfg(feature = "tls")]
    pub fn certificate_of(&self, address: &str) -> Option<crate::transport::Certificate> {
        self.shared.requester.certificate(address)
    }

    /// Makes a member leave the cluster and stop, as [`Agent::leave`](crate::Agent::leave) does, and waits until it is no
    /// longer a member.
    ///
    /// Not cancel-safe: after dropping the future, the agent may still leave.
    ///
    /// # Errors
    /// [`MemberError`] if the agent didn't answer, or couldn't leave within 10 s.
    pub async fn leave(&self, node: NodeId) -> Result<(), MemberError> {
        let requester = &self.shared.requester;
        requester.check_running()?;
        let members = Call::members().send(&**requester, READ_TIMEOUT).await.result?;
        let Some(member) = members.into_iter().find(|member| member.node == node) else { return Ok(()) };
        let call = Call::leave(node);
        // A member that has left can't answer a second request, so this one takes only one way.
        let status = requester.status_at(&member.address, STATUS_TIMEOUT).await;
        if !status.is_ok_and(|status| status.node == node) && self.status_of_member(node).await.is_ok() {
            return Ok(requester.call_through_agent(node, &call, LEAVE_TIMEOUT).await?);
        }
        Ok(requester.call_at(&member.address, &call, LEAVE_TIMEOUT).await?)
    }

    /// The addresses that the client was configured with, without its [peers](ClientBuilder::peers).
    #[must_use]
    pub fn addresses(&self) -> &[String] {
        self.shared.requester.addresses()
    }

    /// Closes the client. It first recalls the leases with a [grace period](crate::leases::LeaseRequest::grace_period), and waits for their work.
    ///
    /// Its other leases are lost at once, and its acquires are cancelled. It waits 1 s for the program to release or drop these
    /// leases, and leaves the rest to expire, with a warning. So release your leases first.
    ///
    /// Then it waits until the cluster has confirmed the releases. It gives up when no answer has come for 2 s, or for twice the
    /// time that changes have taken lately.
    ///
    /// May be called more than once; every call waits for the end. After dropping the future, this continues in the
    /// background.
    pub async fn close(&self) {
        self.close_boxed().await;
    }

    fn close_boxed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.shared.requester.close(&self.shared.renewer))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("name", self.name())
            .field("agents", &self.addresses())
            .finish_non_exhaustive()
    }
}
