//! Runs the timers and tasks of tokio that a workload uses.
//!
//! The script, and each process with a client, has a [`SteppedRuntime`]. It is the current runtime while the executor polls a task
//! of that process, and its clock is the machine's clock for timers. The executor still polls the clients, which needn't be `Send`.
//!
//! - *Tasks* of tokio run one poll at a time, between those of the executor. Time stands still while one is ready.
//! - *Timers.* tokio doesn't tell when its next timer is due. So time passes in *ticks* of a millisecond, and each tick steps
//!   every runtime. A runtime that seems unused gets fewer steps, because they would take as long as its agent does.
//! - *A pause* leaves a runtime out. *A crash* drops or leaks it.
//!
//! A runtime without tasks and timers adds no poll and draws no random number, so it doesn't change a run.
//!
//! Rejected: letting tokio's paused clock jump to its next timer. Another process could wake a task before then, and that task
//! would see a time in the future.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Waker,
    time::Duration,
};

use tokio::runtime::Handle;

use super::{
    Clocks, Core, Executor, ExecutorState, HARNESS, MachineState, Rng, RngStream, RunError, START,
    stepped_runtime::SteppedRuntime, tasks::WokenTasks, tokio_thread::TokioThread,
};
use crate::{
    chaos::panics,
    runtime::{
        program_event::{self, ProgramEvent},
        simulation::{ProcessId, Simulation},
    },
};

/// The resolution of tokio's timers, in nanoseconds.
const TICK: u64 = 1_000_000;
/// A runtime seems unused if it has had no task, and no timer has fired, in this many first ticks and since then.
const TRIAL_TICKS: u64 = 2_000;
/// Such a runtime gets one step in this many ticks.
const UNUSED_TICKS: u64 = 4;
/// While nothing happens, the ticks get longer after each this many. That needs a cluster in which no agent runs.
const EVEN_TICKS: u64 = 5_000;
/// A run in which nothing happens for a year is stuck. In nanoseconds.
const SILENCE_MAX: u64 = 365 * 24 * 60 * 60 * 1_000_000_000;
/// More polls of tokio's tasks than this without any time passing are an endless loop.
pub(super) const TOKIO_POLLS_MAX: u64 = 100_000;
/// After a pause, at most this many tasks of tokio run before the executor's.
const CATCH_UP_POLLS_MAX: usize = 64;

struct ProcessRuntime {
    process: ProcessId,
    runtime: SteppedRuntime,
    /// The true time of the last step.
    stepped_at: AtomicU64,
    started_at: u64,
    /// Whether it has polled a task or fired a timer.
    is_used: AtomicBool,
}

impl ProcessRuntime {
    /// The number of the tick with its next step.
    fn next_tick(&self) -> u64 {
        let last = self.stepped_at.load(Ordering::Relaxed) / TICK;
        if self.is_used.load(Ordering::Relaxed) || last < self.started_at / TICK + TRIAL_TICKS {
            last + 1
        } else {
            last + UNUSED_TICKS
        }
    }

    /// Returns the process if one of its tasks was polled.
    fn step(&self, simulation: &dyn Simulation, clocks: &Clocks) -> Option<ProcessId> {
        self.stepped_at.store(clocks.now(), Ordering::Relaxed);
        simulation.set_process(self.process);
        if !self.runtime.step(clocks.timers(self.process.machine)) {
            return None;
        }
        self.is_used.store(true, Ordering::Relaxed);
        Some(self.process)
    }
}

/// The runtimes of a run.
#[derive(Default)]
pub(super) struct TokioRuntimes {
    by_machine: RefCell<BTreeMap<usize, Arc<ProcessRuntime>>>,
    /// Inside of another runtime: the thread for the steps, and a waker that the scheduler of that runtime may keep.
    nested: OnceCell<(TokioThread, Waker)>,
    has_blocked: Arc<AtomicBool>,
    is_stepping: Cell<bool>,
    /// The true time of the last poll, and the number of polls at that time.
    polls: Cell<(u64, u64)>,
}

impl TokioRuntimes {
    fn of(&self, machine: usize) -> Option<Arc<ProcessRuntime>> {
        self.by_machine.borrow().get(&machine).cloned()
    }

    /// Fails if tasks keep the time from passing.
    pub(super) fn check_progress(&self) -> Result<(), RunError> {
        if self.polls.get().1 > TOKIO_POLLS_MAX { Err(RunError::BusyTask) } else { Ok(()) }
    }
}

