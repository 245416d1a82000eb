//! Faults that matter only in a short moment. Random seeds hit such a moment rarely, and another one after each change of timing.
//!
//! So a test finds its moment in a first run without the fault. Later runs are the same until then. Each test asserts that
//! it has reached its situation.

use std::{collections::BTreeSet, time::Duration};

use leasehold::{
    chaos::{DiskFault, LinkConditions, NemesisOp, Report, Sim, check},
    members::{MemberRole, NodeId},
    settings::Timing,
};

use crate::{MS, S, cluster::find_leader};

const HOUR: Duration = Duration::from_secs(3_600);

fn delay_all_links(sim: &Sim, delay: Duration) {
    let conditions = LinkConditions { delay: (delay, delay), slow: 0.0, ..LinkConditions::default() };
    sim.nemesis(NemesisOp::LinkConditions(conditions));
}

/// The end of a start.
struct Start {
    took: Duration,
    error: Option<String>,
    /// Whether the lease of the agent's last process was ended.
    has_ended_lease: bool,
}

/// A holder is killed and starts again. Its disk is full after this time.
fn restart_of_a_holder(full_after: Option<Duration>) -> Start {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let holder = (leader + 1) % 3;
        let request = sim.ready(holder).await.lease("orders.db").ttl(HOUR).ends_with_process();
        let _lease = sim.spawn_on(holder, request.acquire()).await.unwrap().unwrap();
        // So each step takes a while, and the holder writes to its disk during it.
        delay_all_links(&sim, 20 * MS);
        let writer = sim.ready(leader).await;
        let _writes = sim.spawn_on(leader, async move {
            while let Ok(lease) = writer.acquire("other").await {
                drop(lease);
            }
        });
        sim.nemesis(NemesisOp::Restart(holder));
        let began = sim.now();
        if let Some(after) = full_after {
            sim.sleep(after).await;
            sim.nemesis(NemesisOp::Disk { agent: holder, fault: DiskFault::Full(true) });
        }
        while sim.agent(holder).is_none() && sim.start_error(holder).is_none() {
            sim.sleep(MS).await;
        }
        let (took, error) = (sim.now() - began, sim.start_error(holder));
        sim.sleep(S).await;
        let has_ended_lease = sim.ready(leader).await.holder("orders.db").await.unwrap().is_none();
        Start { took, error, has_ended_lease }
    };
    Sim::builder().agents(3).run(script).unwrap().value
}

/// The last step of a start ends the leases of the last process. A start once returned a dead agent after it.
#[test]
fn start_fails_if_the_disk_fails_in_its_last_step() {
    let healthy = restart_of_a_holder(None);
    assert!(healthy.error.is_none() && healthy.has_ended_lease);
    let moments = (1..=20).filter_map(|step| healthy.took.checked_sub(step * 10 * MS));
    let mut starts = moments.map(|moment| restart_of_a_holder(Some(moment)));
    let latest_failure = starts.find(|start| start.error.is_some()).expect("every start has succeeded");
    assert!(latest_failure.has_ended_lease, "only an earlier step fails: {:?}", latest_failure.error);
}

/// It once waited to be listed, as at the bootstrap, for twenty election timeouts.
#[test]
fn founder_that_has_left_asks_at_once_to_join_again() {
    let script = async |sim: Sim| {
        let founder = (find_leader(&sim).await + 1) % 3;
        sim.ready(founder).await.leave().await.unwrap();
        sim.nemesis(NemesisOp::Restart(founder));
        let began = sim.now();
        let agent = sim.ready(founder).await;
        assert!(agent.members().await.unwrap().iter().any(|member| member.node == agent.node()));
        sim.now() - began
    };
    let took = Sim::builder().agents(3).run(script).unwrap().value;
    assert!(took < 10 * Timing::default().election_timeout_max, "{took:?}");
}

