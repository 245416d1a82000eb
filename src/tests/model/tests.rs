//! Runs of the model checker.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    num::NonZero,
};

use stateright::{Checker, HasDiscoveries, Model};

use super::{
    Protocol,
    action::{Action, describe},
    config::{
        ClockRate::{Exact, Fast, Slow},
        ClockRates, EventBudget, ModelConfig,
    },
    mutants::Mutant,
    rules::{ENDED_IDS_STAY_ENDED, HOLDER_IN_TABLE, NO_EARLY_EXPIRY, ONE_HOLDER, Situation, always},
    state::ModelState,
};

/// The worst clocks: holders use their leases for the longest possible time, and leaders wait for the shortest.
const WORST_CLOCKS: ClockRates = ClockRates::new([Slow, Slow], [Fast, Fast]);
const BEST_CLOCKS: ClockRates = ClockRates::new([Fast, Fast], [Slow, Slow]);
const MIXED_CLOCKS: ClockRates = ClockRates::new([Slow, Fast], [Slow, Fast]);
const EXACT_CLOCKS: ClockRates = ClockRates::new([Exact, Exact], [Exact, Exact]);

/// The situations that every run with an election must reach.
const WITH_ELECTION: [Situation; 14] = [
    Situation::RenewalByDeposedLeader,
    Situation::ShortWait,
    Situation::GrantAfterExpiry,
    Situation::GrantAfterRelease,
    Situation::RenewalDuringExpiry,
    Situation::RenewalAfterDeadline,
    Situation::OldExpiryIgnored,
    Situation::ExpiryByNextLeader,
    Situation::LeaseConfirmed,
    Situation::ConfirmationRejected,
    Situation::DuplicateAnswered,
    Situation::TwoLeaders,
    Situation::ResponseAfterDeadline,
    Situation::WaiterExpired,
];

/// Two clients, and a leader that is never deposed. No rare event happens.
fn without_rare_events() -> ModelConfig {
    ModelConfig {
        clock_rates: vec![WORST_CLOCKS],
        ttl_ticks: 2,
        budget: EventBudget::default(),
        ids: [1, 1],
        messages_max: 1,
        ended_ids_max: 1000,
        stall_ticks_max: 2,
        confirm_ticks_max: 1,
        slow_commits: false,
        mutant: None,
        must_reach: Vec::new(),
    }
}

/// The size of a run.
#[derive(Debug)]
struct RunSummary {
    states: usize,
    /// Whether the run visited every state that is possible with its configuration.
    is_complete: bool,
}

/// Visits all states, or stops after `steps_max` steps. Fails if a state violates a rule, or if the run misses a
/// situation that it must reach.
fn check_rules(config: ModelConfig, steps_max: usize, threads: usize) -> RunSummary {
    let checker = Protocol { config }.checker().threads(threads).target_state_count(steps_max);
    let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let discoveries = checker.discoveries();
    for rule in always() {
        if let Some(path) = discoveries.get(rule.name) {
            panic!("violated: {}\n{}", rule.name, describe_path(path.clone().into_vec()));
        }
    }
    let properties = checker.model().properties();
    let missed: Vec<_> = properties
        .iter()
        .map(|property| property.name)
        .filter(|name| is_situation(name) && !discoveries.contains_key(name))
        .collect();
    assert!(missed.is_empty(), "the run never reached: {missed:#?}");
    let (states, steps) = (checker.unique_state_count(), checker.state_count());
    println!("{states} states in {steps} steps, depth {}", checker.max_depth());
    RunSummary { states, is_complete: steps < steps_max }
}

fn is_situation(name: &str) -> bool {
    always().all(|rule| rule.name != name)
}

/// Describes a counterexample, one line per step.
fn describe_path(path: Vec<(ModelState, Option<Action>)>) -> String {
    let steps = path.into_iter().filter_map(|(state, action)| Some((state.tick, describe(&state, action?))));
    steps.map(|(tick, step)| format!("{tick:>4}  {step}\n")).collect()
}

