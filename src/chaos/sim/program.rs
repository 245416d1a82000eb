//! Follows the program that a workload runs: its requests, its checks and awaits, and its end in a crash.
//!
//! Safe Rust can't free a future without its destructors, so a crash that runs none leaks the client. Dropping it after the run would
//! free the memory, but could still repair what the test examines then.
//!
//! tokio doesn't tell which task it polls, and a program may check in one task and write in another. So each poll of a task of tokio
//! counts as an await after the last check of each lease in its process. A poll that checks a lease counts only for that lease.

use std::{
    cell::{Cell, RefCell},
    fs::File,
    future::Future,
    panic::Location,
    pin::Pin,
    sync::Weak,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::LocalBoxFuture;
use tokio::sync::oneshot;

use super::{Phase, Sim};
use crate::{
    Lease,
    chaos::history::{JobRun, WorkEnd},
    chaos::{
        aim::{Aim, LastCheck, LeaseKey},
        environment::{NemesisOp, machine},
        executor::MachineState,
        nemesis::RESTART_DELAY,
        unsimulated::Origin,
    },
    runtime::{
        guarded_work::WorkWaker,
        program_event::{self, LeaseIdentity, ProgramEvent},
        simulation::ProcessId,
    },
    types::Name,
};

/// The same as [`Sim::note`], for code that has no `Sim`, such as a task of tokio. Does nothing outside of a simulation.
#[track_caller]
pub fn note(text: impl Into<String>) {
    let location = Location::caller();
    let text = text.into();
    with_sim(move |sim| sim.record_note(text, location));
}

/// Calls a function with the simulation of the running task, on the executor's thread. `None` outside of a simulation.
pub(super) fn with_sim<T: Send + 'static>(call: impl FnOnce(&Sim) -> T + Send + 'static) -> Option<T> {
    let (result_tx, mut result) = oneshot::channel();
    program_event::emit(|| {
        ProgramEvent::Called(Box::new(|sim| drop(result_tx.send(sim.downcast_ref().map(call)))))
    });
    result.try_recv().ok().flatten()
}

/// What the clients of a run share.
#[derive(Default)]
pub(super) struct ProgramState {
    aim: Aim,
    /// The call that has started the client that is being polled, and its last check.
    polled: Cell<Option<(&'static Location<'static>, Option<LastCheck>)>>,
    /// For tasks of tokio: the last check of each lease.
    process_checks: RefCell<Vec<(ProcessId, LastCheck)>>,
    /// The lease that the running task of tokio has checked last in this poll.
    checked_by_task: Cell<Option<LeaseKey>>,
    /// The name of the lease whose first check comes next.
    granted: Cell<Option<Name>>,
    locked_files: RefCell<Vec<(ProcessId, Weak<File>)>>,
    guards: RefCell<Vec<(ProcessId, Weak<WorkWaker>)>>,
}

impl Sim {
    pub(in crate::chaos) fn aim(&self) -> &Aim {
        &self.shared.program.aim
    }

    /// The work of a job calls this as its last step. Its [record](crate::chaos::check::l13) must say the same.
    #[doc(hidden)]
    pub fn record_work_end(lease: &Lease, is_complete: bool) {
        let (id, is_finished) = (lease.id(), is_complete && lease.check().is_ok());
        with_sim(move |sim| {
            let end = WorkEnd { at: sim.now(), id, is_finished };
            sim.recorder().write(|history| history.work_ends.push(end));
        });
    }

    /// For the simulation's own clients. They don't use tokio, and each runtime makes a run slower.
    pub(in crate::chaos) fn for_own_clients(self) -> Self {
        Self { has_own_clients: true, ..self }
    }

