//! A fleet that consumes a partitioned table with fenced checkpoints, so that each row counts exactly once.
//!
//! Each partition is a shard. A worker runs `consume` for each of its partitions. The
//! table accepts a checkpoint only with the newest token that it has seen for the partition.
//!
//! To run without any setup, the cluster, the workers and the table are in this process:
//!
//! ```sh
//! cargo run --release --example partitioned_table
//! ```
//!
//! Workers come, leave and are cut off while rows arrive. The example checks its result, and fails if it is wrong.

#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "an example prints what it does, and runs in real time"
)]

use std::{
    error::Error,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use leasehold::{
    Client, Fence, Token,
    errors::{FenceError, ShardError},
    shards::{Shard, ShardWorker, shard_of},
    test_cluster::TestCluster,
};
use tokio::time::sleep;

type MainResult<T> = Result<T, Box<dyn Error>>;

const PARTITIONS: u32 = 12;
const PAUSE: Duration = Duration::from_millis(10);

/// A table of payments, partitioned by customer. It stands for a database that all workers reach.
struct Table {
    partitions: Vec<Partition>,
}

struct Partition {
    fence: Fence,
    data: Mutex<PartitionData>,
}

#[derive(Default)]
struct PartitionData {
    amounts: Vec<u64>,
    /// The number of rows that are consumed.
    checkpoint: usize,
    /// The result of the consumers. A row that is consumed twice or never makes it wrong.
    revenue: u64,
}

impl Table {
    fn new() -> Arc<Self> {
        let partition = |_| Partition { fence: Fence::in_memory(), data: Mutex::default() };
        Arc::new(Self { partitions: (0..PARTITIONS).map(partition).collect() })
    }

    /// A producer needs no lease, only the same hash.
    fn insert(&self, customer: &str, amount: u64) -> Result<(), ShardError> {
        self.partition(shard_of(customer, PARTITIONS)?).data().amounts.push(amount);
        Ok(())
    }

    fn partition(&self, index: u32) -> &Partition {
        &self.partitions[index as usize]
    }

    fn sum(&self, value: impl Fn(&PartitionData) -> u64) -> u64 {
        self.partitions.iter().map(|partition| value(&partition.data())).sum()
    }
}

impl Partition {
    fn data(&self) -> MutexGuard<'_, PartitionData> {
        self.data.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Shuts earlier owners out, and then reads the checkpoint. In the other order, a late commit could still move it.
    fn open(&self, token: Token) -> Result<usize, FenceError> {
        self.fence.admit_then(token, || self.data().checkpoint)
    }

    fn rows_from(&self, row: usize) -> Vec<u64> {
        self.data().amounts[row..].to_vec()
    }

    /// Checks the token, and stores a result with its checkpoint. In a database, this is one transaction.
    fn commit(&self, token: Token, checkpoint: usize, revenue: u64) -> Result<(), FenceError> {
        self.fence.admit_then(token, || {
            let mut data = self.data();
            data.checkpoint = checkpoint;
            data.revenue += revenue;
        })
    }
}

/// Consumes a partition from its checkpoint on, until the shard is recalled. It finishes the batch that it has begun.
async fn consume(shard: Arc<Shard>, table: Arc<Table>) -> leasehold::Result<()> {
    let (lease, partition) = (shard.lease(), table.partition(shard.index()));
    let mut checkpoint = partition.open(lease.token())?;
    while !shard.is_recalled() {
        let batch = partition.rows_from(checkpoint);
        // This stands for the work. It is cancelled if the lease is lost.
        lease.guard(sleep(PAUSE)).await?;
        checkpoint += batch.len();
        partition.commit(lease.token(), checkpoint, batch.iter().sum())?;
    }
    Ok(())
}

/// What would be a process of its own.
struct Process {
    client: Client,
    worker: Arc<ShardWorker>,
}

impl Process {
    async fn start(cluster: &TestCluster, name: &str, table: &Arc<Table>) -> MainResult<Self> {
        let client = cluster.client(name).await?;
        let (request, table) =
            (client.shards("payments", PARTITIONS).ttl(Duration::from_secs(2)), table.clone());
        let worker = request.start(move |shard| consume(shard, table.clone()))?;
        Ok(Self { client, worker })
    }

    /// As at SIGTERM: the close first gives the shards back.
    async fn stop(self) {
        self.client.close().await;
    }

    fn owned_by(&self, other: &Self) -> Vec<u32> {
        let is_owned = |index: &u32| self.worker.owner(*index).is_some_and(|it| it.id == other.worker.id());
        (0..PARTITIONS).filter(is_owned).collect()
    }
}

/// Inserts rows, and remembers their sum.
struct Producer {
    table: Arc<Table>,
    rows: u64,
    revenue: u64,
}

impl Producer {
    /// Inserts rows until these processes own equal parts of the table.
    async fn insert_until_even(&mut self, event: &str, processes: &[&Process]) -> MainResult<()> {
        let (observer, share) = (processes[0], PARTITIONS as usize / processes.len());
        loop {
            for _ in 0..20 {
                self.rows += 1;
                self.revenue += self.rows;
                self.table.insert(&format!("customer-{}", self.rows % 100), self.rows)?;
            }
            sleep(PAUSE).await;
            if processes.iter().all(|process| observer.owned_by(process).len() == share) {
                break;
            }
        }
        println!("{event}");
        for process in processes {
            println!("  {} has {:?}", process.client.name(), observer.owned_by(process));
        }
        Ok(())
    }
}

async fn run() -> MainResult<()> {
    let (cluster, table) = (TestCluster::start(1).await?, Table::new());
    let mut producer = Producer { table: table.clone(), rows: 0, revenue: 0 };

    let anna = Process::start(&cluster, "anna", &table).await?;
    let bert = Process::start(&cluster, "bert", &table).await?;
    producer.insert_until_even("anna and bert have started", &[&anna, &bert]).await?;
    let cleo = Process::start(&cluster, "cleo", &table).await?;
    producer.insert_until_even("cleo has started", &[&cleo, &anna, &bert]).await?;

    // A commit of bert is stuck in the network from here on.
    let index = *cleo.owned_by(&bert).first().ok_or("bert has no partition")?;
    let holder = cleo.client.holder(&format!("payments/shards/{index}")).await?;
    let late_token = holder.ok_or("bert has lost his partition")?.token;
    cluster.partition_client("bert");
    producer.insert_until_even("bert is cut off", &[&cleo, &anna]).await?;
    cluster.heal();
    producer.insert_until_even("bert is back", &[&cleo, &anna, &bert]).await?;
    anna.stop().await;
    producer.insert_until_even("anna has left", &[&cleo, &bert]).await?;

    let partition = table.partition(index);
    while table.sum(|data| data.checkpoint as u64) < producer.rows
        || partition.fence.largest()? <= Some(late_token)
    {
        sleep(PAUSE).await;
    }
    let refusal = partition.commit(late_token, 0, 1_000).err().ok_or("the late commit was accepted")?;
    println!("bert's old commit arrives: {refusal}");
    bert.stop().await;
    cleo.stop().await;
    cluster.shutdown().await;

    let revenue = table.sum(|data| data.revenue);
    if revenue != producer.revenue {
        return Err(format!("the revenue is {revenue}, but should be {}", producer.revenue).into());
    }
    println!("each of the {} rows has counted once: the revenue is {revenue}", producer.rows);
    Ok(())
}

pub(crate) fn main() -> MainResult<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(Duration::from_secs(120), run()).await? })
}

#[cfg(test)]
#[tokio::test]
async fn late_commit_after_the_first_read_is_refused() -> MainResult<()> {
    use futures_util::FutureExt as _;

    let cluster = TestCluster::start_with_ttl_max(1, Duration::from_secs(60)).await?;
    let client = cluster.client("anna").await?;
    let worker = client.shards("payments", 1).ttl(Duration::from_secs(60)).join().await?;
    let shard = worker.next().await?.ok_or("the worker has left")?;

    let table = Table::new();
    let partition = table.partition(0);
    let old_token = Token::new(1);
    partition.data().amounts.push(5);
    partition.open(old_token)?;

    // The new owner runs until its first await: it has read the row, and has not committed it.
    let mut consumer = std::pin::pin!(consume(Arc::new(shard), table.clone()));
    assert!(consumer.as_mut().now_or_never().is_none());
    assert!(matches!(partition.commit(old_token, 1, 5), Err(FenceError::Stale { .. })));

    while partition.data().checkpoint == 0 {
        assert!(tokio::time::timeout(PAUSE, consumer.as_mut()).await.is_err());
    }
    assert_eq!(partition.data().revenue, 5);
    Ok(())
}