impl Executor {
    /// Prepares a run inside of a runtime. See [`SteppedRuntime::set_clock`] for the waker.
    pub(crate) fn step_tokio_on(&self, thread: TokioThread, waker: Waker) {
        let _ = self.0.tokio.nested.set((thread, waker));
    }

    /// Gives the process of a machine a runtime, unless it has one. `None` if the machine is off. An error fails the run.
    pub(crate) fn start_tokio(&self, machine: usize) -> Option<Handle> {
        let Core { tokio, clocks, state, .. } = &*self.0;
        if tokio.of(machine).is_none() && self.machine_state(machine) != MachineState::Off {
            let process = self.process(machine);
            let seed =
                Rng::of_each(state.borrow().seed, RngStream::Tokio, machine, process.incarnation).next_u64();
            let runtime = SteppedRuntime::new(seed, clocks.timers(machine), tokio.has_blocked.clone())
                .inspect_err(|error| self.0.report_panic(&format!("can't build a runtime of tokio: {error}")))
                .ok()?;
            let started = ProcessRuntime {
                process,
                runtime,
                stepped_at: AtomicU64::new(clocks.now()),
                started_at: clocks.now(),
                is_used: AtomicBool::new(false),
            };
            tokio.by_machine.borrow_mut().insert(machine, Arc::new(started));
        }
        tokio.of(machine).map(|started| started.runtime.handle().clone())
    }

    /// Calls a function whose timers and tasks of tokio belong to the process of this machine.
    pub(crate) fn with_tokio<T>(&self, machine: usize, call: impl FnOnce() -> T) -> T {
        self.0.with_tokio(machine, call)
    }

    /// Whether the process of this machine has a runtime.
    pub(crate) fn has_tokio(&self, machine: usize) -> bool {
        self.0.tokio.of(machine).is_some()
    }

    /// Whether the process of this machine has tasks of tokio.
    pub(crate) fn has_tokio_tasks(&self, machine: usize) -> bool {
        self.0.tokio.of(machine).is_some_and(|started| started.runtime.has_tasks())
    }

    /// Whether the caller is a task of tokio.
    pub(crate) fn is_in_tokio_task(&self) -> bool {
        self.0.tokio.is_stepping.get()
    }

    /// Whether the workload has called `spawn_blocking`.
    pub(crate) fn has_blocking_task(&self) -> bool {
        self.0.tokio.has_blocked.load(Ordering::Relaxed)
    }

    /// Lets time pass until a timer of tokio fires, at most until this true time since the start. Returns whether one has fired.
    pub(crate) fn advance_to_tokio_timer(&self, until: Duration) -> bool {
        self.0.advance_to_tokio_timer(Some(START + until.as_nanos() as u64))
    }
}

impl Core {
    pub(super) fn with_tokio<T>(&self, machine: usize, call: impl FnOnce() -> T) -> T {
        let Some(started) = self.tokio.of(machine) else { return call() };
        let _entered = started.runtime.handle().enter();
        let waker = self.tokio.nested.get().map_or(Waker::noop(), |(_, waker)| waker);
        started.runtime.set_clock(self.clocks.timers(machine), waker);
        call()
    }

    /// The same for the poll of a task of the executor.
    pub(super) fn poll_with_tokio<T>(&self, machine: usize, poll: impl FnOnce() -> T) -> T {
        // `select!` draws from the seed of a runtime only inside of `block_on`.
        if cfg!(tokio_unstable)
            && self.tokio.nested.get().is_none()
            && let Some(started) = self.tokio.of(machine)
        {
            return started.runtime.handle().block_on(async { self.with_tokio(machine, poll) });
        }
        self.with_tokio(machine, poll)
    }

    /// Drops or leaks the runtime of a process that has ended.
    pub(super) fn end_tokio(&self, machine: usize) {
        let Some(ended) = self.tokio.by_machine.borrow_mut().remove(&machine) else { return };
        if self.skips_destructors.get() && ended.runtime.has_tasks() {
            std::mem::forget(ended);
        } else if let ((), Some(message)) = panics::watch(|| drop(ended)) {
            self.report_panic(&message);
        }
    }

    fn is_running(&self, process: ProcessId) -> bool {
        let machine = &self.state.borrow().machines[process.machine];
        machine.state == MachineState::Running && machine.incarnation == process.incarnation
    }

    fn running_runtimes(&self) -> Vec<Arc<ProcessRuntime>> {
        let runtimes = self.tokio.by_machine.borrow();
        runtimes.values().filter(|started| self.is_running(started.process)).cloned().collect()
    }

    fn is_shuffled(&self) -> bool {
        let ExecutorState { schedule, scheduling, .. } = &mut *self.state.borrow_mut();
        schedule.happens(scheduling.shuffle)
    }

