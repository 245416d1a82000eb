//! Runs the tasks of a simulation on one thread, in simulated time and in an order that the seed decides.
//!
//! # Why not tokio
//!
//! The alternative was tokio's current-thread runtime with paused time. Agents don't need it: they await only
//! `src/runtime/` and `tokio::sync`, which works without a runtime. And many of its details would disturb a replay: the
//! budget of polls, the batches of events, the slot for the last woken task, the timers of one millisecond, the global
//! queue. This executor has one thread, one list of ready tasks and one random number generator, so the seed alone
//! decides. It can also end a process between two polls of its tasks, and it is faster. Only the timers and tasks that a
//! workload starts with tokio run on tokio (`tokio_runtimes.rs`).
//!
//! # How it works
//!
//! - *Order.* Tasks become ready in the order in which they are woken. Next runs the first one or, with the probability
//!   [`shuffle`](Scheduling::shuffle), a random one.
//! - *Time* stands still while a task is ready. Then it moves to the next timer.
//! - *Processes.* A task belongs to a [`ProcessId`], and so does what it spawns. Machine 0 is the [`HARNESS`]: the
//!   script of the run and the messages on their way. Its clock shows the true time.
//! - *Crashes.* When a process ends, its tasks are dropped, the oldest first, and so is what their destructors spawn.
//! - *Nothing else.* `clippy.toml` and `tests/tidy/banned_words.rs` ban the system's threads, clocks and random numbers
//!   from all other code. tokio's budget of polls is switched off, so that a run is the same inside and outside of a
//!   tokio runtime.
//!
//! [`Executor::schedule_hash`] covers every poll. Two runs that differ anywhere have different hashes.

mod clocks;
mod rng;
mod services;
mod stepped_runtime;
mod tasks;
#[cfg(test)]
mod tests;
mod tokio_runtimes;
mod tokio_thread;

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::Future,
    mem::DropGuard,
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::task::coop::unconstrained;

pub(crate) use self::{
    clocks::{Clocks, MachineClock, START},
    rng::{Probability, Rng, RngStream},
    tasks::{MachineState, TaskPanic},
    tokio_thread::{TokioThread, on_executor_thread},
};
use self::{
    tasks::{LocalFuture, Machine, TaskId, TaskTable, TaskWaker, WokenTasks},
    tokio_runtimes::{TOKIO_POLLS_MAX, TokioRuntimes},
};
#[cfg(feature = "test-support")]
use crate::codec::{FORMAT_VERSION, artificial_version};
use crate::runtime::{
    program_event::{self, ProgramEvent},
    simulation::{self, EnterGuard, ProcessId, Singletons},
};

/// Tasks that belong to no machine: the script of a run, and messages on their way.
pub(crate) const HARNESS: ProcessId = ProcessId { machine: 0, incarnation: 0 };
/// More polls than this without any time passing are an endless loop.
const POLLS_IN_A_MOMENT_MAX: u64 = 2_000_000;

/// The order of tasks, and the precision of timers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scheduling {
    /// How often the next task is a random one instead of the first.
    pub(crate) shuffle: Probability,
    /// How late a timer fires at most.
    pub(crate) timer_delay_max: Duration,
}

impl Default for Scheduling {
    fn default() -> Self {
        // tokio's timers have a resolution of a millisecond.
        Self { shuffle: Probability::of(0.25), timer_delay_max: Duration::from_millis(1) }
    }
}

/// Why a run ended before its future was done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RunError {
    /// No task is ready, and no timer is set.
    #[error("every task waits, and no timer is set")]
    Deadlock,
    /// Tasks wake each other without end.
    #[error(
        "{POLLS_IN_A_MOMENT_MAX} polls, and no time has passed; if a client yields in a loop, add a sleep to the loop"
    )]
    Livelock,
    /// The same for tasks of tokio.
    #[error(
        "tasks of tokio were polled {TOKIO_POLLS_MAX} times, and no time has passed; simulated time passes only while all tasks \
         wait, so add a sleep to the loop that never waits"
    )]
    BusyTask,
    /// The executor is already running.
    #[error("it was started from within itself")]
    Nested,
    /// [`Idle::Stop`].
    #[error("it was stopped")]
    Stopped,
}

