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
//! | `proxy.rs`, `apply_log.rs` | for real agents: faults on TCP connections; a record for the checkers |
//!
//! Two runs of one program with the same seed, settings and script have the same [`Trace::hash`], in any process, with
//! or without a `tracing` subscriber, inside and outside of a tokio runtime. Another build of the program can have
//! other runs.

mod aim;
mod apply_log;
mod builder;
pub mod check;
mod checked_run;
mod churn;
mod convergence;
pub(crate) mod environment;
pub(crate) mod executor;
mod failure;
mod fault_plan;
mod faults;
pub mod history;
mod lasting;
mod nemesis;
mod panics;
mod proxy;
mod recorder;
mod shrink;
mod sim;
mod swarm;
mod timeline;
mod trace;
mod unsimulated;
pub mod workload;

pub use self::{
    apply_log::ApplyLog,
    builder::SimBuilder,
    check::Violation,
    checked_run::{CheckedRun, Seeds, Summary, run_seeds},
    environment::{
        CopyMethod, DiskFault, DiskLatency, DnsConditions, FailpointEffect, FailpointRule, LinkConditions,
        NemesisOp,
    },
    failure::Failure,
    fault_plan::FaultPlan,
    faults::{Fault, SPARE_AGENTS, ScheduledFault, Target},
    history::History,
    lasting::LastingFaults,
    proxy::{FaultProxy, ProxyRule},
    shrink::shrink,
    sim::{ClientTask, ClientTaskEnded, Remote, RemoteError, Report, Sim, SimError, SimErrorKind, note},
    timeline::timeline,
    trace::{DropCause, MessageKind, TRACE_EVENTS_MAX, Trace, TraceEvent},
};
pub use crate::runtime::{failpoint::Failpoint, injected_bug::InjectedBug};
