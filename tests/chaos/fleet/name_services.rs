//! Name services that give only some of the addresses, or one that has gone to another fleet.

use leasehold::{
    chaos::{DnsConditions, NemesisOp},
    errors::AcquireError,
    members::ClusterId,
};

use super::harness::{CLIENT, Fleet, Storage, TTL_MAX, tell};
use crate::{MS, S};

/// Replicas start behind a name with short answers. Later they can't reach each other for a while.
async fn outage_with_short_answers(fleet: &Fleet, replicas: usize, answer_max: usize) {
    fleet.apply(NemesisOp::DnsAnswerMax(Some(answer_max)));
    // Without leases of their own, many replicas are quick to simulate.
    (0..replicas).for_each(|agent| fleet.apply(NemesisOp::Restart(agent)));
    outage(fleet, replicas).await;
}

/// The answers are short only when the cluster has formed.
pub(super) async fn grow_beyond_an_answer(fleet: &Fleet) {
    (0..5).for_each(|agent| fleet.apply(NemesisOp::Restart(agent)));
    fleet.settled().await;
    fleet.apply(NemesisOp::DnsAnswerMax(Some(5)));
    (5..9).for_each(|agent| fleet.apply(NemesisOp::Restart(agent)));
    outage(fleet, 9).await;
}

async fn outage(fleet: &Fleet, replicas: usize) {
    let cluster = fleet.settled().await;
    (0..replicas).for_each(|agent| fleet.apply(NemesisOp::Isolate(agent)));
    fleet.sleep(30 * S).await;
    fleet.apply(NemesisOp::HealAll);
    let has_forgotten = |agent: &usize| fleet.handle(*agent).unwrap().waiting_for().is_some();
    assert_eq!((0..replicas).find(has_forgotten), None, "an agent has forgotten its cluster");
    assert_eq!(fleet.settled().await, cluster);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn fleet_forms_and_keeps_its_cluster_with_three_addresses_in_an_answer() {
    tell(Storage::Memory, async |fleet| outage_with_short_answers(fleet, 6, 3).await);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn twelve_replicas_form_and_keep_their_cluster_with_short_answers() {
    tell(Storage::Memory, grow_beyond_an_answer);
    for answer_max in [8, 3] {
        tell(Storage::Memory, async |fleet| outage_with_short_answers(fleet, 12, answer_max).await);
    }
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn new_agents_wait_for_a_cluster_that_only_some_answers_show() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        let cluster = fleet.settled().await;
        fleet.apply(NemesisOp::DnsAnswerMax(Some(3)));
        fleet.partition(&[0, 1, 2], &[3, 4, 5, 6, 7, 8]);
        fleet.start(3..9);
        fleet.sleep(45 * S).await;
        fleet.apply(NemesisOp::HealAll);
        assert_eq!(fleet.settled().await, cluster);
        fleet.assert_nothing_lost().await;
    });
}

/// Agent 2 crashes, and a newer fleet of the agents 3 to 5 gets its address, which the first name goes on listing. Returns the
/// clusters of both.
async fn give_an_address_to_strangers(fleet: &Fleet) -> (ClusterId, ClusterId) {
    fleet.start(0..3);
    let own = fleet.settled().await;
    fleet.apply(NemesisOp::SwapAddresses(2, 3));
    // Apart at first, so that the strangers form whatever the first fleet takes them for.
    fleet.partition(&[0, 1], &[3, 4, 5]);
    fleet.start_strangers(vec![3, 4, 5], vec![3]);
    let strangers = fleet.ready(3).await.status().cluster;
    fleet.apply(NemesisOp::HealAll);
    (own, strangers)
}

/// Clients connect, and the fleet gets a replacement.
pub(super) async fn meet_strangers(fleet: &Fleet) {
    let (own, strangers) = give_an_address_to_strangers(fleet).await;
    let held = fleet.observe(fleet.ready(0).await.acquire("orders.db").await.unwrap());
    for _ in 0..20 {
        let client = fleet.connect(CLIENT).await;
        let result = client.lease("orders.db").try_acquire().await;
        assert!(matches!(result, Err(AcquireError::Held { .. })), "two holders of orders.db: {result:?}");
        client.close().await;
    }
    fleet.start([6]);
    assert_eq!(fleet.settled().await, own, "the fleet has joined the strangers");
    fleet.assert_nothing_lost().await;
    held.check().unwrap();
    let status = fleet.ready(3).await.status();
    assert_eq!((status.cluster, status.members.len()), (strangers, 3));
}

#[test]
fn fleets_stay_apart_when_an_address_moves_from_one_to_the_other() {
    tell(Storage::Memory, meet_strangers);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn strangers_are_neither_joined_nor_followed_while_the_own_fleet_is_silent() {
    for storage in [Storage::Memory, Storage::Disks] {
        tell(storage, async |fleet| {
            fleet.start(0..3);
            let own = fleet.settled().await;
            let client = fleet.connect(CLIENT).await;
            fleet.sleep(3 * S).await;
            // The strangers get more than half of the listed addresses.
            fleet.partition(&[0, 1, 2], &[6, CLIENT]);
            fleet.start_strangers(vec![3, 4, 5, 7, 8], vec![3, 4, 5, 7, 8]);
            let _ = fleet.ready(3).await;
            let result = client.lease("orders.db").wait_at_most(8 * S).acquire().await;
            assert!(result.is_err(), "the client has followed the strangers");
            fleet.start([6]);
            fleet.sleep(10 * S).await;
            assert!(fleet.agent(6).is_none(), "the new agent has joined the strangers");
            fleet.apply(NemesisOp::HealAll);
            assert_eq!(fleet.settled().await, own);
            assert_eq!(client.status().await.unwrap().cluster, own);
        });
    }
}

/// The fleets even have the same name to discover, and meet only after both have formed.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn fleets_with_different_cluster_names_stay_apart() {
    tell(Storage::Memory, async |fleet| {
        let hide = |hidden| fleet.apply(NemesisOp::Dns(DnsConditions { hidden, ..DnsConditions::default() }));
        for (name, agents) in [("app", 0..3), ("test", 3..6)] {
            hide((0..agents.start).collect());
            for agent in agents.clone() {
                fleet.configure(agent, move |builder| builder.ttl_max(TTL_MAX).cluster_name(name));
                fleet.apply(NemesisOp::Restart(agent));
            }
            let _ = fleet.ready(agents.start).await;
        }
        let held = fleet.ready(0).await.acquire("orders.db").await.unwrap();
        hide(Vec::new());
        for _ in 0..20 {
            let client = fleet.client(CLIENT, "job").cluster_name("app").connect().await.unwrap();
            assert_eq!(client.holder("orders.db").await.unwrap().unwrap().token, held.token());
            client.close().await;
            fleet.sleep(500 * MS).await;
        }
        held.check().unwrap();
    });
}
