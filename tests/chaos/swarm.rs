//! All rules hold with random faults. Clients use every operation on leases.

use std::sync::{Arc, Mutex};

use leasehold::{
    MemberRole, Mode,
    chaos::{Failure, Fault, FaultPlan, NemesisOp, Report, Sim, SimBuilder, Summary, check, workload},
};

#[cfg(extended_tests)]
use crate::linearizability;
use crate::{
    S,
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
    #[cfg(extended_tests)]
    let run = run.check(|report| linearizability::check(&report.history));
    run.run()
}

#[test]
fn all_rules_hold_with_random_faults() {
    let range = seeds(1, 200);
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

/// The workload has them in two of eleven seeds.
#[test]
fn all_rules_hold_with_bursts_of_requests() {
    run(5).unwrap();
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
        sim.ready((holder + 1) % 3).await.acquire("orders.db").await.unwrap();
    });
    check::all(&report.unwrap().history).len()
}

#[test]
fn checkers_notice_clocks_that_differ_by_more_than_the_drift_bound() {
    assert_eq!(violations_with_clock_rates(20_000), 0);
    assert_ne!(violations_with_clock_rates(300_000), 0);
}

/// The bugs that these seeds found:
///
/// - 96: openraft 0.10.0-alpha.37 set the progress of a follower back, because old entries arrived just before a
///   snapshot that was sent later and was shorter.
/// - 1008: a holder learned too late that its clock had jumped back, because it waited for a renewal.
/// - 4901: the time of a grant was taken from a repeated request, although the clock had jumped back since the first
///   one.
/// - 6042: a disk was still stalled after all faults were undone. This was a bug of the simulation.
/// - 222, 228: a founder that came back after it had left waited too long before it joined again.
/// - 241: an agent that failed to leave continued, but lost each new lease at once.
/// - 2126, 2883: an acquire timed out and reported that nothing was held, and its request got the name later.
/// - 1089: the same, because the agent's disk failed at that moment, and the failed cancellation counted as done.
/// - 2338: a leader that had moved and was transferring its leadership never learned of its successor.
/// - 554: a member left during a joint configuration, and the next change of voters was based on the wrong set.
/// - 957: an agent did not start, because another one was starting with a copy of its disk.
/// - 3462: an agent continued with an old copy of its disk, because the only other one that answered did not know its last
///   start either.
/// - 3160: a wall clock jumped forward and back, and a job seemed to run too early. This was a bug of the checker.
/// - 40: a host with an old tick waited for a run that was then cancelled, and repeated the run before that one.
/// - 721: a wall clock jumped back while a job waited, and the next run seemed too early. This was a bug of the checker.
/// - 6651: a volume was restored although no member could know that it was old. This was a bug of the simulation.
/// - 8104: a job timed out while it waited for the cancellation of its last attempt, and reported that nothing was held.
/// - 8222: a start succeeded, although the storage had failed while the agent ended the leases of its last process.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn seeds_that_found_bugs() {
    for seed in [96, 1008, 4901, 6042] {
        // These seeds are older than faults at failpoints, changes of the membership and rates of timers.
        let faults = faults(seed).with_fixed_membership();
        let schedule = faults.schedule(seed, AGENTS, 60 * S);
        let old_faults = schedule
            .iter()
            .filter(|(_, scheduled)| !matches!(scheduled.fault, Fault::Failpoints(_) | Fault::TimerRate(..)));
        let faults = faults.only(old_faults.map(|(number, _)| *number));
        cluster(seed, faults).fixed_membership().workload(workload::leases).run().unwrap();
    }
    for seed in [40, 222, 228, 241, 554, 721, 957, 1089, 2126, 2338, 2883, 3160, 3462, 6651, 8104, 8222] {
        run(seed).unwrap();
    }
}
