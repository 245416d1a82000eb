//! The systems, and the settings in which they are measured. A system in one setting is a peer.
//!
//! Each system keeps its default timeouts, and uses its cheapest way to hold a lock that ends with a dead holder.

pub(crate) mod etcd;
pub(crate) mod hiqlite;
pub(crate) mod leasehold;
pub(crate) mod redis;
pub(crate) mod zookeeper;

use std::{env, net::SocketAddr, path::PathBuf, process::Command};

use harness::{Result, load::Locks};
use serde::{Deserialize, Serialize};

/// A system in one setting.
pub(crate) struct Peer {
    pub(crate) name: &'static str,
    pub(crate) system: System,
    pub(crate) storage: Storage,
    pub(crate) setting: &'static str,
    /// What a grant survives, and how a store can refuse a holder that has lost its lock.
    pub(crate) guarantee: &'static str,
}

/// In the order of the tables.
pub(crate) static PEERS: [Peer; 10] = [
    Peer {
        name: "leasehold",
        system: System::Leasehold,
        storage: Storage::Synced,
        setting: "3 embedded nodes with data directories",
        guarantee: "survives the loss of a node, and a power failure of all; fencing token",
    },
    Peer {
        name: "etcd",
        system: System::Etcd,
        storage: Storage::Synced,
        setting: "3 servers; each task keeps its etcd lease",
        guarantee: "survives the loss of a node, and a power failure of all; the revision can fence",
    },
    Peer {
        name: "zookeeper",
        system: System::ZooKeeper,
        storage: Storage::Synced,
        setting: "3 servers; the lock recipe, in one session",
        guarantee: "survives the loss of a node, and a power failure of all; the zxid can fence",
    },
    Peer {
        name: "hiqlite",
        system: System::Hiqlite,
        storage: Storage::Synced,
        setting: "3 embedded nodes that sync each write",
        guarantee: "survives the loss of a node, and a power failure of all; no token; a release is not confirmed",
    },
    Peer {
        name: "redis",
        system: System::Redis,
        storage: Storage::Synced,
        setting: "1 server that syncs each write; waiters poll",
        guarantee: "survives a power failure, but no grants while the server is down; no token; no queue",
    },
    Peer {
        name: "hiqlite-default",
        system: System::Hiqlite,
        storage: Storage::Buffered,
        setting: "3 embedded nodes that sync every 200 ms",
        guarantee: "survives the crash of a process, but a power failure can lose it; no token; a release is not confirmed",
    },
    Peer {
        name: "leasehold-memory",
        system: System::Leasehold,
        storage: Storage::Memory,
        setting: "3 embedded nodes without data directories",
        guarantee: "survives the loss of a node; a new cluster waits until old leases have expired; fencing token",
    },
    Peer {
        name: "leasehold-unconfirmed",
        system: System::LeaseholdUnconfirmed,
        storage: Storage::Memory,
        setting: "as leasehold-memory, but tasks drop their leases, and don't wait for the release",
        guarantee: "as leasehold-memory; a release is not confirmed",
    },
    Peer {
        name: "hiqlite-memory",
        system: System::Hiqlite,
        storage: Storage::Memory,
        setting: "3 embedded nodes with the log in memory",
        guarantee: "is lost with a majority, and one crash can block the cluster; no token; a release is not confirmed",
    },
    Peer {
        name: "redis-memory",
        system: System::Redis,
        storage: Storage::Memory,
        setting: "1 server without persistence; waiters poll",
        guarantee: "after a restart, it grants locks that are still held; no token; no queue",
    },
];

/// Where a grant is when the caller gets it.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Storage {
    /// On the disk.
    Synced,
    /// In a file that is synced later.
    Buffered,
    /// Only in memory.
    Memory,
}

/// A lock service.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum System {
    Etcd,
    Hiqlite,
    Leasehold,
    /// As with hiqlite, no task waits for its release.
    LeaseholdUnconfirmed,
    Redis,
    ZooKeeper,
}

impl System {
    /// Redis replicates after it has responded, so replicas would not make a lock safer.
    pub(crate) fn nodes(self) -> usize {
        if self == Self::Redis { 1 } else { 3 }
    }

    /// Whether a node is a program of its own, and not a library in the worker.
    pub(crate) fn has_server(self) -> bool {
        !matches!(self, Self::Hiqlite | Self::Leasehold | Self::LeaseholdUnconfirmed)
    }

    /// Says what to install if the server is missing.
    pub(crate) fn check_installed(self) -> Result<()> {
        match self {
            Self::Etcd => check_program(etcd::PROGRAM, "etcd-server"),
            Self::Redis => check_program(redis::PROGRAM, "redis-server"),
            Self::ZooKeeper => zookeeper::check_installed(),
            Self::Hiqlite | Self::Leasehold | Self::LeaseholdUnconfirmed => Ok(()),
        }
    }

    /// Writes the configuration of a node's server, and returns its command.
    pub(crate) fn server(self, node: &Node) -> Result<Option<Command>> {
        match self {
            Self::Etcd => etcd::server(node).map(Some),
            Self::Redis => redis::server(node).map(Some),
            Self::ZooKeeper => zookeeper::server(node).map(Some),
            Self::Hiqlite | Self::Leasehold | Self::LeaseholdUnconfirmed => Ok(None),
        }
    }
}

/// The addresses of one node, on 127.0.0.1. Each system uses those that it needs.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Addresses {
    clients: SocketAddr,
    replication: SocketAddr,
    election: SocketAddr,
}

impl Addresses {
    pub(crate) fn free() -> Result<Self> {
        let free = harness::free_addresses(3)?;
        Ok(Self { clients: free[0], replication: free[1], election: free[2] })
    }
}

/// The configuration of one node.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) system: System,
    pub(crate) storage: Storage,
    /// Its position in `addresses`.
    pub(crate) at: usize,
    /// Those of all nodes.
    pub(crate) addresses: Vec<Addresses>,
    pub(crate) folder: PathBuf,
}

impl Node {
    fn own_addresses(&self) -> Addresses {
        self.addresses[self.at]
    }

    fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }
}

/// What a node does in its cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Role {
    Leader,
    Follower,
    /// It knows no leader, or not all nodes vote yet.
    NotReady,
}

/// The client of one node.
pub(crate) trait Client: Locks + Sized {
    /// Connects to the node's server and to no other, or starts the node in this process.
    async fn connect(node: &Node) -> Result<Self>;

    fn role(&self) -> impl Future<Output = Result<Role>> + Send;

    /// The version of the server, or of the library that is the node.
    fn version(&self) -> impl Future<Output = Result<String>> + Send;
}

fn check_program(program: &str, package: &str) -> Result<()> {
    let path = env::var_os("PATH").unwrap_or_default();
    if env::split_paths(&path).any(|folder| folder.join(program).is_file()) {
        return Ok(());
    }
    Err(not_installed(&format!("{program} is not in PATH"), package))
}

fn not_installed(what: &str, package: &str) -> harness::Error {
    format!("{what}; install it (Debian: `apt-get install {package}`), or name the other peers (see --help)")
        .into()
}

/// The version of a library in this program.
fn locked_version(package: &str) -> Result<String> {
    let before = format!("name = \"{package}\"\nversion = \"");
    let rest = include_str!("../../Cargo.lock").split_once(&before).map(|(_, rest)| rest);
    let (version, _) = rest.and_then(|rest| rest.split_once('"')).ok_or("a package is not in Cargo.lock")?;
    Ok(version.to_owned())
}
