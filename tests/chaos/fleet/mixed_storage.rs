//! All agents that may vote have data directories, or none has. Learners may be of either kind.

use leasehold::chaos::NemesisOp;

use super::harness::{Fleet, Storage, TTL_MAX, tell};
use crate::S;

fn make_learner(fleet: &Fleet, agent: usize) {
    fleet.configure(agent, |builder| builder.ttl_max(TTL_MAX).learner_only(true));
}

pub(super) async fn add_agents_of_the_other_kind(fleet: &Fleet) {
    fleet.start(0..3);
    let cluster = fleet.settled().await;

    (3..5).for_each(|agent| fleet.keep_in_memory(agent));
    fleet.start(3..5);
    fleet.all_say(&[3, 4], "learner_only").await;

    (3..5).for_each(|agent| make_learner(fleet, agent));
    fleet.start(3..5);
    assert_eq!(fleet.settled().await, cluster);

    (0..5).for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
    fleet.start(0..5);
    assert_eq!(fleet.settled().await, cluster);
}

#[test]
fn agents_in_memory_join_durable_voters_only_as_learners() {
    tell(Storage::Disks, add_agents_of_the_other_kind);
}

#[test]
fn agents_of_both_kinds_form_no_cluster() {
    tell(Storage::Disks, async |fleet| {
        (1..3).for_each(|agent| fleet.keep_in_memory(agent));
        fleet.start(0..3);
        fleet.sleep(2 * TTL_MAX).await;
        fleet.all_say(&[0, 1, 2], "learner_only").await;
    });
}

/// The learner is listed, so the next bootstrap needs its promise.
#[test]
fn durable_learner_follows_voters_in_memory_to_their_next_cluster() {
    tell(Storage::Disks, async |fleet| {
        (0..3).for_each(|agent| fleet.keep_in_memory(agent));
        make_learner(fleet, 3);
        fleet.start(0..4);
        let mut cluster = fleet.settled().await;

        for crashed in [0..3, 0..4] {
            fleet.sleep(2 * S).await;
            crashed.clone().for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
            fleet.start(crashed);
            let next = fleet.settled().await;
            assert_ne!(std::mem::replace(&mut cluster, next), next);
        }
    });
}

#[test]
fn learners_in_memory_hold_up_no_bootstrap_of_durable_agents() {
    tell(Storage::Disks, async |fleet| {
        fleet.keep_in_memory(3);
        make_learner(fleet, 3);
        fleet.start(0..4);
        let cluster = fleet.settled().await;

        (0..3).for_each(|agent| fleet.apply(NemesisOp::Crash(agent)));
        fleet.start(4..7);
        assert_ne!(fleet.settled().await, cluster);
    });
}
