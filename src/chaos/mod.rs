//! Simulates whole clusters in one process: clock, network and disks are simulated, and a run follows from its seed.
//!
//! ```
//! use leasehold::chaos::{NemesisOp, Sim};
//! use std::time::Duration;
//!
//! let run = |seed| {
//!     Sim::builder().seed(seed).agents(3).at(Duration::from_secs(5), NemesisOp::PowerLoss(1)).run(|sim| async move {
//!         let lease = sim.ready(0).await.acquire("orders.db").await.unwrap();
//!         sim.sleep(Duration::from_secs(30)).await; // takes no real time
//!         lease.check().is_ok()
//!     })
//! };
//! let report = run(7).unwrap();
//! assert!(report.value);
//! assert_eq!(report.trace.hash, run(7).unwrap().trace.hash);
//! ```
//!
//! # Testing your program
//!
//! The feature `chaos` is a deterministic simulation of a cluster, with its clocks, network and disks. It runs your tokio
//! code unchanged, except for sockets, threads, `spawn_blocking` and the clocks of `std::time`. Enable it in your
//! `[dev-dependencies]`, and write a *workload*: an async function that starts your code in the agents' simulated
//! processes. The simulation calls each such task a *client*, although it uses the `Agent` of its process, and not a
//! `Client`. Replace each network connection of your program by a `Remote`, whose calls the simulation delays and loses.
//! Faults don't affect tokio's channels, so a test that uses them as connections misses network bugs.
//!
//! ```rust,no_run
//! use std::{sync::{Arc, Mutex}, time::Duration};
//!
//! use leasehold::{Agent, Fence, Token};
//!
//! trait Database {
//!     async fn count(&self, token: Token) -> Option<usize>;
//!     async fn write(&self, token: Token, number: usize, author: String) -> Option<()>;
//! }
//!
//! async fn worker(agent: Agent, database: impl Database) {
//!     let Ok(lease) = agent.lease("invoices").ttl(Duration::from_secs(2)).acquire().await else { return };
//!     let Some(first) = database.count(lease.token()).await else { return };
//!     for number in first..first + 3 {
//!         let write = database.write(lease.token(), number, agent.name().to_string());
//!         let Ok(Some(())) = lease.guard(write).await else { return };
//!         tokio::time::sleep(Duration::from_millis(300)).await;
//!     }
//! }
//!
//! // Only the test needs the feature:
//! use leasehold::chaos::{FaultPlan, Remote, Sim, run_seeds};
//!
//! struct Invoices {
//!     fence: Fence,
//!     rows: Mutex<Vec<(usize, String)>>,
//! }
//!
//! impl Database for Remote<Invoices> {
//!     async fn count(&self, token: Token) -> Option<usize> {
//!         self.call("count", move |db| async move {
//!             db.fence.admit(token).ok()?; // before the first read
//!             Some(db.rows.lock().unwrap().len())
//!         }).await.ok()?
//!     }
//!
//!     async fn write(&self, token: Token, number: usize, author: String) -> Option<()> {
//!         self.call(format!("write {number}"), move |db| async move {
//!             db.fence.admit_then(token, || db.rows.lock().unwrap().push((number, author))).ok()
//!         }).await.ok()?
//!     }
//! }
//!
//! async fn workload(sim: Sim) -> Result<(), String> {
//!     let invoices = Arc::new(Invoices { fence: Fence::in_memory(), rows: Mutex::default() });
//!     let database = sim.remote("database", invoices.clone());
//!     for index in 0..3 {
//!         let database = database.clone();
//!         sim.respawn_on(index, move |agent| worker(agent, database.clone()));
//!     }
//!     sim.healed().await; // the faults are over
//!     let earlier = invoices.rows.lock().unwrap().len();
//!     sim.finished().await; // so is the calm time
//!
//!     let rows = invoices.rows.lock().unwrap();
//!     if let Some(pair) = rows.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
//!         return Err(format!("out of order: {pair:?}"));
//!     }
//!     let is_idle = |name: &&str| rows[earlier..].iter().all(|row| row.1 != *name);
//!     ["agent-0", "agent-1", "agent-2"].into_iter().find(is_idle).map_or(Ok(()), |name| Err(format!("{name} hangs")))
//! }
//!
//! let time = Duration::from_secs(20);
//! run_seeds(0..100, |seed| {
//!     let sim = Sim::builder().seed(seed).faults(FaultPlan::aimed_at_holders()).fault_time(time).calm_time(time);
//!     sim.workload(workload).check(|run| run.value.clone()).run()
//! })
//! .unwrap();
//! ```
//!
//! `respawn_on` starts a client again when it returns, or when its agent restarts. `examples/chaos_ledger.rs` is a larger
//! service. `examples/task-queue/` simulates peers that have only hints (`SimBuilder::hints`), with tokio and SQLite.
//!
//! Always check that your program makes progress after the faults, and **put that check last.** To find the moment of a
//! failure, `run_seeds` repeats the seed with shorter runs, and looks for the same error. A shorter run often lacks
//! progress. If the check for progress comes first, that run returns the wrong error, and the report misses the moment of
//! the failure.
//!
//! For requests between replicas, give each agent a `Remote`. Agent 0 is named `agent-0`.
//!
//! ```text
//! let peers: Vec<Remote<Worker>> = (0..3).map(|index| sim.remote_on(index)).collect();
//! peers[own].serve(Arc::new(Worker::new())); // at each start of the client
//! peers[other].call("run", |worker| async move { worker.run().await }).await
//! ```
//!
//! A partition cuts these calls between replicas. An agent that is cut off still reaches a service from `sim.remote`, such
//! as the database above, except under `Fault::Isolate` in some seeds. A call fails with `Refused` if nothing serves it. If
//! its request or its answer is lost, the call fails with `NoAnswer` within 3 s, and **the request may have run, or may
//! still run.**
//!
//! **The simulation doesn't find a missing timeout,** because a lost call fails by itself within 3 s, while a real
//! connection can stay silent for much longer. Keep your program's own timeouts in the test anyway. A delayed call doesn't
//! fail: it waits until the delay ends, and then succeeds. Without your timeout, the test misses what your program does
//! after it has given up on such a call.
//!
//! Seeds run much faster with `cargo test --release`.
//!
//! ## Choosing the faults
//!
//! Start with `FaultPlan::aimed_at_holders()`, and a fault time of at least three ttls plus 10 s. This plan pauses and
//! crashes holders at their awaits, loses answers, and cuts links. It also delivers requests late, even after the caller
//! has dropped their futures.
//!
//! In a third of the seeds, the plan also pauses one holder for 2.5 ttls. That holder wakes up long after its successor has
//! begun to write, which tests whether your storage refuses its late writes.
//!
//! A simulated crash runs no destructors, so a mutex that the crashed client has locked stays locked. If several clients
//! share a mutex, don't hold it across an await.
//!
//! `FaultPlan::swarm()` injects faults at random times, and `FaultPlan::scheduled` those that you list.
//!
//! ## Reading a failure
//!
//! `run_seeds` repeats a failing seed dozens of times to find the faults that matter, so build all state inside the
//! workload. Its report shows the faults, the last requests with their source lines, the path of a timeline with the
//! others, and the command for a replay. `LEASEHOLD_SEEDS=7` repeats the whole report of that seed. To see one, remove the
//! call of `admit` above.
//!
//! `run_seeds` stops at the first seed that fails. The command for a replay sets `LEASEHOLD_FAULTS`, which injects only the
//! faults with these numbers. If your requests go through a helper, mark it with `#[track_caller]`, so that the report shows
//! the lines of its callers. That attribute has no effect on an `async fn`, so let the helper return the future.
//!
//! Randomness, including that of `HashMap` and `select!`, makes a replay differ. `Sim` has replacements, and
//! lists what the simulation can't detect.
//!
//! # How the simulation works
//!
//! The agents are the real ones: bootstrap, consensus, the lease table, deadlines, routing and renewal run unchanged.
//! The simulation replaces the layers below them: the runtime (time, tasks, randomness), the transport and the journal.
//! sled and TCP have their own threads and sockets, so they are not simulated; `tests/integration/power_loss/` and the
//! transport's tests cover them.
//!
//! | path | contents |
//! | --- | --- |
//! | `executor/` | runs tasks in an order that the seed decides; clocks and random numbers; the workload's runtimes of tokio |
//! | `environment/` | the simulated disks, network and DNS, and the machines of the agents |
//! | `builder.rs`, `sim.rs`, `sim/` | the settings of a run, the interface for its script, its clients and their requests, its report |
//! | `faults.rs`, `fault_plan.rs`, `swarm.rs`, `lasting.rs` | the kinds of faults; random plans for each seed, of faults that end and of faults that stay |
//! | `aim.rs`, `aim/` | the plan for users' programs, which aims at the awaits after a check, and at requests |
//! | `nemesis.rs`, `churn.rs` | injects the planned faults; which members may leave or lose their disks |
//! | `workload.rs`, `workload/`, `convergence.rs` | clients that use every feature; the cluster must recover after the faults |
//! | `history.rs`, `recorder.rs`, `check/` | the history of a run, its recorder, and a checker for each rule |
//! | `checked_run.rs`, `shrink.rs` | runs with all checks, for many seeds; the smallest set of faults that still fails |
//! | `failure/` | the report of a failed run, and the further runs that explain it |
//! | `unsimulated/`, `panics.rs` | finds what a workload uses outside of the simulation; the locations of panics |
//! | `trace.rs`, `timeline.rs` | every event of a run and their hash; the run drawn as an HTML page |
//! | `tests/` | for our tests of real agents: faults on TCP connections; a record for the checkers |
//!
//! Two runs of one program with the same seed, settings and script have the same [`Trace::hash`], in any process, with
//! or without a `tracing` subscriber, inside and outside of a tokio runtime. Another build of the program can have
//! other runs.

