//! `FaultPlan::aimed_at_holders` finds the bugs of writers under guards, and passes the correct writers. `planted_bugs/peers.rs` has a
//! coordinator and its workers.
//!
//! 5 of 20 seeds must find each bug. With full effort, the correct programs must pass 200 seeds.

#![expect(clippy::disallowed_methods, reason = "these programs are ordinary tokio code")]

mod peers;

use std::{
    fmt::Debug,
    sync::{Arc, Mutex},
};

use leasehold::{
    Agent, Fence, Token,
    chaos::{Fault, FaultPlan, Remote, ScheduledFault, Sim, SimBuilder},
    settings::Timing,
    write_leases::{Access, RaftLease, WriteLease},
};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

const SHARDS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Shape {
    GuardForEachWrite,
    LeadWhile,
    AccessInTask,
    Shards,
}

const SHAPES: [Shape; 4] = [Shape::GuardForEachWrite, Shape::LeadWhile, Shape::AccessInTask, Shape::Shards];

/// What stands for the way to the database.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Way {
    Sleep,
    Remote,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Bug {
    NoFence,
    ReadBeforeFence,
}

struct Table {
    fence: Fence,
    rows: Mutex<Vec<(usize, Token)>>,
}

#[derive(Clone)]
struct Writer {
    bug: Option<Bug>,
    tables: Arc<[Table; SHARDS]>,
    remote: Option<Remote<[Table; SHARDS]>>,
}

impl Writer {
    async fn ask<T: Send + 'static>(
        &self,
        what: &'static str,
        table: usize,
        query: impl FnOnce(&Table) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let Some(remote) = &self.remote else {
            sleep(5 * MS).await;
            return query(&self.tables[table]);
        };
        remote.call(what, move |tables| async move { query(&tables[table]) }).await.ok()?
    }

    async fn append(&self, table: usize, token: Token) -> Option<()> {
        let bug = self.bug;
        let count = move |table: &Table| {
            if bug.is_none() {
                table.fence.admit(token).ok()?;
            }
            Some(table.rows.lock().unwrap().len())
        };
        let number = self.ask("count", table, count).await?;

        let write = move |table: &Table| {
            if bug != Some(Bug::NoFence) {
                table.fence.admit(token).ok()?;
            }
            table.rows.lock().unwrap().push((number, token));
            Some(())
        };
        self.ask("write", table, write).await
    }

    /// Ends at the first error, because that write may still arrive with the same token.
    async fn keep_appending(&self, table: usize, token: Token) {
        while self.append(table, token).await.is_some() {
            sleep(500 * MS).await;
        }
    }

    async fn run(self, agent: Agent, shape: Shape) {
        let mut tasks = JoinSet::new();
        match shape {
            Shape::GuardForEachWrite => {
                let Ok(lease) = agent.acquire("table").await else { return };
                while let Ok(Some(())) = lease.guard(self.append(0, lease.token())).await {
                    sleep(500 * MS).await;
                }
            }
            Shape::LeadWhile => {
                let _ = agent
                    .election("table")
                    .unwrap()
                    .lead_while("", |token| self.keep_appending(0, token))
                    .await;
            }
            Shape::AccessInTask => drop(tasks.spawn(async move {
                let lease = RaftLease::new(&agent, "table").unwrap().ttl(2 * S);
                let access = Access::read_write(WriteLease::Raft(lease)).danger_unfenced();
                let Ok(guard) = access.write_when_free().await else { return };
                let _ = guard.guard(self.keep_appending(0, guard.token().unwrap())).await;
            })),
            Shape::Shards => {
                let request = agent.shards("tables", SHARDS as u32).ttl(2 * S);
                let Ok(worker) = request.join().await else { return };
                while let Ok(Some(shard)) = worker.next().await {
                    let writer = self.clone();
                    tasks.spawn(async move {
                        let lease = shard.lease();
                        let append = || lease.guard(writer.append(shard.index() as usize, lease.token()));
                        while !shard.is_recalled() && append().await == Ok(Some(())) {
                            sleep(500 * MS).await;
                        }
                    });
                }
            }
        }
        tasks.join_all().await;
    }
}

