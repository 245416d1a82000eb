//! The record of each run says what the run did, through deploys, crashes and partitions (rule L13).

#![expect(clippy::disallowed_methods, reason = "this workload is ordinary tokio code")]

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use leasehold::{
    Agent, Lease,
    chaos::{InjectedBug, NemesisOp, Sim, check},
};

use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

const HOSTS: usize = 3;
const STEPS: usize = 6;

/// How many runs have finished.
type Finished = Arc<AtomicUsize>;

/// Runs take 3 s of each slot of 4 s, so most faults hit one.
async fn work(lease: Arc<Lease>, looks_for_recall: bool, finished: Finished) {
    let mut steps = 0;
    while steps < STEPS && !(looks_for_recall && lease.is_recalled()) {
        tokio::time::sleep(500 * MS).await;
        steps += 1;
    }

    finished.fetch_add(usize::from(steps == STEPS), Ordering::Relaxed);
    Sim::record_work_end(&lease, steps == STEPS);
}

async fn start_jobs(agent: Agent, finished: Finished) {
    for (name, looks_for_recall) in [("careful", true), ("unaware", false)] {
        let (request, finished) = (agent.lease(name).cron("*/4 * * * * *").retry_failed(), finished.clone());
        request.singleton(move |lease| work(lease, looks_for_recall, finished.clone())).unwrap();
    }

    // Otherwise the simulation would start the loops again.
    std::future::pending().await
}

async fn disturb(sim: &Sim, host: usize) {
    match sim.random_below(4) {
        0 => sim.nemesis(NemesisOp::Crash(host)),
        1 => {
            sim.nemesis(NemesisOp::Isolate(host));
            sim.sleep(sim.random_duration(S, 15 * S)).await;
            return sim.nemesis(NemesisOp::HealAll);
        }
        _ => {
            let agent = sim.ready(host).await;
            sim.spawn_on(host, async move { agent.shutdown().await }).await.unwrap();
            sim.nemesis(NemesisOp::Crash(host));
        }
    }
    sim.nemesis(NemesisOp::Restart(host));
}

pub(crate) fn run(seed: u64, bug: Option<InjectedBug>) -> Result<(), String> {
    let script = async |sim: Sim| {
        let finished = Finished::default();
        for host in 0..HOSTS {
            let finished = finished.clone();
            sim.respawn_on(host, move |agent| start_jobs(agent, finished.clone()));
        }

        for host in (0..HOSTS).cycle().take(3 * HOSTS) {
            sim.sleep(sim.random_duration(2 * S, 6 * S)).await;
            disturb(&sim, host).await;
        }

        sim.sleep(Duration::from_secs(15)).await;
        let before = finished.load(Ordering::Relaxed);
        sim.expect_progress(12 * S).await;
        finished.load(Ordering::Relaxed) - before
    };

    let mut builder = Sim::builder().seed(seed).agents(HOSTS);
    if let Some(bug) = bug {
        builder = builder.inject_bug(bug);
    }

    let report = builder.run(script).map_err(|error| error.to_string())?;
    match check::l13(&report.history).iter().chain(&check::l14(&report.history)).next() {
        Some(violation) => Err(violation.to_string()),
        None if report.value < 4 => Err(format!("only {} runs have finished after the faults", report.value)),
        None => Ok(()),
    }
}

#[test]
fn each_record_says_what_its_run_did() {
    run_seeds(seeds(1, 200), |seed| run(seed, None));
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn interrupted_run_that_counts_as_a_success_is_found() {
    let is_found = |seed| {
        run(seed, Some(InjectedBug::InterruptedRunSucceeds)).is_err_and(|text| text.starts_with("L13"))
    };
    assert!((0..5).any(is_found));
}
