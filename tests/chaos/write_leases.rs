//! `Access` and its providers run on the simulated clock.

use std::rc::Rc;

use leasehold::{
    Access, LocalLease, RaftLease, StoreLease, WriteLease, WriteLeaseProvider as _,
    chaos::{NemesisOp, Sim},
};

use crate::S;

/// A guard stays valid through heartbeats. When its process is paused, it ends before the next writer gets one.
fn pause_a_writer(provider: impl Fn(&leasehold::Agent) -> WriteLease) {
    let script = |sim: Sim| async move {
        let first = Access::read_write(provider(&sim.ready(0).await));
        let second = Access::read_write(provider(&sim.ready(1).await));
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
fn a_paused_writer_loses_its_guard_with_every_provider_that_needs_no_socket() {
    pause_a_writer(|_| WriteLease::Local);
    let made_before = LocalLease::new("made before the run").unwrap();
    pause_a_writer(|_| WriteLease::Custom(Box::new(made_before.clone())));
    let dir = tempfile::tempdir().unwrap();
    let file = StoreLease::file(dir.path().join("lock")).unwrap();
    pause_a_writer(|_| WriteLease::Store(file.clone()));
    pause_a_writer(|agent| WriteLease::Raft(RaftLease::new(agent, "db").unwrap().ttl(3 * S)));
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
