//! Measures leasehold beside etcd, hiqlite, Redis and ZooKeeper under the same load, and prints Markdown tables.
//!
//! ```text
//! apt-get install etcd-server redis-server zookeeper protobuf-compiler libprotobuf-dev libsqlite3-dev
//! cargo run --release --manifest-path benches/compare/Cargo.toml -- --quick
//! ```
//!
//! It starts all servers itself, on free ports of 127.0.0.1, and they end when it ends. Their data is in a temporary folder
//! beside this program, because the system's temporary folder may be in memory, where a sync costs nothing.
//!
//! `schedule.rs` says what is measured, and `peers/` how each system is set up.

mod cluster;
mod options;
mod peers;
mod results;
mod schedule;
mod worker;

use std::{env, process::ExitCode};

use harness::Result;
use options::Options;

fn main() -> ExitCode {
    run().unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::FAILURE
    })
}

fn run() -> Result<ExitCode> {
    harness::become_server_if_asked()?;
    let args: Vec<String> = env::args().skip(1).collect();
    match args.as_slice() {
        [first, node] if first == worker::WORKER_ARG => worker::run(node)?,
        _ if args.iter().any(|arg| arg == "--help") => println!("{}", options::usage()),
        _ => return compare(&Options::parse(&args)?),
    }
    Ok(ExitCode::SUCCESS)
}

fn compare(options: &Options) -> Result<ExitCode> {
    if cfg!(debug_assertions) {
        return Err("this build is not optimised, but the servers are; add --release".into());
    }
    for peer in &options.peers {
        peer.system.check_installed()?;
    }
    let folder = tempfile::tempdir_in(env::current_exe()?.parent().ok_or("this program is in no folder")?)?;
    let results = schedule::measure(options, folder.path());
    println!("{}", results::markdown(&results, options));
    let has_failed = results.iter().any(|results| results.error.is_some());
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
