//! The bug `unfenced` of ledger.py, in a Rust program that is only a client: it checks its lease, but writes without a fence.
#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a user's program, which runs in real time"
)]

use std::{error::Error, fs::File, io::Write as _, time::Duration};

use leasehold::settings::ClientBuilder;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut ledger = File::options().create(true).append(true).open("ledger")?;
    let client = loop {
        match ClientBuilder::from_env()?.connect().await {
            Ok(client) => break client,
            Err(error) if error.is_retryable() => println!("{error}"),
            Err(error) => return Err(error.into()),
        }
    };
    loop {
        let Ok(lease) = client.acquire("ledger").await.inspect_err(|error| println!("{error}")) else {
            continue;
        };
        while lease.check().is_ok() {
            println!("computing an entry with token {}", lease.token());
            tokio::time::sleep(Duration::from_millis(200)).await;
            ledger.write_all(format!("{}\n", lease.token()).as_bytes())?;
            println!("booked an entry with token {}", lease.token());
        }
    }
}
