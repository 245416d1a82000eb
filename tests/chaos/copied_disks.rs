//! An agent starts with a disk that is not the newest state of its member: a restored backup, an old snapshot of a volume,
//! or an image of another agent's machine.

use std::time::Duration;

use leasehold::{
    Agent, Token,
    chaos::{CopyMethod, InjectedBug, NemesisOp, Sim, SimBuilder, check},
    members::{MemberRole, NodeId},
};

use crate::{MS, S, seeds::seeds};

/// The number of founders.
const AGENTS: usize = 3;
/// An agent that starts with a copy of another agent's disk.
const SPARE: usize = AGENTS;
const METHODS: [CopyMethod; 2] = [CopyMethod::Files, CopyMethod::Volume];

/// Runs the script with a few seeds, and then the checkers.
fn run(settings: impl Fn(SimBuilder) -> SimBuilder, script: impl AsyncFn(&Sim, CopyMethod)) {
    for (seed, method) in seeds(1, 4).flat_map(|seed| METHODS.map(|method| (seed, method))) {
        let builder = settings(Sim::builder().seed(seed).agents(AGENTS));
        let report = builder.run(async |sim| script(&sim, method).await).unwrap();
        assert_eq!(check::all(&report.history), [], "seed {seed}, {method:?}");
    }
}

/// The agent, when it is ready. Restarts it if it stopped, as a service manager does.
async fn ready(sim: &Sim, agent: usize) -> Agent {
    let start = sim.now();
    loop {
        match sim.agent(agent) {
            Some(handle) if handle.status().stopped.is_none() => return handle,
            None if sim.is_starting(agent) => {}
            _ => sim.nemesis(NemesisOp::Restart(agent)),
        }
        assert!(sim.now() - start < 60 * S, "agent {agent} does not start: {:?}", sim.start_error(agent));
        sim.sleep(100 * MS).await;
    }
}

/// Waits until these agents, and no others, are members that have caught up.
async fn wait_until_healthy(sim: &Sim, agents: &[usize]) {
    let start = sim.now();
    loop {
        let mut nodes: Vec<NodeId> = Vec::new();
        for agent in agents {
            nodes.push(ready(sim, *agent).await.status().node);
        }
        nodes.sort();
        let members = ready(sim, agents[0]).await.members().await.unwrap_or_default();
        let mut listed: Vec<NodeId> = members.iter().map(|member| member.node).collect();
        listed.sort();
        if listed == nodes && members.iter().all(|member| member.behind < 100) {
            return;
        }
        assert!(sim.now() - start < 60 * S, "the agents are {nodes:?}, and the members {members:?}");
        sim.sleep(500 * MS).await;
    }
}

async fn grant(agent: &Agent) -> Token {
    let lease = agent.acquire("orders.db").await.unwrap();
    let token = lease.token();
    lease.release().await.unwrap();
    token
}

/// The agent starts with the copy of its disk, and must come back as a new member.
async fn start_with_copy(sim: &Sim, agent: usize, method: CopyMethod) {
    let old = ready(sim, agent).await;
    let (node, token) = (old.status().node, grant(&old).await);
    sim.nemesis(NemesisOp::RestoreDisk { agent, from: agent, method });
    let new = ready(sim, agent).await;
    assert_ne!(new.status().node, node);
    assert!(grant(&new).await > token);
    wait_until_healthy(sim, &[0, 1, 2]).await;
}

#[test]
fn agent_with_an_old_copy_of_its_disk_comes_back_as_a_new_member() {
    run(
        |builder| builder,
        async |sim, method| {
            let agent = (sim.seed() % 3) as usize;
            sim.nemesis(NemesisOp::CopyDisk(agent));
            sim.nemesis(NemesisOp::Restart(agent));
            start_with_copy(sim, agent, method).await;
        },
    );
}

/// No leader knows what the member has acknowledged, so only the number of its last start shows the snapshot.
pub(crate) fn restore_during_a_full_restart(seed: u64, bug: Option<InjectedBug>) {
    let mut builder = Sim::builder().seed(seed).agents(AGENTS);
    if let Some(bug) = bug {
        builder = builder.inject_bug(bug);
    }
    let script = async |sim: Sim| {
        sim.nemesis(NemesisOp::CopyDisk(0));
        sim.nemesis(NemesisOp::Restart(0));
        let node = ready(&sim, 0).await.status().node;
        sim.sleep(S).await;

        (0..AGENTS).for_each(|agent| sim.nemesis(NemesisOp::Crash(agent)));
        sim.nemesis(NemesisOp::RestoreDisk { agent: 0, from: 0, method: CopyMethod::Volume });
        (0..AGENTS).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
        assert_ne!(ready(&sim, 0).await.status().node, node);
    };
    builder.run(script).unwrap();
}

#[test]
fn old_snapshot_of_a_disk_is_recognized_at_a_full_restart() {
    seeds(1, 4).for_each(|seed| restore_during_a_full_restart(seed, None));
}

