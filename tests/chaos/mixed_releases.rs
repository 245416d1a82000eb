//! Agents are upgraded to a release with a new format version while the cluster runs. Some go back to the old release, as
//! long as that is possible. A cluster with old data grants sets only when its last member has returned.

use std::{
    cell::Cell,
    rc::Rc,
    sync::atomic::{AtomicU64, Ordering},
};

use leasehold::{
    chaos::{FaultPlan, NemesisOp, Sim, workload},
    testing::{ARTIFICIAL_VERSION, skip_tokens},
};

use crate::{
    S,
    cluster::find_leader,
    seeds::{run_seeds, seeds, variants},
    swarm,
};

/// Runs the usual clients, and others that send a command of the new release. Returns how often the cluster accepted it.
async fn use_new_command(sim: Sim) -> u64 {
    let accepted = Rc::new(Cell::new(0));
    for agent in 0..sim.agents() {
        let (client_sim, accepted) = (sim.clone(), accepted.clone());
        sim.respawn_on(agent, move |handle| {
            let (sim, accepted) = (client_sim.clone(), accepted.clone());
            async move {
                loop {
                    accepted.set(accepted.get() + u64::from(skip_tokens(&handle, 1_000).await.is_ok()));
                    sim.sleep(S).await;
                }
            }
        });
    }
    workload::leases(sim).await;
    accepted.get()
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn all_rules_hold_while_agents_are_upgraded_and_go_back() {
    let accepted = AtomicU64::new(0);
    // With about one seed in three, all agents have the new release for long enough to use it.
    run_seeds(seeds(12, 50), |seed| {
        let cluster = swarm::cluster(seed, FaultPlan::swarm()).mixed_releases();
        let report = cluster.workload(use_new_command).run().map_err(|failure| failure.to_string())?;
        accepted.fetch_add(report.value, Ordering::Relaxed);
        Ok(())
    });
    assert!(accepted.into_inner() > 0, "no cluster has used the new version");
}

/// The format version of release 0.3.0.
pub(crate) const RELEASED_VERSION: u8 = 7;

/// Ends all three agents, and starts the first `count` as a release with this format version.
pub(crate) async fn start_anew(sim: &Sim, count: usize, version: u8) {
    for agent in (0..3).filter(|agent| sim.has_process(*agent)) {
        sim.nemesis(NemesisOp::Crash(agent));
    }
    for agent in 0..count {
        sim.set_format_version(agent, version);
        sim.nemesis(NemesisOp::Restart(agent));
    }
    for agent in 0..count {
        let _ = sim.ready(agent).await;
    }
    // The leader notes the versions of the members in the log.
    sim.sleep(5 * S).await;
}

pub(crate) async fn restart_with(sim: &Sim, agent: usize, version: u8) {
    sim.set_format_version(agent, version);
    sim.nemesis(NemesisOp::Crash(agent));
    sim.nemesis(NemesisOp::Restart(agent));
    let _ = sim.ready(agent).await;
    // The leader notes the version of the member in the log.
    sim.sleep(5 * S).await;
}

#[test]
fn agents_of_two_releases_understand_each_other_through_a_relay_of_either() {
    // Of the leader, of the follower whose link to it is cut, and of the relay.
    let [old, new] = [RELEASED_VERSION, ARTIFICIAL_VERSION];
    for versions in variants([[new, old, new], [old, new, new], [new, new, old]]) {
        let script = async |sim: Sim| {
            for (agent, version) in versions.into_iter().enumerate() {
                sim.set_format_version(agent, version);
                sim.nemesis(NemesisOp::Restart(agent));
            }
            let _ = sim.ready(2).await;
            // Until agent 0 leads.
            while let leader @ 1.. = find_leader(&sim).await {
                restart_with(&sim, leader, versions[leader]).await;
            }
            for (from, to) in [(0, 1), (1, 0)] {
                sim.nemesis(NemesisOp::Cut { from, to });
            }
            let agent = sim.ready(1).await;
            let acquire = async move {
                agent
                    .lease("x")
                    .wait_at_most(5 * S)
                    .acquire()
                    .await?
                    .release()
                    .await
                    .map_err(leasehold::Error::from)
            };
            sim.spawn_on(1, acquire).await.unwrap().unwrap();
            assert_eq!(find_leader(&sim).await, 0);
        };
        Sim::builder().start_no_agents().run(script).unwrap();
    }
}
