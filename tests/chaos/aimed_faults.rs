//! The plan for users' programs finds their bugs, and correct programs pass it and a swarm.
//!
//! In `.ci/full simulations`, a window of 5 ms must be found within 10 seeds, a read before the fence by 5 of 20 seeds,
//! and the correct programs must pass 300 seeds. The programs in `tests/planted_bugs/` test `leasehold chaos exec` in the same way, and their correct variants must
//! pass the same seeds:
//!
//! | argument of `.ci/planted-bugs` | bug | must be found |
//! | --- | --- | --- |
//! | `files` | a file without a fence, an ignored loss, a cached leadership | by 2 of 3 seeds, in two minutes each |
//! | `postgres`, `redis` | no fence, and a write 0, 5 or 300 ms after the check | by 5 of 5 seeds, in one minute each |
//! | | a fence of two statements; a retry that isn't idempotent | by 3 of 5 seeds, in two minutes each |

use std::{
    cell::{Cell, RefCell},
    future::pending,
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use leasehold::{
    Agent, Fence, Token,
    chaos::{Fault, FaultPlan, ScheduledFault, Sim, Target, workload},
    write_leases::{Access, StoreLease, WriteLease},
};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    MS, S,
    seeds::{run_seeds, seeds, variants},
};

/// A worker like that of `docs/testing-your-program.md`, with `Sim::sleep` for its database, and variations of it.
#[derive(Clone, Copy)]
struct Worker {
    ttl: Duration,
    is_fenced: bool,
    /// Between its check and its read. A pause there does no harm.
    harmless_awaits: u32,
    /// Whether another client of each agent checks a lease of its own much more often.
    has_presence: bool,
}

const OF_THE_GUIDE: Worker =
    Worker { ttl: Duration::from_secs(2), is_fenced: false, harmless_awaits: 0, has_presence: false };
const WITH_DEFAULT_TTL: Worker = Worker { ttl: Duration::from_secs(10), ..OF_THE_GUIDE };

impl Worker {
    async fn work(self, sim: Sim, agent: Agent, store: Rc<(Fence, RefCell<Vec<usize>>)>) {
        let (fence, invoices) = &*store;
        let Ok(lease) = agent.lease("invoices").ttl(self.ttl).acquire().await else { return };
        let is_admitted = || !self.is_fenced || fence.admit(lease.token()).is_ok();
        while lease.check().is_ok() && is_admitted() {
            for _ in 0..self.harmless_awaits {
                sim.sleep(20 * MS).await;
            }
            let number = invoices.borrow().len();
            sim.sleep(5 * MS).await;
            if is_admitted() {
                invoices.borrow_mut().push(number);
            }
            sim.sleep(S).await;
        }
    }

    fn run(self, seed: u64, plan: FaultPlan) -> Result<(), String> {
        let run = Sim::builder().seed(seed).faults(plan).fault_time(20 * S).workload(|sim| async move {
            let store = Rc::new((Fence::in_memory(), RefCell::default()));
            for index in 0..sim.agents() {
                let shared = (sim.clone(), store.clone());
                sim.respawn_on(index, move |agent| self.work(shared.0.clone(), agent, shared.1.clone()));
                if self.has_presence {
                    let client_sim = sim.clone();
                    sim.respawn_on(index, move |agent| show_presence(client_sim.clone(), agent, index));
                }
            }
            sim.healed().await;
            store.1.take()
        });
        let invoices = run.run().map_err(|failure| failure.to_string())?.value;
        match invoices.is_sorted_by(|one, next| one < next) {
            true if invoices.is_empty() => Err("no invoice was written".to_owned()),
            true => Ok(()),
            false => Err("disorder".to_owned()),
        }
    }

    fn assert_is_found(self) {
        let error = seeds(10, 10).find_map(|seed| self.run(seed, FaultPlan::aimed_at_holders()).err());
        assert_eq!(error.as_deref(), Some("disorder"));
    }
}

async fn show_presence(sim: Sim, agent: Agent, index: usize) {
    let Ok(lease) = agent.lease(&format!("alive/{index}")).ttl(2 * S).acquire().await else { return };
    while lease.check().is_ok() {
        sim.sleep(10 * MS).await;
    }
}

#[test]
fn window_of_5_ms_is_found_within_ten_seeds() {
    OF_THE_GUIDE.assert_is_found();
    WITH_DEFAULT_TTL.assert_is_found();
}

#[test]
fn window_is_found_behind_other_awaits_and_beside_other_checks() {
    Worker { harmless_awaits: 2, ..OF_THE_GUIDE }.assert_is_found();
    Worker { has_presence: true, ..OF_THE_GUIDE }.assert_is_found();
}

