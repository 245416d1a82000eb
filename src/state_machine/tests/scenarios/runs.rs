//! Jobs with ticks, as in old logs and from the clients of release 0.2.0.

use std::time::Duration;

use super::*;
use crate::state_machine::runs::EXACT_RUNS_VERSION;
use crate::types::limits::{RUN_PERIODS_KEPT, RUNS_MAX};

const HOUR: u64 = 60 * 60 * 1_000;
const DAY: u64 = 24 * HOUR;
/// When the first run starts: 02:00 of some day.
const START: u64 = 20_000 * DAY + 2 * HOUR;

/// An acquire of "orders" by agent `a<n>`, to run a daily job.
fn run(n: u128) -> Acquire {
    acquire(n).with(|rest| AcquireParams { period_ms: DAY, ..rest })
}

fn run_again(n: u128) -> Acquire {
    run(n).with(|rest| AcquireParams { retry_failed: true, ..rest })
}

impl Scenario {
    pub(super) fn acquire_at(&mut self, at: u64, acquire: Acquire) -> Outcome {
        self.apply_at(at, Command::Acquire(acquire))
    }

    pub(super) fn end_run_at(&mut self, at: u64, n: u128, exit_code: Option<i32>) {
        let released = self.apply_at(at, Command::Release { lease_id: id(n), exit_code });
        assert_eq!(released, Outcome::Released);
    }

    pub(super) fn last_run(&self) -> RunInfo {
        self.table.last_run(&name("orders")).unwrap()
    }
}

#[track_caller]
pub(super) fn assert_ran(outcome: &Outcome, n: u128) {
    assert!(matches!(outcome, Outcome::AlreadyRan(run) if run.agent == agent(n)), "{outcome:?}");
}

#[track_caller]
pub(super) fn assert_granted(outcome: &Outcome) {
    assert!(matches!(outcome, Outcome::Granted { .. }), "{outcome:?}");
}

#[test]
fn job_runs_once_per_period_on_one_of_many_hosts() {
    let mut scenario = Scenario::new();
    for day in 0..5 {
        // The clocks of the hosts differ by minutes, and the job takes 0.1 s.
        let start = START + day * DAY;
        let first = u128::from(day) * 10 + 1;
        assert_granted(&scenario.acquire_at(start, run(first)));
        assert_ran(&scenario.acquire_at(start + 50, run(first + 1)), first);
        scenario.end_run_at(start + 100, first, Some(0));
        for late in 2..6_u8 {
            let at = start + u64::from(late) * 15 * 60 * 1_000;
            assert_ran(&scenario.acquire_at(at, run(first + u128::from(late))), first);
        }
    }
    let RunInfo { duration, exit_code, next, started, .. } = scenario.last_run();
    assert_eq!((duration, exit_code), (Some(Duration::from_millis(100)), Some(0)));
    assert_eq!((next - started).to_std().unwrap(), Duration::from_millis(DAY / 10 * 9));
}

#[test]
fn next_run_can_start_after_nine_tenths_of_the_period() {
    let mut scenario = Scenario::new();
    scenario.acquire_at(START, run(1));
    scenario.end_run_at(START + HOUR, 1, Some(0));
    assert_ran(&scenario.acquire_at(START + DAY / 10 * 9 - 1, run(2)), 1);
    assert_granted(&scenario.acquire_at(START + DAY / 10 * 9, run(3)));
}

#[test]
fn refusal_has_the_time_for_the_period_that_was_asked_for() {
    let mut scenario = Scenario::new();
    scenario.acquire_at(START, run(1).with(|rest| AcquireParams { period_ms: HOUR, ..rest }));
    scenario.end_run_at(START + 1, 1, Some(0));
    let refused = scenario.acquire_at(START + 2 * HOUR, run(2));
    let Outcome::AlreadyRan(ran) = refused else { panic!("{refused:?}") };
    assert_eq!((ran.next - ran.started).to_std().unwrap(), Duration::from_millis(DAY / 10 * 9));
}

#[test]
fn failed_run_is_repeated_only_if_wanted_and_does_not_start_a_period() {
    let mut scenario = Scenario::new();
    scenario.acquire_at(START, run(1));
    // While the job runs, those who would repeat it wait for its result.
    assert_eq!(scenario.acquire_at(START, run_again(2)), Outcome::Queued { position: 1 });
    scenario.end_run_at(START + HOUR, 1, Some(1));
    assert!(scenario.holds(2), "it repeats the failed run");
    // The holder dies.
    let token = scenario.token_of(2).unwrap();
    scenario.apply_at(
        START + 2 * HOUR,
        Command::Expire { term: 1, targets: vec![(id(2), Some(super::token(token)))], causes: vec![] },
    );
    assert_eq!((scenario.last_run().agent, scenario.last_run().exit_code), (agent(2), None));
    assert_ran(&scenario.acquire_at(START + 3 * HOUR, run(3)), 2);
    assert_granted(&scenario.acquire_at(START + 4 * HOUR, run_again(4)));
    scenario.end_run_at(START + 5 * HOUR, 4, Some(0));
    assert_ran(&scenario.acquire_at(START + 5 * HOUR, run_again(5)), 4);
    assert_granted(&scenario.acquire_at(START + DAY, run(6)));
}

