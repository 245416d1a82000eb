//! Leases that end with their process: they end soon after a crash, and never while the process lives.

use std::{future::pending, sync::Arc, time::Duration};

use leasehold::{
    Agent, ClusterHandle,
    chaos::{
        DiskFault, Failure, Fault, FaultPlan, InjectedBug, NemesisOp, Report, ScheduledFault, Sim, Target,
    },
    leases::{LeaseRequest, Mode},
    settings::Timing,
};

use crate::{
    MS, S,
    cluster::find_leader,
    seeds::{run_seeds, seeds},
};

pub(crate) const BUGS: [InjectedBug; 2] = [InjectedBug::LivingWillExecuted, InjectedBug::WillNamesNode];

const NAME: &str = "db";
const AGENTS: usize = 3;
const FAULT_TIME: Duration = Duration::from_secs(20);
/// No such ttl passes in a story.
const LONG: Duration = Duration::from_secs(40);

fn request(cluster: &ClusterHandle, name: &str) -> LeaseRequest {
    cluster.lease(name).ttl(LONG).ends_with_process()
}

/// Returns when the agent's process holds the name, which it then does until it ends.
async fn hold(sim: &Sim, agent: usize) {
    let handle = sim.ready(agent).await;
    let (granted, grant) = tokio::sync::oneshot::channel();
    drop(sim.spawn_on(agent, async move {
        let _lease = request(&handle, NAME).acquire().await.unwrap();
        granted.send(()).unwrap();
        pending::<()>().await;
    }));
    grant.await.unwrap();
}

async fn time_to_grant(sim: &Sim, agent: usize) -> Duration {
    let began = sim.now();
    let _lease = sim.ready(agent).await.acquire(NAME).await.unwrap();
    sim.now() - began
}

#[test]
fn name_is_free_soon_after_a_crash_beside_an_agent_also_if_the_leader_crashes() {
    run_seeds(seeds(2, 100), |seed| {
        let is_leader = seed % 2 == 1;
        let run = Sim::builder().seed(seed).agents(AGENTS).run(async |sim| {
            let holder = (find_leader(&sim).await + usize::from(!is_leader)) % AGENTS;
            sim.share_wills((holder + 1) % AGENTS, holder);
            hold(&sim, holder).await;

            sim.nemesis(NemesisOp::Crash(holder));
            time_to_grant(&sim, (holder + 2) % AGENTS).await
        });
        let took = run.unwrap().value;
        let limit = if is_leader { 2 * S } else { 50 * MS };
        if took < limit { Ok(()) } else { Err(format!("{took:?}")) }
    });
}

#[test]
fn other_machine_frees_nothing_and_the_successor_does() {
    let mut timing = Timing::default();
    timing.ttl_max_default = LONG;
    let run = Sim::builder().agents(AGENTS).in_memory().timing(timing).run(async |sim| {
        hold(&sim, 0).await;
        sim.nemesis(NemesisOp::Crash(0));
        sim.sleep(5 * S).await;
        assert!(sim.ready(1).await.holder(NAME).await.unwrap().is_some());

        sim.nemesis(NemesisOp::Restart(0));
        sim.ready(0).await.try_acquire(NAME).await.map(drop)
    });
    run.unwrap().value.unwrap();
}

/// The leader has taken the executor's request, and crashes before its entry has reached anybody.
#[test]
fn restarted_voter_is_ready_before_an_election_timeout() {
    let run = Sim::builder().agents(AGENTS).run(async |sim| {
        let follower = (find_leader(&sim).await + 1) % AGENTS;
        drop(sim.ready(follower).await);
        // In the first moments of a cluster, a restart takes longer.
        sim.sleep(2 * S).await;
        sim.nemesis(NemesisOp::Crash(follower));

        let began = sim.now();
        sim.nemesis(NemesisOp::Restart(follower));
        drop(sim.ready(follower).await);
        let took = sim.now() - began;
        assert!(took < Timing::default().election_timeout_max, "{took:?}");
    });
    run.unwrap();
}

