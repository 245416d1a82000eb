//! A name that the program gives up during an outage is free after an election and a commit. A lost lease that only the library lets go
//! of keeps its name for a ttl. `src/lease/release_rule.rs` has the whole table.

use std::{collections::BTreeMap, future::pending, time::Duration};

use futures_util::future::join_all;
use leasehold::{
    ClusterHandle,
    chaos::{NemesisOp, Sim},
    errors::AcquireError,
    leases::{Released, TransferTo},
    write_leases::{Access, RaftLease, WriteLease},
};

use crate::{MS, S, recorded_log::RecordedLog, seeds::variants};

/// Longer than any single request is repeated.
const OUTAGE: Duration = Duration::from_secs(60);
/// An election, a reconnection and a commit.
const SOON: Duration = Duration::from_secs(3);
/// Most of the default ttl.
const LATE: Duration = Duration::from_secs(8);

fn begin_outage(sim: &Sim) {
    sim.nemesis(NemesisOp::Crash(1));
    sim.nemesis(NemesisOp::Crash(2));
}

/// Brings the quorum back. Returns how long it takes until another agent has each of the names.
async fn end_outage(sim: &Sim, names: &[&'static str]) -> BTreeMap<&'static str, Duration> {
    sim.nemesis(NemesisOp::Restart(1));
    sim.nemesis(NemesisOp::Restart(2));
    let began = sim.now();
    let next = sim.ready(1).await;
    let wait_for = async |name: &&'static str| {
        drop(next.acquire(name).await.unwrap());
        (*name, sim.now() - began)
    };
    join_all(names.iter().map(wait_for)).await.into_iter().collect()
}

async fn give_up_in_every_way(sim: &Sim, cluster: &ClusterHandle, guarded: RaftLease) {
    let acquire = async |name| cluster.acquire(name).await.unwrap();
    let dropped = acquire("dropped").await;
    let released = acquire("released").await;
    let valid = acquire("released in time").await;
    let transferred = acquire("transferred").await;
    let queue = acquire("queue").await;
    let set = cluster.lease_all(["set", "set-2"]).acquire().await.unwrap();
    let manual = cluster.lease("manual").manual_release().acquire().await.unwrap();
    let watched = cluster.lease("watchdog").watchdog().acquire().await.unwrap();
    let guard =
        Access::read_write(WriteLease::Raft(guarded.clone())).danger_unfenced().write().await.unwrap();
    let guarded_work = cluster.lease("guarded work").watchdog().acquire().await.unwrap();
    drop(sim.spawn_on(0, async move { guarded_work.guard(pending::<()>()).await }));
    let waiter = sim.spawn_on(0, cluster.lease("queue").wait_at_most(5 * S).acquire());
    sim.sleep(100 * MS).await;

    begin_outage(sim);
    let release = sim.spawn_on(0, valid.release());
    let transfer = sim.spawn_on(0, transferred.transfer(TransferTo::First));
    watched.lost().await;
    drop(watched);
    guard.lost().await;
    sim.sleep(S).await;

    // None of these calls waits for the cluster.
    let began = sim.now();
    assert!(matches!(released.release().await, Ok(Released::WasLost(_))));
    assert!(matches!(manual.release().await, Ok(Released::WasLost(_))));
    guard.close().await.unwrap_err();
    drop((dropped, set, queue));
    assert_eq!(sim.now(), began);

    sim.sleep(OUTAGE).await;
    assert!(
        release.await.unwrap().is_err() && transfer.await.unwrap().is_err() && waiter.await.unwrap().is_err()
    );
    let names = [
        "dropped",
        "released",
        "released in time",
        "transferred",
        "queue",
        "set-2",
        "manual",
        "watchdog",
        "guard",
        "guarded work",
    ];
    let took = end_outage(sim, &names).await;
    assert!(took.values().all(|took| *took < SOON), "{took:?}");
}

#[test]
fn name_that_is_given_up_during_an_outage_is_free_right_after_it() {
    for is_client in [false, true] {
        let script = async |sim: Sim| {
            let agent = sim.ready(0).await;
            if is_client {
                let client = sim.client(3, "writer").connect().await.unwrap();
                give_up_in_every_way(&sim, &client, RaftLease::new(&client, "guard").unwrap()).await;
            } else {
                give_up_in_every_way(&sim, &agent, RaftLease::new(&agent, "guard").unwrap()).await;
            }
        };
        Sim::builder().spares(1).run(script).unwrap();
    }
}

#[test]
fn lost_lease_keeps_its_name_while_its_work_may_run() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let delayed = agent.lease("lock delay").lock_delay(5 * S).acquire().await.unwrap();
        let manual = agent.lease("manual").manual_release().acquire().await.unwrap();
        let left = agent.acquire("left").await.unwrap();
        let _kept = agent.acquire("kept").await.unwrap();
        let access =
            Access::read_write(WriteLease::Raft(RaftLease::new(&agent, "guard").unwrap())).danger_unfenced();
        let _guard = access.write().await.unwrap();
        let worker = agent.shards("group", 1).join().await.unwrap();
        let _shard = worker.next().await.unwrap().unwrap();

        let election = agent.election("overdue").unwrap();
        drop(sim.spawn_on(0, async move { election.lead_gracefully("", S, |_| pending::<()>()).await }));
        sim.sleep(100 * MS).await;
        let last_token = agent.acquire("last").await.unwrap().token();

        begin_outage(&sim);
        sim.sleep(15 * S).await;
        delayed.release().await.unwrap();
        drop(manual);
        left.leave_to_expire();
        drop(left);
        access.close().await.unwrap();

        sim.nemesis(NemesisOp::Restart(1));
        let next = sim.ready(1).await;
        sim.sleep(LATE - SOON).await;
        for name in ["lock delay", "manual", "left", "kept", "guard", "group/shards/0", "overdue"] {
            let holder = next.holder(name).await.unwrap();
            assert!(holder.is_some_and(|holder| holder.token < last_token), "{name}");
        }

        sim.sleep(LATE).await;
        assert!(matches!(next.try_acquire("lock delay").await, Err(AcquireError::InLockDelay { .. })));
    };
    Sim::builder().run(script).unwrap();
}

