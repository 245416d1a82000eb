//! etcd's lock service. A task keeps its etcd lease from one lock to the next, as etcd's own sessions do. A new lease for
//! each lock would double the writes.

use std::{
    process::Command,
    sync::{Mutex, MutexGuard, PoisonError},
};

use etcd_client::LockOptions;
use harness::{Result, load::Locks};

use super::{Client, Node, Role};

pub(super) const PROGRAM: &str = "etcd";

/// Longer than a run, so etcd has no renewals to handle.
const TTL_SECONDS: i64 = 24 * 60 * 60;

pub(super) fn server(node: &Node) -> Result<Command> {
    let own = node.own_addresses();
    let (clients, peers) = (format!("http://{}", own.clients), format!("http://{}", own.replication));
    let members =
        node.addresses.iter().enumerate().map(|(at, it)| format!("node-{at}=http://{}", it.replication));
    let mut command = harness::server_command(PROGRAM)?;
    command
        .args(["--name", &format!("node-{}", node.at)])
        .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
        .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
        .args(["--initial-cluster", &members.collect::<Vec<_>>().join(",")])
        .args(["--logger", "zap", "--log-level", "error"])
        .arg("--data-dir")
        .arg(node.data_dir());
    Ok(command)
}

/// A connection to one server.
pub(crate) struct Etcd {
    client: etcd_client::Client,
    /// Tasks can't share a lease, because etcd takes two callers with the same lease for one holder.
    unused_leases: Mutex<Vec<i64>>,
}

impl Etcd {
    fn unused_leases(&self) -> MutexGuard<'_, Vec<i64>> {
        self.unused_leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client for Etcd {
    async fn connect(node: &Node) -> Result<Self> {
        let url = format!("http://{}", node.own_addresses().clients);
        let mut client = etcd_client::Client::connect([url], None).await?;
        // The client connects at its first request.
        client.status().await?;
        Ok(Self { client, unused_leases: Mutex::default() })
    }

    async fn role(&self) -> Result<Role> {
        let status = self.client.maintenance_client().status().await?;
        Ok(match status.leader() {
            0 => Role::NotReady,
            leader if status.header().is_some_and(|header| header.member_id() == leader) => Role::Leader,
            _ => Role::Follower,
        })
    }

    async fn version(&self) -> Result<String> {
        Ok(self.client.maintenance_client().status().await?.version().to_owned())
    }
}

/// A lock that is held.
pub(crate) struct Lock {
    lease: i64,
    key: Vec<u8>,
}

impl Locks for Etcd {
    type Lock = Lock;

    async fn acquire(&self, name: &str) -> Result<Lock> {
        let unused = self.unused_leases().pop();
        let lease = match unused {
            Some(lease) => lease,
            None => self.client.lease_client().grant(TTL_SECONDS, None).await?.id(),
        };
        let locked = self.client.lock_client().lock(name, Some(LockOptions::new().with_lease(lease))).await?;
        Ok(Lock { lease, key: locked.key().to_vec() })
    }

    async fn release(&self, Lock { lease, key }: Lock) -> Result<()> {
        self.client.lock_client().unlock(key).await?;
        self.unused_leases().push(lease);
        Ok(())
    }
}
