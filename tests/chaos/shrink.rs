//! A failing seed is shrunk to the faults that it needs. The seeds fail because of injected bugs.

use leasehold::chaos::{Failure, Fault, FaultPlan, InjectedBug, ScheduledFault, shrink, workload};

use crate::{S, injected_bugs, swarm};

/// Shrinks the first seed that finds the bug. Returns the failure, and the numbers of the faults that are left.
fn check(bug: InjectedBug) -> (Box<Failure>, Vec<usize>) {
    let original =
        (0..injected_bugs::SEEDS_MAX).find_map(|seed| injected_bugs::run(seed, bug, true).err()).unwrap();
    let run_only = |faults: &[usize]| injected_bugs::run_only(original.seed, bug, faults);
    let faults = shrink(&original, run_only);
    let shrunk = run_only(&faults).unwrap_err();
    let rule = original.violations[0].rule;
    assert!(shrunk.violations.iter().any(|violation| violation.rule == rule), "{shrunk}");
    // No fault can be left out.
    for left_out in &faults {
        let rest: Vec<usize> = faults.iter().copied().filter(|number| number != left_out).collect();
        if let Err(failure) = run_only(&rest) {
            assert!(failure.violations.iter().all(|violation| violation.rule != rule), "{bug:?}: {rest:?}");
        }
    }
    // The shrunk run can be replayed.
    assert_eq!(run_only(&faults).unwrap_err().trace.hash, shrunk.trace.hash);
    (original, faults)
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn a_failing_seed_is_shrunk_to_the_faults_that_it_needs() {
    let (original, faults) = check(InjectedBug::NoDriftMargin);
    // It needs clocks that differ. The seed decides which other faults make the right agent the leader, and cut it off.
    let left: Vec<_> = original.schedule.iter().filter(|(number, _)| faults.contains(number)).collect();
    assert!(left.iter().any(|(_, scheduled)| matches!(scheduled.fault, Fault::ClockRate(..))), "{left:#?}");
    assert!(2 * faults.len() < original.schedule.len(), "{left:#?}");
    // This bug is found without faults, by a revocation.
    assert!(check(InjectedBug::RevokeEndsAtOnce).1.is_empty());
}

/// So faults after a failure can always be left out.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn a_run_is_the_same_until_the_first_fault_that_is_left_out() {
    let fault_time = 20 * S;
    let of = |seed| FaultPlan::swarm().schedule(seed, 5, fault_time);
    // Some kinds of faults are at the end of the schedule, but start early. So find a seed in which the second half
    // starts late.
    let left_out_from = |schedule: &[(usize, ScheduledFault)]| {
        schedule[schedule.len() / 2..].iter().map(|(_, scheduled)| scheduled.start).min()
    };
    let late = |seed: &u64| left_out_from(&of(*seed)).is_some_and(|from| from > fault_time / 3);
    let seed = (3..).find(late).unwrap();
    let schedule = of(seed);
    let half = schedule.len() / 2;
    let run = |faults: FaultPlan| {
        let report =
            swarm::cluster(seed, faults).fault_time(fault_time).workload(workload::leases).run().unwrap();
        report.history.applied
    };
    let (whole, part) = (run(FaultPlan::swarm()), run(FaultPlan::swarm().only(0..half)));
    let from = left_out_from(&schedule).unwrap();
    let before = whole.iter().filter(|applied| applied.at < from).count();
    assert!(before > 100 && part.len() > before, "{before}");
    let difference = (0..before).find(|at| whole[*at] != part[*at]);
    assert!(
        difference.is_none(),
        "seed {seed}: {:?} is {:?}",
        difference.map(|at| &whole[at]),
        difference.map(|at| &part[at])
    );
}
