//! A peer with an embedded agent. The peers claim tasks from a queue, and elect one writer for the database that holds the queue.

mod database;
mod http;
#[cfg(test)]
mod tests;
mod worker;
mod writer;

use std::{
    env,
    error::Error,
    path::Path,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use leasehold::{peers::Peers, settings::AgentBuilder};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    time::sleep,
};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};
use writer::{Inbox, Network, WriterClient};

const USAGE: &str = "usage: task-queue DATABASE HTTP_ADDRESS AGENT_ADDRESS_OF_A_PEER...";
const CLUSTER_NAME: &str = "task-queue";
/// How long a stop waits for the task that has begun.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

#[tokio::main]
async fn main() -> ExitCode {
    // Without the many lines of openraft.
    let filter =
        Targets::new().with_targets([("leasehold", LevelFilter::INFO), ("task_queue", LevelFilter::INFO)]);
    tracing_subscriber::registry().with(tracing_subscriber::fmt::layer()).with(filter).init();

    if let Err(error) = start_and_stop().await {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn start_and_stop() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [file, address, other_peers @ ..] = &arguments[..] else { return Err(USAGE.into()) };
    let listener =
        TcpListener::bind(address).await.map_err(|error| format!("can't listen on {address}: {error}"))?;
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);

    // One running peer among the hints is enough. With gossip, call `set` at each change.
    let hints = Peers::hints();
    hints.set(other_peers);
    let agent =
        AgentBuilder::from_env()?.cluster_name(CLUSTER_NAME).peers(&hints).start_in_background().await?;

    let writer = Arc::new(WriterClient { agent: agent.clone(), network: http::Http::new() });
    let inbox = Arc::new(Inbox::default());
    tokio::spawn(axum::serve(listener, http::router(writer.clone(), inbox.clone())).into_future());

    let is_stopping = AtomicBool::new(false);
    let end_of_grace_period = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        is_stopping.store(true, Ordering::Relaxed);
        sleep(GRACE_PERIOD).await;
    };
    let result = tokio::select! {
        result = run(&writer, &inbox, address, Path::new(file), &is_stopping) => result,
        reason = agent.stopped() => Err(reason.into()),
        () = end_of_grace_period => Ok(()),
    };

    // All leases are dropped by now, so the other peers take over at once.
    agent.shutdown().await;
    result
}

/// Each peer is a worker, and a candidate for the writer. The simulation runs this function, too.
async fn run(
    writer: &WriterClient<impl Network>,
    inbox: &Inbox,
    address: &str,
    file: &Path,
    is_stopping: &AtomicBool,
) -> Result<()> {
    let candidate = async {
        writer.agent.ready().await?;
        writer::write_when_elected(&writer.agent, address.to_owned(), file, inbox).await
    };
    tokio::select! {
        biased;
        result = candidate => result,
        result = worker::work(writer, is_stopping) => result,
    }
}
