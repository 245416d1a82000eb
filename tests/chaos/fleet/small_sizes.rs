//! Fleets of one to five replicas come back by themselves, or say which command helps.

use leasehold::{chaos::NemesisOp, members::MemberRole};

use super::harness::{CLIENT, Fleet, Storage, tell};
use crate::S;

/// Starts three replicas, and scales to this size.
async fn scale_to(fleet: &Fleet, size: usize) {
    fleet.start(0..size.max(3));
    fleet.settled().await;
    fleet.stop(size..3);
    fleet.stopped().await;
    fleet.settled().await;
    fleet.sleep(2 * S).await;
}

fn leader(fleet: &Fleet) -> usize {
    let leads = |agent: &usize| fleet.agent(*agent).unwrap().status().role == MemberRole::Leader;
    fleet.running().into_iter().find(leads).unwrap()
}

/// The leader crashes, and starts again at once or much later.
async fn crash_and_return(fleet: &Fleet, size: usize) {
    scale_to(fleet, size).await;
    let leader = leader(fleet);
    fleet.apply(NemesisOp::Crash(leader));
    fleet.sleep(12 * S * fleet.random_below(2) as u32).await;
    fleet.start([leader]);
    fleet.settled().await;
}

#[test]
fn two_replicas_in_memory_grant_again_after_a_crash_and_a_restart() {
    tell(Storage::Memory, async |fleet| crash_and_return(fleet, 2).await);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn fleet_of_any_size_from_two_on_grants_again_after_a_crash_and_a_restart() {
    for (storage, size) in (2..=5).flat_map(|size| [(Storage::Memory, size), (Storage::Disks, size)]) {
        tell(storage, async |fleet| crash_and_return(fleet, size).await);
    }
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn last_replica_in_memory_says_why_it_waits_after_a_crash_and_init_ends_the_wait() {
    tell(Storage::Memory, async |fleet| {
        scale_to(fleet, 1).await;
        fleet.start([0]);
        fleet.sleep(15 * S).await;
        let error = fleet.client(CLIENT, "job").connect().await.unwrap_err().to_string();
        assert!(
            error.contains("is ready: waiting for more agents") && error.contains("expect fewer"),
            "{error}"
        );
        fleet.client(CLIENT, "operator").init().await.unwrap();
        fleet.settled().await;
    });
}

/// The only voter of two replicas is cut off, and hidden from discovery. The learner forgets the cluster, and gets a new neighbour.
pub(super) async fn hide_the_only_voter(fleet: &Fleet) {
    scale_to(fleet, 2).await;
    let voter = leader(fleet);
    fleet.apply(NemesisOp::Isolate(voter));
    fleet
        .apply(NemesisOp::Dns(leasehold::chaos::DnsConditions { hidden: vec![voter], ..Default::default() }));
    fleet.start([3]);
    fleet.sleep(25 * S).await;
    assert!(fleet.handle(1 - voter).unwrap().waiting_for().is_some_and(|wait| wait.contains("2 of the 3")));
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn silence_does_not_let_a_survivor_form_with_fewer_agents() {
    tell(Storage::Memory, hide_the_only_voter);
}

#[test]
fn replacement_takes_the_vote_of_a_stopped_voter_at_once() {
    tell(Storage::Disks, async |fleet| {
        scale_to(fleet, 3).await;
        // The leader or another one.
        let stopped = fleet.random_below(3) as usize;
        fleet.stop([stopped]);
        fleet.stopped().await;
        fleet.start([3]);
        // `dead_after` is twice as long.
        let expected: Vec<usize> = (0..4).filter(|agent| *agent != stopped).collect();
        fleet.until(3 * S, "the replacement votes", || fleet.voters(3) == expected).await;
        fleet.apply(NemesisOp::Crash(leader(fleet)));
        fleet.settled().await;
    });
}
