//! Agents found one cluster, even if they start minutes apart, crash, lose their power, or have a bad network, and even
//! if their lists of founders overlap or are corrected later.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc, time::Duration};

use leasehold::chaos::{
    Failpoint, FailpointEffect, FailpointRule, LinkConditions, NemesisOp, Sim, TraceEvent,
};

use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

/// The time for founding a cluster without faults. The founders ask each other every 250 ms, and are restarted after a
/// second if they were refused.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);
const AGENTS: usize = 5;

/// Restarts agents that stopped or failed to start, and collects the ids of their clusters.
async fn restart_stopped(
    sim: Sim,
    started_agents: Rc<RefCell<BTreeSet<usize>>>,
    clusters: Rc<RefCell<BTreeSet<String>>>,
) {
    loop {
        for agent in started_agents.borrow().clone() {
            match sim.agent(agent) {
                Some(handle) if handle.status().stopped.is_none() => {
                    clusters.borrow_mut().insert(handle.status().cluster.to_string());
                }
                _ if sim.is_starting(agent) => {}
                _ => sim.nemesis(NemesisOp::Restart(agent)),
            }
        }
        sim.sleep(S).await;
    }
}

/// Runs `founding` while the agents are restarted. Also returns all clusters that there were.
async fn with_restarts(
    sim: &Sim,
    started_agents: Rc<RefCell<BTreeSet<usize>>>,
    founding: impl Future<Output = Result<(), String>>,
) -> (BTreeSet<String>, Result<(), String>) {
    let clusters: Rc<RefCell<BTreeSet<String>>> = Rc::default();
    let restarts = restart_stopped(sim.clone(), started_agents, clusters.clone());
    let (founding, restarts) = (std::pin::pin!(founding), std::pin::pin!(restarts));
    let result = match futures_util::future::select(founding, restarts).await {
        futures_util::future::Either::Left((result, _)) => result,
        futures_util::future::Either::Right(_) => unreachable!("this never ends"),
    };
    let clusters = clusters.borrow().clone();
    (clusters, result)
}

/// Injects a random fault.
fn inject_fault(sim: &Sim, agents: usize) {
    let agent = sim.random_below(agents as u64) as usize;
    let other = (agent + 1 + sim.random_below(agents as u64 - 1) as usize) % agents;
    let at_failpoints = |effect| {
        let one_in = 1 + sim.random_below(30);
        NemesisOp::ArmFailpoints(FailpointRule { at: None, one_in, times_max: 2, effect })
    };
    sim.nemesis(match sim.random_below(8) {
        0 => NemesisOp::Crash(agent),
        1 => NemesisOp::PowerLoss(agent),
        2 => NemesisOp::Isolate(agent),
        3 => NemesisOp::Cut { from: agent, to: other },
        4 => NemesisOp::LinkConditions(LinkConditions { loss: 0.2, ..LinkConditions::bad() }),
        5 => at_failpoints(FailpointEffect::Crash),
        6 => at_failpoints(FailpointEffect::PowerLoss),
        _ => NemesisOp::HealAll,
    });
}

/// There are two lists of founders, which share one agent.
#[derive(Clone, Copy)]
struct FounderLists {
    /// The first list has the agents below this number. They found the cluster at the end.
    founders: usize,
    /// The agent in both lists.
    shared: usize,
    /// Whether the shared agent gets the second list at first.
    is_wrong: bool,
}

/// Starts the founders one after the other, with faults. Returns all clusters that there were, and whether the founders
/// with the first list found one in time.
async fn run_script(sim: Sim) -> (BTreeSet<String>, Result<(), String>) {
    let started_agents = Rc::new(RefCell::new(BTreeSet::new()));
    let founders = if sim.random_below(2) == 0 { AGENTS } else { 3 };
    let shared = sim.random_below(founders as u64) as usize;
    let is_wrong = founders < AGENTS && sim.random_below(3) == 0;
    for agent in 0..AGENTS {
        if agent >= founders || agent == shared && is_wrong {
            sim.set_founders(agent, (founders..AGENTS).chain([shared]));
        } else {
            sim.set_founders(agent, 0..founders);
        }
    }
    let lists = FounderLists { founders, shared, is_wrong };
    let founding = found_with_faults(sim.clone(), started_agents.clone(), lists);
    with_restarts(&sim, started_agents, founding).await
}

async fn found_with_faults(
    sim: Sim,
    started_agents: Rc<RefCell<BTreeSet<usize>>>,
    FounderLists { founders, shared, is_wrong }: FounderLists,
) -> Result<(), String> {
    let interval_max = [MS * 100, S, 30 * S, 300 * S][sim.random_below(4) as usize];
    let mut order: Vec<usize> = (0..AGENTS).collect();
    while !order.is_empty() {
        let agent = order.remove(sim.random_below(order.len() as u64) as usize);
        started_agents.borrow_mut().insert(agent);
        sim.nemesis(NemesisOp::Restart(agent));
        sim.sleep(sim.random_duration(Duration::ZERO, interval_max)).await;
        if sim.random_below(2) == 0 {
            inject_fault(&sim, AGENTS);
        }
    }
    for _ in 0..sim.random_below(8) {
        sim.sleep(sim.random_duration(Duration::ZERO, 500 * MS)).await;
        inject_fault(&sim, AGENTS);
    }
    // Undo all faults, and correct the wrong list. The agent already used its disk.
    sim.nemesis(NemesisOp::DisarmFailpoints);
    sim.nemesis(NemesisOp::HealAll);
    sim.nemesis(NemesisOp::LinkConditions(LinkConditions::default()));
    sim.sleep(S).await;
    if is_wrong {
        sim.set_founders(shared, 0..founders);
        sim.nemesis(NemesisOp::Restart(shared));
    } else {
        // The founders with the second list would keep those with the first list from founding a cluster.
        started_agents.borrow_mut().retain(|agent| *agent < founders);
        (founders..AGENTS).for_each(|agent| sim.nemesis(NemesisOp::Crash(agent)));
    }
    let from = sim.now();
    let mut result = Err(String::new());
    while sim.now() - from < BOOTSTRAP_TIMEOUT {
        let of = |agent: usize| sim.agent(agent).map(|agent| agent.status().cluster);
        let all: Vec<_> = (0..founders).map(of).collect();
        if all.iter().all(|cluster| cluster.is_some() && *cluster == all[0]) {
            let lease = sim.ready(0).await.acquire("orders.db").await;
            result = lease.map(drop).map_err(|error| error.to_string());
            break;
        }
        let errors: Vec<_> = (0..founders).map(|agent| sim.start_error(agent)).collect();
        result = Err(format!("{all:?} {errors:?}"));
        sim.sleep(100 * MS).await;
    }
    // The shared agent may already be in the cluster of the second list, or have promised to join it. Then there is no
    // other cluster.
    if is_wrong { Ok(()) } else { result }
}

