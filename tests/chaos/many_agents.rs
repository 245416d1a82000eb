//! Clusters with many learners. `fleet/many_peers.rs` counts their calls.

use std::time::Duration;

use leasehold::{
    chaos::{NemesisOp, Sim, TraceEvent},
    members::MemberRole,
};

use crate::{MS, S};

const VOTERS: usize = 5;
const AGENTS: usize = 200;

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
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

#[test]
fn learners_that_join_or_stop_together_share_log_entries() {
    let cluster = Sim::builder().agents(3).voters_max(3).spares(20).in_memory().discover(3);
    let report = cluster.run(|sim| async move {
        (3..23).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
        for agent in 3..23 {
            let _ = sim.ready(agent).await;
        }
        (3..23).for_each(|agent| sim.nemesis(NemesisOp::Stop(agent)));
        sim.sleep(2 * S).await;
    });

    let mut sizes = Vec::new();
    for (_, event) in report.unwrap().trace.events {
        if let TraceEvent::Reconfigured { agent: 0, members, .. } = event {
            sizes.push(members);
        }
    }
    assert_eq!(sizes.iter().max(), Some(&23), "{sizes:?}");
    assert_eq!(sizes.last(), Some(&3), "{sizes:?}");

    // The first joins find a small cluster, and may each get an entry.
    assert!(sizes.windows(2).filter(|pair| pair[0] < pair[1]).count() <= 12, "{sizes:?}");
    assert!(sizes.windows(2).filter(|pair| pair[0] > pair[1]).count() <= 3, "{sizes:?}");
}

#[test]
fn confirmations_of_the_leadership_cost_many_learners_few_heartbeats() {
    let report = Sim::builder().agents(3).voters_max(3).spares(6).run(|sim| async move {
        for agent in 3..9 {
            sim.nemesis(NemesisOp::Join { agent, learner_only: false });
            let _ = sim.ready(agent).await;
        }
        sim.sleep(S).await;

        let reader = sim.ready(8).await;
        let end = sim.now() + S;
        sim.take_calls();
        while sim.now() < end {
            assert!(reader.holder("orders.db").await.unwrap().is_none());
            sim.sleep(10 * MS).await;
        }
        sim.take_calls()
    });

    let mut received = [0; 9];
    for ((_, callee, _), calls) in report.unwrap().value {
        received[callee] += calls;
    }
    assert!(received[..3].iter().all(|calls| *calls > 40), "{received:?}");
    assert!(received[3..].iter().all(|calls| (9..=16).contains(calls)), "{received:?}");
}
