//! A script with random faults and clients on every agent, which `replay.rs` runs.
//!
//! On the way, it checks some rules in a simple way: mutual exclusion, increasing tokens, fresh reads, equal replicas,
//! and recovery.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::{Rc, Weak},
    time::Duration,
};

use leasehold::{
    Agent, Lease, Token,
    chaos::{DiskFault, LinkConditions, NemesisOp, Report, Sim, SimBuilder, Trace, TraceEvent},
    settings::Timing,
};

use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

/// The leases that clients hold, and the last token of each name.
#[derive(Clone, Default)]
pub(crate) struct LeaseObserver {
    leases: Rc<RefCell<Vec<Weak<Lease>>>>,
    last_tokens: Rc<RefCell<BTreeMap<String, Token>>>,
    grants: Rc<RefCell<u64>>,
}

impl LeaseObserver {
    /// A client got a lease. Its token must be larger than the one before (L2).
    pub(crate) fn add(&self, sim: &Sim, agent: usize, lease: &Rc<Lease>) {
        let name = lease.name().to_string();
        sim.note(format!("agent {agent} has {name} with {}", lease.token()));
        let before = self.last_tokens.borrow_mut().insert(name.clone(), lease.token());
        assert!(
            before.is_none_or(|before| before < lease.token()),
            "{name}: {} after {before:?}",
            lease.token()
        );
        self.leases.borrow_mut().push(Rc::downgrade(lease));
        *self.grants.borrow_mut() += 1;
        self.check();
    }

    /// A name has one holder at a time (L1).
    pub(crate) fn check(&self) {
        let mut holders = BTreeMap::new();
        self.leases.borrow_mut().retain(|lease| lease.strong_count() > 0);
        for lease in self.leases.borrow().iter().filter_map(Weak::upgrade) {
            if lease.check().is_ok() {
                let other = holders.insert(lease.name().clone(), lease.token());
                assert_eq!(other, None, "two clients hold {}", lease.name());
            }
        }
    }

    fn last_token(&self, name: &str) -> Option<Token> {
        self.last_tokens.borrow().get(name).copied()
    }
}

/// Acquires leases in random ways, holds them for a while, and releases or drops them.
async fn client(sim: Sim, agent: usize, observer: LeaseObserver) {
    loop {
        let name = format!("name-{}", sim.random_below(3));
        sim.sleep(sim.random_duration(Duration::ZERO, S)).await;
        let handle = sim.ready(agent).await;
        if sim.random_below(4) == 0 {
            read(&sim, &handle, &name, &observer).await;
            continue;
        }
        let ttl = Duration::from_millis(2_000 + sim.random_below(4_000));
        let mut request = handle.lease(&name).ttl(ttl).wait_at_most(sim.random_duration(MS, 30 * S));
        if sim.random_below(5) == 0 {
            request = request.without_renewal();
        }
        let limit = sim.random_duration(100 * MS, 60 * S);
        let acquired = async {
            if sim.random_below(4) == 0 { request.try_acquire().await } else { request.acquire().await }
        };
        let lease = match give_up_after(&sim, limit, acquired).await {
            Some(Ok(lease)) => Rc::new(lease),
            Some(Err(error)) => {
                sim.note(format!("agent {agent} got no {name}: {error}"));
                continue;
            }
            None => continue,
        };
        observer.add(&sim, agent, &lease);
        let hold = sim.random_duration(Duration::ZERO, 4 * S);
        if let Err(lost) = lease.guard(sim.sleep(hold)).await {
            sim.note(format!("agent {agent} lost {name}: {}", lost.reason));
        }
        match (Rc::try_unwrap(lease), sim.random_below(3)) {
            (Ok(lease), 0) => drop(lease),
            (Ok(lease), _) => {
                let released = lease.release().await;
                sim.note(format!("agent {agent} released {name}: {}", released.is_ok()));
            }
            (Err(_), _) => {}
        }
    }
}

/// Drops the future if it takes longer than this.
async fn give_up_after<T>(sim: &Sim, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    let sleep = sim.sleep(limit);
    let (future, sleep) = (std::pin::pin!(future), std::pin::pin!(sleep));
    match futures_util::future::select(future, sleep).await {
        futures_util::future::Either::Left((output, _)) => Some(output),
        futures_util::future::Either::Right(_) => None,
    }
}

/// A read must not return a holder before the last one that was known when it started.
async fn read(sim: &Sim, agent: &Agent, name: &str, observer: &LeaseObserver) {
    let before = observer.last_token(name);
    if let Ok(Some(holder)) = agent.holder(name).await {
        sim.note(format!("{name} is held with {}", holder.token));
        assert!(
            before.is_none_or(|before| before <= holder.token),
            "a stale read: {} after {before:?}",
            holder.token
        );
    }
}

fn start_clients(sim: &Sim, agent: usize, observer: &LeaseObserver) {
    for _ in 0..2 {
        drop(sim.spawn_on(agent, client(sim.clone(), agent, observer.clone())));
    }
}

/// Starts an agent and its clients.
fn start(sim: &Sim, agent: usize, observer: &LeaseObserver) {
    sim.nemesis(NemesisOp::Restart(agent));
    start_clients(sim, agent, observer);
}

/// Undoes all faults of an agent.
fn heal(sim: &Sim, agent: usize, observer: &LeaseObserver) {
    sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Repair });
    sim.nemesis(NemesisOp::Rejoin(agent));
    sim.nemesis(NemesisOp::Resume(agent));
    let is_running = sim.agent(agent).is_some_and(|agent| agent.status().stopped.is_none());
    if !is_running {
        start(sim, agent, observer);
    }
}

