//! Agents in memory form no cluster in the place of durable voters that may return.

use std::ops::Range;

use leasehold::{chaos::NemesisOp, members::ClusterId};

use super::harness::{Fleet, Storage, TTL_MAX, tell};
use crate::{S, recorded_log::RecordedLog};

const DURABLE: Range<usize> = 0..3;
const IN_MEMORY: Range<usize> = 3..6;

async fn start_both_kinds(fleet: &Fleet) -> ClusterId {
    fleet.start(DURABLE);
    fleet.settled().await;

    IN_MEMORY.for_each(|agent| fleet.keep_in_memory(agent));
    fleet.start(IN_MEMORY);
    fleet.settled().await
}

/// DNS drops them at once.
fn crash_durable_agents(fleet: &Fleet) {
    DURABLE.for_each(|agent| fleet.apply(NemesisOp::Crash(agent)));
}

async fn assert_no_second_cluster(fleet: &Fleet) {
    fleet.sleep(20 * S).await;
    assert_eq!(fleet.observer(|observer| observer.clusters()), 1, "a second cluster has granted");
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn agents_in_memory_name_the_absent_voters_and_bootstrap_only_after_a_restart() {
    tell(Storage::Disks, async |fleet| {
        let cluster = start_both_kinds(fleet).await;
        let log = RecordedLog::start();
        crash_durable_agents(fleet);

        // These have new names and addresses, so they replace nobody.
        fleet.start(6..9);
        assert_no_second_cluster(fleet).await;
        let lines = log.take("waiting for voters with data directories");
        let is_helpful =
            |line: &String| ["WARN", "agent-0", "restart"].iter().all(|word| line.contains(word));
        assert!(lines.iter().any(is_helpful), "{lines:#?}");
        let wait = fleet.handle(6).unwrap().waiting_for().unwrap();
        assert!(wait.contains("restart"), "{wait}");

        fleet.start(IN_MEMORY);
        assert_ne!(fleet.settled().await, cluster);
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn voters_that_start_without_their_directories_replace_nobody() {
    tell(Storage::Disks, async |fleet| {
        start_both_kinds(fleet).await;
        crash_durable_agents(fleet);

        DURABLE.for_each(|agent| fleet.keep_in_memory(agent));
        fleet.start(DURABLE);
        assert_no_second_cluster(fleet).await;
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn agents_that_never_vote_hold_up_no_bootstrap() {
    tell(Storage::Disks, async |fleet| {
        for agent in IN_MEMORY {
            fleet.configure(agent, |builder| builder.ttl_max(TTL_MAX).learner_only(true));
        }
        let cluster = start_both_kinds(fleet).await;
        crash_durable_agents(fleet);

        fleet.start(6..9);
        assert_ne!(fleet.settled().await, cluster);
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn agents_in_memory_follow_founders_that_have_bootstrapped_with_empty_directories() {
    // The other agents have discovery.
    for with_founders in [0..6, DURABLE] {
        tell(Storage::Disks, async |fleet| {
            for agent in 0..6 {
                fleet.configure(agent, |builder| builder.ttl_max(TTL_MAX));
            }
            with_founders.clone().for_each(|agent| fleet.set_founders(agent, DURABLE));
            let cluster = start_both_kinds(fleet).await;

            fleet.partition(&[0, 1, 2], &[3, 4, 5]);
            fleet.wipe(DURABLE);
            fleet.start(DURABLE);
            let _ = fleet.ready(0).await;

            fleet.apply(NemesisOp::HealAll);
            assert_ne!(fleet.settled().await, cluster);
        });
    }
}
