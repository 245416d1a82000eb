//! hiqlite's `dlock`, without its SQLite. Each worker embeds a node.

use harness::{Result, load::Locks};
use hiqlite::{CacheVariants, Lock, LogSync, NodeConfig};

use super::{Client, Node, Role, Storage, locked_version};

/// hiqlite needs one. It protects nothing here.
const SECRET: &str = "a secret for a benchmark on loopback";

/// By default, hiqlite keeps one entry behind a snapshot. A follower that is behind at that moment never catches up, so only two
/// replicas would work.
const ENTRIES_BEHIND_SNAPSHOT: u64 = 100_000;

/// The locks are a part of hiqlite's cache, which needs a list of names.
#[derive(Debug)]
struct OneCache;

impl CacheVariants for OneCache {
    fn hiqlite_cache_index(&self) -> usize {
        0
    }

    fn hiqlite_cache_variants() -> &'static [(usize, &'static str)] {
        &[(0, "unused")]
    }
}

/// An embedded node.
pub(crate) struct Hiqlite {
    client: hiqlite::Client,
    nodes: usize,
}

impl Client for Hiqlite {
    async fn connect(node: &Node) -> Result<Self> {
        let nodes = node.addresses.iter().zip(1..).map(|(addresses, id)| hiqlite::Node {
            id,
            addr_raft: addresses.replication.to_string(),
            addr_api: addresses.clients.to_string(),
        });
        let own = node.own_addresses();
        let mut config = NodeConfig {
            node_id: node.at as u64 + 1,
            nodes: nodes.collect(),
            listen_addr_api: own.clients.ip().to_string().into(),
            listen_addr_raft: own.replication.ip().to_string().into(),
            data_dir: node.data_dir().display().to_string().into(),
            secret_raft: SECRET.into(),
            secret_api: SECRET.into(),
            cache_storage_disk: node.storage != Storage::Memory,
            ..NodeConfig::default()
        };
        config.raft_config.max_in_snapshot_log_to_keep = ENTRIES_BEHIND_SNAPSHOT;
        if node.storage == Storage::Synced {
            config.wal_sync = LogSync::Immediate;
        }
        let client = hiqlite::start_node_with_cache::<OneCache>(config).await?;
        client.wait_until_healthy_cache().await;
        Ok(Self { client, nodes: node.addresses.len() })
    }

    async fn role(&self) -> Result<Role> {
        let metrics = self.client.metrics_cache().await?;
        let voters = metrics.membership_config.voter_ids().count();
        Ok(match metrics.current_leader.filter(|_| voters == self.nodes) {
            Some(leader) if leader == metrics.id => Role::Leader,
            Some(_) => Role::Follower,
            None => Role::NotReady,
        })
    }

    async fn version(&self) -> Result<String> {
        locked_version("hiqlite")
    }
}

impl Locks for Hiqlite {
    type Lock = Lock;

    async fn acquire(&self, name: &str) -> Result<Lock> {
        Ok(self.client.lock(name.to_owned()).await?)
    }

    /// hiqlite releases in a task of its own, for which nobody can wait.
    async fn release(&self, lock: Lock) -> Result<()> {
        drop(lock);
        Ok(())
    }
}
