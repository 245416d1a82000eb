//! Clusters with both data directories and agents in memory keep most votes on the disks, so they survive a power cut.

use std::{ops::Range, time::Duration};

use leasehold::{
    chaos::NemesisOp,
    members::{ClusterId, MemberRole},
};

use super::{
    harness::{Fleet, Setup, Storage, TTL_MAX},
    hints::create,
};
use crate::{
    S,
    seeds::{run_seeds, seeds},
};

const DEAD_AFTER: Duration = Duration::from_secs(30);

fn tell_with_lists(story: impl AsyncFn(&Fleet) + Sync) {
    run_seeds(seeds(1, 20), |seed| Setup { seed, storage: Storage::Disks, bug: None }.run(&story));
}

fn tell_with_hints(story: impl AsyncFn(&Fleet) + Sync) {
    run_seeds(seeds(1, 20), |seed| Setup { seed, storage: Storage::Disks, bug: None }.run_with_hints(&story));
}

/// One letter for each agent: `m` in memory, and `d` with a data directory. All have the default times.
fn configure(fleet: &Fleet, drawn: &str, voters: usize) {
    for (agent, letter) in drawn.chars().enumerate() {
        fleet.configure(agent, move |builder| {
            builder.ttl_max(TTL_MAX).default_dead_after().forget_after(300 * S).voters_max(voters)
        });
        if letter == 'm' {
            fleet.keep_in_memory(agent);
        }
    }
}

async fn start_with_founders(fleet: &Fleet, agents: Range<usize>, founders: Range<usize>) -> ClusterId {
    agents.clone().for_each(|agent| fleet.set_founders(agent, founders.clone()));
    add(fleet, agents).await
}

/// Starts agents, and leaves the leader time to promote them.
async fn add(fleet: &Fleet, agents: Range<usize>) -> ClusterId {
    fleet.start(agents);
    let cluster = fleet.settled().await;
    fleet.sleep(4 * S).await;
    cluster
}

async fn assert_voters_stay(fleet: &Fleet, witness: usize, span: Duration) {
    let voters = fleet.voters(witness);
    for _ in 0..span.as_secs() {
        fleet.sleep(S).await;
        assert_eq!(fleet.voters(witness), voters, "the voters have changed");
    }
}

