//! Leases, waiters and watches in a healthy cluster.

use std::{sync::Arc, time::Duration};

use leasehold::{
    Token,
    errors::{AcquireError, LossReason, RenewError},
    events::{ChangeKind, Watch},
    leases::Released,
    limits,
};

use super::fixture::{Cluster, simulate_time, wait_until, with_timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_agents_see_the_holder_of_each_grant() {
    let mut cluster = Cluster::start_durable(3).await;
    let mut last = None;
    for round in 0..6 {
        let agent = &cluster.agents[round % 3];
        let lease = agent.lease("orders.db").ttl(limits::leases::TTL_MAX).acquire().await.unwrap();
        lease.check().unwrap();
        assert!(last < Some(lease.token()), "tokens increase (L2)");
        last = Some(lease.token());
        for other in &cluster.agents {
            let holder = other.holder("orders.db").await.unwrap().unwrap();
            assert_eq!((holder.token, holder.agent.as_str()), (lease.token(), agent.status().agent.as_str()));
            let held = other.try_acquire("orders.db").await.unwrap_err();
            assert!(
                matches!(&held, AcquireError::Held { holder, .. } if holder.token == lease.token()),
                "{held}"
            );
        }
        assert_eq!(lease.release().await.unwrap(), Released::Released);
    }
    assert_eq!(cluster.agents[0].holder("orders.db").await.unwrap(), None);
    cluster.stop_all().await;
}

#[tokio::test]
async fn waiters_are_granted_the_lease_in_order_of_arrival() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let held = cluster.agents[0].acquire("x").await.unwrap();
    let mut waiting = Vec::new();
    for n in 0..6_u64 {
        let agent = cluster.agents[usize::try_from(n).unwrap() % 3].clone();
        waiting.push(tokio::spawn(async move { agent.lease("x").acquire().await.unwrap() }));
        cluster.wait_for_waiters(0, "x", n + 1).await;
    }
    drop(held);
    for task in waiting {
        // Each waiter is granted the lease only after the one before has released it.
        let lease = with_timeout("the next waiter's grant", task).await.unwrap();
        lease.check().unwrap();
        lease.release().await.unwrap();
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn on_wait_reports_each_position_in_the_queue_once() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let held = cluster.agents[0].acquire("x").await.unwrap();
    let first = tokio::spawn(cluster.agents[1].lease("x").acquire());
    cluster.wait_for_waiters(0, "x", 1).await;
    let (sender, mut positions) = tokio::sync::mpsc::unbounded_channel();
    let on_wait = move |position| sender.send(position).unwrap_or_default();
    let second = tokio::spawn(cluster.agents[2].lease("x").on_wait(on_wait).acquire());
    assert_eq!(with_timeout("the first position", positions.recv()).await, Some(2));
    drop(held);
    let first = with_timeout("the first waiter's grant", first).await.unwrap().unwrap();
    assert_eq!(with_timeout("the next position", positions.recv()).await, Some(1));
    drop(first);
    drop(with_timeout("the second waiter's grant", second).await.unwrap().unwrap());
    assert_eq!(positions.recv().await, None, "a position was reported twice");

    let (sender, mut positions) = tokio::sync::mpsc::unbounded_channel();
    let free = cluster.agents[0]
        .lease("y")
        .on_wait(move |position| sender.send(position).unwrap_or_default())
        .acquire()
        .await
        .unwrap();
    assert_eq!(positions.recv().await, None, "a request that doesn't wait has no position");
    drop(free);
    cluster.stop_all().await;
}

#[tokio::test]
async fn renewals_keep_a_lease_and_write_no_log_entry() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let follower = cluster.followers().await[0];
    let lease = cluster.agents[follower].lease("x").ttl(Duration::from_secs(1)).acquire().await.unwrap();
    wait_until("all replicas to apply the same index", || {
        let applied: Vec<_> = cluster.agents.iter().map(|agent| agent.status().applied).collect();
        applied.iter().all(|index| *index == applied[0])
    })
    .await;
    let before = cluster.agents[follower].status().applied;
    // Three times the ttl.
    tokio::time::sleep(Duration::from_secs(3)).await;
    lease.check().unwrap();
    for _ in 0..10 {
        lease.renew().await.unwrap();
    }
    assert_eq!(cluster.agents[follower].status().applied, before, "renewals must not write log entries");
    lease.release().await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test]
