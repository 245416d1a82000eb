//! What `apply` leaves to the leader's sweep, at sizes beyond all budgets, and what it does with a late or wrong result.

use std::cell::{Cell, RefCell};

use super::*;

/// A table that doesn't check its invariants after each of thousands of commands.
struct Crowd(LeaseTable);

impl Crowd {
    fn new(version: u8) -> Self {
        let mut table = Scenario::new().table;
        table.raise_version(version);
        Self(table)
    }

    /// Also returns the number of grants.
    fn apply(&mut self, command: Command) -> (Outcome, usize) {
        let mut events = Vec::new();
        let outcome = self.0.apply(self.0.applied + 1, 1, &Entry { wall_unix_ms: 0, command }, &mut events);
        (outcome, events.iter().filter(|event| matches!(event, Event::Granted { .. })).count())
    }

    fn ask(&mut self, program: u64, text: &str) -> LeaseId {
        let acquire = Acquire::parse(text, self.0.applied, program);
        let id = acquire.lease_id;
        self.apply(Command::Acquire(acquire));
        id
    }

    /// Returns the number of grants in the same entry.
    fn end(&mut self, lease_id: LeaseId) -> usize {
        self.apply(Command::Release { lease_id, exit_code: None }).1
    }

    fn search(&self) -> Vec<Command> {
        Sweep::run(|| &self.0, &[]).commands().collect()
    }

    /// Sweeps once. Returns the number of grants in each entry.
    fn sweep(&mut self) -> Vec<usize> {
        let grants = self.search().into_iter().map(|command| self.apply(command).1).collect();
        self.0.check_invariants().unwrap();
        grants
    }

    fn holds(&self, id: LeaseId) -> bool {
        self.0.lease(&id).is_some()
    }
}

fn names(prefix: &str, count: usize, separator: &str) -> String {
    (0..count).map(|n| format!("{prefix}/{n}")).collect::<Vec<_>>().join(separator)
}

#[test]
fn ordinary_handover_needs_no_sweep() {
    let pool = names("gpu", 1_000, "|");
    for (held, wanted) in
        [("a", "a+b"), ("a+b", "b"), ("a/", "a/"), ("a/", "a/1+b"), ("a/1", "a/"), ("gpu/", &pool)]
    {
        let mut crowd = Crowd::new(SWEEP_VERSION);
        let holder = crowd.ask(1, held);
        let first = crowd.ask(2, wanted);
        crowd.ask(3, wanted);

        // A pool has too many names below its subtree.
        assert_eq!(crowd.end(holder), usize::from(held != "gpu/"), "{held}");
        crowd.sweep();
        assert!(crowd.holds(first), "{held}");
    }
}

#[test]
fn handover_in_a_large_pool_needs_no_sweep() {
    let (mut crowd, pool) = (Crowd::new(SWEEP_VERSION), names("gpu", 1_000, "|"));
    let holders: Vec<_> = (0..1_000).map(|n| crowd.ask(1, &format!("gpu/{n}"))).collect();
    let waiters = [2, 3].map(|program| crowd.ask(program, &pool));
    assert_eq!([crowd.end(holders[999]), crowd.end(holders[7])], [1, 1]);
    assert!(waiters.into_iter().all(|id| crowd.holds(id)));
}

#[test]
fn one_end_grants_within_a_budget_and_the_sweep_grants_the_rest_in_small_entries() {
    let mut crowd = Crowd::new(SWEEP_VERSION);
    let holder = crowd.ask(1, &names("in", 100, "+"));
    for n in 0..100 {
        crowd.ask(2, &format!("in/{n}+{}", names(&format!("out/{n}"), 99, "+")));
    }

    assert_eq!(crowd.end(holder), 40);
    assert_eq!(crowd.0.sweep_due_at(), crowd.0.applied);
    assert_eq!(crowd.sweep(), [40, 20]);
}

#[test]
fn end_of_a_large_subtree_leaves_its_plain_waiters_to_the_sweep() {
    let mut crowd = Crowd::new(SWEEP_VERSION);
    let holder = crowd.ask(1, "db/");
    (0..600).for_each(|n| _ = crowd.ask(2, &format!("db/{n}")));

    assert_eq!(crowd.end(holder), 0);
    assert_eq!(crowd.0.sweep_due_at(), crowd.0.applied);
    crowd.0 = LeaseTable::restore(&crowd.0.snapshot().to_bytes()).unwrap();
    assert_ne!(crowd.0.sweep_due_at(), 0, "a member that starts from a snapshot may lead next");
    assert_eq!(crowd.sweep(), [512, 88]);
}

#[test]
fn names_that_nobody_waits_for_cause_no_sweep() {
    let mut crowd = Crowd::new(SWEEP_VERSION);
    crowd.ask(1, "a");
    crowd.ask(2, "a+b");
    let due_at = crowd.0.sweep_due_at();

    let other = crowd.ask(1, "other");
    crowd.end(other);
    assert_eq!(crowd.0.sweep_due_at(), due_at);
}

