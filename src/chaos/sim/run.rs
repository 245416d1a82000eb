//! Runs a script on a simulated cluster, from the start of the agents to the end of all tasks.

use std::{
    any::Any,
    cell::{Cell, RefCell},
    future::Future,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    rc::Rc,
    time::Duration,
};

use tokio::runtime::Handle;

use super::{Phase, Report, Shared, Sim, SimError, SimErrorKind};
use crate::{
    chaos::{
        builder::SimBuilder,
        environment::SimCluster,
        executor::{Executor, HARNESS, Idle, Rng, RngStream, TaskPanic, TokioThread},
        fault_plan::FaultPlan,
        nemesis, panics,
        recorder::Recorder,
        trace::Tracer,
        unsimulated::{Cause, Detector, Finding},
    },
    runtime::{self, failpoint, injected_bug, program_event, simulation, tokio_trap::TokioTrap, watch},
};

/// How a run has ended.
pub(in crate::chaos) struct Outcome<T> {
    pub(in crate::chaos) report: Report<Result<T, Abort>>,
    pub(in crate::chaos) panics: Vec<TaskPanic>,
    /// When the script was told to end early.
    pub(in crate::chaos) cut_at: Option<Duration>,
}

/// Why the script has no result that counts.
pub(in crate::chaos) enum Abort {
    NotSimulated(Finding),
    /// The script panicked, at this location.
    Panic(Box<dyn Any + Send>, Option<String>),
    Error(SimErrorKind),
}

impl SimBuilder {
    /// Starts the agents, and runs the script when the cluster is founded. Simulated time passes only while the script
    /// and the agents wait.
    ///
    /// # Errors
    /// [`SimError`] if agents panicked, the run did not end, or the script used something that
    /// [isn't simulated](SimErrorKind::NotSimulated). Any other panic of the script is resumed.
    pub fn run<F, Fut, T>(self, script: F) -> Result<Report<T>, SimError>
    where
        F: FnOnce(Sim) -> Fut,
        Fut: Future<Output = T>,
    {
        let Outcome { report, panics, .. } = self.execute(script, None);
        let Report { seed, value, trace, history, simulated, polls } = report;
        let kind = match value {
            Err(Abort::NotSimulated(finding)) => SimErrorKind::NotSimulated(finding.text),
            Err(Abort::Panic(payload, _)) => {
                tracing::error!(seed, "the script panicked");
                resume_unwind(payload)
            }
            _ if !panics.is_empty() => {
                SimErrorKind::Panicked(panics.iter().map(ToString::to_string).collect())
            }
            Ok(value) => return Ok(Report { seed, value, trace, history, simulated, polls }),
            Err(Abort::Error(kind)) => kind,
        };
        Err(SimError { seed, kind, trace, history })
    }

    /// Runs the script. When everything until the time `cut` has happened, [`Sim::finished`] resolves although the faults go on. Until then, the run is the same as
    /// without it.
    pub(in crate::chaos) fn execute<F, Fut, T>(self, script: F, cut: Option<Duration>) -> Outcome<T>
    where
        F: FnOnce(Sim) -> Fut,
        Fut: Future<Output = T>,
    {
        let Self {
            seed,
            cluster,
            faults,
            scheduling,
            nemesis_ops,
            starts_agents,
            fault_time,
            calm_time,
            bug,
            ..
        } = self;
        let has_hints = cluster.has_hints;
        let _bug = injected_bug::inject(bug);
        let executor = Executor::new(seed, scheduling);
        let _executor = executor.enter();
        let trap = TokioTrap::if_in_runtime().map(Rc::new);
        let _trap = trap.as_deref().map(TokioTrap::enter);
        let tracer = Tracer::new(executor.clocks());
        let recorder =
            Recorder::new(&tracer, cluster.agents + cluster.spares, cluster.agents, Some(cluster.voters_max));
        let sim = Sim {
            shared: Rc::new(Shared {
                cluster: SimCluster::new(seed, &executor, (&tracer, &recorder), cluster),
                executor: executor.clone(),
                detector: Detector::new(&executor, trap.as_ref()),
                program: Default::default(),
                tracer: tracer.clone(),
                recorder: recorder.clone(),
                seed,
                workload_rng: RefCell::new(Rng::of(seed, RngStream::Workload)),
                phase: watch::Sender::new(Phase::Faults),
            }),
            has_own_clients: false,
        };
        let _failpoints = failpoint::hook(sim.failpoints().hook());
        let listener = sim.clone();
        let _listener = program_event::listen(move |event| listener.handle_program_event(event));
        let cut_at = sim.supervise(cut);
        let run = || {
            if let Some(trap) = &trap {
                let thread = TokioThread::start(bug).map_err(|error| {
                    SimErrorKind::NotSimulated(format!(
                        "can't start a thread for tokio's tasks: {error}; run the simulation without a runtime"
                    ))
                })?;
                executor.step_tokio_on(thread, trap.own_waker());
            }
            if has_hints {
                sim.spawn(sim.cluster().clone().spread_gossip());
            }
            if starts_agents {
                sim.bootstrap_cluster()?;
            }
            if let Some(plan) = faults {
                sim.start_nemesis(plan, fault_time, calm_time);
            }
            for (after, op) in nemesis_ops {
                let sim = sim.clone();
                executor.spawn(executor.process(0), async move {
                    runtime::sleep(after).await;
                    sim.nemesis(op);
                });
            }
            // The script may use tokio before its first poll, and when it is dropped.
            let tokio = executor.start_tokio(HARNESS.machine);
            let _tokio = tokio.as_ref().map(Handle::enter);
            executor.run(script(sim.clone())).map_err(SimErrorKind::from)
        };
        // If the script panics, its futures must still be dropped inside the simulation.
        let result = catch_unwind(AssertUnwindSafe(run));
        let value = sim.judge(result);
        let (schedule_hash, polls, simulated) = (executor.schedule_hash(), executor.polls(), tracer.now());
        let trace = tracer.finish(schedule_hash);
        let panics = executor.panics();
        recorder.write(|history| {
            history.failpoints_reached = sim.failpoints().reached();
            history.link_wait_max = sim.cluster().link_wait_max();
        });
        let history = Box::new(recorder.finish());
        executor.skips_destructors().set(false);
        sim.cluster().end_all();
        executor.end();
        Outcome {
            report: Report { seed, value, trace, history, simulated, polls },
            panics,
            cut_at: cut_at.get(),
        }
    }
}

