//! The release of a write guard, and that an `Access` has one guard at a time. These tests run in paused time.

use std::{
    future::Future as _,
    pin::pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use leasehold::{
    Error, Token,
    errors::{AccessError, LossReason},
    write_leases::{Access, WriteLease},
};

use super::faulty_provider::{
    Call, CallOutcome::*, FaultyProvider, SECOND, TTL, is_near, new_access, sleep_until, wait_for_loss,
    with_timeout,
};

#[tokio::test(start_paused = true)]
async fn guard_is_released_when_it_is_dropped_or_closed() {
    let provider = FaultyProvider::new();
    let access = new_access(&provider);
    drop(with_timeout(access.write()).await.unwrap());
    provider.wait_for_calls(Call::Release, 1).await;
    assert!(!provider.is_held());
    with_timeout(with_timeout(access.write()).await.unwrap().close()).await.unwrap();
    assert!(!provider.is_held());
    assert_eq!(provider.times_of(Call::Release).len(), 2);
    assert_eq!(provider.age(), Duration::ZERO, "a release must not wait for a timer");
}

/// An earlier release would let another writer start beside this one. After the expiry, it could hit that writer's lease.
#[tokio::test(start_paused = true)]
async fn closed_access_releases_only_a_guard_that_is_dropped_before_its_expiry() {
    for (work, releases) in [(TTL / 2, 1), (TTL, 0)] {
        let provider = FaultyProvider::new();
        let access = new_access(&provider);
        let guard = with_timeout(access.write()).await.unwrap();
        with_timeout(access.close()).await.unwrap();
        assert_eq!(guard.check().unwrap_err().reason, LossReason::AccessClosed);
        assert!(provider.is_held());

        sleep_until(&provider, work).await;
        with_timeout(guard.close()).await.unwrap();
        assert_eq!(
            (provider.times_of(Call::Release).len(), provider.times_of(Call::Heartbeat).len()),
            (releases, 0)
        );
    }
}

/// The provider accepts a heartbeat even after the release, so the release must wait for the heartbeat.
#[tokio::test(start_paused = true)]
async fn heartbeat_during_the_release_does_not_renew_the_lease() {
    let provider = FaultyProvider::new();
    provider.accept_every_heartbeat();
    provider.set_heartbeat(DelayThenSuccess(SECOND * 2));
    let access = new_access(&provider);
    let guard = with_timeout(access.write()).await.unwrap();
    provider.wait_for_calls(Call::Heartbeat, 1).await;
    let closing = tokio::spawn({
        let access = access.clone();
        async move { access.close().await }
    });
    tokio::task::yield_now().await;
    let lost = guard.check().unwrap_err();
    assert_eq!(lost.reason, LossReason::AccessClosed, "the guard must end before the heartbeat does");
    with_timeout(closing).await.unwrap().unwrap();
    sleep_until(&provider, provider.age() + SECOND * 2).await;
    assert_eq!(guard.check(), Err(lost), "the response must not change the reason");
    with_timeout(guard.close()).await.unwrap();
    assert_eq!(
        (provider.times_of(Call::Heartbeat).len(), provider.times_of(Call::HeartbeatDone).len()),
        (1, 1)
    );
    sleep_until(&provider, provider.age() + SECOND * 4).await;
    assert!(!provider.is_held(), "the heartbeat has renewed a released lease");
    assert_eq!(provider.times_of(Call::Heartbeat).len(), 1, "a heartbeat was sent after the release");
}

#[tokio::test(start_paused = true)]
async fn hanging_heartbeat_delays_the_release_by_a_quarter_of_the_ttl() {
    let provider = FaultyProvider::new();
    provider.set_heartbeat(Hang);
    let guard = with_timeout(new_access(&provider).write()).await.unwrap();
    provider.wait_for_calls(Call::Heartbeat, 1).await;
    with_timeout(guard.close()).await.unwrap();
    assert!(is_near(provider.age(), SECOND * 3 + TTL / 4), "{:?}", provider.age());
    assert!(!provider.is_held());
}

#[tokio::test(start_paused = true)]
async fn failed_or_hanging_release_is_reported() {
    let provider = FaultyProvider::new();
    provider.set_release(Failure);
    let error =
        with_timeout(with_timeout(new_access(&provider).write()).await.unwrap().close()).await.unwrap_err();
    assert_eq!(error.to_string(), "the provider is unreachable");

    let provider = FaultyProvider::new();
    provider.set_release(Hang);
    let access = new_access(&provider);
    let guard = with_timeout(access.write()).await.unwrap();
    let (error, same) = with_timeout(async { tokio::join!(access.close(), guard.close()) }).await;
    let error = error.unwrap_err();
    assert!(matches!(error, Error::Access(AccessError::ReleaseUnknown { .. })), "{error}");
    assert!(is_near(provider.age(), SECOND * 10), "{:?}", provider.age());
    assert!(error.to_string().contains("WriteLease::Custom(...)"), "{error}");
    // Every caller gets the same error.
    assert_eq!(same.unwrap_err().to_string(), error.to_string());
    assert_eq!(with_timeout(access.close()).await.unwrap_err().to_string(), error.to_string());
}

/// The panic ends the heartbeat task. The guard still expires in time, and the access can be used again.
#[tokio::test(start_paused = true)]
async fn panicking_provider_ends_only_the_guard() {
    let provider = FaultyProvider::new();
    provider.set_heartbeat(Panic);
    let access = new_access(&provider);
    let guard = with_timeout(access.write()).await.unwrap();
    provider.wait_for_calls(Call::Heartbeat, 1).await;
    tokio::task::yield_now().await;
    guard.check().unwrap();
    let lost = wait_for_loss(&guard, &provider).await;
    assert!(!lost.to_string().contains("runtime"), "{lost}");
    sleep_until(&provider, TTL).await;
    provider.set_heartbeat(Success);
    let guard = with_timeout(access.write()).await.unwrap();
    provider.set_heartbeat(Panic);
    provider.wait_for_calls(Call::Heartbeat, 2).await;
    tokio::task::yield_now().await;
    let error = with_timeout(guard.close()).await.unwrap_err();
    assert!(matches!(error, Error::Access(AccessError::ReleaseUnknown { .. })), "{error}");
}

#[tokio::test(start_paused = true)]
async fn access_has_one_guard_at_a_time() {
    let provider = FaultyProvider::new();
    let access = new_access(&provider);
    let expect_refusal = async || {
        let error = access.clone().write().await.unwrap_err();
        assert!(matches!(error, Error::Access(AccessError::AlreadyWriting)), "{error}");
    };
    provider.set_acquire(DelayThenSuccess(SECOND));
    let (guard, ()) = with_timeout(futures_util::future::join(access.write(), expect_refusal())).await;
    let guard = guard.unwrap();
    expect_refusal().await;
    assert_eq!(
        provider.times_of(Call::Acquire).len(),
        1,
        "the access must refuse without a call to the provider"
    );
    // The next `write` waits for the slow release of the dropped guard. Otherwise the provider would refuse it.
    provider.set_release(DelayThenSuccess(SECOND));
    drop(guard);
    let guard = with_timeout(access.write()).await.unwrap();
    expect_refusal().await;
    with_timeout(guard.close()).await.unwrap();
    // A lost guard that is not dropped yet doesn't block the next one.
    provider.set_heartbeat(UnknownGuard);
    let old = with_timeout(access.write()).await.unwrap();
    with_timeout(old.lost()).await;
    sleep_until(&provider, provider.age() + TTL).await;
    let new = with_timeout(access.write()).await.unwrap();
    drop(old);
    new.check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn dropped_or_failed_acquire_does_not_block_the_next() {
    let provider = FaultyProvider::new();
    let access = new_access(&provider);
    provider.set_acquire(Hang);
    assert!(tokio::time::timeout(SECOND, access.write()).await.is_err());
    provider.set_acquire(Failure);
    assert_eq!(with_timeout(access.write()).await.unwrap_err().to_string(), "the provider is unreachable");
    provider.set_acquire(Success);
    with_timeout(access.write()).await.unwrap().check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn closed_access_gives_no_guard() {
    let provider = FaultyProvider::new();
    let access = new_access(&provider);
    provider.set_acquire(DelayThenSuccess(SECOND));
    let (granted, closed) = with_timeout(futures_util::future::join(access.write(), async {
        provider.wait_for_calls(Call::Acquire, 1).await;
        access.close().await
    }))
    .await;
    closed.unwrap();
    assert!(matches!(granted, Err(Error::Access(AccessError::Closed))), "{granted:?}");
    provider.wait_for_calls(Call::Release, 1).await;
    assert!(!provider.is_held());
    let again = access.clone().write().await;
    assert!(matches!(again, Err(Error::Access(AccessError::Closed))), "{again:?}");
    with_timeout(access.close()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn guard_is_renewed_after_its_access_was_dropped() {
    let provider = FaultyProvider::new();
    let guard = with_timeout(new_access(&provider).write()).await.unwrap();
    sleep_until(&provider, TTL * 3).await;
    guard.check().unwrap();
    drop(guard);
    provider.wait_for_calls(Call::Release, 1).await;
}

#[tokio::test(start_paused = true)]
async fn guard_of_a_custom_provider_has_a_token_if_the_access_finds_one() {
    let provider = FaultyProvider::new();
    assert_eq!(with_timeout(new_access(&provider).write()).await.unwrap().token(), None);
    let provider = FaultyProvider::new();
    let access = new_access(&provider).tokens_from(|guard| {
        guard.lease_id.strip_prefix("lease-").and_then(|count| count.parse().ok()).map(Token::new)
    });
    for count in 1..4 {
        let guard = with_timeout(access.write()).await.unwrap();
        assert_eq!(guard.token(), Some(Token::new(count)));
        let text = format!("{guard:?}");
        assert_eq!(
            text,
            format!("WriteGuard {{ lease: WriteLease::Custom(...), token: Some(Token({count})), .. }}")
        );
    }
    with_timeout(access.close()).await.unwrap();
}

#[test]
fn write_fails_outside_of_a_tokio_runtime() {
    let access = Access::read_write(WriteLease::Local);
    let mut writing = pin!(access.write());
    let Poll::Ready(Err(error)) = writing.as_mut().poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("`write` must fail at its first poll")
    };
    assert!(matches!(error, Error::Access(AccessError::NoRuntime)), "{error}");
}
