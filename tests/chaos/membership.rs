//! Members join, leave and come back. These are situations in which a swarm found bugs.

use leasehold::{
    Agent,
    chaos::{DiskFault, NemesisOp, Sim},
    errors::MemberError,
    members::MemberRole,
};

use crate::{MS, S, seeds::seeds};

fn leader_except(sim: &Sim, excluded: &[usize]) -> Option<usize> {
    let is_leader = |agent: &usize| {
        let role = sim.agent(*agent).map(|agent| agent.status().role);
        role == Some(MemberRole::Leader) && !excluded.contains(agent)
    };
    (0..sim.agents()).find(is_leader)
}

/// An agent that joined has no list of founders. It once answered the founder that its list was different, so the
/// founder gave up.
#[test]
fn a_founder_that_lost_its_disk_finds_the_cluster_of_agents_that_joined() {
    for seed in seeds(1, 5) {
        let report = Sim::builder().seed(seed).agents(3).run(|sim| async move {
            for (agent, joins) in [(0, true), (1, false), (2, false)] {
                let before = sim.ready(agent).await.status();
                sim.nemesis(NemesisOp::Wipe { agent, joins });
                sim.sleep(S).await;
                sim.nemesis(NemesisOp::Restart(agent));
                let after = sim.ready(agent).await.status();
                assert_eq!(before.cluster, after.cluster);
                assert_ne!(before.node, after.node);
                // The new member replaces the old one.
                sim.sleep(8 * S).await;
                let members = sim.ready(agent).await.members().await.unwrap();
                assert_eq!(members.len(), 3, "{members:?}");
                assert!(members.iter().all(|member| member.role != MemberRole::Learner), "{members:?}");
            }
            sim.now()
        });
        assert!(report.unwrap().value < 60 * S);
    }
}

/// A leader that was paused sends a message with its old term. An agent that left during the pause once took this as a
/// sign that it was still a member, and never joined again.
#[test]
fn an_agent_that_left_ignores_a_deposed_leader() {
    for seed in seeds(1, 5) {
        let report = Sim::builder().seed(seed).agents(5).run(|sim| async move {
            let deposed = leader_except(&sim, &[]).unwrap();
            sim.nemesis(NemesisOp::Pause(deposed));
            let next = loop {
                sim.sleep(100 * MS).await;
                if let Some(next) = leader_except(&sim, &[deposed]) {
                    break next;
                }
            };
            sim.sleep(2 * S).await;
            let leaving = (0..5).find(|agent| ![deposed, next].contains(agent)).unwrap();
            let node = sim.ready(leaving).await.status().node;
            sim.ready(leaving).await.leave().await.unwrap();
            sim.nemesis(NemesisOp::Restart(leaving));
            sim.sleep(S).await;
            sim.nemesis(NemesisOp::Resume(deposed));
            let began = sim.now();
            let back = sim.ready(leaving).await;
            assert_eq!(back.status().node, node, "it is the same member");
            let members = back.members().await.unwrap();
            assert!(members.iter().any(|member| member.node == node), "{members:?}");
            sim.now() - began
        });
        let took = report.unwrap().value;
        assert!(took < 20 * S, "{took:?}");
    }
}

/// A leader sends no heartbeats while it transfers its leadership, so no response tells it of a successor. If the successor
/// didn't contact it either, it once counted as its own leader for ever, and never joined again.
#[test]
fn leader_that_was_removed_during_its_transfer_joins_again() {
    let report = Sim::builder().agents(3).spares(1).run(|sim| async move {
        sim.nemesis(NemesisOp::Join { agent: 3, learner_only: false });
        let _ = sim.ready(3).await;
        let old = leader_except(&sim, &[]).unwrap();
        let node = sim.ready(old).await.status().node;
        // The leader reads its clock while a lease is held, and starts a transfer if the clock went back.
        let lease = sim.ready(3).await.acquire("orders.db").await.unwrap();
        sim.sleep(S).await;
        sim.nemesis(NemesisOp::ClockBack { agent: old, by: S });
        sim.nemesis(NemesisOp::Isolate(old));
        let is_member = async || {
            let members = sim.ready(3).await.members().await;
            members.ok().map(|members| members.iter().any(|member| member.node == node))
        };
        while is_member().await != Some(false) {
            sim.sleep(S).await;
        }
        drop(lease);
        sim.nemesis(NemesisOp::HealAll);
        sim.sleep(20 * S).await;
        is_member().await
    });
    assert_eq!(report.unwrap().value, Some(true));
}

/// The list of members once showed new voters during the joint configuration, which still needs the old one.
#[test]
fn old_voter_can_stop_as_soon_as_the_new_ones_are_listed() {
    let report = Sim::builder().agents(1).spares(2).run(|sim| async move {
        let founder = sim.ready(0).await;
        for agent in [1, 2] {
            sim.nemesis(NemesisOp::Join { agent, learner_only: false });
        }
        loop {
            let members = founder.members().await.unwrap();
            if members.iter().filter(|member| member.role != MemberRole::Learner).count() == 3 {
                break;
            }
            sim.sleep(MS / 5).await;
        }
        sim.nemesis(NemesisOp::Crash(0));
        sim.sleep(5 * S).await;
        leader_except(&sim, &[0])
    });
    assert!(report.unwrap().value.is_some());
}