/// Searches for a violation of this rule. Returns the number of visited states and the counterexample.
fn find_violation(config: ModelConfig, rule: &'static str) -> Option<(usize, String)> {
    let finish = HasDiscoveries::AnyOf(BTreeSet::from([rule]));
    let checker = Protocol { config }.checker().finish_when(finish).spawn_bfs().join();
    let path = checker.discovery(rule).map(|path| describe_path(path.into_vec()));
    assert!(path.is_some() || checker.discoveries().is_empty(), "other rules are violated, but not {rule}");
    Some((checker.unique_state_count(), path?))
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn rules_hold_when_the_leader_changes() {
    let budget = EventBudget { elections: 1, ..EventBudget::default() };
    let must_reach = WITH_ELECTION.to_vec();
    let config = ModelConfig { budget, slow_commits: true, must_reach, ..without_rare_events() };
    let summary = check_rules(config, usize::MAX, 1);
    assert!(summary.is_complete && summary.states >= 1_000_000, "{summary:?}");
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn rules_hold_when_messages_are_reordered() {
    let must_reach = vec![
        Situation::ResponseAfterDeadline,
        Situation::RenewalDuringExpiry,
        Situation::LeaseConfirmed,
        Situation::ConfirmationRejected,
    ];
    let config = ModelConfig { messages_max: 2, must_reach, ..without_rare_events() };
    let summary = check_rules(config, usize::MAX, 1);
    assert!(summary.is_complete && summary.states >= 200_000, "{summary:?}");

    // A longer ttl gives the client time for a second renewal when the first one is lost.
    let one_client = ModelConfig {
        ttl_ticks: 4,
        ids: [1, 0],
        messages_max: 3,
        must_reach: vec![Situation::RenewalRetried],
        ..without_rare_events()
    };
    let summary = check_rules(one_client, usize::MAX, 1);
    assert!(summary.is_complete, "{summary:?}");
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn rules_hold_when_rare_events_happen() {
    let budget =
        EventBudget { stalls: 1, expiry_failures: 1, quorum_losses: 1, cancels: 1, ..EventBudget::default() };
    let must_reach = vec![
        Situation::StallWithUnreadRenewals,
        Situation::QuorumRegained,
        Situation::GrantAfterExpiry,
        Situation::WaiterExpired,
    ];
    check_rules(ModelConfig { budget, must_reach, ..without_rare_events() }, 300_000, 1);

    // The same with an election. One client is enough to see the effect on its lease.
    let budget = EventBudget { elections: 1, ..budget };
    let must_reach = vec![
        Situation::StallWithUnreadRenewals,
        Situation::QuorumRegained,
        Situation::TwoLeaders,
        Situation::OldExpiryIgnored,
        Situation::ExpiryByNextLeader,
    ];
    check_rules(ModelConfig { budget, ids: [1, 0], must_reach, ..without_rare_events() }, 400_000, 1);

    let budget = EventBudget { duplicates: 1, cancels: 1, releases: 2, ..EventBudget::default() };
    let must_reach = vec![Situation::AcquireTooOld, Situation::DuplicateAnswered];
    let config = ModelConfig { budget, ids: [2, 2], ended_ids_max: 1, must_reach, ..without_rare_events() };
    check_rules(config, 300_000, 1);
}

/// These configurations have too many states to visit all of them. `LEASEHOLD_MODEL_STEPS` sets the number of steps
/// of each run.
#[test]
#[ignore = "takes minutes and gigabytes; `.ci/full` runs it"]
fn large() {
    let steps = std::env::var("LEASEHOLD_MODEL_STEPS").map_or(12_000_000, |steps| steps.parse().unwrap());
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
    let with_elections = |elections| EventBudget { elections, releases: 1, ..EventBudget::default() };
    let clock_rates = vec![WORST_CLOCKS, BEST_CLOCKS, MIXED_CLOCKS, EXACT_CLOCKS];
    let must_reach = WITH_ELECTION.to_vec();

    let all_clocks = ModelConfig {
        clock_rates: clock_rates.clone(),
        budget: with_elections(1),
        must_reach: must_reach.clone(),
        ..without_rare_events()
    };
    check_rules(all_clocks, steps, threads);

    let two_elections =
        ModelConfig { budget: with_elections(2), slow_commits: true, must_reach, ..without_rare_events() };
    check_rules(two_elections, steps, threads);

    let all_events = EventBudget {
        stalls: 1,
        duplicates: 1,
        expiry_failures: 1,
        quorum_losses: 1,
        cancels: 1,
        ..with_elections(2)
    };
    let everything = ModelConfig {
        clock_rates,
        ttl_ticks: 3,
        budget: all_events,
        ids: [2, 2],
        messages_max: 2,
        ended_ids_max: 1,
        slow_commits: true,
        ..without_rare_events()
    };
    check_rules(everything, steps, threads);
}

/// A configuration in which this mistake violates a rule, and that rule.
fn config_for(mutant: Mutant) -> (ModelConfig, &'static str) {
    let plain = without_rare_events();
    let elections = |elections| EventBudget { elections, ..EventBudget::default() };
    let (config, rule) = match mutant {
        Mutant::RenewalWithoutQuorum => {
            (ModelConfig { budget: elections(1), ids: [1, 0], ..plain }, HOLDER_IN_TABLE)
        }
        Mutant::HolderCountsFromResponse => (ModelConfig { ttl_ticks: 4, ..plain }, ONE_HOLDER),
        Mutant::HolderIgnoresDrift => (plain, ONE_HOLDER),
        // The leader's drift is smaller, so that only a longer ttl makes a difference of a whole tick.
        Mutant::LeaderIgnoresDrift => (ModelConfig { ttl_ticks: 6, ..plain }, ONE_HOLDER),
        Mutant::NewLeaderKeepsDeadlines => {
            (ModelConfig { budget: elections(2), ids: [1, 0], ..plain }, NO_EARLY_EXPIRY)
        }
        Mutant::ExpiryInAnyTerm => {
            (ModelConfig { budget: elections(1), ids: [1, 0], ..plain }, NO_EARLY_EXPIRY)
        }
        Mutant::RenewalAfterExpiry => (plain, ONE_HOLDER),
        Mutant::RetryGetsNewIndex => {
            let budget = EventBudget { duplicates: 1, releases: 2, ..EventBudget::default() };
            let config = ModelConfig { budget, ids: [2, 0], messages_max: 2, ended_ids_max: 1, ..plain };
            (config, ENDED_IDS_STAY_ENDED)
        }
        Mutant::NoConfirmingRenewal => (plain, HOLDER_IN_TABLE),
        Mutant::NoStallCompensation => {
            let budget = EventBudget { stalls: 1, ..EventBudget::default() };
            (ModelConfig { budget, ..plain }, NO_EARLY_EXPIRY)
        }
    };
    (ModelConfig { mutant: Some(mutant), ..config }, rule)
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn every_mutant_violates_a_rule() {
    for mutant in Mutant::ALL {
        let (config, rule) = config_for(mutant);
        let Some((states, path)) = find_violation(config, rule) else { panic!("{mutant:?} was not found") };
        println!("{mutant:?} violates {rule}, found after {states} states\n{path}");
    }
}

/// This is why the other tests use clocks that drift. With exact clocks, the margins for drift make no difference.
/// The other mistakes are found with exact clocks, too.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn drift_mutants_are_not_found_when_all_clocks_are_exact() {
    let missed = Mutant::ALL.into_iter().filter(|mutant| {
        let (config, rule) = config_for(*mutant);
        find_violation(ModelConfig { clock_rates: vec![EXACT_CLOCKS], ..config }, rule).is_none()
    });
    assert_eq!(missed.collect::<Vec<_>>(), [Mutant::HolderIgnoresDrift, Mutant::LeaderIgnoresDrift]);
}

/// So the mutants are found because of their mistakes, and not because of these configurations.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn rules_hold_in_the_configurations_of_the_mutants() {
    for mutant in Mutant::ALL {
        let (config, _) = config_for(mutant);
        check_rules(ModelConfig { mutant: None, ..config }, 100_000, 1);
    }
}

/// The model checker visits only one of several equal states. So they must have the same futures, and violate the
/// same rules.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn equal_states_have_the_same_future() {
    let all_events = EventBudget {
        elections: 1,
        stalls: 1,
        duplicates: 1,
        expiry_failures: 1,
        quorum_losses: 1,
        cancels: 1,
        releases: 1,
    };
    let one_election = EventBudget { elections: 1, ..EventBudget::default() };
    for config in [
        without_rare_events(),
        ModelConfig { budget: one_election, slow_commits: true, ..without_rare_events() },
        ModelConfig { budget: all_events, ids: [2, 2], messages_max: 2, ..without_rare_events() },
        ModelConfig {
            budget: all_events,
            ids: [2, 1],
            ended_ids_max: 1,
            clock_rates: vec![MIXED_CLOCKS],
            ..without_rare_events()
        },
    ] {
        let protocol = Protocol { config };
        let mut queue = VecDeque::from(protocol.init_states());
        let mut futures = BTreeMap::new();
        let mut compared = 0;
        while let Some(state) = queue.pop_front().filter(|_| futures.len() < 15_000) {
            let next: Vec<_> = protocol.next_steps(&state);
            let next_forms: BTreeSet<_> = next.iter().map(|(_, next)| next.canonical_form()).collect();
            let rules: Vec<_> = always().map(|rule| (rule.condition)(&protocol, &state)).collect();
            match futures.get(&state.canonical_form()) {
                Some(future) => {
                    compared += 1;
                    assert!(*future == (next_forms, rules), "an equal state has another future:\n{state:#?}");
                }
                None => {
                    futures.insert(state.canonical_form(), (next_forms, rules));
                    queue.extend(next.into_iter().map(|(_, next)| next));
                }
            }
        }
        assert!(compared > 10_000, "only {compared} states were compared");
    }
}
