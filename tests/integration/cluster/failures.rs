//! Leases and waiters when the network or an agent fails.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use leasehold::{
    Fence, Lease,
    errors::{AcquireError, FenceError, LossReason},
    members::MemberRole,
};

use super::fixture::{Cluster, simulate_time, wait_until, with_timeout};

/// The holder measures the ttl with its own clock (L5).
#[tokio::test]
async fn isolated_holder_loses_its_lease_before_the_next_grant() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    for holder in [cluster.leader().await, cluster.followers().await[0]] {
        let others: Vec<usize> = (0..3).filter(|n| *n != holder).collect();
        let lease = cluster.agents[holder].acquire("x").await.unwrap();
        let fence = Fence::in_memory();
        fence.admit(lease.token()).unwrap();
        cluster.isolate(holder);
        let next = async {
            let next = cluster.agents[others[0]].acquire("x").await.unwrap();
            assert!(lease.check().is_err(), "the next agent got the lease before the old holder lost it");
            next
        };
        let (lost, next) =
            tokio::join!(with_timeout("the loss", lease.lost()), with_timeout("the next grant", next));
        assert!(matches!(lost.reason, LossReason::RenewalTimeout { .. }), "{lost}");
        assert!(next.token() > lease.token());
        fence.admit(next.token()).unwrap();
        assert!(matches!(fence.admit(lease.token()), Err(FenceError::Stale { .. })));
        cluster.rejoin(holder);

        wait_until("the replica to catch up", || {
            let present = cluster.agents[holder].holder_local("x").unwrap();
            present.is_some_and(|present| present.token == next.token())
        })
        .await;
        next.release().await.unwrap();
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn leases_and_waiters_survive_a_leader_change() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let leader = cluster.leader().await;
    let followers = cluster.followers().await;
    let lease = cluster.agents[followers[0]].acquire("x").await.unwrap();
    let waiting = tokio::spawn({
        let agent = cluster.agents[followers[1]].clone();
        async move { agent.acquire("x").await.unwrap() }
    });
    cluster.wait_for_waiters(followers[0], "x", 1).await;
    cluster.isolate(leader);
    let new_leader = cluster.leader_among(&followers).await;
    assert_ne!(new_leader, leader);
    // Longer than the ttl, so the new leader must have accepted renewals of the lease and of the waiter.
    tokio::time::sleep(cluster.timing.ttl * 3 / 2).await;
    lease.check().unwrap();
    assert!(!waiting.is_finished());
    lease.release().await.unwrap();
    let next = with_timeout("the waiter's grant", waiting).await.unwrap();
    next.check().unwrap();
    cluster.rejoin(leader);
    cluster.stop_all().await;
}

/// This needs pre-vote.
#[tokio::test]
async fn returning_member_does_not_depose_the_leader() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let leader = cluster.leader().await;
    let isolated = cluster.followers().await[0];
    let term = cluster.agents[leader].status().term;
    cluster.isolate(isolated);
    // Without pre-vote, the member would increase its term after each election timeout.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.rejoin(isolated);
    let lease = cluster.agents[leader].acquire("x").await.unwrap();
    wait_until("the returning member to catch up", || {
        cluster.agents[isolated].holder_local("x").unwrap().is_some()
    })
    .await;
    let status = cluster.agents[leader].status();
    assert_eq!((status.term, status.role), (term, MemberRole::Leader));
    drop(lease);
    cluster.stop_all().await;
}

