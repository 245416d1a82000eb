//! A new cluster and the leases of an older one.

use std::{rc::Rc, time::Duration};

use leasehold::{
    ClusterHandle, Lease,
    chaos::{DnsConditions, NemesisOp},
    errors::{AcquireError, Cause, LossReason},
    members::MemberRole,
};

use super::harness::{CLIENT, Fleet, OTHER_CLIENT, Storage, TTL_MAX, tell};
use crate::S;

const LONG_TTL: Duration = Duration::from_secs(60);

/// Acquires a lease with a long ttl.
async fn long_lease(fleet: &Fleet, handle: &ClusterHandle, name: &str) -> Rc<Lease> {
    fleet.observe(handle.lease(name).ttl(LONG_TTL).acquire().await.unwrap())
}

/// A holder with the longest ttl that it can get is cut off, and all agents start again without their data.
pub(super) async fn lose_all_data(fleet: &Fleet) {
    fleet.start(0..3);
    fleet.settled().await;
    let client = fleet.connect(CLIENT).await;
    let old = match client.lease("orders.db").ttl(LONG_TTL).acquire().await {
        Ok(lease) => lease,
        Err(_) => client.lease("orders.db").ttl(TTL_MAX).acquire().await.unwrap(),
    };
    fleet.apply(NemesisOp::Isolate(CLIENT));
    fleet.wipe(0..3);
    fleet.start(3..6);
    let new = fleet.ready(3).await.acquire("orders.db").await.unwrap();
    assert!(old.check().is_err(), "two holders of orders.db");
    assert!(new.token() > old.token());
}

#[test]
fn holder_that_is_cut_off_has_stopped_when_a_fleet_without_its_data_grants() {
    tell(Storage::Memory, lose_all_data);
    tell(Storage::Disks, lose_all_data);
}

/// Starts three agents with data directories, no limit for ttls, and the default wait of a new cluster.
async fn found(fleet: &Fleet) {
    for machine in [0, 1, 2, 3, CLIENT, OTHER_CLIENT] {
        fleet.set_discovery(machine, None);
        fleet.configure(machine, move |builder| builder.learner_only(machine == 3));
    }
    fleet.start(0..3);
    init_when_possible(fleet).await;
    fleet.settled().await;
}

async fn init_when_possible(fleet: &Fleet) {
    while super::hints::init(fleet, 0).await.is_err() {
        fleet.sleep(S).await;
    }
}

/// The founders lose their disks. The new cluster can meet the witness, which has a long lease, but not the other holder.
async fn replace_the_founders(fleet: &Fleet, witness: &ClusterHandle, machine: usize) {
    let _seen = long_lease(fleet, witness, "witness").await;
    let client = fleet.connect(OTHER_CLIENT).await;
    let old = client.lease("orders.db").ttl(LONG_TTL).acquire().await.unwrap();
    fleet.sleep(fleet.random_duration(S, 10 * S)).await;
    fleet.apply(NemesisOp::Isolate(OTHER_CLIENT));

    // `init` forms no cluster while it knows a member of another one.
    fleet.apply(NemesisOp::Isolate(machine));
    fleet.apply(NemesisOp::Dns(DnsConditions { hidden: vec![machine], ..DnsConditions::default() }));
    fleet.wipe(0..3);
    (0..3).for_each(|agent| fleet.apply(NemesisOp::Restart(agent)));
    init_when_possible(fleet).await;
    fleet.apply(NemesisOp::Rejoin(machine));

    let grant = async { fleet.ready(0).await.acquire("orders.db").await.unwrap() };
    let new = fleet.within(LONG_TTL + 20 * S, "the new cluster grants", grant).await;
    assert!(old.check().is_err(), "two holders of orders.db");
    assert!(fleet.observe(new).token() > old.token());
}

pub(super) async fn meet_an_old_client(fleet: &Fleet) {
    found(fleet).await;
    replace_the_founders(fleet, &*fleet.connect(CLIENT).await, CLIENT).await;
}

#[test]
fn new_cluster_waits_for_the_long_leases_of_a_client_of_the_older_one() {
    tell(Storage::Disks, meet_an_old_client);
}

