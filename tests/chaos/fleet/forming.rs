//! When a cluster forms, and when it must not.

use leasehold::{chaos::NemesisOp, errors::InitError};

use super::harness::{CLIENT, Fleet, Storage, TTL_MAX, tell};
use crate::{S, recorded_log::RecordedLog};

/// Lets some time pass, in which none of these agents may become ready. Each must say why.
async fn assert_waiting(fleet: &Fleet, agents: impl IntoIterator<Item = usize>) {
    fleet.sleep(15 * S).await;
    for agent in agents {
        assert!(fleet.agent(agent).is_none(), "agent {agent} is ready");
        assert!(
            fleet.handle(agent).unwrap().waiting_for().is_some(),
            "agent {agent} doesn't say why it waits"
        );
    }
}

#[test]
fn cluster_forms_when_enough_agents_are_listed_and_all_of_them_answer() {
    for storage in [Storage::Memory, Storage::Disks] {
        tell(storage, async |fleet| {
            fleet.start(0..2);
            assert_waiting(fleet, 0..2).await;
            fleet.apply(NemesisOp::Isolate(3));
            fleet.start([3, 2]);
            assert_waiting(fleet, 0..4).await;
            let reason = fleet.handle(0).unwrap().waiting_for().unwrap();
            assert!(reason.contains("agent-3"), "{reason}");
            fleet.apply(NemesisOp::Rejoin(3));
            fleet.sleep(TTL_MAX).await;
            assert_eq!(fleet.observer(|observer| observer.clusters()), 0, "a grant before ttl_max");
            fleet.settled().await;
        });
    }
}

/// Three new agents start, and can't reach the cluster, which has this many agents.
pub(super) async fn start_out_of_reach(fleet: &Fleet, size: usize) {
    fleet.start(0..3);
    let cluster = fleet.settled().await;
    fleet.stop(size..3);
    fleet.stopped().await;
    fleet.partition(&[0, 1, 2], &[3, 4, 5]);
    fleet.start(3..6);
    assert_waiting(fleet, 3..6).await;
    fleet.apply(NemesisOp::HealAll);
    assert_eq!(fleet.settled().await, cluster);
    fleet.assert_nothing_lost().await;
}

#[test]
fn new_agents_wait_for_a_cluster_that_they_cannot_reach() {
    for size in [3, 1] {
        tell(Storage::Memory, async |fleet| start_out_of_reach(fleet, size).await);
    }
}

#[test]
fn without_expect_only_init_forms_a_cluster_and_it_waits_unless_the_holders_are_gone() {
    tell(Storage::Disks, async |fleet| {
        for agent in 0..3 {
            fleet.set_discovery(agent, None);
            fleet.configure(agent, |builder| builder);
        }
        fleet.start(0..3);
        assert_waiting(fleet, 0..3).await;
        let handle = fleet.handle(1).unwrap();
        let cluster =
            fleet.spawn_on(1, async move { handle.init_holders_gone().await }).await.unwrap().unwrap();
        assert_eq!(fleet.settled_within(3 * S).await, cluster);
        let long = fleet.ready(0).await.lease("orders.db").ttl(60 * S).acquire().await.unwrap();
        long.release().await.unwrap();
        let again = fleet.client(CLIENT, "operator").init().await;
        assert!(
            matches!(again, Err(InitError::AlreadyFormed { cluster: found }) if found == cluster),
            "{again:?}"
        );

        fleet.wipe(0..3);
        fleet.start(0..3);
        assert_waiting(fleet, 0..3).await;
        let next = fleet.client(CLIENT, "operator").init().await.unwrap();
        assert_ne!(next, cluster);
        fleet.sleep(9 * S).await;
        assert!(
            (0..3).all(|agent| fleet.agent(agent).is_none()),
            "an agent is ready before the wait has ended"
        );
        assert_eq!(fleet.settled_within(4 * S).await, next);
    });
}

#[test]
fn agent_that_waits_can_be_stopped() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..2);
        fleet.stop([0]);
        fleet.sleep(S).await;
        fleet.stop([1]);
        fleet.until(2 * S, "both have stopped", || fleet.stopping().is_empty()).await;
    });
}

#[test]
fn joiner_without_a_log_outlasts_late_answers_but_not_its_cluster() {
    for storage in [Storage::Memory, Storage::Disks] {
        tell(storage, async |fleet| {
            // A cluster registers no member during its bootstrap wait.
            (0..4).for_each(|agent| fleet.configure(agent, |builder| builder.ttl_max(60 * S)));
            fleet.start(0..3);
            fleet.sleep(6 * S).await;
            fleet.start([3]);
            fleet.sleep(4 * S).await;

            let log = RecordedLog::start();
            for _ in 0..2 {
                fleet.apply(NemesisOp::Isolate(3));
                fleet.sleep(6 * S).await;
                fleet.apply(NemesisOp::Rejoin(3));
                fleet.sleep(6 * S).await;
            }
            assert_eq!(log.take("starting again"), [""; 0]);

            fleet.wipe(0..3);
            fleet.sleep(15 * S).await;
            assert_eq!(log.take("none of its members answers").len(), 1);
        });
    }
}
