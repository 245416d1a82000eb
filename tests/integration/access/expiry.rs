//! When a write guard expires, if its provider is slow, fails, hangs or has a wrong clock. The guard must always stop
//! before the provider's lease ends. These tests run in paused time, so every moment is exact.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use chrono::TimeDelta;
use leasehold::{
    Error,
    errors::{AccessError, LossReason},
    time::{Clock as _, ManualClock, Moment},
    write_leases::Access,
};

use super::faulty_provider::{
    Call,
    CallOutcome::{self, *},
    FaultyProvider, SECOND, TTL, access_by_dates, is_near, new_access, sleep_until, wait_for_loss,
    with_timeout,
};
use crate::recorded_log::RecordedLog;

#[tokio::test(start_paused = true)]
async fn heartbeat_is_sent_after_a_third_of_the_remaining_time() {
    let provider = FaultyProvider::new();
    let guard = with_timeout(new_access(&provider).write()).await.unwrap();
    sleep_until(&provider, SECOND * 31).await;
    guard.check().unwrap();
    let beats = provider.times_of(Call::Heartbeat);
    assert_eq!(beats.len(), 10, "{beats:?}");
    for (n, beat) in (1..).zip(beats) {
        assert!(is_near(beat, SECOND * 3 * n), "heartbeat {n} at {beat:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_heartbeat_is_retried_until_the_deadline() {
    let provider = FaultyProvider::new();
    provider.set_heartbeat(Failure);
    let guard = with_timeout(new_access(&provider).write()).await.unwrap();
    let lost = wait_for_loss(&guard, &provider).await;
    assert!(matches!(lost.reason, LossReason::RenewalTimeout { ttl } if is_near(ttl, TTL)), "{lost}");
    assert!(is_near(provider.age(), TTL * 99 / 100), "{:?}", provider.age());
    assert_eq!(lost.last_failure.as_deref(), Some("the provider is unreachable"));
    let text = lost.to_string();
    assert!(text.starts_with("the write guard of WriteLease::Custom(...) is lost: no renewal"), "{text}");
    assert!(text.ends_with("(the last heartbeat failed: the provider is unreachable)"), "{text}");
    let beats = provider.times_of(Call::Heartbeat);
    let pauses: Vec<Duration> = beats.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(beats.len() > 6 && pauses[0] < pauses[1] && pauses[1] < pauses[2], "{beats:?}");
    // A lost guard is not released, and no more calls are made for it.
    assert!(
        matches!(with_timeout(guard.close()).await, Err(Error::Access(AccessError::Lost(again))) if again == lost)
    );
    sleep_until(&provider, TTL * 3).await;
    assert_eq!(provider.times_of(Call::Heartbeat), beats);
    assert!(provider.times_of(Call::Release).is_empty());
}

#[tokio::test(start_paused = true)]
async fn guard_is_kept_when_a_retried_heartbeat_succeeds() {
    let provider = FaultyProvider::new();
    provider.set_heartbeat(Failure);
    let guard = with_timeout(new_access(&provider).write()).await.unwrap();
    sleep_until(&provider, SECOND * 6).await;
    provider.set_heartbeat(Success);
    sleep_until(&provider, TTL * 2).await;
    guard.check().unwrap();
    // The loss reports the latest failure, not the earlier one.
    provider.set_heartbeat(Hang);
    let lost = wait_for_loss(&guard, &provider).await;
    assert_eq!(
        lost.last_failure.as_deref().map(|failure| &failure[..16]),
        Some("no answer within"),
        "{lost}"
    );
}

#[tokio::test(start_paused = true)]
async fn hanging_heartbeat_times_out_and_the_next_one_keeps_the_guard() {
    for outcome in [Hang, SuccessThenHang] {
        let provider = FaultyProvider::new();
        provider.set_heartbeat(outcome);
        let guard = with_timeout(new_access(&provider).write()).await.unwrap();
        provider.wait_for_calls(Call::Heartbeat, 1).await;
        provider.set_heartbeat(Success);
        sleep_until(&provider, TTL * 3).await;
        guard.check().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn guard_is_lost_at_its_deadline_although_a_heartbeat_hangs() {
    let provider = FaultyProvider::new();
    provider.set_heartbeat(Hang);
    let guard = with_timeout(new_access(&provider).write()).await.unwrap();
    let dropped = Arc::new(AtomicBool::new(false));
    struct SetOnDrop(Arc<AtomicBool>);
    impl Drop for SetOnDrop {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }
    let set_on_drop = SetOnDrop(Arc::clone(&dropped));
    let lost = guard.guard(async move {
        let _set_on_drop = set_on_drop;
        pending::<()>().await;
    });
    let lost = with_timeout(lost).await.unwrap_err();
    assert!(dropped.load(Ordering::SeqCst), "guarded work is dropped at the loss");
    assert_eq!(wait_for_loss(&guard, &provider).await, lost);
    assert!(is_near(provider.age(), TTL * 99 / 100), "{:?}", provider.age());
    assert_eq!(guard.guard(async { 1 }).await, Err(lost));
}

/// The provider grants the lease at once, but its response takes more than half of the ttl.
#[tokio::test(start_paused = true)]
async fn ttl_counts_from_before_the_acquire_was_sent() {
    let provider = FaultyProvider::new();
    provider.set_acquire(SuccessThenDelay(SECOND * 5));
    provider.set_heartbeat(Failure);
    let guard = with_timeout(new_access(&provider).write()).await.unwrap();
    guard.check().unwrap();
    assert!(is_near(guard.remaining(), TTL * 99 / 100 - SECOND * 5), "{:?}", guard.remaining());
    wait_for_loss(&guard, &provider).await;
}

/// The provider renews the lease at once, but its response is slow.
#[tokio::test(start_paused = true)]
async fn ttl_counts_from_before_the_heartbeat_was_sent() {
    let provider = FaultyProvider::new();
    provider.set_heartbeat(SuccessThenDelay(SECOND * 2));
    let guard = with_timeout(new_access(&provider).write()).await.unwrap();
    provider.wait_for_calls(Call::HeartbeatDone, 2).await;
    guard.check().unwrap();
    provider.set_heartbeat(Failure);
    wait_for_loss(&guard, &provider).await;
}

#[tokio::test(start_paused = true)]
async fn guard_ends_before_the_lease_with_random_faults() {
    const OUTCOMES: [CallOutcome; 8] = [
        Success,
        Success,
        Failure,
        Hang,
        SuccessThenHang,
        SuccessThenDelay(Duration::from_millis(1_900)),
        SuccessThenDelay(Duration::from_millis(400)),
        DelayThenSuccess(Duration::from_millis(2_100)),
    ];
    let (mut lost, mut kept) = (0, 0);
    let mut seed = 0x9E37_79B9_7F4A_7C15_u64;
    let mut next = |below: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(seed >> 33).unwrap() % below
    };
    for _ in 0..200 {
        let provider = FaultyProvider::new();
        provider.set_acquire([Success, SuccessThenDelay(SECOND * 2), DelayThenSuccess(SECOND * 2)][next(3)]);
        let guard = with_timeout(new_access(&provider).write()).await.unwrap();
        for _ in 0..20 {
            provider.set_heartbeat(OUTCOMES[next(OUTCOMES.len())]);
            for _ in 0..next(60) {
                tokio::time::sleep(SECOND / 20).await;
                assert!(
                    guard.check().is_err() || provider.is_held(),
                    "the guard is valid without a lease at {:?}",
                    provider.age()
                );
            }
        }
        *(if guard.check().is_ok() { &mut kept } else { &mut lost }) += 1;
    }
    assert!(lost > 20 && kept > 20, "{lost} lost, {kept} kept");
}

#[tokio::test(start_paused = true)]
async fn expiry_date_in_the_past_is_reported_as_a_clock_difference() {
    let provider = FaultyProvider::new();
    provider.set_expiry_offset(TimeDelta::hours(-1));
    let access = new_access(&provider);
    let error = with_timeout(access.write()).await.unwrap_err();
    assert!(matches!(error, Error::Access(AccessError::ClocksDisagree { .. })), "{error}");
    assert!(error.to_string().contains("this clock and the provider's are different"), "{error}");
    provider.wait_for_calls(Call::Release, 1).await;
    assert!(!provider.is_held(), "an unusable lease must be released");
    provider.set_expiry_offset(TimeDelta::hours(1));
    with_timeout(access.write()).await.unwrap().check().unwrap();
}

/// The guard is renewed earlier too.
#[tokio::test(start_paused = true)]
async fn guard_expires_earlier_when_the_local_wall_clock_is_ahead() {
    let (provider, ttl) = (FaultyProvider::with_ttl(SECOND * 900), SECOND * 300);
    provider.set_expiry_offset(TimeDelta::seconds(-600));
    let began = std::time::Instant::now();
    let guard = with_timeout(access_by_dates(&provider).write()).await.unwrap();
    // The real wall clock has gone on meanwhile.
    let valid_for = guard.remaining();
    assert!(((ttl - began.elapsed()) * 98 / 100..=ttl * 99 / 100).contains(&valid_for), "{valid_for:?}");
    let third = valid_for * 100 / 99 / 3;
    sleep_until(&provider, third + SECOND).await;
    assert!(matches!(provider.times_of(Call::Heartbeat)[..], [beat] if is_near(beat, third)));
    provider.set_heartbeat(Failure);
    sleep_until(&provider, third + valid_for - SECOND).await;
    wait_for_loss(&guard, &provider).await;
    assert!(is_near(provider.age(), third + valid_for), "{:?}", provider.age());
}

/// The documentation assumes that the wall clocks agree. `ttl_at_most` makes this assumption unnecessary.
#[tokio::test(start_paused = true)]
async fn expiry_date_far_in_the_future_is_limited_to_the_longest_ttl() {
    let provider = FaultyProvider::new();
    provider.set_expiry_offset(TimeDelta::MAX);
    provider.set_heartbeat(Failure);
    let guard = with_timeout(access_by_dates(&provider).write()).await.unwrap();
    let day = Duration::from_secs(24 * 60 * 60);
    assert!(is_near(guard.remaining(), day * 99 / 100), "{:?}", guard.remaining());
    with_timeout(guard.close()).await.unwrap();

    let provider = FaultyProvider::new();
    provider.set_expiry_offset(TimeDelta::MAX);
    provider.set_heartbeat(Failure);
    let guard = access_by_dates(&provider).ttl_at_most(TTL).write().await.unwrap();
    wait_for_loss(&guard, &provider).await;
}

#[tokio::test(start_paused = true)]
async fn acquire_fails_when_the_grant_arrives_after_its_ttl() {
    let provider = FaultyProvider::new();
    provider.set_acquire(SuccessThenDelay(TTL));
    let error = with_timeout(new_access(&provider).write()).await.unwrap_err();
    assert!(
        matches!(error, Error::Access(AccessError::TooLate { elapsed, .. }) if elapsed >= TTL),
        "{error}"
    );
    provider.wait_for_calls(Call::Release, 1).await;
}

#[tokio::test(start_paused = true)]
async fn acquire_fails_when_the_clock_goes_back_meanwhile() {
    let provider = FaultyProvider::new();
    provider.set_acquire(SuccessThenDelay(SECOND));
    let clock = Arc::new(ManualClock::at(Moment::ZERO + SECOND * 100));
    let access = Access::read_write(provider.write_lease()).danger_unfenced().clock(Arc::clone(&clock) as _);
    let (granted, ()) = with_timeout(futures_util::future::join(access.write(), async {
        provider.wait_for_calls(Call::Acquire, 1).await;
        clock.set(clock.now() - SECOND);
    }))
    .await;
    let error = granted.unwrap_err();
    let Error::Access(AccessError::Lost(lost)) = &error else { panic!("{error}") };
    assert!(matches!(lost.reason, LossReason::ClockWentBack { .. }), "{lost}");
    provider.wait_for_calls(Call::Release, 1).await;
}

/// Only this error ends a guard at once. After any other error, the heartbeat is retried.
#[tokio::test(start_paused = true)]
async fn guard_ends_at_once_when_the_provider_does_not_know_it() {
    let provider = FaultyProvider::new();
    provider.set_heartbeat(UnknownGuard);
    let guard = with_timeout(new_access(&provider).write()).await.unwrap();
    let lost = with_timeout(guard.lost()).await;
    assert!(is_near(provider.age(), SECOND * 3), "{:?}", provider.age());
    assert_eq!(lost.reason, LossReason::RenewalRejected);
    assert!(lost.last_failure.is_some_and(|failure| failure.contains("does not know this guard")));
}

#[tokio::test(start_paused = true)]
async fn guards_that_are_lost_together_share_a_warning() {
    let log = RecordedLog::start();
    let mut guards = Vec::new();
    for _ in 0..20 {
        let provider = FaultyProvider::new();
        provider.set_heartbeat(Failure);
        guards.push(new_access(&provider).write().await.unwrap());
    }
    tokio::time::sleep(2 * TTL).await;
    log.assert_warnings(&["a write guard is lost", "19 write guards are lost"]);
}
