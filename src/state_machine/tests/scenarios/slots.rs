//! Scheduled jobs.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::{
    runs::{assert_granted, assert_ran},
    *,
};
use crate::state_machine::{Mode, Sweep};

pub(super) const HOUR: u64 = 60 * 60 * 1_000;
const DAY: u64 = 24 * HOUR;
/// A midnight, a day after the bootstrap.
pub(super) const START: u64 = 20_000 * DAY;

/// An acquire of "orders" by agent `a<n>`, for a slot of the schedule with this length.
pub(super) fn job(n: u128, start_unix_ms: u64, length_ms: u64) -> Acquire {
    in_slot(n, Slot { start_unix_ms, end_unix_ms: start_unix_ms + length_ms, schedule: length_ms as u32 })
}

fn in_slot(n: u128, slot: Slot) -> Acquire {
    let request = SlotRequest { slot, needs_earlier_run: false };
    acquire(n).with(|rest| AcquireParams {
        period_ms: slot.period_ms(),
        slot: Some(Box::new(request)),
        ..rest
    })
}

fn tick(n: u128) -> Acquire {
    acquire(n).with(|rest| AcquireParams { period_ms: DAY, ..rest })
}

impl Scenario {
    pub(super) fn formed_at(at: u64, has_no_predecessor: bool, limits: TableLimits) -> Self {
        let mut scenario = Self { table: LeaseTable::with_limits(limits), index: 0, events: vec![] };
        scenario.table.raise_version(SLOTS_VERSION);
        scenario.apply_at(at, Command::Bootstrap { tokens_above: token(0), has_no_predecessor });
        scenario
    }

    fn for_jobs() -> Self {
        Self::formed_at(START - DAY, false, TableLimits::default())
    }

    #[track_caller]
    pub(super) fn run_at(&mut self, at: u64, acquire: Acquire, exit_code: i32) {
        let lease_id = acquire.lease_id;
        assert_granted(&self.acquire_at(at, acquire));
        self.apply_at(at, Command::Release { lease_id, exit_code: Some(exit_code) });
    }

    pub(super) fn restore(&mut self) {
        self.table = LeaseTable::restore(&self.table.snapshot().to_bytes()).unwrap();
    }
}

#[track_caller]
fn assert_hidden(outcome: &Outcome) {
    assert!(matches!(outcome, Outcome::SlotMissed(MissReason::OtherSchedule(_))), "{outcome:?}");
}

pub(super) fn before_cluster(horizon: u64) -> Outcome {
    Outcome::SlotMissed(MissReason::BeforeCluster { horizon: time_of(horizon) })
}

#[test]
fn slot_runs_once_however_late_and_costs_no_later_one() {
    let mut scenario = Scenario::for_jobs();
    assert_granted(&scenario.acquire_at(START + DAY - 1, job(1, START, DAY)));
    assert_ran(&scenario.acquire_at(START + DAY - 1, job(2, START, DAY)), 1);

    // Of the waiters for the next slot, the first one runs.
    for n in [3, 4] {
        assert!(matches!(scenario.acquire_at(START + DAY, job(n, START + DAY, DAY)), Outcome::Queued { .. }));
    }
    scenario.restore();
    scenario.end_run_at(START + DAY, 1, Some(0));
    scenario.end_run_at(START + DAY, 3, Some(0));
    assert!(!scenario.holds(4));

    scenario.restore();
    assert_eq!(scenario.last_run().next, time_of(START + 2 * DAY));
    assert_ran(&scenario.acquire_at(START + DAY, job(4, START + DAY, DAY)), 3);
    assert_ran(&scenario.acquire_at(START + DAY, job(5, START, DAY)), 3);
}

#[test]
fn slot_is_granted_to_the_same_lease_id_once_it_has_begun() {
    let mut scenario = Scenario::for_jobs();
    let early = scenario.acquire_at(START - 1, job(1, START, DAY));
    assert_eq!(early, Outcome::SlotNotBegun { leader_unix_ms: START - 1 });
    assert_granted(&scenario.acquire_at(START, job(1, START, DAY)));

    // A copy gets the same answer from a leader whose clock is behind.
    assert_granted(&scenario.acquire_at(START - 1, job(1, START, DAY)));
}

#[test]
fn new_or_recovered_cluster_skips_the_slot_under_way_unless_it_has_no_predecessor() {
    let mut scenario = Scenario::formed_at(START + 1, false, TableLimits::default());
    scenario.restore();
    assert_eq!(scenario.acquire_at(START + 2, job(1, START, HOUR)), before_cluster(START + 1));
    scenario.run_at(START + HOUR, job(2, START + HOUR, HOUR), 0);

    let at = START + 2 * HOUR + 1;
    scenario.table = scenario.table.recovered(100, token(1 << 20), at);
    scenario.index = 100;
    assert_eq!(
        scenario
            .acquire_at(at, job(3, START + 2 * HOUR, HOUR).with(|rest| AcquireParams { seen: 100, ..rest })),
        before_cluster(at)
    );
    scenario.run_at(
        at + HOUR,
        job(4, START + 3 * HOUR, HOUR).with(|rest| AcquireParams { seen: 100, ..rest }),
        0,
    );

    Scenario::formed_at(START + 1, true, TableLimits::default()).run_at(START + 2, job(1, START, HOUR), 0);
}