/// What the executor does when no task is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Idle {
    /// It moves the time to the next timer.
    Advance,
    /// It looks for ready tasks again.
    Poll,
    /// It ends the run.
    Stop,
}

struct ExecutorState {
    tasks: TaskTable,
    ready: VecDeque<TaskId>,
    machines: Vec<Machine>,
    current: ProcessId,
    seed: u64,
    scheduling: Scheduling,
    schedule: Rng,
    timers: u64,
    polls: u64,
    schedule_hash: u64,
    panics: Vec<TaskPanic>,
    running: bool,
}

struct Core {
    clocks: Arc<Clocks>,
    woken: Arc<WokenTasks>,
    state: RefCell<ExecutorState>,
    /// See [`Executor::after_poll`].
    after_poll: RefCell<Option<Box<dyn FnOnce()>>>,
    /// See [`Executor::when_idle`].
    when_idle: RefCell<Option<Box<dyn Fn() -> Idle>>>,
    singletons: Singletons,
    tokio: TokioRuntimes,
    /// See [`Executor::skips_destructors`].
    skips_destructors: Cell<bool>,
}

/// Clones are the same executor.
#[derive(Clone)]
pub(crate) struct Executor(Rc<Core>);

impl Executor {
    /// With no machine but the harness.
    pub(crate) fn new(seed: u64, scheduling: Scheduling) -> Self {
        let executor = Self(Rc::new(Core {
            clocks: Clocks::new(),
            woken: WokenTasks::new(),
            state: RefCell::new(ExecutorState {
                tasks: TaskTable::default(),
                ready: VecDeque::new(),
                machines: Vec::new(),
                current: HARNESS,
                seed,
                scheduling,
                schedule: Rng::of(seed, RngStream::Schedule),
                timers: 0,
                polls: 0,
                schedule_hash: 0,
                panics: Vec::new(),
                running: false,
            }),
            after_poll: RefCell::default(),
            when_idle: RefCell::default(),
            singletons: Singletons::default(),
            tokio: TokioRuntimes::default(),
            skips_destructors: Cell::new(false),
        }));
        executor.add_machine();
        executor
    }

    /// Makes this the simulation of the thread until the guard is dropped.
    pub(crate) fn enter(&self) -> EnterGuard {
        simulation::enter(self.0.clone())
    }

    /// The clocks of all machines.
    pub(crate) fn clocks(&self) -> &Arc<Clocks> {
        &self.0.clocks
    }

    /// Adds a running machine. Returns its number.
    pub(crate) fn add_machine(&self) -> usize {
        let mut state = self.0.state.borrow_mut();
        let (seed, machine) = (state.seed, state.machines.len());
        state.machines.push(Machine::new(seed, machine));
        self.0.clocks.add();
        machine
    }

    /// The current process of a machine.
    pub(crate) fn process(&self, machine: usize) -> ProcessId {
        let incarnation =
            self.0.state.borrow().machines.get(machine).map_or(0, |machine| machine.incarnation);
        ProcessId { machine, incarnation }
    }

    /// Calls a function as if it ran on this machine: with its clocks.
    pub(crate) fn run_as<T>(&self, machine: usize, run: impl FnOnce() -> T) -> T {
        let process = self.process(machine);
        let before = std::mem::replace(&mut self.0.state.borrow_mut().current, process);
        let result = run();
        self.0.state.borrow_mut().current = before;
        result
    }

    /// The process that the current task belongs to.
    pub(crate) fn current(&self) -> ProcessId {
        self.0.state.borrow().current
    }

    /// Calls a function right after the current poll, before any other task runs. A second call in the same poll
    /// replaces the first.
    pub(crate) fn after_poll(&self, call: impl FnOnce() + 'static) {
        *self.0.after_poll.borrow_mut() = Some(Box::new(call));
    }

    /// Asks this function what to do whenever no task is ready.
    pub(crate) fn when_idle(&self, decide: impl Fn() -> Idle + 'static) {
        *self.0.when_idle.borrow_mut() = Some(Box::new(decide));
    }

