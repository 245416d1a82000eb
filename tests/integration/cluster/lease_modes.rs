//! Shared leases, permits, lock delays, and scheduled jobs.

use std::time::Duration;

use leasehold::{
    Client, ClusterHandle,
    errors::AcquireError,
    events::ChangeKind,
    leases::Mode,
    time::{Clock as _, SystemClock},
};

use super::fixture::{Cluster, simulate_time, wait_until, with_timeout};

#[tokio::test]
async fn writer_waits_for_all_readers_and_later_readers_wait_for_the_writer() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let shared_lease = |n: usize| cluster.agents[n].lease("db").mode(Mode::Shared);
    let first = shared_lease(0).acquire().await.unwrap();
    let second = shared_lease(1).acquire().await.unwrap();
    assert!(first.check().is_ok() && second.check().is_ok() && first.token() < second.token());
    let held = cluster.agents[2].try_acquire("db").await.unwrap_err();
    let AcquireError::Held { holder, .. } = &held else { panic!("{held}") };
    assert_eq!((holder.mode, holder.holders, holder.token), (Mode::Shared, 2, first.token()));
    let writing = tokio::spawn(cluster.agents[2].lease("db").acquire());
    wait_until("the writer in the queue", || cluster.agents[0].status().waiters == 1).await;
    // A later reader must not overtake the writer, not even with `try_acquire`.
    assert!(matches!(shared_lease(0).try_acquire().await, Err(AcquireError::Held { .. })));
    let late = tokio::spawn(shared_lease(0).acquire());
    wait_until("the late reader in the queue", || cluster.agents[0].status().waiters == 2).await;
    let report = cluster.agents[1].inspect("db").await.unwrap();
    let waiters: Vec<_> = report.waiters.iter().map(|w| (w.position, w.agent.as_str(), w.mode)).collect();
    assert_eq!(waiters, [(1, "agent-2", Mode::Exclusive), (2, "agent-0", Mode::Shared)]);
    first.release().await.unwrap();
    assert!(!writing.is_finished());
    second.release().await.unwrap();
    let writer = with_timeout("the writer's grant", writing).await.unwrap().unwrap();
    assert!(writer.check().is_ok() && !late.is_finished());
    writer.release().await.unwrap();
    with_timeout("the late reader's grant", late).await.unwrap().unwrap().release().await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test]
async fn permit_of_a_dead_holder_is_granted_again() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let permit = |n: usize| cluster.agents[n].lease("pool").mode(Mode::Permits { of: 2 });
    let other = permit(0).acquire().await.unwrap();
    let dead = permit(1).ttl(Duration::from_millis(500)).without_renewal().acquire().await.unwrap();
    // A dead holder neither renews nor releases its lease.
    std::mem::forget(dead);
    let next = with_timeout("the permit", permit(2).acquire()).await.unwrap();
    assert!(other.check().is_ok() && next.check().is_ok());
    let no_permits = cluster.agents[0].lease("x").mode(Mode::Permits { of: 0 }).acquire().await;
    assert!(matches!(no_permits, Err(AcquireError::InvalidMode { .. })));
    drop((other, next));
    cluster.stop_all().await;
}

