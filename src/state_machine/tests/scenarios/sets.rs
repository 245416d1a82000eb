//! Leases on several names and subtrees, and requests for any one name.

use super::*;
use crate::{
    testing::golden,
    types::{NameSet, SetInfo},
};

/// An acquire by agent `a<n>`, which is a program of its own. A name with a slash at its end is a subtree.
fn all(n: u128, names: &[&str]) -> Acquire {
    let (subtrees, names): (Vec<&str>, Vec<&str>) = names.iter().partition(|name| name.ends_with('/'));
    with_set(n, NameSet::all(names, subtrees).unwrap())
}

fn with_set(n: u128, set: NameSet) -> Acquire {
    Acquire {
        name: set.first().clone(),
        ..acquire(n).with(|rest| AcquireParams { set: set.unless_plain(), program: Some(agent(n)), ..rest })
    }
}

fn of_program(program: u128, acquire: Acquire) -> Acquire {
    acquire.with(|rest| AcquireParams { program: Some(agent(program)), ..rest })
}

impl Scenario {
    fn with_sets(acquires: impl IntoIterator<Item = Acquire>) -> Self {
        Self::in_version(SWEEP_VERSION, acquires)
    }

    fn in_version(version: u8, acquires: impl IntoIterator<Item = Acquire>) -> Self {
        let mut scenario = Self::new();
        scenario.table.raise_version(version);
        acquires.into_iter().for_each(|acquire| _ = scenario.ask(acquire));
        scenario
    }

    /// The answer for the caller, after the leader has done its part.
    fn ask(&mut self, acquire: Acquire) -> Outcome {
        let outcome = self.apply(Command::Acquire(acquire.clone()));
        self.settle();
        if !matches!(outcome, Outcome::BehindWaiters(_)) {
            return outcome;
        }

        let demand = Demand::of_new(&acquire);
        let verdict = Sweep::run(|| &self.table, std::slice::from_ref(&demand)).verdicts[0];
        match self.apply(Command::JudgedAcquire { swept_at: self.index, verdict, acquire }) {
            Outcome::BehindWaiters(_) => Chains::default().obstacle(|| &self.table, &demand).unwrap(),
            outcome => outcome,
        }
    }

    fn end(&mut self, n: u128) {
        self.release(n);
        self.settle();
    }

    /// Sweeps until that finds nothing.
    fn settle(&mut self) {
        while self.table.version() >= SWEEP_VERSION
            && let Some(command) =
                { Sweep::run(|| &self.table, &[]).commands().collect::<Vec<_>>().into_iter().next() }
        {
            assert_eq!(self.apply(command), Outcome::Swept { is_complete: true });
        }
    }

    fn holding(&self) -> Vec<u128> {
        (1..10).filter(|n| self.table.lease(&id(*n)).is_some()).collect()
    }
}

#[test]
fn subtree_excludes_the_names_below_it_in_both_directions() {
    for (first, second) in [("src/", "src/a/b"), ("src/a/b", "src/"), ("src/a/", "src/"), ("src/", "src")] {
        let mut scenario =
            Scenario::with_sets([all(1, &[first]), all(2, &[second]), all(3, &["src.rs", "src2/"])]);
        assert_eq!(scenario.holding(), [1, 3], "{first} and {second}");
        scenario.end(1);
        assert_eq!(scenario.holding(), [2, 3], "{first} and {second}");
    }
}

#[test]
fn waiting_set_holds_nothing_and_is_not_overtaken() {
    let mut scenario = Scenario::with_sets([all(1, &["a"]), all(2, &["a", "b"])]);
    assert_eq!(scenario.table.holder(&name("b")), None);
    let Outcome::Held(holder) =
        scenario.ask(all(3, &["b"]).with(|rest| AcquireParams { wait: false, ..rest }))
    else {
        panic!()
    };
    assert_eq!((holder.agent, holder.waiter_ahead, holder.metadata.len()), (agent(1), Some(agent(2)), 0));
    assert_eq!(scenario.ask(all(4, &["b"])), Outcome::Queued { position: 2 });
    scenario.end(1);
    assert_eq!(scenario.holding(), [2]);
    let set = Some(SetInfo { subtree: None, size: 2, is_any: false });
    assert_eq!(
        scenario.table.holder(&name("b")).map(|view| (view.lease.token, view.set)),
        Some((token(2), set))
    );
}

