//! `Access` and its providers run on the simulated clock, and a restarted writer gets past its old guard.

use std::{rc::Rc, time::Duration};

use futures_util::future::join;
use leasehold::{
    Error,
    chaos::{NemesisOp, Sim},
    errors::{AccessError, AcquireError},
    write_leases::{
        Access, LeaseGuard, LocalLease, RaftLease, StoreLease, WriteLease, WriteLeaseProvider as _,
    },
};

use crate::{MS, S};

/// A guard stays valid through heartbeats. When its process is paused, it ends before the next writer gets one.
#[test]
fn paused_writer_loses_the_lease_of_a_cluster() {
    let script = |sim: Sim| async move {
        let access = async |agent| {
            let lease = RaftLease::new(&sim.ready(agent).await, "db").unwrap().ttl(3 * S);
            Access::read_write(WriteLease::Raft(lease)).fenced()
        };
        let (first, second) = (access(0).await, access(1).await);
        let guard = sim.spawn_on(0, async move { first.write().await.unwrap() }).await.unwrap();
        let guard = Rc::new(guard);
        let earlier = guard.clone();
        let next = sim.spawn_on(1, async move {
            let next = second.write_within(40 * S).await.unwrap();
            assert!(earlier.check().is_err() && next.token() > earlier.token());
        });
        sim.sleep(15 * S).await;
        guard.check().unwrap();
        sim.nemesis(NemesisOp::Pause(0));
        next.await.unwrap();
    };
    Sim::builder().run(script).unwrap();
}

#[test]
fn living_guard_keeps_a_local_lease_or_a_file_through_a_pause_and_a_close() {
    let made_before = LocalLease::new("made before the run").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = StoreLease::file(dir.path().join("lock")).unwrap();
    for kind in ["local", "named", "file"] {
        let access = || {
            Access::read_write(match kind {
                "local" => WriteLease::Local,
                "named" => WriteLease::Custom(Box::new(made_before.clone())),
                _ => WriteLease::Store(file.clone()),
            })
        };
        let script = async |sim: Sim| {
            let first = access();
            let writer = first.clone();
            let guard = sim.spawn_on(0, async move { writer.write().await.unwrap() }).await.unwrap();

            sim.nemesis(NemesisOp::Pause(0));
            access().write_within(15 * S).await.unwrap_err();
            sim.nemesis(NemesisOp::Resume(0));
            access().write_within(15 * S).await.unwrap_err();
            guard.check().unwrap();

            first.close().await.unwrap();
            access().write_within(15 * S).await.unwrap_err();
            drop(guard);
            access().write_within(S).await.unwrap().close().await.unwrap();
        };
        Sim::builder().agents(1).run(script).unwrap();
    }
}