async fn lease_without_renewal_expires_and_goes_to_the_next_waiter() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let ttl = Duration::from_secs(1);
    let lease = cluster.agents[0].lease("x").ttl(ttl).without_renewal().acquire().await.unwrap();
    let waiter = async {
        let next = cluster.agents[1].acquire("x").await.unwrap();
        assert!(lease.check().is_err(), "the waiter got the lease before the holder lost it (L5)");
        next
    };
    let (lost, next) =
        tokio::join!(with_timeout("the loss", lease.lost()), with_timeout("the grant", waiter));
    assert_eq!(lost.reason, LossReason::RenewalTimeout { ttl });
    assert_eq!(lease.check().unwrap_err(), lost, "the reason must stay the same (L10)");
    assert!(next.token() > lease.token());
    assert!(matches!(lease.renew().await, Err(RenewError::Lost(_))));
    assert!(matches!(lease.release().await.unwrap(), Released::WasLost(_)), "a lost lease can be released");
    next.check().unwrap();
    cluster.stop_all().await;
}

#[tokio::test]
async fn guarded_future_is_dropped_when_the_lease_is_lost() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(1).await;
    let lease = cluster.agents[0]
        .lease("x")
        .ttl(Duration::from_millis(500))
        .without_renewal()
        .acquire()
        .await
        .unwrap();
    assert_eq!(lease.guard(async { 7 }).await, Ok(7));
    let marker = Arc::new(());
    let in_future = marker.clone();
    let endless = async move {
        let _in_future = in_future;
        std::future::pending::<()>().await;
    };
    assert!(with_timeout("the loss", lease.guard(endless)).await.is_err());
    assert_eq!(Arc::strong_count(&marker), 1, "the future was not dropped");
    assert!(lease.guard(async { 7 }).await.is_err(), "a lost lease must not start a future");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_dropped_on_a_thread_without_a_runtime_is_released() {
    let mut cluster = Cluster::start_in_real_time(3).await;
    let lease = cluster.agents[1].lease("x").ttl(limits::leases::TTL_MAX).acquire().await.unwrap();

    std::thread::spawn(move || drop(lease)).join().unwrap();
    let next = with_timeout("the free name", cluster.agents[0].acquire("x")).await.unwrap();
    drop(next);
    cluster.stop_all().await;
}

#[tokio::test]
async fn waiter_leaves_the_queue_when_it_is_dropped_or_times_out() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let held = cluster.agents[0].acquire("x").await.unwrap();
    let waiting = tokio::spawn({
        let agent = cluster.agents[1].clone();
        async move { agent.acquire("x").await }
    });
    cluster.wait_for_waiters(0, "x", 1).await;
    waiting.abort();
    cluster.wait_for_waiters(0, "x", 0).await;

    let late = cluster.agents[2].lease("x").wait_at_most(Duration::from_millis(100)).acquire().await;
    assert!(matches!(late, Err(AcquireError::TimedOut { .. })), "{late:?}");
    cluster.wait_for_waiters(0, "x", 0).await;

    // Without time to wait, the call fails at once only if the name is held.
    let request = |name| cluster.agents[2].lease(name).wait_at_most(Duration::ZERO);
    for refused in [request("x").acquire().await, request("x").try_acquire().await] {
        assert!(matches!(refused, Err(AcquireError::Held { .. })), "{refused:?}");
    }
    request("free").acquire().await.unwrap().release().await.unwrap();
    let _ = request("free").try_acquire().await.unwrap();
    held.check().unwrap();
    cluster.stop_all().await;
}

/// `acquire` is cancel-safe.
#[tokio::test]
async fn acquire_dropped_after_any_poll_leaves_no_lease_and_no_waiter() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    // Each message gets one step further between two polls.
    let step = Duration::from_millis(1);
    cluster.delay_all(&[], step);
    for polls in 1..24 {
        for held in [false, true] {
            let name = format!("x-{polls}-{held}");
            let holder = if held { Some(cluster.agents[0].acquire(&name).await.unwrap()) } else { None };
            let mut acquiring =
                Box::pin(cluster.agents[polls % 3].lease(&name).ttl(limits::leases::TTL_MAX).acquire());
            for _ in 0..polls {
                let poll = std::future::poll_fn(|cx| std::task::Poll::Ready(acquiring.as_mut().poll(cx)));
                if poll.await.is_ready() {
                    break;
                }
                tokio::time::sleep(step).await;
            }
            drop(acquiring);
            drop(holder);
            // The ttl is a day, so the name is free only if the dropped request was cancelled.
            let lease = with_timeout("the free name", cluster.agents[1].acquire(&name)).await.unwrap();
            lease.release().await.unwrap();
        }
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn watch_reports_every_change_in_order() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let mut watch = cluster.agents[2].watch("x").await.unwrap();
    let mut tokens = Vec::new();
    for round in 0..5 {
        let lease = cluster.agents[round % 2].acquire("x").await.unwrap();
        cluster.agents[0].acquire("y").await.unwrap().release().await.unwrap();
        tokens.push(lease.token());
        lease.release().await.unwrap();
    }
    let mut last_index = 0;
    for token in tokens {
        let granted = with_timeout("a grant", watch.next()).await.unwrap();
        assert!(matches!(granted.kind, ChangeKind::Granted { token: t, .. } if t == token), "{granted:?}");
        let ended = with_timeout("the end of a lease", watch.next()).await.unwrap();
        assert!(matches!(ended.kind, ChangeKind::Ended { token: t, .. } if t == token), "{ended:?}");
        assert!(last_index < granted.index && granted.index < ended.index);
        last_index = ended.index;
    }
    cluster.stop_all().await;
}

