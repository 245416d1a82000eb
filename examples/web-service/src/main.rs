//! Three replicas of a web service share one SQLite file. Every replica answers reads. Only the holder of a lease writes,
//! and when it stops or is cut off, another replica takes over.

use std::{
    env,
    error::Error,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Redirect, Response},
    routing::get,
};
use leasehold::{Agent, Lease, Token};
use rusqlite::Connection;
use tokio::{net::TcpListener, signal, task::block_in_place};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

#[cfg(test)]
mod tests;

/// The holder of the lease with this name may write to the file.
const LEASE: &str = "notes.db";
/// How long a stop waits for the writes that have begun.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let filter = Targets::new().with_target("leasehold", LevelFilter::INFO); // without the many lines of openraft
    tracing_subscriber::registry().with(tracing_subscriber::fmt::layer()).with(filter).init();
    let number: usize = env::args().nth(1).ok_or("give the number of this replica: 0, 1 or 2")?.parse()?;
    let agents = [0, 1, 2].map(|number| format!("127.0.0.1:710{number}"));
    let agent = Agent::builder(format!("replica-{number}"))
        .listen(agents.get(number).ok_or("there are only three replicas")?)
        .founders(&agents)
        .data_dir(format!("data/replica-{number}"))
        .start_in_background() // reads work before the other replicas run
        .await?;
    let http = format!("127.0.0.1:800{number}");
    let service = service(&agent, Path::new("data/notes.db"), format!("http://{http}/notes"))?;
    let stop = async { signal::ctrl_c().await.unwrap_or_default() };
    axum::serve(TcpListener::bind(http).await?, service).with_graceful_shutdown(stop).await?;
    agent.shutdown().await; // another replica takes over as soon as the last write has ended
    Ok(())
}

#[derive(Clone)]
struct Replica {
    agent: Agent,
    /// It may be lost, so check it before each use. Each write has a clone, and dropping the last one releases the lease.
    lease: Arc<Mutex<Option<Arc<Lease>>>>,
    db: Arc<Mutex<Connection>>,
}

/// The service of one replica, at this URL.
fn service(agent: &Agent, file: &Path, url: String) -> rusqlite::Result<Router> {
    let db = Connection::open(file)?;
    db.execute_batch(
        "CREATE TABLE IF NOT EXISTS note (text TEXT);
         CREATE TABLE IF NOT EXISTS writer (token INTEGER);
         INSERT INTO writer SELECT 0 WHERE NOT EXISTS (SELECT * FROM writer);",
    )?;
    let replica = Replica { agent: agent.clone(), lease: Arc::default(), db: Arc::new(Mutex::new(db)) };
    tokio::spawn(keep_acquiring(replica.clone(), url));
    Ok(Router::new().route("/notes", get(read_notes).post(write_note)).with_state(replica))
}

/// Waits for the lease, and again whenever it is lost. Others see the URL as its metadata.
async fn keep_acquiring(replica: Replica, url: String) {
    loop {
        match replica.agent.lease(LEASE).metadata(url.clone()).grace_period(GRACE_PERIOD).acquire().await {
            Ok(lease) => {
                let lease = Arc::new(lease);
                *replica.lease.lock().unwrap() = Some(lease.clone());
                println!("this replica writes, with token {}", lease.token());
                lease.recalled().await; // it is lost, or the agent stops
                *replica.lease.lock().unwrap() = None;
                if let Err(lost) = lease.check() {
                    println!("{lost}");
                }
            }
            Err(error) if error.is_retryable() => {}
            Err(error) => return eprintln!("this replica doesn't write any more: {error}"),
        }
    }
}

async fn read_notes(State(replica): State<Replica>) -> Result<String, Response> {
    let read = || -> rusqlite::Result<String> {
        let db = replica.db.lock().unwrap();
        let mut notes = db.prepare("SELECT text || char(10) FROM note ORDER BY rowid")?;
        notes.query_map((), |row| row.get::<_, String>(0))?.collect()
    };
    block_in_place(read).map_err(internal_error)
}

async fn write_note(State(replica): State<Replica>, text: String) -> Response {
    let lease = replica.lease.lock().unwrap().clone();
    if let Some(lease) = lease.filter(|lease| lease.check().is_ok()) {
        match block_in_place(|| insert_note(&mut replica.db.lock().unwrap(), lease.token(), &text)) {
            Ok(true) => return StatusCode::CREATED.into_response(),
            Ok(false) => {} // another replica has taken over since the check
            Err(error) => return internal_error(error),
        }
    }
    match replica.agent.holder_local(LEASE) {
        Ok(Some(holder)) => Redirect::temporary(&String::from_utf8_lossy(&holder.metadata)).into_response(),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "no replica can write now; try again\n").into_response(),
    }
}

/// Inserts a note, unless a holder with a larger token has written before. This process may have paused after it checked
/// the lease. Only the check in the same transaction protects the file then.
fn insert_note(db: &mut Connection, token: Token, text: &str) -> rusqlite::Result<bool> {
    let transaction = db.transaction()?;
    let token = token.get() as i64; // fits until the year 2248
    let is_newest = transaction.execute("UPDATE writer SET token = ?1 WHERE token <= ?1", [token])? == 1;
    if is_newest {
        transaction.execute("INSERT INTO note VALUES (?1)", [text])?;
    }
    transaction.commit()?;
    Ok(is_newest)
}

fn internal_error(error: rusqlite::Error) -> Response {
    (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response()
}