#[test]
fn request_passes_a_set_that_waits_for_its_program() {
    let mut scenario = Scenario::with_sets([all(1, &["a"]), all(2, &["a", "b"])]);
    scenario.ask(of_program(1, all(3, &["b"])));
    assert_eq!(scenario.holding(), [1, 3]);
}

#[test]
fn waiter_passes_a_set_when_another_one_closes_the_circle() {
    let waiter = of_program(2, all(4, &["d"]));
    let mut scenario = Scenario::with_sets([all(1, &["a"]), all(2, &["c"]), all(3, &["a", "d"]), waiter]);
    assert_eq!(scenario.holding(), [1, 2]);
    scenario.ask(of_program(1, all(5, &["c"])));
    assert_eq!(scenario.holding(), [1, 2, 4]);
}

/// One program never lets go of everything. With plain names, this is the starvation that remains.
#[test]
fn only_plain_names_pass_a_set_again_and_again() {
    for (names, holding) in [([&["a"][..], &["b"]], vec![4]), ([&["a", "x"][..], &["b", "y"]], vec![2])] {
        let mut scenario = Scenario::with_sets([all(1, names[0]), all(2, &["a", "b"])]);
        scenario.ask(of_program(1, all(3, names[1])));
        scenario.end(1);
        scenario.ask(of_program(1, all(4, names[0])));
        scenario.end(3);
        assert_eq!(scenario.holding(), holding);
    }
}

#[test]
fn any_gets_the_first_free_name_or_the_first_that_becomes_free() {
    let any = |n| with_set(n, NameSet::any(["b", "a"]).unwrap());
    let mut scenario = Scenario::with_sets([]);
    assert_eq!(
        scenario.ask(any(1)),
        Outcome::GrantedAny { name: name("b"), token: token(1), is_first: false }
    );
    assert_eq!(
        scenario.ask(any(2)),
        Outcome::GrantedAny { name: name("a"), token: token(2), is_first: false }
    );
    assert_eq!(scenario.ask(any(3)), Outcome::Queued { position: 1 });
    scenario.end(2);
    assert_eq!(
        scenario.ask(any(3)),
        Outcome::GrantedAny { name: name("a"), token: token(3), is_first: false }
    );
    assert_eq!(scenario.table.waiter_count(&name("b")), 0);
}

#[test]
fn before_format_7_a_set_does_not_take_a_name_from_the_holder_that_returns_for_it() {
    let delayed = all(2, &["b"]).with(|rest| AcquireParams { lock_delay_ms: 500, ..rest });
    let returned = all(4, &["b"]).with(|rest| AcquireParams { owner: delayed.owner.clone(), ..rest });
    let mut scenario = Scenario::in_version(6, [all(1, &["a"]), delayed, all(3, &["a", "b"]), returned]);
    let targets = vec![(id(1), Some(token(1))), (id(2), Some(token(2)))];
    scenario.apply(Command::Expire { term: 1, targets, causes: vec![] });
    assert_eq!(scenario.holding(), [4]);
}

#[test]
fn sets_need_format_version_4() {
    assert_eq!(Scenario::new().ask(all(1, &["a", "b"])), Outcome::Refused(CommandError::NoSetsYet));
}

