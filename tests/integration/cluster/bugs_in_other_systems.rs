//! Situations that have caused bugs in other lock systems. Each test names the system and its issue or version.
//!
//! One more is in `crates/leasehold-cli/tests/cli/`: the command of an isolated holder runs at the same time as that
//! of the next holder (consul 1843).

use std::time::Duration;

use leasehold::{
    errors::{AcquireError, LossReason},
    leases::Released,
    time::{Clock as _, Moment, SystemClock},
};

use super::fixture::{Cluster, simulate_time, wait_until, with_timeout};

const TTL: Duration = Duration::from_millis(800);

fn now() -> Moment {
    SystemClock.now()
}

/// etcd 9921, 11456: a waiting call returned a lock whose lease had already expired.
#[tokio::test]
async fn waiter_never_gets_an_expired_lease() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let followers = cluster.followers().await;
    let (holder, waiter) = (followers[0], followers[1]);
    let held = cluster.agents[holder].acquire("x").await.unwrap();
    let waiting = tokio::spawn(cluster.agents[waiter].lease("x").ttl(TTL).acquire());
    cluster.wait_for_waiters(holder, "x", 1).await;
    // While the waiter is isolated, it is granted the lease, and the lease expires.
    cluster.isolate(waiter);
    held.release().await.unwrap();
    wait_until("the waiter's grant", || cluster.agents[holder].holder_local("x").unwrap().is_some()).await;
    let after_expiry =
        with_timeout("the expiry of the waiter's lease", cluster.agents[holder].acquire("x")).await.unwrap();
    assert!(!waiting.is_finished(), "the expired lease was returned");
    cluster.rejoin(waiter);
    // The waiter queues again, and gets a valid lease.
    cluster.wait_for_waiters(holder, "x", 1).await;
    let token = after_expiry.token();
    after_expiry.release().await.unwrap();
    let lease = with_timeout("the waiter's second grant", waiting).await.unwrap().unwrap();
    assert!(lease.check().is_ok() && lease.token() > token);
    assert_eq!(cluster.agents[holder].holder("x").await.unwrap().unwrap().token, lease.token());
    drop(lease);
    cluster.stop_all().await;
}

/// dynamolock 280: after a lost response to a renewal, the holder could not renew any more.
#[tokio::test]
async fn lease_can_be_renewed_after_a_lost_response() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let holder = cluster.followers().await[0];
    let others = [1, 2].map(|step| cluster.addresses[(holder + step) % 3].clone());
    let lease = cluster.agents[holder].lease("x").ttl(4 * TTL).without_renewal().acquire().await.unwrap();
    for _ in 0..3 {
        // Requests arrive, but responses don't, not even through a relay.
        others.iter().for_each(|other| cluster.network().cut(other, &cluster.addresses[holder]));
        assert!(lease.renew().await.is_err(), "the renewal succeeded without a response");
        others.iter().for_each(|other| cluster.network().heal(other, &cluster.addresses[holder]));
        let renewal = async {
            while lease.renew().await.is_err() {
                lease.check().unwrap();
            }
        };
        with_timeout("a renewal", renewal).await;
        lease.check().unwrap();
    }
    assert_eq!(lease.release().await.unwrap(), Released::Released);
    cluster.stop_all().await;
}

/// dynamodb-lock-client 116: a heartbeat during the release acquired the lock again.
#[tokio::test]
async fn renewal_in_flight_does_not_restore_a_released_lease() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let (leader, followers) = (cluster.leader().await, cluster.followers().await);
    for round in 0..10 {
        let name = format!("x{round}");
        let lease = cluster.agents[followers[0]].lease(&name).without_renewal().acquire().await.unwrap();
        let (from, to) = (&cluster.addresses[followers[0]], &cluster.addresses[leader]);
        // The network holds the renewal back until the release has been sent. Then both arrive.
        cluster.network().hold(from, to);
        assert!(tokio::time::timeout(Duration::from_millis(20), lease.renew()).await.is_err());
        let token = lease.token();
        let releasing = tokio::spawn(lease.release());
        cluster.network().release(from, to);
        with_timeout("the release", releasing).await.unwrap().unwrap();
        let next =
            with_timeout("the next grant", cluster.agents[followers[1]].try_acquire(&name)).await.unwrap();
        assert!(next.token() > token);
        next.release().await.unwrap();
        assert_eq!(cluster.agents[leader].holder(&name).await.unwrap(), None);
    }
    cluster.stop_all().await;
}

/// redisson 775, consul 912: the renewal loop stopped at the first error.
#[tokio::test]
async fn renewals_continue_after_errors() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let holder = cluster.followers().await[0];
    let lease = cluster.agents[holder].lease("x").ttl(2 * TTL).acquire().await.unwrap();
    for _ in 0..3 {
        cluster.isolate(holder);
        // Successful renewals never let the remaining time fall below this value. So a renewal must have failed.
        wait_until("an overdue renewal", || lease.remaining() < TTL).await;
        cluster.rejoin(holder);
        wait_until("a renewal", || lease.remaining() > TTL || lease.check().is_err()).await;
        lease.check().unwrap();
    }
    drop(lease);
    cluster.stop_all().await;
}