/// Each waiter also gets a valid lease, unlike in etcd issue 9921.
#[tokio::test]
async fn queue_keeps_its_order_after_a_leader_change() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(5).await;
    let leader = cluster.leader().await;
    let others = cluster.followers().await;
    let held = cluster.agents[others[0]].acquire("x").await.unwrap();
    let mut waiting = Vec::new();
    for n in 0..4_u64 {
        let agent = cluster.agents[others[usize::try_from(n).unwrap() % 4]].clone();
        waiting.push(tokio::spawn(async move { agent.lease("x").acquire().await.unwrap() }));
        cluster.wait_for_waiters(others[0], "x", n + 1).await;
    }
    cluster.isolate(leader);
    cluster.leader_among(&others).await;
    held.release().await.unwrap();
    for task in waiting {
        let lease = with_timeout("the next waiter's grant", task).await.unwrap();
        lease.check().unwrap();
        lease.release().await.unwrap();
    }
    cluster.rejoin(leader);
    cluster.stop_all().await;
}

#[tokio::test]
async fn unreachable_waiter_leaves_the_queue_until_it_returns() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let (leader, followers) = (cluster.leader().await, cluster.followers().await);
    let held = cluster.agents[leader].acquire("x").await.unwrap();
    let waiting = tokio::spawn({
        let agent = cluster.agents[followers[0]].clone();
        async move { agent.acquire("x").await }
    });
    cluster.wait_for_waiters(leader, "x", 1).await;
    cluster.isolate(followers[0]);
    cluster.wait_for_waiters(leader, "x", 0).await;
    held.check().unwrap();
    // The waiter joins the queue again without a new call.
    cluster.rejoin(followers[0]);
    cluster.wait_for_waiters(leader, "x", 1).await;
    held.release().await.unwrap();
    let _ = with_timeout("the waiter's grant", waiting).await.unwrap().unwrap();
    cluster.stop_all().await;
}

#[tokio::test]
async fn agent_without_a_quorum_gets_no_lease() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let isolated = cluster.followers().await[0];
    cluster.isolate(isolated);
    let refused = cluster.agents[isolated]
        .lease("x")
        .wait_at_most(Duration::from_secs(2))
        .try_acquire()
        .await
        .unwrap_err();
    assert!(matches!(refused, AcquireError::Unavailable { .. } | AcquireError::Unknown { .. }), "{refused}");
    assert!(cluster.agents[isolated].holder_local("x").unwrap().is_none());
    cluster.rejoin(isolated);
    // The failed request may still be committed, but the agent cancels it. So the name is free.
    let lease =
        with_timeout("the free name", cluster.agents[cluster.leader().await].acquire("x")).await.unwrap();
    drop(lease);
    cluster.stop_all().await;
}

/// With lost and late messages and leader changes, at most one lease of a name is valid at any time (L1), and tokens
/// increase (L2).
#[tokio::test]
async fn network_faults_never_cause_two_holders() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let names = cluster.addresses.clone();
    for from in &names {
        for to in names.iter().filter(|to| *to != from) {
            cluster.network().delay(from, to, Duration::from_millis(3));
            cluster.network().lose(from, to, 0.03);
        }
    }
    let done = Arc::new(AtomicBool::new(false));
    let last_token = Arc::new(AtomicU64::new(0));
    let grants = Arc::new(AtomicU64::new(0));
    let held_leases: Arc<Mutex<Vec<Arc<Lease>>>> = Arc::default();
    let mut tasks = Vec::new();
    for n in 0..9 {
        let agent = cluster.agents[n % 3].clone();
        let (done, last_token, grants, held_leases) =
            (done.clone(), last_token.clone(), grants.clone(), held_leases.clone());
        tasks.push(tokio::spawn(async move {
            while !done.load(Ordering::Relaxed) {
                let request = agent.lease("x").ttl(Duration::from_millis(600));
                let Ok(lease) = request.wait_at_most(Duration::from_secs(5)).acquire().await else {
                    continue;
                };
                let lease = Arc::new(lease);
                {
                    let mut held_leases = held_leases.lock().unwrap();
                    for other in held_leases.iter() {
                        // A valid lease has been valid since it was granted. So if this lease is valid after the
                        // check of the other one, both were valid at the time of that check.
                        let (other_is_valid, this_is_valid) = (other.check().is_ok(), lease.check().is_ok());
                        assert!(!(other_is_valid && this_is_valid), "two holders: {other:?} and {lease:?}");
                    }
                    if lease.check().is_ok() {
                        let before = last_token.swap(lease.token().get(), Ordering::SeqCst);
                        assert!(before < lease.token().get(), "tokens must increase (L2)");
                    }
                    held_leases.retain(|other| other.check().is_ok());
                    held_leases.push(lease.clone());
                }
                grants.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(5)).await;
                held_leases.lock().unwrap().retain(|other| other.id() != lease.id());
                drop(lease);
            }
        }));
    }
    for round in 0..6 {
        let victim = if round % 2 == 0 { cluster.leader().await } else { round % 3 };
        cluster.isolate(victim);
        tokio::time::sleep(Duration::from_millis(700)).await;
        cluster.rejoin(victim);
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    done.store(true, Ordering::Relaxed);
    for task in tasks {
        with_timeout("a task to end", task).await.unwrap();
    }
    let grants = grants.load(Ordering::Relaxed);
    assert!(grants > 20, "{grants} grants are too few for this test");
    cluster.stop_all().await;
}