fn cluster(seed: u64) -> SimBuilder {
    let mut timing = Timing::default();
    timing.ttl = 2 * S;
    Sim::builder().seed(seed).timing(timing).faults(FaultPlan::aimed_at_holders()).fault_time(16 * S)
}

fn run_writers(cluster: SimBuilder, shape: Shape, way: Way, bug: Option<Bug>) -> Result<(), String> {
    let tables = Arc::new([(); SHARDS].map(|()| Table { fence: Fence::in_memory(), rows: Mutex::default() }));
    let written = || tables[0].rows.lock().unwrap().len();
    let workload = async |sim: Sim| {
        let remote = (way == Way::Remote).then(|| sim.remote("the database", tables.clone()));
        for index in 0..sim.agents() {
            let writer = Writer { bug, tables: tables.clone(), remote: remote.clone() };
            sim.respawn_on(index, move |agent| writer.clone().run(agent, shape));
        }
        sim.healed().await;
        let during_faults = written();
        sim.finished().await;
        written() > during_faults
    };
    let has_progress = cluster.workload(workload).run().unwrap().value;

    for table in &*tables {
        let rows = table.rows.lock().unwrap();
        if !rows.is_sorted_by(|one, next| one.0 < next.0 && one.1 <= next.1) {
            return Err("disorder".to_owned());
        }
    }
    if has_progress || bug.is_some() { Ok(()) } else { Err("no progress".to_owned()) }
}

/// Asserts for each program that five of 20 seeds fail.
fn assert_are_found<T: Copy + Debug>(programs: &[T], run: impl Fn(u64, T) -> Result<(), String>) {
    let needed = 5;
    let is_missed = |program: &&T| {
        let found: Vec<_> = (0..20).filter(|seed| run(*seed, **program).is_err()).take(needed).collect();
        println!("{program:?}: found by the seeds {found:?}");
        found.len() < needed
    };
    let missed: Vec<_> = programs.iter().filter(is_missed).collect();
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
fn late_request_arrives_between_the_first_read_and_the_first_write_of_a_successor() {
    let plan = FaultPlan::scheduled([ScheduledFault::new(S, 3 * S, Fault::LateRequest)]);
    let is_found = |seed| {
        let cluster = cluster(seed).faults(plan.clone()).fault_time(6 * S);
        run_writers(cluster, Shape::LeadWhile, Way::Remote, Some(Bug::ReadBeforeFence)).is_err()
    };
    assert!((0..20).any(is_found));
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn unfenced_request_under_a_guard_is_found() {
    assert_are_found(&SHAPES, |seed, shape| {
        run_writers(cluster(seed), shape, Way::Remote, Some(Bug::NoFence))
    });
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn unfenced_write_after_a_sleep_under_a_guard_is_found() {
    assert_are_found(&SHAPES, |seed, shape| {
        run_writers(cluster(seed), shape, Way::Sleep, Some(Bug::NoFence))
    });
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn request_that_reads_before_the_fence_is_found() {
    assert_are_found(&[Shape::GuardForEachWrite, Shape::AccessInTask], |seed, shape| {
        run_writers(cluster(seed), shape, Way::Remote, Some(Bug::ReadBeforeFence))
    });
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn correct_writers_pass() {
    run_seeds(seeds(4, 200), |seed| {
        // The plan depends on the seed modulo 3 and 4, so the shapes don't simply take turns.
        let shape = SHAPES[(seed + seed / 12) as usize % SHAPES.len()];
        for way in [Way::Remote, Way::Sleep] {
            run_writers(cluster(seed).calm_time(20 * S), shape, way, None)
                .map_err(|error| format!("{shape:?}, {way:?}: {error}"))?;
        }
        Ok(())
    });
}
