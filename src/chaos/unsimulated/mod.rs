//! Finds what a workload uses outside of the simulation. Such a workload waits for real time while the simulated time passes, so
//! its run would pass without having run its code.
//!
//! | the workload uses | noticed by |
//! | --- | --- |
//! | a socket of tokio | its panic (`panics.rs`) |
//! | a blocking task of tokio | the runtime of its process |
//! | `spawn_local`, or the runtime around the simulation | its panic, or `runtime/tokio_trap.rs` |
//! | anything that another thread wakes | the executor's wakers |
//! | a thread that still runs at the end | `thread_mark.rs`, and a client that waits for it; without one, it may be an idle pool |
//! | a task of the runtime around the simulation | a client that waits for it (`clients.rs`) |
//!
//! None of this adds a task, a timer or a random number, so it doesn't change a run.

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
    Socket,
    BlockOn,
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
        const MESSAGES: [(&str, Cause); 6] = [
            ("context was found, but IO is disabled", Cause::Socket),
            ("there is no signal driver running", Cause::Socket),
            ("Cannot start a runtime from within a runtime", Cause::BlockOn),
            ("can call blocking only when running on the multi-threaded", Cause::BlockOn),
            // The same refusal in newer versions of tokio.
            ("cannot call `block_in_place` from", Cause::BlockOn),
            ("`spawn_local` called from outside", Cause::Task),
        ];
        MESSAGES.into_iter().find(|(part, _)| message.contains(part)).map(|(_, cause)| cause)
    }

    /// What the workload does, and what to do instead.
    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Socket => (
                "uses a socket, signal or child process of tokio, which the simulation can't run",
                "Replace the other side by a value in memory, behind a `chaos::Remote`; or test the real \
                 program with `leasehold chaos exec`",
            ),
            Self::BlockOn => (
                "calls tokio's `block_on` or `block_in_place`, which would block the simulation",
                "Await the future, or call the function directly",
            ),
            Self::Task => (
                "spawns a task of tokio on a runtime or `LocalSet` that isn't simulated",
                "Use `tokio::spawn` or `Sim::spawn_on`, or a `LocalSet` inside of the client",
            ),
            Self::BlockingTask => (
                "uses a blocking task of tokio, as `spawn_blocking`, `tokio::fs` and name lookups do, which runs in \
                 real time",
                "Call the function directly, and add a sleep for the time that it takes",
            ),
            Self::Yield => (
                "calls tokio's `yield_now`, which waits for the runtime around the simulation",
                "Use a sleep, or run the simulation in a `#[test]` without a runtime",
            ),
            Self::Wake => (
                "was woken by another thread, which runs in real time",
                "Run the other side of the channel, lock or timer in a task of the workload",
            ),
            Self::Thread => (
                "has started a thread that still runs, in real time",
                "Use `tokio::spawn` or `Sim::spawn_on`; start a pool of threads before the run",
            ),
            Self::OuterTask => (
                "waits for a channel or lock, and the tokio runtime around the simulation has tasks, which don't run \
                 in simulated time",
                "Start those tasks inside of the workload. If the workload doesn't need them, run the simulation in a \
                 `#[test]` without a runtime",
            ),
        }
    }
}

impl From<TokioUse> for Cause {
    fn from(used: TokioUse) -> Self {
        match used {
            TokioUse::Task => Self::Task,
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
    /// Whether a client has spawned a task of tokio.
    has_tokio_tasks: Cell<bool>,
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
            has_tokio_tasks: Cell::new(false),
        })
    }

    /// Returns whether something that isn't simulated has been used. `client` has just been polled.
    pub(super) fn inspect(&self, client: Option<Origin>) -> bool {
        let mut finding = self.finding.borrow_mut();
        if finding.is_none() {
            let caught = || Some((self.trap.upgrade()?.caught()?.into(), None));
            if let Some((cause, location)) = panics::take_refusal().or_else(caught) {
                *finding = Some(Finding::new(self.executor.elapsed(), cause, client, location));
            } else if self.executor.has_blocking_task() {
                *finding = Some(Finding::new(self.executor.elapsed(), Cause::BlockingTask, client, None));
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
