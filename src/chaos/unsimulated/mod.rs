//! Finds what a workload uses outside of the simulation. Such a workload waits for real time while the simulated time passes, so
//! its run would pass without having run its code.
//!
//! | the workload uses | noticed by |
//! | --- | --- |
//! | a timer or socket of tokio | its panic (`panics.rs`) |
//! | a task of tokio, or its `yield_now` | its panic, or `runtime/tokio_trap.rs` |
//! | anything that another thread wakes | the executor's wakers |
//! | a thread that still runs at the end | `thread_mark.rs`, and a client that waits for it; without one, it may be an idle pool |
//! | a task of the runtime around the simulation | a client that waits for it (`clients.rs`) |
//!
//! None of this adds a task, a timer or a random number, so it doesn't change a run.
//!
//! Rejected: running tokio's timers and tasks on its paused clock. That clock needs the feature `test-util` in the user's program,
//! knows nothing of the pauses and crashes of one agent, and can't run inside of another runtime.

mod clients;
mod thread_mark;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    panic::Location,
    rc::{Rc, Weak},
    time::Duration,
};

use self::thread_mark::ThreadMark;
use super::{executor::Executor, panics};
use crate::runtime::tokio_trap::{TokioTrap, TokioUse};

/// What the simulation can't run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Timer,
    Socket,
    /// Without a runtime, tokio has one message for timers, tasks and sockets.
    Runtime,
    Task,
    BlockingTask,
    Yield,
    Wake,
    Thread,
    OuterTask,
}

impl Cause {
    /// The cause of a panic with which tokio refuses a call.
    pub(super) fn of_panic(message: &str) -> Option<Self> {
        const MESSAGES: [(&str, Cause); 5] = [
            ("context was found, but timers are disabled", Cause::Timer),
            ("context was found, but IO is disabled", Cause::Socket),
            ("there is no signal driver running", Cause::Socket),
            ("must be called from the context of a Tokio", Cause::Runtime),
            ("`spawn_local` called from outside", Cause::Task),
        ];
        MESSAGES.into_iter().find(|(part, _)| message.contains(part)).map(|(_, cause)| cause)
    }

    /// What the workload does, and what to do instead.
    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Timer => (
                "uses a timer of tokio, which runs in real time",
                "Use `Sim::sleep`; for a timeout, put it into a `select!` with `biased;`",
            ),
            Self::Socket => (
                "uses a socket, signal or child process of tokio, which the simulation can't run",
                "Replace the other side by a value in memory, and its delay by `Sim::sleep`; or test the real \
                 program with `leasehold chaos exec`",
            ),
            Self::Runtime => (
                "uses a timer, task or socket of tokio, which the simulation can't run",
                "Use `Sim::sleep` for a timer, `Sim::spawn_on` for a task, and a value in memory for a socket or file",
            ),
            Self::Task => ("spawns a task of tokio, which the simulation can't run", "Use `Sim::spawn_on`"),
            Self::BlockingTask => (
                "uses a blocking task of tokio, as `spawn_blocking`, `tokio::fs` and name lookups do, which runs in \
                 real time",
                "Call the function directly, and add `Sim::sleep` for the time that it takes",
            ),
            Self::Yield => (
                "calls tokio's `yield_now`, which waits for the runtime around the simulation",
                "Use `Sim::sleep`, or run the simulation in a `#[test]` without a runtime",
            ),
            Self::Wake => (
                "was woken by another thread, which runs in real time",
                "Run the other side of the channel, lock or timer in `Sim::spawn_on`, and wait with `Sim::sleep`",
            ),
            Self::Thread => (
                "has started a thread that still runs, in real time",
                "Use `Sim::spawn_on` and `Sim::sleep`; start a pool of threads before the run",
            ),
            Self::OuterTask => (
                "waits for a channel or lock, and the tokio runtime around the simulation has tasks, which don't run \
                 in simulated time",
                "Start those tasks with `Sim::spawn_on`. If the workload doesn't need them, run the simulation in a \
                 `#[test]` without a runtime",
            ),
        }
    }
}

impl From<TokioUse> for Cause {
    fn from(used: TokioUse) -> Self {
        match used {
            TokioUse::Task => Self::Task,
            TokioUse::BlockingTask => Self::BlockingTask,
            TokioUse::Yield => Self::Yield,
        }
    }
}

/// A client of the workload: its agent, and the call that started it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Origin {
    pub(super) agent: usize,
    pub(super) location: &'static Location<'static>,
}

/// The first use of something that isn't simulated.
#[derive(Debug, Clone)]
pub(super) struct Finding {
    pub(super) at: Duration,
    /// The cause and the remedy.
    pub(super) text: String,
}

impl Finding {
    pub(super) fn new(at: Duration, cause: Cause, client: Option<Origin>, location: Option<String>) -> Self {
        let subject = client.map_or("the workload".to_owned(), |Origin { agent, location }| {
            format!("the client on agent {agent} (started at {}:{})", location.file(), location.line())
        });
        let location = location.map(|location| format!(", at {location}")).unwrap_or_default();
        let (action, remedy) = cause.texts();
        Self { at, text: format!("{subject} {action}{location}. {remedy}.") }
    }
}

/// Observes one run.
pub(super) struct Detector {
    executor: Executor,
    /// The run owns it, because it may contain tasks that own the detector.
    trap: Weak<TokioTrap>,
    thread_mark: RefCell<Option<ThreadMark>>,
    finding: RefCell<Option<Finding>>,
    /// The clients that wait for nothing of the simulation, by their numbers, and since when.
    waiting: RefCell<BTreeMap<u64, (Duration, Origin)>>,
    clients: Cell<u64>,
}

impl Detector {
    pub(super) fn new(executor: &Executor, trap: Option<&Rc<TokioTrap>>) -> Rc<Self> {
        panics::observe();
        Rc::new(Self {
            executor: executor.clone(),
            trap: trap.map(Rc::downgrade).unwrap_or_default(),
            thread_mark: RefCell::new(ThreadMark::new()),
            finding: RefCell::default(),
            waiting: RefCell::default(),
            clients: Cell::new(0),
        })
    }

    /// Returns whether something that isn't simulated has been used. `client` has just been polled.
    pub(super) fn inspect(&self, client: Option<Origin>) -> bool {
        let mut finding = self.finding.borrow_mut();
        if finding.is_none() {
            let caught = || Some((self.trap.upgrade()?.caught()?.into(), None));
            if let Some((cause, location)) = panics::take_refusal().or_else(caught) {
                *finding = Some(Finding::new(self.executor.elapsed(), cause, client, location));
            } else if self.executor.was_woken_from_outside() {
                // The wake may be for any task.
                *finding = Some(Finding::new(self.executor.elapsed(), Cause::Wake, None, None));
            }
        }
        finding.is_some()
    }

    /// The finding of the run. Call it before the tasks are dropped.
    pub(super) fn finish(&self) -> Option<Finding> {
        // First, because a thread that has ended by now has woken its task before.
        let has_thread =
            self.thread_mark.take().is_some_and(|mark| mark.has_heir()) && self.unserved_client().is_some();
        self.inspect(None);
        let thread = || has_thread.then(|| Finding::new(self.executor.elapsed(), Cause::Thread, None, None));
        self.finding.take().or_else(thread).or_else(|| self.client_of_outer_task())
    }
}
