//! An agent behind a slow link catches up, and keeps its lease meanwhile.

use std::time::Duration;

use futures_util::future::try_join_all;
use leasehold::chaos::{InjectedBug, LinkConditions, NemesisOp, Sim, TraceEvent};

use crate::{MS, S, cluster::find_leader};

/// 2.5 Mbit/s.
const BYTES_PER_SECOND: u64 = 312_500;
const LEASES: usize = 500;
const METADATA_BYTES: usize = 4 * 1024;
/// The link needs 7 s for the metadata alone.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(10);

/// An agent misses many leases while it is cut off, and then has a slow link. Returns whether it got a snapshot. Panics if
/// it takes too long to catch up, if it loses a lease meanwhile, or if there is an election.
pub(crate) fn catch_up(seed: u64, bug: Option<InjectedBug>, snapshot_after: u64) -> bool {
    let mut cluster = Sim::builder().seed(seed).agents(3).snapshot_after(snapshot_after, 10);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let behind = (leader + 1) % 3;
        let conditions =
            LinkConditions { bytes_per_second: Some(BYTES_PER_SECOND), ..LinkConditions::default() };
        for (from, to) in (0..3).flat_map(|other| [(behind, other), (other, behind)]) {
            sim.nemesis(NemesisOp::LinkConditionsBetween { from, to, conditions: conditions.clone() });
        }
        sim.nemesis(NemesisOp::Isolate(behind));
        let leader = sim.ready(leader).await;
        let acquire = async |number: usize| {
            let request = leader.lease(&number.to_string()).ttl(600 * S);
            request.metadata(vec![0; METADATA_BYTES]).acquire().await
        };
        let leases = try_join_all((0..LEASES).map(acquire)).await.unwrap();
        let (term, last) = (leader.status().term, leader.status().applied);

        sim.nemesis(NemesisOp::Rejoin(behind));
        let began = sim.now();
        let behind = sim.ready(behind).await;
        let lease = behind.lease("orders.db").ttl(1_200 * MS).acquire().await.unwrap();
        while behind.status().applied < last {
            lease.check().unwrap();
            assert!(sim.now() - began < CATCH_UP_WITHIN, "{} of {last}", behind.status().applied);
            sim.sleep(10 * MS).await;
        }
        assert_eq!((leader.status().term, behind.status().term), (term, term));
        drop(leases);
    };
    let report = cluster.run(script).unwrap();
    report.trace.events.iter().any(|(_, event)| matches!(event, TraceEvent::Installed { .. }))
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn an_agent_catches_up_over_a_slow_link() {
    assert!(!catch_up(1, None, 10_000));
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn an_agent_gets_a_large_snapshot_over_a_slow_link() {
    // The leases share far fewer entries.
    assert!(catch_up(1, None, 40));
}

#[test]
fn a_restarted_agent_says_that_it_catches_up() {
    // With log entries, and with a snapshot.
    for snapshot_after in [10_000, 20] {
        let script = async |sim: Sim| {
            let leader = find_leader(&sim).await;
            let late = (leader + 1) % 3;
            sim.nemesis(NemesisOp::Crash(late));
            let agent = sim.ready(leader).await;
            let mut leases = Vec::new();
            for number in 0..250 {
                let request = agent.lease(&number.to_string()).ttl(600 * S).metadata(vec![0; METADATA_BYTES]);
                leases.push(request.acquire().await.unwrap());
            }

            let conditions = LinkConditions { bytes_per_second: Some(125_000), ..LinkConditions::default() };
            // From every agent, or one would relay the log.
            for from in 0..3 {
                sim.nemesis(NemesisOp::LinkConditionsBetween {
                    from,
                    to: late,
                    conditions: conditions.clone(),
                });
            }
            sim.nemesis(NemesisOp::Restart(late));
            sim.sleep(5 * S).await;

            let starting = sim.handle(late).unwrap();
            let wait = starting.waiting_for().unwrap();
            assert!(wait.starts_with("catching up") && !wait.contains("majority"), "{wait}");
            assert!(starting.status().behind > 0);
            assert_eq!(sim.ready(late).await.waiting_for(), None);
        };
        Sim::builder().seed(1).agents(3).snapshot_after(snapshot_after, 5).run(script).unwrap();
    }
}
