//! A rollout that begins during the bootstrap wait, and goes on whenever the new replica allows it.

use std::time::Duration;

use super::harness::{Fleet, Storage, tell};
use crate::S;

/// Longer than the time after which a replica without a leader lets a rollout go on.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(25);

fn allows_rollout(fleet: &Fleet, agent: usize) -> bool {
    fleet.handle(agent).is_some_and(|agent| agent.allows_rollout())
}

/// Replaces the first three replicas, which vote.
async fn roll_out_across_the_end_of_the_wait(fleet: &Fleet, replicas: usize) {
    (0..replicas + 3).for_each(|agent| fleet.configure(agent, |builder| builder.ttl_max(BOOTSTRAP_WAIT)));
    fleet.start(0..replicas);
    let all_pass = || (0..replicas).all(|agent| allows_rollout(fleet, agent));
    fleet.until(8 * S, "the replicas of the bootstrap pass", all_pass).await;
    assert_eq!(fleet.probe(0).await, None, "the wait was cut short");

    for old in 0..3 {
        let new = replicas + old;
        fleet.start([new]);
        fleet.until(BOOTSTRAP_WAIT + 10 * S, "the new replica passes", || allows_rollout(fleet, new)).await;
        assert_eq!(fleet.handle(new).unwrap().waiting_for(), None, "replica {new} has not joined");
        fleet.stop([old]);
    }

    fleet.stopped().await;
    fleet.settled_within(5 * S).await;
    fleet.assert_nothing_lost().await;
}

/// One of the four takes part without a vote.
#[test]
fn only_replicas_of_the_bootstrap_pass_during_its_wait() {
    tell(Storage::Memory, async |fleet| roll_out_across_the_end_of_the_wait(fleet, 4).await);
}

/// Most of the hosts in a sample hear no leader yet.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn later_replica_of_a_large_fleet_waits_until_it_has_joined() {
    tell(Storage::Memory, async |fleet| roll_out_across_the_end_of_the_wait(fleet, 30).await);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn founder_passes_during_the_wait_unless_it_has_restarted() {
    tell(Storage::Memory, async |fleet| {
        for agent in 0..3 {
            fleet.configure(agent, |builder| builder.ttl_max(BOOTSTRAP_WAIT));
            fleet.set_founders(agent, 0..3);
        }
        fleet.start(0..3);
        fleet.until(8 * S, "the founders pass", || (0..3).all(|agent| allows_rollout(fleet, agent))).await;
        fleet.sleep(2 * S).await;

        fleet.start([2]);
        fleet.until(BOOTSTRAP_WAIT + 10 * S, "the founder passes again", || allows_rollout(fleet, 2)).await;
        assert_eq!(fleet.handle(2).unwrap().waiting_for(), None);
    });
}
