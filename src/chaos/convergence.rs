//! After all faults are undone, the membership must recover, and every name and set must be granted, even if as
//! many voters are dead as the cluster tolerates.

use std::{collections::BTreeMap, time::Duration};

use super::{
    check,
    environment::NemesisOp,
    history::{MembershipRecovery, Probe, RecordedSet},
    sim::Sim,
    workload::{give_up_after, request_for},
};
use crate::{rpc::MemberRole, types::NodeId};

const MS: Duration = Duration::from_millis(1);
/// The time for electing a leader, when there are no faults.
const ELECTION_TIME: Duration = Duration::from_secs(10);
/// The time for an agent to catch up. It may need two snapshots: one that was sent while it was dead, and a new one.
const CATCH_UP_TIME: Duration = Duration::from_secs(25);
/// The number of ttls before a name is granted: one for a dead holder and all dead waiters together, and one more because a new
/// leader starts every ttl again.
const EXPIRIES_MAX: u32 = 2;
/// The time for the membership to recover: an election, then one change after the other, for each member that joins or
/// leaves. An agent that was removed during a fault only notices it after twenty election timeouts without a leader.
const RECOVERY_TIME: Duration = Duration::from_secs(40);

/// Waits for the recovery, kills as many agents as the cluster tolerates, and acquires all names and sets. The
/// workload used leases with these maximum times.
pub(super) async fn converge(
    sim: &Sim,
    requests: Vec<RecordedSet>,
    (ttl_max, lock_delay_max): (Duration, Duration),
) {
    let within = ELECTION_TIME + EXPIRIES_MAX * (ttl_max + ttl_max / 50) + 2 * lock_delay_max;
    let mut alive: Vec<usize> = (0..sim.agents()).filter(|agent| sim.starts(*agent) > 0).collect();
    let probes = acquire_all(sim, &requests, &alive, within);
    let (_, (voters, count)) =
        futures_util::join!(probes, recover_membership(sim, &alive, sim.cluster().voters_max()));
    let tolerated = voters.len().saturating_sub(count / 2 + 1);
    let mut dead_voters = 0;
    for _ in 0..sim.random_below(tolerated as u64 + 1) {
        let dead = alive.remove(sim.random_below(alive.len() as u64) as usize);
        dead_voters += usize::from(voters.contains(&dead));
        sim.nemesis(NemesisOp::Crash(dead));
        sim.recorder().write(|history| history.killed_at_end.push(dead));
    }
    let is_minimal = dead_voters > 0 && voters.len() - dead_voters == count / 2 + 1;
    sim.recorder().write(|history| history.minimal_quorum = is_minimal);
    acquire_all(sim, &requests, &alive, within).await;
    let applied = |agent: &usize| sim.agent(*agent).map_or(0, |agent| agent.status().applied);
    let last = alive.iter().map(applied).max().unwrap_or(0);
    let from = sim.now();
    while alive.iter().any(|agent| applied(agent) < last) && sim.now() - from < CATCH_UP_TIME {
        sim.sleep(100 * MS).await;
    }
    sim.recorder().observe(|_| true);
}

/// Acquires each name or set on one of the agents, and records whether it took longer than rule L6 allows.
async fn acquire_all(sim: &Sim, requests: &[RecordedSet], alive: &[usize], within: Duration) {
    let probes = requests.iter().enumerate().filter_map(|(number, request)| {
        let (name, text) = (request.first()?.clone(), request.scope());
        let agent = alive[number % alive.len()];
        let (sim, from) = (sim.clone(), sim.now());
        Some(async move {
            let lease = give_up_after(&sim, within, async {
                loop {
                    let handle = sim.ready(agent).await;
                    match request_for(&handle, request).wait_at_most(within).acquire().await {
                        Ok(lease) => return lease,
                        Err(error) => {
                            sim.trace_note(format!("agent {agent} did not get {text} yet: {error}"))
                        }
                    }
                    sim.sleep(100 * MS).await;
                }
            });
            let lease = lease.await;
            let granted = lease.as_ref().map(|_| sim.now());
            let error = lease.is_none().then(|| match sim.agent(agent) {
                Some(handle) => {
                    let status = handle.status();
                    format!("term {}, leader {:?}, stopped {:?}", status.term, status.leader, status.stopped)
                }
                None => format!("agent {agent} is not ready: {:?}", sim.start_error(agent)),
            });
            let probe =
                Probe { name, set: request.clone().unless_plain(), agent, from, within, granted, error };
            sim.recorder().write(|history| history.probes.push(probe));
        })
    });
    futures_util::future::join_all(probes).await;
}

/// Waits until the membership is correct. Returns the agents that vote then, and the number of voters.
async fn recover_membership(sim: &Sim, alive: &[usize], voters_max: usize) -> (Vec<usize>, usize) {
    let from = sim.now();
    let mut wrong = "no leader was found".to_owned();
    let mut agents = alive.iter().cycle();
    while sim.now() - from < RECOVERY_TIME {
        let asked = agents.next().and_then(|agent| sim.agent(*agent));
        if let Some(agent) = asked
            && let Some(Ok(members)) = give_up_after(sim, RECOVERY_TIME / 10, agent.members()).await
        {
            let member = |agent: usize| Some((sim.cluster().node(agent)?, sim.cluster().may_vote(agent)));
            let nodes: Vec<(NodeId, bool)> = alive.iter().filter_map(|agent| member(*agent)).collect();
            let expected: BTreeMap<NodeId, bool> = nodes.iter().copied().collect();

            // Until the copy of a disk is recognized, its agent would count as one more voter that may be killed.
            let error = if nodes.len() > expected.len() {
                Some("two agents have the disk of one member".to_owned())
            } else {
                check::wrong_members(&members, &expected, voters_max)
            };
            match error {
                None => {
                    let at = Some(sim.now());
                    let recovery =
                        MembershipRecovery { from, within: RECOVERY_TIME, at, wrong: String::new() };
                    sim.recorder().write(|history| history.membership_recovery = Some(recovery));
                    let voters = || members.iter().filter(|member| member.role != MemberRole::Learner);
                    let votes = |agent: &&usize| {
                        voters().any(|member| Some(member.node) == sim.cluster().node(**agent))
                    };
                    return (alive.iter().filter(votes).copied().collect(), voters().count());
                }
                Some(error) => wrong = error,
            }
        }
        sim.sleep(100 * MS).await;
    }
    let recovery = MembershipRecovery { from, within: RECOVERY_TIME, at: None, wrong };
    sim.recorder().write(|history| history.membership_recovery = Some(recovery));
    // The voters are unknown, so no agent may be killed.
    (Vec::new(), 0)
}