    /// Makes a client, and follows it in the present process of its agent.
    pub(super) fn follow<F: Future + 'static>(
        &self,
        origin: Origin,
        make: impl FnOnce() -> F,
    ) -> LocalBoxFuture<'static, F::Output> {
        let executor = &self.shared.executor;
        let process = executor.process(machine(origin.agent));
        if !self.has_own_clients {
            executor.start_tokio(process.machine);
        }

        let future = Some(Box::pin(executor.with_tokio(process.machine, make)));
        let client = FollowedClient { sim: self.clone(), origin, process, future, last_check: None };
        Box::pin(self.shared.detector.observe(origin, client))
    }

    pub(super) fn handle_program_event(&self, event: ProgramEvent) {
        let ProgramState { polled, process_checks, granted, locked_files, .. } = &self.shared.program;
        match event {
            ProgramEvent::Requested { id, node, ends_with_process } => {
                // The script may call an agent, too. The running task goes first, because a copied disk has the same node id.
                let running = self.shared.executor.current().machine.checked_sub(machine(0));
                let mut agents = running.into_iter().chain(0..self.agents());
                if let Some(agent) = agents.find(|agent| self.cluster().node(*agent) == Some(node)) {
                    self.recorder().record_request(agent, id, ends_with_process);
                }
            }
            ProgramEvent::Renewing(sent) => drop(sent.set(self.now())),
            ProgramEvent::Renewed(id, sent) => self.recorder().record_renewal(id, sent),
            ProgramEvent::Granted(name) => granted.set(Some(name)),
            ProgramEvent::RunBegan { name, id, slot_unix_ms, retry_failed } => {
                let run = JobRun { at: self.now(), name, id, slot_unix_ms, retry_failed };
                self.recorder().write(|history| history.job_runs.push(run));
            }
            ProgramEvent::Loop { holder, name, state } => {
                let process = self.shared.executor.current();
                self.recorder().write(|history| history.loops.add(process, holder, name, self.now(), state));
            }
            ProgramEvent::Exited => self.handle_exit(),
            ProgramEvent::Checked(lease, call, ttl) => self.handle_check(lease, call, ttl),
            ProgramEvent::Ended(lease) => {
                let lease = LeaseKey::of(&lease);
                self.aim().steps.borrow_mut().handle_lease_end(lease);
                self.aim().requests.borrow_mut().handle_lease_end(lease);
                process_checks.borrow_mut().retain(|(_, check)| check.lease != lease);
                polled.set(polled.get().map(|(start, check)| (start, check.filter(|it| it.lease != lease))))
            }
            ProgramEvent::Locked(file) => {
                let mut files = locked_files.borrow_mut();
                files.retain(|(_, file)| file.strong_count() > 0);
                files.push((self.shared.executor.current(), file));
            }
            ProgramEvent::AlarmSet { machine, left, pending } => self.handle_alarm(machine, left, pending),
            ProgramEvent::Guarded(work) => self.handle_guard(work),
            ProgramEvent::Called(call) => call(self),
            ProgramEvent::TokioTaskPolled => self.handle_tokio_poll(),
            ProgramEvent::ProcessEnded => self.handle_process_end(),
        }
    }

    fn handle_check(&self, lease: LeaseIdentity, call: &'static Location<'static>, ttl: Duration) {
        let ProgramState { aim, polled, process_checks, checked_by_task, granted, .. } = &self.shared.program;
        let name = granted.take();
        let process = self.shared.executor.current();
        let Some(agent) = process.machine.checked_sub(machine(0)) else { return };
        let check = LastCheck::new(LeaseKey::of(&lease), call, ttl, self.now());
        if aim.handle_any_check(agent, lease, name, &check) {
            self.shared.executor.pause(process.machine);
        }

        // The checks of the library's own tasks are no sites.
        if self.shared.executor.is_in_tokio_task() {
            checked_by_task.set(Some(check.lease));
        } else if let Some((start, _)) = polled.get() {
            polled.set(Some((start, Some(check.of_client(start)))));
        } else {
            return;
        }

        aim.steps.borrow_mut().handle_check(agent, &check);
        let mut checks = process_checks.borrow_mut();
        checks.retain(|(_, earlier)| earlier.lease != check.lease);
        checks.push((process, check));
    }

    /// The lease that the running client has checked last, or the running task of tokio in this poll.
    pub(super) fn checked_lease(&self) -> Option<LeaseKey> {
        let ProgramState { polled, checked_by_task, .. } = &self.shared.program;
        checked_by_task.get().or_else(|| Some(polled.get()?.1?.lease))
    }

    fn handle_guard(&self, work: Weak<WorkWaker>) {
        let ProgramState { polled, guards, .. } = &self.shared.program;
        let executor = &self.shared.executor;
        let process = executor.current();

        // The library's tasks and the simulation's own clients write nothing under their guards.
        if executor.has_tokio(process.machine) && (executor.is_in_tokio_task() || polled.get().is_some()) {
            let mut guards = guards.borrow_mut();
            guards.retain(|(_, work)| work.strong_count() > 0);
            guards.push((process, work));
        }
    }

    /// Tells the guards on a machine that its pause ends now.
    pub(super) fn handle_resume(&self, machine: usize) {
        let executor = &self.shared.executor;
        if !matches!(executor.machine_state(machine), MachineState::Paused | MachineState::Suspended) {
            return;
        }

        let guards = self.shared.program.guards.borrow();
        let of_process = guards.iter().filter(|(process, _)| *process == executor.process(machine));
        for work in of_process.filter_map(|(_, work)| work.upgrade()) {
            executor.with_tokio(machine, || {
                work.handle_resume(|timer, by| executor.is_overdue(timer, by));
            });
        }
    }

    /// The harness stands in for the kernel, so a watchdog also crashes a paused process.
    fn handle_alarm(&self, on_machine: usize, left: Duration, pending: Weak<()>) {
        let Some(agent) = on_machine.checked_sub(machine(0)) else { return };
        let process = self.shared.executor.process(on_machine);
        let left = self.shared.executor.clocks().true_span(on_machine, left);

        let sim = self.clone();
        self.spawn(async move {
            sim.sleep(left).await;
            if pending.strong_count() == 0 || sim.shared.executor.process(on_machine) != process {
                return;
            }
            sim.trace_note(format!("a watchdog kills agent {agent}"));
            sim.end_process(agent).await;
        });
    }

    fn handle_exit(&self) {
        let Some(agent) = self.shared.executor.current().machine.checked_sub(machine(0)) else { return };
        let sim = self.clone();
        self.spawn(async move {
            sim.trace_note(format!(
                "the process of agent {agent} exits, because its work has outlived `wait`"
            ));
            sim.end_process(agent).await;
        });
    }

    async fn end_process(&self, agent: usize) {
        self.nemesis(NemesisOp::Crash(agent));

        // It can follow the last fault, when the nemesis restarts no more agents.
        if *self.shared.phase.borrow() > Phase::Faults {
            self.sleep(RESTART_DELAY).await;
            if !self.has_process(agent) {
                self.nemesis(NemesisOp::Restart(agent));
            }
        }
    }

    fn handle_tokio_poll(&self) {
        let ProgramState { aim, process_checks, checked_by_task, .. } = &self.shared.program;
        let checked = checked_by_task.take();
        let process = self.shared.executor.current();
        let Some(agent) = process.machine.checked_sub(machine(0)) else { return };

        if aim.steps.borrow_mut().handle_poll(agent, checked, self.now()) {
            self.shared.executor.pause(process.machine);
        }
        for (owner, check) in process_checks.borrow_mut().iter_mut() {
            let counts = *owner == process && checked.is_none_or(|lease| lease == check.lease);
            if counts && aim.handle_await(agent, check, self.now()) {
                self.shared.executor.pause(process.machine);
            }
        }
    }

    fn handle_process_end(&self) {
        let ProgramState { process_checks, locked_files, .. } = &self.shared.program;
        let ended = self.shared.executor.current();
        process_checks.borrow_mut().retain(|(process, _)| *process != ended);
        crate::will::simulated::handle_process_end(ended);
        self.recorder().write(|history| history.loops.end_process(ended, self.now()));
        if let Some(agent) = ended.machine.checked_sub(machine(0)) {
            self.aim().steps.borrow_mut().handle_process_end(agent);
            self.aim().requests.borrow_mut().handle_process_end(agent);
        }

        // The system unlocks the files that leaked clients and tasks keep open.
        if !self.shared.executor.skips_destructors().get() {
            return;
        }
        for (_, file) in locked_files.borrow_mut().extract_if(.., |(process, _)| *process == ended) {
            if let Some(Err(error)) = file.upgrade().map(|file| file.unlock()) {
                tracing::warn!(%error, "the lock file of a crashed client stays locked");
            }
        }
    }
}

