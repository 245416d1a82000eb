//! A scheduler that runs in one process at a time, and hands over only after its present job has ended.
//!
//! Start it in two terminals, and end the one that leads, with Ctrl-C or SIGTERM:
//!
//! ```sh
//! cargo run --example singleton
//! ```
//!
//! It uses the cluster of this machine, which needs no set-up. With an `Agent`, call `shutdown` in place of `close`.

#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    clippy::disallowed_macros,
    reason = "an example prints what it does, and runs in real time"
)]

use std::{error::Error, io, process, thread, time::Duration};

use leasehold::{elections::Leadership, local::Local};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

/// Longer than a job. After it, the lease is left to expire, and a job that goes on can overlap with the next leader.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Without the many lines of openraft.
    let filter = Targets::new().with_target("leasehold", LevelFilter::INFO);
    tracing_subscriber::registry().with(tracing_subscriber::fmt::layer()).with(filter).init();

    let client = Local::new().connect(format!("scheduler-{}", process::id())).await?;
    let election = client.election("scheduler")?;
    let scheduler = election.lead_gracefully("", GRACE_PERIOD, |leadership| {
        tokio::task::spawn_blocking(move || run_jobs(&leadership))
    });
    tokio::select! {
        result = scheduler => result??,
        signal = wait_for_signal() => signal?,
    }
    client.close().await; // waits until the thread has dropped the leadership
    // After a return from `main`, tokio would wait for a job that has outlasted the grace period.
    process::exit(0)
}

#[cfg(unix)]
async fn wait_for_signal() -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = tokio::signal::ctrl_c() => result,
        _ = terminate.recv() => Ok(()),
    }
}

#[cfg(not(unix))]
async fn wait_for_signal() -> io::Result<()> {
    tokio::signal::ctrl_c().await
}

fn run_jobs(leadership: &Leadership) {
    while !leadership.is_recalled() {
        println!("a job begins, with token {}", leadership.token());
        thread::sleep(Duration::from_secs(3));
        println!("it has ended");
    }
}
