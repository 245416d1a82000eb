//! The votes of peers with data directories that stop in order.

use std::time::Duration;

use leasehold::{
    chaos::{LinkConditions, NemesisOp},
    members::MemberRole,
};

use super::{
    harness::{Fleet, Setup, Storage},
    hints::create,
};
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

fn tell(story: impl AsyncFn(&Fleet) + Sync) {
    run_seeds(seeds(1, 50), |seed| Setup { seed, storage: Storage::Disks, bug: None }.run_with_hints(&story));
}

async fn create_five_that_keep_their_votes(fleet: &Fleet) {
    (0..5).for_each(|peer| fleet.configure(peer, |builder| builder.voters_min(5)));
    create(fleet, 5).await;
    fleet.until(10 * S, "five voters", || (0..5).all(|peer| fleet.voters(peer).len() == 5)).await;
}

fn shuffled_peers(fleet: &Fleet) -> [usize; 5] {
    let mut peers = [0, 1, 2, 3, 4];
    peers.sort_by_cached_key(|_| fleet.random_below(1_000));
    peers
}

#[test]
fn any_three_of_five_restart_the_cluster_with_a_minimum_of_five_voters() {
    tell(async |fleet| {
        create_five_that_keep_their_votes(fleet).await;
        let cluster = fleet.settled().await;
        let evening = shuffled_peers(fleet);
        for morning in [evening, shuffled_peers(fleet)] {
            for peer in evening {
                fleet.stop([peer]);
                fleet.stopped().await;
                fleet.sleep(S).await;
            }
            for peers in [&morning[..3], &morning[3..]] {
                fleet.start(peers.iter().copied());
                assert_eq!(fleet.settled().await, cluster);
            }
        }
    });
}

#[test]
fn dead_voters_stay_for_the_minimum_and_every_agent_knows_the_failure_tolerance() {
    tell(async |fleet| {
        create_five_that_keep_their_votes(fleet).await;
        for (peer, tolerance) in [(0, Some(1)), (1, Some(0)), (2, None)] {
            fleet.apply(NemesisOp::PowerLoss(peer));
            // Longer than `dead_after` in the simulation.
            fleet.sleep(10 * S).await;
            for survivor in fleet.running() {
                let health = fleet.ready(survivor).await.cluster_health().await.ok();
                let figures =
                    health.map(|it| (it.voters, it.failure_tolerance, it.expected_failure_tolerance()));
                assert_eq!(figures, tolerance.map(|tolerance| (5, tolerance, 2)));
            }
        }
    });
}

#[test]
fn only_voter_of_two_peers_hands_its_vote_over_and_returns() {
    tell(async |fleet| {
        let cluster = create(fleet, 2).await;
        for _ in 0..3 {
            let [voter] = fleet.voters(0)[..] else { panic!("not one voter") };
            fleet.stop([voter]);
            fleet.stopped().await;
            assert_eq!(fleet.voters(1 - voter), [1 - voter]);
            assert_eq!(fleet.settled().await, cluster);
            fleet.start([voter]);
            assert_eq!(fleet.settled().await, cluster);
        }
    });
}

async fn stop_leader_over_slow_links(fleet: &Fleet, peers: usize, round_trip: Duration) {
    for peer in 0..peers {
        fleet.configure(peer, |builder| builder.default_dead_after().forget_after(300 * S).voters_max(5));
    }
    create(fleet, peers).await;
    fleet.sleep(2 * S).await;
    let delay = (round_trip / 2, round_trip / 2 + MS);
    fleet.apply(NemesisOp::LinkConditions(LinkConditions { delay, ..LinkConditions::default() }));
    fleet.sleep(20 * round_trip).await;

    let leads = |peer: &usize| fleet.agent(*peer).unwrap().status().role == MemberRole::Leader;
    let leader = (0..peers).find(leads).unwrap();
    fleet.stop([leader]);
    fleet.until(5 * S + 20 * round_trip, "the leader stops", || !fleet.has_process(leader)).await;

    let voters = fleet.voters(fleet.running().into_iter().find(leads).unwrap());
    assert!(!voters.contains(&leader), "one of {peers} has kept its vote at {round_trip:?}");
    assert_eq!(voters.len(), (peers - 1).min(3));
}

#[test]
fn stopping_leader_waits_for_the_election_of_its_successor() {
    tell(async |fleet| stop_leader_over_slow_links(fleet, 2, 160 * MS).await);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn stopping_leader_hands_its_vote_over_with_each_storage_size_and_round_trip() {
    run_seeds(seeds(18, 360), |seed| {
        let variant = seed as usize;
        let storage = [Storage::Disks, Storage::Memory][variant % 2];
        let peers = [2, 4, 5][variant / 2 % 3];
        let round_trip = [1_500, 600, 80][variant / 6 % 3] * MS;
        Setup { seed, storage, bug: None }
            .run_with_hints(async |fleet| stop_leader_over_slow_links(fleet, peers, round_trip).await)
    });
}
