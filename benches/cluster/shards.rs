//! How fast a group of workers divides its shards again. Each worker is a client with its own connections to three durable agents.

use std::{
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use leasehold::{Client, settings::Timing, shards::ShardWorker};
use tokio::runtime::Handle;

use crate::{
    Options,
    local_cluster::LocalCluster,
    report::{Report, Samples},
};

const SHARDS: usize = 1_024;
const WORKERS: usize = 50;
const EVEN_WITHIN: Duration = Duration::from_secs(2);

/// What the programs of all workers do.
struct Record {
    /// The number of the worker that works on each shard.
    owners: Vec<Option<usize>>,
    /// How many shards they have got so far.
    starts: usize,
}

struct Worker {
    number: usize,
    client: Client,
    handle: Arc<ShardWorker>,
}

struct Fleet {
    addresses: Vec<String>,
    record: Arc<Mutex<Record>>,
    workers: Vec<Worker>,
    started: usize,
}

fn lock(record: &Mutex<Record>) -> MutexGuard<'_, Record> {
    record.lock().expect("no task panics")
}

async fn work(number: usize, worker: Arc<ShardWorker>, record: Arc<Mutex<Record>>) {
    while let Ok(Some(shard)) = worker.next().await {
        let (index, record) = (shard.index() as usize, record.clone());
        lock(&record).starts += 1;
        lock(&record).owners[index] = Some(number);
        tokio::spawn(async move {
            shard.recalled().await;
            lock(&record).owners[index].take_if(|owner| *owner == number);
        });
    }
}

impl Fleet {
    /// Starts a worker whose tasks all run on this runtime.
    async fn start_worker(&mut self, runtime: &Handle) {
        let (number, addresses, record) = (self.started, self.addresses.clone(), self.record.clone());
        self.started += 1;
        let start = runtime.spawn(async move {
            let builder = Client::builder(format!("worker-{number}")).danger_plaintext().agents(addresses);
            let client = builder.connect().await.expect("agents on loopback");
            let handle = Arc::new(client.shards("bench", SHARDS as u32).join().await.expect("a group"));
            tokio::spawn(work(number, handle.clone(), record));
            Worker { number, client, handle }
        });
        self.workers.push(start.await.expect("a task of the benchmark"));
    }

    /// The number of shards of each running worker.
    fn loads(&self, owners: &[Option<usize>]) -> Vec<usize> {
        let mut loads = vec![0; self.started];
        owners.iter().flatten().for_each(|owner| loads[*owner] += 1);
        self.workers.iter().map(|worker| loads[worker.number]).collect()
    }

    async fn wait_until_even(&self) {
        let share = SHARDS / self.workers.len();
        loop {
            let loads = self.loads(&lock(&self.record).owners);
            if loads.iter().sum::<usize>() == SHARDS
                && loads.iter().all(|it| (share..=share + 1).contains(it))
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Makes a change, and waits until the shards are even.
    async fn measure(&mut self, results: &mut Results, change: impl AsyncFnOnce(&mut Self)) {
        let (owners, starts) = {
            let record = lock(&self.record);
            (record.owners.clone(), record.starts)
        };
        let began = Instant::now();
        change(self).await;
        self.wait_until_even().await;
        results.time_ms.add_ms(began.elapsed());
        // A needless move would come now.
        tokio::time::sleep(Duration::from_millis(500)).await;
        results.moves += lock(&self.record).starts - starts;
        let loads = self.loads(&owners);
        let (share, extras) = (SHARDS / loads.len(), SHARDS % loads.len());
        results.fewest_moves += SHARDS
            - loads.iter().map(|load| share.min(*load)).sum::<usize>()
            - extras.min(loads.iter().filter(|load| **load > share).count());
    }
}

/// The measurements of one kind of change.
#[derive(Default)]
struct Results {
    time_ms: Samples,
    moves: usize,
    fewest_moves: usize,
}

impl Results {
    fn report(&self, report: &mut Report, change: &str, target: Duration) {
        let (slowest, rounds) = (self.time_ms.range().1, self.time_ms.len());
        let name = format!("{SHARDS} shards, {WORKERS} workers: even after one {change}, p50 / max");
        let value = format!("{:.0} / {slowest:.0} ms ({rounds} times)", self.time_ms.p50());
        report.at_most(&name, value, slowest, target.as_secs_f64() * 1e3, &format!("{target:?}"));
        let (moves, fewest) = (self.moves, self.fewest_moves);
        let name = format!("moves after one {change}, in all {rounds} times");
        report.at_most(
            &name,
            moves.to_string(),
            moves as f64,
            fewest as f64,
            &format!("the fewest = {fewest}"),
        );
    }
}

/// The time and the moves after a worker comes, leaves or is killed, and the log entries of a group at rest.
pub(crate) async fn rebalancing(options: &Options, folder: &Path, report: &mut Report) {
    let folder = folder.join("shards");
    std::fs::create_dir_all(&folder).expect("a folder");
    let cluster = LocalCluster::start(3, Some(&folder)).await;
    let record = Arc::new(Mutex::new(Record { owners: vec![None; SHARDS], starts: 0 }));
    let mut fleet = Fleet { addresses: cluster.addresses.clone(), record, workers: Vec::new(), started: 0 };
    let (runtime, ttl, began) = (Handle::current(), Timing::default().ttl, Instant::now());
    for _ in 0..WORKERS {
        fleet.start_worker(&runtime).await;
    }
    fleet.wait_until_even().await;
    let name = format!("{SHARDS} shards: even after {WORKERS} workers have started one after the other");
    report.add(&name, format!("{:.2} s", began.elapsed().as_secs_f64()));

    tokio::time::sleep(EVEN_WITHIN).await;
    let leader = cluster.leader().await;
    let before = leader.status().applied;
    tokio::time::sleep(ttl).await;
    let entries = leader.status().applied - before;
    report.at_most(
        "log entries of the group at rest, in one ttl",
        entries.to_string(),
        entries as f64,
        0.0,
        "0",
    );

    let (mut leaves, mut comes, mut kills) = <(Results, Results, Results)>::default();
    for _ in 0..options.pick(3, 10) {
        let stop_oldest = async |fleet: &mut Fleet| {
            let worker = fleet.workers.remove(0);
            worker.handle.leave().await;
            worker.client.close().await;
        };
        fleet.measure(&mut leaves, stop_oldest).await;
        fleet.measure(&mut comes, async |fleet| fleet.start_worker(&runtime).await).await;
    }
    for _ in 0..options.pick(1, 3) {
        // The end of its own runtime drops the worker's tasks and connections, and nothing is released.
        let own = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let own = own.expect("a runtime");
        fleet.measure(&mut comes, async |fleet| fleet.start_worker(own.handle()).await).await;
        let kill = async |fleet: &mut Fleet| {
            tokio::task::block_in_place(|| drop(own));
            fleet.workers.pop();
        };
        fleet.measure(&mut kills, kill).await;
    }
    comes.report(report, "comes", EVEN_WITHIN);
    leaves.report(report, "leaves", EVEN_WITHIN);
    kills.report(report, "is killed", ttl + EVEN_WITHIN);
    futures_util::future::join_all(fleet.workers.iter().map(|worker| worker.client.close())).await;
    cluster.stop().await;
}