#[test]
fn waiter_in_a_recovered_copy_gets_no_slot_that_the_lost_majority_may_have_run() {
    let mut scenario = Scenario::for_jobs();
    for request in [acquire(1), job(2, START, HOUR), job(3, START, HOUR), acquire(4)] {
        scenario.acquire_at(START, request);
    }

    scenario.table = scenario.table.recovered(100, token(1 << 20), START + 1);
    scenario.index = 100;
    scenario.apply_at(START + 2, Command::Release { lease_id: id(1), exit_code: None });
    assert_eq!([2, 3, 4].map(|n| scenario.holds(n)), [false, false, true]);
}

#[test]
fn waiter_behind_a_slot_in_a_recovered_copy_gets_its_lease_from_a_log_entry() {
    let mut scenario = Scenario::for_jobs();
    let reader = |n| acquire(n).with(|rest| AcquireParams { mode: Mode::Shared, ..rest });
    for request in [reader(1), job(2, START, HOUR), reader(3)] {
        scenario.acquire_at(START, request);
    }

    scenario.table = scenario.table.recovered(100, token(1 << 20), START + 1);
    scenario.index = 100;
    assert_eq!((scenario.holds(3), scenario.table.sweep_due_at()), (false, 100));

    let grants: Vec<_> = Sweep::run(|| &scenario.table, &[]).commands().collect();
    grants.into_iter().for_each(|command| _ = scenario.apply_at(START + 2, command));
    assert!(scenario.holds(3));
}

#[test]
fn only_the_failed_run_of_the_same_slot_can_be_repeated() {
    let mut scenario = Scenario::for_jobs();
    let retry = |n, start| job(n, start, HOUR).with(|rest| AcquireParams { retry_failed: true, ..rest });
    scenario.run_at(START + HOUR, job(1, START + HOUR, HOUR), 3);
    assert_ran(&scenario.acquire_at(START + HOUR, job(2, START + HOUR, HOUR)), 1);
    assert_ran(&scenario.acquire_at(START + HOUR, retry(3, START)), 1);
    scenario.run_at(START + HOUR, retry(4, START + HOUR), 0);
    assert_ran(&scenario.acquire_at(START + HOUR, retry(5, START + HOUR)), 4);
}

#[test]
fn run_of_another_schedule_is_no_run_of_this_slot() {
    let mut scenario = Scenario::for_jobs();
    scenario.run_at(START, job(1, START, HOUR), 0);
    assert_hidden(&scenario.acquire_at(START, job(2, START, DAY)));
    scenario.run_at(START + HOUR, job(3, START + HOUR, HOUR), 3);
    assert_hidden(&scenario.acquire_at(
        START + HOUR,
        job(4, START, DAY).with(|rest| AcquireParams { retry_failed: true, ..rest }),
    ));

    // Another spelling of the schedule has the same slots.
    let slot = Slot { start_unix_ms: START + HOUR, end_unix_ms: START + 2 * HOUR, schedule: 7 };
    assert_ran(&scenario.acquire_at(START + HOUR, in_slot(5, slot)), 3);
    scenario.run_at(START + DAY, job(6, START + DAY, DAY), 0);
}

#[test]
fn build_with_other_data_of_the_zone_repeats_no_slot() {
    let mut scenario = Scenario::for_jobs();
    scenario.run_at(START, job(1, START, DAY), 0);
    assert_ran(&scenario.acquire_at(START + HOUR, job(2, START + HOUR, DAY)), 1);
}

#[test]
fn run_is_that_of_its_slot_also_with_other_data_of_the_zone_but_never_that_of_a_neighbour() {
    let mut scenario = Scenario::for_jobs();
    scenario.run_at(START, job(1, START, DAY), 0);
    let is_for = |start| scenario.last_run().is_for(&job(2, start, DAY).slot.as_ref().unwrap().slot);

    assert_eq!([START - HOUR, START, START + HOUR].map(is_for), [true; 3]);
    assert_eq!([START - DAY, START - DAY + HOUR, START + DAY - HOUR].map(is_for), [false; 3]);
    assert!(!scenario.last_run().is_for(&job(2, START, DAY + 1).slot.as_ref().unwrap().slot));
}

