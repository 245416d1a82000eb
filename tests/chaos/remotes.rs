//! The requests of a program travel over the simulated network.

#![expect(clippy::disallowed_methods, reason = "these workloads are ordinary tokio code")]

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use futures_util::FutureExt as _;
use leasehold::chaos::{
    Fault, FaultPlan, LinkConditions, NemesisOp, Remote, RemoteError, ScheduledFault, Sim,
};
use tokio::time::sleep;

use crate::{MS, S, tokio_code::everywhere};

/// Takes 10 ms at the other end. Returns the new count.
fn add(counter: &Remote<AtomicU32>) -> impl Future<Output = Result<u32, RemoteError>> + use<> {
    counter.call("add 1", |count| async move {
        sleep(10 * MS).await;
        count.fetch_add(1, Relaxed) + 1
    })
}

fn run(seed: u64, script: impl AsyncFn(Sim)) -> u64 {
    Sim::builder().seed(seed).agents(2).run(|sim| script(sim)).unwrap().trace.hash
}

#[test]
fn cut_loses_the_request_or_only_its_answer() {
    run(0, async |sim| {
        let count = Arc::new(AtomicU32::new(0));
        let peer = sim.remote_on(1);
        peer.serve(count.clone());

        for (from, to, runs) in [(0, 1, 0), (1, 0, 1)] {
            sim.nemesis(NemesisOp::Cut { from, to });
            assert_eq!(sim.spawn_on(0, add(&peer)).await.unwrap(), Err(RemoteError::NoAnswer));
            assert_eq!(count.load(Relaxed), runs);
            sim.nemesis(NemesisOp::HealAll);
        }
        assert_eq!(sim.spawn_on(0, add(&peer)).await.unwrap(), Ok(2));
    });
}

#[test]
fn isolated_agent_reaches_a_service_in_most_seeds() {
    for (seed, expected) in [(0, Ok(1)), (3, Err(RemoteError::NoAnswer))] {
        run(seed, async |sim| {
            sim.nemesis(NemesisOp::Isolate(0));
            assert_eq!(sim.spawn_on(0, add(&sim.remote("counter", Arc::default()))).await.unwrap(), expected);
        });
    }
}

#[test]
fn request_arrives_after_its_future_and_its_process_have_ended() {
    run(0, async |sim| {
        let count = Arc::new(AtomicU32::new(0));
        let service = sim.remote("counter", count.clone());
        let slow = LinkConditions { delay: (200 * MS, 200 * MS), slow: 0.0, ..LinkConditions::default() };
        sim.nemesis(NemesisOp::LinkConditions(slow));

        drop(add(&service));
        assert_eq!(sim.spawn_on(0, async move { add(&service).now_or_never() }).await, Ok(None));
        sim.nemesis(NemesisOp::Crash(0));
        for expected in [0, 1] {
            sim.sleep(150 * MS).await;
            assert_eq!(count.load(Relaxed), expected);
        }
    });
}

#[test]
fn handler_and_value_share_the_fate_of_their_process() {
    run(0, async |sim| {
        let count = Arc::new(AtomicU32::new(0));
        let peer = sim.remote_on(1);
        assert_eq!(add(&peer).await, Err(RemoteError::Refused));
        peer.serve(count.clone());

        for (end, expected) in
            [(NemesisOp::Resume(1), Ok(1)), (NemesisOp::Restart(1), Err(RemoteError::NoAnswer))]
        {
            sim.nemesis(NemesisOp::Pause(1));
            let mut call = sim.spawn_on(0, add(&peer));
            sim.sleep(100 * MS).await;
            assert_eq!((&mut call).now_or_never(), None);
            sim.nemesis(end);
            assert_eq!(call.await.unwrap(), expected);
        }

        assert_eq!(Arc::strong_count(&count), 1);
        assert_eq!(add(&peer).await, Err(RemoteError::Refused));
        peer.serve(Arc::default());
        assert_eq!(add(&peer).await, Ok(1));
    });
}

#[test]
fn tasks_serve_and_call_and_a_seed_replays_them_in_any_runtime() {
    everywhere(|| {
        run(0, async |sim| {
            let service = Arc::new(sim.remote("counter", Arc::default()));
            let peer = sim.remote_on(1);
            let forward = peer.call("forward", |service: Arc<Remote<AtomicU32>>| tokio::spawn(add(&service)));

            let serve = async move { peer.serve(service) };
            sim.spawn_on(1, async { tokio::spawn(serve).await.unwrap() }).await.unwrap();
            let answer = sim.spawn_on(0, async { tokio::spawn(forward).await.unwrap() }).await.unwrap();
            assert_eq!(answer.unwrap().unwrap(), Ok(1));
        })
    });
}

/// The report of a client that repeats a request whose answer is lost.
fn report_of_a_retry(seed: u64) -> String {
    let script = |sim: Sim| async move {
        let count = Arc::new(AtomicU32::new(0));
        let service = sim.remote("the counter", count.clone());
        sim.sleep(10 * MS).await;
        while sim.spawn_on(0, add(&service)).await.unwrap().is_err() {}
        sim.sleep(2 * S).await;
        assert_eq!(count.load(Relaxed), 1);
    };
    let plan = FaultPlan::scheduled([ScheduledFault::new(MS, S, Fault::LostAnswer)]);
    Sim::builder().seed(seed).agents(1).faults(plan).workload(script).run().unwrap_err().to_string()
}

#[test]
fn request_without_an_answer_runs_before_or_after_its_error_and_the_report_has_its_line() {
    for event in ["`add 1` has run, but its answer is lost", "`add 1` fails, but is still on its way"] {
        let text = (0..20).map(report_of_a_retry).find(|text| text.contains(event)).expect(event);
        for part in [
            "left: 2",
            "lost answer, `add 1` at tests/chaos/remotes.rs:",
            "agent 0: `add 1` is sent to the counter  (tests/chaos/remotes.rs:",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}

#[test]
fn report_shows_a_lost_request_after_many_others() {
    let script = |sim: Sim| async move {
        let service = sim.remote("the counter", Arc::default());
        sim.nemesis(NemesisOp::Cut { from: 0, to: 1 });
        let lost = sim.spawn_on(0, add(&sim.remote_on(1))).await.unwrap();
        for _ in 0..10 {
            sim.spawn_on(0, add(&service)).await.unwrap().unwrap();
        }
        lost.unwrap();
    };
    let text = Sim::builder().agents(2).workload(script).run().unwrap_err().to_string();
    assert!(text.contains("`add 1` is lost on its way to agent 1"), "{text}");
}

#[test]
fn call_after_the_run_is_refused() {
    let script = |sim: Sim| async move { sim.remote("counter", Arc::default()) };
    let service = Sim::builder().start_no_agents().run(script).unwrap().value;
    assert_eq!(add(&service).now_or_never(), Some(Err(RemoteError::Refused)));
}
