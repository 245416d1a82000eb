//! What the executor provides for the code that it runs: tasks, timers, clocks and random numbers.

use std::{future::Future, pin::Pin, task::Waker, time::Duration};

use super::{Core, HARNESS, START, TaskPanic, unconstrained};
use crate::{
    chaos::panics,
    runtime::simulation::{self, ProcessId, Simulation, Singletons, TimerId},
    types::Moment,
};

impl Simulation for Core {
    fn process(&self) -> ProcessId {
        self.state.borrow().current
    }

    fn set_process(&self, process: ProcessId) {
        self.state.borrow_mut().current = process;
    }

    fn spawn(&self, process: ProcessId, task: simulation::SimulatedTask) {
        Core::spawn(self, process, Box::pin(unconstrained(task)));
    }

    fn now_of(&self, machine: usize) -> Moment {
        self.clocks.timers(machine)
    }

    fn true_time(&self) -> Moment {
        Moment::from_nanos(self.clocks.now())
    }

    fn singletons(&self) -> Singletons {
        self.singletons.clone()
    }

    fn start_timer(&self, at: Moment, waker: Waker) -> TimerId {
        let mut state = self.state.borrow_mut();
        let machine = state.current.machine;
        // The harness has exact timers, because they are the delays of messages.
        let delay_max = match machine == HARNESS.machine {
            true => 0,
            false => state.scheduling.timer_delay_max.as_nanos() as u64,
        };
        let delay =
            Duration::from_nanos(if delay_max == 0 { 0 } else { state.schedule.below(delay_max + 1) });
        state.timers += 1;
        let timer = TimerId { machine, at: at + delay, number: state.timers };
        if let Some(machine) = state.machines.get_mut(machine) {
            machine.timers.insert((timer.at, timer.number), waker);
        }
        timer
    }

    fn cancel_timer(&self, timer: TimerId) {
        let mut state = self.state.borrow_mut();
        let waker = state
            .machines
            .get_mut(timer.machine)
            .and_then(|machine| machine.timers.remove(&(timer.at, timer.number)));
        drop(state);
        drop(waker);
    }

    fn random(&self) -> u64 {
        let mut state = self.state.borrow_mut();
        let machine = state.current.machine;
        state.machines.get_mut(machine).map_or(0, |machine| machine.rng.next_u64())
    }

    fn wall_unix_ms(&self) -> u64 {
        self.clocks.wall_unix_ms(self.process().machine)
    }

    fn report_panic(&self, message: &str) {
        let mut state = self.state.borrow_mut();
        let (at, machine) = (Duration::from_nanos(self.clocks.now() - START), state.current.machine);
        state.panics.push(TaskPanic {
            at,
            machine,
            message: message.to_owned(),
            location: panics::location_of(message),
        });
    }

    fn block_on(&self, root: Pin<&mut (dyn Future<Output = ()> + '_)>) -> bool {
        self.run(root).is_ok()
    }
}
