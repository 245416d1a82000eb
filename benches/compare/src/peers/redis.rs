//! One Redis server. An acquire is `SET NX PX`, and a release is a script that deletes the key if the caller holds it.

use std::{
    process::Command,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use harness::{Result, load::Locks};
use redis::{AsyncConnectionConfig, Script, aio::MultiplexedConnection};

use super::{Client, Node, Role, Storage};

pub(super) const PROGRAM: &str = "redis-server";

const TTL_MS: u64 = 10_000;

/// A waiter can only ask again. This is the shortest pause of tokio's timer.
const POLL_PAUSE: Duration = Duration::from_millis(1);

const RELEASE: &str = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1]) or 0";

pub(super) fn server(node: &Node) -> Result<Command> {
    let address = node.own_addresses().clients;
    let mut command = harness::server_command(PROGRAM)?;
    command
        .args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string()])
        .args(["--save", "", "--appendonly", if node.storage == Storage::Synced { "yes" } else { "no" }])
        .args(["--appendfsync", "always"])
        .arg("--dir")
        .arg(&node.folder);
    Ok(command)
}

/// A connection to the server.
pub(crate) struct Redis {
    connection: MultiplexedConnection,
    release: Script,
    /// The server has only this client, so a counter tells holders apart.
    next_holder: AtomicU64,
}

impl Client for Redis {
    async fn connect(node: &Node) -> Result<Self> {
        let client = redis::Client::open(format!("redis://{}", node.own_addresses().clients))?;
        // A sync can take longer than the default timeout.
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        Ok(Self { connection, release: Script::new(RELEASE), next_holder: AtomicU64::new(0) })
    }

    async fn role(&self) -> Result<Role> {
        redis::cmd("PING").exec_async(&mut self.connection.clone()).await?;
        Ok(Role::Leader)
    }

    async fn version(&self) -> Result<String> {
        let info: String = redis::cmd("INFO").arg("server").query_async(&mut self.connection.clone()).await?;
        let version = info.lines().find_map(|line| line.strip_prefix("redis_version:"));
        Ok(version.ok_or("INFO has no version")?.to_owned())
    }
}

/// A lock that is held.
pub(crate) struct Lock {
    name: String,
    holder: u64,
}

impl Locks for Redis {
    type Lock = Lock;

    async fn acquire(&self, name: &str) -> Result<Lock> {
        let holder = self.next_holder.fetch_add(1, Ordering::Relaxed);
        let mut set = redis::cmd("SET");
        set.arg(name).arg(holder).arg("NX").arg("PX").arg(TTL_MS);
        while set.query_async::<Option<String>>(&mut self.connection.clone()).await?.is_none() {
            tokio::time::sleep(POLL_PAUSE).await;
        }
        Ok(Lock { name: name.to_owned(), holder })
    }

    async fn release(&self, Lock { name, holder }: Lock) -> Result<()> {
        let deleted: u64 =
            self.release.key(&name).arg(holder).invoke_async(&mut self.connection.clone()).await?;
        if deleted == 1 { Ok(()) } else { Err(format!("the lock {name} was lost").into()) }
    }
}
