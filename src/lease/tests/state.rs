use std::thread;

use proptest::prelude::*;

use super::*;
use crate::{
    runtime::clock::{ManualClock, SystemClock},
    types::Drift,
};

const TTL: Duration = Duration::from_secs(10);
const NS: Duration = Duration::from_nanos(1);

fn at(ms: u64) -> Moment {
    Moment::ZERO + Duration::from_millis(ms)
}

fn drift() -> Drift {
    Drift::from_ppm(10_000).unwrap()
}

/// A lease that was requested at 1,000 ms and is valid until 10,900 ms.
fn new_lease() -> (Arc<ManualClock>, LeaseState) {
    let clock = Arc::new(ManualClock::at(at(1_000)));
    let lease = LeaseState::new(Arc::clone(&clock) as _, HolderExpiry::new(at(1_000), TTL, drift()));
    (clock, lease)
}

fn end_reason(lease: &LeaseState) -> Option<LossReason> {
    lease.check().err()
}

#[test]
fn lease_ends_exactly_at_its_deadline() {
    let (clock, lease) = new_lease();
    clock.set(at(10_900) - NS);
    assert_eq!(lease.check(), Ok(()));
    clock.advance(NS);
    let expired = LossReason::RenewalTimeout { ttl: TTL };
    assert_eq!(lease.check(), Err(expired.clone()));
    assert_eq!(lease.handle_renewal(at(10_000)), Err(expired), "a late renewal has no effect");
    assert!(!lease.end(LossReason::AgentStopped));
}

#[test]
fn passed_deadline_takes_precedence_over_a_later_reason() {
    let (clock, lease) = new_lease();
    clock.set(at(60_000));
    assert!(!lease.end(LossReason::Released));
    assert_eq!(end_reason(&lease), Some(LossReason::RenewalTimeout { ttl: TTL }));
}

#[test]
fn lease_ends_when_the_clock_goes_back() {
    // Before the reading at the request.
    let (clock, lease) = new_lease();
    clock.set(at(1_000) - NS);
    assert!(matches!(end_reason(&lease), Some(LossReason::ClockWentBack { .. })));

    // Before the reading of an earlier check.
    let (clock, lease) = new_lease();
    clock.set(at(5_000));
    lease.check().unwrap();
    clock.set(at(5_000) - NS);
    let back = LossReason::ClockWentBack { from: at(5_000), to: at(5_000) - NS };
    assert_eq!(end_reason(&lease), Some(back.clone()));
    clock.set(at(6_000));
    assert_eq!(end_reason(&lease), Some(back), "the lease has ended for ever");
}

#[test]
fn lease_ends_at_once_if_the_clock_went_back_since_its_request() {
    let clock = Arc::new(ManualClock::at(at(900)));
    let lease = LeaseState::new(Arc::clone(&clock) as _, HolderExpiry::new(at(1_000), TTL, drift()));
    clock.set(at(1_100));
    assert!(matches!(end_reason(&lease), Some(LossReason::ClockWentBack { .. })));
}

/// A clock that goes back for a single reading.
struct BackOnce(std::sync::atomic::AtomicU32);

impl Clock for BackOnce {
    fn now(&self) -> Moment {
        match self.0.fetch_add(1, Ordering::SeqCst) {
            2 => at(1_500),
            _ => at(2_000),
        }
    }
}

#[test]
fn lease_ends_when_a_single_reading_goes_back() {
    let lease = LeaseState::new(Arc::new(BackOnce(0.into())), HolderExpiry::new(at(1_000), TTL, drift()));
    assert_eq!(lease.check(), Ok(()));
    assert!(matches!(end_reason(&lease), Some(LossReason::ClockWentBack { .. })));
}

/// A clock that renews the lease while `check` reads the clock, as another thread could.
struct RenewWhileReading {
    now: ManualClock,
    lease: Mutex<Option<Arc<LeaseState>>>,
}

impl Clock for RenewWhileReading {
    fn now(&self) -> Moment {
        let now = self.now.now();
        let lease = self.lease.lock().unwrap().take();
        if let Some(lease) = lease {
            lease.handle_renewal(at(10_000)).unwrap();
            self.now.set(at(11_000));
            return at(11_000);
        }
        now
    }
}

