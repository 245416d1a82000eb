//! Rule L12: no restart and no ordinary command gives a second cluster.

use leasehold::{chaos::NemesisOp, members::ClusterId};

use super::{
    harness::{Fleet, Storage, TTL_MAX, tell},
    hints::init,
};
use crate::S;

const ALL: [usize; 3] = [0, 1, 2];

async fn start_three(fleet: &Fleet) -> ClusterId {
    fleet.start_with_list(&ALL, &ALL);
    let cluster = fleet.settled().await;
    fleet.sleep(2 * S).await;
    cluster
}

/// Gives the agent time to form a cluster out of reach of the others, and to grant.
pub(super) async fn restart_without_data_behind_a_cut(fleet: &Fleet, agent: usize) {
    fleet.wipe([agent]);
    fleet.apply(NemesisOp::Isolate(agent));
    fleet.start([agent]);
    fleet.sleep(2 * TTL_MAX).await;
    fleet.apply(NemesisOp::HealAll);
}

/// Replaces the agent's machine, and lets the new one form a cluster on the bench. It grants nothing there, and stays cut off.
pub(super) async fn try_alone(fleet: &Fleet, agent: usize) {
    fleet.wipe([agent]);
    fleet.apply(NemesisOp::Isolate(agent));
    fleet.set_founders(agent, [agent]);
    fleet.apply(NemesisOp::Restart(agent));
    let _ = fleet.ready(agent).await;
}

pub(super) async fn first_agent_keeps_its_short_list(fleet: &Fleet) {
    fleet.start_with_list(&[0], &[0]);
    fleet.settled().await;
    fleet.start_with_list(&[1, 2], &ALL);
    fleet.sleep(8 * S).await;

    restart_without_data_behind_a_cut(fleet, 0).await;
    fleet.all_say(&[1, 2], "its list (agent-0:7101) lacks").await;
}

#[test]
fn agents_that_a_list_lacks_get_no_votes() {
    tell(Storage::Memory, first_agent_keeps_its_short_list);
}

#[test]
fn voter_with_a_list_that_lacks_the_others_waits_and_blocks_nobody() {
    tell(Storage::Disks, async |fleet| {
        let cluster = start_three(fleet).await;
        fleet.start_with_list(&[0], &[0]);
        fleet.all_say(&[0], "the list of this agent lacks it").await;

        ALL.into_iter().for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
        fleet.start(ALL);
        let restarted = fleet.within(10 * S, "the quorum reopens", fleet.ready(1)).await;
        assert_eq!(restarted.status().cluster, cluster);
        fleet.all_say(&[0], "the list of this agent lacks it").await;
    });
}

#[test]
fn stored_voters_must_be_listed_although_they_are_meant_to_be_learners() {
    tell(Storage::Disks, async |fleet| {
        start_three(fleet).await;
        for agent in [1, 2] {
            fleet.configure(agent, |builder| builder.ttl_max(TTL_MAX).learner_only(true));
        }
        fleet.start_with_list(&ALL, &[0]);
        fleet.all_say(&[1, 2], "has a vote, and its list lacks its address").await;
    });
}

#[test]
fn newcomer_asks_the_members_outside_its_list() {
    tell(Storage::Memory, async |fleet| {
        let cluster = start_three(fleet).await;
        fleet.start_with_list(&[2], &[0, 2]);
        fleet.all_say(&[2], "agent-1 may vote").await;

        fleet.start_with_list(&[2], &ALL);
        assert_eq!(fleet.settled().await, cluster);
    });
}

pub(super) async fn plug_in_a_running_trial(fleet: &Fleet) {
    let cluster = start_three(fleet).await;
    try_alone(fleet, 2).await;
    fleet.apply(NemesisOp::HealAll);
    let has_stopped = || fleet.handle(2).is_some_and(|agent| agent.status().stopped.is_some());
    fleet.until(10 * S, "the trial stops", has_stopped).await;
    fleet.all_say(&[2], "from a shorter list").await;

    fleet.wipe([2]);
    fleet.start_with_list(&[2], &ALL);
    assert_eq!(fleet.settled().await, cluster);
    fleet.assert_leases_kept(&[0, 1]);
}

#[test]
fn trial_stops_when_the_working_cluster_calls() {
    tell(Storage::Disks, plug_in_a_running_trial);
    tell(Storage::Memory, plug_in_a_running_trial);
}

pub(super) async fn start_the_directory_of_a_trial(fleet: &Fleet) {
    let cluster = start_three(fleet).await;
    try_alone(fleet, 2).await;
    fleet.start_with_list(&[2], &ALL);
    fleet.sleep(2 * TTL_MAX).await;
    fleet.all_say(&[2], "the only voter of its cluster, and waits").await;

    fleet.apply(NemesisOp::HealAll);
    fleet.all_say(&[2], "start it with an empty data directory").await;
    fleet.assert_leases_kept(&[0, 1]);

    // Nor does it win when no cluster has a leader yet.
    ALL.into_iter().for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
    fleet.start(ALL);
    fleet.all_say(&[2], "of which it is the only voter").await;
    assert_eq!(fleet.ready(0).await.status().cluster, cluster);
}

#[test]
fn directory_of_a_trial_neither_grants_nor_replaces_the_cluster() {
    tell(Storage::Disks, start_the_directory_of_a_trial);
}

/// Of two founders, one votes.
#[test]
fn directory_of_a_trial_with_a_learner_neither_grants_nor_replaces_the_cluster() {
    tell(Storage::Disks, async |fleet| {
        let cluster = start_three(fleet).await;
        fleet.wipe([2]);
        fleet.partition(&[0, 1], &[2, 3]);
        // As in `try_alone`, it grants nothing there.
        for agent in [2, 3] {
            fleet.set_founders(agent, [2, 3]);
            fleet.apply(NemesisOp::Restart(agent));
        }
        let _ = (fleet.ready(2).await, fleet.ready(3).await);
        let voter = fleet.voters(2)[0];

        // The voter doesn't wait for its own learner.
        fleet.apply(NemesisOp::PowerLoss(2 + 3 - voter));
        fleet.apply(NemesisOp::Restart(voter));
        let _ = fleet.ready(voter).await;

        fleet.start_with_list(&[voter], &[0, 1, voter]);
        fleet.sleep(2 * TTL_MAX).await;
        fleet.all_say(&[voter], "the only voter of its cluster, and waits").await;
        fleet.apply(NemesisOp::HealAll);
        fleet.all_say(&[voter], "start it with an empty data directory").await;
        assert_eq!(fleet.ready(0).await.status().cluster, cluster);
        fleet.assert_leases_kept(&[0, 1]);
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
fn fleet_of_durable_agents_restarts_without_the_bootstrap_wait() {
    tell(Storage::Disks, async |fleet| {
        (0..3).for_each(|agent| fleet.configure(agent, |builder| builder.ttl_max(20 * S)));
        fleet.start(0..3);
        let cluster = fleet.settled().await;

        // For the releases of the probes, which would otherwise last for their ttl.
        fleet.sleep(S).await;
        (0..3).for_each(|agent| fleet.apply(NemesisOp::Crash(agent)));
        fleet.start(0..3);
        assert_eq!(fleet.settled_within(10 * S).await, cluster);
    });
}
