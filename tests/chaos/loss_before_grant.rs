//! `Lease::lost` resolves before the next holder gets the name (rules L5 and L10). Only simulated time can show this: on a
//! busy machine, any task can be late.

use std::time::Duration;

use futures_util::future::join;
use leasehold::{
    Lease,
    chaos::{NemesisOp, Sim},
    errors::LossReason,
};

use crate::{S, cluster::find_leader};

const TTL: Duration = Duration::from_secs(2);

/// Nothing but the lease's own timer tells the holder: no task calls `check` meanwhile.
async fn assert_lost_before_next_grant(sim: &Sim, holder: usize, lease: Lease) {
    let (token, waiter) = (lease.token(), (holder + 1) % 3);
    let holder_sim = sim.clone();
    let loss = sim.spawn_on(holder, async move { (lease.lost().await.reason, holder_sim.now()) });
    let (agent, waiter_sim) = (sim.ready(waiter).await, sim.clone());
    let grant =
        sim.spawn_on(waiter, async move { (agent.acquire("x").await.unwrap().token(), waiter_sim.now()) });
    let (loss, grant) = join(loss, grant).await;
    let ((reason, lost_at), (next_token, granted_at)) = (loss.unwrap(), grant.unwrap());
    assert_eq!(reason, LossReason::RenewalTimeout { ttl: TTL });
    assert!(lost_at < granted_at, "lost at {lost_at:?}, granted at {granted_at:?}");
    assert!(next_token > token);
}

/// Runs the script with the leader's machine as the holder's, and with a follower's.
fn at_leader_and_follower(script: impl AsyncFn(Sim, usize) + Copy + 'static) {
    for after_leader in 0..2 {
        let run = Sim::builder().seed(after_leader as u64).agents(3).run(move |sim| async move {
            let holder = (find_leader(&sim).await + after_leader) % 3;
            script(sim, holder).await;
        });
        run.unwrap();
    }
}

#[test]
fn isolated_agent_is_told_of_its_loss_before_the_next_grant() {
    at_leader_and_follower(async |sim, holder| {
        let lease = sim.ready(holder).await.lease("x").ttl(TTL).acquire().await.unwrap();
        sim.sleep(S).await;
        sim.nemesis(NemesisOp::Isolate(holder));
        assert_lost_before_next_grant(&sim, holder, lease).await;
    });
}

#[test]
fn isolated_client_is_told_of_its_loss_before_the_next_grant() {
    at_leader_and_follower(async |sim, holder| {
        let client = sim.spawn_on(holder, sim.client(holder, "client").connect()).await.unwrap().unwrap();
        let lease = sim.spawn_on(holder, client.lease("x").ttl(TTL).acquire()).await.unwrap().unwrap();
        sim.sleep(S).await;
        sim.nemesis(NemesisOp::Isolate(holder));
        assert_lost_before_next_grant(&sim, holder, lease).await;
    });
}

#[test]
fn holder_without_renewal_is_told_of_its_loss_before_the_next_grant() {
    at_leader_and_follower(async |sim, holder| {
        let lease = sim.ready(holder).await.lease("x").ttl(TTL).without_renewal().acquire().await.unwrap();
        assert_lost_before_next_grant(&sim, holder, lease).await;
    });
}
