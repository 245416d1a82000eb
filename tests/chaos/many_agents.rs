//! A cluster of 200 agents: 5 voters and 195 learners.

use std::time::Duration;

use leasehold::{
    MemberRole,
    chaos::{NemesisOp, Sim},
};

use crate::{MS, S};

const VOTERS: usize = 5;
const AGENTS: usize = 200;

#[test]
#[cfg_attr(not(extended_tests), ignore = "an extended test")]
fn two_hundred_agents_join_use_leases_and_get_a_new_leader() {
    let cluster = Sim::builder().seed(1).agents(VOTERS).spares(AGENTS - VOTERS);
    let report = cluster.run(|sim| async move {
        for agent in VOTERS..AGENTS {
            sim.nemesis(NemesisOp::Join { agent, learner_only: false });
            sim.sleep(5 * MS).await;
        }
        for agent in 0..AGENTS {
            let _ = sim.ready(agent).await;
        }
        let joined = sim.now();
        let members = sim.ready(7).await.members().await.unwrap();
        assert_eq!(members.len(), AGENTS);
        let votes = members.iter().filter(|member| member.role != MemberRole::Learner).count();
        assert_eq!(votes, VOTERS);
        // One agent after the other gets the lease.
        let mut lease = sim.ready(0).await.acquire("orders.db").await.unwrap();
        for agent in (10..AGENTS).step_by(10) {
            let waiter = sim.ready(agent).await;
            let turn = sim.spawn_on(agent, async move { waiter.acquire("orders.db").await.unwrap() });
            sim.sleep(20 * MS).await;
            let before = lease.token();
            lease.release().await.unwrap();
            lease = turn.await.unwrap();
            assert!(lease.token() > before);
        }
        let leader = (0..VOTERS)
            .find(|agent| sim.agent(*agent).is_some_and(|agent| agent.status().role == MemberRole::Leader));
        sim.nemesis(NemesisOp::Crash(leader.unwrap()));
        sim.sleep(3 * S).await;
        lease.check().unwrap();
        lease.release().await.unwrap();
        let _ = sim.ready(AGENTS - 1).await.acquire("orders.db").await.unwrap();
        joined
    });
    let report = report.unwrap();
    assert!(report.value < Duration::from_secs(20), "{:?} until all had joined", report.value);
}
