//! All agents that may vote have data directories, or none has. Learners may be of either kind.

use std::ops::Range;

use leasehold::{
    chaos::{InjectedBug, NemesisOp},
    members::ClusterId,
};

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

/// Durable voters, and agents in memory that wait outside.
async fn keep_three_agents_out(fleet: &Fleet) -> ClusterId {
    fleet.start(0..3);
    let cluster = fleet.settled().await;

    (3..6).for_each(|agent| fleet.keep_in_memory(agent));
    fleet.start(3..6);
    fleet.all_say(&[3, 4, 5], "learner_only").await;
    cluster
}

async fn stop_and_wait(fleet: &Fleet, agents: Range<usize>) {
    fleet.stop(agents);
    fleet.stopped().await;
}

pub(super) async fn stop_the_durable_voters(fleet: &Fleet) {
    let cluster = keep_three_agents_out(fleet).await;
    stop_and_wait(fleet, 0..3).await;
    fleet.sleep(5 * TTL_MAX).await;

    stop_and_wait(fleet, 3..6).await;
    fleet.start(0..3);
    assert_eq!(fleet.settled().await, cluster);
}

#[test]
fn agents_that_were_kept_out_form_no_cluster_while_the_durable_voters_are_stopped() {
    tell(Storage::Disks, stop_the_durable_voters);
    let report = super::run_story_of(0, InjectedBug::DurableVotersForgotten, true).unwrap_err();
    assert!(report.lines().next().unwrap().contains("is only stopped"), "{report}");
}

#[test]
fn agents_that_were_kept_out_block_every_bootstrap_until_they_restart() {
    tell(Storage::Disks, async |fleet| {
        let cluster = keep_three_agents_out(fleet).await;
        stop_and_wait(fleet, 0..3).await;
        fleet.all_say(&[3, 4, 5], "once those directories are gone").await;

        // The restarted agents have met no durable voter.
        fleet.repeat_init();
        fleet.start(3..5);
        fleet.sleep(5 * TTL_MAX).await;
        fleet.all_say(&[3, 4], "its log has another reason").await;
        assert_eq!(fleet.observer(|observer| observer.clusters()), 1);

        fleet.start([5]);
        assert_ne!(fleet.settled().await, cluster);
    });
}

#[test]
fn one_durable_voter_without_a_quorum_keeps_agents_in_memory_out() {
    tell(Storage::Disks, async |fleet| {
        fleet.start(0..3);
        fleet.settled().await;
        (0..2).for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));

        (3..6).for_each(|agent| fleet.keep_in_memory(agent));
        fleet.start(3..6);
        fleet.all_say(&[3, 4, 5], "a leader of the existing cluster").await;
        fleet.sleep(TTL_MAX).await;

        fleet.apply(NemesisOp::PowerLoss(2));
        fleet.all_say(&[3, 4, 5], "once those directories are gone").await;
    });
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
