//! The guards of an `Access`, for some kinds of [`WriteLease`]. `leasehold::conformance` tests what holds for all kinds.

use std::time::Duration;

use leasehold::{
    Agent, Error,
    errors::{AccessError, AcquireError, LossReason},
    write_leases::{Access, LocalLease, WriteGuard, WriteLease},
};

use super::faulty_provider::{Call, CallOutcome, FaultyProvider, new_access, with_timeout};
use crate::{
    cluster::fixture::simulate_time,
    write_lease_provider::{LOCAL_LEASES, TTL, start_two_writers},
};

async fn write_when_free(access: &Access) -> WriteGuard {
    with_timeout(access.write_when_free()).await.unwrap()
}

/// All users of this kind of lease in the process share one name.
#[tokio::test]
async fn local_write_lease_has_one_guard_in_the_process() {
    let _alone = LOCAL_LEASES.lock().await;
    simulate_time();
    let (a, b) = (Access::read_write(WriteLease::Local), Access::read_write(WriteLease::default()));
    let guard = a.write().await.unwrap();
    assert!(guard.token().is_some());
    with_timeout(b.write()).await.unwrap_err();
    with_timeout(guard.close()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn read_only_access_works_beside_a_writer_and_gives_no_guard() {
    let writer = new_access(&FaultyProvider::new());
    let guard = with_timeout(writer.write()).await.unwrap();
    let reader = Access::read_only();
    assert!(reader.is_read_only() && !writer.is_read_only());
    let error = reader.write().await.unwrap_err();
    assert!(matches!(error, Error::Access(AccessError::ReadOnly)), "{error}");
    reader.close().await.unwrap();
    with_timeout(guard.close()).await.unwrap();
}

/// The guard has the token of the agent's lease, and reports the agent's reason for the loss.
#[tokio::test]
async fn isolated_writer_loses_its_guard_before_the_next_grant() {
    simulate_time();
    let (cluster, a, b) = start_two_writers().await;
    let (a, b) = (Access::read_write(a).danger_unfenced(), Access::read_write(b).danger_unfenced());
    let old = with_timeout(a.write()).await.unwrap();
    cluster.isolate(0);
    old.check().unwrap();
    let new = write_when_free(&b).await;
    let lost = old.check().unwrap_err();
    assert_eq!(lost.reason, LossReason::RenewalTimeout { ttl: TTL });
    assert_eq!(lost, old.lost().await);
    assert_eq!((lost.lease.as_str(), lost.token), ("WriteLease::Raft { name: graph.db }", old.token()));
    assert!(new.token() > old.token());
}

#[tokio::test(start_paused = true)]
async fn writer_with_an_unreachable_provider_loses_its_guard_before_the_next_grant() {
    let setup = FaultyProvider::with_ttl(TTL);
    let (a, b) = (new_access(&setup), new_access(&setup));
    let old = with_timeout(a.write()).await.unwrap();
    setup.set_heartbeat(CallOutcome::Failure);
    let new = write_when_free(&b).await;
    let lost = old.check().unwrap_err();
    assert!(matches!(lost.reason, LossReason::RenewalTimeout { .. }), "{lost}");
    new.check().unwrap();
}

/// The access reads the remaining time from the expiry date when the response arrives, but counts it from before the
/// request. This is shorter than necessary, and always safe.
#[tokio::test(start_paused = true)]
async fn time_of_a_slow_acquire_is_subtracted_from_the_ttl() {
    let setup = FaultyProvider::with_ttl(TTL);
    let delay = Duration::from_millis(600);
    setup.set_acquire(CallOutcome::DelayThenSuccess(delay));
    let guard = new_access(&setup).write().await.unwrap();
    assert!(guard.remaining() <= TTL - delay, "{:?}", guard.remaining());
    // A fast heartbeat doesn't make the ttl longer again.
    setup.set_heartbeat(CallOutcome::SuccessThenDelay(Duration::ZERO));
    setup.wait_for_calls(Call::HeartbeatDone, 1).await;
    setup.set_heartbeat(CallOutcome::Failure);
    loop {
        let held = setup.is_held();
        if guard.check().is_err() {
            break;
        }
        assert!(held, "the guard is valid after the lease has expired");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn guard_reports_the_holder_and_the_reason_from_its_agent() {
    simulate_time();
    let (cluster, a, b) = start_two_writers().await;
    let guard = with_timeout(Access::read_write(a).danger_unfenced().write()).await.unwrap();
    let Err(Error::Acquire(AcquireError::Held { holder, .. })) =
        Access::read_write(b).danger_unfenced().write().await
    else {
        panic!("the second `write` must fail")
    };
    assert_eq!((holder.agent.as_str(), Some(holder.token)), ("agent-0", guard.token()));
    cluster.agents[0].shutdown().await;
    assert_eq!(with_timeout(guard.lost()).await.reason, LossReason::AgentStopped);
}

#[tokio::test]
async fn guard_keeps_its_agent_running_after_all_other_handles_are_dropped() {
    simulate_time();
    let (cluster, a, b) = start_two_writers().await;
    let (a, b) = (Access::read_write(a).danger_unfenced(), Access::read_write(b).danger_unfenced());
    let guard = with_timeout(a.write()).await.unwrap();
    drop(a);
    let others = cluster.agents.into_iter().skip(1).collect::<Vec<_>>();
    guard.guard(tokio::time::sleep(TTL * 5 / 4)).await.unwrap();
    drop(guard);
    write_when_free(&b).await.check().unwrap();
    futures_util::future::join_all(others.iter().map(Agent::shutdown)).await;
}

#[cfg(not(feature = "dynamodb"))]
#[tokio::test]
async fn missing_provider_is_an_error_that_names_the_cargo_feature() {
    let access = Access::read_write(WriteLease::DynamoDB { table: "locks".into() }).danger_unfenced();
    for _ in 0..2 {
        let error = access.write().await.unwrap_err();
        assert!(matches!(error, Error::Unavailable { .. }), "{error}");
        assert!(error.to_string().contains("`dynamodb`"), "{error}");
    }
    assert_eq!(format!("{access:?}"), "Access::ReadWrite(WriteLease::DynamoDB { table: locks })");
    assert_eq!(format!("{:?}", Access::read_only()), "Access::ReadOnly");
}

#[test]
fn public_types_and_futures_are_send() {
    fn assert_send_and_sync<T: Send + Sync + 'static>() {}
    assert_send_and_sync::<Access>();
    assert_send_and_sync::<WriteGuard>();
    assert_send_and_sync::<leasehold::errors::WriteLost>();
    assert_send_and_sync::<LocalLease>();
    fn assert_send<T: Send>(_: T) {}
    let access = Access::read_only();
    assert_send(access.write());
    assert_send(access.write_when_free());
    assert_send(access.close());
    assert_send(WriteGuard::close);
}