    /// The true time since the start.
    pub(crate) fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.0.clocks.now() - START)
    }

    /// Whether a timer is due until this true time since the start.
    pub(crate) fn has_timer_until(&self, time: Duration) -> bool {
        self.0
            .next_timers()
            .into_iter()
            .flatten()
            .any(|next| Duration::from_nanos(next.saturating_sub(START)) <= time)
    }

    /// Whether a timer is still set, and was due more than this long ago.
    pub(crate) fn is_overdue(&self, timer: simulation::TimerId, by: Duration) -> bool {
        let is_set =
            self.0.state.borrow().machines[timer.machine].timers.contains_key(&(timer.at, timer.number));
        is_set && self.0.clocks.timers(timer.machine).since(timer.at) > by
    }

    /// Whether another thread has woken a task.
    pub(crate) fn was_woken_from_outside(&self) -> bool {
        self.0.woken.has_outside_wake()
    }

    /// The state of a machine.
    pub(crate) fn machine_state(&self, machine: usize) -> MachineState {
        self.0.state.borrow().machines.get(machine).map_or(MachineState::Off, |machine| machine.state)
    }

    /// Starts a task in a process.
    pub(crate) fn spawn(&self, process: ProcessId, task: impl Future<Output = ()> + 'static) {
        self.0.spawn(process, Box::pin(unconstrained(task)));
    }

    /// Starts a task in a process, and reports its panic, as for the tasks of agents.
    pub(crate) fn spawn_reporting(&self, process: ProcessId, task: impl Future<Output = ()> + 'static) {
        self.spawn(process, simulation::catch_panic(task).map(drop));
    }

    /// Ends the process of a machine: drops its tasks at once, even if one of them calls this.
    pub(crate) fn kill(&self, machine: usize) {
        self.0.kill(machine);
    }

    /// Whether clients and tasks of tokio are leaked when they end with their process.
    pub(crate) fn skips_destructors(&self) -> &Cell<bool> {
        &self.0.skips_destructors
    }

    /// Starts a process without tasks on a machine that is off.
    pub(crate) fn switch_on(&self, machine: usize) {
        if self.machine_state(machine) == MachineState::Off {
            self.0.set_state(machine, MachineState::Running);
        }
    }

    /// Stops the process of a running machine until [`resume`](Self::resume).
    pub(crate) fn pause(&self, machine: usize) {
        if self.machine_state(machine) == MachineState::Running {
            self.0.set_state(machine, MachineState::Paused);
        }
    }

    /// Suspends a running machine until [`resume`](Self::resume).
    pub(crate) fn suspend(&self, machine: usize) {
        if self.machine_state(machine) == MachineState::Running {
            self.0.clocks.suspend(machine, true);
            self.0.set_state(machine, MachineState::Suspended);
        }
    }

    /// Continues a machine that was paused or suspended.
    pub(crate) fn resume(&self, machine: usize) {
        if matches!(self.machine_state(machine), MachineState::Paused | MachineState::Suspended) {
            self.0.clocks.suspend(machine, false);
            self.0.set_state(machine, MachineState::Running);
        }
    }

    /// Installs a program that knows this format version on a machine.
    #[cfg(feature = "test-support")]
    pub(crate) fn install_program(&self, machine: usize, newest_version: u8) {
        if let Some(machine) = self.0.state.borrow_mut().machines.get_mut(machine) {
            machine.newest_version = newest_version;
        }
    }

    /// A hash of every poll so far.
    pub(crate) fn schedule_hash(&self) -> u64 {
        self.0.state.borrow().schedule_hash
    }

    /// The number of polls so far.
    pub(crate) fn polls(&self) -> u64 {
        self.0.state.borrow().polls
    }

    /// The panics of tasks so far.
    pub(crate) fn panics(&self) -> Vec<TaskPanic> {
        self.0.state.borrow().panics.clone()
    }

    /// Runs all tasks until the future is done. It belongs to the harness.
    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> Result<T, RunError> {
        let mut output = None;
        self.0.run(pin!(async { output = Some(future.await) }))?;
        output.ok_or(RunError::Deadlock)
    }

    /// Ends all processes, at the end of a simulation.
    pub(crate) fn end(&self) {
        drop(self.0.when_idle.take());
        let machines = self.0.state.borrow().machines.len();
        // The harness last, because it carries the messages of the others.
        for machine in (0..machines).rev() {
            self.kill(machine);
        }
    }
}

