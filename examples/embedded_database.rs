//! An embedded database with one writer and many readers, in several processes that share its storage.
//!
//! The database is a small graph. Only `open`, `write` and `commit` use leases: `open` takes an `Access`, `write`
//! gets a write guard from it and sends the guard's token to the storage's fence, and `commit` sends the token again.
//! Readers need no lease.
//!
//! To run without any setup, the "processes" are three agents in this process, and the storage is in memory:
//!
//! ```sh
//! cargo run --release --example embedded_database
//! ```
//!
//! The example checks each result that it prints, and fails if one is wrong.

#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "an example prints what it does, and runs in real time"
)]

use std::{
    collections::BTreeMap,
    error::Error,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use leasehold::{
    Agent, Fence, Token,
    errors::{AccessError, FenceError},
    settings::InProcessNetwork,
    write_leases::{Access, RaftLease, WriteGuard, WriteLease},
};

type MainResult<T> = Result<T, Box<dyn Error>>;

/// The neighbours of each node.
type Graph = BTreeMap<String, Vec<String>>;

/// The storage that all processes share, for example a disk. It accepts a write only if the fence admits its token.
struct Storage {
    fence: Fence,
    /// A reader keeps the version that it has taken, even if a writer replaces it.
    latest: RwLock<Arc<Graph>>,
}

impl Storage {
    fn new() -> Arc<Self> {
        Arc::new(Self { fence: Fence::in_memory(), latest: RwLock::default() })
    }

    fn latest(&self) -> Arc<Graph> {
        self.latest.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Checks the token and stores the graph in one step, so that no other write can come between.
    fn commit(&self, token: Token, graph: Graph) -> Result<(), FenceError> {
        self.fence.admit_then(token, || {
            *self.latest.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(graph);
        })
    }
}

/// The database in one process.
struct Database {
    storage: Arc<Storage>,
    access: Access,
}

impl Database {
    fn open(storage: &Arc<Storage>, access: Access) -> Self {
        Self { storage: storage.clone(), access }
    }

    /// Reads without a lease, and never waits for a writer.
    fn neighbours(&self, node: &str) -> Vec<String> {
        self.storage.latest().get(node).cloned().unwrap_or_default()
    }

    /// Returns a writer. Fails if another process is writing.
    async fn write(&self) -> leasehold::Result<Writer<'_>> {
        let guard = self.access.write().await?;
        // Some write leases have no tokens, and protect only by their clock. That is not enough for this database.
        let token = guard.token().ok_or_else(|| leasehold::Error::provider("this lease has no tokens"))?;

        // Before the first read. Otherwise the last writer could still commit after it, and this one would overwrite that.
        self.storage.fence.admit(token)?;
        Ok(Writer { guard, token, storage: &self.storage })
    }
}

/// Changes a copy of the graph, and commits it with the guard's token.
struct Writer<'a> {
    guard: WriteGuard,
    token: Token,
    storage: &'a Storage,
}

impl Writer<'_> {
    fn connect(&self, from: &str, to: &str) -> leasehold::Result<()> {
        let graph = self.prepare(from, to)?;
        self.commit(graph)
    }

    /// Returns the changed graph. Fails if the lease is lost.
    fn prepare(&self, from: &str, to: &str) -> leasehold::Result<Graph> {
        self.guard.check()?;
        let mut graph = Graph::clone(&self.storage.latest());
        graph.entry(from.to_owned()).or_default().push(to.to_owned());
        Ok(graph)
    }

    /// The lease may have been lost since `prepare`, even while this write is on its way. So the storage checks the
    /// token.
    fn commit(&self, graph: Graph) -> leasehold::Result<()> {
        Ok(self.storage.commit(self.token, graph)?)
    }
}

/// Checks a result that the example shows.
fn ensure(condition: bool, expected: &str) -> MainResult<()> {
    if condition { Ok(()) } else { Err(format!("this should be true, but is not: {expected}").into()) }
}

/// Starts three agents that form a cluster. On three machines, each would also have a `data_dir`.
async fn start_agents(network: &InProcessNetwork) -> MainResult<Vec<Agent>> {
    let founders = ["anna:7101", "bert:7101", "cleo:7101"];
    let start = |address: &&str| {
        Agent::builder(address.trim_end_matches(":7101"))
            .listen(*address)
            .founders(founders)
            .network(network)
            .start()
    };
    Ok(futures_util::future::try_join_all(founders.iter().map(start)).await?)
}

