//! [`TokioTrap`]: notices that code in a simulation uses tokio's runtime.
//!
//! Outside of a runtime, the timers, tasks and sockets of tokio panic, and the simulation reports that. Inside of one, as under
//! `#[tokio::test]`, they would wait for a runtime that is blocked, or that runs in real time. So the simulation hides that
//! runtime behind one without drivers, which never runs. Timers and sockets panic there too, and tasks can be counted.

use std::{
    future::Future,
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
};

use tokio::{
    runtime::{Builder, Handle, Runtime, RuntimeFlavor, RuntimeMetrics},
    task::{LocalSet, yield_now},
};

/// A use of tokio's runtime that doesn't panic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokioUse {
    Task,
    BlockingTask,
    Yield,
}

/// See the module's documentation.
pub(crate) struct TokioTrap {
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    tasks: RuntimeMetrics,
    blocking_task: Arc<Flag>,
    local_set: LocalSet,
    local_task: Arc<Flag>,
    /// The runtime around the simulation.
    outer: RuntimeMetrics,
    /// The number of its tasks at the start, if the simulation blocks it. Then only the simulation can add one.
    blocked_tasks: Option<usize>,
    yields: Option<YieldProbe>,
}

impl TokioTrap {
    /// `None` outside of a runtime. There, a panic also names the line that spawns a task.
    pub(crate) fn if_in_runtime() -> io::Result<Option<Self>> {
        let Ok(outer) = Handle::try_current() else { return Ok(None) };
        let (blocking_task, local_task) = (Arc::<Flag>::default(), Arc::<Flag>::default());
        let thread_started = blocking_task.clone();
        // The caller of `spawn_blocking` asks for the name, so no other thread decides when the flag is set.
        let name = move || {
            thread_started.wake_by_ref();
            "leasehold-unsimulated".to_owned()
        };
        let runtime = Builder::new_current_thread().thread_name_fn(name).build()?;
        let mut local_set = LocalSet::new();
        // The set wakes the last waker that polled it when it gets a task.
        let _ = pin!(&mut local_set).poll(&mut Context::from_waker(&local_task.clone().into()));
        let yields = YieldProbe::if_deferred();
        let is_blocked = yields.is_some() && outer.runtime_flavor() == RuntimeFlavor::CurrentThread;
        Ok(Some(Self {
            tasks: runtime.metrics(),
            runtime: Some(runtime),
            blocking_task,
            local_set,
            local_task,
            blocked_tasks: is_blocked.then(|| outer.metrics().num_alive_tasks()),
            outer: outer.metrics(),
            yields,
        }))
    }

    /// Hides the runtime around the simulation until the guard is dropped.
    pub(crate) fn enter(&self) -> impl Sized + '_ {
        (self.runtime.as_ref().map(Runtime::enter), self.local_set.enter())
    }

    /// What has been used so far. A yield is returned only once.
    pub(crate) fn caught(&self) -> Option<TokioUse> {
        let has_outer_task = self.blocked_tasks.is_some_and(|before| self.outer_tasks() > before);
        if self.tasks.num_alive_tasks() > 0 || self.local_task.is_set() || has_outer_task {
            Some(TokioUse::Task)
        } else if self.blocking_task.is_set() {
            Some(TokioUse::BlockingTask)
        } else {
            self.yields.as_ref().is_some_and(YieldProbe::defer).then_some(TokioUse::Yield)
        }
    }

    /// The number of tasks of the runtime around the simulation.
    pub(crate) fn outer_tasks(&self) -> usize {
        self.outer.num_alive_tasks()
    }
}

impl Drop for TokioTrap {
    fn drop(&mut self) {
        // Any other way to drop a runtime panics inside of another one.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A waker that remembers a wake.
#[derive(Default)]
struct Flag(AtomicBool);

impl Flag {
    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Notices `yield_now`. It adds its waker to a list of the scheduler that polls this thread, whichever runtime is entered, and
/// the simulation blocks that scheduler. The list leaves out a waker that is its last one already. So it takes the probe's waker
/// again only after another yield.
struct YieldProbe {
    references: Arc<Flag>,
    waker: Waker,
}

impl YieldProbe {
    /// `None` if a yield wakes its task at once, or if the list works in another way.
    fn if_deferred() -> Option<Self> {
        let references = Arc::<Flag>::default();
        let probe = Self { waker: references.clone().into(), references };
        (probe.defer() && !probe.defer()).then_some(probe)
    }

    /// Yields, and returns whether the scheduler has taken the waker.
    fn defer(&self) -> bool {
        let before = Arc::strong_count(&self.references);
        let _ = pin!(yield_now()).poll(&mut Context::from_waker(&self.waker));
        Arc::strong_count(&self.references) > before
    }
}
