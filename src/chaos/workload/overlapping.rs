//! The workload for sets: few names in a small tree, so that most requests overlap.

use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{join_all, select_all},
};

use super::{
    MS, S, Workload, end_acquire, give_up_after, hold, read, record_loss, release, request_for, revoke,
    set_of,
    watchers::{watch_agents_in_turn, watch_while_running},
};
use crate::{
    Agent, Lease,
    chaos::{
        convergence::converge,
        history::{CallRequest, CallResponse, Probe, RecordedSet, WatchedNames},
        sim::Sim,
    },
    lease::LeaseRequest,
    runtime::{Either, select2},
    types::{Mode, Name},
};

/// Sorted. `src.rs` sorts between `src` and the names below it, but is not in its subtree.
const NAMES: [&str; 9] = ["a", "b", "c", "doc/x", "src", "src.rs", "src/lib/x", "src/lib/y", "src/x"];
const ROOTS: [&str; 4] = ["doc", "src", "src/lib", "src/x"];
/// Prefixes above, at and below the roots.
const PREFIXES: [&str; 6] = ["", "s", "src", "src/", "src/lib", "src/lib/x"];
/// The number of clients on each agent that choose their requests at random.
const CLIENTS: usize = 2;
const TTL_MIN: Duration = Duration::from_millis(1_200);
const TTL_MAX: Duration = Duration::from_secs(3);
const LOCK_DELAY_MAX: Duration = Duration::from_secs(1);
/// The time in which every program must finish after all faults are undone. Its agent may have to join again first.
const FINISH_TIME: Duration = Duration::from_secs(90);

/// Runs clients on every agent that take names, sets, subtrees and any one of several names, until all faults are undone.
/// Some programs wait without a limit, for a set or for one name after the other, and all of these must finish. Then it
/// kills as many agents as the cluster tolerates, and acquires overlapping sets. For
/// [`SimBuilder::workload`](crate::chaos::SimBuilder::workload).
pub async fn sets(sim: Sim) {
    let sim = sim.for_own_clients();
    sim.recorder().write(|history| history.ttl_max = TTL_MAX);
    let workload = Rc::new(Workload { sim: sim.clone(), fences: RefCell::default(), hold_time: 300 * MS });
    for agent in 0..sim.agents() {
        for number in 0..CLIENTS {
            let workload = workload.clone();
            sim.respawn_on(agent, move |handle| {
                client(workload.clone(), Caller::new(&workload, agent, number, handle))
            });
        }
        let workload = workload.clone();
        sim.respawn_on(agent, move |handle| watch_anything(workload.clone(), agent, handle));
    }
    sim.spawn(watch_agents_in_turn(workload.clone(), random_watch(&sim)));
    join_all((0..sim.agents()).map(|agent| run_programs(&workload, agent))).await;
    let probes = vec![
        set_of(&["a", "b", "c", "src.rs"], &["doc"]),
        set_of(&["a"], &["src"]),
        set_of(&["src/lib/x"], &[]),
        RecordedSet { is_any: true, ..set_of(&["src/x", "b"], &[]) },
    ];
    converge(&sim, probes, (TTL_MAX, LOCK_DELAY_MAX)).await;
}

/// A client of an agent.
struct Caller {
    agent: usize,
    handle: Agent,
    /// `None` if it is part of the agent's program.
    program: Option<String>,
}

impl Caller {
    /// In some seeds the agent is the program, in some each client is one, and in some a program spans two agents.
    fn new(workload: &Workload, agent: usize, number: usize, handle: Agent) -> Self {
        let program = match workload.sim.seed() % 5 {
            0 | 1 => None,
            2 | 3 => Some(format!("program-{agent}-{number}")),
            _ => Some(format!("program-{}-{number}", agent / 2)),
        };
        Self { agent, handle, program }
    }

    fn request(&self, sim: &Sim, set: &RecordedSet, mode: Mode) -> LeaseRequest {
        let request = request_for(&self.handle, set).mode(mode).ttl(sim.random_duration(TTL_MIN, TTL_MAX));
        match &self.program {
            Some(program) => request.program(program),
            None => request,
        }
    }

    /// Records an acquire. Returns its number.
    fn start_acquire(
        &self,
        workload: &Workload,
        set: &RecordedSet,
        mode: Mode,
        waits: bool,
    ) -> Option<usize> {
        let call = workload.start_call(self.agent, set.first()?, CallRequest::Acquire { mode, waits });
        workload.sim.recorder().write(|history| {
            history.calls.get_mut(call)?.set = set.clone().unless_plain();
            Some(call)
        })
    }
}

