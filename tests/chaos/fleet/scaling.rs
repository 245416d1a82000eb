//! Growing and shrinking, in memory and with data directories.

use leasehold::chaos::{DnsConditions, LinkConditions, NemesisOp};

use super::harness::{CLIENT, Fleet, Storage, TTL_MAX, tell};
use crate::{MS, S};

/// 3, 9, 2, 1 and 5 replicas. No founder is among the last ones.
pub(super) async fn grow_and_shrink(fleet: &Fleet) {
    fleet.start(0..3);
    let cluster = fleet.settled().await;
    let script = async {
        fleet.start(3..9);
        fleet.settled().await;
        fleet.until(5 * S, "five agents vote", || fleet.voters(8).len() == 5).await;
        for stopped in [0..7, 7..8] {
            fleet.stop(stopped);
            fleet.stopped().await;
            fleet.assert_nothing_lost().await;
        }
        assert_eq!(fleet.voters(8), [8]);
        fleet.start(9..13);
        assert_eq!(fleet.settled().await, cluster);
        fleet.until(5 * S, "all agents vote", || fleet.voters(8) == [8, 9, 10, 11, 12]).await;
        fleet.assert_nothing_lost().await;
    };
    fleet.with_client(script).await;
}

#[test]
fn cluster_in_memory_grows_and_shrinks_without_losing_a_lease() {
    tell(Storage::Memory, grow_and_shrink);
}

#[test]
fn stop_without_a_majority_does_not_wait_for_the_delays_that_were_measured_before() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        fleet.settled().await;
        let delay = (700 * MS, 700 * MS);
        fleet.apply(NemesisOp::LinkConditions(LinkConditions { delay, ..LinkConditions::default() }));
        fleet.sleep(10 * S).await;
        fleet.partition(&[0], &[1, 2]);
        fleet.stop([0]);
        fleet.within(12 * S, "the agent stops", fleet.stopped()).await;
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn client_follows_the_name_while_all_agents_are_replaced() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        fleet.settled().await;
        let client = fleet.connect(CLIENT).await;
        let lease = fleet.observe(client.acquire("orders.db").await.unwrap());
        for old in [0, 3] {
            fleet.start(old + 3..old + 6);
            fleet.settled().await;
            fleet.stop(old..old + 3);
            fleet.stopped().await;
        }
        fleet.assert_nothing_lost().await;
        lease.check().unwrap();
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn leases_survive_a_crash_while_dns_is_down() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        fleet.settled().await;
        let client = fleet.connect(CLIENT).await;
        let lease = fleet.observe(client.acquire("orders.db").await.unwrap());
        let used = client.status().await.unwrap().agent;
        fleet.apply(NemesisOp::Dns(DnsConditions { failure: 1.0, ..DnsConditions::default() }));
        fleet.apply(NemesisOp::Crash(used.as_str()["agent-".len()..].parse().unwrap()));
        fleet.sleep(2 * TTL_MAX).await;
        fleet.assert_nothing_lost().await;
        lease.check().unwrap();
    });
}

#[test]
fn stop_after_a_crash_takes_the_dead_voter_along() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        fleet.settled().await;
        let first = fleet.random_below(3) as usize;
        let [crashed, stopped, last] = [0, 1, 2].map(|n| (first + n) % 3);
        fleet.apply(NemesisOp::Crash(crashed));
        fleet.stop([stopped]);
        fleet.stopped().await;
        fleet.assert_nothing_lost().await;
        assert_eq!(fleet.voters(last), [last]);
    });
}

#[test]
fn all_agents_stop_at_once_and_new_ones_form_a_cluster() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        let old = fleet.settled().await;
        let client = fleet.connect(CLIENT).await;
        let lease = fleet.observe(client.acquire("orders.db").await.unwrap());
        fleet.stop(0..3);
        fleet.stopped().await;
        fleet.start(3..6);
        assert_ne!(fleet.settled().await, old);
        assert!(fleet.observe(client.acquire("orders.db").await.unwrap()).token() > lease.token());
    });
}

#[test]
fn client_that_held_nothing_in_the_old_cluster_keeps_its_lease_in_the_new_one() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        let old = fleet.settled().await;
        let client = fleet.connect(CLIENT).await;
        fleet.stop(0..3);
        fleet.stopped().await;
        fleet.start(3..6);
        assert_ne!(fleet.settled().await, old);
        let lease = fleet.observe(client.acquire("orders.db").await.unwrap());
        fleet.sleep(2 * TTL_MAX).await;
        lease.check().unwrap();
    });
}