#[tokio::test]
async fn shutdown_sends_releases_and_transfers_leadership() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let leader = cluster.leader().await;
    let followers = cluster.followers().await;
    let lease =
        cluster.agents[leader].lease("x").ttl(leasehold::limits::leases::TTL_MAX).acquire().await.unwrap();
    let waiting = tokio::spawn({
        let agent = cluster.agents[followers[0]].clone();
        async move { agent.acquire("x").await.unwrap() }
    });
    cluster.wait_for_waiters(leader, "x", 1).await;
    let dropped =
        cluster.agents[leader].lease("z").ttl(leasehold::limits::leases::TTL_MAX).acquire().await.unwrap();
    drop(dropped);
    let ((), lost) = tokio::join!(cluster.agents[leader].shutdown(), async move { lease.lost().await });
    assert_eq!(lost.reason, LossReason::AgentStopped);
    let next = with_timeout("the waiter's grant", waiting).await.unwrap();
    next.check().unwrap();
    let stopped = cluster.agents[leader].acquire("y").await.unwrap_err();
    assert!(matches!(stopped, AcquireError::Stopped { .. }), "{stopped}");
    cluster.leader_among(&followers).await;
    let _ = with_timeout("the name of the dropped lease", cluster.agents[followers[1]].acquire("z"))
        .await
        .unwrap();
    drop(next);
    cluster.stop_all().await;
}

/// Without a leader, the waiter can't renew its place for more than twice its ttl. Later requests still queue behind
/// it.
#[tokio::test]
async fn waiter_keeps_its_position_when_the_quorum_is_lost_for_a_while() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let held = cluster.agents[0].lease("x").ttl(Duration::from_secs(20)).acquire().await.unwrap();
    let first = tokio::spawn({
        let agent = cluster.agents[1].clone();
        async move { agent.lease("x").ttl(Duration::from_secs(1)).acquire().await.unwrap() }
    });
    cluster.wait_for_waiters(0, "x", 1).await;
    (0..3).for_each(|n| cluster.isolate(n));
    // More than twice the waiter's ttl.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    (0..3).for_each(|n| cluster.rejoin(n));
    let second = tokio::spawn({
        let agent = cluster.agents[2].clone();
        async move { agent.acquire("x").await.unwrap() }
    });
    cluster.wait_for_waiters(0, "x", 2).await;
    // Longer than the first waiter's ttl since the new leader started, so the waiter must have renewed its place.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    held.release().await.unwrap();
    let first = with_timeout("the first waiter's grant", first).await.unwrap();
    assert!(!second.is_finished());
    first.release().await.unwrap();
    with_timeout("the second waiter's grant", second).await.unwrap().release().await.unwrap();
    cluster.stop_all().await;
}
