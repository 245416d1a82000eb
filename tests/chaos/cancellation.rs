//! An acquire that fails, or whose agent or client stops, leaves nothing behind. Otherwise its error says so.

use std::{pin::pin, time::Duration};

use futures_util::future::{join, select};
use leasehold::{
    Lease,
    chaos::{LinkConditions, NemesisOp, Sim},
    errors::AcquireError,
};

use crate::{MS, S, cluster::find_leader};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A job asks too early for the leader's clock, and tries again. An outage of many ttls swallows the cancellation of its first attempt.
/// Returns when the outage and the call are both over.
async fn job_with_lost_cancellation(
    sim: &Sim,
    leader: usize,
    outage: Duration,
) -> Result<Lease, AcquireError> {
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let agent = sim.ready(follower).await;
    // Opens the connection, while the link is still fast.
    agent.acquire("other").await.unwrap().release().await.unwrap();
    let request = agent.lease("job").cron("@yearly").ttl(2 * S).wait_at_most(TIMEOUT);
    let conditions = LinkConditions { delay: (200 * MS, 200 * MS), slow: 0.0, ..LinkConditions::default() };
    sim.nemesis(NemesisOp::LinkConditionsBetween { from: leader, to: follower, conditions });
    sim.nemesis(NemesisOp::WallClock { agent: leader, wrong_ms: -3_600_000 });
    let applied = || sim.agent(leader).unwrap().status().applied;
    let before = applied();
    let job = sim.spawn_on(follower, request.acquire());

    sim.sleep(150 * MS).await;
    assert_eq!(applied(), before + 1, "the first attempt is in the log");
    sim.nemesis(NemesisOp::Cut { from: follower, to: leader });
    sim.sleep(100 * MS).await;
    for agent in [leader, other] {
        sim.nemesis(NemesisOp::Crash(agent));
    }
    let conditions = LinkConditions::default();
    sim.nemesis(NemesisOp::LinkConditionsBetween { from: leader, to: follower, conditions });
    sim.nemesis(NemesisOp::WallClock { agent: leader, wrong_ms: 0 });
    sim.nemesis(NemesisOp::HealAll);
    sim.sleep(outage).await;
    for agent in [leader, other] {
        sim.nemesis(NemesisOp::Restart(agent));
    }
    job.await.unwrap()
}

/// The error of such a job if its name is held, and the number of waiters that are left.
async fn queued_job_with_lost_cancellation(sim: &Sim, outage: Duration) -> (AcquireError, u64) {
    let leader = find_leader(sim).await;
    let holder = sim.ready((leader + 1) % 3).await;
    let _held = holder.lease("job").ttl(5 * TIMEOUT).acquire().await.unwrap();
    let error = job_with_lost_cancellation(sim, leader, outage).await.unwrap_err();
    (error, sim.ready(leader).await.inspect("job").await.unwrap().waiter_count)
}

#[test]
fn error_promises_nothing_while_an_earlier_attempt_may_be_queued() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let _held = sim.ready(leader).await.lease("x").ttl(5 * TIMEOUT).acquire().await.unwrap();
        let waiters = async || sim.ready(leader).await.inspect("x").await.unwrap().waiter_count;
        let request = sim.ready(follower).await.lease("x").ttl(5 * S).wait_at_most(TIMEOUT);
        let mut call = pin!(request.acquire());
        select(call.as_mut(), pin!(sim.sleep(S))).await;
        assert_eq!(waiters().await, 1);

        // A call that isn't polled gives its place up, and then tries again. No leader gets its cancellation.
        [leader, other].into_iter().for_each(|agent| sim.nemesis(NemesisOp::Crash(agent)));
        sim.sleep(TIMEOUT / 2).await;
        let error = call.await.unwrap_err();
        assert!(matches!(error, AcquireError::Unknown { .. }), "{error}");
        assert!(error.to_string().contains("an earlier attempt"), "{error}");

        // The cancellation is repeated, and would race with the look at the queue.
        sim.nemesis(NemesisOp::Isolate(follower));
        [leader, other].into_iter().for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
        assert_eq!(waiters().await, 1, "without a leader, a waiter outlives its ttl");
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn timeout_is_certain_again_when_the_cluster_is_back() {
    let script = async |sim: Sim| {
        let (error, waiters) = queued_job_with_lost_cancellation(&sim, TIMEOUT / 2).await;
        assert_eq!(waiters, 0);
        assert!(matches!(error, AcquireError::TimedOut { .. }), "{error}");
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn job_does_not_take_its_own_earlier_attempt_for_a_run() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let _ = job_with_lost_cancellation(&sim, leader, TIMEOUT / 2).await.unwrap();
    };
    Sim::builder().agents(3).run(script).unwrap();
}

/// An agent or client stops at this time after it has begun to acquire. The name becomes free after a second, so the grant needs a
/// renewal.
fn stop_during_acquire(is_client: bool, after: Duration) {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let (holder, follower) = (sim.ready(leader).await, (leader + 1) % 3);
        let agent = sim.ready(follower).await;
        let client = sim.client(follower, "client").connect().await.unwrap();
        let held = holder.acquire("x").await.unwrap();
        let conditions =
            LinkConditions { delay: (100 * MS, 100 * MS), slow: 0.0, ..LinkConditions::default() };
        sim.nemesis(NemesisOp::LinkConditions(conditions));
        let request = if is_client { client.lease("x") } else { agent.lease("x") };
        let _acquire = sim.spawn_on(follower, async move {
            if let Ok(lease) = request.ttl(3 * S).acquire().await {
                lease.lost().await;
            }
        });
        let release = async {
            sim.sleep(S).await;
            held.release().await.unwrap();
        };
        let stop = async {
            sim.sleep(after).await;
            if is_client { client.close().await } else { agent.shutdown().await }
        };
        join(release, stop).await;
        let report = holder.inspect("x").await.unwrap();
        assert_eq!(
            (report.holder_count, report.waiter_count),
            (0, 0),
            "client: {is_client}, after {after:?}"
        );
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn stop_leaves_nothing_of_an_acquire_at_any_of_its_steps() {
    for step in 0..15 {
        stop_during_acquire(true, (50 + 150 * step) * MS);
        stop_during_acquire(false, (50 + 150 * step) * MS);
    }
}
