//! Rule L12: no restart and no ordinary command gives a second cluster.

use leasehold::chaos::NemesisOp;

use super::{
    harness::{Fleet, Storage, TTL_MAX, tell},
    hints::init,
};
use crate::S;

/// Starts agents, of which the first ones are the founders.
async fn found(fleet: &Fleet, founders: usize, agents: usize) -> leasehold::members::ClusterId {
    (0..agents).for_each(|agent| fleet.set_founders(agent, 0..founders));
    fleet.start(0..agents);
    let cluster = fleet.settled().await;

    // The joiners have all the votes that they will get.
    fleet.sleep(8 * S).await;
    cluster
}

pub(super) async fn founders_restart_behind_a_cut(fleet: &Fleet, founders: usize) {
    let agents = 2 * founders + 1;
    let cluster = found(fleet, founders, agents).await;

    fleet.partition(&Vec::from_iter(0..founders), &Vec::from_iter(founders..agents));
    fleet.start(0..founders);
    let _ = fleet.ready(0).await;
    fleet.sleep(TTL_MAX).await;

    fleet.apply(NemesisOp::HealAll);
    assert_ne!(fleet.settled().await, cluster);
}

#[test]
fn joiners_follow_founders_in_memory_to_their_next_cluster() {
    for founders in [1, 2] {
        tell(Storage::Memory, async |fleet| founders_restart_behind_a_cut(fleet, founders).await);
    }
}

#[test]
fn durable_joiners_follow_a_founder_in_memory_to_its_next_cluster() {
    tell(Storage::Disks, async |fleet| {
        fleet.keep_in_memory(0);
        founders_restart_behind_a_cut(fleet, 1).await;
    });
}

#[test]
fn only_founder_in_memory_is_the_only_voter_and_does_not_leave() {
    tell(Storage::Memory, async |fleet| {
        found(fleet, 1, 3).await;
        assert_eq!(fleet.voters(1), [0]);

        let leaving = fleet.ready(0).await.leave().await.unwrap_err().to_string();
        assert!(leaving.contains("founder"), "{leaving}");
        assert_eq!(fleet.voters(1), [0]);
    });
}

pub(super) async fn founder_returns_with_a_new_disk(fleet: &Fleet) {
    let cluster = found(fleet, 1, 3).await;
    assert_eq!(fleet.voters(1), [0, 1, 2]);

    fleet.wipe([0]);
    fleet.start([0]);
    assert_eq!(fleet.settled().await, cluster);
    fleet.assert_leases_kept(&[1, 2]);
}

#[test]
fn new_cluster_of_a_founder_gives_way_to_the_working_one() {
    tell(Storage::Disks, founder_returns_with_a_new_disk);
}

#[test]
fn two_founders_with_new_disks_both_give_way() {
    tell(Storage::Disks, async |fleet| {
        let cluster = found(fleet, 2, 5).await;
        fleet.wipe(0..2);
        fleet.partition(&[0, 1], &[2, 3, 4]);
        fleet.start(0..2);
        let waits =
            |agent| fleet.handle(agent)?.waiting_for().filter(|it| it.contains("a new cluster waits"));
        fleet.until(10 * S, "the founders form a cluster", || waits(0).is_some()).await;

        fleet.apply(NemesisOp::HealAll);
        assert_eq!(fleet.settled().await, cluster);
    });
}

#[test]
fn founder_that_was_removed_meanwhile_gives_way_too() {
    tell(Storage::Disks, async |fleet| {
        let cluster = found(fleet, 1, 4).await;
        fleet.wipe([0]);
        let members = || fleet.agent(1).unwrap().status().members.len();
        fleet.until(30 * S, "the founder is removed", || members() == 3).await;

        fleet.sleep(fleet.random_duration(S, 6 * S)).await;
        fleet.start([0]);
        assert_eq!(fleet.settled().await, cluster);
    });
}

pub(super) async fn init_beside_silent_agents(fleet: &Fleet) {
    (0..4).for_each(|agent| fleet.set_discovery(agent, None));
    fleet.start(0..3);
    let cluster = init(fleet, 0).await.unwrap();
    fleet.settled().await;

    fleet.partition(&[0, 1, 2], &[3]);
    fleet.start([3]);
    let refusal = init(fleet, 3).await;
    fleet.sleep(2 * TTL_MAX).await;
    let refusal = refusal.unwrap_err().to_string();
    assert!(refusal.contains("agent-0"), "{refusal}");

    fleet.apply(NemesisOp::HealAll);
    assert_eq!(fleet.settled().await, cluster);
}

#[test]
fn init_forms_no_cluster_while_a_listed_agent_is_silent() {
    tell(Storage::Memory, init_beside_silent_agents);
}

#[test]
fn only_member_waits_for_the_silent_founders_in_its_settings() {
    tell(Storage::Disks, async |fleet| {
        fleet.set_founders(3, [3]);
        fleet.start([3]);
        fleet.settled().await;
        fleet.apply(NemesisOp::Crash(3));

        fleet.set_founders(3, 0..3);
        fleet.start([3]);
        fleet.sleep(20 * S).await;
        let wait = fleet.handle(3).unwrap().waiting_for().unwrap();
        assert!(wait.contains("only member") && wait.contains("agent-0"), "{wait}");
    });
}

/// DNS drops each agent that has ended. So the agents in memory know nothing of the others.
pub(super) async fn disks_return_after_a_cluster_in_memory(fleet: &Fleet) {
    (3..6).for_each(|agent| fleet.keep_in_memory(agent));
    for agent in 0..6 {
        fleet.configure(agent, |builder| builder.ttl_max(TTL_MAX).voters_max(3));
    }
    fleet.start(0..3);
    fleet.settled().await;

    // This directory knows of no member in memory, so it must not vouch that there were none.
    fleet.apply(NemesisOp::Crash(2));
    fleet.sleep(2 * S).await;
    fleet.start(3..6);
    let cluster = fleet.settled().await;
    fleet.sleep(S).await;

    (0..6).for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
    fleet.start(3..6);
    assert_ne!(fleet.settled().await, cluster);

    (3..6).for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
    fleet.start(0..3);
    assert_eq!(fleet.settled().await, cluster);
}

#[test]
fn tokens_never_go_back_when_durable_agents_return() {
    tell(Storage::Disks, disks_return_after_a_cluster_in_memory);
}

#[test]
fn fleet_of_durable_agents_restarts_without_the_bootstrap_wait() {
    tell(Storage::Disks, async |fleet| {
        (0..3).for_each(|agent| fleet.configure(agent, |builder| builder.ttl_max(20 * S)));
        fleet.start(0..3);
        let cluster = fleet.settled().await;

        (0..3).for_each(|agent| fleet.apply(NemesisOp::Crash(agent)));
        fleet.start(0..3);
        assert_eq!(fleet.settled_within(10 * S).await, cluster);
    });
}
