//! Ordinary events of a deployment. Each one once broke a cluster, and an injected bug puts that defect back.

use std::{pin::pin, time::Duration};

use futures_util::future::{Either, select};
use leasehold::chaos::{InjectedBug, NemesisOp, Sim};

use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

const FOUNDERS: usize = 3;
const SPARE: usize = FOUNDERS;
/// No script takes this long, unless it waits for ever.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(90);

/// The bugs that have a script here.
pub(crate) const BUGS: [InjectedBug; 6] = [
    InjectedBug::LostClusterNotNoticed,
    InjectedBug::ReadyWithoutVote,
    InjectedBug::LastStartNotExpired,
    InjectedBug::NewAddressIgnored,
    InjectedBug::DuplicateNameAccepted,
    InjectedBug::MemoryBudgetIgnored,
];

/// Runs the script that finds this bug, with or without the bug.
pub(crate) fn run(seed: u64, bug: InjectedBug, is_injected: bool) -> Result<(), String> {
    let sim = Sim::builder().seed(seed).agents(FOUNDERS).spares(1);
    let sim = if is_injected { sim.inject_bug(bug) } else { sim };
    let report = match bug {
        InjectedBug::LostClusterNotNoticed => sim.in_memory().run(|sim| in_time(sim, restart_a_majority)),
        InjectedBug::ReadyWithoutVote => sim.in_memory().run(|sim| in_time(sim, restart_in_turn)),
        InjectedBug::LastStartNotExpired => sim.run(|sim| in_time(sim, restart_a_holder)),
        InjectedBug::NewAddressIgnored => sim.run(|sim| in_time(sim, change_all_addresses)),
        InjectedBug::DuplicateNameAccepted => {
            sim.in_memory().run(|sim| in_time(sim, bring_back_a_replaced_machine))
        }
        InjectedBug::MemoryBudgetIgnored => {
            sim.snapshot_after(20, 2).run(|sim| in_time(sim, fill_the_memory))
        }
        _ => unreachable!("{bug:?} has no script"),
    };
    let has_ended = report.map_err(|error| format!("{bug:?}: {error}"))?.value;
    if has_ended { Ok(()) } else { Err(format!("{bug:?}: the script waits for ever")) }
}

/// Runs a script with the founders in a random order. Returns whether it has ended in time.
async fn in_time(sim: Sim, script: impl AsyncFn(&Sim, [usize; FOUNDERS])) -> bool {
    let first = sim.random_below(FOUNDERS as u64) as usize;
    let script = pin!(script(&sim, [0, 1, 2].map(|n| (first + n) % FOUNDERS)));
    matches!(select(script, pin!(sim.sleep(SCRIPT_TIMEOUT))).await, Either::Left(_))
}

async fn restart_a_majority(sim: &Sim, [a, b, _]: [usize; FOUNDERS]) {
    sim.nemesis(NemesisOp::Restart(a));
    sim.nemesis(NemesisOp::Restart(b));
    let _ = sim.ready(a).await.acquire("orders.db").await.unwrap();
}

async fn restart_in_turn(sim: &Sim, [a, b, holder]: [usize; FOUNDERS]) {
    let lease = sim.ready(holder).await.acquire("orders.db").await.unwrap();
    for agent in [a, b] {
        sim.nemesis(NemesisOp::Restart(agent));
        let _ = sim.ready(agent).await;
    }
    lease.check().unwrap();
}

/// The ttl is longer than the script may take.
async fn restart_a_holder(sim: &Sim, [holder, next, _]: [usize; FOUNDERS]) {
    let request = sim.ready(holder).await.lease("orders.db").ttl(2 * SCRIPT_TIMEOUT).ends_with_process();
    let old = sim.spawn_on(holder, request.acquire()).await.unwrap().unwrap();
    sim.nemesis(NemesisOp::Crash(holder));
    sim.sleep(sim.random_duration(MS, 2 * S)).await;
    sim.nemesis(NemesisOp::Restart(holder));
    assert!(sim.ready(next).await.acquire("orders.db").await.unwrap().token() > old.token());
}

async fn change_all_addresses(sim: &Sim, [a, b, c]: [usize; FOUNDERS]) {
    sim.nemesis(NemesisOp::SwapAddresses(a, b));
    sim.nemesis(NemesisOp::SwapAddresses(b, c));
    for agent in [a, b, c] {
        sim.nemesis(NemesisOp::Restart(agent));
        sim.sleep(sim.random_duration(MS, S)).await;
    }
    for agent in [a, b, c] {
        let _ = sim.ready(agent).await.acquire("orders.db").await.unwrap();
    }
}