fn pick(sim: &Sim, texts: &[&'static str]) -> &'static str {
    texts[sim.random_below(texts.len() as u64) as usize]
}

/// From `least` to `most` texts, in any order and with repetitions.
fn pick_some(sim: &Sim, texts: &[&'static str], least: u64, most: u64) -> Vec<&'static str> {
    (0..least + sim.random_below(most - least + 1)).map(|_| pick(sim, texts)).collect()
}

/// Several names, subtrees, or both.
fn random_set(sim: &Sim) -> RecordedSet {
    match sim.random_below(2) {
        0 => set_of(&pick_some(sim, &NAMES, 2, 3), &[]),
        _ => set_of(&pick_some(sim, &NAMES, 0, 1), &pick_some(sim, &ROOTS, 1, 2)),
    }
}

/// A name, a set, or any one of several names.
fn random_request(sim: &Sim) -> RecordedSet {
    match sim.random_below(5) {
        0 | 1 => set_of(&[pick(sim, &NAMES)], &[]),
        2 => RecordedSet { is_any: true, ..set_of(&pick_some(sim, &NAMES, 2, 3), &[]) },
        _ => random_set(sim),
    }
}

fn random_mode(sim: &Sim) -> Mode {
    if sim.random_below(3) == 0 { Mode::Shared } else { Mode::Exclusive }
}

fn random_watch(sim: &Sim) -> WatchedNames {
    match sim.random_below(3) {
        0 => WatchedNames::Name(Name::literal(pick(sim, &NAMES))),
        _ => WatchedNames::Prefix(pick(sim, &PREFIXES).to_owned()),
    }
}

/// Watches a name or a prefix for a while.
async fn watch_anything(workload: Rc<Workload>, agent: usize, handle: Agent) {
    let sim = workload.sim.clone();
    let watch = watch_while_running(workload, agent, handle, random_watch(&sim), sim.random_below(2) == 0);
    give_up_after(&sim, sim.random_duration(S, 8 * S), watch).await;
}

/// Makes random calls. It never waits without a limit.
async fn client(workload: Rc<Workload>, caller: Caller) {
    let (sim, agent, handle) = (&workload.sim, caller.agent, &caller.handle);
    loop {
        sim.sleep(sim.random_duration(Duration::ZERO, 600 * MS)).await;
        if handle.status().stopped.is_some() {
            return;
        }
        let name = Name::literal(pick(sim, &NAMES));
        match sim.random_below(16) {
            0 => read(&workload, agent, handle, &name, Mode::Exclusive).await,
            1 => revoke(&workload, agent, handle, &name).await,
            2..5 => ask_whether_current(&workload, &caller, name).await,
            // In no order, so only the limit ends a deadlock.
            5 | 6 => {
                let steps = [random_request(sim), random_request(sim)];
                take_in_turn(&workload, &caller, &steps, Some(sim.random_duration(100 * MS, 2 * S))).await;
            }
            _ => acquire_and_hold(&workload, &caller).await,
        }
    }
}

/// Asks about the token of one of the last tenures: mostly with a name that it covers, otherwise with this one.
async fn ask_whether_current(workload: &Workload, caller: &Caller, name: Name) {
    let sim = &workload.sim;
    let age = sim.random_below(4) as usize;
    let Some(tenure) = sim.recorder().write(|history| history.tenures.iter().nth_back(age).cloned()) else {
        return;
    };
    let covered = NAMES.into_iter().filter(|name| tenure.scope().covers(&Name::literal(name)));
    let covered: Vec<_> = covered.collect();
    let keeps_name = covered.is_empty() || sim.random_below(4) == 0;
    let name = if keeps_name { name } else { Name::literal(pick(sim, &covered)) };
    let call = workload.start_call(caller.agent, &name, CallRequest::IsCurrent(tenure.token));
    let response = match caller.handle.is_current(name.as_str(), tenure.token).await {
        Ok(is_current) => CallResponse::IsCurrent(is_current),
        Err(error) => CallResponse::Failed(error.to_string()),
    };
    workload.end_call(call, response);
}

/// Acquires one lease with random options, holds it for a while, and ends it in a random way.
async fn acquire_and_hold(workload: &Workload, caller: &Caller) {
    let sim = &workload.sim;
    let set = random_request(sim);
    let gets_one_name = set.is_any || set.scope().plain_name().is_some();
    let mode =
        if gets_one_name && sim.random_below(8) == 0 { Mode::Permits { of: 2 } } else { random_mode(sim) };
    let mut request = caller.request(sim, &set, mode).wait_at_most(sim.random_duration(MS, 4 * S));
    let renewed = sim.random_below(4) > 0;
    if !renewed {
        request = request.without_renewal();
    }
    if gets_one_name && mode == Mode::Exclusive && sim.random_below(2) == 0 {
        request = request.lock_delay(sim.random_duration(MS, LOCK_DELAY_MAX));
    }
    let waits = sim.random_below(4) > 0;
    // The future is dropped before the answer, in the queue, or not at all.
    let patience = match sim.random_below(8) {
        0 => sim.random_duration(MS / 10, 10 * MS),
        1 => sim.random_duration(10 * MS, S),
        _ => 20 * S,
    };
    let Some(call) = caller.start_acquire(workload, &set, mode, waits) else { return };
    let acquired = async { if waits { request.acquire().await } else { request.try_acquire().await } };
    if let Some(lease) = end_acquire(workload, call, give_up_after(sim, patience, acquired).await) {
        hold(workload, caller.agent, lease, mode, renewed).await;
    }
}

/// Runs one program after the other on this agent, until all faults are undone. A program takes one set, or plain names in
/// sorted order, and waits without a limit. So it never finishes if the queue rule allows a deadlock.
async fn run_programs(workload: &Rc<Workload>, agent: usize) {
    let sim = &workload.sim;
    let next_start = async || {
        sim.sleep(sim.random_duration(MS, 600 * MS)).await;
        sim.ready(agent).await
    };
    while let Either::Second(handle) = select2(sim.healed(), next_start()).await {
        let steps = if sim.random_below(3) == 0 {
            vec![random_set(sim)]
        } else {
            let mut names = pick_some(sim, &NAMES, 2, 3);
            names.sort_unstable();
            names.dedup();
            names.into_iter().map(|name| set_of(&[name], &[])).collect()
        };
        let caller = Caller::new(workload, agent, CLIENTS, handle);
        let (task_workload, task_steps) = (workload.clone(), steps.clone());
        let program = async move { take_in_turn(&task_workload, &caller, &task_steps, None).await };
        let time_limit = async {
            sim.healed().await;
            sim.sleep(FINISH_TIME).await;
        };
        if let Either::Second(()) = select2(sim.spawn_on(agent, program), time_limit).await {
            record_unfinished_program(sim, agent, &steps);
        }
    }
}

fn record_unfinished_program(sim: &Sim, agent: usize, steps: &[RecordedSet]) {
    let Some((last, name)) = steps.last().and_then(|last| Some((last, last.first()?.clone()))) else {
        return;
    };
    let steps: Vec<String> = steps.iter().map(|step| step.scope().to_string()).collect();
    let probe = Probe {
        name,
        set: last.clone().unless_plain(),
        agent,
        from: sim.now().saturating_sub(FINISH_TIME),
        within: FINISH_TIME,
        granted: None,
        error: Some(format!("a program that takes {} has not finished", steps.join(", then "))),
    };
    sim.recorder().write(|history| history.probes.push(probe));
}

/// Acquires one lease after the other while it keeps the earlier ones, and then releases all. It stops when an acquire fails
/// or a lease is lost.
async fn take_in_turn(workload: &Workload, caller: &Caller, steps: &[RecordedSet], limit: Option<Duration>) {
    let sim = &workload.sim;
    let mut held: Vec<(usize, Arc<Lease>)> = Vec::new();
    for set in steps {
        let mode = random_mode(sim);
        let mut request = caller.request(sim, set, mode);
        if let Some(limit) = limit {
            request = request.wait_at_most(limit);
        }
        let Some(call) = caller.start_acquire(workload, set, mode, true) else { break };
        let Some(lease) = end_acquire(workload, call, while_held(&held, request.acquire()).await) else {
            break;
        };
        let lease = Arc::new(lease);
        held.push((sim.record_full_tenure(caller.agent, &lease, mode), lease));
        if while_held(&held, sim.sleep(sim.random_duration(MS, workload.hold_time))).await.is_none() {
            break;
        }
    }
    let end = async |(tenure, lease): (usize, Arc<Lease>)| match lease.check() {
        Ok(()) => release(workload, caller.agent, tenure, lease).await,
        Err(_) => record_loss(workload, tenure, &lease).await,
    };
    join_all(held.into_iter().map(end)).await;
}

/// Drops the future if one of the leases is lost.
async fn while_held<T>(held: &[(usize, Arc<Lease>)], future: impl Future<Output = T>) -> Option<T> {
    if held.is_empty() {
        return Some(future.await);
    }
    match select2(future, select_all(held.iter().map(|(_, lease)| lease.lost().boxed_local()))).await {
        Either::First(output) => Some(output),
        Either::Second(_) => None,
    }
}