struct FollowedClient<F> {
    sim: Sim,
    origin: Origin,
    process: ProcessId,
    /// `None` once it is leaked.
    future: Option<Pin<Box<F>>>,
    /// `None` while it doesn't believe that it holds a lease.
    last_check: Option<LastCheck>,
}

impl<F: Future> Future for FollowedClient<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Self { sim, origin, process, future: Some(future), last_check } = self.get_mut() else {
            return Poll::Pending;
        };
        let polled = &sim.shared.program.polled;
        polled.set(Some((origin.location, *last_check)));
        let output = future.as_mut().poll(cx);
        *last_check = polled.take().and_then(|(_, check)| check);
        let (Poll::Pending, Some(check)) = (&output, last_check) else { return output };

        let is_step_hit =
            sim.aim().steps.borrow_mut().handle_poll(origin.agent, Some(check.lease), sim.now());
        if sim.aim().handle_await(origin.agent, check, sim.now()) || is_step_hit {
            // An await that takes no time could be over before the nemesis has its turn.
            sim.shared.executor.pause(process.machine);
        }
        output
    }
}

impl<F> Drop for FollowedClient<F> {
    fn drop(&mut self) {
        let executor = &self.sim.shared.executor;
        if executor.skips_destructors().get() && executor.process(self.process.machine) != self.process {
            std::mem::forget(self.future.take());
        }
    }
}