/// The next `count` grants and ends of leases that a watch reports, with their log index and token.
async fn next_grants_and_ends(watch: &mut Watch, count: usize) -> Vec<(u64, &'static str, Token)> {
    let mut changes = Vec::new();
    while changes.len() < count {
        let change = with_timeout("a change", watch.next()).await.unwrap();
        match change.kind {
            ChangeKind::Granted { token, .. } => changes.push((change.index, "granted", token)),
            ChangeKind::Ended { token, .. } => changes.push((change.index, "ended", token)),
            _ => {}
        }
    }
    changes
}

#[tokio::test]
async fn watch_continues_from_any_index_at_any_agent() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let (mut whole, mut names) = (cluster.agents[0].watch_prefix("w/").await.unwrap(), Vec::new());
    for round in 0..6 {
        let name = if round % 3 == 2 { "other".to_owned() } else { format!("w/{round}") };
        cluster.agents[round % 3].acquire(&name).await.unwrap().release().await.unwrap();
        names.push(name);
    }
    let all = next_grants_and_ends(&mut whole, 8).await;
    assert!(all.is_sorted(), "{all:?}");
    for (at, (index, ..)) in all.iter().enumerate() {
        let mut rest = cluster.agents[at % 3].watch_prefix("w/").await.unwrap().since(*index);
        assert_eq!(next_grants_and_ends(&mut rest, all.len() - at - 1).await, all[at + 1..]);
    }
    let mut one = cluster.agents[1].watch("w/1").await.unwrap().since(0);
    assert_eq!(next_grants_and_ends(&mut one, 2).await, all[2..4]);
    // A watch that starts at a later index than its agent has applied waits for new changes.
    let last = all[all.len() - 1].0;
    let mut ahead = cluster.agents[2].watch_prefix("w/").await.unwrap().since(last + 1);
    for round in 0..2 {
        cluster.agents[0].acquire(&format!("w/{round}")).await.unwrap().release().await.unwrap();
    }
    let first = next_grants_and_ends(&mut ahead, 1).await[0];
    assert!(first.0 > last + 1, "{first:?} after {last}");
    cluster.stop_all().await;
}

