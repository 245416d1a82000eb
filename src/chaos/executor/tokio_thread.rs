//! [`TokioThread`]: steps the runtimes of a simulation that itself runs inside of a runtime, as under `#[tokio::test]`.
//!
//! tokio refuses to run one runtime inside of another, and the workload can't leave its thread, because it needn't be `Send`. The
//! tasks of tokio can. So another thread polls them, and sends their calls of the simulation back to the executor's thread. One
//! of the two threads always waits for the other, so the run is the same as on one thread.

use std::{
    cell::{Cell, OnceCell},
    future::Future,
    io,
    panic::resume_unwind,
    pin::Pin,
    rc::Rc,
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    task::Waker,
    thread,
};

use super::{HARNESS, tasks};
use crate::{
    runtime::{
        failpoint::{self, Failpoint, Hook, Wait},
        injected_bug::{self, InjectedBug},
        program_event,
        simulation::{self, ProcessId, SimulatedTask, Simulation, Singletons, TimerId},
    },
    types::Moment,
};

type Work<T> = Box<dyn FnOnce(&dyn Simulation) -> T + Send>;

/// A message to the executor's thread.
enum Message {
    /// A task of this process calls the simulation.
    Call(ProcessId, Work<()>),
    /// The result of the steps.
    Done(Option<ProcessId>),
}

thread_local! {
    /// Set on a [`TokioThread`].
    static PROXY: OnceCell<Rc<Proxy>> = const { OnceCell::new() };
}

/// Calls a function on the thread of the executor. That is the caller's thread, unless it is a [`TokioThread`].
pub(crate) fn on_executor_thread<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    match PROXY.try_with(|proxy| proxy.get().cloned()) {
        Ok(Some(proxy)) => proxy.call(|_| call()),
        _ => call(),
    }
}

/// See the module's documentation. The thread ends when this is dropped.
pub(crate) struct TokioThread {
    steps: SyncSender<Work<Option<ProcessId>>>,
    messages: Receiver<Message>,
}

impl TokioThread {
    pub(crate) fn start(bug: Option<InjectedBug>) -> io::Result<Self> {
        let (steps, received_steps) = sync_channel::<Work<Option<ProcessId>>>(1);
        let (sender, messages) = sync_channel(1);
        let executor_thread = thread::current().id();
        let subscriber = tracing::dispatcher::get_default(Clone::clone);

        thread::Builder::new().name("leasehold-tokio".to_owned()).spawn(move || {
            let proxy = Rc::new(Proxy { process: Cell::new(HARNESS), messages: sender });
            PROXY.with(|slot| drop(slot.set(proxy.clone())));
            tasks::wake_as(executor_thread);
            let _simulation = simulation::enter(proxy.clone());
            let _failpoints = failpoint::hook(proxy.clone());
            let _listener =
                program_event::listen(|event| on_executor_thread(|| program_event::emit(|| event)));
            let _bug = injected_bug::inject(bug);
            let _subscriber = tracing::dispatcher::set_default(&subscriber);

            for steps in received_steps {
                let _ = proxy.messages.send(Message::Done(steps(&*proxy)));
            }
        })?;
        Ok(Self { steps, messages })
    }

    /// Runs steps on the thread, and serves their calls.
    pub(super) fn run(
        &self,
        simulation: &dyn Simulation,
        steps: impl FnOnce(&dyn Simulation) -> Option<ProcessId> + Send + 'static,
    ) -> Option<ProcessId> {
        let _ = self.steps.send(Box::new(steps));
        loop {
            match receive(&self.messages) {
                Message::Call(process, call) => {
                    simulation.set_process(process);
                    call(simulation);
                }
                Message::Done(polled) => return polled,
            }
        }
    }
}

/// Waits for the other thread, and passes its panic on.
fn receive<T>(receiver: &Receiver<T>) -> T {
    receiver.recv().unwrap_or_else(|_| resume_unwind(Box::new("the other thread of the simulation panicked")))
}

/// The simulation, as a [`TokioThread`] sees it.
struct Proxy {
    process: Cell<ProcessId>,
    messages: SyncSender<Message>,
}

impl Proxy {
    fn call<T: Send + 'static>(&self, call: impl FnOnce(&dyn Simulation) -> T + Send + 'static) -> T {
        let (sender, result) = sync_channel(1);
        let work: Work<()> = Box::new(move |simulation| drop(sender.send(call(simulation))));
        let _ = self.messages.send(Message::Call(self.process.get(), work));
        receive(&result)
    }
}

impl Hook for Proxy {
    fn reached(&self, failpoint: Failpoint) -> Option<Wait> {
        self.call(move |_| failpoint::reached(failpoint))
    }
}

impl Simulation for Proxy {
    fn process(&self) -> ProcessId {
        self.process.get()
    }

    fn set_process(&self, process: ProcessId) {
        self.process.set(process);
    }

    fn spawn(&self, process: ProcessId, task: SimulatedTask) {
        self.call(move |simulation| simulation.spawn(process, task));
    }

    fn now_of(&self, machine: usize) -> Moment {
        self.call(move |simulation| simulation.now_of(machine))
    }

    fn true_time(&self) -> Moment {
        self.call(|simulation| simulation.true_time())
    }

    fn singletons(&self) -> Singletons {
        self.call(|simulation| simulation.singletons())
    }

    fn start_timer(&self, at: Moment, waker: Waker) -> TimerId {
        self.call(move |simulation| simulation.start_timer(at, waker))
    }

    fn cancel_timer(&self, timer: TimerId) {
        self.call(move |simulation| simulation.cancel_timer(timer));
    }

    fn random(&self) -> u64 {
        self.call(|simulation| simulation.random())
    }

    fn wall_unix_ms(&self) -> u64 {
        self.call(|simulation| simulation.wall_unix_ms())
    }

    fn report_panic(&self, message: &str) {
        let message = message.to_owned();
        self.call(move |simulation| simulation.report_panic(&message));
    }

    /// The executor is running already.
    fn block_on(&self, _: Pin<&mut (dyn Future<Output = ()> + '_)>) -> bool {
        false
    }
}
