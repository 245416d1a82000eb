//! The list of jobs, retired jobs, and a table that is full of old ones.

use super::{
    runs::{assert_granted, assert_ran},
    slots::{HOUR, START, before_cluster, job},
    *,
};
use crate::testing::golden;

const MINUTE: u64 = 60_000;

/// An acquire by agent `a<n>`, for the hour that begins at this time.
fn hourly(n: u128, text: &str, start_unix_ms: u64) -> Acquire {
    Acquire { name: name(text), ..job(n, start_unix_ms, HOUR) }
}

impl Scenario {
    fn with_room_for(runs: usize, version: u8) -> Self {
        let mut scenario = Self::formed_at(0, false, TableLimits { runs, ..TableLimits::default() });
        scenario.table.raise_version(version);
        scenario
    }

    /// Each job as its name, with what is wrong.
    fn jobs_at(&self, at: u64) -> Vec<String> {
        let describe = |job: JobInfo| {
            let failed = if job.has_failed { " failed" } else { "" };
            format!("{}{failed}{}", job.name, if job.is_overdue { " overdue" } else { "" })
        };
        self.table.jobs("", None, at).map(describe).collect()
    }

    fn retire(&mut self, text: &str) -> Command {
        let token = self.table.last_run(&name(text)).unwrap().token.get();
        let command = Command::RetireJob { name: name(text), token };
        assert_eq!(self.apply_at(START, command.clone()), Outcome::JobRetired);
        command
    }
}

#[test]
fn list_has_each_job_once_from_its_first_grant_on_and_no_other_lease() {
    let mut scenario = Scenario::with_room_for(9, JOBS_VERSION);
    scenario.run_at(START, hourly(1, "a/again", START), 0);
    scenario.run_at(START, hourly(2, "a/idle", START), 0);
    let at = START + HOUR;
    for request in [hourly(3, "a/again", at), hourly(4, "a/first", at), hourly(5, "b", at), acquire(6)] {
        assert_granted(&scenario.acquire_at(at, request));
    }
    scenario.restore();

    assert_eq!(scenario.jobs_at(at), ["a/again", "a/first", "a/idle", "b"]);
    let after = name("a/again");
    let page: Vec<Name> = scenario.table.jobs("a/", Some(&after), at).map(|job| job.name).collect();
    assert_eq!(page, [name("a/first"), name("a/idle")]);

    scenario.apply_at(at, Command::Cancel { lease_id: id(4) });
    assert_eq!(scenario.jobs_at(at), ["a/again", "a/idle", "b"]);
}

#[test]
fn job_has_failed_until_a_run_succeeds_and_is_overdue_until_the_next_one_begins() {
    let mut scenario = Scenario::with_room_for(9, JOBS_VERSION);
    scenario.run_at(START, hourly(1, "failing", START), 3);
    assert_granted(&scenario.acquire_at(START, hourly(2, "hung", START)));

    let late = START + HOUR + MINUTE;
    assert_eq!(scenario.jobs_at(late - 1), ["failing failed", "hung"]);
    assert_eq!(scenario.jobs_at(late), ["failing failed overdue", "hung overdue"]);

    assert_granted(&scenario.acquire_at(late, hourly(3, "failing", START + HOUR)));
    assert_eq!(scenario.jobs_at(late), ["failing failed", "hung overdue"]);
    scenario.end_run_at(late, 3, Some(0));
    scenario.end_run_at(late, 2, None);
    assert_eq!(scenario.jobs_at(late), ["failing", "hung failed overdue"]);
}

#[test]
fn retired_job_is_hidden_until_its_next_run_and_repeats_no_slot() {
    let mut scenario = Scenario::with_room_for(9, JOBS_VERSION);
    scenario.run_at(START, hourly(1, "old", START), 3);
    let retirement = scenario.retire("old");
    golden::check("table/retired_run", &scenario.table.runs[&name("old")]);
    scenario.restore();

    assert_eq!(scenario.jobs_at(START), [""; 0]);
    assert_ran(&scenario.acquire_at(START, hourly(2, "old", START)), 1);

    let at = START + HOUR;
    assert_granted(&scenario.acquire_at(at, hourly(3, "old", at)));
    assert_eq!(scenario.jobs_at(at), ["old"]);
    scenario.end_run_at(at, 3, Some(1));
    scenario.apply_at(at, retirement);
    assert_eq!(scenario.jobs_at(at), ["old failed"]);
}

/// Three old names and a running job, which has a record, too. Returns the answer to a new job.
fn ask_in_full_table(version: u8) -> (Scenario, Outcome) {
    let mut scenario = Scenario::with_room_for(4, version);
    for (n, text) in (1..).zip(["oldest", "older", "old", "regular"]) {
        let start = START + n * MINUTE;
        scenario.run_at(start, hourly(n.into(), text, start), 0);
    }

    let at = START + 2 * HOUR;
    assert_granted(&scenario.acquire_at(at, hourly(5, "regular", at)));
    let outcome = scenario.acquire_at(at, hourly(6, "new", at));
    (scenario, outcome)
}

#[test]
fn full_table_forgets_as_many_old_runs_as_a_new_job_needs_and_repeats_none() {
    let (mut scenario, outcome) = ask_in_full_table(JOBS_VERSION);
    assert_granted(&outcome);
    assert_eq!(scenario.jobs_at(START), ["new", "old", "regular"]);

    let (at, forgotten) = (START + 2 * HOUR, START + 2 * MINUTE);
    assert_eq!(scenario.acquire_at(at, hourly(7, "older", forgotten)), before_cluster(forgotten));

    // Only the slots under way are left in the end.
    for (n, text) in [(8, "newer"), (9, "newest")] {
        assert_granted(&scenario.acquire_at(at, hourly(n, text, at)));
    }
    let refused = scenario.acquire_at(at, hourly(10, "too-many", at));
    assert_eq!(refused, Outcome::Refused(CommandError::RunsFull { max: 4 }));
}

#[test]
fn log_of_format_7_forgets_one_run_for_each_request() {
    let (scenario, outcome) = ask_in_full_table(SLOTS_VERSION);
    assert_eq!(outcome, Outcome::Refused(CommandError::RunsFull { max: 4 }));
    assert_eq!(scenario.jobs_at(START), ["old", "older", "regular"]);
}
