//! Writers that yield never overlap, and each of them gets its turn.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc, sync::Mutex, time::Duration};

use leasehold::{
    Agent,
    chaos::Sim,
    leases::Waiters,
    write_leases::{Access, RaftLease, WriteLease},
};

use super::{AGENTS, Database, FAULT_TIME, NAME, Session, TTL, faults};
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

/// The time after the faults in which dead holders expire, and restarted agents catch up.
const RECOVERY: Duration = Duration::from_secs(25);
/// After that, the time for one turn of each writer, with its shortest holding time and its last write.
const ROUND: Duration = Duration::from_secs(AGENTS as u64 * 2);

#[derive(Clone)]
struct Writer {
    sim: Sim,
    agent: usize,
    waiters: Waiters,
    database: Rc<RefCell<Database>>,
    /// The agents that have written since this was last cleared.
    writers: Rc<RefCell<BTreeSet<usize>>>,
}

impl Writer {
    /// Would write for ever without a recall.
    async fn write_until(&self, is_recalled: impl Fn() -> bool) {
        let session = Session::open(&self.sim, self.agent, self.database.clone());
        while !is_recalled() {
            session.increment(&self.sim).await;
            self.writers.borrow_mut().insert(self.agent);
        }
    }

    /// Uses one of the kinds of request that can yield.
    async fn run(self, handle: Agent) -> Option<()> {
        let waiters = self.waiters.clone();
        match self.sim.random_below(4) {
            0 => {
                let lease = handle.lease(NAME).ttl(TTL).watchdog().yield_to(waiters).acquire().await.ok()?;
                self.write_until(|| lease.is_recalled()).await;
            }
            1 => {
                let client =
                    self.sim.client(self.agent, &format!("client-{}", self.agent)).connect().await.ok()?;
                let lease = client.lease(NAME).ttl(TTL).watchdog().yield_to(waiters).acquire().await.ok()?;
                self.write_until(|| lease.is_recalled()).await;
                lease.release().await.ok()?;
            }
            2 => {
                let lease = RaftLease::new(&handle, NAME).unwrap().ttl(TTL).yield_to(waiters);
                let guard =
                    Access::read_write(WriteLease::Raft(lease)).watchdog().write_when_free().await.ok()?;
                self.write_until(|| guard.is_recalled()).await;
            }
            _ => {
                let election = handle.election(NAME).unwrap().ttl(TTL).watchdog().yield_to(waiters);
                let writer = &self;
                let work = |leadership: std::sync::Arc<leasehold::elections::Leadership>| async move {
                    writer.write_until(|| leadership.is_recalled()).await;
                };
                election.lead_gracefully("", S, work).await.ok()?;
            }
        }
        Some(())
    }
}

/// Returns the database, and the agents that write in one round after the faults.
async fn workload(sim: Sim, waiters_of: fn(usize) -> Waiters) -> (Database, BTreeSet<usize>) {
    let database = Rc::new(RefCell::new(Database::default()));
    let writers = Rc::new(RefCell::new(BTreeSet::new()));
    for agent in 0..AGENTS {
        let writer = Writer {
            sim: sim.clone(),
            agent,
            waiters: waiters_of(agent),
            database: database.clone(),
            writers: writers.clone(),
        };
        sim.respawn_on(agent, move |handle| {
            let writer = writer.clone();
            async move {
                writer.run(handle).await;
            }
        });
    }

    sim.healed().await;
    sim.sleep(RECOVERY).await;
    writers.take();
    sim.sleep(ROUND + 500 * MS).await;
    (database.take(), writers.take())
}

#[test]
fn writers_that_yield_never_overlap_and_get_their_turn() {
    let commits = Mutex::new(0);
    run_seeds(seeds(1, 200), |seed| {
        let prefers_agent_0 = seed % 3 == 2;
        let waiters_of: fn(usize) -> Waiters = if prefers_agent_0 {
            |agent| Waiters::matching(move |waiter| agent != 0 && waiter.agent.as_str().ends_with('0'))
        } else {
            |_| Waiters::any()
        };

        let cluster = Sim::builder().seed(seed).agents(AGENTS).faults(faults(seed)).fault_time(FAULT_TIME);
        let run = cluster.calm_time(RECOVERY + 2 * ROUND).workload(|sim| workload(sim, waiters_of)).run();
        let (database, writers) = run.map_err(|failure| failure.to_string())?.value;
        *commits.lock().unwrap() += database.commits;

        if !database.overlaps.is_empty() || database.counter != database.commits {
            return Err(format!("two writers: {database:?}"));
        }
        let expected: BTreeSet<usize> = if prefers_agent_0 { [0].into() } else { (0..AGENTS).collect() };
        if writers == expected { Ok(()) } else { Err(format!("only {writers:?} write in the end")) }
    });
    assert!(commits.into_inner().unwrap() > 0);
}
