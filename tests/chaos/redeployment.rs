//! Clusters without data directories survive redeployment: every order and pace of restarts, gentle or not.

use std::{rc::Rc, time::Duration};

use futures_util::future::{Either, select};
use leasehold::{
    Agent,
    chaos::{InjectedBug, NemesisOp, Sim, SimBuilder},
    errors::LossReason,
};

use crate::{MS, S, random_script::LeaseObserver, seeds::seeds};

const FOUNDERS: usize = 3;
/// An agent that joins, and is never restarted. It stands for the clients.
const CLIENT: usize = FOUNDERS;
/// There must be a leader this long after the last start.
const LEADER_WITHIN: Duration = Duration::from_secs(10);
/// A new cluster grants nothing for 10 s, by the slowest clock, and then needs a moment.
const GRANT_WITHIN: Duration = Duration::from_millis(10_000 + 10_300);

fn sim(seed: u64) -> SimBuilder {
    Sim::builder().seed(seed).agents(FOUNDERS).spares(1).in_memory()
}

/// The agent that stands for the clients, when it is ready.
async fn client(sim: &Sim) -> Agent {
    sim.nemesis(NemesisOp::Join { agent: CLIENT, learner_only: true });
    sim.ready(CLIENT).await
}

/// Ends an agent, with SIGTERM or SIGKILL, and starts it again.
async fn restart(sim: &Sim, agent: usize, is_gentle: bool) {
    if is_gentle && let Some(handle) = sim.agent(agent) {
        handle.shutdown().await;
    }
    sim.nemesis(NemesisOp::Restart(agent));
}

/// Waits until all founders are ready, and the cluster grants a lease. Returns the time since `from`.
async fn time_to_grant(sim: &Sim, from: Duration) -> Duration {
    for agent in 0..FOUNDERS {
        let _ = sim.ready(agent).await;
    }
    sim.ready(0).await.acquire("after.db").await.unwrap().release().await.unwrap();
    sim.now() - from
}

#[test]
fn leases_survive_when_each_agent_restarts_after_the_one_before_is_ready() {
    for seed in seeds(1, 4) {
        let script = async |sim: Sim| {
            let client = client(&sim).await;
            let lease = client.acquire("orders.db").await.unwrap();
            let cluster = client.status().cluster;
            for agent in (0..FOUNDERS).chain(0..FOUNDERS) {
                restart(&sim, agent, seed % 2 == 0).await;
                let started = sim.now();
                assert_eq!(sim.ready(agent).await.status().cluster, cluster);
                let took = sim.now() - started;
                assert!(took < LEADER_WITHIN, "{took:?}");
                lease.check().unwrap();
            }
            assert_eq!(client.holder("orders.db").await.unwrap().unwrap().token, lease.token());
        };
        sim(seed).run(script).unwrap();
    }
}

#[test]
fn cluster_forms_anew_when_two_of_three_agents_are_killed() {
    for seed in seeds(1, 4) {
        let script = async |sim: Sim| {
            let survivor = (seed % 3) as usize;
            let handle = sim.ready(survivor).await;
            let lease = handle.acquire("orders.db").await.unwrap();
            let killed = || (0..FOUNDERS).filter(|agent| *agent != survivor);
            killed().for_each(|agent| sim.nemesis(NemesisOp::Crash(agent)));
            sim.sleep(sim.random_duration(Duration::ZERO, S)).await;
            killed().for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
            let took = time_to_grant(&sim, sim.now()).await;
            assert!(took < GRANT_WITHIN, "{took:?}");
            assert_eq!(lease.check().unwrap_err().reason, LossReason::ClusterLost);
            // The old handle of the agent that was never restarted still works.
            assert!(handle.acquire("orders.db").await.unwrap().token() > lease.token());
        };
        sim(seed).run(script).unwrap();
    }
}

/// Acquires the same lease again and again, until the agent's process ends. Then it continues with the next process.
async fn compete(sim: Sim, agent: usize, observer: LeaseObserver) {
    loop {
        let handle = sim.ready(agent).await;
        let (client_sim, observer) = (sim.clone(), observer.clone());
        let client = async move {
            loop {
                let request = handle.lease("orders.db").wait_at_most(5 * S);
                if let Ok(lease) = request.acquire().await {
                    let lease = Rc::new(lease);
                    observer.add(&client_sim, agent, &lease);
                    let hold = client_sim.sleep(client_sim.random_duration(MS, 15 * S));
                    select(std::pin::pin!(lease.lost()), std::pin::pin!(hold)).await;
                }
                client_sim.sleep(client_sim.random_duration(MS, S)).await;
            }
        };
        let _: Result<(), _> = sim.spawn_on(agent, client).await;
        sim.sleep(100 * MS).await;
    }
}

async fn redeploy_at_random_pace(sim: Sim) -> Result<(), String> {
    let _ = client(&sim).await;
    let observer = LeaseObserver::default();
    let competing = (0..=FOUNDERS).map(|agent| Box::pin(compete(sim.clone(), agent, observer.clone())));
    let competing = futures_util::future::join_all(competing);
    let watching = async {
        loop {
            observer.check();
            sim.sleep(20 * MS).await;
        }
    };
    let redeploying = async {
        for _ in 0..3 {
            sim.sleep(sim.random_duration(Duration::ZERO, 20 * S)).await;
            // Then it relies on its lease as long as its clock allows.
            if sim.random_below(2) == 0 {
                sim.nemesis(NemesisOp::Isolate(CLIENT));
            }
            let pace = [Duration::ZERO, 300 * MS, S, 3 * S, 8 * S][sim.random_below(5) as usize];
            let first = sim.random_below(FOUNDERS as u64) as usize;
            let count = 1 + sim.random_below(FOUNDERS as u64) as usize;
            for agent in (0..count).map(|n| (first + n) % FOUNDERS) {
                restart(&sim, agent, sim.random_below(2) == 0).await;
                sim.sleep(pace).await;
            }
            let took = time_to_grant(&sim, sim.now()).await;
            sim.nemesis(NemesisOp::Rejoin(CLIENT));
            if took > GRANT_WITHIN {
                return Err(format!(
                    "{count} agents were restarted every {pace:?}: {took:?} until the next grant"
                ));
            }
        }
        Ok(())
    };
    let (competing, watching) = (std::pin::pin!(competing), std::pin::pin!(watching));
    let redeploying = std::pin::pin!(redeploying);
    match select(redeploying, select(competing, watching)).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => unreachable!("this never ends"),
    }
}

/// Runs a seed, with or without a bug. Panics if two agents hold a lease, or a token is not larger than those before.
pub(crate) fn run(seed: u64, bug: Option<InjectedBug>) -> Result<(), String> {
    let sim = match bug {
        Some(bug) => sim(seed).inject_bug(bug),
        None => sim(seed),
    };
    sim.run(redeploy_at_random_pace).map_err(|error| error.to_string())?.value
}
