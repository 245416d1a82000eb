//! A service on tokio, and its tests in the simulation. `main` and the tests run the same function, `serve`.
//!
//! Each replica takes orders, and one replica at a time books them in a ledger with consecutive numbers.
//!
//! ```sh
//! cargo run --example chaos_ledger                    # three replicas, in real time
//! cargo test --example chaos_ledger --features chaos  # the same replicas, with faults in simulated time
//! ```
//!
//! To see the report of a failure, remove the fence from `count` or from `append` of the `Database`, and run the tests.

#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "an example prints what it does, and uses tokio"
)]

use std::{error::Error, sync::Arc, time::Duration};

use leasehold::{
    Agent, Fence, Token,
    test_cluster::TestCluster,
    write_leases::{Access, RaftLease, WriteLease},
};
use tokio::{
    sync::{Mutex, mpsc},
    task::JoinSet,
    time::{sleep, timeout},
};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const TTL: Duration = Duration::from_secs(2);
const ORDER_INTERVAL: Duration = Duration::from_millis(250);
/// A replica books this many orders, and then lets the next one book.
const BATCH: usize = 6;
const RETRY_DELAY: Duration = Duration::from_millis(200);
const LEDGER_TIMEOUT: Duration = Duration::from_secs(1);

/// What the service needs from its database. In production, a client for SQL would implement it.
trait Ledger: Send + Sync + 'static {
    fn count(&self, token: Token) -> impl Future<Output = Result<usize>> + Send;
    fn append(&self, token: Token, number: usize, order: String) -> impl Future<Output = Result<()>> + Send;
}

/// Stands for the database. `main` calls it directly, and the tests call it over the simulated network.
struct Database {
    fence: Fence,
    lines: Mutex<Vec<(usize, String)>>,
}

impl Database {
    fn new() -> Arc<Self> {
        Arc::new(Self { fence: Fence::in_memory(), lines: Mutex::default() })
    }
}

impl Ledger for Arc<Database> {
    /// Stores the token before it reads. Otherwise a line of the last holder could still arrive after the read.
    async fn count(&self, token: Token) -> Result<usize> {
        let lines = self.lines.lock().await;
        self.fence.admit(token)?;
        Ok(lines.len())
    }

    /// Rejects an old token in the same step as the write.
    async fn append(&self, token: Token, number: usize, order: String) -> Result<()> {
        let mut lines = self.lines.lock().await;
        Ok(self.fence.admit_then(token, || lines.push((number, order)))?)
    }
}

/// One replica. Dropping the future ends its tasks.
async fn serve(agent: Agent, ledger: impl Ledger) -> Result<()> {
    let access = Access::read_write(WriteLease::Raft(RaftLease::new(&agent, "ledger")?.ttl(TTL))).fenced();
    let (sender, mut orders) = mpsc::channel(1);

    let mut tasks = JoinSet::new();
    tasks.spawn(take_orders(agent.name().to_string(), sender));
    tasks.spawn(async move {
        loop {
            if let Err(error) = book_orders(&access, &ledger, &mut orders).await {
                tracing::warn!(%error, "this replica has stopped booking, and will try again");
            }
            sleep(RETRY_DELAY).await;
        }
    });
    tasks.join_all().await;
    Ok(())
}

/// Stands for the requests of customers.
async fn take_orders(replica: String, orders: mpsc::Sender<String>) {
    while orders.send(format!("an order at {replica}")).await.is_ok() {
        sleep(ORDER_INTERVAL).await;
    }
}

/// Waits for the lease, and books a batch of orders. After an error, the order isn't sent again, because it may have been booked.
async fn book_orders(
    access: &Access,
    ledger: &impl Ledger,
    orders: &mut mpsc::Receiver<String>,
) -> Result<()> {
    let guard = access.write_when_free().await?;
    let token = guard.token().ok_or("the provider of the lease has no tokens")?;
    let first = timeout(LEDGER_TIMEOUT, ledger.count(token)).await??;

    for number in first..first + BATCH {
        let order = orders.recv().await.ok_or("no more orders come")?;
        guard.check()?;
        timeout(LEDGER_TIMEOUT, ledger.append(token, number, order)).await??;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let cluster = TestCluster::start(3).await?;
    let ledger = Database::new();

    // The replicas stop one after the other, and each hands the lease over.
    let mut replicas = JoinSet::new();
    for (index, seconds) in [1, 2, 3].into_iter().enumerate() {
        replicas.spawn(timeout(Duration::from_secs(seconds), serve(cluster.agent(index)?, ledger.clone())));
    }
    replicas.join_all().await.into_iter().flatten().collect::<Result<()>>()?;
    cluster.shutdown().await;

    for (number, order) in ledger.lines.lock().await.iter() {
        println!("{number}: {order}");
    }
    Ok(())
}

#[cfg(test)]
#[cfg(feature = "chaos")]
mod tests {
    use std::collections::BTreeSet;

    use leasehold::chaos::{FaultPlan, Remote, Sim, run_seeds};

    use super::*;

    impl Ledger for Remote<Database> {
        async fn count(&self, token: Token) -> Result<usize> {
            self.call("count", move |database| async move { database.count(token).await }).await?
        }

        async fn append(&self, token: Token, number: usize, order: String) -> Result<()> {
            let what = format!("append line {number} with token {token}");
            self.call(what, move |database| async move { database.append(token, number, order).await })
                .await?
        }
    }

    /// Runs a replica on each agent, and examines the ledger.
    async fn workload(sim: Sim) -> std::result::Result<(), String> {
        let database = Database::new();
        let ledger = sim.remote("the database", database.clone());
        for index in 0..sim.agents() {
            let ledger = ledger.clone();
            sim.respawn_on(index, move |agent| {
                let replica = serve(agent, ledger.clone());
                async { replica.await.unwrap() }
            });
        }

        sim.healed().await;
        let during_faults = database.lines.lock().await.len();
        sim.finished().await;

        let lines = database.lines.lock().await;
        if let Some((place, (number, _))) = lines.iter().enumerate().find(|(place, line)| *place != line.0) {
            return Err(format!("line {place} has the number {number}"));
        }

        // A replica that hangs breaks no other rule.
        let booked: BTreeSet<_> = lines[during_faults..].iter().map(|(_, order)| order).collect();
        if booked.len() < sim.agents() {
            return Err(format!("not every replica books after the faults: {booked:?}"));
        }
        Ok(())
    }

    #[test]
    fn numbers_stay_consecutive_and_every_replica_books_again() {
        let time = Duration::from_secs(20);
        run_seeds(0..20, |seed| {
            let sim = Sim::builder().seed(seed).faults(FaultPlan::aimed_at_holders());
            sim.fault_time(time).calm_time(time).workload(workload).check(|run| run.value.clone()).run()
        })
        .unwrap();
    }
}
