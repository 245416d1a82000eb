//! The speed of the simulation: simulated seconds for each second of CPU time.
//!
//! `cargo bench -p benchmarks --bench simulation --features leasehold/chaos`, and `-- --quick` for shorter runs. Each
//! row is the median of some seeds, for a cluster with the default timing (a heartbeat every 100 ms).

#![allow(
    clippy::print_stdout,
    clippy::expect_used,
    reason = "a benchmark prints its results, and panics at the first error"
)]

use std::time::Duration;

use leasehold::chaos::{FaultPlan, LinkConditions, NemesisOp, Sim, SimBuilder, workload};

const SEEDS: u64 = 5;
const S: Duration = Duration::from_secs(1);

/// Starts clients on every agent. They acquire a lease, hold it for a moment, and release it.
fn start_clients(sim: &Sim, per_agent: usize) {
    for agent in 0..sim.agents() {
        for client in 0..per_agent {
            let client_sim = sim.clone();
            drop(sim.spawn_on(agent, async move {
                loop {
                    let name = format!("name-{}", client % 4);
                    let handle = client_sim.ready(agent).await;
                    if let Ok(lease) = handle.lease(&name).acquire().await {
                        client_sim.sleep(client_sim.random_duration(S / 100, S / 10)).await;
                        drop(lease.release().await);
                    }
                    client_sim.sleep(client_sim.random_duration(S / 100, S / 10)).await;
                }
            }));
        }
    }
}

async fn idle(sim: Sim, time: Duration) {
    sim.sleep(time).await;
}

async fn busy(sim: Sim, time: Duration) {
    start_clients(&sim, 4);
    sim.sleep(time).await;
}

/// An agent crashes or is cut off every few seconds, and comes back.
async fn faulty(sim: Sim, time: Duration) {
    start_clients(&sim, 4);
    let end = sim.now() + time;
    while sim.now() < end {
        let agent = sim.random_below(sim.agents() as u64) as usize;
        sim.nemesis(if sim.random_below(2) == 0 {
            NemesisOp::Crash(agent)
        } else {
            NemesisOp::Isolate(agent)
        });
        sim.sleep(sim.random_duration(S, 3 * S)).await;
        sim.nemesis(NemesisOp::HealAll);
        if sim.agent(agent).is_none() {
            sim.nemesis(NemesisOp::Restart(agent));
        }
        sim.sleep(sim.random_duration(S, 3 * S)).await;
    }
}

/// A holder that works in short steps, with the timers of the simulation or in a task of tokio.
#[expect(clippy::disallowed_methods, reason = "it compares tokio's timers with the simulation's")]
async fn holder<const USES_TOKIO: bool>(sim: Sim, time: Duration) {
    async fn work<F: Future>(agent: leasehold::Agent, sleep: impl Fn(Duration) -> F) {
        let lease = agent.acquire("job").await.expect("there is no fault");
        while lease.check().is_ok() {
            sleep(S / 20).await;
        }
    }

    for index in 0..sim.agents() {
        let agent = sim.ready(index).await;
        let client_sim = sim.clone();
        drop(sim.spawn_on(index, async move {
            if USES_TOKIO {
                tokio::spawn(work(agent, tokio::time::sleep));
            } else {
                work(agent, |span| client_sim.sleep(span)).await;
            }
        }));
    }
    sim.sleep(time).await;
}

/// Clients that use every operation, with random faults.
async fn swarm(sim: Sim, _: Duration) {
    workload::leases(sim).await;
}

/// The CPU time of this thread, in seconds.
fn cpu_seconds() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn row<Fut: Future<Output = ()>>(
    name: &str,
    time: Duration,
    builder: impl Fn() -> SimBuilder,
    script: fn(Sim, Duration) -> Fut,
) {
    let mut runs: Vec<(f64, f64, f64)> = (0..SEEDS)
        .map(|seed| {
            let start = cpu_seconds();
            let report = builder().seed(seed).run(|sim| script(sim, time)).expect("the run ends well");
            let simulated = report.simulated.as_secs_f64();
            let per_second = |count: u64| count as f64 / simulated;
            (simulated / (cpu_seconds() - start), per_second(report.trace.count), per_second(report.polls))
        })
        .collect();
    runs.sort_by(|one, other| one.0.total_cmp(&other.0));
    let (speed, events, polls) = runs[runs.len() / 2];
    println!("| {name:<46} | {speed:>7.0} | {events:>6.0} | {polls:>6.0} |");
}

fn main() {
    let time = if std::env::args().any(|arg| arg == "--quick") { 20 * S } else { 200 * S };
    println!("| {:<46} | times real | events/s | polls/s |", "simulated");
    println!("| {:-<46} | ------- | ------ | ------ |", "");
    let default = |agents| move || Sim::builder().agents(agents);
    let bad_links = || Sim::builder().agents(5).link_conditions(LinkConditions::bad());
    row("3 agents, idle", time, default(3), idle);
    row("3 agents, 3 clients with Sim::sleep", time, default(3), holder::<false>);
    row("3 agents, 3 tasks of tokio", time, default(3), holder::<true>);
    row("5 agents, idle", time, default(5), idle);
    row("5 agents, 20 clients", time, default(5), busy);
    row("5 agents, 20 clients, bad links", time, bad_links, busy);
    row("5 agents, 20 clients, bad links, faults", time, bad_links, faulty);
    let with_swarm = || workload::cluster(0, 5, FaultPlan::swarm()).fault_time(time);
    row("5 agents, 15 clients, random faults", time, with_swarm, swarm);
}
