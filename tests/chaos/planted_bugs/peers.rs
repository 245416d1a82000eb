//! A coordinator gives jobs to the workers at all agents. Each job must be paid exactly once.

use std::{
    collections::BTreeSet,
    future::pending,
    sync::{Arc, Mutex},
};

use leasehold::{
    Agent,
    chaos::{Remote, Sim},
};
use tokio::time::{sleep, timeout};

use super::{assert_are_found, cluster};
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

const JOBS: usize = 30;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Bug {
    /// The coordinator takes a job for done although its worker didn't answer.
    SkipsSilentWorker,
    PaymentIsNotIdempotent,
    HangsAfterAnError,
}

type Payments = Mutex<Vec<usize>>;

struct Worker {
    bug: Option<Bug>,
    database: Remote<Payments>,
}

impl Worker {
    async fn pay(self: Arc<Self>, job: usize) -> bool {
        let repeats = self.bug == Some(Bug::PaymentIsNotIdempotent);
        let pay = move |payments: Arc<Payments>| async move {
            let mut payments = payments.lock().unwrap();
            if repeats || !payments.contains(&job) {
                payments.push(job);
            }
        };
        self.database.call(format!("pay {job}"), pay).await.is_ok()
    }

    async fn coordinate(&self, peers: &[Remote<Self>]) {
        let next = |payments: Arc<Payments>| async move {
            payments.lock().unwrap().iter().max().map_or(0, |job| job + 1)
        };
        let Ok(mut job) = self.database.call("next", next).await else { return };

        for peer in peers.iter().cycle() {
            if job == JOBS {
                return pending().await;
            }
            let answer = timeout(S, peer.call(format!("assign {job}"), move |worker| worker.pay(job))).await;
            match (answer, self.bug) {
                (Ok(Ok(true)), _) | (Err(_), Some(Bug::SkipsSilentWorker)) => job += 1,
                (_, Some(Bug::HangsAfterAnError)) => pending().await,
                _ => {}
            }
            sleep(300 * MS).await;
        }
    }

    async fn run(self: Arc<Self>, agent: Agent, peers: Vec<Remote<Self>>) {
        let _ = agent.election("coordinator").unwrap().lead_while("", |_| self.coordinate(&peers)).await;
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let payments = Arc::new(Payments::default());
    let workload = async |sim: Sim| {
        let database = sim.remote("the database", payments.clone());
        let peers: Vec<_> = (0..sim.agents()).map(|index| sim.remote_on(index)).collect();
        for index in 0..sim.agents() {
            let peers = peers.clone();
            let database = database.clone();
            sim.respawn_on(index, move |agent| {
                let worker = Arc::new(Worker { bug, database: database.clone() });
                peers[index].serve(worker.clone());
                worker.run(agent, peers.clone())
            });
        }
        sim.finished().await;
    };
    cluster(seed).calm_time(20 * S).workload(workload).run().unwrap();

    let payments = payments.lock().unwrap();
    let jobs: BTreeSet<_> = payments.iter().collect();
    if payments.len() == JOBS && jobs.len() == JOBS { Ok(()) } else { Err(format!("paid: {payments:?}")) }
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn bugs_between_peers_are_found() {
    let bugs = [Bug::SkipsSilentWorker, Bug::PaymentIsNotIdempotent, Bug::HangsAfterAnError];
    assert_are_found(&bugs, |seed, bug| run(seed, Some(bug)));
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn correct_peers_pass() {
    run_seeds(seeds(3, 200), |seed| run(seed, None));
}
