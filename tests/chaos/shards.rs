//! Workers divide the shards of a group while they come, go, crash and are cut off.
//!
//! `workers.rs` has their programs, and checks at each start that the shard has no other owner. `bad_workers.rs` has programs
//! that crash or fail, `dropped_shards.rs` programs that drop shards, and `situations.rs` single situations.
//!
//! No shard may have two owners or be taken away early, and each shard must be where it belongs in time. Healthy workers must
//! keep their shards beside a worker that crashes in a loop, a worker that fails at every shard, and a shard that fails everywhere.

mod bad_workers;
mod dropped_shards;
mod situations;
mod workers;

use std::{rc::Rc, time::Duration};

use leasehold::chaos::{InjectedBug, NemesisOp, Sim};

use self::workers::{GROUP, TTL, Workers};
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

const FOUNDERS: usize = 3;
/// The machines of the workers. Their agents don't vote, so that a crash causes no election.
const MACHINES: [usize; 2] = [3, 4];
/// The shards are even this long after a worker has come or left, and one ttl later after a crash.
const EVEN_WITHIN: Duration = Duration::from_secs(2);

fn pick<T: Copy>(sim: &Sim, items: &[T]) -> T {
    items[sim.random_below(items.len() as u64) as usize]
}

async fn join(sim: &Sim, workers: &Rc<Workers>) {
    let change = workers.before_change();
    workers.start(pick(sim, &MACHINES));
    workers.assert_fewest_moves(change, EVEN_WITHIN).await;
}

/// The last worker of a machine stays, so that a crash of the other machine leaves one.
async fn leave(sim: &Sim, workers: &Rc<Workers>) {
    let on_machine = workers.on(pick(sim, &MACHINES));
    if on_machine.len() > 1 {
        let change = workers.before_change();
        workers.stop(pick(sim, &on_machine));
        workers.assert_fewest_moves(change, EVEN_WITHIN).await;
    }
}

async fn restart_a_worker(sim: &Sim, workers: &Rc<Workers>) {
    let machine = pick(sim, &MACHINES);
    let stopped = pick(sim, &workers.on(machine));
    let mut of_others = workers.owners();
    of_others.retain(|owner| owner.worker != stopped);
    workers.stop(stopped);
    workers.settle(EVEN_WITHIN).await;
    workers.start(machine);
    workers.settle(EVEN_WITHIN).await;
    let owners = workers.owners();
    assert!(of_others.iter().all(|owner| owners.contains(owner)), "{of_others:?} became {owners:?}");
}

async fn crash(sim: &Sim, workers: &Rc<Workers>) {
    let (machine, change) = (pick(sim, &MACHINES), workers.before_change());
    sim.nemesis(pick(sim, &[NemesisOp::Crash as fn(_) -> _, NemesisOp::PowerLoss])(machine));
    workers.forget(machine);
    workers.assert_fewest_moves(change, TTL + EVEN_WITHIN).await;
    sim.nemesis(NemesisOp::Restart(machine));
    let _ = sim.ready(machine).await;
    workers.start(machine);
    workers.settle(EVEN_WITHIN).await;
}

async fn isolate(sim: &Sim, workers: &Rc<Workers>) {
    let (machine, change) = (pick(sim, &MACHINES), workers.before_change());
    sim.nemesis(NemesisOp::Isolate(machine));
    workers.cut_off(Some(machine));
    workers.assert_fewest_moves(change, TTL + EVEN_WITHIN).await;
    sim.nemesis(NemesisOp::Rejoin(machine));
    workers.cut_off(None);
    // Requests that were sent into the partition must time out first.
    workers.settle(15 * S).await;
}

async fn revoke_presences(sim: &Sim, workers: &Rc<Workers>) {
    let before = workers.owners();
    sim.ready(0).await.revoke(&format!("{GROUP}/shards/workers"), "a test").await.unwrap();
    // A client learns of it at its next renewal.
    sim.sleep(TTL).await;
    workers.settle(EVEN_WITHIN).await;
    assert_eq!(workers.owners(), before, "no shard moves");
}

/// Changes and faults of all machines that overlap. Only the checks at each start apply.
async fn storm(sim: &Sim, workers: &Rc<Workers>) {
    workers.set_calm(false);
    for _ in 0..10 {
        let agent = sim.random_below(sim.agents() as u64) as usize;
        match sim.random_below(7) {
            0 | 1 => workers.start(pick(sim, &MACHINES)),
            2 => workers.on(agent).into_iter().take(1).for_each(|worker| workers.stop(worker)),
            3 => sim.nemesis(NemesisOp::Isolate(agent)),
            4 => sim.nemesis(NemesisOp::Pause(agent)),
            5 => {
                sim.nemesis(NemesisOp::Restart(agent));
                workers.forget(agent);
            }
            _ => heal(sim),
        }
        sim.sleep(sim.random_duration(Duration::ZERO, 1_500 * MS)).await;
    }
    heal(sim);
    workers.start(MACHINES[0]);
    // The last grant of a worker that has died may come late, and then has to expire.
    sim.sleep(2 * TTL).await;
    workers.settle(30 * S).await;
}

fn heal(sim: &Sim) {
    sim.nemesis(NemesisOp::HealAll);
    (0..sim.agents()).for_each(|agent| sim.nemesis(NemesisOp::Resume(agent)));
}

async fn assert_nothing_is_written(sim: &Sim, workers: &Workers) {
    let agent = sim.ready(0).await;
    sim.sleep(S).await;
    let before = (agent.status().applied, workers.owners());
    sim.sleep(2 * TTL).await;
    assert_eq!((agent.status().applied, workers.owners()), before);
}

async fn start_machines(sim: &Sim) {
    for agent in MACHINES {
        sim.nemesis(NemesisOp::Join { agent, learner_only: true });
        let _ = sim.ready(agent).await;
    }
}

async fn script(sim: Sim) {
    start_machines(&sim).await;
    // Some groups have more workers than shards.
    let workers = Workers::new(&sim, pick(&sim, &[13, 2, 24, 7]));
    MACHINES.into_iter().for_each(|machine| workers.start(machine));
    workers.settle(EVEN_WITHIN).await;
    join(&sim, &workers).await;
    assert_nothing_is_written(&sim, &workers).await;
    // Each change once, beginning with another one for each seed.
    for step in 0..6 {
        match (sim.seed() + step) % 6 {
            0 => join(&sim, &workers).await,
            1 => restart_a_worker(&sim, &workers).await,
            2 => revoke_presences(&sim, &workers).await,
            3 => leave(&sim, &workers).await,
            4 => crash(&sim, &workers).await,
            _ => isolate(&sim, &workers).await,
        }
    }
    storm(&sim, &workers).await;
}

/// Panics if a shard has two owners, is taken away early, or isn't where it should be in time.
pub(crate) fn run(seed: u64, bug: Option<InjectedBug>) {
    let mut cluster = Sim::builder().seed(seed).agents(FOUNDERS).spares(MACHINES.len());
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }
    cluster.run(script).unwrap();
}

#[test]
fn shards_have_one_owner_and_become_even_with_the_fewest_moves() {
    run_seeds(seeds(1, 500), |seed| {
        run(seed, None);
        Ok(())
    });
}