#[test]
fn waiters_leave_the_queue_when_the_job_has_run() {
    let mut scenario = Scenario::new();
    // An operator runs the job by hand, without a period.
    scenario.acquire_at(START, acquire(1));
    for n in 2..5 {
        assert_eq!(scenario.acquire_at(START, run(n)), Outcome::Queued { position: n as u64 - 1 });
    }
    scenario.acquire_at(START, acquire(5));
    scenario.end_run_at(START + 1, 1, Some(0));
    assert!(scenario.holds(2));
    scenario.end_run_at(START + 2, 2, Some(0));
    assert!(scenario.holds(5), "a lease without a period is not affected");
    assert_eq!(scenario.table.state(&id(3)), LeaseIdState::Ended(FinalState::Refused));
    assert_ran(&scenario.acquire_at(START + 3, run(3)), 2);
}

#[test]
fn cancelled_lease_is_no_run() {
    let mut scenario = Scenario::new();
    scenario.acquire_at(START, run(1));
    scenario.apply_at(START, Command::Cancel { lease_id: id(1) });
    assert_eq!(scenario.table.last_run(&name("orders")), None);
    assert_granted(&scenario.acquire_at(START, run(2)));
}

#[test]
fn wrong_wall_clock_costs_one_period_at_most() {
    let mut scenario = Scenario::new();
    let wrong = START + 1_000 * DAY;
    scenario.acquire_at(wrong, run(1));
    scenario.end_run_at(wrong, 1, Some(0));
    // The next leader's clock is right. The job is skipped once.
    assert_ran(&scenario.acquire_at(START, run(2)), 1);
    assert_granted(&scenario.acquire_at(START + DAY, run(3)));
    scenario.end_run_at(START + DAY, 3, Some(0));
    assert_ran(&scenario.acquire_at(START + DAY + 1, run(4)), 3);
}

#[test]
fn run_is_not_transferred_to_another_agent_that_would_run_the_job() {
    let mut scenario = Scenario::new();
    scenario.acquire_at(START, run(1));
    scenario.acquire_at(START, run_again(2));
    assert_eq!(scenario.apply_at(START, transfer(1, TransferTo::First, 1)), Outcome::NoSuchWaiter);
}

#[test]
fn runs_are_limited_and_forgotten() {
    let mut scenario = Scenario::with_limits(TableLimits { runs: 2, ..TableLimits::default() });
    let run_of = |n: u128, job: &str| Acquire { name: name(job), ..run(n) };
    let memory = scenario.table.memory_used();
    for (n, job) in [(1, "a"), (2, "b")] {
        assert_granted(&scenario.acquire_at(START, run_of(n, job)));
        scenario.end_run_at(START, n, Some(0));
    }
    assert_eq!(
        scenario.acquire_at(START, run_of(3, "c")),
        Outcome::Refused(CommandError::RunsFull { max: 2 })
    );
    assert_granted(&scenario.acquire_at(START + DAY, run_of(4, "a")));
    scenario.end_run_at(START + DAY, 4, Some(0));
    // The job "b" doesn't exist any more.
    assert_granted(&scenario.acquire_at(START + RUN_PERIODS_KEPT * DAY, run_of(5, "c")));
    assert_eq!(scenario.table.last_run(&name("b")), None);
    scenario.end_run_at(START + RUN_PERIODS_KEPT * DAY, 5, Some(0));
    assert_granted(&scenario.acquire_at(START + 100 * DAY, run_of(6, "c")));
    scenario.cancel(6);
    assert_eq!(scenario.table.memory_used(), memory);
    assert!(RUNS_MAX as u64 * super::super::runs::RUN_MEMORY * 10 < scenario.table.memory_budget());
}

/// A cluster in which all members know ticks.
fn with_ticks() -> Scenario {
    let mut scenario = Scenario::new();
    scenario.table.raise_version(super::super::runs::TICKS_VERSION);
    scenario
}

fn late_run(n: u128, late_ms: u64) -> Acquire {
    run(n).with(|rest| AcquireParams { late_ms, ..rest })
}