#[test]
fn renewal_during_a_check_counts() {
    let clock = Arc::new(RenewWhileReading { now: ManualClock::at(at(10_800)), lease: Mutex::new(None) });
    let lease =
        Arc::new(LeaseState::new(Arc::clone(&clock) as _, HolderExpiry::new(at(1_000), TTL, drift())));
    *clock.lease.lock().unwrap() = Some(Arc::clone(&lease));
    assert_eq!(lease.check(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn all_waiting_tasks_get_the_same_reason() {
    let (_clock, lease) = new_lease();
    let lease = Arc::new(lease);
    let waiting: Vec<_> = (0..3)
        .map(|_| {
            let lease = Arc::clone(&lease);
            runtime::spawn(async move { lease.lost().await })
        })
        .collect();
    tokio::task::yield_now().await;
    assert!(lease.end(LossReason::RenewalRejected));
    assert!(!lease.end(LossReason::AgentStopped));
    for task in waiting {
        assert_eq!(task.await.unwrap(), LossReason::RenewalRejected);
    }
    assert_eq!(lease.lost().await, LossReason::RenewalRejected, "a later task gets it too");
}

#[tokio::test(start_paused = true)]
async fn end_wakes_waiting_tasks_before_their_timer() {
    let (_clock, lease) = new_lease();
    let lease = Arc::new(lease);
    let start = tokio_now();
    let task = {
        let lease = Arc::clone(&lease);
        runtime::spawn(async move { lease.lost().await })
    };
    tokio::task::yield_now().await;
    lease.end(LossReason::AgentStopped);
    task.await.unwrap();
    assert_eq!(tokio_now(), start, "no time has passed");
}

#[expect(clippy::disallowed_methods, reason = "reads tokio's paused time, to check that none has passed")]
fn tokio_now() -> tokio::time::Instant {
    tokio::time::Instant::now()
}

/// While the machine was suspended, the clock went on but the timer didn't.
#[tokio::test(start_paused = true)]
async fn loss_during_a_suspend_is_reported_within_a_second() {
    let (clock, lease) = new_lease();
    let lease = Arc::new(lease);
    let task = {
        let lease = Arc::clone(&lease);
        runtime::spawn(async move { lease.lost().await })
    };
    tokio::task::yield_now().await;
    let resumed = tokio_now();
    clock.advance(Duration::from_secs(3_600));
    assert_eq!(task.await.unwrap(), LossReason::RenewalTimeout { ttl: TTL });
    assert!(tokio_now() - resumed <= SLEEP_MAX + Duration::from_millis(1));
}

/// `check` saw a passed deadline. While it waited for the lock, another thread made a later reading.
#[test]
fn check_that_waited_for_the_lock_does_not_see_a_clock_that_went_back() {
    let (clock, lease) = new_lease();
    clock.set(at(5_000));
    assert!(lease.remaining() > Duration::ZERO);
    assert_eq!(lease.check_expiry(at(1_000), at(4_000)), Ok(()));
}

/// Threads may overtake each other between reading the clock and publishing the reading.
#[test]
fn concurrent_checks_do_not_see_a_clock_that_went_back() {
    let clock = SystemClock;
    let lease =
        LeaseState::new(Arc::new(clock), HolderExpiry::new(clock.now(), Duration::from_secs(3_600), drift()));
    thread::scope(|scope| {
        for n in 0..4 {
            let lease = &lease;
            scope.spawn(move || {
                for i in 0..20_000 {
                    lease.check().unwrap();
                    match (i + n) % 5 {
                        0 => lease.handle_renewal(clock.now()).unwrap(),
                        1 => assert!(lease.remaining() > Duration::ZERO),
                        _ => {}
                    }
                }
            });
        }
    });
}

#[test]
fn only_one_of_several_concurrent_ends_succeeds() {
    for _ in 0..200 {
        let (_clock, lease) = new_lease();
        let ended = thread::scope(|scope| {
            let threads: Vec<_> =
                (0..3).map(|_| scope.spawn(|| lease.end(LossReason::RenewalRejected))).collect();
            threads.into_iter().map(|t| t.join().unwrap()).filter(|&is_first| is_first).count()
        });
        assert_eq!(ended, 1);
    }
}

#[derive(Debug, Clone)]
enum Step {
    AdvanceClock(u64),
    SetClockBack(u64),
    Check,
    Remaining,
    HandleRenewal { sent_ago_ms: u64 },
    HandleFailedRenewal,
    End(LossReason),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => prop_oneof![0..4_000_000_000u64, Just(9_900_000_000)].prop_map(Step::AdvanceClock),
        1 => (0..2_000_000_000u64).prop_map(Step::SetClockBack),
        4 => Just(Step::Check),
        2 => Just(Step::Remaining),
        6 => (0..5_000u64).prop_map(|sent_ago_ms| Step::HandleRenewal { sent_ago_ms }),
        2 => Just(Step::HandleFailedRenewal),
        1 => prop_oneof![Just(LossReason::RenewalRejected), Just(LossReason::Released)].prop_map(Step::End),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::testing::effort::count(300, 20_000)))]

    /// `HolderExpiry` is the specification.
    #[test]
    fn lease_state_gives_the_same_results_as_holder_expiry(steps in prop::collection::vec(step(), 1..40)) {
        let (clock, lease) = new_lease();
        let mut expiry = HolderExpiry::new(at(1_000), TTL, drift());
        for step in steps {
            let now = clock.now();
            match step {
                Step::AdvanceClock(ns) => clock.advance(Duration::from_nanos(ns)),
                Step::SetClockBack(ns) => clock.set(now - Duration::from_nanos(ns)),
                Step::Check => prop_assert_eq!(end_reason(&lease), expiry.check(now).err().cloned()),
                Step::Remaining => prop_assert_eq!(lease.remaining(), expiry.remaining(now)),
                Step::HandleRenewal { sent_ago_ms } => {
                    let sent = now - Duration::from_millis(sent_ago_ms);
                    let result = lease.handle_renewal(sent).err();
                    prop_assert_eq!(result, expiry.handle_renewal(sent, now).err().cloned());
                }
                Step::HandleFailedRenewal => {
                    lease.handle_failed_renewal();
                    expiry.handle_failed_renewal(now);
                }
                Step::End(reason) => {
                    let is_first = expiry.check(now).is_ok() && expiry.end(reason.clone());
                    prop_assert_eq!(lease.end(reason), is_first);
                }
            }
            let ended = expiry.end_reason().is_some();
            prop_assert_eq!(lease.deadline(), if ended { Moment::ZERO } else { expiry.deadline() });
            prop_assert_eq!(lease.next_renewal(), expiry.next_renewal());
        }
    }
}

/// An agent may hold 100,000 leases. Each also needs memory for its name, and for the allocations themselves.
#[test]
fn lease_needs_little_memory() {
    let slot = if cfg!(feature = "cron") { size_of::<usize>() } else { 0 };
    assert_eq!((size_of::<LeaseState>(), size_of::<crate::Lease>()), (96, 64 + slot));
}