#[tokio::test]
async fn many_watchers_of_one_prefix_get_all_changes_in_few_answers() {
    const PAIRS: usize = 40;
    simulate_time();
    let mut cluster = Cluster::start_in_process(1).await;
    let agent = &cluster.agents[0];

    // Each reader returns its changes, and the simulated times at which it has got some.
    let mut readers = Vec::new();
    for prefix in ["w"].into_iter().chain(["w/"; 500]) {
        let mut watch = agent.watch_prefix(prefix).await.unwrap();
        readers.push(tokio::spawn(async move {
            let (mut changes, mut times) = (Vec::new(), Vec::new());
            for _ in 0..2 * PAIRS {
                changes.extend(next_grants_and_ends(&mut watch, 1).await);
                times.push(tokio::time::Instant::now());
            }
            times.dedup();
            (changes, times)
        }));
    }

    tokio::time::sleep(Duration::from_millis(200)).await;
    for _ in 0..PAIRS {
        agent.acquire("w/x").await.unwrap().release().await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    let read = futures_util::future::try_join_all(readers).await.unwrap();
    let ((all, lone_times), crowd) = read.split_first().unwrap();
    assert!(lone_times.len() >= PAIRS, "the lone watcher has got {} answers", lone_times.len());
    for (changes, times) in crowd {
        assert_eq!(changes, all);
        assert_eq!(times[0], lone_times[0], "the first change after a quiet time is late");
        assert!(times.len() < PAIRS / 2, "{} answers", times.len());
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn watch_that_lags_gets_the_current_leases() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(1).await;
    let agent = &cluster.agents[0];
    let held = agent.lease("b").metadata("mine").acquire().await.unwrap();
    let also_held = agent.acquire("c").await.unwrap();
    let mut watch = agent.watch("b").await.unwrap();
    // Each pair of acquire and release causes two changes.
    let pairs = limits::events::WATCH_BACKLOG_MAX / 2 + 64;
    let tasks = (0..64).map(|task| async move {
        for _ in 0..pairs / 64 {
            agent.acquire(&format!("a/{task}")).await.unwrap().release().await.unwrap();
        }
    });
    with_timeout("all acquires and releases", futures_util::future::join_all(tasks)).await;
    let change = with_timeout("the report of the lag", watch.next()).await.unwrap();
    let ChangeKind::CurrentLeases { leases: current, complete: true, lagged: true } = change.kind else {
        panic!("{change:?}")
    };
    let [(name, holder)] = current.as_slice() else { panic!("{current:?}") };
    assert_eq!((name.as_str(), holder.token, &holder.metadata[..]), ("b", held.token(), &b"mine"[..]));
    // The next changes follow without a gap.
    let token = held.token();
    held.release().await.unwrap();
    let ended = with_timeout("the end of the lease", watch.next()).await.unwrap();
    assert!(matches!(ended.kind, ChangeKind::Ended { token: t, .. } if t == token), "{ended:?}");
    assert!(ended.index > change.index);
    let mut all = agent.watch_prefix("").await.unwrap().since(1);
    let lagged = with_timeout("the report of the lag", all.next()).await.unwrap().kind;
    let ChangeKind::CurrentLeases { leases: current, complete: true, lagged: true } = lagged else {
        panic!("{lagged:?}")
    };
    assert_eq!(current.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["c"]);
    drop(also_held);
    cluster.stop_all().await;
}

#[tokio::test]
async fn invalid_requests_are_refused_without_a_log_entry() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(1).await;
    let agent = &cluster.agents[0];
    let before = agent.status().applied;
    let too_short = agent.lease("x").ttl(Duration::ZERO).acquire().await.unwrap_err();
    assert!(too_short.to_string().contains("0ns"), "{too_short}");
    let long_name = "x".repeat(limits::leases::NAME_BYTES_MAX + 1);
    assert!(matches!(agent.acquire(&long_name).await, Err(AcquireError::Name(_))));
    let metadata = vec![0; limits::leases::METADATA_BYTES_MAX + 1];
    let too_much = agent.lease("x").metadata(metadata).acquire().await;
    assert!(matches!(too_much, Err(AcquireError::Metadata { .. })));
    assert_eq!(agent.status().applied, before);
    let metadata = vec![7; limits::leases::METADATA_BYTES_MAX];
    let lease = agent.lease("x").metadata(metadata.clone()).acquire().await.unwrap();
    assert_eq!(agent.holder("x").await.unwrap().unwrap().metadata, metadata);
    drop(lease);
    cluster.stop_all().await;
}

#[tokio::test]
async fn leases_are_listed_in_pages() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(1).await;
    let mut held = Vec::new();
    for n in 0..7 {
        held.push(cluster.agents[0].acquire(&format!("a/{n}")).await.unwrap());
    }
    held.push(cluster.agents[0].acquire("b").await.unwrap());
    let (mut after, mut names) = (None, Vec::new());
    loop {
        let (page, more) = cluster.agents[0]
            .leases("a/", after.as_ref().map(|(name, token)| (name, *token)), 3)
            .await
            .unwrap();
        names.extend(page.iter().map(|(name, _)| name.to_string()));
        after = page.last().map(|(name, held)| (name.clone(), held.token));
        if !more {
            break;
        }
    }
    assert_eq!(names, ["a/0", "a/1", "a/2", "a/3", "a/4", "a/5", "a/6"]);
    cluster.stop_all().await;
}

#[tokio::test]
async fn cluster_of_one_agent_expires_leases() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(1).await;
    let agent = &cluster.agents[0];
    let lease = agent.lease("x").ttl(Duration::from_millis(500)).without_renewal().acquire().await.unwrap();
    let next = with_timeout("the next grant", agent.lease("x").acquire()).await.unwrap();
    assert!(lease.check().is_err() && next.check().is_ok());
    drop(next);
    cluster.stop_all().await;
}