async fn bring_back_a_replaced_machine(sim: &Sim, [old, other, _]: [usize; FOUNDERS]) {
    sim.nemesis(NemesisOp::Isolate(old));
    sim.copy_name(SPARE, old);
    sim.nemesis(NemesisOp::Join { agent: SPARE, learner_only: false });
    let _ = sim.ready(SPARE).await;
    sim.sleep(sim.random_duration(15 * S, 20 * S)).await;
    let members = async || {
        let members = sim.ready(other).await.members().await.unwrap();
        members.iter().map(|member| member.node).collect::<Vec<_>>()
    };
    let before = members().await;
    sim.nemesis(NemesisOp::Rejoin(old));
    for _ in 0..30 {
        sim.sleep(500 * MS).await;
        assert_eq!(members().await, before);
    }
}

/// The budget also holds after changes of the leader, and in tables that were loaded from snapshots.
async fn fill_the_memory(sim: &Sim, agents: [usize; FOUNDERS]) {
    const BUDGET: usize = 1024 * 1024;
    const METADATA: usize = 4_000;
    sim.nemesis(NemesisOp::Join { agent: SPARE, learner_only: true });
    let client = sim.ready(SPARE).await;
    client.set_memory_budget(BUDGET as u64).await.unwrap();
    let mut leases = Vec::new();
    for agent in agents {
        let refusal = loop {
            let request = client.lease(&format!("orders/{}", leases.len())).ttl(2 * SCRIPT_TIMEOUT);
            match request.metadata(vec![0; METADATA]).acquire().await {
                Ok(lease) => leases.push(lease),
                Err(error) => break error.to_string(),
            }
            assert!(leases.len() * METADATA <= BUDGET);
        };
        assert!(refusal.contains("memory budget"), "{refusal}");
        sim.nemesis(NemesisOp::PowerLoss(agent));
        sim.nemesis(NemesisOp::Restart(agent));
        let _ = sim.ready(agent).await;
    }
    leases.pop().unwrap().release().await.unwrap();
    let _ = client.lease("a").metadata(vec![0; METADATA]).acquire().await.unwrap();
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn cluster_survives_the_events_of_a_deployment() {
    run_seeds(seeds(3, 30), |seed| BUGS.into_iter().try_for_each(|bug| run(seed, bug, false)));
}

/// A voter misses the arrival of two more voters, and returns at another address. Then only a learner knows all three.
async fn move_a_voter_that_is_behind(sim: &Sim, [behind, a, b]: [usize; FOUNDERS]) {
    let do_all_move = sim.seed() % 2 == 1;
    let is_learner_behind = sim.seed() % 4 >= 2;
    let [learner, c, d] = [SPARE, SPARE + 1, SPARE + 2];
    sim.nemesis(NemesisOp::Join { agent: learner, learner_only: true });
    let _ = sim.ready(learner).await;
    sim.sleep(S).await;
    sim.nemesis(NemesisOp::Crash(behind));
    for agent in [c, d] {
        sim.nemesis(NemesisOp::Join { agent, learner_only: false });
    }
    let members = |agent: usize| sim.agent(agent).unwrap().status().members;
    while members(learner).len() < 6 {
        sim.sleep(MS).await;
    }
    if is_learner_behind {
        sim.nemesis(NemesisOp::Isolate(learner));
    }
    let voters = |agent: usize| members(agent).iter().filter(|member| member.voter).count();
    while voters(a) < 5 {
        sim.sleep(S).await;
    }
    sim.sleep(S).await;
    assert_eq!(voters(learner), if is_learner_behind { 3 } else { 5 });
    for agent in [a, b] {
        sim.nemesis(NemesisOp::Crash(agent));
    }
    sim.nemesis(NemesisOp::Rejoin(learner));
    let moving: &[usize] = if do_all_move { &[behind, c, d] } else { &[behind] };
    for (&agent, free_address) in moving.iter().zip(SPARE + 3..) {
        sim.nemesis(NemesisOp::SwapAddresses(agent, free_address));
        sim.nemesis(NemesisOp::Restart(agent));
    }
    let _ = sim.ready(behind).await.acquire("orders.db").await.unwrap();
}

#[test]
fn voter_that_has_moved_finds_the_voters_that_joined_in_its_absence() {
    run_seeds(seeds(1, 40), |seed| {
        let sim = Sim::builder().seed(seed).agents(FOUNDERS).spares(6).voters_max(5);
        let report = sim.run(|sim| in_time(sim, move_a_voter_that_is_behind));
        if report.map_err(|error| error.to_string())?.value {
            Ok(())
        } else {
            Err("the script waits for ever".to_owned())
        }
    });
}