/// Runs a script with a seed, and checks the result.
fn run<F>(seed: u64, script: impl FnOnce(Sim) -> F) -> Result<(), String>
where
    F: Future<Output = (BTreeSet<String>, Result<(), String>)>,
{
    let report = Sim::builder().seed(seed).agents(AGENTS).start_no_agents().run(script);
    let report = report.map_err(|error| error.to_string())?;
    let (clusters, result) = report.value;
    if clusters.len() > 1 {
        return Err(format!("{clusters:?}"));
    }
    let violations = leasehold::chaos::check::all(&report.history);
    if !violations.is_empty() {
        return Err(format!("{violations:?}"));
    }
    result.map_err(|error| format!("no cluster within {BOOTSTRAP_TIMEOUT:?}: {error}"))
}

/// A part of `fleet/all_modes/`.
pub(crate) fn run_with_faults(seed: u64) -> Result<(), String> {
    run(seed, run_script)
}

/// Starts all founders at once. One of them ends at the rule's failpoint, perhaps before a log entry has reached the others.
async fn run_with_early_end(sim: Sim, rule: FailpointRule) -> (BTreeSet<String>, Result<(), String>) {
    sim.nemesis(NemesisOp::ArmFailpoints(rule));
    // Other failpoints are reached only with some seeds, or never.
    let must_end = rule.one_in == 1
        && rule.at.is_some_and(|at| {
            at.is_of_bootstrap()
                || [Failpoint::AfterAppend, Failpoint::AfterVote, Failpoint::AfterApply].contains(&at)
        });
    let founding = async {
        while sim.now() < BOOTSTRAP_TIMEOUT {
            if (0..AGENTS).all(|agent| sim.agent(agent).is_some()) {
                sim.nemesis(NemesisOp::DisarmFailpoints);
                let is_end = |(_, event): &(_, TraceEvent)| matches!(event, TraceEvent::Failpoint { .. });
                assert!(!must_end || sim.trace().events.iter().any(is_end), "no founder has ended: {rule:?}");
                let lease = sim.ready(0).await.acquire("orders.db").await;
                return lease.map(drop).map_err(|error| format!("{rule:?}: {error}"));
            }
            sim.sleep(100 * MS).await;
        }
        Err(format!("{rule:?}"))
    };
    with_restarts(&sim, Rc::new(RefCell::new((0..AGENTS).collect())), founding).await
}

#[test]
fn founders_bootstrap_one_cluster_wherever_one_of_them_ends() {
    let all = Failpoint::ALL.len() as u64;
    run_seeds(seeds(all as u32, 8 * all as u32), |seed| {
        let effect = [FailpointEffect::Crash, FailpointEffect::PowerLoss][(seed / all % 2) as usize];
        let at = Some(Failpoint::ALL[(seed % all) as usize]);
        let rule = FailpointRule { at, one_in: 1 + seed / all / 2 % 4, times_max: 1, effect };
        run(seed, |sim| run_with_early_end(sim, rule))
    });
}

/// Otherwise each founder would have to register its version, which the leader accepts only after a second.
#[test]
fn new_cluster_has_the_newest_format_from_its_first_entry() {
    for agents in [1, 3] {
        let script = async |sim: Sim| {
            let status = sim.ready(0).await.status();
            assert_eq!(status.format_version, leasehold::testing::ARTIFICIAL_VERSION - 1);
            let changes = sim.trace().events.into_iter().filter_map(|(_, event)| match event {
                leasehold::chaos::TraceEvent::Reconfigured { index, .. } => Some(index),
                _ => None,
            });
            assert_eq!(changes.collect::<BTreeSet<_>>().len(), 1);
        };
        Sim::builder().agents(agents).run(script).unwrap();
    }
}

#[test]
fn ttl_max_of_founders_in_memory_counts_from_the_first_grant_and_their_wait_covers_it() {
    for agents in [1, 3] {
        let script = async |sim: Sim| {
            for agent in 0..agents {
                sim.configure(agent, |builder| builder.ttl_max(12 * S));
                sim.nemesis(NemesisOp::Restart(agent));
            }
            let client = sim.client(agents, "client").connect_within(30 * S).connect().await.unwrap();
            let _lease = client.lease("allowed").ttl(12 * S).acquire().await.unwrap();
            assert!(sim.now() > 12 * S, "{:?}", sim.now());
            let refused = client.lease("longer").ttl(13 * S).acquire().await.unwrap_err();
            assert!(refused.to_string().contains("the longest in this cluster is 12s"), "{refused}");
        };
        Sim::builder().agents(agents).spares(1).in_memory().start_no_agents().run(script).unwrap();
    }
}
