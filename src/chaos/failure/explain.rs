//! Explains a failure by running its seed again.
//!
//! 1. *Replay.* If a replay doesn't fail in the same way, further runs would tell nothing about this one.
//! 2. *The moment.* A check sees only the result of the workload. So the workload is told to end earlier, and a bisection finds the
//!    first time at which the check fails.
//! 3. *The faults.* `shrink.rs` leaves out the faults that the failure doesn't need. These runs end soon after the moment.
//!
//! A bisection always ends somewhere, also if runs differ by chance, or if the check only misses work that a shorter run has not
//! finished. A workload with a calm time is likely to have such a check. In both cases, a moment counts only if further runs confirm it.
//!
//! The command of a report names the faults. Its run is explained already, and is made once, so that its log shows one run.

use std::{
    collections::BTreeSet,
    io::{self, Write as _},
    time::Duration,
};

use super::{
    CHECK, Details, Failure, RUN,
    context::one_line,
    variation::{self, Variation},
};
use crate::chaos::{check::Violation, panics, shrink::shrink_faults, timeline::timeline};

/// A random choice may be the same once more by chance.
const REPLAYS: usize = 2;
/// The precision of the moment.
const PRECISION: Duration = Duration::from_millis(1);
/// Damage stays, and unfinished work gets done. So a moment in doubt must also fail the runs that end this much later.
const CONFIRMATIONS_MS: [u64; 4] = [0, 30, 370, 1_900];
/// With fewer faults, the violation may happen this much later.
const MARGIN: Duration = Duration::from_secs(5);
/// Shrinking makes as many runs as have this many polls together, within the bounds below. A limit of real time would give another
/// report on another machine.
const SHRINK_POLLS: u64 = 5_000_000;
const SHRINK_RUNS: (u64, u64) = (16, 200);
/// Two violations are alike if their texts begin with this many equal words. Numbers don't count.
const WORDS_COMPARED: usize = 6;

/// Fills in the explanation of a failure. `run` calls the user's function with its seed.
pub(in crate::chaos) fn explain(
    failure: &mut Failure,
    usual: &Variation,
    run: &mut dyn FnMut() -> Option<Box<Failure>>,
) {
    let (Some(first), false) = (failure.violations.first().cloned(), failure.details.is_void) else { return };
    if usual.faults.is_none() {
        Reruns { run, number: failure.details.number, first, is_repeatable: true }.explain(failure);
    }

    let shown = failure.shown();
    let (Some(program), Some(command)) = (&shown.details.program, shown.replay_command()) else { return };
    let page = timeline(&shown.history, &shown.violations, &command);
    // A replay lacks the moment of a check, and must not replace the page that has it.
    let hash = shown.trace.hash ^ ((shown.moment().as_micros() as u64) << 32);
    match program.write_timeline(shown.seed, hash, &page) {
        Ok(path) => failure.timeline = Some(path),
        Err(error) => failure.details.timeline_error = Some(error),
    }
}

/// Tells the user why the test goes on. The test harness would hold `eprintln!` back until the end.
#[expect(clippy::print_stderr, reason = "this repository's tests let seeds fail on purpose")]
fn show_progress(seed: u64, text: &str) {
    let line = format!("leasehold: seed {seed} {text}\n");
    if cfg!(feature = "test-support") {
        eprint!("{line}");
    } else {
        let _ = io::stderr().write_all(line.as_bytes());
    }
}

struct Reruns<'a> {
    run: &'a mut dyn FnMut() -> Option<Box<Failure>>,
    /// The number of the run that has failed.
    number: Option<usize>,
    /// The violation that is explained.
    first: Violation,
    is_repeatable: bool,
}