#[test]
fn founder_whose_clock_is_ahead_does_not_take_its_new_cluster_for_an_old_one() {
    tell(Storage::Disks, async |fleet| {
        found(fleet).await;
        let client = fleet.connect(CLIENT).await;
        let _old = long_lease(fleet, &client, "witness").await;
        fleet.apply(NemesisOp::Isolate(CLIENT));
        fleet.wipe(0..3);
        fleet.apply(NemesisOp::WallClock { agent: 0, wrong_ms: 7_200_000 });
        (0..3).for_each(|agent| fleet.apply(NemesisOp::Restart(agent)));
        init_when_possible(fleet).await;
        let leader = fleet.ready(0).await;
        assert_eq!(leader.status().role, MemberRole::Leader);
        fleet.apply(NemesisOp::Rejoin(CLIENT));
        fleet.sleep(10 * S).await;
        let refusal =
            leader.lease("orders.db").wait_at_most(S).acquire().await.expect_err("it grants too early");
        let waits = matches!(
            &refusal,
            AcquireError::Unavailable { detail, .. } | AcquireError::Unknown { detail, .. }
                if detail.cause() == Cause::OlderLeases
        );
        assert!(waits && !refusal.to_string().contains("majority"), "{refusal}");
        let left = fleet.ready(1).await.cluster_health().await.unwrap().grants_in.unwrap();
        assert!(left > S && left < LONG_TTL, "{left:?}");
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn new_cluster_waits_for_the_long_leases_of_a_member_of_the_older_one() {
    tell(Storage::Disks, async |fleet| {
        found(fleet).await;
        fleet.start([3]);
        replace_the_founders(fleet, &*fleet.ready(3).await, 3).await;
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn cluster_that_adopts_ttl_max_keeps_its_long_leases_and_grants_no_more() {
    tell(Storage::Disks, async |fleet| {
        found(fleet).await;
        let client = fleet.connect(CLIENT).await;
        let lease = long_lease(fleet, &client, "orders.db").await;
        for agent in 0..3 {
            fleet.stop([agent]);
            fleet.stopped().await;
            fleet.set_discovery(agent, Some(3));
            fleet.configure(agent, |builder| builder);
            fleet.start([agent]);
            fleet.settled().await;
        }
        let refusal = client.lease("other.db").ttl(LONG_TTL).acquire().await.unwrap_err().to_string();
        assert!(refusal.contains("ttl_max") || refusal.contains("ttl-max"), "{refusal}");
        lease.check().unwrap();
        assert_eq!(client.holder("orders.db").await.unwrap().unwrap().token, lease.token());
    });
}

/// Beyond the assumption: discovery hides the cluster from three new agents, which can't reach it either.
pub(super) async fn hide_the_voters(fleet: &Fleet) {
    fleet.observer(|observer| observer.allows_two_clusters = true);
    fleet.start(0..3);
    let older = fleet.settled().await;
    let old = fleet.observe(fleet.ready(0).await.acquire("orders.db").await.unwrap());
    fleet.apply(NemesisOp::Dns(DnsConditions { hidden: vec![0, 1, 2], ..DnsConditions::default() }));
    fleet.partition(&[0, 1, 2], &[3, 4, 5]);
    fleet.start(3..6);
    let newer = fleet.ready(3).await;
    let new = fleet.observe(newer.acquire("orders.db").await.unwrap());
    assert!(old.check().is_ok(), "the story needs two holders");
    // However many leases the older cluster grants, storage refuses them after a write of the newer one.
    fleet.sleep(5 * S).await;
    let later = fleet.ready(1).await.acquire("other.db").await.unwrap();
    assert!(later.token() < new.token());

    fleet.apply(NemesisOp::HealAll);
    fleet.apply(NemesisOp::Dns(DnsConditions::default()));
    let lost = fleet.within(5 * S, "the older cluster gives up", old.lost()).await;
    assert_eq!(lost.reason, LossReason::ClusterLost);
    let cluster = fleet.settled().await;
    assert!(cluster != older && cluster == newer.status().cluster);
    new.check().unwrap();
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn tokens_fence_a_hidden_cluster_and_it_gives_up_when_it_meets_the_newer_one() {
    tell(Storage::Memory, hide_the_voters);
    tell(Storage::Disks, hide_the_voters);
}

#[test]
fn agents_that_return_with_the_disks_of_an_older_cluster_join_the_newer_one() {
    tell(Storage::Disks, async |fleet| {
        fleet.start(0..3);
        let older = fleet.settled().await;
        (0..3).for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
        fleet.start(3..6);
        let newer = fleet.settled().await;
        assert_ne!(newer, older);
        // Discovery lists every agent that runs, so the older cluster must not grant, not even for a moment.
        fleet.start(0..3);
        assert_eq!(fleet.settled().await, newer);
        let largest = fleet.observer(|observer| observer.largest_token()).unwrap();
        assert!(fleet.ready(0).await.acquire("orders.db").await.unwrap().token() > largest);
    });
}

#[test]
fn recovered_cluster_waits_for_a_lease_from_before_the_recovery_that_is_still_renewed() {
    tell(Storage::Disks, async |fleet| {
        fleet.observer(|observer| observer.allows_two_clusters = true);
        found(fleet).await;
        fleet.apply(NemesisOp::PowerLoss(0));
        fleet.partition(&[0], &[1, 2, CLIENT]);
        let client = fleet.connect(CLIENT).await;
        let old = long_lease(fleet, &client, "orders.db").await;
        fleet.sleep(S).await;

        fleet.recover(0).await.unwrap();
        fleet.apply(NemesisOp::Restart(0));
        let recovered = fleet.ready(0).await;
        fleet.apply(NemesisOp::HealAll);
        fleet.partition(&[0], &[CLIENT]);

        // The old cluster ends just after a renewal, which its last report can't know.
        fleet.sleep(8 * S).await;
        let before = old.remaining();
        fleet.until(LONG_TTL, "a renewal", || old.remaining() > before).await;
        (1..3).for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
        let grant = fleet.within(LONG_TTL + 20 * S, "a grant", recovered.acquire("orders.db")).await;
        assert!(old.check().is_err(), "two holders of orders.db");
        assert!(grant.unwrap().token() > old.token());
    });
}

/// In a large fleet, a learner passes a report only to the voters.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn wait_for_older_leases_outlives_the_learner_that_was_told_and_all_voters() {
    tell(Storage::Disks, async |fleet| {
        // The new agents have a lower limit, which is an exception of rule L12.
        fleet.observer(|observer| observer.allows_two_clusters = true);
        (0..3).for_each(|agent| fleet.configure(agent, |builder| builder.ttl_max(LONG_TTL)));
        fleet.start(0..3);
        fleet.settled_within(2 * LONG_TTL).await;
        let client = fleet.connect(CLIENT).await;
        let _witness = client.lease("witness").ttl(LONG_TTL).acquire().await.unwrap();

        let agents: Vec<usize> = (3..15).collect();
        fleet.partition(&[CLIENT], &agents);
        fleet.wipe(0..3);
        let older_leases_end = fleet.now() + LONG_TTL;
        fleet.start(agents.clone());
        fleet.settled().await;
        fleet.until(10 * S, "five voters", || fleet.voters(3).len() == 5).await;

        let voters = fleet.voters(3);
        let mut learners: Vec<usize> = agents.into_iter().filter(|agent| !voters.contains(agent)).collect();
        let told = learners.remove(0);
        let survivor = fleet.ready(learners[0]).await;
        fleet.apply(NemesisOp::HealAll);
        fleet.partition(&[CLIENT], &[voters.clone(), learners].concat());
        let report = async {
            while survivor.cluster_health().await.unwrap().grants_in.is_none() {
                fleet.sleep(S).await;
            }
        };
        fleet.within(35 * S, "the leader hears of the older leases", report).await;

        fleet.sleep(S).await;
        fleet.apply(NemesisOp::Crash(told));
        fleet.stop(voters);
        fleet.stopped().await;
        assert!(fleet.now() + 5 * S < older_leases_end, "the voters were replaced too late to show anything");

        let grant = fleet.within(LONG_TTL, "grants resume", survivor.acquire("orders.db")).await;
        assert!(grant.is_ok(), "{grant:?}");
        assert!(fleet.now() >= older_leases_end, "a former learner grants during the older leases");
    });
}
