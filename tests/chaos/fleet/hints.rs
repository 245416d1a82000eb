//! Peers that have only hints: no partition gives a second cluster, and two mistakes do.

use std::rc::Rc;

use futures_util::future::join_all;
use leasehold::{
    Lease,
    chaos::NemesisOp,
    errors::{InitError, LossReason},
    members::ClusterId,
};

use super::harness::{CLIENT, Fleet, Setup, Storage};
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

fn tell(storage: Storage, story: impl AsyncFn(&Fleet) + Sync) {
    run_seeds(seeds(1, 30), |seed| Setup { seed, storage, bug: None }.run_with_hints(&story));
}

pub(super) async fn init(fleet: &Fleet, agent: usize) -> Result<ClusterId, InitError> {
    fleet.until(S, "the agent has its port", || fleet.handle(agent).is_some()).await;
    let handle = fleet.handle(agent).unwrap();
    fleet.spawn_on(agent, async move { handle.init().await }).await.unwrap()
}

/// Starts the first peers, and creates their cluster.
pub(super) async fn create(fleet: &Fleet, peers: usize) -> ClusterId {
    fleet.start(0..peers);
    fleet.until(S, "the agent has its port", || fleet.handle(0).is_some()).await;
    let handle = fleet.handle(0).unwrap();
    let cluster = fleet.spawn_on(0, async move { handle.init_holders_gone().await }).await.unwrap().unwrap();
    assert_eq!(fleet.settled().await, cluster);
    cluster
}

async fn orders(fleet: &Fleet, agent: usize) -> Rc<Lease> {
    let grant = async { fleet.ready(agent).await.acquire("orders.db").await.unwrap() };
    fleet.observe(fleet.within(30 * S, "a grant", grant).await)
}

pub(super) async fn split_in_halves(fleet: &Fleet) {
    let cluster = create(fleet, 6).await;
    fleet.until(10 * S, "five voters", || fleet.voters(0).len() == 5).await;
    fleet.partition(&[0, 1, 2], &[3, 4, 5]);
    fleet.sleep(20 * S).await;
    let has_forgotten = |agent: &usize| fleet.handle(*agent).unwrap().waiting_for().is_some();
    assert_eq!((0..6).find(has_forgotten), None, "an agent has forgotten its cluster");
    fleet.apply(NemesisOp::HealAll);
    assert_eq!(fleet.settled().await, cluster);
}

#[test]
fn six_peers_in_two_halves_keep_their_one_cluster() {
    tell(Storage::Memory, split_in_halves);
}

#[test]
fn peers_form_no_cluster_by_themselves_and_init_finds_one_that_the_hints_show_late() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        fleet.sleep(10 * S).await;
        assert!((0..3).all(|agent| fleet.handle(agent).unwrap().waiting_for().unwrap().contains("init")));
        let cluster = fleet.client(CLIENT, "operator").init().await.unwrap();
        fleet.settled().await;
        fleet.partition(&[0, 1, 2], &[3]);
        fleet.start([3]);
        let heal = async {
            fleet.sleep(500 * MS).await;
            fleet.apply(NemesisOp::HealAll);
        };
        let (second, ()) = futures_util::join!(init(fleet, 3), heal);
        assert!(
            matches!(second, Err(InitError::AlreadyFormed { cluster: it }) if it == cluster),
            "{second:?}"
        );
    });
}

#[test]
fn init_at_more_peers_than_vote_ends_before_the_wait_of_the_new_cluster() {
    for storage in [Storage::Disks, Storage::Memory] {
        tell(storage, async |fleet| {
            (0..7).for_each(|agent| fleet.configure(agent, |builder| builder.ttl_max(60 * S)));
            fleet.start(0..7);
            fleet.sleep(7 * S).await;

            let calls = join_all((0..7).map(|agent| init(fleet, agent)));
            let results = fleet.within(10 * S, "all calls of init end", calls).await;
            let existing = results.iter().filter(|it| matches!(it, Err(InitError::AlreadyFormed { .. })));
            assert_eq!((results.iter().flatten().count(), existing.count()), (1, 6), "{results:?}");
            for wait in (0..7).map(|agent| fleet.handle(agent).unwrap().waiting_for().unwrap()) {
                assert!(!wait.contains("init"), "{wait}");
            }
        });
    }
}

#[test]
fn client_with_hints_keeps_its_leases_while_every_peer_is_replaced() {
    tell(Storage::Memory, async |fleet| {
        create(fleet, 3).await;
        let replace = async {
            for old in 0..3 {
                fleet.start([old + 3]);
                fleet.settled().await;
                fleet.stop([old]);
                fleet.stopped().await;
            }
            fleet.assert_nothing_lost().await;
        };
        fleet.with_client(replace).await;
    });
}

