//! One replica of a service, with an embedded agent: the program of `deploy/kubernetes/embedded/`. One replica at a time holds the
//! lease `scheduler`, and each answers on port 8080 whether it does.
//!
//! The agent's settings come from the environment. For a cluster of one:
//!
//! ```sh
//! LEASEHOLD_DISCOVER=127.0.0.1:7100 LEASEHOLD_EXPECT=1 cargo run --example replica
//! ```

#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    clippy::disallowed_macros,
    reason = "an example prints what it does, and runs in real time"
)]

use std::{
    error::Error,
    sync::{Arc, Weak},
    time::Duration,
};

use leasehold::{Agent, Lease, settings::AgentBuilder};
use tokio::{io::AsyncWriteExt as _, net::TcpListener, sync::Mutex};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

const LEASE: &str = "scheduler";
const PORT: u16 = 8080;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Without the many lines of openraft.
    let filter = Targets::new().with_target("leasehold", LevelFilter::INFO);
    tracing_subscriber::registry().with(tracing_subscriber::fmt::layer()).with(filter).init();

    // Not `start`, which would wait for a cluster before the port can open.
    let agent = AgentBuilder::from_env()?.start_in_background().await?;
    let held = Arc::new(Mutex::new(Weak::new()));
    let shared = held.clone();
    agent.lease(LEASE).singleton(move |lease| schedule(lease, shared.clone()))?;

    let result = tokio::select! {
        result = serve(&agent, &held) => result,
        result = agent.wait() => result.map_err(Into::into), // until SIGTERM, or until the agent stops itself
    };
    agent.shutdown().await; // gives the vote to the others, also if the port has failed
    result
}

async fn serve(agent: &Agent, held: &Mutex<Weak<Lease>>) -> Result<(), Box<dyn Error>> {
    // The readiness probe connects to the port. A program with a probe of its own adds this condition to it instead.
    while !agent.allows_rollout() {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    let listener = match TcpListener::bind(("::", PORT)).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind(("0.0.0.0", PORT)).await?, // a machine without IPv6
    };
    loop {
        let (mut stream, _) = listener.accept().await?;
        let answer = match held.lock().await.upgrade() {
            Some(lease) if lease.check().is_ok() => format!("{} has token {}\n", agent.name(), lease.token()),
            _ => format!("{} stands by\n", agent.name()),
        };
        // A probe hangs up without reading.
        let _ = stream.write_all(answer.as_bytes()).await;
    }
}

async fn schedule(lease: Arc<Lease>, held: Arc<Mutex<Weak<Lease>>>) {
    *held.lock().await = Arc::downgrade(&lease);
    println!("this replica runs the scheduler, with token {}", lease.token());
    lease.recalled().await; // your work runs until then
}