#[test]
fn loop_catches_up_only_with_a_job_that_has_run_before() {
    let mut scenario = Scenario::for_jobs();
    let late = |n, start| {
        let mut acquire = job(n, start, HOUR);
        acquire.params_mut().slot.as_mut().unwrap().needs_earlier_run = true;
        acquire
    };
    assert_eq!(
        scenario.acquire_at(START + 9, late(1, START)),
        Outcome::SlotMissed(MissReason::FirstDeployment)
    );
    scenario.run_at(START + HOUR, job(2, START + HOUR, HOUR), 0);
    scenario.run_at(START + 5 * HOUR + 9, late(3, START + 5 * HOUR), 0);
}

#[test]
fn leader_whose_clock_is_behind_frees_no_slot() {
    let mut scenario = Scenario::for_jobs();
    scenario.run_at(START + HOUR, job(1, START + HOUR, HOUR), 0);
    assert_ran(&scenario.acquire_at(START, job(2, START, HOUR)), 1);

    // Neither do the acquires of other jobs, with any clock.
    for (n, at) in [(3, START - 9 * DAY), (4, START + 99 * DAY)] {
        scenario.run_at(at, Acquire { name: name(&format!("other-{n}")), ..tick(n) }, 0);
    }
    assert_ran(&scenario.acquire_at(START + HOUR, job(5, START + HOUR, HOUR)), 1);
}

#[test]
fn time_from_a_clock_that_was_days_ahead_blocks_no_job() {
    let mut scenario = Scenario::formed_at(START + 2 * DAY, false, TableLimits::default());
    scenario.run_at(START + 3 * DAY, job(1, START + 3 * DAY, HOUR), 0);
    scenario.run_at(START, job(2, START, HOUR), 0);
    assert_ran(&scenario.acquire_at(START, job(3, START, HOUR)), 2);
}

#[test]
fn full_table_forgets_its_oldest_run_and_never_repeats_it() {
    let mut scenario = Scenario::formed_at(0, false, TableLimits { runs: 2, ..TableLimits::default() });
    let named = |n, text, start| Acquire { name: name(text), ..job(n, start, HOUR) };
    scenario.run_at(START, named(1, "b", START), 0);
    scenario.run_at(START + 9, named(2, "a", START + 9), 0);
    let refused = scenario.acquire_at(START + 9, named(3, "c", START));
    assert_eq!(refused, Outcome::Refused(CommandError::RunsFull { max: 2 }));

    let at = START + 2 * HOUR;
    scenario.run_at(at, named(4, "c", at), 0);
    assert_ran(&scenario.acquire_at(at, named(5, "a", START + 9)), 2);
    assert_eq!(scenario.acquire_at(at, named(6, "b", START)), before_cluster(START));
}

#[test]
fn rollout_from_ticks_to_slots_runs_the_job_once_a_day() {
    let mut scenario = Scenario::for_jobs();
    // The scheduler of the old host fires early.
    scenario.run_at(START - 2_000, tick(1), 0);
    assert_ran(&scenario.acquire_at(START, job(2, START, DAY)), 1);

    scenario.run_at(START + DAY, job(3, START + DAY, DAY), 0);
    assert_ran(&scenario.acquire_at(START + DAY + 2_000, tick(4)), 3);

    scenario.run_at(START + 2 * DAY - 2_000, tick(5), 0);
    assert_ran(&scenario.acquire_at(START + 2 * DAY, job(6, START + 2 * DAY, DAY)), 5);
}

proptest! {
    /// Callers of two schedules with wrong clocks ask, wait, give up and end their runs in any order.
    #[test]
    fn no_slot_ends_as_a_run_twice(steps in prop::collection::vec((0..6_u8, 0..8_u64, 0..8_u64), 1..60)) {
        let mut scenario = Scenario::for_jobs();
        let (mut slots, mut ran) = (vec![], BTreeSet::new());
        for (kind, choice, hour) in steps {
            let (at, n) = (START + hour * HOUR, slots.len() as u128);
            let holder = scenario.table.holder(&name("orders")).map(|view| view.lease.lease_id);
            match (kind, holder) {
                (0, Some(lease_id)) => drop(scenario.apply_at(at, Command::Cancel { lease_id })),
                (1 | 2, Some(lease_id)) => {
                    let (_, start) = slots.iter().find(|(id, _)| *id == lease_id).unwrap();
                    prop_assert!(ran.insert(*start));
                    scenario.apply_at(at, Command::Release { lease_id, exit_code: Some(0) });
                }
                _ => {
                    let (start, length) = (START + choice * HOUR, if kind == 3 { 2 * HOUR } else { HOUR });
                    slots.push((id(n + 1), start));
                    scenario.acquire_at(at, job(n + 1, start, length).with(|rest| AcquireParams { retry_failed: kind == 4, ..rest }));
                }
            }
        }
    }
}
