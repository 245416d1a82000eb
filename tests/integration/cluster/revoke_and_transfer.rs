//! Leases that another agent revokes or transfers, and leases that their holder transfers.

use std::time::Duration;

use leasehold::{
    errors::{LossReason, RevokeError, TransferError},
    events::{ChangeKind, EndReason},
    leases::{Mode, TransferTo},
    limits,
    members::AgentName,
    write_leases::{RaftLease, WriteLeaseProvider as _},
};

use super::fixture::{Cluster, simulate_time, wait_until, with_timeout};

#[tokio::test]
async fn revoked_holder_learns_the_reason_and_the_next_waiter_gets_the_lease() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let lease = cluster.agents[0].acquire("x").await.unwrap();
    let next = tokio::spawn(cluster.agents[1].lease("x").acquire());
    wait_until("a waiter", || cluster.agents[2].status().waiters == 1).await;
    let mut watch = cluster.agents[1].watch("x").await.unwrap();
    let revoked = cluster.agents[2].revoke("x", "maintenance").await.unwrap();
    assert_eq!(revoked.iter().map(|held| held.token).collect::<Vec<_>>(), [lease.token()]);
    let lost = with_timeout("the loss", lease.lost()).await;
    let by = AgentName::new("agent-2").unwrap();
    let reason = "maintenance".to_owned();
    assert_eq!(lost.reason, LossReason::Revoked { by: by.clone(), reason: reason.clone() });
    let next = with_timeout("the next waiter's grant", next).await.unwrap().unwrap();
    assert!(next.check().is_ok() && lease.check().is_err());
    let end_reason = with_timeout("the end of the lease", async {
        loop {
            if let ChangeKind::Ended { reason, .. } = watch.next().await.unwrap().kind {
                return reason;
            }
        }
    });
    let EndReason::Revoked(revocation) = end_reason.await else {
        panic!("the lease has ended for another reason")
    };
    assert_eq!((revocation.by, revocation.reason), (by, reason));
    next.release().await.unwrap();
    assert_eq!(cluster.agents[0].revoke("x", "no holder").await.unwrap(), []);
    let long = "r".repeat(leasehold::limits::leases::REASON_BYTES_MAX + 1);
    assert!(matches!(cluster.agents[0].revoke("x", &long).await, Err(RevokeError::Reason { .. })));
    cluster.stop_all().await;
}

/// The holder of a [`LeaseGuard`](leasehold::write_leases::LeaseGuard) relies on its expiry date and doesn't learn of the
/// revocation. So the next grant must wait until this date.
#[tokio::test]
async fn revoked_lease_guard_is_valid_until_its_expiry_date_or_its_release() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let provider = RaftLease::new(&cluster.agents[0], "x").unwrap().ttl(Duration::from_secs(2));
    let guard = provider.acquire().await.unwrap();
    let next = tokio::spawn(cluster.agents[1].lease("x").acquire());
    cluster.wait_for_waiters(0, "x", 1).await;
    cluster.agents[2].revoke("x", "maintenance").await.unwrap();
    let next = with_timeout("the next waiter's grant", next).await.unwrap().unwrap();
    let wall_clock = next.expires_at() - next.remaining();
    assert!(wall_clock >= guard.expires_at);
    assert!(provider.heartbeat(&guard).await.is_err());
    next.release().await.unwrap();

    let provider = provider.ttl(limits::leases::TTL_MAX);
    let guard = provider.acquire().await.unwrap();
    let next = tokio::spawn(cluster.agents[1].lease("x").acquire());
    cluster.wait_for_waiters(0, "x", 1).await;
    cluster.agents[2].revoke("x", "maintenance").await.unwrap();
    provider.release(guard).await.unwrap();
    let _ = with_timeout("the next waiter's grant", next).await.unwrap().unwrap();
    cluster.stop_all().await;
}

#[tokio::test]
async fn isolated_holder_of_a_revoked_lease_loses_it_before_the_next_grant() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let lease = cluster.agents[0].acquire("x").await.unwrap();
    let next = tokio::spawn(cluster.agents[1].lease("x").acquire());
    wait_until("a waiter", || cluster.agents[2].status().waiters == 1).await;
    cluster.network.as_ref().unwrap().isolate(&cluster.addresses[0]);
    let revoked = with_timeout("the revocation", async {
        loop {
            if let Ok(revoked) = cluster.agents[2].revoke("x", "now").await {
                return revoked;
            }
        }
    });
    assert_eq!(revoked.await.len(), 1);
    let next = with_timeout("the next waiter's grant", next).await.unwrap().unwrap();
    assert!(lease.check().is_err() && next.check().is_ok());
    cluster.network.as_ref().unwrap().rejoin(&cluster.addresses[0]);
    drop((lease, next));
    cluster.stop_all().await;
}

