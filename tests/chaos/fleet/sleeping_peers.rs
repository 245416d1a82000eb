//! With the default settings, the votes stay with the peers that are awake, and lasting faults don't move them for ever.
//!
//! Every 10 s a voter vanishes, and returns at a new address. `tests/lan/test_sleeping_peers.py` does the same with real agents.

use std::{collections::VecDeque, pin::pin, time::Duration};

use futures_util::future::select;
use leasehold::{
    chaos::{DiskFault, LinkConditions, NemesisOp},
    members::{ClusterId, MemberRole},
};

use super::{
    harness::{Fleet, Setup, Storage},
    hints::create,
};
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

const ROUND: Duration = Duration::from_secs(10);
const GRANTED_WITHIN: Duration = Duration::from_secs(5);

fn leader_among(fleet: &Fleet, peers: &[usize]) -> Option<usize> {
    let leads = |peer: &usize| {
        fleet.agent(*peer).is_some_and(|it| it.has_quorum() && it.status().role == MemberRole::Leader)
    };
    peers.iter().copied().find(leads)
}

async fn create_with_defaults(fleet: &Fleet, peers: usize, voters: usize) -> ClusterId {
    // With the shorter time, some peers are removed while they sleep.
    let forget_after = fleet.pick(&[30 * S, 300 * S]);
    for peer in 0..peers {
        fleet.configure(peer, move |builder| {
            builder.default_dead_after().forget_after(forget_after).voters_max(voters)
        });
    }
    let cluster = create(fleet, peers).await;
    fleet.until(ROUND, "all voters", || (0..peers).all(|peer| fleet.voters(peer).len() == voters)).await;
    fleet.sleep(S).await;
    cluster
}

fn close_lid(fleet: &Fleet, peer: usize) {
    fleet.apply(NemesisOp::Suspend(peer));
    fleet.set_offline(peer, true);
}

/// The program wakes before the network does.
async fn wake(fleet: &Fleet, peer: usize) {
    if fleet.random_below(4) > 0 {
        fleet.tell(format!("agent {peer} gets a new address"));
        fleet.give_new_address(peer);
    }
    if fleet.has_process(peer) {
        fleet.resume(peer)
    } else {
        fleet.start([peer])
    }
    fleet.sleep(fleet.random_duration(MS, 2 * S)).await;
    fleet.set_offline(peer, false);
}

/// Never ends. The peer keeps a lease, and gets each free name in time.
async fn use_leases_at(fleet: &Fleet, peer: usize) {
    let agent = fleet.ready(peer).await;
    let kept = fleet.observe(agent.acquire("kept").await.unwrap());
    for number in 0..u64::MAX {
        let name = format!("free/{number}");
        fleet.observe(
            fleet.within(GRANTED_WITHIN, "the grant of a free name", agent.acquire(&name)).await.unwrap(),
        );
        kept.check().unwrap();
        fleet.sleep(500 * MS).await;
    }
}

/// In each round a voter vanishes. More peers are away at once than the first voters could spare.
async fn sleep_in_turn(fleet: &Fleet) {
    let (peers, voters, away_max) = fleet.pick(&[(9, 5, 3), (10, 5, 4), (6, 3, 2), (5, 3, 1)]);
    let cluster = create_with_defaults(fleet, peers, voters).await;
    let witness = peers - 1;
    let rounds = async {
        let mut away = VecDeque::new();
        for _ in 0..away_max + 3 {
            let end = fleet.now() + ROUND;
            let mut choices = fleet.voters(witness);
            assert!(choices.iter().all(|voter| !away.contains(voter)), "of {away:?}, one still votes");
            choices.retain(|voter| *voter != witness);
            let leader = leader_among(fleet, &choices).filter(|_| fleet.random_below(2) == 0);
            let voter = leader.unwrap_or_else(|| fleet.pick(&choices));
            match fleet.random_below(4) {
                0 => fleet.apply(NemesisOp::PowerLoss(voter)),
                _ => close_lid(fleet, voter),
            }
            away.push_back(voter);
            if away.len() > away_max {
                wake(fleet, away.pop_front().unwrap()).await;
            }
            fleet.sleep(end - fleet.now()).await;
        }
        for peer in away {
            wake(fleet, peer).await;
        }
        assert_eq!(fleet.settled().await, cluster);
        let hears_leader = |peer| fleet.agent(peer).is_some_and(|agent| agent.has_quorum());
        fleet.until(3 * ROUND, "all peers are members again", || (0..peers).all(hears_leader)).await;
    };
    select(pin!(rounds), pin!(use_leases_at(fleet, witness))).await;
}

