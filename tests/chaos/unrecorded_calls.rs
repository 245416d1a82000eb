//! The checkers don't blame a workload for what it doesn't record, and still find the bugs of agents in its runs.

use std::sync::Arc;

use leasehold::{
    Lease,
    chaos::{Fault, FaultPlan, InjectedBug, NemesisOp, ScheduledFault, Sim, SimBuilder},
    leases::Mode,
};

use crate::{MS, S};

/// The rules that are broken in a run.
fn broken_rules(sim: SimBuilder, script: impl AsyncFnOnce(&Sim)) -> Vec<&'static str> {
    let run = sim.fault_time(15 * S).workload(|sim| async move {
        script(&sim).await;
        sim.healed().await;
    });
    run.run().err().iter().flat_map(|failure| &failure.violations).map(|violation| violation.rule).collect()
}

async fn acquire(sim: &Sim, agent: usize, name: &str) -> Arc<Lease> {
    Arc::new(sim.ready(agent).await.lease(name).ttl(2 * S).acquire().await.unwrap())
}

#[test]
fn restarted_agent_ends_no_lease_of_its_last_process_or_of_its_new_one() {
    let waited = std::cell::Cell::new(S);
    let restart = async |sim: &Sim| {
        sim.respawn_on(0, |agent| async move {
            agent.acquire("of a client").await.unwrap().lost().await;
        });
        let began = sim.now();
        let _lease = sim.ready(0).await.acquire("of the script").await.unwrap();
        sim.sleep(S).await;
        sim.nemesis(NemesisOp::Restart(0));
        let _next = sim.ready(1).await.lease("of the script").acquire().await.unwrap();
        waited.set(sim.now() - began);
    };
    assert_eq!(broken_rules(Sim::builder(), restart), [""; 0]);
    assert!(waited.get() >= 10 * S, "{waited:?}");

    // The bug also ends the lease that the new process holds by then.
    let restart = async |sim: &Sim| {
        sim.nemesis(NemesisOp::Restart(0));
        let _lease = sim.ready(0).await.acquire("new").await.unwrap();
        sim.sleep(5 * S).await;
    };
    assert!(
        broken_rules(Sim::builder().inject_bug(InjectedBug::LateExpiryOfLastStart), restart).contains(&"L4")
    );
}

#[test]
fn recorded_tenure_ends_with_a_crash_that_leaks_its_lease() {
    let plan = FaultPlan::scheduled([ScheduledFault::new(S, 100 * MS, Fault::CrashAfterCheck)]);
    let broken = broken_rules(Sim::builder().faults(plan), async |sim: &Sim| {
        let client_sim = sim.clone();
        let holder = sim.spawn_on(0, async move {
            let lease = Arc::new(client_sim.ready(0).await.acquire("job").await.unwrap());
            client_sim.record_tenure(0, &lease, Mode::Exclusive);
            lease.lost().await;
        });
        assert!(holder.await.is_err(), "the holder has not crashed");
    });
    assert_eq!(broken, [""; 0]);
}

#[test]
fn workload_may_record_a_part_of_its_tenure_and_may_record_it_late() {
    let broken = broken_rules(Sim::builder(), async |sim: &Sim| {
        sim.record_tenure(2, &acquire(sim, 2, "dropped").await, Mode::Exclusive);

        let stopped = acquire(sim, 0, "stopped").await;
        let tenure = sim.record_tenure(0, &stopped, Mode::Exclusive);
        sim.ready(0).await.shutdown().await;
        sim.sleep(7 * S).await;
        sim.record_loss(tenure, stopped.lost().await.reason);

        let next = acquire(sim, 1, "stopped").await;
        let tenure = sim.record_tenure(1, &next, Mode::Exclusive);
        sim.sleep(S).await;
        sim.record_tenure(0, &stopped, Mode::Exclusive);

        sim.nemesis(NemesisOp::ClockBack { agent: 1, by: 20 * S });
        sim.record_loss(tenure, next.lost().await.reason);
    });
    assert_eq!(broken, [""; 0]);
}

#[test]
fn late_notice_is_a_violation_unless_the_script_has_paused_the_holder() {
    let lose_lease = |sim: SimBuilder, fault: NemesisOp| {
        broken_rules(sim, async |sim: &Sim| {
            let lease = sim.ready(0).await.lease("job").ttl(2 * S).without_renewal().acquire().await;
            let lease = Arc::new(lease.unwrap());
            let tenure = sim.record_tenure(0, &lease, Mode::Exclusive);
            let client = (sim.clone(), lease.clone());
            drop(sim.spawn_on(0, async move { client.0.record_loss(tenure, client.1.lost().await.reason) }));
            sim.sleep(MS).await;
            sim.nemesis(fault);
            sim.sleep(12 * S).await;
            sim.nemesis(NemesisOp::Resume(0));
        })
    };
    assert_eq!(lose_lease(Sim::builder(), NemesisOp::Pause(0)), [""; 0]);
    assert_eq!(
        lose_lease(Sim::builder().inject_bug(InjectedBug::NoHolderTimer), NemesisOp::Isolate(0)),
        ["L10"]
    );
}