#[test]
fn run_that_an_outage_delayed_does_not_cost_the_next_tick() {
    let mut scenario = with_ticks();
    assert_granted(&scenario.acquire_at(START + 23 * HOUR, late_run(1, 23 * HOUR)));
    scenario.end_run_at(START + 23 * HOUR, 1, Some(0));
    assert_granted(&scenario.acquire_at(START + DAY, run(2)));
}

#[test]
fn host_that_was_cut_off_does_not_repeat_its_tick() {
    for days in [1, 2 * RUN_PERIODS_KEPT] {
        let mut scenario = with_ticks();
        scenario.acquire_at(START, run(1));
        scenario.end_run_at(START, 1, Some(0));
        assert_ran(&scenario.acquire_at(START + days * DAY, late_run(2, days * DAY)), 1);
        assert_granted(&scenario.acquire_at(START + days * DAY, run(3)));
    }
}

#[test]
fn late_scheduler_does_not_move_the_periods() {
    let mut scenario = with_ticks();
    for (n, at) in [(1, START), (2, START + DAY + 11 * HOUR), (3, START + 2 * DAY)] {
        assert_granted(&scenario.acquire_at(at, run(n)));
        scenario.end_run_at(at, n, Some(0));
        assert_ran(&scenario.acquire_at(at + 11 * HOUR, run(10 + n)), n);
    }
}

#[test]
fn run_long_after_the_last_one_begins_a_whole_period() {
    for at in [START + DAY + 12 * HOUR, START + 2 * DAY + 5 * HOUR] {
        let mut scenario = with_ticks();
        scenario.acquire_at(START, run(1));
        scenario.end_run_at(START, 1, Some(0));
        assert_granted(&scenario.acquire_at(at, run(2)));
        scenario.end_run_at(at, 2, Some(0));
        assert_ran(&scenario.acquire_at(at + DAY / 10 * 9 - 1, run(3)), 2);
    }
}

#[test]
fn periods_follow_a_schedule_that_has_moved() {
    let mut scenario = with_ticks();
    let moved = START + 2 * DAY + 6 * HOUR;
    for (n, at) in [(1, START), (2, moved - DAY), (3, moved)] {
        assert_granted(&scenario.acquire_at(at, run(n)));
        scenario.end_run_at(at, n, Some(0));
    }
    assert_ran(&scenario.acquire_at(moved + DAY / 10 * 9 - 1, run(4)), 3);
}

#[test]
fn each_tick_runs_once_if_runs_take_longer_than_the_period() {
    let mut scenario = with_ticks();
    scenario.acquire_at(START, run(1));
    assert_eq!(scenario.acquire_at(START, run_again(2)), Outcome::Queued { position: 1 });
    for (n, day) in [(3, 1), (4, 1), (5, 2), (6, 2)] {
        assert!(matches!(scenario.acquire_at(START + day * DAY, run(n)), Outcome::Queued { .. }));
    }
    for (n, day) in [(1, 20), (3, 40), (5, 60)] {
        assert!(scenario.holds(n), "{n}");
        scenario.end_run_at(START + day * DAY, n, Some(0));
    }
    assert_eq!(scenario.table.counts().leases + scenario.table.counts().waiters, 0);
    // The acquire of another job doesn't make the table forget a run that has just ended.
    scenario.acquire_at(START + 60 * DAY, Acquire { name: name("other"), ..run(7) });
    assert_ran(&scenario.acquire_at(START + 60 * DAY, late_run(8, 58 * DAY)), 5);
}

#[test]
fn late_host_that_waited_for_a_cancelled_run_does_not_repeat_its_tick() {
    let mut scenario = with_ticks();
    scenario.acquire_at(START, run(1));
    scenario.end_run_at(START, 1, Some(0));
    assert_granted(&scenario.acquire_at(START + DAY, run(2)));
    scenario.acquire_at(START + DAY, run_again(3).with(|rest| AcquireParams { late_ms: DAY, ..rest }));
    scenario.acquire_at(START + DAY, run_again(4));
    scenario.apply_at(START + DAY, Command::Cancel { lease_id: id(2) });
    assert_eq!(scenario.table.state(&id(3)), LeaseIdState::Ended(FinalState::Refused));
    assert!(scenario.holds(4));
}

#[test]
fn wrong_wall_clock_costs_one_tick_at_most() {
    let mut scenario = with_ticks();
    scenario.acquire_at(START + 1_000 * DAY, run(1));
    scenario.end_run_at(START + 1_000 * DAY, 1, Some(0));
    assert_ran(&scenario.acquire_at(START, run(2)), 1);
    assert_granted(&scenario.acquire_at(START + DAY, run(3)));
}

