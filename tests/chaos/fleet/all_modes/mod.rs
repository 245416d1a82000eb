//! One randomized simulation for all ways to get a cluster. A seed chooses the source of peers, the storage and a history, and draws
//! the rest: the sizes, the order of the starts, and when addresses and hints arrive.
//!
//! The histories are a fresh start, a restart, an old or a cloned directory, a recovery with or without a rival, learners in memory,
//! strangers (`strangers.rs`), random restarts (`restarts.rs`), churn, and the random or lasting faults.
//!
//! | property | checked by |
//! | --- | --- |
//! | L1 to L12 | the library's checkers, in the histories with faults; L1 and L2 across clusters by `observer.rs`; L12 in every history |
//! | no split brain on a healthy network | `observer.rs`: two clusters never have valid leases, and no agent moves to smaller tokens |
//! | convergence | every history ends with one cluster within 30 s, or with agents that say what an operator must do |
//! | no needless loss | `histories.rs`: the members of a working cluster keep their leases |

use leasehold::chaos::{FaultPlan, workload};

use self::site::Site;
use super::harness::{Fleet, Setup, Storage};
use crate::{
    S, bootstrap, redeployment,
    seeds::{run_seeds, seeds},
};

mod any_pace;
mod come_and_go;
mod histories;
mod restarts;
mod site;
mod strangers;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Source {
    DnsWithExpect,
    DnsWithInit,
    /// As with `--lan`, or with gossip.
    Hints,
    Founders,
}

impl Source {
    const ALL: [Self; 4] = [Self::Hints, Self::DnsWithExpect, Self::Founders, Self::DnsWithInit];

    fn has_hints(self) -> bool {
        self == Self::Hints
    }

    fn has_founders(self) -> bool {
        self == Self::Founders
    }

