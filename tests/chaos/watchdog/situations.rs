//! When a watchdog warns, when it kills, and what disarms it.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use leasehold::{
    Error, Lease,
    chaos::{DiskFault, NemesisOp, Sim},
    errors::{AcquireError, LossReason, TransferError},
    leases::TransferTo,
    members::MemberRole,
    time::ManualClock,
    write_leases::{Access, LocalLease, RaftLease, StoreLease, WriteLease},
};

use super::{NAME, TTL};
use crate::{
    MS, S,
    recorded_log::RecordedLog,
    seeds::{run_seeds, seeds, variants},
};

/// A lease whose watchdog kills agent 0.
async fn hold(sim: &Sim) -> Lease {
    sim.ready(0).await.lease(NAME).ttl(TTL).watchdog().acquire().await.unwrap()
}

async fn assert_killed_before_the_next_grant(sim: &Sim) {
    assert!(sim.has_process(0));
    let _next = sim.ready(1).await.acquire(NAME).await.unwrap();
    assert!(!sim.has_process(0));
}

async fn assert_survives(sim: &Sim) {
    sim.sleep(TTL).await;
    assert!(sim.has_process(0));
}

#[test]
fn holder_is_warned_and_then_killed_although_it_never_looks() {
    let log = RecordedLog::start();
    let script = async |sim: Sim| {
        let began = sim.now();
        let _lease = hold(&sim).await;
        sim.nemesis(NemesisOp::Isolate(0));

        for (percent, warnings, lives) in [(68, 0, true), (70, 1, true), (83, 0, true), (85, 0, false)] {
            sim.sleep(began + TTL * percent / 100 - sim.now()).await;
            assert_eq!(
                (log.take("its watchdog kills").len(), sim.has_process(0)),
                (warnings, lives),
                "{percent}"
            );
        }
    };
    Sim::builder().run(script).unwrap();
}

#[test]
fn every_way_to_give_a_lost_lease_up_saves_the_process() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let acquire =
            async |name| agent.lease(name).ttl(TTL).watchdog().without_renewal().acquire().await.unwrap();
        let dropped = acquire("a").await;
        let kept = [acquire("b").await, acquire("c").await, acquire("d").await];
        kept[0].leave_to_expire();
        assert_eq!(kept[2].lost().await.reason, LossReason::RenewalTimeout { ttl: TTL });

        drop(dropped);
        kept[0].release_shared().await.unwrap();
        kept[1].release_with_exit_code(1).await.unwrap();
        kept[2].release_lost().await.unwrap();
        assert_survives(&sim).await;
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn library_frees_no_name_before_the_kill() {
    for end in variants([
        "revocation",
        "shutdown",
        "leave",
        "failed disk",
        "left to expire",
        "cancelled transfer",
        "failed transfer",
    ]) {
        let log = RecordedLog::start();
        let script = async |sim: Sim| {
            let agent = sim.ready(0).await;

            // A leave waits for the program and then for a new leader, and must end before the kill.
            let lease = agent.lease(NAME).ttl(2 * TTL).watchdog().acquire().await.unwrap();
            match end {
                "revocation" => drop(agent.revoke(NAME, "maintenance").await.unwrap()),
                "shutdown" => agent.shutdown().await,
                "leave" => agent.leave().await.unwrap(),
                "failed disk" => {
                    sim.nemesis(NemesisOp::Disk { agent: 0, fault: DiskFault::FailSome(1.0) });
                }
                "cancelled transfer" => drop(lease.transfer_shared(TransferTo::First).now_or_never()),
                "left to expire" => lease.leave_to_expire(),
                _ => {
                    sim.nemesis(NemesisOp::Isolate(0));
                    let failed = lease.transfer_shared(TransferTo::First).await;
                    assert!(matches!(failed, Err(TransferError::Unknown { .. })), "{failed:?}");
                }
            }
            assert_killed_before_the_next_grant(&sim).await;
        };
        println!("{end}");
        Sim::builder().run(script).unwrap();
        assert_eq!(log.take("its watchdog kills").len(), 1);
    }
}