#[test]
fn nothing_needs_the_new_format_before_all_members_know_it() {
    let command = Command::Acquire(late_run(1, HOUR));
    assert_eq!(crate::codec::encode(&command.clone().for_version(4))[0], 4);
    assert_eq!(crate::codec::encode(&command.for_version(1))[0], 1);
    let mut scenario = Scenario::new();
    scenario.acquire_at(START, run(1));
    scenario.end_run_at(START, 1, Some(0));
    scenario.acquire_at(START + DAY, run(2));
    let snapshot = scenario.table.snapshot().to_bytes();
    let _released_program = crate::codec::artificial_version::enter_program(1);
    LeaseTable::restore(&snapshot).unwrap();
}

/// The lease of agent `a1` has expired, and counts as the run of the day.
fn with_expired_run(version: u8) -> Scenario {
    let mut scenario = Scenario::new();
    scenario.table.raise_version(version);
    scenario.acquire_at(START, run(1));
    scenario.expire_at(START, 1);
    scenario
}

impl Scenario {
    fn expire_at(&mut self, at: u64, n: u128) {
        let token = self.table.holder(&name("orders")).filter(|_| self.holds(n)).map(|view| view.lease.token);
        let expired =
            self.apply_at(at, Command::Expire { term: 1, targets: vec![(id(n), token)], causes: vec![] });
        assert_eq!(expired, Outcome::Expired { count: 1 });
    }
}

/// Attempt `n` of agent `a1`, which names an earlier one.
fn attempt(n: u128, unused: u128) -> Acquire {
    Acquire {
        lease_id: id(n),
        ..run(1).with(|rest| AcquireParams { unused_lease_id: Some(id(unused)), ..rest })
    }
}

#[test]
fn only_the_waiter_that_names_its_unseen_grant_repeats_it_and_only_once() {
    let mut scenario = with_expired_run(EXACT_RUNS_VERSION);
    assert!(scenario.last_run().has_failed());
    assert_ran(&scenario.acquire_at(START, Acquire { lease_id: id(2), ..run(1) }), 1);
    assert_ran(&scenario.acquire_at(START, attempt(3, 2)), 1);
    assert_ran(
        &scenario
            .acquire_at(START, run(4).with(|rest| AcquireParams { unused_lease_id: Some(id(1)), ..rest })),
        1,
    );

    assert_granted(&scenario.acquire_at(START + HOUR, attempt(5, 1)));
    assert!(!scenario.last_run().has_failed());
    assert_ran(&scenario.acquire_at(START + HOUR, attempt(6, 1)), 1);

    // Its holder dies during the job. A late request of the same call must not run it again.
    scenario.expire_at(START + HOUR, 5);
    assert_ran(&scenario.acquire_at(START + HOUR, attempt(7, 1)), 1);
}

#[test]
fn right_to_repeat_an_unseen_grant_survives_attempts_that_get_no_turn() {
    let mut scenario = with_expired_run(EXACT_RUNS_VERSION);
    assert_granted(&scenario.acquire_at(START, acquire(9)));
    assert_eq!(scenario.acquire_at(START, attempt(2, 1)), Outcome::Queued { position: 1 });
    scenario.expire_at(START, 2);
    assert_eq!(scenario.acquire_at(START, attempt(3, 2)), Outcome::Queued { position: 1 });
    scenario.end_run_at(START, 9, None);
    assert!(scenario.holds(3));
}

#[test]
fn unseen_grant_is_not_repeated_after_another_host_has_run_the_job() {
    let mut scenario = with_expired_run(EXACT_RUNS_VERSION);
    assert_granted(&scenario.acquire_at(START, run_again(2)));
    assert_eq!(scenario.last_run().agent, agent(2));
    assert_ran(&scenario.acquire_at(START, attempt(3, 1)), 2);
    scenario.end_run_at(START, 2, Some(1));
    assert_ran(&scenario.acquire_at(START, attempt(4, 3)), 2);
}

#[test]
fn run_that_was_released_or_has_an_older_format_can_not_be_named() {
    let mut scenario = with_expired_run(EXACT_RUNS_VERSION - 1);
    assert_ran(&scenario.acquire_at(START, attempt(2, 1)), 1);

    scenario.table.raise_version(EXACT_RUNS_VERSION);
    assert_granted(&scenario.acquire_at(START + DAY, attempt(3, 2)));
    scenario.end_run_at(START + DAY, 3, None);
    assert_ran(&scenario.acquire_at(START + DAY, attempt(4, 3)), 1);
}

#[test]
fn log_of_an_older_format_gets_neither_new_field() {
    let request =
        Command::Acquire(attempt(2, 1).with(|rest| AcquireParams { needs_durable_voters: true, ..rest }));
    let plain = Acquire { lease_id: id(2), ..run(1) };
    assert_eq!(request.clone().for_version(EXACT_RUNS_VERSION - 1), Command::Acquire(plain));
    assert_eq!(request.for_version(EXACT_RUNS_VERSION), Command::Acquire(attempt(2, 1)));
}