    /// Gives tokio its turn before the executor polls a task of this machine.
    pub(super) fn give_tokio_a_turn(&self, machine: usize) {
        let Some(started) = self.tokio.of(machine) else { return };
        let was_paused = self.clocks.now() > (started.next_tick() + 1) * TICK;
        if !(was_paused || started.runtime.may_have_ready_task()) || !self.is_running(started.process) {
            return;
        }

        // After a real pause, due timers race with the news of a lost lease. The timers mostly win here, because a program that
        // hears of the loss first may cancel the write that would show its bug.
        if started.runtime.has_tasks() && self.is_shuffled() {
            started.stepped_at.store(self.clocks.now(), Ordering::Relaxed);
            return;
        }
        let polls = if was_paused { CATCH_UP_POLLS_MAX } else { 1 };
        for _ in 0..polls {
            if !self.is_running(started.process) || !self.step(started.clone()) {
                break;
            }
        }
    }

    /// Steps a random runtime that may have a ready task. Returns false if there is none.
    pub(super) fn step_ready_runtime(&self) -> bool {
        let mut ready = Vec::new();
        for started in self.tokio.by_machine.borrow().values() {
            if started.runtime.may_have_ready_task() && self.is_running(started.process) {
                ready.push(started.clone());
            }
        }
        if ready.is_empty() {
            return false;
        }

        let any = self.state.borrow_mut().schedule.below(ready.len() as u64) as usize;
        self.step(ready.swap_remove(any));
        true
    }

    /// Lets time pass until a timer of tokio fires, at most until this true time. Returns whether one has fired.
    pub(super) fn advance_to_tokio_timer(&self, until: Option<u64>) -> bool {
        let now = self.clocks.now();
        let end = until.unwrap_or(now.saturating_add(SILENCE_MAX));
        if end / TICK <= now / TICK {
            return false;
        }
        let runtimes = self.running_runtimes();
        if runtimes.is_empty() {
            return false;
        }

        let clocks = self.clocks.clone();
        let woken = self.woken.clone();
        let has_polled = self.run_steps(move |simulation| tick(simulation, &runtimes, &clocks, &woken, end));
        let has_fired = has_polled || !self.woken.is_empty();

        // The report of a stuck run has the time of its last event.
        if !has_fired && until.is_none() {
            self.clocks.go_back_to(now);
        }
        has_fired
    }

    fn step(&self, started: Arc<ProcessRuntime>) -> bool {
        let clocks = self.clocks.clone();
        self.run_steps(move |simulation| started.step(simulation, &clocks))
    }

    /// Runs steps that poll at most one task, and return its process. Returns whether they have polled one.
    fn run_steps(&self, steps: impl FnOnce(&dyn Simulation) -> Option<ProcessId> + Send + 'static) -> bool {
        self.tokio.is_stepping.set(true);
        let (polled, panic) = panics::watch(|| match self.tokio.nested.get() {
            Some((thread, _)) => thread.run(self, steps),
            None => steps(self),
        });
        self.tokio.is_stepping.set(false);

        if let Some(process) = polled {
            self.set_process(process);
            // The ids of tokio's tasks differ between two runs.
            self.hash_poll(u64::MAX - process.machine as u64);
            let now = self.clocks.now();
            let (moment, polls) = self.tokio.polls.get();
            self.tokio.polls.set((now, if moment == now { polls + 1 } else { 1 }));

            if let Some(message) = panic {
                self.report_panic(&message);
            }
            program_event::emit(|| ProgramEvent::TokioTaskPolled);
        }
        self.finish_poll(HARNESS);
        polled.is_some()
    }
}

/// Moves the true time towards `end`, until a task of the executor is woken, or one of tokio is polled. Returns the process of the
/// latter.
fn tick(
    simulation: &dyn Simulation,
    runtimes: &[Arc<ProcessRuntime>],
    clocks: &Clocks,
    woken: &WokenTasks,
    end: u64,
) -> Option<ProcessId> {
    // The last tick may have ended before it has reached all runtimes.
    let first = clocks.now() / TICK;
    let mut number = first;
    while number <= end / TICK && woken.is_empty() {
        clocks.advance_to(number * TICK);
        for started in runtimes {
            if number < started.next_tick() {
                continue;
            }
            if let Some(process) = started.step(simulation, clocks) {
                return Some(process);
            }
            if !woken.is_empty() {
                started.is_used.store(true, Ordering::Relaxed);
                return None;
            }
        }
        number += 1 + (number - first) / EVEN_TICKS;
    }
    None
}
