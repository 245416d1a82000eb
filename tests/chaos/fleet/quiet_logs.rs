//! A healthy first start, rolling restart and shutdown warn of nothing. A crash and a start that hangs do.

use std::time::Duration;

use leasehold::chaos::{DnsConditions, NemesisOp};

use super::{
    harness::{Fleet, Setup, Storage, tell},
    hints::init,
};
use crate::{
    S,
    recorded_log::RecordedLog,
    seeds::{run_seeds, seeds, variants},
};

#[derive(Clone, Copy, PartialEq)]
enum Forming {
    Expect,
    Init,
    Hints,
}

/// Starts three agents one after the other. The others come during the bootstrap wait.
async fn start(fleet: &Fleet, forming: Forming, agents: usize, bootstrap_wait: Duration) {
    for agent in 0..agents {
        fleet.configure(agent, move |builder| builder.ttl_max(bootstrap_wait));
        if forming == Forming::Init {
            fleet.set_discovery(agent, None);
        }
    }

    for agent in 0..3 {
        fleet.start([agent]);
        fleet.sleep(fleet.random_duration(3 * S, 8 * S)).await;
    }
    if forming != Forming::Expect {
        init(fleet, 0).await.unwrap();
    }
    fleet.start(3..agents);
    fleet.settled_within(bootstrap_wait + 30 * S).await;
}

async fn start_restart_and_stop(fleet: &Fleet, forming: Forming) {
    let log = RecordedLog::start();
    let agents = fleet.pick(&[3, 4, 6]);
    start(fleet, forming, agents, 15 * S).await;
    log.assert_warnings(&[]);

    for agent in 0..agents {
        fleet.stop([agent]);
        fleet.stopped().await;
        fleet.sleep(fleet.random_duration(Duration::ZERO, 6 * S)).await;
        fleet.start([agent]);
        fleet.settled().await;
    }
    log.assert_warnings(&[]);

    let is_one_by_one = fleet.pick(&[false, true]);
    for agent in 0..agents {
        fleet.stop([agent]);
        if is_one_by_one {
            fleet.stopped().await;
        }
    }
    fleet.stopped().await;

    // Agents that still run then lose their leases, or can't release them at their own stop.
    if !log.take("this stop takes the majority away").is_empty() {
        log.take("no renewal was answered");
        log.take("no majority has confirmed their release");
    }
    log.assert_warnings(&[]);
}

fn assert_quiet(forming: Forming) {
    for storage in variants([Storage::Memory, Storage::Disks]) {
        run_seeds(seeds(1, 30), |seed| {
            let setup = Setup { seed, storage, bug: None };
            let story = async |fleet: &Fleet| start_restart_and_stop(fleet, forming).await;
            if forming == Forming::Hints { setup.run_with_hints(story) } else { setup.run(story) }
        });
    }
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn healthy_fleet_with_dns_warns_of_nothing() {
    assert_quiet(Forming::Expect);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn healthy_fleet_with_init_warns_of_nothing() {
    assert_quiet(Forming::Init);
}

#[test]
fn healthy_fleet_with_hints_warns_of_nothing() {
    assert_quiet(Forming::Hints);
}

/// How long the DNS servers of Kubernetes repeat an answer.
const CACHE_TIME: Duration = Duration::from_secs(30);

/// Starts pods that no cache lists for some time. Afterwards the caches disagree.
async fn start_behind_caches(fleet: &Fleet, pods: &[usize]) {
    let caches = DnsConditions { age_max: CACHE_TIME, hides_members: true, ..DnsConditions::default() };
    fleet.apply(NemesisOp::Dns(DnsConditions { hidden: pods.to_vec(), ..caches.clone() }));
    fleet.start(pods.iter().copied());
    fleet.sleep(fleet.pick(&[S, CACHE_TIME / 2, CACHE_TIME])).await;
    fleet.apply(NemesisOp::Dns(caches));
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn first_start_and_rollout_behind_dns_caches_warn_of_nothing() {
    tell(Storage::Memory, async |fleet| {
        let log = RecordedLog::start();
        start_behind_caches(fleet, &[0]).await;
        start_behind_caches(fleet, &[1, 2]).await;
        fleet.settled_within(2 * CACHE_TIME).await;
        log.assert_warnings(&[]);

        for old in 0..3 {
            start_behind_caches(fleet, &[old + 3]).await;
            fleet.settled_within(2 * CACHE_TIME).await;
            fleet.stop([old]);
        }
        fleet.sleep(CACHE_TIME).await;
        log.assert_warnings(&[]);
    });
}

#[test]
fn voters_that_return_late_with_new_addresses_warn_of_nothing() {
    tell(Storage::Disks, async |fleet| {
        fleet.start(0..3);
        fleet.settled().await;
        let log = RecordedLog::start();
        for pod in 0..3 {
            fleet.stop([pod]);
            fleet.stopped().await;
            fleet.apply(NemesisOp::SwapAddresses(pod, pod + 3));
            start_behind_caches(fleet, &[pod]).await;
            fleet.settled_within(2 * CACHE_TIME).await;
        }
        log.assert_warnings(&[]);
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn each_agent_warns_once_of_answers_that_stay_short() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..5);
        fleet.settled().await;
        let log = RecordedLog::start();
        fleet.apply(NemesisOp::DnsAnswerMax(Some(3)));
        fleet.sleep(3 * CACHE_TIME).await;
        log.assert_warnings(&["has only some of the agents"; 5]);
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn learner_warns_of_nothing_during_a_long_bootstrap_wait() {
    tell(Storage::Disks, async |fleet| {
        let log = RecordedLog::start();
        start(fleet, Forming::Expect, 4, 90 * S).await;
        log.assert_warnings(&[]);
    });
}

#[test]
fn agent_warns_when_the_others_have_not_come_in_the_time_of_a_dns_cache() {
    tell(Storage::Memory, async |fleet| {
        let log = RecordedLog::start();
        fleet.start([0]);
        fleet.sleep(CACHE_TIME).await;
        log.assert_warnings(&[]);
        fleet.sleep(10 * S).await;
        log.assert_warnings(&["waiting for more agents"]);
    });
}

#[test]
fn crashed_voter_gets_one_warning() {
    tell(Storage::Disks, async |fleet| {
        fleet.start(0..3);
        fleet.settled().await;
        let log = RecordedLog::start();
        fleet.wipe([fleet.pick(&[0, 1, 2])]);
        fleet.sleep(10 * S).await;
        log.assert_warnings(&["a member is unreachable"]);
    });
}