async fn run() -> MainResult<()> {
    let network = InProcessNetwork::new(1);
    let agents = start_agents(&network).await?;
    let storage = Storage::new();
    let open = |agent| -> leasehold::Result<Database> {
        let lease = WriteLease::Raft(RaftLease::new(agent, "graph.db")?);
        Ok(Database::open(&storage, Access::read_write(lease).fenced()))
    };
    let (anna, bert) = (open(&agents[0])?, open(&agents[1])?);

    // These readers run until the end of the example.
    let (done, reads) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let readers: Vec<_> = (0..2)
        .map(|_| {
            let reader = Database::open(&storage, Access::read_only());
            let (done, reads) = (done.clone(), reads.clone());
            thread::spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    reader.neighbours("Rome");
                    reads.fetch_add(1, Ordering::Relaxed);
                    thread::sleep(Duration::from_millis(1));
                }
            })
        })
        .collect();
    let result = show_takeover(&network, &storage, &anna, &bert, &reads).await;
    done.store(true, Ordering::Relaxed);
    for reader in readers {
        ensure(reader.join().is_ok(), "no reader fails")?;
    }
    result?;
    println!("readers   have read {} times, without a lease", reads.load(Ordering::Relaxed));

    anna.access.close().await?;
    bert.access.close().await?;
    futures_util::future::join_all(agents.iter().map(Agent::shutdown)).await;
    Ok(())
}

/// Isolates the writer, and shows how another process takes over.
async fn show_takeover(
    network: &InProcessNetwork,
    storage: &Arc<Storage>,
    anna: &Database,
    bert: &Database,
    reads: &AtomicU64,
) -> MainResult<()> {
    let refused = Database::open(storage, Access::read_only()).write().await.err();
    ensure(
        matches!(refused, Some(leasehold::Error::Access(AccessError::ReadOnly))),
        "a read-only database returns no writer",
    )?;

    let first = anna.write().await?;
    first.connect("Rome", "Ostia")?;
    println!("anna      writes with token {}", first.token);
    let refused = bert.write().await.err().map(|error| error.to_string()).unwrap_or_default();
    ensure(refused.contains("anna"), "bert's error names the writer")?;
    println!("bert      wants to write, and gets the error: {refused}");

    // Anna prepares this write while she holds the lease, but commits it too late.
    let late = first.prepare("Rome", "Carthage")?;
    network.isolate("anna:7101");
    println!("network   anna is isolated from the others");
    let reads_before = reads.load(Ordering::Relaxed);
    let lost = first.guard.lost().await;
    println!("anna      stops by her own clock: {}", lost.reason);
    let second = write_with_retry(bert).await?;
    let graph = second.prepare("Rome", "Capua")?;
    println!("bert      takes over with token {}", second.token);

    // The worst moment: bert has read the graph, and has not committed yet.
    let refused = first.commit(late).err();
    second.commit(graph)?;
    ensure(
        matches!(refused, Some(leasehold::Error::Fence(FenceError::Stale { .. }))),
        "the storage refuses anna's late write",
    )?;
    println!("anna      commits too late: {}", refused.map_or(String::new(), |error| error.to_string()));
    ensure(first.prepare("Rome", "Carthage").is_err(), "anna can't prepare another write")?;
    ensure(anna.neighbours("Rome") == ["Ostia", "Capua"], "all processes, even anna, read both writes")?;
    ensure(reads.load(Ordering::Relaxed) > reads_before, "the readers continued without a writer")?;

    network.rejoin("anna:7101");
    second.guard.close().await?;
    let third = write_with_retry(anna).await?;
    third.connect("Capua", "Brindisi")?;
    println!("anna      is back and writes with token {}", third.token);
    Ok(third.guard.close().await?)
}

/// Retries until the lease is free and the agent has a leader.
async fn write_with_retry(database: &Database) -> leasehold::Result<Writer<'_>> {
    loop {
        match database.write().await {
            Err(leasehold::Error::Acquire(_)) => tokio::time::sleep(Duration::from_millis(50)).await,
            result => return result,
        }
    }
}

pub(crate) fn main() -> MainResult<()> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?.block_on(run())
}
