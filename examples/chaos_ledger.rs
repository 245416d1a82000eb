//! A service on tokio, and its tests in the simulation. `main` and the tests run the same function, `serve`.
//!
//! Each replica takes orders, and one replica at a time books them in a ledger with consecutive numbers.
//!
//! ```sh
//! cargo run --example chaos_ledger --features chaos   # three replicas, in real time
//! cargo test --example chaos_ledger --features chaos  # the same replicas, paused and killed in simulated time
//! ```
//!
//! To see the report of a failure, remove the fence from `Ledger::count` or from `Ledger::append`, and run the tests.

#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "an example prints what it does, and uses tokio"
)]

use std::{error::Error, sync::Arc, time::Duration};

use leasehold::{Access, Agent, Fence, RaftLease, Token, WriteLease, chaos::note, test_cluster::TestCluster};
use tokio::{
    sync::{Mutex, mpsc},
    task::JoinSet,
    time::{interval, sleep, timeout},
};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const TTL: Duration = Duration::from_secs(2);
const ORDER_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const LEDGER_LATENCY: Duration = Duration::from_millis(5);
const LEDGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Stands for a database. Its notes appear in the report of a failed simulation.
struct Ledger {
    fence: Fence,
    lines: Mutex<Vec<(usize, String)>>,
}

impl Ledger {
    fn new() -> Arc<Self> {
        Arc::new(Self { fence: Fence::in_memory(), lines: Mutex::default() })
    }

    /// Stores the token before it reads. Otherwise a line of the last holder could still arrive after the read.
    async fn count(&self, token: Token) -> Result<usize> {
        sleep(LEDGER_LATENCY).await;
        let lines = self.lines.lock().await;
        self.fence.admit(token)?;
        note(format!("counts {} lines", lines.len()));
        Ok(lines.len())
    }

    /// Rejects an old token in the same step as the write.
    async fn append(&self, token: Token, number: usize, order: String) -> Result<()> {
        sleep(LEDGER_LATENCY).await;
        let mut lines = self.lines.lock().await;
        note(format!("sends line {number} with token {token}"));
        Ok(self.fence.admit_then(token, || lines.push((number, order)))?)
    }
}

/// One replica. Dropping the future ends its tasks.
async fn serve(agent: Agent, ledger: Arc<Ledger>) -> Result<()> {
    let access = Access::read_write(WriteLease::Raft(RaftLease::new(&agent, "ledger")?.ttl(TTL)));
    let (sender, mut orders) = mpsc::channel(1);

    let mut tasks = JoinSet::new();
    tasks.spawn(take_orders(agent.name().to_string(), sender));
    tasks.spawn(async move {
        while let Err(error) = book_orders(&access, &ledger, &mut orders).await {
            tracing::warn!(%error, "this replica has stopped booking, and will try again");
            sleep(RETRY_DELAY).await;
        }
    });
    tasks.join_all().await;
    Ok(())
}

/// Stands for the requests of customers.
async fn take_orders(replica: String, orders: mpsc::Sender<String>) {
    let mut ticks = interval(ORDER_INTERVAL);
    while orders.send(format!("an order at {replica}")).await.is_ok() {
        ticks.tick().await;
    }
}

/// Waits for the lease, and books orders until the first error. That order isn't sent again, because it may have been booked.
async fn book_orders(access: &Access, ledger: &Ledger, orders: &mut mpsc::Receiver<String>) -> Result<()> {
    let guard = access.write_when_free().await?;
    let token = guard.token().ok_or("the provider of the lease has no tokens")?;
    let mut number = timeout(LEDGER_TIMEOUT, ledger.count(token)).await??;

    while let Some(order) = orders.recv().await {
        guard.check()?;
        timeout(LEDGER_TIMEOUT, ledger.append(token, number, order)).await??;
        number += 1;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let cluster = TestCluster::start(3).await?;
    let ledger = Ledger::new();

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
mod tests {
    use leasehold::chaos::{Failure, Fault, FaultPlan, Report, ScheduledFault, Sim, run_seeds};

    use super::*;

    /// Runs a replica on each agent until the faults are over. Returns the numbers in the ledger.
    async fn workload(sim: Sim) -> Vec<usize> {
        let ledger = Ledger::new();
        for index in 0..sim.agents() {
            let ledger = ledger.clone();
            sim.respawn_on(index, move |agent| {
                let replica = serve(agent, ledger.clone());
                async { replica.await.unwrap() }
            });
        }
        sim.healed().await;
        ledger.lines.lock().await.iter().map(|(number, _)| *number).collect()
    }

    fn simulate(seed: u64, faults: FaultPlan) -> std::result::Result<Report<Vec<usize>>, Box<Failure>> {
        let sim = Sim::builder().seed(seed).faults(faults).fault_time(Duration::from_secs(20));
        sim.workload(workload)
            .check(|run| match run.value.iter().enumerate().find(|(place, number)| place != *number) {
                Some((place, number)) => Err(format!("line {place} has the number {number}")),
                None if run.value.is_empty() => Err("no order was booked".to_owned()),
                None => Ok(()),
            })
            .run()
    }

    #[test]
    fn numbers_stay_consecutive_under_faults() {
        run_seeds(0..20, |seed| simulate(seed, FaultPlan::aimed_at_holders())).unwrap();
    }

    #[test]
    fn late_line_between_the_first_read_and_the_first_write_of_a_successor_is_rejected() {
        let pause = ScheduledFault::new(TTL, TTL, Fault::PauseUntilSuccessor);
        let has_that_order = |seed| {
            let run = simulate(seed, FaultPlan::scheduled([pause.clone()])).unwrap();
            Vec::from(run.history.notes).windows(3).any(|notes| {
                let [read, late, write] = notes else { return false };
                let verbs = notes.iter().filter_map(|note| note.text.split(' ').next());
                verbs.eq(["counts", "sends", "sends"])
                    && late.agent != read.agent
                    && write.agent == read.agent
            })
        };
        assert!((0..30).any(has_that_order), "no seed has that order");
    }
}