async fn assert_survives_power_cut(fleet: &Fleet, cluster: ClusterId) {
    // The last change of voters must have finished.
    fleet.sleep(2 * S).await;
    let agents = fleet.running();
    agents.iter().for_each(|agent| fleet.apply(NemesisOp::PowerLoss(*agent)));
    fleet.start(agents);
    assert_eq!(fleet.settled().await, cluster);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn founder_keeps_its_vote_in_a_short_restart_and_for_longer_only_if_the_disks_need_it() {
    tell_with_lists(async |fleet| {
        configure(fleet, "dddmm", 3);
        let cluster = start_with_founders(fleet, 0..5, 0..3).await;
        let first = fleet.pick(&[0, 1, 2]);
        let second = (first + 1) % 3;

        fleet.apply(NemesisOp::Crash(first));
        assert_voters_stay(fleet, 4, DEAD_AFTER - 2 * S).await;
        fleet.until(10 * S, "the dead founder loses its vote", || !fleet.voters(4).contains(&first)).await;
        fleet.sleep(S).await;

        fleet.apply(NemesisOp::Crash(second));
        assert_voters_stay(fleet, 4, DEAD_AFTER + 5 * S).await;
        fleet.start([first]);
        fleet.until(10 * S, "a disk takes the vote", || fleet.voters(4).contains(&first)).await;
        fleet.assert_nothing_lost().await;
        assert_survives_power_cut(fleet, cluster).await;
    });
}

pub(super) async fn cut_off_a_founder_in_memory(fleet: &Fleet) {
    configure(fleet, "mmmm", 3);
    start_with_founders(fleet, 0..4, 0..3).await;
    fleet.apply(NemesisOp::Isolate(1));
    assert_voters_stay(fleet, 3, 10 * S).await;
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn founder_in_memory_keeps_its_vote_in_a_short_outage() {
    tell_with_lists(cut_off_a_founder_in_memory);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn disks_that_join_a_fleet_in_memory_get_a_majority_of_the_votes() {
    tell_with_lists(async |fleet| {
        configure(fleet, "mmmdd", 3);
        let cluster = add(fleet, 0..3).await;
        add(fleet, 3..5).await;

        fleet.until(DEAD_AFTER + 5 * S, "both disks vote", || fleet.voters(0).ends_with(&[3, 4])).await;
        fleet.assert_nothing_lost().await;
        assert_survives_power_cut(fleet, cluster).await;
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn leader_in_memory_gives_the_only_vote_to_a_disk() {
    tell_with_hints(async |fleet| {
        configure(fleet, "md", 5);
        let cluster = create(fleet, 1).await;
        add(fleet, 1..2).await;
        assert_eq!(fleet.voters(1), [0]);

        let leads = || fleet.agent(1).unwrap().status().role == MemberRole::Leader;
        fleet.until(DEAD_AFTER + 5 * S, "the disk leads", leads).await;
        assert_eq!(fleet.voters(1), [1]);
        fleet.assert_nothing_lost().await;
        assert_survives_power_cut(fleet, cluster).await;
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn founders_in_memory_keep_their_votes_also_as_new_members() {
    tell_with_lists(async |fleet| {
        configure(fleet, "mmmddd", 5);
        start_with_founders(fleet, 0..6, 0..3).await;

        // Afterwards the plan of the bootstrap has none of them, and an agent that has joined may lead.
        for founder in 0..3 {
            add(fleet, founder..founder + 1).await;
        }
        assert!(fleet.voters(5).starts_with(&[0, 1, 2]));
        assert_voters_stay(fleet, 5, DEAD_AFTER + 10 * S).await;
    });
}

/// Three servers and three programs, of which one is a learner. DNS also lists those that have stopped.
async fn start_servers_and_programs(fleet: &Fleet) -> ClusterId {
    configure(fleet, "dddmmm", 5);
    add(fleet, 0..3).await;
    fleet.keep_listed((0..6).collect());
    add(fleet, 3..6).await
}

/// No agent waits until its attempts to hand over time out.
async fn stop_promptly(fleet: &Fleet, agents: Range<usize>) {
    fleet.stop(agents);
    fleet.within(5 * S, "the agents stop", fleet.stopped()).await;
}

#[test]
fn orderly_shutdown_is_prompt_and_the_disks_alone_restart_the_cluster() {
    tell_with_lists(async |fleet| {
        let cluster = start_servers_and_programs(fleet).await;
        stop_promptly(fleet, 0..3).await;
        stop_promptly(fleet, 3..6).await;
        assert_eq!(add(fleet, 0..3).await, cluster);
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn program_that_joins_during_a_shutdown_costs_the_disks_no_majority() {
    tell_with_lists(async |fleet| {
        configure(fleet, "dddmmm", 5);
        let cluster = add(fleet, 0..5).await;
        fleet.keep_listed((0..6).collect());
        stop_promptly(fleet, 2..3).await;
        add(fleet, 5..6).await;

        stop_promptly(fleet, 0..2).await;
        stop_promptly(fleet, 3..6).await;
        assert_eq!(add(fleet, 0..3).await, cluster);
    });
}

#[test]
fn only_voter_keeps_its_vote_from_a_learner_in_memory_unless_it_leaves() {
    tell_with_hints(async |fleet| {
        configure(fleet, "dm", 5);
        let cluster = create(fleet, 1).await;
        add(fleet, 1..2).await;
        stop_promptly(fleet, 0..1).await;
        assert_eq!(fleet.voters(1), [0]);

        fleet.configure(0, |builder| builder.ttl_max(TTL_MAX).leave_on_stop(true));
        add(fleet, 0..1).await;
        stop_promptly(fleet, 0..1).await;
        assert_eq!(fleet.settled().await, cluster);
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn kept_vote_outlasts_its_leader_and_moves_when_dns_drops_the_server() {
    tell_with_lists(async |fleet| {
        start_servers_and_programs(fleet).await;
        let leader =
            (0..3).find(|agent| fleet.agent(*agent).unwrap().status().role == MemberRole::Leader).unwrap();
        let server = (leader + 1) % 3;
        stop_promptly(fleet, server..server + 1).await;
        add(fleet, leader..leader + 1).await;
        assert_voters_stay(fleet, 5, DEAD_AFTER + 5 * S).await;
        assert!(fleet.voters(5).contains(&server));

        fleet.keep_listed(Vec::new());
        fleet.until(5 * S, "the vote moves", || !fleet.voters(5).contains(&server)).await;
    });
}

/// Starts an agent in memory for each of three disks, which then stops. `listed_after` has the disks that DNS lists after each stop.
async fn replace_disks_in_turn(fleet: &Fleet, listed_after: impl Fn(usize) -> Vec<usize>) {
    add(fleet, 0..3).await;
    fleet.keep_listed(vec![0, 1, 2]);
    for disk in 0..3 {
        fleet.start([disk + 3]);
        let _ = fleet.ready(disk + 3).await;
        stop_promptly(fleet, disk..disk + 1).await;

        fleet.keep_listed(listed_after(disk));
        fleet.until(10 * S, "the vote moves", || !fleet.voters(3).contains(&disk)).await;
    }
    fleet.until(5 * S, "only the new agents vote", || fleet.voters(5) == [3, 4, 5]).await;
    fleet.assert_nothing_lost().await;
}

#[test]
fn agents_in_memory_replace_all_disks_if_dns_drops_each_before_the_next_stops() {
    tell_with_lists(async |fleet| {
        configure(fleet, "dddmmm", 5);
        replace_disks_in_turn(fleet, |disk| (disk + 1..3).collect()).await;
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn agents_in_memory_replace_all_disks_that_leave() {
    tell_with_lists(async |fleet| {
        configure(fleet, "dddmmm", 5);
        (0..3).for_each(|disk| fleet.configure(disk, |builder| builder.ttl_max(TTL_MAX).leave_on_stop(true)));
        replace_disks_in_turn(fleet, |_| vec![0, 1, 2]).await;
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn agents_in_memory_replace_all_disks_under_the_same_names() {
    tell_with_hints(async |fleet| {
        configure(fleet, "ddd", 5);
        let cluster = create(fleet, 3).await;
        for agent in 0..3 {
            stop_promptly(fleet, agent..agent + 1).await;
            fleet.wipe([agent]);
            fleet.keep_in_memory(agent);
            if agent == 1 {
                fleet.give_new_address(agent);
            }
            assert_eq!(add(fleet, agent..agent + 1).await, cluster);
        }

        let health = fleet.ready(0).await.cluster_health().await.unwrap();
        assert_eq!((health.voters, health.reachable_voters), (3, 3));
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn deployments_during_a_long_absence_of_a_disk_cost_the_disks_no_majority() {
    tell_with_lists(async |fleet| {
        configure(fleet, "dddmmm", 5);
        for agent in 0..6 {
            fleet.configure(agent, |builder| {
                builder.ttl_max(TTL_MAX).voters_max(5).dead_after(6 * S).forget_after(12 * S)
            });
        }
        let cluster = add(fleet, 0..3).await;
        fleet.keep_listed((0..6).collect());
        add(fleet, 3..6).await;

        fleet.apply(fleet.pick(&[NemesisOp::Stop as fn(usize) -> NemesisOp, NemesisOp::Crash])(2));
        for _ in 0..2 {
            fleet.sleep(14 * S).await;
            stop_promptly(fleet, 3..6).await;
            fleet.sleep(2 * S).await;
            add(fleet, 3..6).await;
        }
        assert_survives_power_cut(fleet, cluster).await;
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn server_that_returns_keeps_its_vote_until_the_leader_reaches_it() {
    tell_with_hints(async |fleet| {
        configure(fleet, "ddmm", 3);
        create(fleet, 3).await;
        add(fleet, 3..4).await;
        stop_promptly(fleet, 1..2).await;
        fleet.sleep(6 * S).await;

        fleet.give_new_address(1);
        fleet.start([1]);
        assert_voters_stay(fleet, 0, 10 * S).await;
    });
}
