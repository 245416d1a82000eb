//! The process that puts load on one node. If the system is a library, this process is also the node.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use harness::{Result, load};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::peers::{Client, Node, System, etcd, hiqlite, leasehold, redis, zookeeper};

/// The first argument of a worker. The second is its [`Node`]. Its first response needs no command, and says that it is ready.
pub(crate) const WORKER_ARG: &str = "--worker";

/// What a worker can do. Each response is a `Result` with the text of the error.
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    /// Responds with the [`Role`](crate::peers::Role) of the node.
    Role,
    /// Responds with the version of the system.
    Version,
    /// Responds with a [`load::Latency`].
    Latency { duration: Duration },
    /// Responds with pairs per second.
    Pairs { tasks: usize, duration: Duration },
    /// Responds with handovers per second.
    Handovers { tasks: usize, duration: Duration },
    /// Responds as soon as the system grants a lock.
    FirstGrant { round: usize },
}

/// The main function of a worker.
pub(crate) fn run(node: &str) -> Result<()> {
    let node: Node = serde_json::from_str(node)?;
    match node.system {
        System::Etcd => serve::<etcd::Etcd>(&node),
        System::Hiqlite => serve::<hiqlite::Hiqlite>(&node),
        System::Leasehold | System::LeaseholdUnconfirmed => serve::<leasehold::Leasehold>(&node),
        System::Redis => serve::<redis::Redis>(&node),
        System::ZooKeeper => serve::<zookeeper::ZooKeeper>(&node),
    }
}

fn serve<C: Client>(node: &Node) -> Result<()> {
    let commands = harness::worker::commands();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let respond = |result: Result<Value>| harness::worker::respond(json!(result.map_err(|e| e.to_string())));
    let client = match runtime.block_on(connect::<C>(node)) {
        Ok(client) => Arc::new(client),
        Err(error) => {
            respond(Err(error));
            return Ok(());
        }
    };
    respond(Ok(Value::Null));
    for command in commands {
        // In a task, as most programs would. The main thread would wake another one for each request.
        let task = runtime.spawn(execute(client.clone(), serde_json::from_str(&command)?));
        respond(runtime.block_on(task)?);
    }
    Ok(())
}

/// Tries again while a server starts.
async fn connect<C: Client>(node: &Node) -> Result<C> {
    let end = Instant::now() + Duration::from_secs(45);
    loop {
        match C::connect(node).await {
            Err(_) if node.system.has_server() && Instant::now() < end => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            result => return result,
        }
    }
}

async fn execute(client: Arc<impl Client>, command: Command) -> Result<Value> {
    Ok(match command {
        Command::Role => json!(client.role().await?),
        Command::Version => json!(client.version().await?),
        Command::Latency { duration } => {
            let end = Instant::now() + duration;
            json!(load::latency_while(&*client, || Instant::now() < end).await?)
        }
        Command::Pairs { tasks, duration } => json!(load::pairs_per_second(client, tasks, duration).await?),
        Command::Handovers { tasks, duration } => {
            json!(load::handovers_per_second(client, tasks, duration).await?)
        }
        Command::FirstGrant { round } => {
            load::first_grant(client, &format!("bench/failover/{round}")).await;
            Value::Null
        }
    })
}