#[test]
fn election_does_not_lose_an_execution() {
    run_seeds(seeds(2, 100), |seed| {
        let run = Sim::builder().seed(seed).agents(5).run(async |sim| {
            let leader = find_leader(&sim).await;
            let [holder, executor] = [1, 2].map(|offset| (leader + offset) % 5);
            sim.share_wills(executor, holder);
            hold(&sim, holder).await;

            sim.nemesis(NemesisOp::Crash(holder));
            sim.sleep(MS / 4 * (seed % 40) as u32).await;
            sim.nemesis(NemesisOp::Crash(leader));
            time_to_grant(&sim, executor).await
        });
        let took = run.unwrap().value;
        if took < 3 * S { Ok(()) } else { Err(format!("{took:?}")) }
    });
}

#[test]
fn acquire_that_is_committed_after_the_crash_ends_too() {
    let run = Sim::builder().agents(AGENTS).run(async |sim| {
        let leader = find_leader(&sim).await;
        let holder = (leader + 1) % AGENTS;
        sim.share_wills(leader, holder);
        (0..AGENTS).for_each(|agent| sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Slow(100) }));

        let handle = sim.ready(holder).await;
        drop(sim.spawn_on(holder, async move { request(&handle, NAME).acquire().await.map(drop) }));
        sim.sleep(10 * MS).await;
        sim.nemesis(NemesisOp::Crash(holder));
        time_to_grant(&sim, leader).await
    });
    let report = run.unwrap();
    assert!(report.value < 3 * S, "{:?}", report.value);
    assert_eq!(
        report
            .history
            .changes()
            .filter(|(_, _, changed)| changed.change.kind.name().is_some())
            .count()
            .min(3),
        3
    );
}

/// Holds the common name for a while. Its own name it gets at once, also right after a restart.
async fn take_turns(sim: Sim, agent: usize, handle: Agent) {
    let mut held = Vec::new();
    for name in [&format!("own-{agent}"), NAME] {
        let Ok(lease) = request(&handle, name).ttl(3 * S).acquire().await else { return };
        let lease = Arc::new(lease);
        held.push((sim.record_tenure(agent, &lease, Mode::Exclusive), lease));
    }

    sim.sleep(sim.random_duration(100 * MS, 4 * S)).await;
    for (tenure, lease) in held {
        sim.record_release(tenure);
        let _ = lease.release_shared().await;
    }
}

fn faults(seed: u64) -> FaultPlan {
    if seed % 2 == 1 {
        return FaultPlan::swarm();
    }
    FaultPlan::scheduled((0..AGENTS).flat_map(|agent| {
        let at = 2 * S + 6 * S * agent as u32;
        [
            ScheduledFault::new(at, 100 * MS, Fault::Crash(Target::Agent(agent))),
            ScheduledFault::new(at + 3 * S, S, Fault::Pause(Target::Agent(agent))),
        ]
    }))
}

pub(crate) fn run(seed: u64, bug: Option<InjectedBug>) -> Result<Report<()>, Box<Failure>> {
    let mut cluster = Sim::builder().seed(seed).agents(AGENTS).faults(faults(seed)).fault_time(FAULT_TIME);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }

    let workload = async |sim: Sim| {
        // The third agent is alone on its machine, so its successor is its executor.
        sim.share_wills(1, 0);
        for agent in 0..AGENTS {
            let client_sim = sim.clone();
            sim.respawn_on(agent, move |handle| take_turns(client_sim.clone(), agent, handle));
        }
        sim.healed().await;
    };
    cluster.workload(workload).run()
}

#[test]
fn leases_that_end_with_their_process_keep_all_rules() {
    run_seeds(seeds(2, 400), |seed| run(seed, None).map(drop).map_err(|failure| failure.to_string()));
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn checkers_find_the_bugs_of_an_executor() {
    let ends_early = |failure: Box<Failure>| failure.violations.iter().any(|found| found.rule == "L4");
    for bug in BUGS {
        assert!((0..10).any(|seed| run(seed, Some(bug)).is_err_and(ends_early)), "{bug:?} is not found");
    }
}
