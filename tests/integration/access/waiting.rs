//! Waiting for the turn to write. These tests run in simulated time.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use leasehold::{
    Error, Result,
    errors::{AccessError, StoreError},
    write_leases::{Access, RaftLease, StoreLease, WriteGuard, WriteLease},
};
use tokio::time::{Instant, sleep};

use super::faulty_provider::{
    Call, CallOutcome::*, FaultyProvider, SECOND, TTL, is_near, new_access, with_timeout,
};
use crate::{cluster::fixture::simulate_time, write_lease_provider::start_two_writers};

/// Checks that the call has timed out. Returns the reason of the last refusal, and whether it may have had an effect.
fn timed_out(result: Result<WriteGuard>) -> (String, bool) {
    let error = result.unwrap_err();
    let Error::Access(AccessError::TimedOut { detail, .. }) = &error else { panic!("{error}") };
    assert!(error.is_retryable());
    (detail.clone(), error.has_unknown_effect())
}

/// Lets each access wait, one after the other, while `guard` is held. Returns the order in which they get the lease.
async fn order_of_turns(guard: WriteGuard, accesses: Vec<Access>) -> Vec<usize> {
    let (order, mut waiters) = (Arc::new(Mutex::new(Vec::new())), Vec::new());
    for (number, access) in accesses.into_iter().enumerate() {
        let order = order.clone();
        waiters.push(tokio::spawn(async move {
            let guard = access.write_when_free().await.unwrap();
            order.lock().unwrap().push(number);
            guard.guard(sleep(SECOND)).await.unwrap();
        }));
        sleep(SECOND).await;
    }
    assert!(order.lock().unwrap().is_empty());
    drop(guard);
    with_timeout(futures_util::future::try_join_all(waiters)).await.unwrap();
    order.lock().unwrap().clone()
}

#[tokio::test(start_paused = true)]
async fn waiter_asks_about_once_a_second_and_gets_the_lease_after_its_release() {
    let provider = FaultyProvider::new();
    let (holder, waiter) = (new_access(&provider).write().await.unwrap(), new_access(&provider));
    let release = async {
        sleep(TTL * 3).await;
        holder.close().await.unwrap();
    };
    let (guard, ()) = with_timeout(async { tokio::join!(waiter.write_within(Duration::MAX), release) }).await;
    guard.unwrap().check().unwrap();
    assert!((TTL * 3..=TTL * 3 + SECOND).contains(&provider.age()), "{:?}", provider.age());
    assert!((27..70).contains(&provider.times_of(Call::Acquire).len()));
}

#[tokio::test(start_paused = true)]
async fn clones_of_an_access_take_turns_in_their_order() {
    let access = new_access(&FaultyProvider::new());
    let guard = access.write().await.unwrap();
    assert_eq!(order_of_turns(guard, vec![access; 4]).await, [0, 1, 2, 3]);
}