#[test]
fn holder_of_a_lost_cluster_is_killed_before_the_next_cluster_grants() {
    let script = async |sim: Sim| {
        let lease = sim.ready(0).await.lease(NAME).watchdog().acquire().await.unwrap();
        sim.nemesis(NemesisOp::Restart(1));
        sim.nemesis(NemesisOp::Restart(2));
        assert_eq!(lease.lost().await.reason, LossReason::ClusterLost);
        assert_killed_before_the_next_grant(&sim).await;
    };
    Sim::builder().in_memory().run(script).unwrap();
}

#[test]
fn revoked_lease_is_released_when_it_is_given_up() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let plain = agent.acquire("plain").await.unwrap();

        for lease in [hold(&sim).await, plain] {
            let name = lease.name().to_string();
            agent.revoke(&name, "maintenance").await.unwrap();
            sim.sleep(S).await;
            assert!(lease.check().is_err() && agent.holder(&name).await.unwrap().is_some());

            drop(lease);
            drop(agent.lease(&name).try_acquire().await.unwrap());
        }
        assert_survives(&sim).await;
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn worker_leaves_a_revoked_shard_to_the_program_that_keeps_it() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let worker = agent.shards("group", 1).join().await.unwrap();
        let shard = worker.next().await.unwrap().unwrap();
        let name = shard.lease().name().to_string();
        let token = Some(shard.lease().token());
        let holder = async || agent.holder(&name).await.unwrap().map(|holder| holder.token);

        agent.revoke(&name, "maintenance").await.unwrap();
        sim.sleep(S).await;
        assert_eq!(holder().await, token);
        shard.release().await.unwrap();
        assert_ne!(holder().await, token);
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn transfer_disarms_and_a_returned_lease_keeps_the_watchdog() {
    let script = async |sim: Sim| {
        let transferred = hold(&sim).await;
        let waiter = sim.ready(1).await;
        let waiter = sim.spawn_on(1, async move { drop(waiter.acquire(NAME).await.unwrap()) });
        sim.sleep(200 * MS).await;
        transferred.transfer_shared(TransferTo::First).await.unwrap();
        waiter.await.unwrap();

        let replaced = hold(&sim).await;
        let Err(TransferError::NoSuchWaiter { lease, .. }) =
            replaced.transfer_shared(TransferTo::First).await
        else {
            panic!("nobody waits");
        };
        assert_survives(&sim).await;

        drop(replaced);
        lease.check().unwrap();
        sim.nemesis(NemesisOp::Pause(0));
        assert_killed_before_the_next_grant(&sim).await;
    };
    Sim::builder().run(script).unwrap();
}

#[test]
fn closed_access_of_any_provider_keeps_its_lease_until_the_drop_or_the_kill() {
    let folder = tempfile::tempdir().unwrap();
    for kind in variants(["local", "custom", "file", "raft"]) {
        let file = StoreLease::file(folder.path().join(kind)).unwrap().ttl(TTL);
        let script = async |sim: Sim| {
            let access = |agent| {
                Access::read_write(match kind {
                    "local" => WriteLease::Local,
                    "custom" => WriteLease::Custom(Box::new(LocalLease::new(NAME).unwrap().ttl(TTL))),
                    "file" => WriteLease::Store(file.clone()),
                    _ => WriteLease::Raft(RaftLease::new(&sim.agent(agent).unwrap(), NAME).unwrap().ttl(TTL)),
                })
                .danger_unfenced()
            };
            let write = async |access: Access| {
                sim.spawn_on(0, async move { access.watchdog().write().await.unwrap() }).await.unwrap()
            };

            let first = access(0);
            let guard = write(first.clone()).await;
            assert_survives(&sim).await;
            first.close().await.unwrap();
            sim.sleep(S).await;
            assert!(guard.check().is_err() && access(1).write().await.is_err(), "{kind}");
            guard.close().await.unwrap();

            let second = access(0).grace_period(TTL);
            let _guard = write(second.clone()).await;
            assert!(second.close().await.is_err() && sim.has_process(0), "{kind}");
            let _next = access(1).write_when_free().await.unwrap();
            assert!(!sim.has_process(0), "{kind}");
        };
        Sim::builder().run(script).unwrap();
    }
}

