//! Agents with data directories that stop and return at once. What the leader knows of a stop must not outlast it. Also
//! agents that return under their names without their data.

use leasehold::{
    chaos::{DnsConditions, LinkConditions, NemesisOp},
    members::MemberRole,
    settings::Timing,
};

use super::harness::{Fleet, Storage, TTL_MAX, tell};
use crate::{MS, S};

async fn until_five_vote(fleet: &Fleet) {
    fleet.until(5 * S, "five agents vote", || (0..5).all(|agent| fleet.voters(agent).len() == 5)).await;
}

/// One of the first three agents.
fn leader(fleet: &Fleet) -> usize {
    (0..3).find(|agent| fleet.agent(*agent).unwrap().status().role == MemberRole::Leader).unwrap()
}

/// Two of five voters stop and return, twice. As soon as they are ready, two of the other three stop.
async fn return_before_others_stop(fleet: &Fleet, leaves: bool, moves: bool) {
    for agent in 3..5 {
        fleet.configure(agent, move |builder| builder.ttl_max(TTL_MAX).leave_on_stop(leaves));
    }
    fleet.start(0..3);
    fleet.settled().await;
    fleet.start(3..5);
    fleet.settled().await;
    let first_leader = leader(fleet);
    // After this time, the leader forgets a stop anyway.
    let remembered_for = Timing::default().election_timeout_max * 4;
    // Only the second stop is that of a start with a number.
    for _ in 0..2 {
        until_five_vote(fleet).await;
        let returned = async {
            fleet.stop(3..5);
            fleet.stopped().await;
            assert_eq!(fleet.voters(first_leader), [0, 1, 2]);
            for agent in (3..5).filter(|_| moves) {
                fleet.apply(NemesisOp::SwapAddresses(agent, agent + 2));
            }
            fleet.start(3..5);
            let _ = fleet.ready(3).await;
            let _ = fleet.ready(4).await;
        };
        fleet.within(remembered_for - 200 * MS, "the agents return", returned).await;
    }
    assert_eq!(leader(fleet), first_leader);
    let survivor = fleet.random_below(3) as usize;
    fleet.stop((0..3).filter(|agent| *agent != survivor));
    fleet.stopped().await;
    fleet.assert_nothing_lost().await;
    assert_eq!(fleet.voters(survivor), [survivor, 3, 4]);
}

#[test]
fn agent_that_returns_at_its_address_takes_a_vote_at_once() {
    tell(Storage::Disks, async |fleet| return_before_others_stop(fleet, false, false).await);
}

#[test]
fn agent_that_returns_at_another_address_takes_a_vote_at_once() {
    tell(Storage::Disks, async |fleet| return_before_others_stop(fleet, false, true).await);
}

#[test]
fn agent_that_returns_after_leaving_takes_a_vote_at_once() {
    tell(Storage::Disks, async |fleet| return_before_others_stop(fleet, true, false).await);
}

#[test]
fn late_request_to_step_down_leaves_the_next_start_its_vote() {
    tell(Storage::Disks, async |fleet| {
        fleet.start(0..3);
        fleet.settled().await;
        // It has no leases to release, so the request is the first message of its stop.
        fleet.apply(NemesisOp::Restart(3));
        fleet.start([4]);
        until_five_vote(fleet).await;
        let (leader, delay) = (leader(fleet), 3 * S);
        let set_link =
            |conditions| fleet.apply(NemesisOp::LinkConditionsBetween { from: 3, to: leader, conditions });
        set_link(LinkConditions {
            delay: (delay, delay),
            reordering: 1.0,
            slow: 0.0,
            ..LinkConditions::default()
        });
        let arrival = fleet.now() + delay;
        fleet.stop([3]);
        fleet.sleep(20 * MS).await;
        fleet.apply(NemesisOp::PowerLoss(3));
        set_link(LinkConditions::default());
        fleet.start([3]);
        let _ = fleet.ready(3).await;
        assert!(fleet.now() < arrival, "the agent returned after its request had arrived");
        while fleet.now() < arrival + S {
            assert_eq!(fleet.voters(leader), [0, 1, 2, 3, 4]);
            fleet.sleep(20 * MS).await;
        }
    });
}

/// In the simulation, a silent voter is dead after a few seconds anyway.
fn use_default_dead_after(fleet: &Fleet) {
    for agent in 0..10 {
        fleet.configure(agent, |builder| builder.ttl_max(TTL_MAX).dead_after(30 * S).forget_after(300 * S));
    }
}