/// kubernetes 114872: a candidate measured the holder's lease with its own ttl.
#[tokio::test]
async fn short_ttl_of_a_waiter_does_not_shorten_the_lease() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let long = 3 * TTL;
    let start = now();
    let held = cluster.agents[0].lease("x").ttl(long).without_renewal().acquire().await.unwrap();
    std::mem::forget(held);
    let next = with_timeout("the next grant", cluster.agents[1].lease("x").ttl(TTL).acquire()).await.unwrap();
    assert!(now().since(start) >= long, "{:?}", now().since(start));
    drop(next);
    cluster.stop_all().await;
}

/// kubernetes 23731: the callback for a lost lease was never called.
#[tokio::test]
async fn every_loss_is_reported_to_all_callers_of_lost() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let holder = cluster.followers().await[0];
    let agent = cluster.agents[holder].clone();
    let request = |name: &str| agent.lease(name).ttl(TTL);
    let expires = std::sync::Arc::new(request("expires").without_renewal().acquire().await.unwrap());
    let revoked = std::sync::Arc::new(request("revoked").acquire().await.unwrap());
    let cut_off = std::sync::Arc::new(request("cut off").acquire().await.unwrap());
    // Two tasks wait for each loss before it happens.
    let waiters = |lease: &std::sync::Arc<leasehold::Lease>| {
        [lease.clone(), lease.clone()].map(|lease| tokio::spawn(async move { lease.lost().await.reason }))
    };
    let (a, b, c) = (waiters(&expires), waiters(&revoked), waiters(&cut_off));
    for waiter in a {
        let reason = with_timeout("the expiry", waiter).await.unwrap();
        assert_eq!(reason, LossReason::RenewalTimeout { ttl: TTL });
    }
    agent.revoke("revoked", "test").await.unwrap();
    for waiter in b {
        assert!(matches!(with_timeout("the revocation", waiter).await.unwrap(), LossReason::Revoked { .. }));
    }
    cluster.isolate(holder);
    for waiter in c {
        let reason = with_timeout("the loss", waiter).await.unwrap();
        assert_eq!(reason, LossReason::RenewalTimeout { ttl: TTL });
    }
    cluster.rejoin(holder);
    let stopped = std::sync::Arc::new(agent.acquire("stopped").await.unwrap());
    let waiting = waiters(&stopped);
    agent.shutdown().await;
    for waiter in waiting {
        assert_eq!(with_timeout("the shutdown", waiter).await.unwrap(), LossReason::AgentStopped);
    }
    cluster.stop_all().await;
}

/// hazelcast 17697: a failed `lock()` leaked its session.
#[tokio::test]
async fn failed_acquires_leave_no_lease_and_no_waiter() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let held = cluster.agents[0].acquire("x").await.unwrap();
    let agent = &cluster.agents[1];
    for _ in 0..100 {
        let result = agent.try_acquire("x").await;
        assert!(matches!(result, Err(AcquireError::Held { .. })), "{result:?}");
    }
    let request = || agent.lease("x").wait_at_most(Duration::from_millis(50));
    let acquires = (0..20).map(|_| request().acquire());
    for result in futures_util::future::join_all(acquires).await {
        assert!(matches!(result, Err(AcquireError::TimedOut { .. })), "{result:?}");
    }
    // This waits for the cancellations in the background.
    assert!(matches!(agent.try_acquire("x").await, Err(AcquireError::Held { .. })));
    wait_until("the queue to be empty", || cluster.agents[0].status().waiters == 0).await;
    assert_eq!(cluster.agents[0].status().leases, 1);
    held.release().await.unwrap();
    assert_eq!(agent.holder("x").await.unwrap(), None);
    cluster.stop_all().await;
}

/// dlock 0.2: after a release, tokens started again from the first one.
#[tokio::test]
async fn tokens_increase_over_releases_names_and_agents() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let mut last = None;
    for round in 0..30 {
        let lease = cluster.agents[round % 3].acquire(["x", "y"][round % 2]).await.unwrap();
        assert!(Some(lease.token()) > last);
        last = Some(lease.token());
        lease.release().await.unwrap();
    }
    cluster.stop_all().await;
}

/// consul 1172: an expiry took twice the ttl.
#[tokio::test]
async fn expiry_takes_less_than_twice_the_ttl() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    for round in 0..3 {
        let name = format!("x{round}");
        let agent = &cluster.agents[round];
        let held = agent.lease(&name).ttl(2 * TTL).without_renewal().acquire().await.unwrap();
        std::mem::forget(held);
        // A second lease measures the time. It has twice the ttl, is not renewed either, and must not have expired.
        let timer = agent.lease("y").ttl(4 * TTL).without_renewal().acquire().await.unwrap();
        let next =
            with_timeout("the next grant", cluster.agents[(round + 1) % 3].acquire(&name)).await.unwrap();
        assert!(timer.check().is_ok(), "the expiry took twice the ttl");
        timer.release().await.unwrap();
        drop(next);
    }
    cluster.stop_all().await;
}
