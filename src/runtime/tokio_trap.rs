//! [`TokioTrap`]: notices that code in a simulation uses the runtime around it, as under `#[tokio::test]`.
//!
//! That runtime is blocked, or runs in real time. The runtimes of the simulated processes hide it from most calls, but not from a
//! handle that the workload has kept, from `spawn_local` and from `yield_now`.

use std::{
    cell::Cell,
    future::Future,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
};

use tokio::{
    runtime::{Handle, RuntimeFlavor, RuntimeMetrics},
    task::{LocalSet, yield_now},
};

/// A use of tokio's runtime that doesn't panic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokioUse {
    Task,
    Yield,
}

/// See the module's documentation.
pub(crate) struct TokioTrap {
    local_set: LocalSet,
    local_task: Arc<Flag>,
    /// The runtime around the simulation.
    outer: RuntimeMetrics,
    /// The number of its tasks at the start, if the simulation blocks it. Then only the simulation can add one.
    blocked_tasks: Option<usize>,
    yields: Option<YieldProbe>,
}

impl TokioTrap {
    /// `None` outside of a runtime.
    pub(crate) fn if_in_runtime() -> Option<Self> {
        let outer = Handle::try_current().ok()?;
        let local_task = Arc::<Flag>::default();
        let mut local_set = LocalSet::new();
        // The set wakes the last waker that polled it when it gets a task.
        let _ = pin!(&mut local_set).poll(&mut Context::from_waker(&local_task.clone().into()));
        let yields = YieldProbe::if_deferred();
        let is_blocked = yields.is_some() && outer.runtime_flavor() == RuntimeFlavor::CurrentThread;
        Some(Self {
            local_set,
            local_task,
            blocked_tasks: is_blocked.then(|| outer.metrics().num_alive_tasks()),
            outer: outer.metrics(),
            yields,
        })
    }

    /// Hides the `LocalSet` around the simulation until the guard is dropped.
    pub(crate) fn enter(&self) -> impl Sized + '_ {
        self.local_set.enter()
    }

    /// A waker for the simulation's own yields, which don't count.
    pub(crate) fn own_waker(&self) -> Waker {
        let Some(probe) = &self.yields else { return Waker::noop().clone() };
        probe.known_references.set(probe.known_references.get() + 1);
        probe.waker.clone()
    }

    /// What has been used so far. A yield is returned only once.
    pub(crate) fn caught(&self) -> Option<TokioUse> {
        let has_outer_task = self.blocked_tasks.is_some_and(|before| self.outer_tasks() > before);
        if self.local_task.is_set() || has_outer_task {
            Some(TokioUse::Task)
        } else {
            self.yields.as_ref().is_some_and(YieldProbe::defer).then_some(TokioUse::Yield)
        }
    }

    /// The number of tasks of the runtime around the simulation.
    pub(crate) fn outer_tasks(&self) -> usize {
        self.outer.num_alive_tasks()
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
    known_references: Cell<usize>,
    waker: Waker,
}

impl YieldProbe {
    /// `None` if a yield wakes its task at once, or if the list works in another way.
    fn if_deferred() -> Option<Self> {
        let references = Arc::<Flag>::default();
        let waker = references.clone().into();
        let probe = Self { waker, known_references: Cell::new(Arc::strong_count(&references)), references };
        (probe.defer() && !probe.defer()).then_some(probe)
    }

    /// Yields, and returns whether the scheduler has taken the waker since the last call.
    fn defer(&self) -> bool {
        let _ = pin!(yield_now()).poll(&mut Context::from_waker(&self.waker));
        let references = Arc::strong_count(&self.references);
        self.known_references.replace(references) < references
    }
}