/// A voter holds a lease, loses its machine, and starts again without its data at the address of machine 9.
async fn return_without_data(fleet: &Fleet, size: usize, is_address_reused: bool) {
    use_default_dead_after(fleet);
    fleet.start(0..size);
    fleet.settled().await;
    fleet.sleep(2 * S).await;
    let voters = fleet.voters(0);
    // The leader or another one. With one seed, the two sizes have both.
    let lost = voters[(fleet.seed() as usize + size) % voters.len()];
    let old = fleet.observe(fleet.ready(lost).await.acquire("orders.db").await.unwrap());
    let (old_node, lost_at) = (fleet.ready(lost).await.status().node, fleet.now());
    fleet.wipe([lost]);
    fleet.apply(NemesisOp::SwapAddresses(lost, 9));
    fleet.start([lost].into_iter().chain(is_address_reused.then_some(9)));
    let agent = fleet.within(10 * S, "the replica is ready", fleet.ready(lost)).await;
    assert_eq!(fleet.voters(lost), voters);
    assert!(agent.status().members.iter().all(|member| member.node != old_node || !member.voter));
    assert!(agent.acquire("orders.db").await.unwrap().token() > old.token());
    assert!(fleet.now() >= lost_at + TTL_MAX - 100 * MS, "the old lease has ended early");
}

#[test]
fn replica_that_returns_at_another_address_without_its_data_gets_its_vote() {
    // With four, there is another learner that could take the vote.
    for (size, is_address_reused) in [(3, false), (4, false), (3, true)] {
        tell(Storage::Disks, async |fleet| return_without_data(fleet, size, is_address_reused).await);
    }
}

#[test]
fn silent_voter_keeps_its_vote_from_a_namesake_while_discovery_lists_it() {
    tell(Storage::Disks, async |fleet| {
        use_default_dead_after(fleet);
        fleet.start(0..3);
        fleet.settled().await;
        let silent = (leader(fleet) + 1) % 3;
        fleet.apply(NemesisOp::Isolate(silent));
        fleet.copy_name(3, silent);
        fleet.start([3]);
        fleet.sleep(10 * S).await;
        let wait = fleet.handle(3).unwrap().waiting_for().unwrap();
        assert!(wait.contains("former self"), "{wait}");
        fleet.apply(NemesisOp::Dns(DnsConditions { hidden: vec![silent], ..DnsConditions::default() }));
        let _ = fleet.within(3 * S, "the namesake is ready", fleet.ready(3)).await;
    });
}

/// Five voters lose their power, and get new addresses. The first ones also lose their disks.
async fn move_after_power_cut(fleet: &Fleet, lost_disks: usize) {
    fleet.start(0..5);
    fleet.settled().await;
    until_five_vote(fleet).await;
    fleet.sleep(2 * S).await;

    for agent in 0..5 {
        fleet.apply(NemesisOp::PowerLoss(agent));
        fleet.apply(NemesisOp::SwapAddresses(agent, 50 + agent));
        // Each call to the old address takes its whole timeout.
        fleet.apply(NemesisOp::Isolate(50 + agent));
    }
    fleet.wipe(0..lost_disks);
}

fn advises_recovery(fleet: &Fleet) -> bool {
    let mut waits = (0..5).filter_map(|agent| fleet.handle(agent)?.waiting_for());
    waits.any(|wait| wait.contains("disaster-recovery"))
}

#[test]
fn intact_quorum_at_new_addresses_soon_elects_a_leader() {
    tell(Storage::Disks, async |fleet| {
        move_after_power_cut(fleet, 2).await;
        fleet.start(0..5);

        // The voters start while only two of them reach each other. Then all are late, and their new addresses are forgotten.
        for late in [4..5, 3..4, 2..5] {
            late.clone().for_each(|agent| fleet.apply(NemesisOp::Isolate(agent)));
            fleet.sleep(13 * S).await;
            late.for_each(|agent| fleet.apply(NemesisOp::Rejoin(agent)));
        }

        let has_leader = || {
            assert!(!advises_recovery(fleet), "a recovery is advised");
            (2..5).any(|agent| fleet.handle(agent).is_some_and(|handle| handle.status().has_quorum))
        };
        // One pass over the old addresses takes 10 s, if they are asked in turn.
        fleet.until(8 * S, "a leader is elected", has_leader).await;
        fleet.settled().await;
    });
}

#[test]
fn lost_quorum_at_new_addresses_gets_the_advice_of_a_recovery() {
    for lost_disks in [3, 4] {
        tell(Storage::Disks, async |fleet| {
            move_after_power_cut(fleet, lost_disks).await;
            fleet.start(0..5);
            fleet.until(30 * S, "a recovery is advised", || advises_recovery(fleet)).await;
        });
    }
}