#[test]
fn snapshot_with_sets_matches_its_golden_file() {
    let any = with_set(4, NameSet::any(["src/b", "a"]).unwrap());
    let scenario = Scenario::in_version(
        SETS_VERSION,
        [all(1, &["a", "src/"]), all(2, &["a", "b"]), all(3, &["b"]), any.clone()],
    );
    golden::check("table/command_acquire_set", &Command::Acquire(any));
    let bytes =
        golden::check_unversioned("v4/table/snapshot_with_sets", &scenario.table.snapshot().to_bytes());
    let mut restored = Scenario { table: LeaseTable::restore(&bytes).unwrap(), ..scenario };
    restored.end(1);
    assert_eq!(restored.holding(), [2, 4]);
    for (at, value) in (0..bytes.len() - 4).flat_map(|at| [0, 1, 5, 0x2f, 0xff].map(|value| (at, value))) {
        let mut forged = bytes[..bytes.len() - 4].to_vec();
        forged[at] = value;
        forged.extend(crc32fast::hash(&forged).to_le_bytes());
        if let Ok(table) = LeaseTable::restore(&forged) {
            table.check_invariants().unwrap();
        }
    }
}

#[test]
fn sets_take_less_memory_than_they_count() {
    for (size, count) in [(2, 2_000), (256, 40)] {
        let mut table = Scenario::with_sets([]).table;
        let memory = allocation_counter::measure(|| {
            // Every second one waits.
            for n in 2..count + 2 {
                let set = NameSet::all((0..size).map(|at| format!("{}/{at}", n / 2)), [""; 0]).unwrap();
                let command = Command::Acquire(with_set(n.into(), set));
                table.apply(n, 1, &Entry { wall_unix_ms: 0, command }, &mut Vec::new());
            }
        });
        // An allocator needs up to 16 more bytes for each allocation, and the leader 128 for a deadline.
        let allocated = (memory.bytes_current + 16 * memory.count_current).cast_unsigned() + 128 * count;
        assert!(allocated < table.memory_used(), "{size}: {allocated} of {} bytes", table.memory_used());
    }
}

#[test]
fn set_passes_a_waiter_once_that_waits_for_its_program() {
    let mut scenario = Scenario::with_sets([all(1, &["a"]), all(2, &["b"]), all(3, &["a", "b"])]);
    scenario.end(2);
    assert_eq!(scenario.holding(), [1]);

    scenario.ask(all(5, &["d"]));
    scenario.ask(of_program(1, all(6, &["b", "d"])));
    scenario.end(5);
    assert_eq!(scenario.holding(), [1, 6]);
}

#[test]
fn request_that_does_not_wait_passes_a_set_that_waits_for_its_program() {
    for names in [&["b"][..], &["b", "d"]] {
        let mut scenario = Scenario::with_sets([all(1, &["a"]), all(2, &["a", "b"]), all(3, &["b", "c"])]);
        scenario.end(3);

        scenario.ask(of_program(1, all(4, names)).with(|rest| AcquireParams { wait: false, ..rest }));
        assert_eq!(scenario.holding(), [1, 4], "{names:?}");
    }
}

#[test]
fn grant_that_closes_a_circle_lets_the_rest_of_the_line_pass() {
    let mut scenario = Scenario::with_sets([all(1, &["a", "b"]), all(2, &["a", "c"]), all(3, &["b", "c"])]);
    scenario.ask(of_program(2, all(4, &["b", "d"])));
    scenario.end(1);
    assert_eq!(scenario.holding(), [2, 4]);
}

#[test]
fn only_the_grant_to_the_first_copy_is_marked() {
    let any = with_set(3, NameSet::any(["a", "c"]).unwrap());
    let (waiter, mut scenario) = (all(4, &["a"]), Scenario::in_version(outcome::FIRST_GRANT_VERSION, []));
    let is_first = |outcome| match outcome {
        Outcome::Granted { is_first, .. } | Outcome::GrantedAny { is_first, .. } => is_first,
        other => panic!("{other:?}"),
    };
    for request in [all(1, &["a"]), all(2, &["b", "d/"]), any] {
        assert_eq!([request.clone(), request].map(|copy| is_first(scenario.ask(copy))), [true, false]);
    }

    scenario.ask(waiter.clone());
    scenario.end(1);
    assert!(!is_first(scenario.ask(waiter)), "its deadline counts from the copy that was queued");
}
