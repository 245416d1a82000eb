//! More concurrent requests than an agent sends at the same time.

use std::time::Duration;

use futures_util::{
    FutureExt as _,
    future::{join_all, select},
};
use leasehold::{errors::AcquireError, limits::leases::ACQUIRES_IN_FLIGHT_MAX, settings::Timing};

use super::fixture::{Cluster, simulate_time, wait_until, with_timeout};

const REQUESTS: usize = 3 * ACQUIRES_IN_FLIGHT_MAX;

async fn start_cluster() -> Cluster {
    let mut cluster = Cluster::new_in_process(3);
    cluster.timing = Timing::default();
    cluster.start_all().await;
    cluster
}

/// The time is simulated, so a lost lease is a fault, and never a stall of the machine. The follower's requests take longer than
/// an attempt, so they are also repeated.
#[tokio::test]
async fn every_request_gets_its_response_beyond_the_limit_in_flight() {
    simulate_time();
    let mut cluster = start_cluster().await;
    let (leader, follower) = (cluster.leader().await, cluster.followers().await[0]);
    const TTL: Duration = Duration::from_secs(10);
    const WAIT: Duration = Duration::from_secs(100);
    cluster.network().delay(
        &cluster.addresses[follower],
        &cluster.addresses[leader],
        Duration::from_millis(1_200),
    );
    for n in [leader, follower] {
        let agent = &cluster.agents[n];
        let names: Vec<_> = (0..REQUESTS).map(|at| format!("{n}/{at}")).collect();
        let leases = with_timeout(
            "all grants",
            join_all(names.iter().map(|name| agent.lease(name).ttl(TTL).wait_at_most(WAIT).try_acquire())),
        )
        .await;
        let leases: Vec<_> = leases.into_iter().map(Result::unwrap).collect();
        leases.iter().for_each(|lease| lease.check().unwrap());
        let agent = &cluster.agents[follower];
        let refused = names.iter().map(|name| agent.lease(name).wait_at_most(WAIT).try_acquire());
        let refused = with_timeout("all responses", join_all(refused)).await;
        assert!(refused.iter().all(|refused| matches!(refused, Err(AcquireError::Held { .. }))));
        leases.iter().for_each(|lease| lease.check().unwrap());
        with_timeout("all releases", join_all(leases.into_iter().map(leasehold::Lease::release))).await;
    }
    wait_until("all leases to be released", || cluster.agents[leader].status().leases == 0).await;
    cluster.stop_all().await;
}

/// Few of these cancellations share an entry, so together they take longer than the time limit of one request.
#[tokio::test]
async fn close_cancels_thousands_of_waiting_sets_over_slow_links() {
    simulate_time();
    let mut cluster = start_cluster().await;
    let (leader, client) = (&cluster.agents[cluster.leader().await], cluster.connect("client").await);
    const TTL: Duration = Duration::from_secs(60);
    const SETS: u64 = 2_000;
    let held = leader.lease("held").ttl(TTL).acquire().await.unwrap();
    let acquire = |n| client.lease_all(["held".to_owned(), format!("own/{n}")]).ttl(TTL).acquire();
    let mut acquires = Box::pin(join_all((0..SETS).map(acquire)));
    select(&mut acquires, Box::pin(wait_until("all to wait", || leader.status().waiters == SETS))).await;

    cluster.delay_all(&["client"], Duration::from_millis(100));
    client.close().await;
    assert_eq!(leader.status().waiters, 0);

    held.release().await.unwrap();
    cluster.stop_all().await;
}

/// A waiter's own poll would come after 3.75 s at the earliest.
#[tokio::test]
async fn waiter_behind_all_long_polls_of_its_client_learns_of_its_grant_soon() {
    simulate_time();
    let mut cluster = start_cluster().await;
    let (leader, client) = (&cluster.agents[cluster.leader().await], cluster.connect("client").await);
    let (_popular, rare) = (leader.acquire("popular").await.unwrap(), leader.acquire("rare").await.unwrap());
    let waiters = || leader.status().waiters as usize;
    let mut crowd = Box::pin(join_all((0..REQUESTS).map(|_| client.acquire("popular"))));
    select(&mut crowd, Box::pin(wait_until("all to wait", || waiters() == REQUESTS))).await;
    let mut last = Box::pin(client.acquire("rare"));
    select(&mut last, Box::pin(wait_until("the last one to wait", || waiters() > REQUESTS))).await;
    select(&mut last, Box::pin(tokio::time::sleep(Duration::from_millis(500)))).await;

    rare.release().await.unwrap();
    let lease = tokio::time::timeout(Duration::from_millis(300), last).await.unwrap().unwrap();
    assert_eq!((lease.check(), waiters()), (Ok(()), REQUESTS));

    drop(crowd);
    cluster.stop_all().await;
}

/// The futures are polled once and then kept.
#[tokio::test]
async fn acquires_that_are_no_longer_polled_block_no_other_requests() {
    simulate_time();
    let mut cluster = start_cluster().await;
    let (leader, follower) = (cluster.leader().await, cluster.followers().await[0]);
    const TTL: Duration = Duration::from_secs(60);
    let held = cluster.agents[leader].lease("held").ttl(TTL).acquire().await.unwrap();
    for n in [leader, follower] {
        let agent = &cluster.agents[n];
        let own = agent.lease(&format!("own-{n}")).ttl(TTL).acquire().await.unwrap();
        let mut acquires: Vec<_> =
            (0..REQUESTS).map(|_| Box::pin(agent.lease("held").ttl(TTL).acquire())).collect();
        assert!(acquires.iter_mut().all(|acquire| acquire.as_mut().now_or_never().is_none()));
        let other =
            with_timeout("a grant of another name", agent.acquire(&format!("other-{n}"))).await.unwrap();
        with_timeout("a release", other.release()).await.unwrap();
        with_timeout("a renewal", own.renew()).await.unwrap();
        assert!(own.check().is_ok() && held.check().is_ok());
        with_timeout("another release", own.release()).await.unwrap();
        drop(acquires);
        wait_until("the queue to be empty", || cluster.agents[leader].status().waiters == 0).await;
    }
    held.release().await.unwrap();
    cluster.stop_all().await;
}
