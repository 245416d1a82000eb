//! Compares the lease table with its reference model on random commands, with late, repeated and reordered
//! duplicates.

use std::collections::BTreeSet;

use proptest::{prelude::*, strategy::ValueTree as _, test_runner::TestRunner};

use super::{
    TableLimits,
    comparison::{Comparison, IdChoice, Operation},
};

fn id() -> impl Strategy<Value = IdChoice> {
    prop_oneof![
        1 => any::<usize>().prop_map(IdChoice::Any),
        3 => any::<usize>().prop_map(IdChoice::Live),
    ]
}

fn operation() -> impl Strategy<Value = Operation> {
    let mode = (
        prop_oneof![4 => Just(0u8), 1 => 1..6u8],
        prop::bool::weighted(0.3),
        prop_oneof![3 => Just(0u8), 1 => 1..3u8],
    );
    let acquire =
        (0..3usize, 0..4usize, prop::bool::weighted(0.7), 0..4u64, prop::bool::weighted(0.85), mode)
            .prop_map(|(name, agent, wait, lag, sent, (mode, has_lock_delay, run))| Operation::Acquire {
                name,
                agent,
                wait,
                lag,
                sent,
                mode,
                has_lock_delay,
                run,
            });
    prop_oneof![
        1 => any::<u8>().prop_map(Operation::Bootstrap),
        18 => acquire,
        6 => acquire_set(),
        2 => (any::<usize>(), any::<u8>()).prop_map(|(like, kind)| Operation::Invalid { like, kind }),
        9 => any::<usize>().prop_map(Operation::Duplicate),
        9 => id().prop_map(Operation::Release),
        5 => id().prop_map(Operation::Cancel),
        5 => (prop::bool::weighted(0.85), prop::collection::vec((id(), 0..3u8), 0..5))
            .prop_map(|(own_term, targets)| Operation::Expire { own_term, targets }),
        5 => (id(), any::<u8>(), 0..4u64)
            .prop_map(|(from, to, attempt)| Operation::Transfer { from, to, attempt }),
        3 => (0..3usize, 0..4usize, prop::option::of(0..4usize))
            .prop_map(|(name, holder, successor)| Operation::Revoke { name, holder, successor }),
        3 => prop::bool::weighted(0.8).prop_map(|right_key| Operation::EndLockDelay { right_key }),
        2 => (0..16u64, 0..6u64).prop_map(|(kib, lag)| Operation::SetMemoryBudget { kib, lag }),
        3 => Just(Operation::Restore),
        3 => Just(Operation::Skip),
        2 => sweep(),
        1 => prop::collection::vec((id(), 0..2u16), 1..4).prop_map(Operation::WrongGrants),
    ]
}

fn sweep() -> impl Strategy<Value = Operation> {
    prop::bool::weighted(0.3).prop_map(|is_late| Operation::Sweep { is_late })
}

/// Few names, so that most requests have one or two, and many are plain.
fn acquire_set() -> impl Strategy<Value = Operation> {
    let bits = |most| {
        prop::collection::vec(0..6u8, most).prop_map(|bits| bits.iter().fold(0, |all, n| all | 1 << n))
    };
    let subtrees = prop_oneof![3 => Just(0), 1 => bits(1..3)];
    let mode = prop_oneof![3 => Just(0u8), 2 => 1..6u8];
    (bits(0..4), subtrees, prop::bool::weighted(0.25), 0..4usize, prop::bool::weighted(0.8), mode, 0..12u8)
        .prop_map(|(names, subtrees, is_any, agent, wait, mode, option)| Operation::AcquireSet {
            names,
            subtrees,
            is_any,
            agent,
            wait,
            mode,
            option,
        })
}

/// Long queues of sets and plain requests, in a table with room for them.
fn contention() -> impl Strategy<Value = Vec<Operation>> {
    let operation = prop_oneof![
        5 => acquire_set(),
        2 => sweep(),
        3 => any::<usize>().prop_map(|n| Operation::Release(IdChoice::Live(n))),
        2 => operation().prop_filter("keeps the budget", |it| !matches!(it, Operation::SetMemoryBudget { .. })),
    ];
    // Each skip raises the format version, and the rules of the turns depend on it.
    (prop_oneof![1 => Just(1), 1 => Just(3), 4 => Just(4)], prop::collection::vec(operation, 1..70))
        .prop_map(|(skips, rest)| [vec![Operation::Skip; skips], rest].concat())
}

/// Two agents compete for one job, whose leases often expire, in the newest format.
fn jobs() -> impl Strategy<Value = Vec<Operation>> {
    let acquire =
        (0..2usize, prop_oneof![1 => Just(0u8), 6 => Just(1), 1 => Just(2)]).prop_map(|(agent, run)| {
            Operation::Acquire {
                name: 0,
                agent,
                wait: true,
                lag: 0,
                sent: true,
                mode: 0,
                has_lock_delay: false,
                run,
            }
        });
    let expire = |(n, token)| Operation::Expire { own_term: true, targets: vec![(IdChoice::Live(n), token)] };
    let operation = prop_oneof![
        8 => acquire,
        5 => (any::<usize>(), prop_oneof![3 => Just(0u8), 1 => Just(2)]).prop_map(expire),
        3 => operation().prop_filter("keeps the budget", |it| !matches!(it, Operation::SetMemoryBudget { .. })),
    ];
    let upgrades = vec![Operation::Skip; usize::from(crate::codec::FORMAT_VERSION)];
    prop::collection::vec(operation, 1..70).prop_map(move |rest| [upgrades.clone(), rest].concat())
}