#[test]
fn holder_passes_a_backup_behind_a_crowd_at_which_the_old_search_gives_up() {
    for version in [6, SWEEP_VERSION] {
        let mut crowd = Crowd::new(version);
        (0..200).for_each(|n| _ = crowd.ask(1, &format!("db/pages/{n}")));
        crowd.ask(2, "db/schema");
        (0..2_500).for_each(|n| _ = crowd.ask(3, &format!("db/pages/{}+db/reports/{n}", n % 200)));
        crowd.ask(4, "db/");
        let accounts = crowd.ask(2, "db/accounts/1+db/accounts/2");
        assert!(!crowd.holds(accounts));

        crowd.0.raise_version(SWEEP_VERSION);
        assert_eq!(crowd.0.sweep_due_at(), crowd.0.applied);
        assert_eq!(crowd.sweep(), [1]);
        assert!(crowd.holds(accounts));
    }
}

#[test]
fn sweep_follows_a_chain_of_thousands_of_programs() {
    const PROGRAMS: u64 = 5_000;
    let mut crowd = Crowd::new(SWEEP_VERSION);
    (0..=PROGRAMS).for_each(|n| _ = crowd.ask(n, &format!("link/{n}")));
    crowd.ask(u64::MAX, "link/0+free");
    let last = crowd.ask(PROGRAMS, "free");
    (1..PROGRAMS).for_each(|n| _ = crowd.ask(n, &format!("link/{}", n + 1)));
    assert_eq!(crowd.sweep(), [0; 0]);

    crowd.ask(0, "link/1");
    assert_eq!(crowd.sweep(), [1]);
    assert!(crowd.holds(last));
}

#[test]
fn wrong_grant_overlaps_no_lease_and_no_lock_delay_and_keeps_a_plain_queue_in_order() {
    let mut crowd = Crowd::new(SWEEP_VERSION);
    crowd.ask(1, "a/1");
    let delayed = Acquire::parse("delayed", crowd.0.applied, 1)
        .with(|rest| AcquireParams { lock_delay_ms: 500, ..rest });
    crowd.apply(Command::Acquire(delayed.clone()));
    let targets = vec![(delayed.lease_id, crowd.0.last_token())];
    crowd.apply(Command::Expire { term: 1, targets, causes: vec![] });

    let [subtree, in_delay, first, second] = ["a/+b", "delayed+c", "~b", "~b"].map(|text| crowd.ask(2, text));
    for wrong in [(subtree, 0), (in_delay, 0), (second, 0), (first, 1)] {
        let grant = Command::Grant { swept_at: 1, grants: vec![wrong, (first, 0)] };
        assert_eq!(crowd.apply(grant), (Outcome::Swept { is_complete: false }, 0), "{wrong:?}");
    }

    let grants = [delayed.lease_id, first, first, second].map(|id| (id, 0)).to_vec();
    assert_eq!(
        crowd.apply(Command::Grant { swept_at: 1, grants }),
        (Outcome::Swept { is_complete: true }, 2)
    );
    crowd.0.check_invariants().unwrap();
}

#[test]
fn verdict_passes_no_lease_that_came_after_it() {
    let mut crowd = Crowd::new(SWEEP_VERSION);
    let holder = crowd.ask(1, "a");
    crowd.ask(2, "a+b");
    let acquire = Acquire::parse("?b", crowd.0.applied, 1);
    let verdict = Sweep::run(|| &crowd.0, &[Demand::of_new(&acquire)]).verdicts[0];
    assert_eq!(verdict, Verdict::Passes { choice: 0 });

    crowd.end(holder);
    let (outcome, _) = crowd.apply(Command::JudgedAcquire { swept_at: 1, verdict, acquire });
    std::assert_matches!(outcome, Outcome::Held(_));
}

/// The lease and the waiter of program 1 never exist together, so no waiter waits for it.
#[test]
fn table_that_changes_during_the_copy_shows_no_circle_that_never_was() {
    for slices_before_change in 0..40 {
        let crowd = RefCell::new(Crowd::new(SWEEP_VERSION));
        let [_, _, waiter, other] = [(9, "a"), (2, "a+b+y"), (3, "b"), (1, "b")]
            .map(|(program, text)| crowd.borrow_mut().ask(program, text));
        let slices = Cell::new(0);
        let read = || {
            if slices.replace(slices.get() + 1) == slices_before_change {
                let mut crowd = crowd.borrow_mut();
                crowd.end(other);
                let acquire = Acquire::parse("?y", crowd.0.applied, 1);
                crowd.apply(Command::JudgedAcquire {
                    swept_at: 1,
                    verdict: Verdict::Passes { choice: 0 },
                    acquire,
                });
            }
            std::cell::Ref::map(crowd.borrow(), |crowd| &crowd.0)
        };
        assert_eq!(
            Sweep::run(read, &[]).commands().count(),
            0,
            "{waiter} passes after {slices_before_change}"
        );
    }
}