#[tokio::test]
async fn lock_delay_keeps_everybody_out_after_an_expiry() {
    const TTL: Duration = Duration::from_millis(500);
    const DELAY: Duration = Duration::from_secs(1);
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let lease = |n: usize| cluster.agents[n].lease("x").ttl(TTL).lock_delay(DELAY);
    // A release starts no lock delay.
    lease(0).acquire().await.unwrap().release().await.unwrap();
    let dead = lease(0).without_renewal().acquire().await.unwrap();
    let mut watch = cluster.agents[1].watch("x").await.unwrap();
    std::mem::forget(dead);
    let started_at = loop {
        if let ChangeKind::LockDelayStarted { agent, delay, .. } =
            with_timeout("the start of the lock delay", watch.next()).await.unwrap().kind
        {
            assert_eq!((agent.as_str(), delay), ("agent-0", DELAY));
            break SystemClock.now();
        }
    };
    let refused = cluster.agents[1].try_acquire("x").await.unwrap_err();
    assert!(
        matches!(&refused, AcquireError::InLockDelay { agent, .. } if agent.as_str() == "agent-0"),
        "{refused}"
    );
    let report = cluster.agents[2].inspect("x").await.unwrap();
    assert!(report.holders.is_empty() && report.lock_delay.is_some());
    let next = with_timeout("the end of the lock delay", lease(1).acquire()).await.unwrap();
    let waited = SystemClock.now().since(started_at);
    assert!(waited >= DELAY, "{waited:?}");
    next.release().await.unwrap();
    // The last holder has to wait, too.
    std::mem::forget(lease(2).lock_delay(Duration::from_hours(1)).without_renewal().acquire().await.unwrap());
    let again = with_timeout("the lock delay", async {
        loop {
            match cluster.agents[0].try_acquire("x").await {
                Err(AcquireError::InLockDelay { .. }) => return cluster.agents[2].try_acquire("x").await,
                Err(AcquireError::Held { .. }) => tokio::time::sleep(TTL / 10).await,
                other => panic!("{other:?}"),
            }
        }
    });
    std::assert_matches!(again.await, Err(AcquireError::InLockDelay { .. }));
    let shared = cluster.agents[0].lease("x").mode(Mode::Shared).lock_delay(DELAY).acquire().await;
    assert!(matches!(shared, Err(AcquireError::InvalidLockDelay { .. })));
    cluster.stop_all().await;
}

/// Agents and clients use the same methods. A change of leader makes no difference.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_runs_once_in_its_slot_on_one_of_many_hosts() {
    const HOUR: Duration = Duration::from_secs(60 * 60);
    let mut cluster = Cluster::start_durable(3).await;
    let client = Client::builder("client").agents(cluster.addresses.clone()).connect().await.unwrap();
    let cron = &crate::schedule::daily_from_now();
    let hosts = cluster.agents.iter().map(|agent| &**agent).chain([&*client]);
    let runs = hosts.map(async |host: &ClusterHandle| {
        match host.lease("nightly").cron(cron).timezone("UTC").acquire().await {
            Ok(lease) => {
                assert_eq!(lease.slot().unwrap().strftime("%S %M %H * * *").to_string(), *cron);
                let token = lease.token();
                lease.release_with_exit_code(3).await.unwrap();
                Some(token)
            }
            Err(AcquireError::AlreadyRan { .. }) => None,
            Err(error) => panic!("{error}"),
        }
    });
    let tokens: Vec<_> = futures_util::future::join_all(runs).await.into_iter().flatten().collect();
    assert_eq!(tokens.len(), 1);

    let leader = cluster.leader().await;
    cluster.agents.remove(leader).shutdown().await;
    let refused = client.lease("nightly").cron(cron).timezone("UTC").acquire().await.unwrap_err();
    let AcquireError::AlreadyRan { run, .. } = refused else { panic!("{refused}") };
    assert_eq!((run.token, run.exit_code, run.period), (tokens[0], Some(3), 24 * HOUR));
    assert_eq!(client.inspect("nightly").await.unwrap().last_run, Some(*run));
    // A run also fails if its lease is dropped.
    let again = |host: &ClusterHandle| host.lease("nightly").cron(cron).timezone("UTC").retry_failed();
    drop(again(&client).acquire().await.unwrap());
    again(&cluster.agents[0]).acquire().await.unwrap().release().await.unwrap();
    let refused = again(&client).try_acquire().await.unwrap_err();
    assert!(
        matches!(&refused, AcquireError::AlreadyRan { run, .. } if run.exit_code == Some(0)),
        "{refused}"
    );
    for request in [
        client.lease("x").cron("0 2"),
        client.lease("x").timezone("UTC"),
        client.lease("x").cron(cron).timezone("UTC").mode(Mode::Shared),
    ] {
        assert!(matches!(request.acquire().await, Err(AcquireError::InvalidSchedule(_))));
    }
    client.close().await;
    cluster.stop_all().await;
}
