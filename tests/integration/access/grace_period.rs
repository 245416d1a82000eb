//! A stop waits for a guard with a grace period, and never releases it while its work may run.

use leasehold::write_leases::{Access, WriteGuard};
use tokio::time::{Instant, sleep};

use super::faulty_provider::{Call, FaultyProvider, SECOND, TTL, is_near, new_access};
use crate::{cluster::fixture::simulate_time, write_lease_provider::start_two_writers};

/// Works on after the recall, for so long that the guard needs heartbeats.
async fn finish_work(guard: WriteGuard) {
    assert!(!guard.is_recalled());
    guard.recalled().await;
    sleep(2 * TTL).await;
    assert!(guard.is_recalled());
    guard.check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn closing_an_access_waits_for_the_work_and_then_releases() {
    let provider = FaultyProvider::new();
    let access = new_access(&provider).grace_period(3 * TTL);
    let guard = access.write().await.unwrap();
    let ((), closed) = tokio::join!(finish_work(guard), access.close());
    closed.unwrap();
    assert!(!provider.is_held() && is_near(provider.age(), 2 * TTL));
}

#[tokio::test(start_paused = true)]
async fn guard_that_outlasts_its_grace_period_is_left_to_expire() {
    let provider = FaultyProvider::new();
    let access = new_access(&provider).grace_period(TTL);
    let guard = access.write().await.unwrap();
    let error = access.close().await.unwrap_err().to_string();
    assert!(error.contains("grace period") && is_near(provider.age(), TTL), "{error}");
    assert!(guard.check().is_err() && guard.close().await.is_err() && provider.is_held());

    sleep(TTL + SECOND).await;
    assert!(!provider.is_held() && provider.times_of(Call::Release).is_empty());
}

#[tokio::test]
async fn shutdown_of_the_agent_waits_for_the_work_and_then_releases() {
    simulate_time();
    let (cluster, a, b) = start_two_writers().await;
    let guard =
        Access::read_write(a).danger_unfenced().grace_period(6 * TTL).write_when_free().await.unwrap();
    let began = Instant::now();
    tokio::join!(finish_work(guard), cluster.agents[0].shutdown());
    assert!(began.elapsed() < 3 * TTL);
    let _next = Access::read_write(b).danger_unfenced().write().await.unwrap();
}

#[tokio::test]
async fn no_stop_releases_a_lease_of_the_cluster_after_the_grace_period() {
    simulate_time();
    let (cluster, a, b) = start_two_writers().await;
    for (lease, is_shutdown) in [(a, false), (b, true)] {
        let access = Access::read_write(lease).danger_unfenced().grace_period(SECOND / 10);
        let guard = access.write_when_free().await.unwrap();
        if is_shutdown {
            cluster.agents[1].shutdown().await;
        } else {
            access.close().await.unwrap_err();
        }

        guard.close().await.unwrap_err();
        sleep(SECOND / 10).await;
        assert!(cluster.agents[2].holder("graph.db").await.unwrap().is_some());
    }
}

#[tokio::test]
async fn revoked_guard_is_released_only_when_it_is_dropped() {
    simulate_time();
    let (cluster, a, b) = start_two_writers().await;
    let guard = Access::read_write(a).danger_unfenced().grace_period(TTL).write().await.unwrap();
    let next = Access::read_write(b).danger_unfenced();
    cluster.agents[1].revoke("graph.db", "a test").await.unwrap();
    guard.recalled().await;
    next.write_within(SECOND / 4).await.unwrap_err();

    drop(guard);
    let _next = next.write_within(SECOND / 4).await.unwrap();
}