impl Core {
    fn spawn(&self, process: ProcessId, task: LocalFuture) {
        let mut state = self.state.borrow_mut();
        match state.machines.get(process.machine) {
            Some(machine)
                if machine.incarnation == process.incarnation && machine.state != MachineState::Off =>
            {
                let id = state.tasks.add(process, task, &self.woken);
                drop(state);
                self.woken.push(id);
            }
            _ => {
                drop(state);
                drop(task);
            }
        }
    }

    fn kill(&self, number: usize) {
        let (current, ended) = {
            let mut state = self.state.borrow_mut();
            let seed = state.seed;
            let Some(machine) = state.machines.get_mut(number) else { return };
            let process = ProcessId { machine: number, incarnation: machine.incarnation };
            machine.incarnation += 1;
            machine.state = MachineState::Off;
            machine.rng = Rng::of_each(seed, RngStream::Agent, number, machine.incarnation);
            machine.parked.clear();
            let timers = std::mem::take(&mut machine.timers);
            let tasks = state.tasks.remove_all(number);
            (std::mem::replace(&mut state.current, process), (timers, tasks))
        };
        self.clocks.suspend(number, false);
        // After the borrow ended, because destructors call the executor.
        self.with_tokio(number, || drop(ended));
        self.end_tokio(number);
        program_event::emit(|| ProgramEvent::ProcessEnded);
        self.state.borrow_mut().current = current;
    }

    fn set_state(&self, machine: usize, new: MachineState) {
        let mut state = self.state.borrow_mut();
        let Some(machine) = state.machines.get_mut(machine) else { return };
        machine.state = new;
        if new == MachineState::Running {
            let parked = std::mem::take(&mut machine.parked);
            state.ready.extend(parked);
        }
    }

    fn run(&self, mut root: Pin<&mut (dyn Future<Output = ()> + '_)>) -> Result<(), RunError> {
        if std::mem::replace(&mut self.state.borrow_mut().running, true) {
            return Err(RunError::Nested);
        }
        // A run can also end by a panic.
        let _reset = DropGuard::new(&self.state, |state| {
            let mut state = state.borrow_mut();
            state.running = false;
            state.current = HARNESS;
        });
        let root_waker = TaskWaker::new(TaskId::ROOT, &self.woken);
        let waker = Waker::from(Arc::clone(&root_waker));
        self.woken.push(TaskId::ROOT);
        let mut root = pin!(unconstrained(root.as_mut()));
        let mut moment = (self.clocks.now(), 0);
        loop {
            match self.next() {
                Some(TaskId::ROOT) => {
                    self.give_tokio_a_turn(HARNESS.machine);
                    root_waker.reset();
                    self.hash_poll(0);
                    #[cfg(feature = "test-support")]
                    let _program = self.enter_program();
                    let poll = || root.as_mut().poll(&mut Context::from_waker(&waker));
                    if self.poll_with_tokio(HARNESS.machine, poll).is_ready() {
                        return Ok(());
                    }
                }
                Some(id) => self.poll(id),
                None if self.step_ready_runtime() => {}
                None => match self.when_idle.borrow().as_ref().map_or(Idle::Advance, |decide| decide()) {
                    Idle::Advance if !self.advance() => return Err(RunError::Deadlock),
                    Idle::Advance | Idle::Poll => {}
                    Idle::Stop => return Err(RunError::Stopped),
                },
            }
            self.tokio.check_progress()?;
            let now = self.clocks.now();
            moment = if moment.0 == now { (now, moment.1 + 1) } else { (now, 0) };
            if moment.1 > POLLS_IN_A_MOMENT_MAX {
                return Err(RunError::Livelock);
            }
        }
    }

    /// Chooses the task that runs next.
    fn next(&self) -> Option<TaskId> {
        let mut state = self.state.borrow_mut();
        let ExecutorState { ready, schedule, scheduling, .. } = &mut *state;
        self.woken.drain_into(ready);
        // No random number is used where there is no choice.
        if ready.len() > 1 && schedule.happens(scheduling.shuffle) {
            let any = schedule.below(ready.len() as u64) as usize;
            ready.swap(0, any);
        }
        ready.pop_front()
    }

    /// Adds a poll to the hash.
    fn hash_poll(&self, task: u64) {
        let mut state = self.state.borrow_mut();
        let mixed = (state.schedule_hash ^ task ^ self.clocks.now().rotate_left(32))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15);
        state.schedule_hash = mixed ^ (mixed >> 29);
        state.polls += 1;
    }