    fn needs_init(self) -> bool {
        matches!(self, Self::Hints | Self::DnsWithInit)
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum History {
    Fresh,
    Restarted,
    OldDirectory,
    ClonedDirectory,
    Recovered,
    /// A recovery beside an old cluster that has a quorum.
    Rivals,
    /// Learners in memory join those with data directories.
    MixedStorage,
    TwinFleet,
    Rehearsal,
    LaterTrial,
    StrayAgent,
    /// Random restarts and partitions, with five agents.
    Restarts,
    /// Agents start and end at any pace, with faults.
    Churn,
    RandomFaults,
    LastingFaults,
}

/// The combinations that can occur. Seeds take them in turn.
fn cases() -> Vec<(Source, Storage, History)> {
    use History::*;
    use Storage::{Disks, Memory};
    let mut cases = Vec::new();
    for source in Source::ALL {
        cases.extend([Fresh, Restarted].map(|history| (source, Memory, history)));
        cases.extend(
            [Fresh, Restarted, OldDirectory, ClonedDirectory, Recovered, Rivals]
                .map(|history| (source, Disks, history)),
        );
    }
    // With `expect`, churn has the most variants.
    for source in [Source::Hints, Source::Founders].into_iter().chain([Source::DnsWithExpect; 4]) {
        cases.extend([Memory, Disks].map(|storage| (source, storage, Churn)));
    }
    // `swarm.rs` and `lasting.rs` have these for founders.
    for source in [Source::Hints, Source::DnsWithExpect] {
        cases.extend([RandomFaults, LastingFaults].map(|history| (source, Disks, history)));
    }
    for history in [MixedStorage, Rehearsal] {
        cases.extend(Source::ALL.map(|source| (source, Disks, history)));
    }
    // Only complete lists tell twins apart.
    for source in [Source::DnsWithExpect, Source::DnsWithInit] {
        cases.extend([Disks, Memory].map(|storage| (source, storage, TwinFleet)));
    }
    // `one_cluster.rs` and `edited_lists.rs` have the trials beside plain addresses.
    for source in Source::ALL.into_iter().filter(|source| *source != Source::Founders) {
        cases.extend([LaterTrial, StrayAgent].map(|history| (source, Disks, history)));
    }
    for source in Source::ALL.into_iter().filter(|source| *source != Source::Hints) {
        cases.extend([Memory, Disks, Disks].map(|storage| (source, storage, Restarts)));
    }
    cases
}

/// Runs the library's own workloads and checkers.
fn run_with_checkers(seed: u64, source: Source, history: History) -> Result<(), String> {
    let variant = seed as usize / cases().len();
    let cluster = |agents, faults| {
        let cluster = workload::cluster(seed, agents, faults);
        if source.has_hints() { cluster.hints() } else { cluster.discover(agents) }
    };
    let checked = if history == History::RandomFaults {
        // With the spare agents, up to nine.
        cluster([3, 5, 3, 7][variant % 4], FaultPlan::swarm())
            .fault_time(30 * S)
            .workload(workload::leases)
            .run()
    } else {
        cluster([3, 5][variant % 2], FaultPlan::lasting())
            .voters_max(5)
            .fault_time(70 * S)
            .workload(workload::lasting)
            .run()
    };
    checked.map(drop).map_err(|failure| {
        let faults: Vec<String> = failure.history.faults.iter().map(ToString::to_string).collect();
        format!("{failure}\n{}", faults.join("\n"))
    })
}

fn run_on_site(setup: Setup, source: Source, history: impl AsyncFnOnce(&Site<'_>)) -> Result<(), String> {
    let script = async |fleet: &Fleet| history(&Site::new(fleet, source)).await;
    if source.has_hints() { setup.run_with_hints(script) } else { setup.run(script) }
}

fn run(seed: u64) -> Result<(), String> {
    let cases = cases();
    let (source, storage, history) = cases[seed as usize % cases.len()];
    run_case(seed, source, storage, history)
}

fn run_case(seed: u64, source: Source, storage: Storage, history: History) -> Result<(), String> {
    let setup = Setup { seed, storage, bug: None };
    let result = match history {
        History::Fresh => run_on_site(setup, source, histories::fresh),
        History::Restarted => run_on_site(setup, source, histories::restarted),
        History::OldDirectory => run_on_site(setup, source, histories::old_directory),
        History::ClonedDirectory => run_on_site(setup, source, histories::cloned_directory),
        History::Recovered => run_on_site(setup, source, histories::recovered),
        History::Rivals => run_on_site(setup, source, histories::rivals),
        History::MixedStorage => run_on_site(setup, source, histories::mixed_storage),
        History::Restarts => run_on_site(setup, source, restarts::run),
        History::TwinFleet => run_on_site(setup, source, strangers::twin_fleet),
        History::Rehearsal => run_on_site(setup, source, strangers::rehearsal),
        History::LaterTrial => run_on_site(setup, source, strangers::later_trial),
        History::StrayAgent => run_on_site(setup, source, strangers::stray_agent),
        History::Churn => match (source, storage) {
            (Source::Founders, Storage::Memory) => redeployment::run(seed, None),
            (Source::Founders, Storage::Disks) => bootstrap::run_with_faults(seed),
            (Source::Hints, _) => {
                setup.run_with_hints(async |fleet| fleet.with_client(come_and_go::run(fleet)).await)
            }
            _ => setup.run(any_pace::run),
        },
        History::RandomFaults | History::LastingFaults => run_with_checkers(seed, source, history),
    };
    result.map_err(|report| format!("{source:?}, {history:?}: {report}"))
}

#[test]
fn agents_of_one_fleet_end_in_one_cluster() {
    run_seeds(seeds(2, 1_000), run);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn no_restart_gives_a_second_cluster() {
    let mut cases = cases();
    cases.retain(|(.., history)| *history == History::Restarts);
    run_seeds(seeds(cases.len() as u32, 200), |seed| {
        let (source, storage, history) = cases[seed as usize % cases.len()];
        run_case(seed, source, storage, history)
    });
}

/// The first seeds of the first test don't reach these histories.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn working_cluster_outlives_restarts_and_strangers() {
    let cases = [
        (Source::Founders, History::MixedStorage),
        (Source::DnsWithExpect, History::TwinFleet),
        (Source::Hints, History::Rehearsal),
        (Source::Hints, History::LaterTrial),
    ];
    run_seeds(0..cases.len() as u64, |seed| {
        let (source, history) = cases[seed as usize];
        run_case(seed, source, Storage::Disks, history)
    });
}

/// With this seed, a learner registers a moment before the leader would forget it.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn learner_that_has_just_returned_is_not_forgotten() {
    run_case(758, Source::Hints, Storage::Disks, History::MixedStorage).unwrap();
}
