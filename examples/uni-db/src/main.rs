//! One of three peers that share a uni-db database. Each embeds an agent, and one at a time writes. See the README.

mod provider;

use std::{error::Error, sync::Arc, time::Duration};

use leasehold::{
    errors::AccessError,
    settings::AgentBuilder,
    write_leases::{Access, RaftLease, WriteGuard, WriteLease},
};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    fmt,
    prelude::*,
};
use uni_db::{DataType, Uni, UniError};

use self::provider::Provider;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

#[tokio::main]
async fn main() -> Result {
    let filter = Targets::new().with_target("leasehold", LevelFilter::INFO);
    tracing_subscriber::registry().with(fmt::layer().with_writer(std::io::stderr)).with(filter).init();

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["write", path] => run_peer(path, true).await,
        ["write", path, "--danger-no-watchdog"] => run_peer(path, false).await,
        ["list", path] => list_entries(path).await,
        _ => Err("usage: uni-db-example write FOLDER [--danger-no-watchdog] | list FOLDER".into()),
    }
}

/// Waits for the lease, and again whenever it is lost, until SIGTERM.
async fn run_peer(path: &str, has_watchdog: bool) -> Result {
    let agent = AgentBuilder::from_env()?.start().await?;
    let lease = WriteLease::Raft(RaftLease::new(&agent, "entries.db")?);
    let access = Access::read_write(lease).grace_period(Duration::from_secs(30));
    let access = if has_watchdog { access.watchdog() } else { access.danger_unfenced() };

    let mut terminate = signal(SignalKind::terminate())?;
    let closing = access.clone();
    tokio::spawn(async move {
        terminate.recv().await;
        closing.close().await
    });

    let result = loop {
        match access.write_when_free().await {
            Ok(guard) => write_while_held(path, Arc::new(guard)).await,
            Err(leasehold::Error::Access(AccessError::Closed)) => break Ok(()),
            Err(error) if error.is_retryable() => eprintln!("{error}"),
            Err(error) => break Err(error.into()),
        }
    };
    agent.shutdown().await;
    result
}

/// Opening and closing the database write to it, so the guard must outlive both.
async fn write_while_held(path: &str, guard: Arc<WriteGuard>) {
    let lease = uni_db::WriteLease::Custom(Box::new(Provider(guard.clone())));
    let db = Uni::open(path).write_lease(lease).build().await.unwrap_or_else(|error| exit(error));

    if let Err(error) = add_entries(&db, &guard).await {
        eprintln!("{error}");
    }

    db.shutdown().await.unwrap_or_else(|error| exit(error));
    drop(guard);
}

/// Ends the process without dropping the guard, because tasks of the database may still write.
fn exit(error: UniError) -> ! {
    eprintln!("can't open or close the database: {error}");
    std::process::exit(1)
}

async fn add_entries(db: &Uni, guard: &WriteGuard) -> Result {
    // uni-db 5 can't be opened after a crash in its first flush, unless that flush is empty.
    db.flush().await?;

    db.schema().label("Entry").property("key", DataType::String).apply().await?;
    let token = guard.token().ok_or("this lease has no tokens")?;

    let mut number = 0_u64;
    while !guard.is_recalled() {
        number += 1;
        let transaction = db.session().tx().await?;
        transaction.execute(&format!("CREATE (:Entry {{key: '{token}/{number}'}})")).await?;
        guard.check()?;
        transaction.commit().await?;

        // A commit that ends after the loss has an unknown effect.
        guard.check()?;
        println!("committed {token}/{number}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Hazard: before uni-db 6, this can roll back a bulk load of another process.
async fn list_entries(path: &str) -> Result {
    let db = Uni::open_existing(path).read_only().build().await?;
    for row in db.session().query("MATCH (entry:Entry) RETURN entry.key AS key").await?.rows() {
        println!("{}", row.get::<String>("key")?);
    }
    Ok(db.shutdown().await?)
}
