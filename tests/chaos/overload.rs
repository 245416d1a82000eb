//! Rule L11 while clients ask for far more than the agents can do.
//!
//! With `FaultPlan::overload`, each message takes an agent time, and 2,300 tasks of other clients ask for all that they can
//! get. The check is that of `lasting.rs`.

use futures_util::future::join_all;
use leasehold::{
    Client,
    chaos::{DiskFault, Failure, FaultPlan, InjectedBug, NemesisOp, Report, Sim, workload},
    events::ChangeKind,
};

use crate::{
    S,
    cluster::find_leader,
    seeds::{run_seeds, seeds},
};

pub(crate) fn run(seed: u64, bug: Option<InjectedBug>) -> Result<Report<()>, Box<Failure>> {
    let mut cluster =
        workload::cluster(seed, 3, FaultPlan::overload()).snapshot_after(20_000, 2_000).fault_time(25 * S);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }
    cluster.workload(workload::overload).run()
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn progress_goes_on_in_an_overload() {
    run_seeds(seeds(2, 200), |seed| {
        let history =
            run(seed, None).map_err(|failure| format!("{failure}\n{:?}", failure.history.lasting))?.history;
        let is_of_flood = |kind: &ChangeKind| matches!(kind, ChangeKind::Granted { name, .. } if name.as_str().starts_with("flood"));
        let grants = history.changes().filter(|(_, _, changed)| is_of_flood(&changed.change.kind)).count();
        assert!(grants > 500, "the flood got only {grants} leases");
        Ok(())
    });
}

/// It connects from the spare machine, so it reaches all agents.
async fn client_of(sim: &Sim, name: &str, agents: &[usize]) -> Client {
    let addresses = join_all(agents.iter().map(async |agent| sim.ready(*agent).await.status().address)).await;
    sim.client(3, name).agents(addresses).connect().await.unwrap()
}

/// Lets clients ask this agent for more names than it works on at a time.
async fn flood(sim: &Sim, agent: usize) {
    for flooder in 0..12 {
        let client = client_of(sim, &format!("flooder-{flooder}"), &[agent]).await;
        for number in 0..64 {
            let (client, name) = (client.clone(), format!("{flooder}/{number}"));
            drop(sim.spawn_on(0, async move { drop(client.acquire(&name).await) }));
        }
    }
}

#[test]
fn acquires_without_a_limit_outlast_refusals_that_follow_an_unanswered_batch() {
    let script = async |sim: Sim| {
        let patient = client_of(&sim, "patient", &[0]).await;
        drop(patient.acquire("first").await.unwrap());
        (0..3).for_each(|agent| sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Stall(40 * S) }));
        // More than its share beside the flood, or the agent would not refuse them early.
        let acquires = join_all((0..64).map(|number| {
            let client = patient.clone();
            sim.spawn_on(0, async move { client.acquire(&number.to_string()).await.map(drop) })
        }));
        sim.sleep(3 * S).await;
        flood(&sim, 0).await;
        acquires.await.into_iter().for_each(|result| result.unwrap().unwrap());
    };
    Sim::builder().agents(3).spares(1).run(script).unwrap();
}

#[test]
fn client_leaves_an_agent_that_is_full_because_it_is_cut_off() {
    let script = async |sim: Sim| {
        join_all((0..3).map(|agent| sim.ready(agent))).await;
        let leader = find_leader(&sim).await;
        let follower = (leader + 1) % 3;
        let modest = client_of(&sim, "modest", &[follower, leader]).await;
        for other in [leader, (leader + 2) % 3] {
            sim.nemesis(NemesisOp::Cut { from: follower, to: other });
            sim.nemesis(NemesisOp::Cut { from: other, to: follower });
        }
        flood(&sim, follower).await;
        sim.sleep(S / 10).await;

        // The flood comes in batches, which can leave room for single acquires.
        for number in 0..64 {
            let client = client_of(&sim, &format!("single-{number}"), &[follower]).await;
            drop(sim.spawn_on(0, async move { drop(client.acquire("single").await) }));
        }
        sim.sleep(S / 10).await;

        let began = sim.now();
        let _ = modest.acquire("free").await.unwrap();
        sim.now() - began
    };
    let times = Vec::from_iter(
        (0..8).map(|seed| Sim::builder().seed(seed).agents(3).spares(1).run(script).unwrap().value),
    );
    assert!(times.iter().all(|time| *time < 2 * S), "{times:?}");
}