fn limits() -> impl Strategy<Value = TableLimits> {
    (0..6usize, 2..12usize, 1..5usize, 1..4usize).prop_map(|(ended_ids, leases, waiters_per_name, runs)| {
        TableLimits { ended_ids, leases, waiters_per_name, runs }
    })
}

/// Limits, the first token (in most cases), and operations.
fn run() -> impl Strategy<Value = (TableLimits, Option<u8>, Vec<Operation>)> {
    (limits(), prop::option::weighted(0.9, any::<u8>()), prop::collection::vec(operation(), 1..140))
}

fn compare((limits, first_token, operations): (TableLimits, Option<u8>, Vec<Operation>)) -> Comparison {
    let mut comparison = Comparison::new(limits);
    first_token.iter().for_each(|token| comparison.run(&Operation::Bootstrap(*token)));
    operations.iter().for_each(|operation| comparison.run(operation));
    comparison
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::testing::effort::count(50, 4_000), ..ProptestConfig::default() })]

    #[test]
    fn table_behaves_like_its_reference_model(run in run()) {
        compare(run).finish();
    }

    #[test]
    fn table_with_expiring_runs_behaves_like_its_reference_model(operations in jobs()) {
        compare((TableLimits { ended_ids: 8, ..TableLimits::default() }, Some(1), operations)).finish();
    }

    #[test]
    fn table_with_many_sets_behaves_like_its_reference_model(operations in contention()) {
        compare((TableLimits { ended_ids: 8, ..TableLimits::default() }, Some(1), operations)).finish();
    }
}

/// The comparison proves nothing about outcomes that never occur.
#[test]
fn random_commands_reach_every_outcome_and_event() {
    let mut runner = TestRunner::deterministic();
    let mut kinds = BTreeSet::new();
    for _ in 0..300 {
        kinds.append(&mut compare(run().new_tree(&mut runner).unwrap().current()).kinds);
    }
    for _ in 0..10 {
        let operations = contention().new_tree(&mut runner).unwrap().current();
        kinds.append(&mut compare((TableLimits::default(), Some(1), operations)).kinds);
    }
    let expected = "AlreadyBootstrapped AlreadyEnded AlreadyRan AlreadyRevoked Bootstrapped CancelledInAdvance Expired Granted Held \
               InLockDelay LeftQueue MemoryBudgetSet NoSuchWaiter NotHeld NotHolder Queued Released Revoked TooOld Transferred WrongTerm \
               GrantedAny SetHeld SetInLockDelay BehindWaiters Swept \
               EventBootstrapped EventEnded EventGranted EventLeftQueue EventLockDelayEnded EventLockDelayStarted \
               EventQueued EventRevoked \
               FinalCancelled FinalCancelledInAdvance FinalExpired FinalOutOfTokens FinalRefused FinalReleased \
               FinalRevoked FinalTransferred";
    let errors = [
        "InvalidSet",
        "LeaseIdTaken",
        "LockDelay",
        "MemoryBudgetChanged",
        "MemoryUsedUp",
        "Metadata",
        "NoSetsYet",
        "NotBootstrapped",
        "OutOfTokens",
        "Period",
        "Permits",
        "QueueFull",
        "RunsFull",
        "SeenAhead",
        "TableFull",
        "Ttl",
    ];
    let expected = expected.split_whitespace().map(str::to_owned);
    let expected = expected.chain(errors.map(|error| format!("Refused {error}")));
    assert_eq!(kinds, expected.collect());
}

/// Found by the test above, and reduced by proptest.
#[test]
fn table_behaves_like_its_reference_model_in_a_sequence_that_once_failed() {
    use IdChoice::{Any, Live};
    let acquire = |name, agent, wait, lag, sent, mode, has_lock_delay| Operation::Acquire {
        name,
        agent,
        wait,
        lag,
        sent,
        mode,
        has_lock_delay,
        run: 0,
    };
    let operations = vec![
        acquire(0, 0, false, 0, false, 0, false),
        Operation::Bootstrap(5),
        Operation::Transfer { from: Live(10), to: 47, attempt: 1 },
        acquire(2, 0, false, 2, true, 0, false),
        Operation::Duplicate(12_642_502_869_564_834_343),
        Operation::Duplicate(6_434_900_080_928_203_380),
        Operation::Release(Any(17_048_725_075_974_674_626)),
        Operation::Release(Any(434_853_009_002_535_426)),
        acquire(2, 1, true, 2, true, 0, false),
        Operation::Transfer { from: Any(5_761_703_408_297_433_940), to: 82, attempt: 3 },
        acquire(0, 1, false, 0, true, 2, false),
        Operation::Release(Live(9_328_624_876_905_904_933)),
        acquire(0, 2, true, 3, false, 0, false),
        Operation::Transfer { from: Live(16_507_914_406_910_107_360), to: 97, attempt: 0 },
        Operation::Cancel(Live(12_423_598_341_872_757_666)),
        acquire(2, 0, true, 3, true, 0, true),
        Operation::Expire {
            own_term: true,
            targets: vec![
                (Any(4_678_124_566_383_704_841), 1),
                (Any(4_759_847_265_919_513_378), 1),
                (Live(11_695_116_063_871_292_128), 0),
            ],
        },
    ];
    compare((TableLimits { leases: 2, waiters_per_name: 1, ended_ids: 1, runs: 1 }, None, operations))
        .finish();
}
