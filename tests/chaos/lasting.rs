//! Rule L11: while a majority can talk at all, leases stay and grants go on.
//!
//! With `FaultPlan::lasting`, the faults stay, and leave a majority that works. All agents get slow links, disks or lookups. A
//! minority also crashes, is cut off, or has a cut link, a hung disk or little CPU time. `chaos::check::l11` then reports a
//! needless loss of a lease, a late grant, a dead holder that doesn't expire, and terms that keep growing.
//! `chaos::LastingFaults` has the bounds.

use leasehold::{
    chaos::{Failure, FaultPlan, History, Report, check, workload},
    errors::LossReason,
};

use crate::{
    S,
    seeds::{run_seeds, seeds},
};

/// Three or five agents, which discover each other in a third of the seeds.
fn run(seed: u64, faults: FaultPlan) -> Result<Report<()>, Box<Failure>> {
    let agents = if seed % 5 < 3 { 3 } else { 5 };
    let mut cluster = workload::cluster(seed, agents, faults).voters_max(5).fault_time(70 * S);
    if seed % 3 == 1 {
        cluster = cluster.discover(agents);
    }
    cluster.workload(workload::lasting).run()
}

#[test]
fn check_passes_without_faults_and_finds_each_kind_of_violation() {
    let healthy = run(1, FaultPlan::lasting().only([])).unwrap().history;
    let violations_after = |change: &dyn Fn(&mut History)| {
        let mut history = healthy.clone();
        change(&mut history);
        check::l11(&history).len()
    };
    let lose = |history: &mut History| {
        history.tenures[0].reasons.push(LossReason::RenewalRejected);
        history.tenures[0].notified_at = Some(30 * S);
    };
    assert_eq!(violations_after(&lose), 1);
    let lose_when_cut_off = |history: &mut History| {
        lose(history);
        history.lasting.as_mut().unwrap().cut_off.insert(history.tenures[0].agent);
    };
    assert_eq!(violations_after(&lose_when_cut_off), 0);
    assert_eq!(violations_after(&|history| history.progress[0].granted = None), 1);
    let elect_twice = |history: &mut History| {
        let mut leader = history.leaders[0].clone();
        leader.from = 60 * S;
        history.leaders.extend([leader.clone(), leader]);
    };
    assert_eq!(violations_after(&elect_twice), 1);
}

#[test]
fn progress_goes_on_with_lasting_faults() {
    run_seeds(seeds(1, 1_000), |seed| {
        let report = run(seed, FaultPlan::lasting()).map_err(|failure| {
            let faults: Vec<String> = failure.history.faults.iter().map(ToString::to_string).collect();
            format!("{failure}\n{}\n{:?}", faults.join("\n"), failure.history.lasting)
        })?;
        let history = report.history;
        assert!(history.tenures.len() >= 4 && history.progress.iter().any(|probe| probe.granted.is_some()));
        Ok(())
    });
}