/// There is no other start to compare, and maybe no log.
#[test]
fn follower_with_a_disk_from_the_bootstrap_comes_back_as_a_new_member() {
    run(SimBuilder::start_no_agents, async |sim, method| {
        (0..AGENTS).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
        // The founders ask each other every 50 ms to 150 ms.
        sim.sleep(sim.random_duration(5 * MS, 200 * MS)).await;
        (0..AGENTS).for_each(|agent| sim.nemesis(NemesisOp::CopyDisk(agent)));
        let mut follower = 0;
        while ready(sim, follower).await.status().role == MemberRole::Leader {
            follower += 1;
        }
        start_with_copy(sim, follower, method).await;
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn agent_with_a_copy_of_a_running_agents_disk_becomes_a_new_member() {
    run(
        |builder| builder.spares(1),
        async |sim, method| {
            let original = ready(sim, 0).await;
            let lease = original.acquire("orders.db").await.unwrap();
            sim.nemesis(NemesisOp::CopyDisk(0));
            sim.nemesis(NemesisOp::RestoreDisk { agent: SPARE, from: 0, method });
            assert_ne!(ready(sim, SPARE).await.status().node, original.status().node);
            sim.sleep(10 * S).await;
            lease.check().unwrap();
            wait_until_healthy(sim, &[0, 1, 2, SPARE]).await;
        },
    );
}

/// The image of a stopped machine replaces that machine, and another one is started from it at nearly the same moment.
#[test]
fn agents_that_start_with_copies_of_one_disk_become_different_members() {
    run(
        |builder| builder.spares(1),
        async |sim, method| {
            ready(sim, 0).await.shutdown().await;
            sim.nemesis(NemesisOp::CopyDisk(0));
            for agent in [0, SPARE] {
                sim.nemesis(NemesisOp::RestoreDisk { agent, from: 0, method });
            }
            sim.nemesis(NemesisOp::Restart(SPARE));
            sim.sleep(sim.random_duration(MS, S)).await;
            sim.nemesis(NemesisOp::Restart(0));
            wait_until_healthy(sim, &[0, 1, 2, SPARE]).await;
        },
    );
}

/// The cluster has no majority without the original. So nobody else can say which of both is the copy.
#[test]
fn original_starts_although_a_copy_of_its_disk_starts_too() {
    for seed in seeds(1, 4) {
        let script = async |sim: Sim| {
            let node = ready(&sim, 0).await.status().node;
            (0..2).for_each(|agent| sim.nemesis(NemesisOp::Crash(agent)));
            sim.nemesis(NemesisOp::CopyDisk(0));
            sim.nemesis(NemesisOp::RestoreDisk { agent: SPARE, from: 0, method: CopyMethod::Files });
            sim.nemesis(NemesisOp::Join { agent: SPARE, learner_only: false });
            sim.sleep(sim.random_duration(MS, S)).await;
            sim.nemesis(NemesisOp::Restart(0));
            sim.sleep(5 * S).await;
            assert_eq!(sim.agent(0).map(|agent| agent.status().node), Some(node), "{:?}", sim.start_error(0));
            sim.nemesis(NemesisOp::Restart(1));
            wait_until_healthy(&sim, &[0, 1, 2, SPARE]).await;
        };
        Sim::builder().seed(seed).agents(AGENTS).spares(1).run(script).unwrap();
    }
}

/// The disk is copied before the agent has received the first log entry. So no other member knows it yet.
#[test]
fn copies_of_the_disk_of_an_agent_that_is_joining_become_different_members() {
    run(
        |builder| builder.spares(2),
        async |sim, _| {
            let copy = SPARE + 1;
            sim.nemesis(NemesisOp::Isolate(SPARE));
            sim.nemesis(NemesisOp::Join { agent: SPARE, learner_only: false });
            sim.sleep(S).await;
            sim.nemesis(NemesisOp::CopyDisk(SPARE));
            sim.nemesis(NemesisOp::RestoreDisk { agent: copy, from: SPARE, method: CopyMethod::Files });
            sim.nemesis(NemesisOp::Rejoin(SPARE));
            sim.nemesis(NemesisOp::Join { agent: copy, learner_only: false });
            wait_until_healthy(sim, &[0, 1, 2, SPARE, copy]).await;
        },
    );
}

/// Two of five agents are cut off. One has an old copy, and the other one has missed the same start.
#[test]
fn answer_of_one_agent_is_not_enough_if_it_has_missed_the_last_start() {
    for seed in seeds(1, 4) {
        let script = async |sim: Sim| {
            let old = ready(&sim, 0).await.status().node;
            sim.nemesis(NemesisOp::CopyDisk(0));
            sim.nemesis(NemesisOp::Crash(1));
            sim.nemesis(NemesisOp::Restart(0));
            let _ = ready(&sim, 0).await;
            let links = || (0..2).flat_map(|one| (2..5).flat_map(move |other| [(one, other), (other, one)]));
            links().for_each(|(from, to)| sim.nemesis(NemesisOp::Cut { from, to }));
            sim.nemesis(NemesisOp::RestoreDisk { agent: 0, from: 0, method: CopyMethod::Volume });
            (0..2).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
            sim.sleep(5 * S).await;
            links().for_each(|(from, to)| sim.nemesis(NemesisOp::Heal { from, to }));
            assert_ne!(ready(&sim, 0).await.status().node, old);
            wait_until_healthy(&sim, &[0, 1, 2, 3, 4]).await;
        };
        Sim::builder().seed(seed).agents(5).run(script).unwrap();
    }
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn agents_refuse_to_start_if_a_majority_has_old_copies() {
    run(
        |builder| builder,
        async |sim, method| {
            for agent in 0..2 {
                sim.nemesis(NemesisOp::CopyDisk(agent));
                sim.nemesis(NemesisOp::Restart(agent));
                let _ = ready(sim, agent).await;
            }
            // The last agent knows both starts.
            sim.sleep(S).await;
            (0..2).for_each(|agent| sim.nemesis(NemesisOp::Crash(agent)));
            for agent in 0..2 {
                sim.nemesis(NemesisOp::RestoreDisk { agent, from: agent, method });
                sim.nemesis(NemesisOp::Restart(agent));
            }
            sim.sleep(30 * S).await;
            for agent in 0..2 {
                let error = sim.start_error(agent).unwrap_or_default();
                assert!(error.contains("is an old copy: the cluster knows a later start"), "{error}");
            }
        },
    );
}

/// The copy can't be told from the original, which doesn't answer. So the copy takes its place, and the original must notice
/// that when it is back.
fn replace_absent_agent_with_a_copy(
    seed: u64,
    fault: NemesisOp,
    absence: Duration,
    repair: NemesisOp,
    patience: Duration,
) {
    let script = async |sim: Sim| {
        let original = ready(&sim, 0).await;
        let lease = original.acquire("orders.db").await.unwrap();
        sim.nemesis(fault);
        sim.sleep(absence).await;

        sim.nemesis(NemesisOp::CopyDisk(0));
        sim.nemesis(NemesisOp::RestoreDisk { agent: SPARE, from: 0, method: CopyMethod::Volume });
        let copy = ready(&sim, SPARE).await;
        assert_eq!(copy.status().node, original.status().node);
        assert!(grant(&copy).await > lease.token());

        sim.nemesis(repair);
        let start = sim.now();
        let reason = loop {
            if let Some(reason) = original.status().stopped {
                break reason;
            }
            // After twenty election timeouts without a leader, it asks whether it is still a member.
            assert!(sim.now() - start < patience, "seed {seed}");
            sim.sleep(100 * MS).await;
        };
        assert!(reason.contains("another agent has started with a copy of its data directory"), "{reason}");
        wait_until_healthy(&sim, &[0, 1, 2, SPARE]).await;
    };
    Sim::builder().seed(seed).agents(AGENTS).spares(1).run(script).unwrap();
}

#[test]
fn agent_stops_when_another_one_has_started_with_a_copy_of_its_disk() {
    for seed in seeds(3, 30) {
        replace_absent_agent_with_a_copy(seed, NemesisOp::Isolate(0), S, NemesisOp::Rejoin(0), 15 * S);
    }
}

/// When it wakes, its next start number is due. The read before that can take ten seconds to fail.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn agent_that_slept_for_long_does_not_overtake_the_copy_of_its_disk() {
    for seed in seeds(4, 10) {
        for fault in [NemesisOp::Pause(0), NemesisOp::Suspend(0)] {
            replace_absent_agent_with_a_copy(seed, fault, 610 * S, NemesisOp::Resume(0), 25 * S);
        }
    }
}

/// A voter gets a new start number every ten minutes. Without that, only the last leader would know that the copy is old.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn old_copy_of_an_agent_that_has_never_restarted_is_recognized() {
    let script = async |sim: Sim| {
        (0..AGENTS).for_each(|agent| sim.nemesis(NemesisOp::CopyDisk(agent)));
        sim.sleep(660 * S).await;
        let mut agents = vec![0, 1, 2];
        let is_leader = |agent: &usize| sim.agent(*agent).unwrap().status().role == MemberRole::Leader;
        let leader = agents.remove(agents.iter().position(is_leader).unwrap());
        let old = ready(&sim, agents[0]).await.status().node;
        sim.nemesis(NemesisOp::Crash(agents[0]));
        sim.nemesis(NemesisOp::Restart(leader));
        let _ = ready(&sim, leader).await;
        sim.nemesis(NemesisOp::RestoreDisk { agent: agents[0], from: agents[0], method: CopyMethod::Volume });
        assert_ne!(ready(&sim, agents[0]).await.status().node, old);
        wait_until_healthy(&sim, &[0, 1, 2]).await;
    };
    Sim::builder().seed(1).agents(AGENTS).run(script).unwrap();
}