#[tokio::test]
async fn any_agent_can_transfer_a_lease_to_a_waiter() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let lease = cluster.agents[0].acquire("x").await.unwrap();
    let (one, two) = (AgentName::new("agent-1").unwrap(), AgentName::new("agent-2").unwrap());
    let refused = cluster.agents[1].transfer("x", &two, "deploy").await.unwrap_err();
    assert!(matches!(&refused, RevokeError::NoSuchWaiter { to, .. } if *to == two), "{refused}");
    lease.renew().await.unwrap();
    let first = tokio::spawn(cluster.agents[1].lease("x").acquire());
    wait_until("the first waiter", || cluster.agents[0].status().waiters == 1).await;
    let second = tokio::spawn(cluster.agents[2].lease("x").acquire());
    wait_until("the second waiter", || cluster.agents[0].status().waiters == 2).await;
    cluster.agents[1].transfer("x", &two, "deploy").await.unwrap();
    let second = with_timeout("the chosen waiter's grant", second).await.unwrap().unwrap();
    assert!(!first.is_finished());
    let lost = with_timeout("the loss", lease.lost()).await;
    let (by, reason) = (one.clone(), "deploy".to_owned());
    assert_eq!(lost.reason, LossReason::Transferred { to: two, by, reason });
    second.release().await.unwrap();
    with_timeout("the first waiter's grant", first).await.unwrap().unwrap().release().await.unwrap();
    // A name with several holders can't be transferred.
    let shared = [0, 1].map(|n| cluster.agents[n].lease("y").mode(Mode::Shared).acquire());
    let shared = futures_util::future::try_join_all(shared).await.unwrap();
    let refused = cluster.agents[0].transfer("y", &one, "deploy").await.unwrap_err();
    assert!(matches!(refused, RevokeError::SeveralHolders { holders: 2, .. }), "{refused}");
    assert_eq!(cluster.agents[2].revoke("y", "all of you").await.unwrap().len(), 2);
    for lease in &shared {
        with_timeout("the loss", lease.lost()).await;
    }
    cluster.stop_all().await;
}

/// One log entry ends the holder's lease and grants the waiter's, so no other agent can get the name in between.
/// Without such a waiter, the holder keeps its lease.
#[tokio::test]
async fn holder_can_transfer_its_lease_to_a_waiter_without_a_gap() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let two = AgentName::new("agent-2").unwrap();
    let lease = cluster.agents[0].acquire("x").await.unwrap();
    let (id, token) = (lease.id(), lease.token());
    let refused = lease.transfer(two.clone()).await.unwrap_err();
    let TransferError::NoSuchWaiter { to, lease, .. } = refused else { panic!("{refused}") };
    assert_eq!((to, lease.id(), lease.token()), (TransferTo::Agent(two.clone()), id, token));
    lease.check().unwrap();
    lease.renew().await.unwrap();

    let first = tokio::spawn(cluster.agents[1].lease("x").acquire());
    cluster.wait_for_waiters(0, "x", 1).await;
    let second = tokio::spawn(cluster.agents[2].lease("x").acquire());
    // The watch begins with the state of its own agent.
    cluster.wait_for_waiters(1, "x", 2).await;
    let mut watch = cluster.agents[1].watch("x").await.unwrap();
    let to = lease.transfer(two).await.unwrap().to.expect("the lease was lost before its transfer");
    assert_eq!(to.agent.as_str(), "agent-2");
    let second = with_timeout("the chosen waiter's grant", second).await.unwrap().unwrap();
    assert_eq!(second.token(), to.token);
    assert!(to.token > token && !first.is_finished());
    let ended = with_timeout("the end of the lease", watch.next()).await.unwrap();
    assert!(
        matches!(ended.kind, ChangeKind::Ended { reason: EndReason::Transferred, token: t, .. } if t == token)
    );
    let granted = with_timeout("the grant", watch.next()).await.unwrap();
    assert!(matches!(granted.kind, ChangeKind::Granted { token, .. } if token == second.token()));
    assert_eq!(ended.index, granted.index);

    let transferred = second.transfer_shared(TransferTo::First).await.unwrap();
    let to = transferred.to.expect("the lease was lost before its transfer");
    assert_eq!(second.check().unwrap_err().reason, LossReason::Released);
    let first = with_timeout("the first waiter's grant", first).await.unwrap().unwrap();
    assert_eq!((to.agent.as_str(), to.token), ("agent-1", first.token()));
    first.release().await.unwrap();
    cluster.stop_all().await;
}

/// If the future of a transfer is dropped and there is no waiter, the lease is released.
#[tokio::test]
async fn failed_or_dropped_transfer_leaves_no_lease() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let lease = cluster.agents[0].acquire("x").await.unwrap();
    cluster.agents[1].revoke("x", "now").await.unwrap();
    with_timeout("the loss", lease.lost()).await;
    let lost = lease.transfer(TransferTo::First).await.unwrap_err();
    assert!(
        matches!(&lost, TransferError::Lost(lost) if matches!(lost.reason, LossReason::Revoked { .. })),
        "{lost}"
    );

    for _ in 0..20 {
        let lease = cluster.agents[0].acquire("y").await.unwrap();
        // The first poll sends the request. If the response has already arrived, the returned lease is dropped with
        // it.
        drop(futures_util::FutureExt::now_or_never(lease.transfer(TransferTo::First)));
        with_timeout("the free name", cluster.agents[1].acquire("y")).await.unwrap().release().await.unwrap();
    }
    cluster.stop_all().await;
}