#[test]
fn fenced_workers_pass_both_plans() {
    for worker in variants([OF_THE_GUIDE, WITH_DEFAULT_TTL]) {
        for plan in [FaultPlan::aimed_at_holders, FaultPlan::swarm] {
            run_seeds(seeds(1, 300), |seed| Worker { is_fenced: true, ..worker }.run(seed, plan()));
        }
    }
}

/// Where a service on tokio does its work.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Shape {
    InClient,
    InTask,
    BesideBusyTask,
    TaskForEachWrite,
    /// In a task that reads only once, after the grant.
    WithCachedNumber,
    /// In a task that never checks, under one guard.
    UnderGuard,
}

const SHAPES: [Shape; 6] = [
    Shape::InClient,
    Shape::InTask,
    Shape::BesideBusyTask,
    Shape::TaskForEachWrite,
    Shape::WithCachedNumber,
    Shape::UnderGuard,
];

/// The calls with which a service sends its token.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fenced {
    Nothing,
    Writes,
    ReadsAndWrites,
}

struct Service {
    shape: Shape,
    fenced: Fenced,
    fence: Fence,
    invoices: Mutex<Vec<(usize, Token)>>,
}

#[expect(clippy::disallowed_methods, reason = "the service is ordinary tokio code")]
impl Service {
    async fn serve(self: Arc<Self>, agent: Agent) {
        let mut tasks = JoinSet::new();
        match self.shape {
            Shape::InClient | Shape::TaskForEachWrite => return self.work(agent).await,
            Shape::InTask | Shape::WithCachedNumber | Shape::UnderGuard => {}
            Shape::BesideBusyTask => drop(tasks.spawn(async {
                loop {
                    sleep(20 * MS).await;
                }
            })),
        }
        tasks.spawn(self.work(agent));
        tasks.join_next().await;
    }

    async fn work(self: Arc<Self>, agent: Agent) {
        let Ok(lease) = agent.lease("invoices").ttl(2 * S).acquire().await else { return };
        let token = lease.token();
        if self.fenced == Fenced::ReadsAndWrites && self.fence.admit(token).is_err() {
            return;
        }
        if self.shape == Shape::UnderGuard {
            // The guard can't take back a write that is on its way.
            let writes = async {
                while tokio::spawn(self.clone().write(token, None)).await.is_ok() {
                    sleep(S).await;
                }
            };
            return drop(lease.guard(writes).await);
        }

        let mut cached = None;
        if self.shape == Shape::WithCachedNumber {
            sleep(5 * MS).await;
            cached = Some(self.invoices.lock().unwrap().len()..);
        }

        while lease.check().is_ok() {
            let write = self.clone().write(token, cached.as_mut().and_then(Iterator::next));
            match self.shape {
                Shape::TaskForEachWrite => tokio::spawn(write).await.unwrap(),
                _ => write.await,
            }
            sleep(S).await;
        }
    }

    async fn write(self: Arc<Self>, token: Token, cached: Option<usize>) {
        let number = cached.unwrap_or(self.invoices.lock().unwrap().len());
        sleep(5 * MS).await;
        if self.fenced == Fenced::Nothing || self.fence.admit(token).is_ok() {
            self.invoices.lock().unwrap().push((number, token));
        }
    }
}

/// The numbers and the tokens of the invoices.
fn run_service(seed: u64, shape: Shape, fenced: Fenced) -> (Vec<usize>, Vec<Token>) {
    let service = Arc::new(Service { shape, fenced, fence: Fence::in_memory(), invoices: Mutex::default() });
    let sim = Sim::builder().seed(seed).faults(FaultPlan::aimed_at_holders()).fault_time(20 * S);
    let run = sim.workload(async |sim: Sim| {
        for index in 0..sim.agents() {
            let service = service.clone();
            sim.respawn_on(index, move |agent| service.clone().serve(agent));
        }
        sim.healed().await;
    });
    run.run().unwrap();
    service.invoices.lock().unwrap().iter().copied().unzip()
}