/// Injects a random fault.
fn inject_fault(sim: &Sim, agent: usize) {
    let other = (agent + 1 + sim.random_below(sim.agents() as u64 - 1) as usize) % sim.agents();
    let time = |least, most| sim.random_duration(least, most);
    let disk = |fault| NemesisOp::Disk { agent, fault };
    sim.nemesis(match sim.random_below(15) {
        0 | 1 => NemesisOp::Crash(agent),
        2 | 3 => NemesisOp::PowerLoss(agent),
        4 => NemesisOp::Pause(agent),
        5 => NemesisOp::Suspend(agent),
        6 => NemesisOp::Isolate(agent),
        7 => NemesisOp::Cut { from: agent, to: other },
        8 => NemesisOp::ClockBack { agent, by: time(MS, 20 * S) },
        9 => disk(DiskFault::Slow(50)),
        10 => disk(DiskFault::Stall(time(MS, 2 * S))),
        11 => disk(DiskFault::Full(true)),
        12 => disk(DiskFault::FailSome(0.05)),
        13 => NemesisOp::LinkConditions(if sim.random_below(2) == 0 {
            LinkConditions::bad()
        } else {
            LinkConditions::default()
        }),
        _ => {
            if let Some(handle) = sim.agent(agent) {
                sim.note(format!("agent {agent} is shut down"));
                drop(sim.spawn_on(agent, async move { handle.shutdown().await }));
            }
            return;
        }
    });
}

/// The script. At the end, it undoes all faults, and every agent must get a lease. Returns the number of granted
/// leases.
async fn script(sim: Sim, fault_time: Duration) -> u64 {
    let observer = LeaseObserver::default();
    (0..sim.agents()).for_each(|agent| start_clients(&sim, agent, &observer));
    let end = sim.now() + fault_time;
    while sim.now() < end {
        let agent = sim.random_below(sim.agents() as u64) as usize;
        match sim.random_below(10) {
            0..5 => inject_fault(&sim, agent),
            5..9 => heal(&sim, agent, &observer),
            _ if sim.random_below(4) == 0 => {
                (0..sim.agents()).for_each(|agent| sim.nemesis(NemesisOp::PowerLoss(agent)));
                sim.sleep(S).await;
                (0..sim.agents()).for_each(|agent| start(&sim, agent, &observer));
            }
            _ => sim.nemesis(NemesisOp::HealAll),
        }
        let pause = sim.now() + sim.random_duration(100 * MS, 4 * S);
        while sim.now() < pause {
            sim.sleep(10 * MS).await;
            observer.check();
        }
    }
    sim.nemesis(NemesisOp::HealAll);
    sim.nemesis(NemesisOp::LinkConditions(LinkConditions::default()));
    (0..sim.agents()).for_each(|agent| heal(&sim, agent, &observer));
    for agent in 0..sim.agents() {
        let last_lease = sim.spawn_on(agent, {
            let (sim, observer) = (sim.clone(), observer.clone());
            async move {
                // The agent may be shutting down.
                while sim.ready(agent).await.status().stopped.is_some() {
                    sim.sleep(S).await;
                }
                let lease = sim.ready(agent).await.lease("last").wait_at_most(100 * S).acquire().await;
                lease.map(|lease| observer.add(&sim, agent, &Rc::new(lease)))
            }
        });
        match give_up_after(&sim, 200 * S, last_lease).await {
            Some(Ok(Ok(()))) => {}
            // The agent was shutting down when the faults were undone.
            Some(Err(_) | Ok(Err(leasehold::errors::AcquireError::Stopped { .. }))) | None => {
                start(&sim, agent, &observer);
                let handle = give_up_after(&sim, 100 * S, sim.ready(agent)).await;
                let handle = handle.unwrap_or_else(|| panic!("agent {agent} does not start"));
                let lease = handle.lease("last").wait_at_most(100 * S).acquire().await;
                let _ = lease
                    .unwrap_or_else(|error| panic!("agent {agent} got no lease after the faults: {error}"));
            }
            Some(Ok(Err(error))) => panic!("agent {agent} got no lease after the faults: {error}"),
        }
    }
    *observer.grants.borrow()
}

/// All agents must compute the same changes from the same entry (L8).
fn check_replicas(trace: &Trace) {
    let mut applied = BTreeMap::new();
    for (_, event) in &trace.events {
        if let TraceEvent::Applied { agent, index, term, digest } = event {
            let (first, before) = *applied.entry(*index).or_insert((*agent, (*term, *digest)));
            assert_eq!(before, (*term, *digest), "entry {index} of agents {first} and {agent}");
        }
    }
}

/// Settings that vary from seed to seed. Snapshots are frequent, and clocks keep the drift bound.
pub(crate) fn cluster(seed: u64) -> SimBuilder {
    Sim::builder()
        .seed(seed)
        .agents(if seed.is_multiple_of(3) { 5 } else { 3 })
        .snapshot_after(40, 10)
        .timing(if seed.is_multiple_of(4) { Timing::fast_lan() } else { Timing::default() })
        .link_conditions(if seed.is_multiple_of(5) {
            LinkConditions::bad()
        } else {
            LinkConditions::default()
        })
        .shuffle([0.0, 0.1, 0.5, 1.0][seed as usize % 4])
        .clock_rates(if seed.is_multiple_of(2) { 4_900 } else { 100 })
}

/// Runs the script with this seed.
pub(crate) fn run(seed: u64, fault_time: Duration) -> Report<u64> {
    let report = cluster(seed).run(|sim| script(sim, fault_time)).unwrap_or_else(|error| panic!("{error}"));
    check_replicas(&report.trace);
    report
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn a_cluster_survives_a_minute_of_random_faults() {
    run_seeds(seeds(20, 100), |seed| {
        run(seed, 60 * S);
        Ok(())
    });
}
