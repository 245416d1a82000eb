//! The pauses and reports of one worker.

use super::*;

const S: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Others {
    serve: bool,
    reports: usize,
    keep_shards: bool,
    own_shard_is_kept: bool,
}

impl Surroundings for Others {
    fn is_served(&self, _: u32) -> bool {
        self.serve
    }

    fn failures_of_others(&self, _: u32) -> usize {
        self.reports
    }

    fn has_substitute(&self) -> bool {
        self.serve
    }

    fn keeps_a_shard_since(&self, _: Token) -> bool {
        self.own_shard_is_kept
    }

    fn others_keep_a_shard_since(&self, _: Token) -> bool {
        self.keep_shards
    }

    fn has_spare_worker(&self) -> bool {
        false
    }
}

#[derive(Default)]
struct Worker {
    failures: Failures,
    others: Others,
    is_idle: bool,
    now: Duration,
}

impl Worker {
    fn now(&self) -> Moment {
        Moment::from_nanos(self.now.as_nanos() as u64)
    }

    fn end(&mut self, shard: u32, outcome: Outcome, lasted: Duration) -> Duration {
        self.failures.handle_start(shard, self.now());
        self.now += lasted;
        self.failures.handle_end(shard, outcome, lasted, &self.others, self.now())
    }

    /// Lets the time pass until there is nothing to wait for.
    fn wait(&mut self) -> u64 {
        let began = self.now;
        while let Some(left) = self.failures.poll(self.is_idle, &self.others, self.now()) {
            self.now += left;
        }
        (self.now - began).as_secs()
    }

    /// The seconds after each of some attempts at one shard.
    fn pauses<const N: usize>(&mut self, outcome: Outcome, lasted: Duration) -> [u64; N] {
        [(); N].map(|()| self.end(0, outcome, lasted).as_secs() + self.wait())
    }
}

#[test]
fn pauses_double_up_to_a_limit_that_is_higher_if_another_worker_has_the_shard() {
    assert_eq!(Worker::default().pauses(Outcome::Failed, Duration::ZERO), [1, 2, 4, 8, 16, 32, 60, 60]);
    let served = || Worker { others: Others { serve: true, ..Others::default() }, ..Worker::default() };
    assert_eq!(served().pauses(Outcome::Failed, Duration::ZERO), [1, 2, 4, 8, 16, 32, 64, 128, 256, 300]);
    assert_eq!(served().pauses(Outcome::Failed, 30 * S), [1, 2, 120, 120]);
    assert_eq!([0, 1, 2, 3, 5, 500].map(|reports| substitute_pause(reports).as_secs()), [0, 0, 1, 2, 8, 8]);
}

#[test]
fn only_failures_in_a_row_count() {
    let mut worker = Worker::default();
    assert_eq!(worker.pauses(Outcome::Failed, Duration::ZERO), [1, 2, 4]);
    assert_eq!(worker.pauses(Outcome::Failed, WORKED_AFTER), [1, 1]);
    assert_eq!(worker.pauses(Outcome::Interrupted, S), [1, 1, 1]);
    assert_eq!(worker.pauses(Outcome::Failed, Duration::ZERO), [2]);
}

#[test]
fn shard_that_has_failed_elsewhere_is_reported_at_its_first_failure() {
    let mut worker = Worker { others: Others { reports: 2, ..Others::default() }, ..Worker::default() };
    assert_eq!(worker.pauses(Outcome::Failed, Duration::ZERO), [8, 16]);
}

#[test]
fn release_without_an_error_counts_only_if_the_others_keep_their_shards() {
    let (mut worker, released) = (Worker::default(), Outcome::Released(Token::new(1)));
    assert_eq!(worker.pauses(released, Duration::ZERO), [1; 5]);
    worker.others.keep_shards = true;
    assert_eq!(worker.pauses(released, Duration::ZERO), [1; 5], "no other worker would take it");
    (worker.others.serve, worker.others.own_shard_is_kept) = (true, true);
    assert_eq!(worker.pauses(released, Duration::ZERO), [1; 5]);
    worker.others.own_shard_is_kept = false;
    assert_eq!(worker.pauses(released, Duration::ZERO), [1, 2, 4, 8]);
}

#[test]
fn drop_counts_only_if_the_others_keep_their_shards_and_none_of_them_reports_this_one() {
    let others = Others { serve: true, own_shard_is_kept: true, ..Others::default() };
    let (mut worker, dropped) = (Worker { others, ..Worker::default() }, Outcome::Dropped(Token::new(1)));
    assert_eq!(worker.pauses(dropped, Duration::ZERO), [1; 5]);
    worker.others.keep_shards = true;
    assert_eq!(worker.pauses(dropped, Duration::ZERO), [1, 2, 4, 8]);
    worker.others.reports = 1;
    assert_eq!(worker.pauses(dropped, Duration::ZERO), [1; 5]);
}

#[test]
fn failing_worker_tries_one_shard_at_a_time_until_one_lasts() {
    let others = Others { serve: true, ..Others::default() };
    let mut worker = Worker { others, is_idle: true, ..Worker::default() };
    for shard in [0, 0, 0, 1, 1, 1] {
        worker.end(shard, Outcome::Failed, S / 100);
    }
    for (pause, trial) in [(4, 0), (8, 1), (16, 0)] {
        assert_eq!(worker.wait(), pause);
        let expected = FailureReport { failed: [0, 1].into(), is_failing: true, trial: Some(trial) };
        assert_eq!(worker.failures.report(), &expected);
        assert!(worker.failures.accepts(trial) && !worker.failures.accepts(1 - trial));
        worker.end(trial, Outcome::Failed, S);
    }
    assert_eq!(worker.wait(), 32);
    worker.failures.handle_start(1, worker.now());
    assert_eq!((worker.wait(), worker.failures.report()), (4, &FailureReport::default()));
}