#[test]
fn peers_without_a_majority_wait_and_name_the_cluster() {
    tell(Storage::Memory, async |fleet| {
        let cluster = create(fleet, 3).await;
        fleet.until(10 * S, "three voters", || fleet.voters(0).len() == 3).await;
        fleet.wipe([1, 2]);
        fleet.start(3..6);
        fleet.sleep(15 * S).await;
        assert_eq!(fleet.voters(0), [0, 1, 2]);

        // A peer that met the leader before it missed its majority has begun to join. It starts again about now, and asks anew.
        let names_the_cluster = || {
            let wait = fleet.handle(3).unwrap().waiting_for().unwrap();
            assert!(!wait.contains("init"), "{wait}");
            wait.contains(&cluster.to_string())
        };
        fleet.until(5 * S, "the peer names the cluster", names_the_cluster).await;
    });
}

#[test]
fn peer_that_nobody_can_call_keeps_its_node_and_says_what_works() {
    tell(Storage::Memory, async |fleet| {
        create(fleet, 1).await;
        fleet.apply(NemesisOp::Unroutable { from: 0, to: 1 });
        fleet.start([1]);
        fleet.sleep(8 * S).await;
        for _ in 0..50 {
            let wait = fleet.handle(1).unwrap().waiting_for().unwrap();
            assert!(wait.contains("use a client there"), "{wait}");
            fleet.sleep(100 * MS).await;
        }
    });
}

/// Both hold the name. The newer token is larger, and the older cluster ends when the two meet.
async fn meet(fleet: &Fleet, old: Rc<Lease>, new: Rc<Lease>) {
    assert!(old.check().is_ok() && new.check().is_ok(), "the story needs two holders");
    assert!(new.token() > old.token());
    fleet.apply(NemesisOp::HealAll);
    let lost = fleet.within(20 * S, "the older cluster gives up", old.lost()).await;
    assert_eq!(lost.reason, LossReason::ClusterLost);
    fleet.settled().await;
    new.check().unwrap();
}

#[test]
fn second_init_in_a_partition_gives_two_holders_until_the_clusters_meet() {
    tell(Storage::Memory, async |fleet| {
        fleet.observer(|observer| observer.allows_two_clusters = true);
        create(fleet, 3).await;
        let old = orders(fleet, 0).await;
        fleet.partition(&[0, 1, 2], &[3]);
        fleet.start([3]);
        init(fleet, 3).await.unwrap();
        meet(fleet, old, orders(fleet, 3).await).await;
    });
}

#[test]
fn directories_of_a_replaced_cluster_give_two_holders_until_the_clusters_meet() {
    tell(Storage::Disks, async |fleet| {
        fleet.observer(|observer| observer.allows_two_clusters = true);
        create(fleet, 3).await;
        (0..3).for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
        fleet.start([3]);
        init(fleet, 3).await.unwrap();
        let new = orders(fleet, 3).await;
        fleet.partition(&[0, 1, 2], &[3]);
        fleet.start(0..3);
        meet(fleet, orders(fleet, 0).await, new).await;
    });
}

#[test]
fn newer_cluster_of_strangers_among_the_hints_is_neither_joined_nor_replaces_ours() {
    tell(Storage::Memory, async |fleet| {
        let cluster = create(fleet, 1).await;
        fleet.start_strangers(vec![10, 11, 12], Vec::new());
        let _stranger = fleet.ready(10).await;
        fleet.start([1]);
        assert_eq!(fleet.settled().await, cluster);
        fleet.assert_nothing_lost().await;
    });
}

#[test]
fn recovered_cluster_waits_only_for_the_leases_that_the_old_one_has_granted_since() {
    for has_granted_since in [false, true] {
        tell(Storage::Disks, async |fleet| {
            fleet.observer(|observer| observer.allows_two_clusters = true);
            for agent in 0..3 {
                fleet.configure(agent, |builder| builder.ttl_max(40 * S));
                fleet.delay_hints(agent, 0);
            }
            create(fleet, 3).await;
            let client = fleet.connect(CLIENT).await;
            let long_lease = async |name: &str| client.lease(name).ttl(40 * S).acquire().await.unwrap();
            let _before = long_lease("before").await;
            fleet.sleep(S).await;
            fleet.apply(NemesisOp::PowerLoss(0));
            let cluster = fleet.recover(0).await.unwrap();
            fleet.sleep(S).await;
            let since = if has_granted_since { Some(long_lease("orders.db").await) } else { None };
            fleet.sleep(S).await;
            fleet.apply(NemesisOp::Isolate(CLIENT));
            fleet.start(0..3);
            let has_joined = |agent| fleet.agent(agent).is_some_and(|it| it.status().cluster == cluster);
            fleet.until(20 * S, "all join the recovered cluster", || (0..3).all(has_joined)).await;
            let agent = fleet.ready(0).await;
            let limit = if has_granted_since { 45 * S } else { 15 * S };
            let _new = fleet.within(limit, "a grant", agent.acquire("orders.db")).await.unwrap();
            assert!(since.is_none_or(|lease| lease.check().is_err()), "two holders");
        });
    }
}
