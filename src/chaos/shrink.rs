//! Shrinking: finds the faults that a failing seed needs.
//!
//! This is delta debugging: it leaves out larger and smaller parts of the schedule, and keeps those that the failure
//! needs. All else follows from the seed as before, so each attempt can be replayed, and is exactly the same run until
//! the first fault that is left out. The result is minimal: if any one or two of its faults are left out, the seed no
//! longer breaks the same rule.

use super::failure::Failure;

/// With at most this number of faults left, each pair is left out as well, which takes a hundred runs.
const PAIRS_MAX: usize = 15;

/// Returns the numbers of the faults with which the seed still breaks the same rule. `run` must run the seed with only
/// these faults ([`FaultPlan::only`](super::FaultPlan::only)).
pub fn shrink(failure: &Failure, mut run: impl FnMut(&[usize]) -> Result<(), Box<Failure>>) -> Vec<usize> {
    let rule = failure.violations.first().map(|violation| violation.rule);
    let fails = |faults: &[usize]| match run(faults) {
        Ok(()) => false,
        Err(failure) => failure.violations.iter().any(|violation| Some(violation.rule) == rule),
    };
    shrink_faults(failure.schedule.iter().map(|(number, _)| *number).collect(), fails)
}

/// Returns those of the faults that are needed. `fails` runs the seed with some of them.
pub(super) fn shrink_faults(mut needed: Vec<usize>, mut fails: impl FnMut(&[usize]) -> bool) -> Vec<usize> {
    if fails(&[]) {
        return Vec::new();
    }
    loop {
        leave_out_parts(&mut needed, &mut fails);
        let pairs = (0..needed.len()).flat_map(|one| (0..one).map(move |other| [one, other]));
        let without = |pair: [usize; 2]| -> Vec<usize> {
            let rest = needed.iter().enumerate().filter(|(index, _)| !pair.contains(index));
            rest.map(|(_, number)| *number).collect()
        };
        // One fault can undo the effect of another one. Then neither can be left out alone.
        let smaller =
            if needed.len() > PAIRS_MAX { None } else { pairs.map(without).find(|rest| fails(rest)) };
        match smaller {
            Some(rest) => needed = rest,
            None => return needed,
        }
    }
}

/// Leaves out larger and smaller parts, until no single fault can be left out.
fn leave_out_parts(needed: &mut Vec<usize>, fails: &mut impl FnMut(&[usize]) -> bool) {
    let mut size = needed.len().div_ceil(2);
    while size > 0 && !needed.is_empty() {
        let mut at = 0;
        let before = needed.len();
        while at < needed.len() {
            let end = (at + size).min(needed.len());
            let rest = [&needed[..at], &needed[end..]].concat();
            if fails(&rest) {
                *needed = rest;
            } else {
                at = end;
            }
        }
        if size > 1 {
            size = size.div_ceil(2).min(size - 1);
        } else if needed.len() == before {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::chaos::{Fault, ScheduledFault, Violation};

    fn failure(faults: usize, rule: &'static str) -> Box<Failure> {
        let scheduled = ScheduledFault::new(Duration::ZERO, Duration::ZERO, Fault::MajoritiesRing);
        let mut failure = Failure::new(1, vec![Violation::new(rule, Duration::ZERO, "")]);
        failure.schedule = (0..faults).map(|number| (number, scheduled.clone())).collect();
        failure
    }

    #[test]
    fn faults_that_are_not_needed_are_left_out() {
        let mut runs = 0;
        let found = shrink(&failure(64, "L1"), |faults| {
            runs += 1;
            let needed = [3, 17, 40].iter().all(|needed| faults.contains(needed));
            if needed { Err(failure(0, "L1")) } else { Ok(()) }
        });
        assert_eq!(found, [3, 17, 40]);
        assert!(runs < 100, "{runs}");
    }

    #[test]
    fn faults_that_undo_each_other_are_left_out() {
        let found = shrink(&failure(20, "L1"), |faults| {
            let has_one_of_pair = faults.contains(&5) != faults.contains(&9);
            if faults.contains(&3) && !has_one_of_pair { Err(failure(0, "L1")) } else { Ok(()) }
        });
        assert_eq!(found, [3]);
    }

    #[test]
    fn the_shrunk_seed_breaks_the_same_rule() {
        let found =
            shrink(&failure(4, "L1"), |faults| Err(failure(0, if faults.len() > 3 { "L1" } else { "L2" })));
        assert_eq!(found, [0, 1, 2, 3]);
        let found = shrink(&failure(4, "L1"), |_| Err(failure(0, "L1")));
        assert!(found.is_empty(), "it fails without faults");
    }
}