impl Sim {
    fn start_nemesis(&self, plan: FaultPlan, fault_time: Duration, calm_time: Duration) {
        self.recorder().write(|history| {
            history.keeps_drift_bound = plan.keeps_drift_bound();
            history.lasting = plan.is_lasting().then(Default::default);
        });
        self.shared.executor.skips_destructors().set(plan.skips_destructors());
        let schedule = plan.whole().schedule(self.seed(), self.founders(), fault_time);
        let sim = self.clone().for_own_clients();
        self.spawn(async move {
            nemesis::run(&sim, schedule, &plan, fault_time).await;
            sim.recorder().write(|history| history.healed = Some(sim.now()));
            if !calm_time.is_zero() {
                // A run that was cut short is finished already.
                sim.shared.phase.send_modify(|phase| *phase = Phase::Calm.max(*phase));
                nemesis::keep_running(&sim, calm_time).await;
            }
            sim.shared.phase.send_replace(Phase::Finished);
        });
    }

    /// Stops the run when it has left the simulation, and cuts it short at this time. Returns when it was cut.
    fn supervise(&self, cut: Option<Duration>) -> Rc<Cell<Option<Duration>>> {
        let cut_at = Rc::new(Cell::new(None));
        let (sim, happened) = (self.clone(), cut_at.clone());
        self.shared.executor.when_idle(move || {
            if sim.shared.detector.inspect(None) {
                Idle::Stop
            } else if let Some(cut) = cut
                && happened.get().is_none()
                && !sim.shared.executor.has_timer_until(cut)
            {
                if !sim.shared.executor.advance_to_tokio_timer(cut) {
                    happened.set(Some(sim.now()));
                    sim.shared.phase.send_replace(Phase::Finished);
                }
                Idle::Poll
            } else {
                Idle::Advance
            }
        });
        cut_at
    }

    /// The result of the script. It doesn't count if the run has left the simulation.
    fn judge<T>(&self, result: std::thread::Result<Result<T, SimErrorKind>>) -> Result<T, Abort> {
        let script_panic = result.as_ref().err().map(|payload| simulation::panic_message(payload.as_ref()));
        let location = script_panic.and_then(panics::location_of);
        // The program may have replaced the panic hook.
        let refusal = || {
            let of_tasks = self.shared.executor.panics().into_iter().map(|panic| (panic.at, panic.message));
            let mut panics = of_tasks.chain(script_panic.map(|message| (self.now(), message.to_owned())));
            panics.find_map(|(at, message)| Some(Finding::new(at, Cause::of_panic(&message)?, None, None)))
        };
        if let Some(finding) = self.shared.detector.finish().or_else(refusal) {
            return Err(Abort::NotSimulated(finding));
        }
        result.map_err(|payload| Abort::Panic(payload, location))?.map_err(Abort::Error)
    }
}