#[test]
fn cluster_forms_anew_after_a_crash_that_leaves_no_majority() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        let old = fleet.settled().await;
        let survivor = fleet.ready(0).await;
        let lease = fleet.observe(survivor.acquire("orders.db").await.unwrap());
        fleet.apply(NemesisOp::Crash(1));
        fleet.apply(NemesisOp::PowerLoss(2));
        fleet.start([3]);
        fleet.sleep(15 * S).await;
        assert!(fleet.agent(3).is_none(), "two agents have formed a cluster");
        // A new name at an old address.
        fleet.apply(NemesisOp::SwapAddresses(1, 4));
        fleet.start([4]);
        assert_ne!(fleet.settled().await, old);
        assert!(fleet.observe(survivor.acquire("orders.db").await.unwrap()).token() > lease.token());
    });
}

#[test]
fn voters_with_data_directories_shrink_to_expect_and_return_after_a_full_stop() {
    tell(Storage::Disks, async |fleet| {
        fleet.start(0..3);
        let cluster = fleet.settled().await;
        fleet.start(3..6);
        fleet.settled().await;
        fleet.until(5 * S, "five agents vote", || fleet.voters(5).len() == 5).await;
        for (stopped, voters) in [(0..1, &[1, 2, 3, 4, 5][..]), (1..3, &[3, 4, 5]), (3..4, &[3, 4, 5])] {
            fleet.stop(stopped);
            fleet.stopped().await;
            fleet.sleep(S).await;
            assert_eq!(fleet.voters(5), voters);
        }
        fleet.assert_nothing_lost().await;
        for agent in [4, 5] {
            fleet.stop([agent]);
            fleet.stopped().await;
        }
        // Any majority of the last voters is enough, also at other addresses.
        fleet.apply(NemesisOp::SwapAddresses(3, 6));
        fleet.apply(NemesisOp::SwapAddresses(4, 7));
        fleet.start([3, 4]);
        assert_eq!(fleet.settled().await, cluster);
        // Its directory names only members that are gone, or have moved.
        fleet.start([0]);
        assert_eq!(fleet.settled().await, cluster);
    });
}

#[test]
fn five_replicas_with_data_directories_become_three_voters_and_survive_an_even_split() {
    for leaves in [false, true] {
        tell(Storage::Disks, async |fleet| {
            (0..5).for_each(|agent| {
                fleet.configure(agent, move |builder| builder.ttl_max(TTL_MAX).leave_on_stop(leaves))
            });
            fleet.start(0..5);
            fleet.settled().await;
            fleet.until(5 * S, "five agents vote", || fleet.voters(4).len() == 5).await;
            // The leader or another one.
            fleet.stop([(fleet.seed() as usize + usize::from(leaves)) % 5]);
            fleet.stopped().await;
            fleet.assert_nothing_lost().await;
            let running = fleet.running();
            let voters = fleet.voters(running[0]);
            assert!(voters.len() == 3 && voters.iter().all(|voter| running.contains(voter)), "{voters:?}");

            let (one, other) = running.split_at(2);
            fleet.partition(one, other);
            let majority = if one.iter().all(|agent| voters.contains(agent)) { one } else { other };
            let _ = fleet
                .ready(majority[0])
                .await
                .lease("orders.db")
                .wait_at_most(5 * S)
                .acquire()
                .await
                .unwrap();
        });
    }
}

#[test]
fn leave_on_stop_goes_below_expect() {
    tell(Storage::Disks, async |fleet| {
        (0..3)
            .for_each(|agent| fleet.configure(agent, |builder| builder.ttl_max(TTL_MAX).leave_on_stop(true)));
        fleet.start(0..3);
        fleet.settled().await;
        fleet.stop(0..2);
        fleet.stopped().await;
        fleet.assert_nothing_lost().await;
        assert_eq!(fleet.voters(2), [2]);
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn running_cluster_moves_from_founders_to_discovery() {
    for storage in [Storage::Memory, Storage::Disks] {
        tell(storage, async |fleet| {
            for agent in 0..3 {
                fleet.set_founders(agent, 0..3);
                fleet.configure(agent, |builder| builder.ttl(TTL_MAX).ttl_max(10 * S));
            }
            fleet.start(0..3);
            let cluster = fleet.settled().await;
            let script = async {
                for agent in 0..3 {
                    fleet.stop([agent]);
                    fleet.stopped().await;
                    fleet.set_discovery(agent, Some(3));
                    fleet.configure(agent, |builder| builder.ttl_max(TTL_MAX));
                    fleet.start([agent]);
                    assert_eq!(fleet.settled().await, cluster);
                }
                fleet.start(3..6);
                fleet.settled().await;
                fleet.stop(0..3);
                fleet.stopped().await;
                fleet.assert_nothing_lost().await;
            };
            fleet.with_client(script).await;
        });
    }
}
