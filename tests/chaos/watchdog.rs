//! Writers with a watchdog never overlap, although their database checks no tokens. `watchdog/situations.rs` has single faults,
//! and `watchdog/turns.rs` writers that yield.

mod situations;
mod turns;

use std::{any::Any, cell::RefCell, rc::Rc, time::Duration};

use leasehold::{
    Agent,
    chaos::{Failure, Fault, FaultPlan, InjectedBug, Report, ScheduledFault, Sim, Target},
    write_leases::{Access, RaftLease, WriteLease},
};

use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

pub(crate) const BUGS: [InjectedBug; 2] =
    [InjectedBug::ReleasedUnderWatchdog, InjectedBug::WatchdogWithoutMargin];

const NAME: &str = "db";
const AGENTS: usize = 3;
const TTL: Duration = Duration::from_secs(3);
const FAULT_TIME: Duration = Duration::from_secs(30);

/// A database on a local disk.
#[derive(Debug, Default)]
pub(crate) struct Database {
    /// The agent that has it open, and the number of that agent's start.
    opened_by: Option<(usize, u32)>,
    counter: u64,
    commits: u64,
    overlaps: Vec<String>,
}

/// Closes the database when it is dropped.
struct Session(Rc<RefCell<Database>>);

impl Session {
    fn open(sim: &Sim, agent: usize, database: Rc<RefCell<Database>>) -> Self {
        let previous = database.borrow_mut().opened_by.replace((agent, sim.starts(agent)));
        if let Some((other, start)) = previous
            && sim.has_process(other)
            && sim.starts(other) == start
        {
            database.borrow_mut().overlaps.push(format!("agents {other} and {agent} at {:?}", sim.now()));
        }
        Self(database)
    }

    /// Loses a commit if there is another writer.
    async fn increment(&self, sim: &Sim) {
        let read = self.0.borrow().counter;
        sim.sleep(200 * MS).await;

        let mut database = self.0.borrow_mut();
        database.counter = read + 1;
        database.commits += 1;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.0.borrow_mut().opened_by = None;
    }
}

/// A lease or a guard, from one of several kinds of request.
async fn acquire(sim: &Sim, agent: usize, handle: &Agent) -> Option<Box<dyn Any>> {
    Some(match sim.random_below(4) {
        0 => Box::new(handle.lease(NAME).ttl(TTL).watchdog().acquire().await.ok()?),
        1 => Box::new(handle.lease_subtree(NAME).ttl(TTL).watchdog().acquire().await.ok()?),
        2 => {
            let client = sim.client(agent, "writer").connect().await.ok()?;
            Box::new((client.lease(NAME).ttl(TTL).watchdog().acquire().await.ok()?, client))
        }
        _ => {
            let lease = WriteLease::Raft(RaftLease::new(handle, NAME).unwrap().ttl(TTL));
            Box::new(Access::read_write(lease).watchdog().write_when_free().await.ok()?)
        }
    })
}

/// Writes for up to two ttls, and never looks at its lease.
async fn write(sim: Sim, agent: usize, handle: Agent, database: Rc<RefCell<Database>>) {
    let Some(_lease) = acquire(&sim, agent, &handle).await else { return };
    let session = Session::open(&sim, agent, database);
    for _ in 0..=sim.random_below(30) {
        session.increment(&sim).await;
    }
}

async fn workload(sim: Sim) -> Database {
    let database = Rc::new(RefCell::new(Database::default()));
    for agent in 0..AGENTS {
        let writer_sim = sim.clone();
        let database = database.clone();
        sim.respawn_on(agent, move |handle| write(writer_sim.clone(), agent, handle, database.clone()));

        let operator_sim = sim.clone();
        sim.respawn_on(agent, move |handle| {
            let sim = operator_sim.clone();
            async move {
                sim.sleep(Duration::from_millis(sim.random_below(40_000))).await;
                let _ = handle.revoke(NAME, "maintenance").await;
            }
        });
    }

    sim.healed().await;
    database.take()
}

fn faults(seed: u64) -> FaultPlan {
    let plan = match seed % 4 {
        // NTP slows all timers down as far as it can.
        0 => FaultPlan::scheduled((0..AGENTS).flat_map(|agent| {
            let target = Target::Agent(agent);
            [
                ScheduledFault::new(Duration::ZERO, FAULT_TIME, Fault::TimerRate(target, -100_000)),
                ScheduledFault::new(2 * S + 9 * S * agent as u32, 2 * TTL, Fault::Pause(target)),
            ]
        })),
        1 => FaultPlan::aimed_at_holders(),
        _ => FaultPlan::swarm(),
    };

    // A holder can't notice a small step back of its clock, which is one of the causes of split brain.
    let schedule = plan.schedule(seed, AGENTS, FAULT_TIME).into_iter();
    let kept = schedule.filter(|(_, scheduled)| scheduled.fault.label() != "clock back a little");
    plan.only(kept.map(|(number, _)| number))
}

pub(crate) fn run(seed: u64, bug: Option<InjectedBug>) -> Result<Report<Database>, Box<Failure>> {
    let mut cluster = Sim::builder().seed(seed).agents(AGENTS).faults(faults(seed)).fault_time(FAULT_TIME);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }

    let had_one_writer = |report: &Report<Database>| {
        let database = &report.value;
        if database.overlaps.is_empty() && database.counter == database.commits {
            Ok(())
        } else {
            Err(format!("two writers: {database:?}"))
        }
    };
    cluster.workload(workload).check(had_one_writer).run()
}

#[test]
fn writers_with_a_watchdog_never_overlap() {
    let totals = std::sync::Mutex::new((0, 0));
    run_seeds(seeds(1, 200), |seed| {
        let report = run(seed, None).map_err(|failure| failure.to_string())?;
        let (commits, kills) = &mut *totals.lock().unwrap();
        *commits += report.value.commits;
        *kills += report.trace.to_string().matches("a watchdog kills").count();
        Ok(())
    });

    let (commits, kills) = totals.into_inner().unwrap();
    println!("{commits} commits, {kills} kills");
    assert!(commits > 0 && kills > 0);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn writers_find_the_bugs_of_a_watchdog() {
    for bug in BUGS {
        let overlaps =
            |seed| run(seed, Some(bug)).is_err_and(|failure| failure.to_string().contains("two writers"));
        assert!((0..40).step_by(4).any(overlaps), "{bug:?} is not found");
    }
}