#[test]
fn cluster_survives_a_voter_that_vanishes_every_ten_seconds() {
    run_seeds(seeds(1, 500), |seed| {
        let storage = if seed.is_multiple_of(2) { Storage::Disks } else { Storage::Memory };
        Setup { seed, storage, bug: None }.run_with_hints(sleep_in_turn)
    });
}

fn tell(story: impl AsyncFn(&Fleet) + Sync) {
    run_seeds(seeds(1, 30), |seed| Setup { seed, storage: Storage::Disks, bug: None }.run_with_hints(&story));
}

/// The leader, a follower and the learner of four peers.
fn roles(fleet: &Fleet) -> [usize; 3] {
    let voters = fleet.voters(0);
    let leader = leader_among(fleet, &voters);
    [leader, voters.iter().copied().find(|it| Some(*it) != leader), (0..4).find(|it| !voters.contains(it))]
        .map(Option::unwrap)
}

#[test]
fn peer_that_loses_its_vote_keeps_its_lease() {
    tell(async |fleet| {
        create_with_defaults(fleet, 4, 3).await;
        let [leader, follower, _] = roles(fleet);
        let lease = fleet.ready(follower).await.lease("orders.db").ttl(20 * S).acquire().await.unwrap();
        close_lid(fleet, follower);
        fleet.until(5 * S, "the replacement", || !fleet.voters(leader).contains(&follower)).await;
        wake(fleet, follower).await;
        fleet.sleep(20 * S).await;
        lease.check().unwrap();
    });
}

#[test]
fn dead_after_that_is_set_also_delays_the_replacement() {
    tell(async |fleet| {
        (0..4).for_each(|peer| fleet.configure(peer, |builder| builder.dead_after(10 * S)));
        create(fleet, 4).await;
        fleet.sleep(3 * S).await;
        let [leader, follower, _] = roles(fleet);
        close_lid(fleet, follower);
        fleet.sleep(9 * S).await;
        assert!(fleet.voters(leader).contains(&follower));
        fleet.until(3 * S, "the replacement", || !fleet.voters(leader).contains(&follower)).await;
    });
}

/// A follower and the learner have the same fault, in turn, so each would be ready to replace the other.
#[test]
fn voters_come_to_rest_with_flapping_links_slow_links_and_stalling_disks() {
    run_seeds(seeds(1, 200), |seed| {
        Setup { seed, storage: Storage::Disks, bug: None }.run_with_hints(async |fleet| {
            create_with_defaults(fleet, 4, 3).await;
            let [leader, follower, learner] = roles(fleet);
            let mut history = Vec::new();
            for agent in [follower, learner].repeat(4) {
                // A longer silence is that of a peer that sleeps.
                let longest = if seed.is_multiple_of(3) { 5_500 * MS } else { 9 * S };
                let length = fleet.random_duration(5 * S, longest);
                match seed % 3 {
                    0 => fleet.apply(NemesisOp::Isolate(agent)),
                    1 => fleet.apply(NemesisOp::Disk { agent, fault: DiskFault::Stall(length) }),
                    _ => {
                        let conditions =
                            LinkConditions { delay: (length / 8, length / 4), ..LinkConditions::default() };
                        fleet.apply(NemesisOp::LinkConditionsBetween { from: agent, to: leader, conditions });
                    }
                }
                fleet.sleep(length).await;
                fleet.apply(NemesisOp::HealAll);
                fleet.sleep(2 * S).await;
                history.push(fleet.voters(leader));
            }
            assert!(
                !seed.is_multiple_of(3) || history[0] != history[1],
                "the outages are too short to move a vote"
            );
            assert!(
                history[4..].iter().all(|voters| *voters == history[4]),
                "the voters keep changing: {history:?}"
            );
        })
    });
}
