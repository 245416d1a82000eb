//! All rules hold with random faults. Clients use every operation on leases.
//!
//! The faults are crashes, power failures (also of all agents at once), pauses, partitions in one or both directions, lossy
//! networks, networks with long delays or little bandwidth, clocks that run at different speeds or go backwards, timers that
//! NTP slows down, and disks that are slow or full, fail, or ignore syncs. Agents join and leave, lose their disks, start with
//! copies of them, and swap their addresses. Faults often aim at the leader or at a holder, and some at the middle of a change
//! of voters. `src/chaos/swarm.rs` has the shares. In some seeds, several clients act at the same moment.
//!
//! With 200 seeds or more, the test also fails if a coverage goal was missed. A goal is a situation that some seed must reach,
//! such as a new leader that finishes a change of voters which the last leader began.

use std::sync::{Arc, Mutex};

use leasehold::{
    chaos::{
        Failure, FaultPlan, NemesisOp, Report, Sim, SimBuilder, Summary, check, history::CallResponse,
        workload,
    },
    leases::Mode,
    members::MemberRole,
};

use crate::{
    linearizability,
    seeds::{run_seeds, seeds},
};

const AGENTS: usize = 5;

/// Settings for a cluster of five agents.
pub(crate) fn cluster(seed: u64, faults: FaultPlan) -> SimBuilder {
    workload::cluster(seed, AGENTS, faults)
}

/// In one of eight seeds, clocks break the drift bound.
fn faults(seed: u64) -> FaultPlan {
    if seed % 8 == 7 { FaultPlan::swarm_beyond_drift_bound() } else { FaultPlan::swarm() }
}

fn run(seed: u64) -> Result<Report<()>, Box<Failure>> {
    let run = cluster(seed, faults(seed)).workload(workload::leases);
    run.check(|report| linearizability::check(&report.history)).run()
}

#[test]
fn all_rules_hold_with_random_faults() {
    let range = seeds(1, 1_000);
    let must_reach_all_goals = range.end - range.start >= 200;
    let summary = Mutex::new(Summary::default());
    run_seeds(range, |seed| match run(seed) {
        Ok(report) => {
            summary.lock().unwrap().add(&report.history, report.simulated);
            Ok(())
        }
        Err(failure) => Err(failure.to_string()),
    });
    let summary = summary.into_inner().unwrap();
    println!("{summary:#?}");
    assert!(!must_reach_all_goals || summary.missed_goals().is_empty(), "{:?}", summary.missed_goals());
}

#[test]
fn all_rules_hold_with_bursts_of_requests() {
    let mut calls = run(5).unwrap().history.calls;
    calls.retain(|call| matches!(call.response, CallResponse::Granted(..)));
    calls.sort_by_key(|call| (call.agent, call.called));
    let together = calls.chunk_by(|one, other| (one.agent, one.called) == (other.agent, other.called));
    let bursts = together.filter(|calls| calls.len() >= 3).count();
    assert!(bursts >= 5, "only {bursts} bursts were granted; choose a seed for which the workload has them");
}

/// The violations when a holder is cut off whose clock is slower than the others by this many parts per million.
fn violations_with_clock_rates(ppm: i64) -> usize {
    let report = Sim::builder().agents(3).run(|sim| async move {
        let holder =
            (0..3).find(|agent| sim.agent(*agent).unwrap().status().role != MemberRole::Leader).unwrap();
        for agent in 0..3 {
            let ppm = if agent == holder { -ppm / 2 } else { ppm / 2 };
            sim.nemesis(NemesisOp::ClockRate { agent, ppm });
        }
        let lease = Arc::new(sim.ready(holder).await.acquire("orders.db").await.unwrap());
        sim.record_tenure(holder, &lease, Mode::Exclusive);
        sim.nemesis(NemesisOp::Isolate(holder));
        let _ = sim.ready((holder + 1) % 3).await.acquire("orders.db").await.unwrap();
    });
    check::all(&report.unwrap().history).len()
}

#[test]
fn checkers_notice_clocks_that_differ_by_more_than_the_drift_bound() {
    assert_eq!(violations_with_clock_rates(20_000), 0);
    assert_ne!(violations_with_clock_rates(300_000), 0);
}
