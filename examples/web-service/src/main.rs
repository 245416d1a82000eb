//! Three replicas of a web service share one SQLite file. Every replica answers reads. Only the elected leader writes, and the others
//! redirect writes to it. When it stops or is cut off, another replica takes over. When replica 0 is back, the writer moves there.

use std::{
    env,
    error::Error,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    extract::State,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Redirect, Response},
    routing::get,
};
use leasehold::{Agent, Token, elections::Leadership, errors::AcquireError, leases::Waiters};
use rusqlite::Connection;
use tokio::{
    net::TcpListener,
    signal,
    sync::{mpsc, oneshot},
    task::block_in_place,
};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

#[cfg(test)]
mod tests;

/// The leader of the election with this name may write to the file.
const ELECTION: &str = "notes.db";
/// The other replicas hand the writing over to this one.
const PREFERRED: &str = "replica-0";
/// How long a stop waits for the write that has begun.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

type Failure = Box<dyn Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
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
    let replica = Replica::open(&agent, Path::new("data/notes.db"), format!("http://{http}/notes"))?;
    let stop = async { signal::ctrl_c().await.unwrap_or_default() };
    let server = axum::serve(TcpListener::bind(http).await?, replica.router()).with_graceful_shutdown(stop);

    // The writer ends by itself only after an error. Then this process exits, and its supervisor starts it again.
    let mut writer = tokio::spawn(replica.write_when_elected());
    let result = tokio::select! {
        served = server => served.map_err(Failure::from),
        written = &mut writer => written?,
    };
    agent.shutdown().await; // another replica takes over as soon as the last write has ended
    result
}

#[derive(Clone)]
struct Replica {
    agent: Agent,
    file: PathBuf,
    url: String,
    reader: Arc<Mutex<Connection>>,
    /// The way to the writer, while this replica leads. Requests never touch the writer's connection or its leadership.
    writes: Arc<Mutex<Option<mpsc::Sender<Write>>>>,
}

struct Write {
    /// Chosen by the client, and the same in each retry.
    id: Option<String>,
    text: String,
    /// Dropped if the note may not have been written.
    done: oneshot::Sender<()>,
}

impl Replica {
    fn open(agent: &Agent, file: &Path, url: String) -> rusqlite::Result<Self> {
        let reader = Connection::open(file)?;
        reader.execute_batch(
            "PRAGMA journal_mode = WAL; -- so that a paused reader can't block the writer
             CREATE TABLE IF NOT EXISTS note (text TEXT);
             CREATE TABLE IF NOT EXISTS written (id TEXT PRIMARY KEY);
             CREATE TABLE IF NOT EXISTS writer (token INTEGER);",
        )?;
        let reader = Arc::new(Mutex::new(reader));
        Ok(Self { agent: agent.clone(), file: file.to_owned(), url, reader, writes: Arc::default() })
    }

    fn router(&self) -> Router {
        Router::new().route("/notes", get(read_notes).post(write_note)).with_state(self.clone())
    }

    /// Campaigns, and again after each loss or yield, until the agent stops. The others see the URL as its proposal.
    async fn write_when_elected(self) -> Result<(), Failure> {
        let mut election = self.agent.election(ELECTION)?;
        election = election.yield_to(Waiters::matching(|waiter| waiter.agent.as_str() == PREFERRED));
        if cfg!(target_os = "linux") {
            election = election.watchdog(); // a paused writer would keep SQLite's file locks
        }

        match election
            .lead_gracefully(self.url.clone(), GRACE_PERIOD, |leadership| self.write(leadership))
            .await
        {
            Ok(written) => Ok(written?),
            Err(AcquireError::Stopped { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes until the leadership is recalled. After a failed write, whose effect is unknown, it gives the leadership up.
    async fn write(&self, leadership: Arc<Leadership>) -> rusqlite::Result<()> {
        let mut db = Connection::open(&self.file)?;
        let (sender, mut writes) = mpsc::channel(64);
        *self.writes.lock().unwrap() = Some(sender);
        println!("this replica writes, with token {}", leadership.token());

        loop {
            let write = tokio::select! {
                biased;
                () = leadership.recalled() => return Ok(()),
                Some(write) = writes.recv() => write,
            };
            if block_in_place(|| insert_note(&mut db, leadership.token(), write.id.as_deref(), &write.text))?
            {
                let _ = write.done.send(());
            }
        }
    }
}

async fn read_notes(State(replica): State<Replica>) -> Result<String, (StatusCode, String)> {
    let read = || -> rusqlite::Result<String> {
        let db = replica.reader.lock().unwrap();
        let mut notes = db.prepare("SELECT text || char(10) FROM note ORDER BY rowid")?;
        notes.query_map((), |row| row.get::<_, String>(0))?.collect()
    };
    block_in_place(read).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
}

async fn write_note(State(replica): State<Replica>, headers: HeaderMap, text: String) -> Response {
    let id = headers.get("idempotency-key").map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
    let (done, is_done) = oneshot::channel();
    let writes = replica.writes.lock().unwrap().clone();
    if let Some(writes) = writes
        && writes.send(Write { id, text, done }).await.is_ok()
        && is_done.await.is_ok()
    {
        return StatusCode::CREATED.into_response();
    }

    // This answer needs no network, and may be behind. A replica that doesn't write any more redirects again, or refuses.
    match replica.agent.holder_local(ELECTION) {
        Ok(Some(leader)) if leader.metadata != replica.url => {
            Redirect::temporary(&String::from_utf8_lossy(&leader.metadata)).into_response()
        }
        _ => (StatusCode::SERVICE_UNAVAILABLE, "no replica can write now; try again\n").into_response(),
    }
}

/// Inserts a note, unless a write with this id has done so before. Returns false if a leader with a larger token has written: without
/// a watchdog, this process may have paused for longer than its leadership lasts.
fn insert_note(db: &mut Connection, token: Token, id: Option<&str>, text: &str) -> rusqlite::Result<bool> {
    let transaction = db.transaction()?;
    let token = token.get() as i64; // fits until the year 2248
    transaction.execute("INSERT INTO writer SELECT 0 WHERE NOT EXISTS (SELECT * FROM writer)", ())?;
    if transaction.execute("UPDATE writer SET token = ?1 WHERE token <= ?1", [token])? == 0 {
        return Ok(false);
    }

    let is_new = match id {
        Some(id) => transaction.execute("INSERT OR IGNORE INTO written VALUES (?1)", [id])? == 1,
        None => true,
    };
    if is_new {
        transaction.execute("INSERT INTO note VALUES (?1)", [text])?;
    }
    transaction.commit()?;
    Ok(true)
}
