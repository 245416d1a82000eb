//! The votes spread over zones, so that the cluster survives the loss of one.

use std::time::Duration;

use leasehold::{chaos::NemesisOp, testing::check_planner_on_every_cluster};

use super::harness::{Fleet, Storage, TTL_MAX, tell};
use crate::S;

const DEAD_AFTER: Duration = Duration::from_secs(6);

#[test]
fn planner_keeps_its_rules_on_every_cluster_of_five() {
    assert_eq!(check_planner_on_every_cluster(5), 830);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn planner_keeps_its_rules_on_every_cluster_of_seven() {
    assert_eq!(check_planner_on_every_cluster(7), 7_210);
}

fn set_zone(fleet: &Fleet, agent: usize, zone: char, voters: usize) {
    fleet.configure(agent, move |builder| {
        builder.ttl_max(TTL_MAX).dead_after(DEAD_AFTER).forget_after(300 * S).voters_max(voters).zone(zone)
    });
}

/// One letter for the zone of each agent. The first agents get the votes. A blank is no label.
async fn start(fleet: &Fleet, zones: &str, voters: usize) {
    zones.chars().enumerate().for_each(|(agent, zone)| set_zone(fleet, agent, zone, voters));
    for agents in [0..voters, voters..zones.len()] {
        fleet.start(agents);
        fleet.settled().await;
    }
}

async fn await_verdict(fleet: &Fleet, survives: Option<bool>) {
    let agent = fleet.ready(0).await;
    let polls = async {
        while !agent
            .cluster_health()
            .await
            .is_ok_and(|it| !it.is_changing && it.survives_zone_loss == survives)
        {
            fleet.sleep(S).await;
        }
    };
    fleet.within(10 * DEAD_AFTER, &format!("the verdict on zones is {survives:?}"), polls).await;
}

#[test]
fn vote_moves_to_a_third_zone() {
    tell(Storage::Memory, async |fleet| {
        start(fleet, "aabc", 3).await;
        await_verdict(fleet, Some(false)).await;
        await_verdict(fleet, Some(true)).await;
        assert!(fleet.voters(3).ends_with(&[2, 3]));
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn address_promises_nothing_and_a_restart_can_add_a_label() {
    tell(Storage::Disks, async |fleet| {
        start(fleet, "ab ", 3).await;
        fleet.sleep(3 * S).await;
        await_verdict(fleet, None).await;

        set_zone(fleet, 2, 'c', 3);
        fleet.start([2]);
        await_verdict(fleet, Some(true)).await;
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn votes_spread_again_after_each_zone_has_failed_and_after_a_rollout() {
    for storage in [Storage::Disks, Storage::Memory] {
        tell(storage, async |fleet| {
            start(fleet, "aaabbbccc", 5).await;
            for zone in [0..3, 3..6, 6..9] {
                await_verdict(fleet, Some(true)).await;
                zone.clone().for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
                fleet.sleep(2 * DEAD_AFTER).await;
                fleet.start(zone);
                fleet.settled().await;
            }

            for agent in 0..9 {
                fleet.stop([agent]);
                fleet.stopped().await;
                fleet.start([agent]);
                fleet.settled().await;
            }
            await_verdict(fleet, Some(true)).await;
            fleet.assert_nothing_lost().await;
        });
    }
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn voters_stop_changing_although_a_zone_fails_again_and_again() {
    for storage in [Storage::Disks, Storage::Memory] {
        tell(storage, async |fleet| {
            start(fleet, "abca", 3).await;
            fleet.keep_listed((0..4).collect());

            let mut has_vote_back = Vec::new();
            for _ in 0..3 {
                fleet.apply(NemesisOp::PowerLoss(2));
                fleet.sleep(2 * DEAD_AFTER).await;
                assert_eq!(fleet.voters(1), [0, 1, 3]);

                fleet.start([2]);
                fleet.sleep(2 * DEAD_AFTER - S).await;
                has_vote_back.push(fleet.voters(1).contains(&2));
            }
            assert_eq!(has_vote_back, [true, false, false]);
        });
    }
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn uneven_zones_get_their_spread_back_later_after_each_failure() {
    for storage in [Storage::Disks, Storage::Memory] {
        tell(storage, async |fleet| {
            "abcaa".chars().enumerate().for_each(|(agent, zone)| set_zone(fleet, agent, zone, 5));
            fleet.start(0..5);
            await_verdict(fleet, Some(true)).await;
            fleet.keep_listed((0..5).collect());

            for _ in 0..3 {
                fleet.apply(NemesisOp::PowerLoss(2));
                fleet.sleep(2 * DEAD_AFTER).await;
                fleet.start([2]);
                fleet.sleep(2 * DEAD_AFTER - S).await;
            }
            assert_eq!(fleet.voters(1).len(), 5);

            await_verdict(fleet, Some(true)).await;
            assert_eq!(fleet.voters(1).len(), 3);
        });
    }
}
