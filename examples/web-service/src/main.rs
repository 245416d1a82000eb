//! Three replicas of a web service share one SQLite file. Every replica answers reads. Only the elected leader writes, and the others
//! forward writes to it. When it stops or is cut off, another replica takes over. When replica 0 has run for a while, the writer moves there.

use std::{
    env,
    error::Error,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    extract::State,
    http::{HeaderMap, Request, StatusCode},
    routing::get,
};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use leasehold::{Agent, Token, elections::Leadership, errors::AcquireError, leases::Waiters};
use rusqlite::{Connection, ErrorCode};
use tokio::{
    net::TcpListener,
    signal,
    sync::{mpsc, oneshot},
    task::block_in_place,
    time::{sleep, timeout},
};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

#[cfg(test)]
mod tests;

/// The leader of the election with this name may write to the file.
const ELECTION: &str = "notes.db";
/// The other replicas hand the writing over to this one. Only one: two that prefer each other would take turns for ever.
const PREFERRED: &str = "replica-0";
/// The preferred replica campaigns only after this time. So a release that crashes soon after each start never writes.
const PROBATION: Duration = Duration::from_secs(10);
/// How long a stop waits for the write that has begun.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
/// Marks a write that a replica has forwarded. Not `Via`, which every proxy adds.
const FORWARDED: &str = "notes-forwarded";
const KEY: &str = "idempotency-key";
const TABLES: &str = "
    PRAGMA journal_mode = WAL; -- so that a paused reader can't block the writer
    CREATE TABLE IF NOT EXISTS note (text TEXT);
    CREATE TABLE IF NOT EXISTS written (id TEXT PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS writer (token INTEGER);";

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
    let stop = stop_signal()?;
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

/// Resolves at Ctrl-C, or at the SIGTERM of a supervisor.
fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    let mut terminate = signal::unix::signal(signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = signal::windows::ctrl_shutdown()?;

    Ok(async move {
        tokio::select! {
            _ = signal::ctrl_c() => {}
            _ = terminate.recv() => {}
        }
    })
}

#[derive(Clone)]
struct Replica {
    agent: Agent,
    file: PathBuf,
    url: String,
    http: Client<HttpConnector, Body>,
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

        // SQLite doesn't wait for its lock when several replicas switch a new file to WAL.
        while let Err(error) = reader.execute_batch(TABLES) {
            if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy) {
                return Err(error);
            }
            eprintln!("waiting for the lock of {}", file.display());
            thread::sleep(Duration::from_millis(100));
        }

        let reader = Arc::new(Mutex::new(reader));
        let http = Client::builder(TokioExecutor::new()).build_http();
        Ok(Self { agent: agent.clone(), file: file.to_owned(), url, http, reader, writes: Arc::default() })
    }

    fn router(&self) -> Router {
        Router::new().route("/notes", get(read_notes).post(write_note)).with_state(self.clone())
    }

    /// Campaigns, and again after each loss or yield, until the agent stops. The others see the URL as its proposal.
    async fn write_when_elected(self) -> Result<(), Failure> {
        if self.agent.name().as_str() == PREFERRED {
            sleep(PROBATION).await;
        }

        let mut election = self.agent.election(ELECTION)?;
        election = election.yield_to(Waiters::matching(|waiter| waiter.agent.as_str() == PREFERRED));
        if cfg!(target_os = "linux") {
            election = election.watchdog(); // a paused writer would keep SQLite's file locks
            election = election.ends_with_process(); // no write outlives this process, so a crash needn't cost the ttl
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

    /// Sends a write to the leader, and returns whether it has written. A client behind a proxy couldn't follow a redirect to it.
    async fn forward(&self, headers: &HeaderMap, text: String) -> Result<bool, Failure> {
        // This answer needs no network, and may be behind. So two replicas can take each other for the leader.
        let Some(leader) = self.agent.holder_local(ELECTION)? else { return Ok(false) };
        if headers.contains_key(FORWARDED) || leader.metadata == self.url {
            return Ok(false);
        }

        // A holder without a URL is no replica, but for example a migration.
        if !leader.metadata.starts_with(b"http://") {
            return Ok(false);
        }

        let mut request = Request::post(&leader.metadata[..]).header(FORWARDED, "1");
        if let Some(key) = headers.get(KEY) {
            request = request.header(KEY, key);
        }
        let response = timeout(FORWARD_TIMEOUT, self.http.request(request.body(text.into())?)).await??;
        Ok(response.status() == StatusCode::CREATED)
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

async fn write_note(
    State(replica): State<Replica>,
    headers: HeaderMap,
    text: String,
) -> (StatusCode, &'static str) {
    let id = headers.get(KEY).map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
    let (done, is_done) = oneshot::channel();
    let writes = replica.writes.lock().unwrap().clone();
    if let Some(writes) = writes
        && writes.send(Write { id, text: text.clone(), done }).await.is_ok()
        && is_done.await.is_ok()
    {
        return (StatusCode::CREATED, "");
    }

    match replica.forward(&headers, text).await {
        Ok(true) => return (StatusCode::CREATED, ""),
        Ok(false) => {}
        Err(error) => eprintln!("a write has failed: {error}"),
    }
    (StatusCode::SERVICE_UNAVAILABLE, "no replica can write now; try again\n")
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