impl Reruns<'_> {
    fn explain(&mut self, failure: &mut Failure) {
        show_progress(failure.seed, &format!("fails: {}", one_line(&self.first.text)));
        show_progress(failure.seed, "runs again, to find the moment of the failure");
        for _ in 0..REPLAYS {
            let Some(again) = self.run(None, None) else {
                failure.is_repeatable = Some(false);
                return;
            };
            self.is_repeatable &=
                again.trace.hash == failure.trace.hash && again.violations == failure.violations;
        }
        failure.is_repeatable = Some(self.is_repeatable);

        // A run on another thread has no number, and no variation reaches it.
        if self.number.is_none() {
            return;
        }
        self.locate(failure, None, None);
        if failure.schedule.is_empty() {
            return;
        }
        self.shrink(failure);

        // If the faults until the moment don't fail a whole run, the shorter runs have only left work unfinished.
        let is_in_doubt = !failure.details.calm_time.is_zero() && failure.details.located_until.is_some();
        if is_in_doubt && !failure.shrunk.as_deref().is_some_and(comes_after_its_faults) {
            self.set_moment(failure, failure.details.ended, None);
            failure.shrunk = None;
            self.shrink(failure);
        }
    }

    /// Runs the seed with only these faults, until this time. Returns the failure, if it has a violation like the first one.
    fn run(&mut self, faults: Option<&[usize]>, cut: Option<Duration>) -> Option<Box<Failure>> {
        let faults = faults.map(<[usize]>::to_vec);
        let special = self.number.map(|number| (number, Variation { faults, cut }));
        // The user's function may panic when it gets the result of a shorter run.
        let failure = panics::quietly(|| variation::with(&Variation::default(), special, &mut *self.run))??;
        let is_alike = failure.violations.iter().any(|violation| are_alike(violation, &self.first));
        (is_alike && failure.details.number == self.number).then_some(failure)
    }

    /// Gives the violation of a check its moment. `bound` is a time at which the check is known to fail.
    fn locate(&mut self, failure: &mut Failure, faults: Option<&[usize]>, bound: Option<Duration>) {
        // A check that fails without any work asks for progress, or the workload doesn't end when it is told to.
        if self.first.rule != CHECK || self.run(faults, Some(Duration::ZERO)).is_some() {
            return;
        }
        let Details { ended, calm_time, .. } = failure.details;
        let end = failure.history.healed.map_or(ended, |healed| ended.min(healed.saturating_add(calm_time)));
        let (mut passes, mut fails) = (Duration::ZERO, bound.map_or(end, |bound| end.min(bound + PRECISION)));
        let mut found = None;
        while fails - passes > PRECISION / 2 {
            let middle = passes + (fails - passes) / 2;
            match self.run(faults, Some(middle)) {
                Some(cut) => (fails, found) = (middle, cut.details.cut_at.map(|at| (at, cut.details.ended))),
                None => passes = middle,
            }
        }
        let Some((at, until)) = found else { return };

        if !self.is_repeatable || !calm_time.is_zero() {
            for later in CONFIRMATIONS_MS.map(Duration::from_millis) {
                let fails_earlier = !self.is_repeatable && self.run(faults, Some(passes)).is_some();
                if fails_earlier || self.run(faults, Some(fails + later)).is_none() {
                    return;
                }
            }
        }
        self.set_moment(failure, at, Some(until));
    }

    fn set_moment(&self, failure: &mut Failure, at: Duration, located_until: Option<Duration>) {
        if let Some(violation) =
            failure.violations.iter_mut().find(|violation| are_alike(violation, &self.first))
        {
            violation.at = at;
        }
        failure.violations.sort_by_key(|violation| violation.at);
        failure.details.located_until = located_until;
    }

    /// Finds the faults that the failure needs.
    fn shrink(&mut self, failure: &mut Failure) {
        let moment = failure.moment();
        let started = failure.history.faults.iter().filter(|fault| fault.from <= moment);
        // A fault that pauses a holder and its successor has two records.
        let mut seen = BTreeSet::new();
        let earlier: Vec<usize> =
            started.map(|fault| fault.number).filter(|number| seen.insert(*number)).collect();
        // The checkers of the rules need a whole run.
        let can_be_cut = failure.details.located_until.is_some() || self.first.rule == RUN;
        let cut = can_be_cut.then_some(moment + MARGIN);
        let (faults, cut, polls) = match self.run(Some(&earlier), cut) {
            Some(shorter) => (earlier, cut, shorter.details.polls),
            None => (failure.fault_numbers(), None, failure.details.polls),
        };
        let mut runs_left = (SHRINK_POLLS / polls.max(1)).clamp(SHRINK_RUNS.0, SHRINK_RUNS.1);
        show_progress(
            failure.seed,
            &format!("runs up to {runs_left} more times, to find the faults that it needs"),
        );
        let needed = shrink_faults(faults, |faults| match runs_left.checked_sub(1) {
            Some(left) => {
                runs_left = left;
                self.run(Some(faults), cut).is_some()
            }
            None => false,
        });
        failure.details.may_need_fewer = runs_left == 0 || !self.is_repeatable;
        // The report shows a whole run, because its command replays a whole one.
        let Some(mut shrunk) = self.run(Some(&needed), None) else { return };
        if shrunk.trace.hash == failure.trace.hash {
            shrunk.violations.clone_from(&failure.violations);
            shrunk.details.located_until = failure.details.located_until;
        } else if failure.details.located_until.is_some() {
            self.locate(&mut shrunk, Some(&needed), cut);
        }
        failure.shrunk = Some(shrunk);
    }
}

/// Whether each fault of a run has begun until its violation.
fn comes_after_its_faults(failure: &Failure) -> bool {
    let faults = &failure.history.faults;
    let has_begun =
        |number| faults.iter().any(|fault| fault.number == number && fault.from <= failure.moment());
    faults.iter().all(|fault| has_begun(fault.number))
}

/// Whether two violations show the same bug. One check or workload can fail for several reasons, such as too little progress in a
/// shorter run.
fn are_alike(one: &Violation, other: &Violation) -> bool {
    fn words(text: &str) -> impl Iterator<Item = &str> {
        text.split(|c: char| !c.is_alphabetic()).filter(|word| !word.is_empty()).take(WORDS_COMPARED)
    }
    let has_same_words = || words(&one.text).zip(words(&other.text)).all(|(one, other)| one == other);
    one.rule == other.rule && (![CHECK, RUN].contains(&one.rule) || has_same_words())
}