/// One of five voters leaves. It and the leader crash at this time, and then one of the new voters leaves.
/// Returns the member that has left last.
fn leave_during_a_change_of_voters(crash: Option<(Duration, &BTreeSet<NodeId>)>) -> Report<NodeId> {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let mut agents = Vec::new();
        for agent in 0..5 {
            agents.push(sim.ready(agent).await);
        }
        delay_all_links(&sim, 10 * MS);
        sim.sleep(2 * S).await;
        let leave = |agent: usize| {
            let handle = agents[agent].clone();
            sim.spawn_on(agent, async move { handle.leave().await.map(|()| handle.node()) })
        };
        let first = (leader + 1) % 5;
        let mut leaving = leave(first);
        if let Some((at, new_voters)) = crash {
            sim.sleep(at - sim.now()).await;
            // The first one would ask again, and so finish the change itself.
            for agent in [leader, first] {
                sim.nemesis(NemesisOp::Crash(agent));
            }
            let is_new_voter =
                |agent: &usize| *agent != leader && new_voters.contains(&agents[*agent].node());
            leaving = leave((0..5).find(is_new_voter).unwrap());
            while !(0..5)
                .any(|agent| sim.agent(agent).is_some_and(|it| it.status().role == MemberRole::Leader))
            {
                sim.sleep(10 * MS).await;
            }
            sim.nemesis(NemesisOp::Restart(leader));
        }
        let left = leaving.await.unwrap().unwrap();
        sim.sleep(2 * S).await;
        left
    };
    Sim::builder().agents(5).run(script).unwrap()
}

/// The next leader once planned the leave from the old and the new voters together.
#[test]
fn member_leaves_only_after_the_next_leader_has_finished_a_change_of_voters() {
    let healthy = leave_during_a_change_of_voters(None).history;
    let joint = healthy.memberships.values().find(|membership| membership.is_joint()).unwrap();
    // The followers have the entry then, and the leader doesn't know it yet.
    let report = leave_during_a_change_of_voters(Some((joint.at - 5 * MS, &joint.voters[1])));

    let memberships: Vec<_> = report.history.memberships.values().skip_while(|it| !it.is_joint()).collect();
    let [begun, next, .., last] = memberships[..] else { panic!("{memberships:#?}") };
    assert!(begun.term == joint.term && next.term > begun.term, "the leader didn't crash during the change");
    assert_eq!(next.voters, begun.voters[1..]);
    assert!(!last.members.contains_key(&report.value), "{last:?}");
    assert!(!last.is_joint() && last.voters[0].len() % 2 == 1, "{last:?}");
    assert_eq!(check::all(&report.history), []);
}

/// With some of these times, the last attempt ends before the answer of the hosts is back.
#[test]
fn failed_connect_names_its_cause_although_the_last_attempt_is_short() {
    let script = async |sim: Sim| {
        delay_all_links(&sim, 20 * MS);
        sim.nemesis(NemesisOp::Crash(1));
        for within in (0..20).map(|step| S + step * 10 * MS) {
            let error = sim.client(0, "client").connect_within(within).connect().await.unwrap_err();
            assert!(error.to_string().contains("no agent listens there"), "{within:?}: {error}");
        }
    };
    Sim::builder().agents(2).run(script).unwrap();
}

/// The simulation once kept a disk stalled after all faults were undone.
#[test]
fn repair_ends_the_stall_of_a_disk() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        sim.nemesis(NemesisOp::Disk { agent: 0, fault: DiskFault::Stall(HOUR) });
        let applied = agent.status().applied;
        let handle = agent.clone();
        let acquire = sim.spawn_on(0, async move { handle.lease("a").wait_at_most(10 * S).acquire().await });
        sim.sleep(S).await;
        assert_eq!(agent.status().applied, applied, "the disk isn't stalled");
        sim.nemesis(NemesisOp::Disk { agent: 0, fault: DiskFault::Repair });
        let _ = acquire.await.unwrap().unwrap();
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn leader_is_elected_again_if_its_handover_fails_and_no_other_voter_has_its_log() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let (successor, third) = ((leader + 1) % 3, (leader + 2) % 3);
        let agent = sim.ready(leader).await;
        // At its end, the leader notices that its clock went back, and hands over.
        let _lease =
            agent.lease("held").ttl(3 * S).without_renewal().manual_release().acquire().await.unwrap();
        let term = agent.status().term;
        sim.nemesis(NemesisOp::Crash(third));
        sim.sleep(2_850 * MS).await;
        sim.nemesis(NemesisOp::Isolate(successor));
        let _entry =
            sim.spawn_on(leader, async move { drop(agent.lease("other").wait_at_most(S).acquire().await) });
        sim.sleep(10 * MS).await;
        sim.nemesis(NemesisOp::ClockBack { agent: leader, by: 4 * S });
        sim.sleep(8 * S).await;
        let status = sim.ready(leader).await.status();
        assert!(
            status.role != MemberRole::Leader && status.term == term + 1,
            "no handover has ended: {status:?}"
        );
        sim.nemesis(NemesisOp::Rejoin(successor));
        let _ = sim.ready(successor).await.lease("later").wait_at_most(10 * S).acquire().await.unwrap();
    };
    Sim::builder().agents(3).run(script).unwrap();
}