fn are_consecutive(numbers: &[usize]) -> bool {
    numbers.iter().copied().eq(0..numbers.len())
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn window_between_a_read_and_the_fence_is_found_by_five_of_twenty_seeds() {
    let found = SHAPES.map(|shape| {
        (0..20).filter(|seed| !are_consecutive(&run_service(*seed, shape, Fenced::Writes).0)).count()
    });
    println!("{SHAPES:?}: {found:?}");
    assert!(found.iter().all(|seeds| *seeds >= 5));
}

/// Only a pause that outlasts the successor's first write shows this.
#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn window_in_tokio_code_lets_a_token_decrease_within_ten_seeds() {
    for shape in SHAPES {
        assert!((0..10).any(|seed| !run_service(seed, shape, Fenced::Nothing).1.is_sorted()), "{shape:?}");
    }
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn fenced_workers_pass_as_tokio_code() {
    run_seeds(seeds(6, 300), |seed| {
        let shape = SHAPES[seed as usize % SHAPES.len()];
        let (numbers, _) = run_service(seed, shape, Fenced::ReadsAndWrites);
        if !numbers.is_empty() && are_consecutive(&numbers) {
            Ok(())
        } else {
            Err(format!("{shape:?}: {numbers:?}"))
        }
    });
}

#[test]
fn holder_wakes_up_between_the_first_read_and_the_first_write_of_its_successor() {
    assert!((0..20).any(|seed| !are_consecutive(&run_service(seed, Shape::InTask, Fenced::Writes).0)));
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn all_rules_hold_with_aimed_faults() {
    run_seeds(seeds(6, 30), |seed| {
        let sim = Sim::builder().seed(seed).faults(FaultPlan::aimed_at_holders()).fault_time(20 * S);
        sim.workload(workload::leases).run().map(drop).map_err(|failure| failure.to_string())
    });
}

/// Counts the jobs that are marked as running.
struct Mark(Rc<Cell<usize>>);

impl Drop for Mark {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// The number of crashes, and of the marks that are left after the run.
fn crashes_and_marks(seed: u64, plan: FaultPlan) -> (usize, usize) {
    let marks = Rc::new(Cell::new(0));
    let run = Sim::builder().seed(seed).faults(plan).fault_time(10 * S).workload(async |sim: Sim| {
        for index in 0..sim.agents() {
            let marks = marks.clone();
            sim.respawn_on(index, move |agent| {
                let marks = marks.clone();
                async move {
                    let Ok(lease) = agent.lease("job").ttl(2 * S).acquire().await else { return };
                    marks.set(marks.get() + 1);
                    let _mark = Mark(marks);
                    lease.lost().await;
                }
            });
        }
        sim.healed().await;
    });
    let faults = run.run().unwrap().history.faults;
    (faults.iter().filter(|fault| fault.label == "crash").count(), marks.get())
}

#[test]
fn aimed_crashes_run_no_destructor_and_those_of_other_plans_do() {
    // Every third seed also crashes agents that hold nothing.
    let mut runs = (0..10).map(|seed| crashes_and_marks(3 * seed, FaultPlan::aimed_at_holders()));
    let (crashes, marks) = runs.find(|(crashes, _)| *crashes > 0).unwrap();
    assert_eq!(marks, crashes);
    let crash = ScheduledFault::new(S, S, Fault::Crash(Target::Holder));
    assert_eq!(crashes_and_marks(0, FaultPlan::scheduled([crash])), (1, 0));
}

#[test]
fn crash_without_destructors_unlocks_the_file_of_a_write_lease() {
    let dir = tempfile::tempdir().unwrap();
    let access = || Access::read_write(WriteLease::Store(StoreLease::file(dir.path().join("lock")).unwrap()));
    let plan = FaultPlan::scheduled([ScheduledFault::new(S, S, Fault::CrashAfterCheck)]);
    let run = Sim::builder().faults(plan).fault_time(5 * S).workload(|sim| async move {
        let first = access();
        let writer =
            sim.spawn_on(0, async move { first.write().await.unwrap().guard(pending::<()>()).await });
        assert!(writer.await.is_err(), "the writer has not crashed");
        let _next = access().write_within(S).await.unwrap();
    });
    run.run().unwrap();
}

/// A writer that doesn't notice the loss of its lease before the end of a batch.
async fn write_batches(sim: Sim, agent: Agent, tokens: Rc<RefCell<Vec<Token>>>) {
    let Ok(lease) = agent.lease("index").ttl(10 * S).acquire().await else { return };
    // Only the first holder has no data to load.
    if !tokens.borrow().is_empty() {
        sim.sleep(8 * S).await;
    }
    while lease.check().is_ok() {
        for _ in 0..20 {
            sim.sleep(100 * MS).await;
            tokens.borrow_mut().push(lease.token());
        }
    }
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn stale_writer_beside_other_leases_is_found_by_five_of_twenty_seeds() {
    let is_found = |seed: &u64| {
        let sim = Sim::builder().seed(*seed).faults(FaultPlan::aimed_at_holders()).fault_time(40 * S);
        let run = sim.workload(|sim| async move {
            let tokens = Rc::new(RefCell::default());
            for index in 0..sim.agents() {
                let writer = (sim.clone(), tokens.clone());
                sim.respawn_on(index, move |agent| write_batches(writer.0.clone(), agent, writer.1.clone()));
                let client_sim = sim.clone();
                sim.respawn_on(index, move |agent| show_presence(client_sim.clone(), agent, index));
            }
            sim.healed().await;
            tokens.take()
        });
        !run.run().unwrap().value.is_sorted()
    };
    let found: Vec<u64> = (0..20).filter(is_found).collect();
    println!("found by the seeds {found:?}");
    assert!(found.len() >= 5);
}