#[test]
fn run_that_has_lost_its_lease_has_failed_although_it_is_released() {
    let script = async |sim: Sim| {
        let job =
            async |agent| sim.ready(agent).await.lease("job").cron("@yearly").retry_failed().acquire().await;
        let run = job(0).await.unwrap();
        begin_outage(&sim);
        run.lost().await;
        run.release_with_exit_code(0).await.unwrap();

        sim.nemesis(NemesisOp::Restart(1));
        let began = sim.now();
        drop(job(1).await.unwrap());
        assert!(sim.now() - began < SOON);
    };
    Sim::builder().run(script).unwrap();
}

#[test]
fn stop_does_not_wait_for_the_release_of_a_lost_lease() {
    let script = async |sim: Sim| {
        let client = sim.client(3, "writer").connect().await.unwrap();
        let lease = client.acquire("db").await.unwrap();
        begin_outage(&sim);
        lease.lost().await;
        drop(lease);
        sim.sleep(S).await;

        let began = sim.now();
        client.close().await;
        assert!(sim.now() - began < 100 * MS);
    };
    Sim::builder().spares(1).run(script).unwrap();
}

#[test]
fn stop_without_a_quorum_warns_that_its_leases_expire() {
    for is_client in variants([true, false]) {
        let log = RecordedLog::start();
        let script = async |sim: Sim| {
            let agent = sim.ready(0).await;
            let client = sim.client(3, "writer").connect().await.unwrap();
            let leases = [agent.acquire("a").await.unwrap(), client.acquire("b").await.unwrap()];
            begin_outage(&sim);
            drop(leases);
            if is_client {
                client.close().await
            } else {
                agent.shutdown().await
            }
            assert_eq!(log.take("are left to expire").len(), 1);
        };
        Sim::builder().spares(1).run(script).unwrap();
    }
}
