//! Every short history of stops, crashes, returns and partitions ends with a cluster that grants, unless the manual asks for an operator.
//!
//! | property | checked by |
//! | --- | --- |
//! | no two holders, and no smaller token | `../observer.rs`, with the exceptions in `oracle.rs` |
//! | rule L12 | its checker, with the same exceptions |
//! | the cluster grants again by itself | the table in `oracle.rs` |
//! | it survives what `status` has said | `run.rs` |
//!
//! A failure prints a line that repeats it. Paste that into a test here; `LEASEHOLD_SIM_LOG=info` adds the agents' logs.

use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use self::history::{
    Ending::*,
    Event::*,
    History,
    Layout::{self, *},
    Source::{self, *},
    Target::*,
};
use crate::{
    effort::{Effort, effort},
    seeds::{run_seeds, seeds},
};

mod history;
mod oracle;
mod run;

/// In milliseconds. A stop is still under way, and nobody has noticed a crash.
const QUICKLY: u64 = 150;
/// Stops and elections have ended, learners have replaced silent voters, and DNS has forgotten those that have left.
const SETTLED: u64 = 7_000;
/// Agents that gave up their cluster would have formed another one, and its bootstrap wait would be over.
const BEYOND_BOOTSTRAP: u64 = 15_000;
/// Longer than `dead_after`.
const LONG: u64 = 35_000;
const SAMPLED_PAUSES: [u64; 9] =
    [0, QUICKLY, QUICKLY, 1_000, 4_000, SETTLED, SETTLED, BEYOND_BOOTSTRAP, LONG];

const SOURCES: [Source; 3] = [Dns, Hints, Founders];
const LAYOUTS: [Layout; 5] = [Disks, Memory, LearnersInMemory, Disks, Memory];
/// One sampled history of this many has slow links. It has no factor in common with the numbers of sources and layouts.
const SLOW_LINKS_PERIOD: u64 = 4;

fn check(histories: &[History]) {
    run_seeds(0..histories.len() as u64, |index| histories[index as usize].run(None));
}

fn with_both_endings(history: History) -> [History; 2] {
    [Heal, PowerCut].map(|ending| History { ending, ..history.clone() })
}

/// All histories that have one more event, up to symmetry.
fn continuations(history: &History) -> Vec<History> {
    let agents = history.distinct_agents();
    let steps = [QUICKLY, SETTLED].into_iter().flat_map(|pause| history.next_steps(&agents, pause));
    steps.map(|step| history.then(step)).collect()
}

fn up_to_two_events(seed: u64, source: Source, layout: Layout) -> Vec<History> {
    let of_one = continuations(&History::new(seed, source, layout, &[], Heal));
    let of_two: Vec<History> = of_one.iter().flat_map(continuations).collect();
    of_one.into_iter().chain(of_two).flat_map(with_both_endings).collect()
}

/// Three or four events. The seeds take the sources, layouts and links in turn.
fn sampled(seed: u64) -> [History; 2] {
    sampled_for(seed, SOURCES[seed as usize % SOURCES.len()], LAYOUTS[seed as usize % LAYOUTS.len()])
}

fn sampled_for(seed: u64, source: Source, layout: Layout) -> [History; 2] {
    let mut history = History::new(seed, source, layout, &[], Heal);
    history.has_slow_links = (seed + 1).is_multiple_of(SLOW_LINKS_PERIOD);
    let agents: Vec<usize> = (0..history.first_machines().len()).collect();

    let rng = &mut StdRng::seed_from_u64(seed);
    for _ in 0..*[3, 4].choose(rng).unwrap() {
        let steps = history.next_steps(&agents, *SAMPLED_PAUSES.choose(rng).unwrap());
        history = history.then(*steps.choose(rng).unwrap());
    }
    with_both_endings(history)
}

fn check_every_history(source: Source, layouts: &[Layout]) {
    // A prime, so that the sample has both endings and all kinds of events.
    let stride = if effort() == Effort::Deep { 53 } else { 1 };

    for layout in layouts {
        let all = seeds(1, 1).flat_map(|seed| up_to_two_events(seed, source, *layout));
        let histories = Vec::from_iter(all.step_by(stride));
        println!("{source:?}, {layout:?}: {} runs", histories.len());
        check(&histories);
    }
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn every_history_of_two_events_with_dns() {
    check_every_history(Dns, &[Disks, Memory, LearnersInMemory]);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn every_history_of_two_events_with_hints() {
    check_every_history(Hints, &[Disks, Memory, LearnersInMemory]);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn every_history_of_two_events_with_founders() {
    check_every_history(Founders, &[Disks, Memory, LearnersInMemory]);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn every_history_of_two_events_with_init() {
    check_every_history(Init, &[Disks, Memory]);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn sample_of_longer_histories() {
    check(&Vec::from_iter(seeds(15, 540).flat_map(sampled)));
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn sample_of_longer_histories_with_init() {
    let histories =
        seeds(5, 100).flat_map(|seed| sampled_for(seed, Init, LAYOUTS[seed as usize % LAYOUTS.len()]));
    check(&Vec::from_iter(histories));
}

/// A random sample would rarely hit all disks twice.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn two_events_for_whole_kinds_with_time_for_a_bootstrap() {
    let mut histories = Vec::new();
    for start in seeds(1, 1).map(|seed| History::new(seed, Dns, LearnersInMemory, &[], Heal)) {
        for first in start.next_steps(&[], SETTLED).into_iter().map(|step| start.then(step)) {
            let steps = first.next_steps(&[], BEYOND_BOOTSTRAP);
            histories.extend(steps.into_iter().flat_map(|step| with_both_endings(first.then(step))));
        }
    }

    let stride = if effort() == Effort::Deep { 11 } else { 1 };
    check(&Vec::from_iter(histories.into_iter().step_by(stride)));
}

/// Each agent stops first in one history, so the leader does, too.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn agents_stop_in_turn_over_slow_links() {
    let mut histories = Vec::new();
    for seed in seeds(1, 5) {
        for first in 0..3 {
            let steps = [(Stop, Agent(first), SETTLED), (Stop, Agent((first + 1) % 3), SETTLED)];
            for (source, layout) in [(Dns, DisksWithLearner), (Hints, Memory)] {
                histories.push(History::new(seed, source, layout, &steps, Heal).with_slow_links());
            }
        }
    }
    check(&histories);
}

#[test]
fn learners_in_memory_return_to_disks_that_dns_has_dropped() {
    let steps = [(Stop, AllOnDisks, SETTLED), (LeaveDns, AllOnDisks, BEYOND_BOOTSTRAP)];
    check(&with_both_endings(History::new(0, Dns, LearnersInMemory, &steps, Heal)));
}

#[test]
fn one_history_of_each_source_ends_as_the_manual_says() {
    check(&Vec::from_iter((0..SOURCES.len() as u64).flat_map(sampled)));
}