    fn poll(&self, id: TaskId) {
        let Some(process) = self.state.borrow_mut().tasks.find(id).map(|task| task.process) else { return };
        self.give_tokio_a_turn(process.machine);

        let (mut future, waker, before) = {
            let mut state = self.state.borrow_mut();
            let ExecutorState { tasks, machines, current, .. } = &mut *state;
            // It may have ended since it was woken.
            let Some(task) = tasks.find(id) else { return };
            let Some(machine) = machines.get_mut(task.process.machine) else { return };
            if machine.state != MachineState::Running {
                machine.parked.push(id);
                return;
            }
            let Some(future) = task.future.take() else { return };
            task.task_waker.reset();
            (future, task.waker.clone(), std::mem::replace(current, task.process))
        };
        self.hash_poll(id.number);
        #[cfg(feature = "test-support")]
        let program = self.enter_program();
        let polled =
            self.poll_with_tokio(process.machine, || future.as_mut().poll(&mut Context::from_waker(&waker)));
        #[cfg(feature = "test-support")]
        drop(program);
        let mut state = self.state.borrow_mut();
        let ended = match (polled, state.tasks.find(id)) {
            (Poll::Pending, Some(task)) => {
                task.future = Some(future);
                None
            }
            // It is done, or it ended its own process.
            (_, _) => Some((future, state.tasks.remove(id))),
        };
        drop(state);
        drop(ended);
        self.finish_poll(before);
    }

    /// Goes back to the process from before a poll, and calls the function of [`Executor::after_poll`].
    fn finish_poll(&self, before: ProcessId) {
        self.state.borrow_mut().current = before;
        let after_poll = self.after_poll.take();
        if let Some(after_poll) = after_poll {
            after_poll();
        }
    }

    /// Makes this thread part of the program that runs on the present machine.
    #[cfg(feature = "test-support")]
    fn enter_program(&self) -> artificial_version::ProgramGuard {
        let state = self.state.borrow();
        let machine = state.machines.get(state.current.machine);
        artificial_version::enter_program(machine.map_or(FORMAT_VERSION, |machine| machine.newest_version))
    }

    /// The true time of the next timer of each machine. It is in the past for a machine that has just been resumed.
    fn next_timers(&self) -> Vec<Option<u64>> {
        let next = |(number, machine): (usize, &Machine)| match machine.state {
            MachineState::Running => self.clocks.due(number, machine.timers.first_key_value()?.0.0),
            MachineState::Paused | MachineState::Suspended | MachineState::Off => None,
        };
        self.state.borrow().machines.iter().enumerate().map(next).collect()
    }

    /// Moves the time to the next timer, and wakes all tasks that are due. Returns false if no timer is set.
    fn advance(&self) -> bool {
        let next_timers = self.next_timers();
        let next = next_timers.iter().flatten().min().copied();
        if self.advance_to_tokio_timer(next) {
            return true;
        }
        let Some(next) = next else { return false };
        self.clocks.advance_to(next);

        // Of hundreds of machines, usually only one has a timer that is due.
        let true_now = self.clocks.now();
        let mut woken = Vec::new();
        for (number, machine) in self.state.borrow_mut().machines.iter_mut().enumerate() {
            if next_timers[number].is_some_and(|due| due <= true_now) {
                let now = self.clocks.timers(number);
                while let Some(timer) = machine.timers.first_entry()
                    && timer.key().0 <= now
                {
                    woken.push(timer.remove());
                }
            }
        }
        woken.into_iter().for_each(Waker::wake);
        true
    }
}
