//! Follows the program that a workload runs: its requests, its checks and awaits, and its end in a crash.
//!
//! Safe Rust can't free a future without its destructors, so a crash that runs none leaks the client. Dropping it after the run would
//! free the memory, but could still repair what the test examines then.

use std::{
    cell::{Cell, RefCell},
    fs::File,
    future::Future,
    panic::Location,
    pin::Pin,
    sync::Weak,
    task::{Context, Poll},
};

use super::Sim;
use crate::{
    chaos::{
        aim::{Aim, LastCheck},
        environment::machine,
        unsimulated::Origin,
    },
    runtime::{program_event::ProgramEvent, simulation::ProcessId},
};

/// What the clients of a run share.
#[derive(Default)]
pub(super) struct ProgramState {
    aim: Aim,
    /// Whether a client that ends with its process is leaked.
    pub(super) skips_destructors: Cell<bool>,
    /// The call that has started the client that is being polled, and its last check.
    polled: Cell<Option<(&'static Location<'static>, Option<LastCheck>)>>,
    locked_files: RefCell<Vec<(ProcessId, Weak<File>)>>,
}

impl Sim {
    pub(in crate::chaos) fn aim(&self) -> &Aim {
        &self.shared.program.aim
    }

    /// The same client, followed in the present process of its agent.
    pub(super) fn follow<F: Future>(
        &self,
        origin: Origin,
        client: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let process = self.shared.executor.process(machine(origin.agent));
        let future = Some(Box::pin(client));
        let client = FollowedClient { sim: self.clone(), origin, process, future, last_check: None };
        self.shared.detector.observe(origin, client)
    }

    pub(super) fn handle_program_event(&self, event: ProgramEvent) {
        let ProgramState { polled, locked_files, .. } = &self.shared.program;
        match event {
            ProgramEvent::Requested(id, node) => {
                // The script may call an agent, too. The running task goes first, because a copied disk has the same node id.
                let running = self.shared.executor.current().machine.checked_sub(machine(0));
                let mut agents = running.into_iter().chain(0..self.agents());
                if let Some(agent) = agents.find(|agent| self.cluster().node(*agent) == Some(node)) {
                    self.recorder().record_request(agent, id);
                }
            }
            ProgramEvent::Checked(lease, call, ttl) => {
                polled.set(
                    polled.get().map(|(start, _)| (start, Some(LastCheck::new(lease, [start, call], ttl)))),
                );
            }
            ProgramEvent::Ended(lease) => {
                polled.set(polled.get().map(|(start, check)| (start, check.filter(|it| it.lease != lease))))
            }
            ProgramEvent::Locked(file) => {
                let mut files = locked_files.borrow_mut();
                files.retain(|(_, file)| file.strong_count() > 0);
                files.push((self.shared.executor.current(), file));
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
        if output.is_pending()
            && let Some(check) = last_check
            && sim.aim().handle_await(origin.agent, check, sim.now())
        {
            // An await that takes no time could be over before the nemesis has its turn.
            sim.shared.executor.pause(process.machine);
        }
        output
    }
}

impl<F> Drop for FollowedClient<F> {
    fn drop(&mut self) {
        let shared = &self.sim.shared;
        if !shared.program.skips_destructors.get()
            || shared.executor.process(self.process.machine) == self.process
        {
            return;
        }
        std::mem::forget(self.future.take());
        let mut files = shared.program.locked_files.borrow_mut();
        for (_, file) in files.extract_if(.., |(process, _)| *process == self.process) {
            if let Some(Err(error)) = file.upgrade().map(|file| fs2::FileExt::unlock(&*file)) {
                tracing::warn!(%error, "the lock file of a crashed client stays locked");
            }
        }
    }
}