/// The only voter tries to leave, and the fault begins after its first attempts.
fn failed_leave_of_the_only_voter(fault: impl AsyncFnOnce(&Sim) + 'static) -> MemberError {
    let report = Sim::builder().agents(1).spares(1).run(|sim| async move {
        let agent = sim.ready(0).await;
        let leave = sim.spawn_on(0, async move { agent.leave().await });
        sim.sleep(3 * S).await;
        fault(&sim).await;
        leave.await.unwrap().unwrap_err()
    });
    report.unwrap().value
}

#[test]
fn only_voter_learns_why_it_cannot_leave_although_its_last_attempt_is_turned_away() {
    let after_a_pause = failed_leave_of_the_only_voter(async |sim| {
        sim.nemesis(NemesisOp::Pause(0));
        sim.sleep(20 * S).await;
        sim.nemesis(NemesisOp::Resume(0));
    });
    let during_another_change = failed_leave_of_the_only_voter(async |sim| {
        sim.nemesis(NemesisOp::Disk { agent: 0, fault: DiskFault::Stall(20 * S) });
        sim.nemesis(NemesisOp::Join { agent: 1, learner_only: true });
    });
    let errors = [after_a_pause, during_another_change];
    let is_explained = |error: &MemberError| matches!(error, MemberError::Refused { detail } if detail.contains("only voter"));
    assert!(errors.iter().all(is_explained), "{errors:#?}");
}

/// The successor of the only voter crashes as soon as the leader counts two voters.
fn leave_whose_successor_crashes(count_voters: impl AsyncFn(&Agent) -> usize + 'static) -> MemberError {
    failed_leave_of_the_only_voter(async move |sim| {
        let leader = sim.ready(0).await;
        sim.nemesis(NemesisOp::Join { agent: 1, learner_only: false });
        while count_voters(&leader).await < 2 {
            sim.sleep(MS / 5).await;
        }
        sim.nemesis(NemesisOp::Crash(1));
    })
}

/// The status shows the new voter before its promotion is committed. A retry helps when it is back.
#[test]
fn leave_has_an_unknown_effect_if_the_successor_has_crashed() {
    let error = leave_whose_successor_crashes(async |leader| {
        leader.status().members.iter().filter(|it| it.voter).count()
    });
    assert!(error.is_retryable() && error.has_unknown_effect(), "{error}");
}

/// The change of the voters is complete, so no attempt ends without an answer.
#[test]
fn leave_has_an_unknown_effect_if_the_successor_never_takes_over() {
    let error = leave_whose_successor_crashes(async |leader| {
        leader.members().await.unwrap().iter().filter(|it| it.role != MemberRole::Learner).count()
    });
    assert!(error.is_retryable() && error.has_unknown_effect(), "{error}");
}

#[test]
fn change_during_which_the_client_is_closed_has_an_unknown_effect() {
    let report = Sim::builder().agents(3).spares(1).run(|sim| async move {
        sim.nemesis(NemesisOp::Join { agent: 3, learner_only: true });
        let learner = sim.ready(3).await;
        let client = sim.client(3, "operator").connect().await.unwrap();
        sim.sleep(2 * S).await;
        let promotion = client.promote(learner.node());
        let close = async {
            while !learner.status().members.iter().all(|member| member.voter) {
                sim.sleep(MS / 10).await;
            }
            client.close().await;
        };
        futures_util::future::join(promotion, close).await.0.unwrap_err()
    });
    let error = report.unwrap().value;
    assert!(matches!(error, MemberError::Stopped { .. }) && error.has_unknown_effect(), "{error}");
}

/// The first attempt removes the member, and the later ones reach nobody.
#[test]
fn leave_whose_answer_is_lost_has_an_unknown_effect() {
    let report = Sim::builder().agents(3).run(|sim| async move {
        sim.sleep(2 * S).await;
        let leader = leader_except(&sim, &[]).unwrap();
        let (leaving, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let agent = sim.ready(leaving).await;
        let node = agent.node();
        // The connection for requests needs both directions to open.
        agent.members().await.unwrap();
        for from in [leader, other] {
            sim.nemesis(NemesisOp::Cut { from, to: leaving });
        }
        let leave = sim.spawn_on(leaving, async move { agent.leave().await });
        sim.sleep(S).await;
        let members = sim.ready(leader).await.members().await.unwrap();
        assert!(members.iter().all(|member| member.node != node), "{members:?}");
        for agent in [leader, other] {
            sim.nemesis(NemesisOp::Crash(agent));
        }
        sim.nemesis(NemesisOp::HealAll);
        leave.await.unwrap().unwrap_err()
    });
    let error = report.unwrap().value;
    assert!(error.has_unknown_effect(), "{error}");
}
