//! What a large fleet costs: handshakes at its start and after a failover, and the messages of its leader.
//!
//! With `--nocapture`, each test prints its counts.

use std::time::Duration;

use leasehold::chaos::NemesisOp;

use super::{
    crowd::{Crowd, Source, large_size},
    harness::Storage,
};
use crate::{
    S,
    seeds::{run_seeds, seeds},
};

const HANDSHAKES_PER_MEMBER_MAX: usize = 10;
/// The time in which the shared processor makes one handshake for each member. A learner hears of a new leader that much later.
const WAVE: Duration = Duration::from_millis(1_500);
/// The same at the start.
const WAVE_AT_START: Duration = Duration::from_millis(600);
/// For each agent. If handshakes cost nothing, there are about 22.
const HANDSHAKES_AT_START_MAX: usize = 33;
/// The time over which messages are counted.
const SECONDS: usize = 5;

/// Starts all agents, and waits until the connections of the start are closed. Returns the leader.
async fn settle(crowd: &Crowd) -> usize {
    crowd.start_together().await;
    crowd.all_hold().await;
    crowd.sim.sleep(10 * S).await;
    crowd.leader_except(None).unwrap()
}

fn judge(size: usize, handshakes: usize, per_agent_max: usize, losers: usize) -> Result<(), String> {
    let outcome = format!("{size} agents: {handshakes} handshakes, {losers} lost leases");
    println!("{outcome}");
    if handshakes <= per_agent_max * size && losers == 0 { Ok(()) } else { Err(outcome) }
}

fn check_start(seed: u64) -> Result<(), String> {
    let size = large_size();
    let (handshakes, losers) = Crowd::run(seed, size, Source::Dns, Storage::Memory, async move |crowd| {
        crowd.sim.set_handshake_cost(WAVE_AT_START / u32::try_from(size).unwrap());
        settle(&crowd).await;

        (crowd.sim.count_handshakes(), crowd.losers.borrow().len())
    })?;

    judge(size, handshakes, HANDSHAKES_AT_START_MAX, losers)
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn slow_handshakes_at_the_start_cause_few_further_ones() {
    run_seeds(seeds(1, 3), check_start);
}

fn check_failover(seed: u64) -> Result<(), String> {
    let size = large_size();
    let (handshakes, losers) = Crowd::run(seed, size, Source::Dns, Storage::Memory, async move |crowd| {
        let leader = settle(&crowd).await;
        let before = crowd.sim.count_handshakes();
        crowd.sim.set_handshake_cost(WAVE / u32::try_from(size).unwrap());

        crowd.sim.nemesis(NemesisOp::Pause(leader));
        crowd.sim.sleep(15 * S).await;

        (crowd.sim.count_handshakes() - before, crowd.losers.borrow().len())
    })?;

    judge(size, handshakes, HANDSHAKES_PER_MEMBER_MAX, losers)
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn slow_handshakes_after_a_failover_cause_no_further_ones() {
    run_seeds(seeds(1, 3), check_failover);
}

/// The messages that the leader sends in a second, while it acquires and releases so often.
async fn count_messages(crowd: &Crowd, leader: usize, pairs_per_second: usize) -> usize {
    crowd.sim.take_calls();
    for _ in 0..SECONDS {
        let second = crowd.sim.now() + S;
        for number in 0..pairs_per_second {
            let agent = crowd.sim.agent(leader).unwrap();
            drop(crowd.sim.spawn_on(leader, async move {
                agent.acquire(&format!("job/{number}")).await.unwrap().release().await.unwrap();
            }));
            crowd.sim.sleep(S / u32::try_from(pairs_per_second).unwrap()).await;
        }
        crowd.sim.sleep(second.saturating_sub(crowd.sim.now())).await;
    }

    let calls = crowd.sim.take_calls().into_iter();
    let sent: usize = calls.filter(|((caller, ..), _)| *caller == leader).map(|(_, calls)| calls).sum();
    sent / SECONDS
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn changes_cost_the_leader_of_a_larger_fleet_no_more_messages() {
    let size = large_size();
    let counts = Crowd::run(0, size, Source::Dns, Storage::Memory, async |crowd| {
        let leader = settle(&crowd).await;
        (count_messages(&crowd, leader, 0).await, count_messages(&crowd, leader, 50).await)
    });

    let (idle, busy) = counts.unwrap();
    println!("{size} agents: the leader sends {idle} messages a second, and {busy} at 100 changes a second");
    assert!(idle <= 15 * size + 500);
    assert!(busy <= idle + 5_000);
}
