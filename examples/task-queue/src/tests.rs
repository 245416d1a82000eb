//! Five peers in the simulation, with the same writer, worker and SQL as in production. Only the network differs.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    rc::Rc,
    sync::atomic::AtomicU64,
};

use leasehold::{
    Token,
    chaos::{FaultPlan, Remote, Sim, run_seeds},
    settings::Timing,
};
use rusqlite::Connection;
use tokio::time::timeout;

use super::*;
use crate::database::{Answer, Database, Request};

const PEERS: usize = 5;
const TASK_INTERVAL: Duration = Duration::from_secs(1);
/// After the faults, the peers go on adding tasks for this time. Then they have the same time to finish them.
const RECOVERY_TIME: Duration = Duration::from_secs(15);

/// The inbox of each peer, by its address.
#[derive(Clone)]
struct SimulatedNetwork(BTreeMap<String, Remote<Inbox>>);

impl Network for SimulatedNetwork {
    async fn send(&self, address: &str, request: Request) -> Result<Answer> {
        let what = format!("{request:?}");
        let answer = self.0[address].call(what, |inbox| async move { inbox.deliver(request).await }).await?;
        Ok(answer.ok_or("this peer doesn't write")?)
    }
}

/// The clients of the queue.
#[derive(Default)]
struct Clients {
    next_number: Cell<u64>,
    have_ended: Cell<bool>,
    /// The keys of the tasks that a writer has accepted, each with its peer.
    accepted: RefCell<Vec<(String, usize)>>,
}

impl Clients {
    async fn add_tasks(&self, writer: &WriterClient<SimulatedNetwork>, peer: usize) {
        while !self.have_ended.get() {
            let key = format!("task-{}", self.next_number.replace(self.next_number.get() + 1));
            writer.ask(Request::Add { key: key.clone(), input: key.clone() }).await;
            self.accepted.borrow_mut().push((key, peer));
            sleep(TASK_INTERVAL).await;
        }
    }
}

/// A database in memory that all peers can open. It lives as long as the connection.
fn new_database() -> (PathBuf, Connection) {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let file = PathBuf::from(format!("file:/{}?vfs=memdb", NUMBER.fetch_add(1, Ordering::Relaxed)));
    let connection = Connection::open(&file).unwrap();
    Database::open(&file, Token::new(1)).unwrap();
    (file, connection)
}

fn start_peers(sim: &Sim, file: &Path, clients: &Rc<Clients>) {
    let network = SimulatedNetwork((0..PEERS).map(|peer| (peer.to_string(), sim.remote_on(peer))).collect());
    // Three peers notice each other's crashes, as on one machine. The other two are alone on theirs.
    sim.share_wills(1, 0);
    sim.share_wills(2, 0);

    for peer in 0..PEERS {
        let (network, file, clients) = (network.clone(), file.to_owned(), clients.clone());
        sim.respawn_on(peer, move |agent| {
            let writer = WriterClient { agent, network: network.clone() };
            let (file, clients) = (file.clone(), clients.clone());
            async move {
                let (address, is_stopping) = (peer.to_string(), AtomicBool::new(false));
                let inbox = Arc::new(Inbox::default());
                writer.network.0[&address].serve(inbox.clone());

                let add_tasks = async {
                    clients.add_tasks(&writer, peer).await;
                    std::future::pending().await
                };
                let result = tokio::select! {
                    biased;
                    result = run(&writer, &inbox, &address, &file, &is_stopping) => result,
                    never = add_tasks => never,
                };

                // Only a fault that stops the agent may end a peer.
                assert!(timeout(RECOVERY_TIME, writer.agent.stopped()).await.is_ok(), "{result:?}");
            }
        });
    }
}

/// Fails if a task is lost, or has had more attempts than this.
async fn workload(sim: Sim, attempts_max: u32) -> Result<(), String> {
    let (file, database) = new_database();
    let clients = Rc::new(Clients::default());
    start_peers(&sim, &file, &clients);

    sim.healed().await;
    let during_faults = clients.accepted.borrow().len();
    tokio::select! {
        biased;
        () = sim.finished() => {}
        () = sim.sleep(RECOVERY_TIME) => clients.have_ended.set(true),
    }
    sim.finished().await;

    let find = |condition: &str| -> Vec<String> {
        let mut query = database.prepare(&format!("SELECT key FROM task WHERE {condition}")).unwrap();
        query.query_map((), |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    };
    let (stored, accepted) = (find("true"), clients.accepted.borrow());
    if let Some((key, _)) = accepted.iter().find(|(key, _)| !stored.contains(key)) {
        return Err(format!("{key} was accepted, and is lost"));
    }

    // The checks for progress come last.
    for (fault, condition) in [
        (
            "is from a former writer",
            "writer_token < (SELECT writer_token FROM task t WHERE t.id = task.id - 1)",
        ),
        ("has a wrong result", "result != upper(input)"),
        ("was repeated", &format!("attempts > {attempts_max}")),
        ("was never finished", "result IS NULL"),
    ] {
        if let Some(key) = find(condition).first() {
            return Err(format!("{key} {fault}"));
        }
    }
    let peers: BTreeSet<_> = accepted[during_faults..].iter().map(|(_, peer)| peer).collect();
    if peers.len() < PEERS {
        return Err(format!("only the peers {peers:?} reach a writer after the faults"));
    }
    Ok(())
}

fn simulate(seeds: u64, faults: FaultPlan, attempts_max: u32) {
    run_seeds(0..seeds, |seed| {
        let mut timing = Timing::default();
        timing.ttl = Duration::from_secs(3);
        let sim = Sim::builder().seed(seed).agents(PEERS).hints().timing(timing);
        let sim = sim.faults(faults.clone()).fault_time(Duration::from_secs(30)).calm_time(2 * RECOVERY_TIME);
        sim.workload(move |sim| workload(sim, attempts_max)).check(|run| run.value.clone()).run()
    })
    .unwrap();
}

#[test]
fn no_task_is_lost_under_faults() {
    simulate(10, FaultPlan::aimed_at_holders(), u32::MAX);
}

#[test]
fn no_task_is_repeated_without_faults() {
    simulate(1, FaultPlan::none(), 1);
}

#[test]
fn late_requests_of_a_former_worker_change_nothing() {
    let (file, _connection) = new_database();
    let database = Database::open(&file, Token::new(1)).unwrap();
    let task = |request| match database.execute(request).unwrap() {
        Answer::Task(task) => Some(task),
        _ => None,
    };
    let start = |token| task(Request::Start { id: 1, token }).is_some();
    let finish = |token| task(Request::Finish { id: 1, token, result: format!("of {token}") }).is_some();
    task(Request::Add { key: "a".into(), input: String::new() });

    assert!(start(7) && start(8) && start(8));
    assert!(!start(7) && finish(8) && !finish(7));
    assert!(!start(9), "the task is finished");
    assert_eq!(task(Request::Get { key: "a".into() }).unwrap().result.unwrap(), "of 8");
}