#[test]
fn request_fails_with_a_remedy_where_the_promise_cannot_be_kept() {
    fn assert_refused(error: Error, remedy: &str) {
        assert!(matches!(error, Error::Acquire(AcquireError::Watchdog { .. })), "{error}");
        assert!(error.to_string().contains(remedy) && !error.is_retryable(), "{error}");
    }

    let script = async |sim: Sim| {
        let local = Access::read_write(WriteLease::Local).watchdog();
        assert_refused(local.write().await.unwrap_err(), "spawn_on");

        let clock = Arc::new(ManualClock::default());
        assert_refused(local.clock(clock.clone()).write().await.unwrap_err(), "default clock");
        let client = sim.client(1, "writer").clock(clock).connect().await.unwrap();
        assert_refused(client.lease(NAME).watchdog().acquire().await.unwrap_err().into(), "default clock");

        let short = Access::read_write(WriteLease::Custom(Box::new(LocalLease::new(NAME).unwrap().ttl(S))))
            .danger_unfenced();
        let watched = short.clone().watchdog();
        let refused = sim.spawn_on(0, async move { watched.write_when_free().await }).await.unwrap();
        assert_refused(refused.unwrap_err(), "choose a ttl");
        drop(short.write_within(100 * MS).await.unwrap());
        assert_survives(&sim).await;
    };
    Sim::builder().agents(1).spares(1).run(script).unwrap();
}

/// The leader ends in one of four ways, while the leases are at all points between two renewals.
async fn change_the_leader(sim: Sim, seed: u64) {
    let is_leader = |agent: &usize| sim.agent(*agent).unwrap().status().role == MemberRole::Leader;
    let leader = (0..3).find(is_leader).unwrap();
    let holder = (leader + 1) % 3;
    let agent = sim.ready(holder).await;
    let client = sim.client(holder, "writer").connect().await.unwrap();

    let mut leases = Vec::new();
    for number in 0..3 {
        leases.push(agent.lease(&format!("agent/{number}")).watchdog().acquire().await.unwrap());
        leases.push(client.lease(&format!("client/{number}")).watchdog().acquire().await.unwrap());
        sim.sleep(Duration::from_millis(sim.random_below(2_000))).await;
    }

    let ends = [NemesisOp::PowerLoss, NemesisOp::Crash, NemesisOp::Pause, NemesisOp::Isolate];
    sim.nemesis(ends[seed as usize % ends.len()](leader));
    sim.sleep(12 * S).await;
    leases.iter().for_each(|lease| lease.check().unwrap());
    assert!(sim.has_process(holder));
}

#[test]
fn leader_change_costs_no_lease_with_a_watchdog() {
    run_seeds(seeds(1, 200), |seed| {
        Sim::builder()
            .seed(seed)
            .run(|sim| change_the_leader(sim, seed))
            .map(drop)
            .map_err(|error| error.to_string())
    });
}

#[test]
fn grace_period_of_an_election_does_not_disarm_it() {
    let script = async |sim: Sim| {
        let election = sim.ready(0).await.election(NAME).unwrap().ttl(TTL).watchdog();
        let work = |leadership| async move {
            let _kept = leadership;
            std::future::pending::<()>().await;
        };
        let _leader = sim.spawn_on(0, async move { election.lead_gracefully("", 100 * MS, work).await });
        sim.sleep(S).await;

        assert_eq!(sim.ready(1).await.revoke(NAME, "a test").await.unwrap().len(), 1);
        assert_killed_before_the_next_grant(&sim).await;
    };
    Sim::builder().run(script).unwrap();
}