#[test]
fn write_with_a_lease_that_can_expire_is_refused_until_the_program_has_chosen() {
    let script = async |sim: Sim| {
        let access = Access::read_write(WriteLease::Raft(orders(&sim, 10 * S).await));
        for refused in [access.write().await, access.write_when_free().await, access.write_within(S).await] {
            let error = refused.unwrap_err();
            assert!(matches!(error, Error::Access(AccessError::Unprotected { .. })), "{error}");
            assert!(!error.is_retryable() && !error.has_unknown_effect());
            for line in [".watchdog()", ".fenced()", ".danger_unfenced()"] {
                assert!(error.to_string().contains(line), "{error}");
            }
        }

        for chosen in [access.clone().watchdog(), access.clone().fenced(), access.danger_unfenced()] {
            sim.spawn_on(0, async move { chosen.write().await?.close().await }).await.unwrap().unwrap();
        }
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[tokio::test]
async fn each_run_has_its_own_local_leases() {
    let lease = LocalLease::new("held in runs and outside").unwrap().ttl(3600 * S);
    let outside = lease.acquire().await.unwrap();
    let token = || {
        let script = |_| async { lease.token(&lease.acquire().await.unwrap()).unwrap() };
        Sim::builder().agents(1).run(script).unwrap().value
    };
    assert_eq!(token(), token());
    lease.heartbeat(&outside).await.unwrap();
}

async fn orders(sim: &Sim, ttl: Duration) -> RaftLease {
    RaftLease::new(&sim.ready(0).await, "orders").unwrap().ttl(ttl)
}

/// Agent 0 acquires a guard, loses its power, and starts again.
async fn restart_with_guard(sim: &Sim, ttl: Duration) -> LeaseGuard {
    let lease = orders(sim, ttl).await;
    let guard = sim.spawn_on(0, async move { lease.acquire().await.unwrap() }).await.unwrap();
    sim.nemesis(NemesisOp::PowerLoss(0));
    sim.nemesis(NemesisOp::Restart(0));
    guard
}

async fn time_until_held(sim: &Sim, lease: &RaftLease) -> Duration {
    let began = sim.now();
    let refused = lease.acquire().await;
    assert!(matches!(refused, Err(Error::Acquire(AcquireError::Held { .. }))), "{refused:?}");
    sim.now() - began
}

async fn orders_of_client(sim: &Sim) -> RaftLease {
    RaftLease::new(&sim.client(1, "writer").connect().await.unwrap(), "orders").unwrap()
}

#[test]
fn only_member_waits_out_its_guard_from_before_the_restart_and_no_later_one() {
    let script = async |sim: Sim| {
        let old = restart_with_guard(&sim, 30 * S).await;
        let lease = orders(&sim, 10 * S).await;
        let started = sim.now();

        sim.sleep(12 * S).await;
        let _guard = lease.acquire().await.unwrap();
        let waited = sim.now() - started;
        assert!(29 * S < waited && waited < 31 * S, "{waited:?}");
        assert!(lease.heartbeat(&old).await.is_err());

        assert!(time_until_held(&sim, &orders(&sim, 10 * S).await).await < S);
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn wait_for_an_earlier_guard_ends_when_anybody_renews_it() {
    let script = async |sim: Sim| {
        let guard = restart_with_guard(&sim, 20 * S).await;
        let lease = orders(&sim, 20 * S).await;
        let other_process = orders_of_client(&sim).await;

        let heartbeat = async {
            sim.sleep(5 * S).await;
            other_process.heartbeat(&guard).await.unwrap();
        };
        let (waited, ()) = join(time_until_held(&sim, &lease), heartbeat).await;
        assert!(5 * S <= waited && waited < 6 * S, "{waited:?}");

        assert!(time_until_held(&sim, &lease).await < S);
        other_process.heartbeat(&guard).await.unwrap();
    };
    Sim::builder().agents(1).spares(1).run(script).unwrap();
}

#[test]
fn wait_for_an_earlier_guard_ends_when_a_second_member_joins() {
    let script = async |sim: Sim| {
        let _guard = restart_with_guard(&sim, 20 * S).await;
        let lease = orders(&sim, 20 * S).await;
        sim.nemesis(NemesisOp::Join { agent: 1, learner_only: true });
        assert!(time_until_held(&sim, &lease).await < 10 * S);
    };
    Sim::builder().agents(1).spares(1).run(script).unwrap();
}

/// Adds a learner, which stays a member long after its end.
async fn add_learner(sim: &Sim) {
    let _ = sim.ready(0).await;
    sim.configure(0, |builder| builder.forget_after(300 * S));
    sim.nemesis(NemesisOp::Join { agent: 1, learner_only: true });
    let _ = sim.ready(1).await;
}

#[test]
fn only_voter_waits_out_its_earlier_guard_beside_a_dead_learner() {
    let script = async |sim: Sim| {
        add_learner(&sim).await;
        sim.nemesis(NemesisOp::PowerLoss(1));
        let started = sim.now();
        let old = restart_with_guard(&sim, 20 * S).await;
        let lease = orders(&sim, 10 * S).await;
        assert!(sim.now() - started < 10 * S, "the guard must outlast the restart");

        let _guard = lease.acquire().await.unwrap();
        assert!(sim.now() - started > 20 * S);
        assert!(lease.heartbeat(&old).await.is_err());
        assert_eq!(sim.ready(0).await.status().members.len(), 2);
    };
    Sim::builder().agents(1).spares(1).run(script).unwrap();
}

#[test]
fn learner_that_runs_keeps_the_earlier_guard_also_if_it_was_cut_off() {
    for cut_off_for in [Duration::ZERO, 8 * S] {
        let script = async |sim: Sim| {
            add_learner(&sim).await;
            let at_learner = RaftLease::new(&sim.ready(1).await, "orders").unwrap();
            sim.nemesis(NemesisOp::Isolate(1));
            let guard = restart_with_guard(&sim, 20 * S).await;
            let lease = orders(&sim, 20 * S).await;

            let rejoin = async {
                sim.sleep(cut_off_for).await;
                sim.nemesis(NemesisOp::Rejoin(1));
            };
            let (waited, ()) = join(time_until_held(&sim, &lease), rejoin).await;
            assert!(cut_off_for <= waited && waited < cut_off_for + 4 * S, "{waited:?}");
            at_learner.heartbeat(&guard).await.unwrap();
        };
        Sim::builder().agents(1).spares(1).run(script).unwrap();
    }
}

#[test]
fn earlier_guard_refuses_at_once_beside_other_voters() {
    let script = async |sim: Sim| {
        let _guard = restart_with_guard(&sim, 20 * S).await;
        assert!(time_until_held(&sim, &orders(&sim, 10 * S).await).await < S);
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn only_voter_waits_out_a_dead_lease_its_waiter_and_its_lock_delay_for_any_request() {
    for how in ["try", "time limit", "set", "access"] {
        let script = async |sim: Sim| {
            let crashing = sim.ready(0).await;
            let request = crashing.lease("orders").ttl(10 * S).lock_delay(2 * S);
            let _lease = sim.spawn_on(0, request.acquire()).await.unwrap().unwrap();
            let _waiter = sim.spawn_on(0, crashing.lease("orders").ttl(15 * S).acquire());
            sim.sleep(S).await;
            sim.nemesis(NemesisOp::PowerLoss(0));
            sim.nemesis(NemesisOp::Restart(0));

            // A lease of this start refuses at once.
            let agent = sim.ready(0).await;
            let began = sim.now();
            let _other = agent.acquire("other").await.unwrap();
            agent.try_acquire("other").await.unwrap_err();
            let timed_out = agent.lease("other").wait_at_most(100 * MS).acquire().await;
            assert!(matches!(timed_out, Err(AcquireError::TimedOut { .. })) && sim.now() - began < S);

            let access = Access::read_write(WriteLease::Raft(orders(&sim, 10 * S).await)).fenced();
            match how {
                "try" => drop(agent.try_acquire("orders").await.unwrap()),
                "time limit" => drop(agent.lease("orders").wait_at_most(S).acquire().await.unwrap()),
                "set" => drop(agent.lease_all(["a", "orders"]).try_acquire().await.unwrap()),
                _ => drop(access.write().await.unwrap()),
            }
            let waited = sim.now() - began;
            assert!(14 * S < waited && waited < 16 * S, "{how}: {waited:?}");
        };
        Sim::builder().agents(1).run(script).unwrap();
    }
}