mod aim;
#[cfg(feature = "test-support")]
#[path = "tests/apply_log.rs"]
mod apply_log;
mod builder;
#[doc(hidden)]
pub mod check;
mod checked_run;
mod churn;
mod convergence;
pub(crate) mod environment;
pub(crate) mod executor;
mod failure;
mod fault_plan;
mod faults;
#[doc(hidden)]
pub mod history;
mod lasting;
mod nemesis;
mod panics;
#[cfg(feature = "test-support")]
#[path = "tests/proxy.rs"]
mod proxy;
mod recorder;
mod shrink;
mod sim;
mod swarm;
mod timeline;
mod trace;
mod unsimulated;
#[doc(hidden)]
pub mod workload;

#[cfg(feature = "test-support")]
#[doc(hidden)]
pub use self::{
    apply_log::ApplyLog,
    proxy::{FaultProxy, ProxyRule},
};
pub use self::{
    builder::SimBuilder,
    check::Violation,
    checked_run::{CheckedRun, Summary, run_seeds},
    environment::{CopyMethod, DiskFault, DiskLatency, DnsConditions, LinkConditions, NemesisOp},
    failure::Failure,
    fault_plan::FaultPlan,
    faults::{Fault, SPARE_AGENTS, ScheduledFault, Target},
    sim::{ClientTask, ClientTaskEnded, Remote, RemoteError, Report, Sim, SimError, SimErrorKind, note},
    trace::{DropCause, MessageKind, TRACE_EVENTS_MAX, Trace, TraceEvent},
};
// These test leasehold itself. Every run uses them inside, or `leasehold chaos` does, so the package must have them.
#[doc(hidden)]
pub use {
    self::{
        checked_run::Seeds,
        environment::{FailpointEffect, FailpointRule},
        history::History,
        lasting::LastingFaults,
        shrink::shrink,
        timeline::timeline,
    },
    crate::runtime::{failpoint::Failpoint, injected_bug::InjectedBug},
};
