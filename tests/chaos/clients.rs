//! When the clients of `respawn_on` start and end.

use std::{cell::RefCell, rc::Rc, time::Duration};

use leasehold::chaos::{Fault, FaultPlan, ScheduledFault, Sim, Target};

use crate::{MS, S};

#[test]
fn clients_run_until_the_calm_time_is_over() {
    for calm_time in [Duration::ZERO, S] {
        let script = |sim: Sim| async move {
            let last_start = Rc::new(RefCell::new(Duration::ZERO));
            let clock = sim.clone();
            let start = last_start.clone();
            sim.respawn_on(0, move |_| {
                start.replace(clock.now());
                async {}
            });

            sim.healed().await;
            let end = sim.now() + calm_time;
            sim.finished().await;
            assert_eq!(sim.now(), end);
            sim.sleep(S).await;
            assert!((end - 200 * MS..=end).contains(&last_start.take()));
        };
        Sim::builder().agents(1).fault_time(S).calm_time(calm_time).workload(script).run().unwrap();
    }
}

#[test]
fn no_client_starts_on_an_agent_that_stops_or_has_stopped() {
    let script = |sim: Sim| async move {
        // This lease makes the stop last for a second.
        let _slow = sim.ready(0).await.lease("slow").ttl(2 * S).grace_period(S).acquire().await.unwrap();
        let starts = Rc::new(RefCell::new(0));
        let count = starts.clone();
        sim.respawn_on(0, move |agent| {
            *count.borrow_mut() += 1;
            async move { agent.lease("job").grace_period(S).acquire().await.unwrap().recalled().await }
        });
        sim.finished().await;
        starts.take()
    };

    let plan = FaultPlan::scheduled([ScheduledFault::new(S, 2 * S, Fault::ShutDown(Target::Agent(0)))]);
    let run = Sim::builder().agents(1).faults(plan).fault_time(6 * S).workload(script).run();
    assert_eq!(run.unwrap().value, 2);
}
