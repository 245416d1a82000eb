//! A scheduler that runs in one process at a time, and hands over only after its present job has ended.
//!
//! Start it in two terminals, and end the one that leads, with Ctrl-C or SIGTERM:
//!
//! ```sh
//! cargo run --example singleton
//! ```
//!
//! It uses the cluster of this machine, which needs no set-up. An `Agent` has the same methods.

#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    clippy::disallowed_macros,
    reason = "an example prints what it does, and runs in real time"
)]

use std::{error::Error, process, thread, time::Duration};

use leasehold::{Lease, local::Local};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Without the many lines of openraft.
    let filter = Targets::new().with_target("leasehold", LevelFilter::INFO);
    tracing_subscriber::registry().with(tracing_subscriber::fmt::layer()).with(filter).init();

    let client = Local::new().connect(format!("scheduler-{}", process::id())).await?;
    client.lease("scheduler").singleton(|lease| tokio::task::spawn_blocking(move || run_jobs(&lease)))?;
    client.wait().await?; // until SIGTERM or Ctrl-C, and then until the thread has dropped the lease

    // After a return from `main`, tokio would wait for a job that has outlasted the grace period.
    process::exit(0)
}

fn run_jobs(lease: &Lease) {
    while !lease.is_recalled() {
        println!("a job begins, with token {}", lease.token());
        thread::sleep(Duration::from_secs(3));
        println!("it has ended");
    }
}