#[tokio::test]
async fn writers_of_a_cluster_queue_in_their_order() {
    simulate_time();
    let (cluster, a, b) = start_two_writers().await;
    let guard = Access::read_write(a).danger_unfenced().write().await.unwrap();
    let mut accesses = vec![Access::read_write(b).danger_unfenced()];
    for name in ["one", "two", "three"] {
        accesses.push(
            Access::read_write(WriteLease::Raft(
                RaftLease::new(&cluster.connect(name).await, "graph.db").unwrap(),
            ))
            .danger_unfenced(),
        );
    }
    assert_eq!(order_of_turns(guard, accesses).await, [0, 1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn time_limit_bounds_the_wait_and_an_attempt_gets_one_more_second() {
    let provider = FaultyProvider::new();
    let (access, other) = (new_access(&provider), new_access(&provider));
    provider.set_acquire(DelayThenSuccess(SECOND / 2));
    let guard = access.write_within(SECOND / 10).await.unwrap();
    provider.set_acquire(Success);

    let wait = async |access: &Access, takes: Duration| {
        let began = Instant::now();
        let failure = timed_out(access.write_within(SECOND * 5).await);
        assert!(is_near(began.elapsed(), takes), "{:?}", began.elapsed());
        failure
    };
    assert_eq!(wait(&other, SECOND * 5).await.0, "another writer holds the lease");
    assert_eq!(wait(&access, SECOND * 5).await, (AccessError::AlreadyWriting.to_string(), false));
    assert!(matches!(other.write_within(Duration::ZERO).await, Err(Error::Provider(_))));
    provider.set_acquire(Hang);
    assert_eq!(wait(&other, SECOND * 6).await, ("no answer".to_owned(), true));
    guard.check().unwrap();
}

#[tokio::test]
async fn waiter_leaves_the_queue_of_the_cluster_when_its_time_ends_or_its_access_is_closed() {
    simulate_time();
    let (cluster, a, b) = start_two_writers().await;
    let (_guard, waiter) = (
        Access::read_write(a).danger_unfenced().write().await.unwrap(),
        Access::read_write(b).danger_unfenced(),
    );
    let waiters = async || cluster.agents[0].holder("graph.db").await.unwrap().unwrap().waiters;
    assert!(!timed_out(waiter.write_within(SECOND * 5).await).1);
    assert_eq!(waiters().await, 0);

    let close = async {
        sleep(SECOND).await;
        assert_eq!(waiters().await, 1);
        waiter.close().await.unwrap();
    };
    let (closed, ()) = with_timeout(async { tokio::join!(waiter.write_when_free(), close) }).await;
    assert!(matches!(closed, Err(Error::Access(AccessError::Closed))), "{closed:?}");
    sleep(SECOND / 2).await;
    assert_eq!(waiters().await, 0);
}

#[tokio::test(start_paused = true)]
async fn closing_an_access_ends_all_its_waits_at_once() {
    let provider = FaultyProvider::new();
    let (_guard, access) = (new_access(&provider).write().await.unwrap(), new_access(&provider));
    let close = async {
        sleep(SECOND * 5).await;
        access.close().await.unwrap();
    };
    let (first, second, ()) =
        with_timeout(async { tokio::join!(access.write_when_free(), access.write_when_free(), close) }).await;
    for closed in [first, second, access.write_when_free().await] {
        assert!(matches!(closed, Err(Error::Access(AccessError::Closed))), "{closed:?}");
    }
    assert!(is_near(provider.age(), SECOND * 5), "{:?}", provider.age());
}

#[tokio::test]
async fn error_that_stays_ends_the_wait() {
    simulate_time();
    let folder = tempfile::tempdir().unwrap();
    let lease = StoreLease::file(folder.path().join("missing/write.lock")).unwrap();
    let refused =
        with_timeout(Access::read_write(WriteLease::Store(lease)).danger_unfenced().write_when_free()).await;
    assert!(matches!(refused, Err(Error::Store(StoreError::Refused { .. }))), "{refused:?}");
    assert!(matches!(Access::read_only().write_when_free().await, Err(Error::Access(AccessError::ReadOnly))));
}

#[tokio::test]
async fn each_waiting_task_of_an_access_is_told_the_holder() {
    simulate_time();
    let (cluster, a, b) = start_two_writers().await;
    let provider = FaultyProvider::new();
    for (holder, waiter, expected) in [
        (
            Access::read_write(a).danger_unfenced(),
            Access::read_write(b).danger_unfenced(),
            format!("held by {}", cluster.agents[0].name()),
        ),
        (new_access(&provider), new_access(&provider), "another writer holds the lease".to_owned()),
    ] {
        let _guard = holder.write().await.unwrap();
        let waits = [5, 2, 5].map(|seconds| waiter.write_within(seconds * SECOND));
        for (detail, _) in futures_util::future::join_all(waits).await.into_iter().map(timed_out) {
            assert!(detail.contains(&expected), "{detail}");
        }
    }
}
